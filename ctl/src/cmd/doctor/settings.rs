//! The daemon's configuration. The doctor reads it from the daemon's binary, because only that binary knows the keys.

use super::finding::{Finding, SUDO_REMEDY, ok, problem, unknown};
use crate::{
    backup::archive::daemon::KonsuldRunner, cmd::start_check, context::Context, migration::is_konsul_on_side_ports,
};
use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};
use toml::{Table, Value};

const CHECK_NAME: &str = "configuration";
const MISTAKE_REMEDY: &str = "correct the configuration; konsul.toml(5) describes every key";

/// The effective configuration, as far as the doctor checks it.
#[derive(Debug)]
pub(super) struct DaemonSettings {
    table: Table,
}

/// Returns the output of `konsuld --version`.
pub(super) fn installed_version() -> Option<String> {
    let text = KonsuldRunner::default().command(None).arg("--version").output().ok()?;
    Some(String::from_utf8_lossy(&text.stdout).split_whitespace().nth(1)?.to_owned())
}

/// Checks whether the running node would start again. If `config` is given, or the running node cannot be inspected, it checks whether a
/// new node would start with the file.
fn check_start(config: Option<&Path>, context: &Context) -> Finding {
    let mistake = if config.is_none()
        && let Some(of_running_node) = start_check::check_restart(start_check::NextStart::Boot, context)
    {
        of_running_node
    } else {
        start_check::check_start(config)
    };
    match mistake {
        Ok(None) => ok(CHECK_NAME, "valid"),
        Ok(Some(mistake)) => problem(CHECK_NAME, mistake, MISTAKE_REMEDY),
        Err(error) => unknown(CHECK_NAME, format!("{error:#}"), SUDO_REMEDY),
    }
}

impl DaemonSettings {
    /// Returns the configuration from `konsuld --print-config`, and the finding about it. If that fails, the defaults are used.
    pub(super) fn load(config: Option<&Path>, context: &Context) -> (DaemonSettings, Finding) {
        let defaults = DaemonSettings { table: Table::new() };
        let konsuld = KonsuldRunner::default();
        // During a migration, the unit's variables name the side ports, and not those that the node will use afterwards.
        let mut command =
            if is_konsul_on_side_ports() { konsuld.command(config) } else { konsuld.service_command(config) };
        let output = command.arg("--print-config").output();
        let program = Path::new(command.get_program()).display();
        let output = match output {
            Ok(output) => output,
            Err(error) => {
                let found = format!("cannot run {program}: {error}; the other checks use its defaults");
                let remedy = "install konsuld beside konsulctl, or put it into $PATH";
                return (defaults, problem(CHECK_NAME, found, remedy));
            }
        };
        if !output.status.success() {
            let text = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            return (defaults, problem(CHECK_NAME, text, MISTAKE_REMEDY));
        }
        match String::from_utf8_lossy(&output.stdout).parse::<Table>() {
            Ok(table) => (DaemonSettings { table }, check_start(config, context)),
            Err(error) => {
                let found = format!("the output of {program} --print-config cannot be read: {error}");
                (defaults, problem(CHECK_NAME, found, "install konsuld and konsulctl of the same version"))
            }
        }
    }

    #[cfg(test)]
    pub(super) fn parse(text: &str) -> DaemonSettings {
        DaemonSettings { table: text.parse().expect("TOML") }
    }

    fn get(&self, section: &str, key: &str) -> Option<&Value> {
        self.table.get(section)?.get(key)
    }

    fn get_str(&self, section: &str, key: &str) -> Option<&str> {
        self.get(section, key)?.as_str()
    }

    fn get_str_list(&self, section: &str, key: &str) -> Vec<&str> {
        let list = self.get(section, key).and_then(Value::as_array);
        list.into_iter().flatten().filter_map(Value::as_str).collect()
    }

    fn get_u64(&self, section: &str, key: &str) -> Option<u64> {
        self.get(section, key)?.as_integer()?.try_into().ok()
    }

    /// Returns the DNS domain of Konsul.
    pub(super) fn domain(&self) -> &str {
        self.get_str("dns", "domain").unwrap_or("consul")
    }

    pub(super) fn recursors(&self) -> Vec<&str> {
        self.get_str_list("dns", "recursors")
    }

    pub(super) fn data_dir(&self) -> PathBuf {
        PathBuf::from(self.get_str("storage", "data_dir").unwrap_or("/var/lib/konsul"))
    }

    /// Returns the file with the key that a node needs to admit others.
    pub(super) fn sealing_key_path(&self) -> PathBuf {
        match self.get_str("cluster", "sealing_key_file") {
            Some(path) => PathBuf::from(path),
            None => self.data_dir().join("secrets/sealing.key"),
        }
    }

    pub(super) fn free_reserve_bytes(&self) -> u64 {
        self.get_u64("storage", "free_reserve").unwrap_or(256 << 20)
    }

    pub(super) fn connections_max(&self) -> u64 {
        self.get_u64("http", "connections_max").unwrap_or(20_000)
    }

    pub(super) fn default_token_file(&self) -> Option<&str> {
        self.get_str("http", "default_token_file")
    }

    /// Returns whether clients must present a certificate on the TLS port.
    pub(super) fn requires_client_cert(&self) -> bool {
        self.get_str("https", "client_ca_file").is_some()
    }

    /// Returns the addresses on which the node listens: for clients, resolvers and other nodes.
    pub(super) fn listen_addresses(&self) -> Vec<(&'static str, SocketAddr)> {
        let http = match self.get("http", "listen") {
            Some(_) => self.get_str_list("http", "listen"),
            None => vec!["127.0.0.1:8500"],
        };
        let configured = [
            ("http.listen", http),
            ("https.listen", self.get_str_list("https", "listen")),
            ("https.issuer_listen", self.get_str_list("https", "issuer_listen")),
            ("dns.listen", self.get_str_list("dns", "listen")),
            ("peer.listen", vec![self.get_str("peer", "listen").unwrap_or("0.0.0.0:8300")]),
        ];
        let mut addresses = Vec::new();
        for (key, texts) in configured {
            let valid = texts.into_iter().filter_map(|text| text.parse::<SocketAddr>().ok());
            addresses.extend(valid.map(|address| (key, address)));
        }
        addresses
    }

    /// Returns the names and addresses that the node connects to, or announces to others: key and `host:port`.
    pub(super) fn host_names(&self) -> Vec<(&'static str, String)> {
        let mut names = Vec::new();
        if let Some(name) = self.get_str("peer", "advertise") {
            names.push(("peer.advertise", name.to_owned()));
        }
        for seed in self.get_str_list("discovery", "seeds") {
            names.push(("discovery.seeds", seed.to_owned()));
        }
        for peer in self.get_str_list("cluster", "peers") {
            // ID=NAME@HOST:PORT
            if let Some((_, address)) = peer.split_once('@') {
                names.push(("cluster.peers", address.to_owned()));
            }
        }
        names
    }

    /// Returns the lifetime of certificates from the cluster's own CA. The text has the form `259200000ms`.
    pub(super) fn certificate_lifetime(&self) -> Duration {
        let ms = self.get_str("cluster", "certificate_life").and_then(|text| text.strip_suffix("ms")?.parse().ok());
        ms.map_or(Duration::ZERO, Duration::from_millis)
    }

    /// Returns the certificates that the operator provides: key and file.
    pub(super) fn certificate_paths(&self) -> Vec<(&'static str, PathBuf)> {
        let mut paths = Vec::new();
        for key in ["tls.cert_file", "tls.ca_file", "https.cert_file"] {
            if let Some((section, name)) = key.split_once('.')
                && let Some(path) = self.get_str(section, name)
            {
                paths.push((key, PathBuf::from(path)));
            }
        }
        paths
    }
}

//! Derives drop-ins for the systemd units from the configuration.
//!
//! systemd runs `konsul-generator` at boot and at each `daemon-reload`, and that runs this. It never fails: with an invalid configuration
//! the units stay as they were shipped, and `systemctl cat konsul` shows the reason.

use crate::checks::ScriptChecks;
use crate::config::{Args, Config, is_ipv6_only};
use konsul_replication::systemd::is_enabled;
use konsul_replication::telemetry::{self, chain};
use rustix::fs::Mode;
use rustix::process::umask;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Command, ExitCode};

/// The version of systemd for which the shipped units are written.
const SYSTEMD_VERSION_MIN: u32 = 252;
/// From this version on, systemd logs each optional credential of `LoadCredential=` that does not exist.
const SYSTEMD_VERSION_OF_CREDENTIAL_NOTICES: u32 = 256;

/// The directory of the unit's StateDirectory=.
const DEFAULT_DATA_DIR: &str = "/var/lib/konsul";
/// The file in the data directory of a host that belongs to a cluster without being a member.
const AGENT_IDENTITY_FILE: &str = "agent.json";

/// Opens the sandbox as far as usual scripts need it: they run other programs, look for processes of other users, read flags in `/tmp` and
/// files in `/home`, or compile code as Java does. An empty list resets the restriction of the unit.
const SCRIPT_SANDBOX_OPTIONS: &str = "NoExecPaths=\nExecPaths=\nProtectProc=default\nPrivateTmp=no\n\
                           ReadWritePaths=/tmp /var/tmp\nProtectHome=read-only\nMemoryDenyWriteExecute=no\n";

/// The properties of the host that influence the units.
#[derive(Debug)]
struct HostProperties {
    /// The names of the encrypted credentials that exist.
    encrypted_credentials: Vec<&'static str>,
    /// Whether Consul starts on this host as well.
    has_consul: bool,
}

/// A condition that is never met.
const DISABLED_UNIT: &str = "[Unit]\nConditionPathExists=!/\n";

/// What the generator writes for this host.
pub(super) struct GeneratedUnits {
    /// The path of each drop-in, relative to the directory of units, and its text.
    pub(super) drop_ins: Vec<(String, String)>,
    is_agent: bool,
}

impl GeneratedUnits {
    fn of(config: Result<&Config, &str>) -> GeneratedUnits {
        // Every user may read units.
        umask(Mode::WGRP | Mode::WOTH);
        let host = HostProperties {
            encrypted_credentials: encrypted_credentials(Path::new("/etc/credstore.encrypted")),
            has_consul: is_enabled(Path::new("/"), "consul.service"),
        };
        let is_agent = config.is_ok_and(|config| config.storage.data_dir.join(AGENT_IDENTITY_FILE).exists());
        GeneratedUnits { drop_ins: drop_ins(config, &host), is_agent }
    }

    /// Returns whether the configuration has an address for the socket unit with this name, and this host needs it.
    pub(super) fn opens_socket(&self, name: &str) -> bool {
        if self.is_agent && name == "konsul-rpc" {
            return false;
        }
        let dir = format!("{name}.socket.d/");
        !self.drop_ins.iter().any(|(path, text)| path.starts_with(&dir) && text.ends_with(DISABLED_UNIT))
    }
}

pub(super) fn generate_if_valid(args: &Args) -> Option<GeneratedUnits> {
    Some(GeneratedUnits::of(Ok(&Config::load_for_units(args).ok()?)))
}

/// Writes the drop-ins for this host into the directory for generated units.
pub(super) fn run(dir: &Path, args: &Args) -> ExitCode {
    let config = Config::load_for_units(args).map_err(|error| chain(&error));
    let generated = GeneratedUnits::of(config.as_ref().map_err(String::as_str));
    let systemd = systemd_version().unwrap_or(SYSTEMD_VERSION_MIN);
    let credentials = credential_drop_ins(&shipped_services(Path::new("/")), systemd);
    for (name, text) in generated.drop_ins.into_iter().chain(credentials) {
        if let Err(error) = write_drop_in(&dir.join(&name), &text) {
            // The boot continues without this file.
            telemetry::print_before_logging(&format!("write {name}: {error}"));
        }
    }
    ExitCode::SUCCESS
}

#[expect(clippy::disallowed_methods, reason = "on tmpfs, created at each boot, and read when this has ended")]
fn write_drop_in(path: &Path, text: &str) -> io::Result<()> {
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir)?;
    }
    std::fs::write(path, text)
}

/// Returns the version of systemd, from a line such as `systemd 252 (252.39-1~deb12u1)`.
fn systemd_version() -> Option<u32> {
    let message = Command::new("systemctl").arg("--version").output().ok()?;
    let text = String::from_utf8_lossy(&message.stdout).into_owned();
    text.split_whitespace().nth(1)?.parse().ok()
}

fn encrypted_credentials(store: &Path) -> Vec<&'static str> {
    ["join-token", "sealing-key"].into_iter().filter(|name| store.join(name).exists()).collect()
}

/// Returns the name and the text of each service of the package, unless an administrator has replaced it.
fn shipped_services(root: &Path) -> Vec<(String, String)> {
    let files = std::fs::read_dir(root.join("usr/lib/systemd/system")).into_iter().flatten().flatten();
    let mut services = Vec::new();
    for file in files {
        let Ok(name) = file.file_name().into_string() else { continue };
        let is_ours = name.starts_with("konsul") && name.ends_with(".service");
        if !is_ours || root.join("etc/systemd/system").join(&name).exists() {
            continue;
        }
        if let Ok(text) = std::fs::read_to_string(file.path()) {
            services.push((name, text));
        }
    }
    services
}

/// Returns drop-ins that replace each optional `LoadCredential=` by `ImportCredential=`, which reads the same files and is silent about
/// missing ones. The units cannot use it themselves, because systemd 252 lacks it.
fn credential_drop_ins(services: &[(String, String)], systemd: u32) -> Vec<(String, String)> {
    if systemd < SYSTEMD_VERSION_OF_CREDENTIAL_NOTICES {
        return Vec::new();
    }
    services.iter().filter_map(|(unit, text)| credential_drop_in(unit, text)).collect()
}

/// Returns the path and the text of a drop-in that loads the unit's optional credentials with `ImportCredential=`; `None`: it has none.
/// A credential is optional if its `LoadCredential=` line has no path.
fn credential_drop_in(unit: &str, unit_text: &str) -> Option<(String, String)> {
    let credentials = unit_text.lines().filter_map(|line| line.strip_prefix("LoadCredential="));
    let (with_path, optional): (Vec<&str>, Vec<&str>) = credentials.partition(|value| value.contains(':'));
    if optional.is_empty() {
        return None;
    }
    let loaded = with_path.iter().map(|value| format!("LoadCredential={value}\n"));
    let imported = optional.iter().map(|name| format!("ImportCredential={name}\n"));
    let lines: String = loaded.chain(imported).collect();
    // The empty assignment resets all earlier ones, so this file has to come before the drop-ins of an administrator.
    let path = format!("{unit}.d/00-0-konsul-credentials.conf");
    Some((path, format!("# By konsul-generator.\n[Service]\nLoadCredential=\n{lines}")))
}

/// Returns the path of each drop-in, relative to the directory of units, and its text.
fn drop_ins(config: Result<&Config, &str>, host: &HostProperties) -> Vec<(String, String)> {
    // The unit loads the unencrypted credential with the same name. These lines replace it.
    let credentials: String =
        host.encrypted_credentials.iter().map(|name| format!("LoadCredentialEncrypted={name}\n")).collect();
    let mut texts = Vec::new();
    match config {
        Ok(config) => {
            texts.push(("konsul.service", service_text(config, &credentials)));
            texts.extend(companion_unit_texts(config, host));
        }
        Err(_) => texts.push(("konsul.service", format!("[Service]\n{credentials}"))),
    }
    let header = header_comment(config);
    texts.into_iter().map(|(unit, text)| (format!("{unit}.d/50-konsul.conf"), format!("{header}{text}"))).collect()
}

/// Returns the drop-in of the daemon's service. `credentials`: the lines that load encrypted credentials.
fn service_text(config: &Config, credentials: &str) -> String {
    let data_dir = &config.storage.data_dir;
    let mut service = credentials.to_owned();
    if config.agent.scripts != ScriptChecks::Off {
        service.push_str(SCRIPT_SANDBOX_OPTIONS);
    }
    if data_dir.starts_with(DEFAULT_DATA_DIR) {
        return format!("[Service]\n{service}");
    }
    let data_dir = quote_path(data_dir);
    format!("[Unit]\nRequiresMountsFor={data_dir}\n[Service]\n{service}ReadWritePaths={data_dir}\n")
}

/// Returns the name and the drop-in of each socket, and of each service beside the daemon.
fn companion_unit_texts(config: &Config, host: &HostProperties) -> Vec<(&'static str, String)> {
    // Consul uses the same port for DNS, and stops if the port is taken.
    let dns = if config.dns.is_listen_default && host.has_consul { &[] } else { config.dns.listen.as_slice() };
    // An agent has no data to save, no other node connects to it, and the members report what fails.
    let agent = config.storage.data_dir.join(AGENT_IDENTITY_FILE).display().to_string().replace('%', "%%");
    let members_only = format!("[Unit]\nConditionPathExists=!{agent}\n");
    let peers = listen_directives(config.peer.listen.as_slice(), &["ListenStream"]);
    vec![
        ("konsul-http.socket", listen_directives(&config.http.listen, &["ListenStream"])),
        ("konsul-https.socket", listen_directives(&config.http.https.listen, &["ListenStream"])),
        ("konsul-rpc.socket", format!("{members_only}{peers}")),
        ("konsul-dns.socket", listen_directives(dns, &["ListenDatagram", "ListenStream"])),
        ("konsul-archive.service", members_only.clone()),
        ("konsul-notify.service", members_only.clone()),
        ("konsul-settings.service", members_only.clone()),
        ("konsul-backup.service", members_only.clone()),
        ("konsul-verify.service", members_only),
    ]
}

fn header_comment(config: Result<&Config, &str>) -> String {
    match config {
        Ok(_) => "# By konsul-generator, from the configuration of konsuld.\n".to_owned(),
        Err(why) => {
            // For systemd, a carriage return ends a line as well. Text from the configuration must not leave the comment.
            let lines = why.split(char::is_control).filter(|line| !line.is_empty());
            let lines: String = lines.map(|line| format!("#   {line}\n")).collect();
            format!(
                "# By konsul-generator. The configuration is wrong, so the units are as they were shipped:\n{lines}"
            )
        }
    }
}

/// Returns the addresses of a socket unit. `kinds`: the settings to write for each address. Without addresses, the socket is
/// disabled.
fn listen_directives(addresses: &[SocketAddr], kinds: &[&str]) -> String {
    if addresses.is_empty() {
        // A socket without an address would be an error, but a cluster of one has no port for other nodes, and DNS may be off.
        return DISABLED_UNIT.to_owned();
    }
    let mut text = String::from("[Socket]\n");
    let mut listed = addresses.to_vec();
    if addresses.iter().any(|address| is_ipv6_only(*address, addresses)) {
        text.push_str("BindIPv6Only=ipv6-only\n");
        // That applies to the whole unit. So each `[::]` that must accept IPv4 as well needs a second line.
        for address in addresses {
            if address.is_ipv6() && address.ip().is_unspecified() && !is_ipv6_only(*address, addresses) {
                listed.push(SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), address.port()));
            }
        }
    }
    // Removes the addresses of the shipped unit.
    text.extend(kinds.iter().map(|kind| format!("{kind}=\n")));
    for address in listed {
        text.extend(kinds.iter().map(|kind| format!("{kind}={address}\n")));
    }
    text
}

/// Quotes a path. `%` would start a specifier, and a space would end the path. Paths in the configuration contain no line breaks.
fn quote_path(path: &Path) -> String {
    let text = path.display().to_string().replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%");
    format!("\"{text}\"")
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    fn drop_ins_for_flags(flags: &[&str], host: &HostProperties) -> Vec<(String, String)> {
        let args = ["konsuld", "--node-name", "n1", "--config", "/dev/null"].into_iter().chain(flags.iter().copied());
        drop_ins(Ok(&Config::load_for_units(&Args::parse_from(args)).unwrap()), host)
    }

    fn default_host() -> HostProperties {
        HostProperties { encrypted_credentials: Vec::new(), has_consul: false }
    }

    fn drop_in_of_unit<'w>(written: &'w [(String, String)], unit: &str) -> &'w str {
        &written.iter().find(|(name, _)| name == &format!("{unit}.d/50-konsul.conf")).unwrap().1
    }

    #[test]
    fn sockets_listen_at_the_configured_addresses() {
        let flags = ["--http", "10.0.0.1:8500", "--http", "[::1]:8500", "--join-only", "--rpc", "10.0.0.1:8300"];
        let written = drop_ins_for_flags(&flags, &default_host());
        let http = "[Socket]\nListenStream=\nListenStream=10.0.0.1:8500\nListenStream=[::1]:8500\n";
        assert!(drop_in_of_unit(&written, "konsul-http.socket").ends_with(http), "{written:?}");
        let rpc = "[Socket]\nListenStream=\nListenStream=10.0.0.1:8300\n";
        assert!(drop_in_of_unit(&written, "konsul-rpc.socket").ends_with(rpc), "{written:?}");
        let dns =
            "[Socket]\nListenDatagram=\nListenStream=\nListenDatagram=127.0.0.1:8600\nListenStream=127.0.0.1:8600\n";
        assert!(drop_in_of_unit(&written, "konsul-dns.socket").ends_with(dns), "{written:?}");
    }

    #[test]
    fn the_https_socket_listens_at_its_configured_address() {
        let socket = |flags: &[&str]| {
            drop_in_of_unit(&drop_ins_for_flags(flags, &default_host()), "konsul-https.socket").to_owned()
        };
        assert!(socket(&[]).contains("ConditionPathExists="));
        let opened = socket(&["--set", "https.listen=0.0.0.0:8501"]);
        assert!(opened.ends_with("[Socket]\nListenStream=\nListenStream=0.0.0.0:8501\n"), "{opened}");
    }

    #[test]
    fn the_dns_socket_is_not_opened_if_dns_is_disabled() {
        let written = drop_ins_for_flags(&["--set", "dns.listen="], &default_host());
        assert!(drop_in_of_unit(&written, "konsul-dns.socket").contains("ConditionPathExists="), "{written:?}");
    }

    #[test]
    fn consul_keeps_the_dns_port_unless_it_is_configured_for_konsul() {
        let host = HostProperties { has_consul: true, ..default_host() };
        let left = drop_ins_for_flags(&[], &host);
        assert!(drop_in_of_unit(&left, "konsul-dns.socket").contains("ConditionPathExists="), "{left:?}");
        let given = drop_ins_for_flags(&["--set", "dns.listen=127.0.0.1:8600"], &host);
        assert!(drop_in_of_unit(&given, "konsul-dns.socket").contains("ListenStream=127.0.0.1:8600"), "{given:?}");
    }

    #[test]
    fn a_socket_unit_listens_on_the_ipv4_and_ipv6_wildcards_of_one_port() {
        let flags = ["--http", "0.0.0.0:8500", "--http", "[::]:8500", "--http", "[::]:8501"];
        let http = "[Socket]\nBindIPv6Only=ipv6-only\nListenStream=\nListenStream=0.0.0.0:8500\nListenStream=[::]:8500\n\
                    ListenStream=[::]:8501\nListenStream=0.0.0.0:8501\n";
        let written = drop_ins_for_flags(&flags, &default_host());
        assert!(drop_in_of_unit(&written, "konsul-http.socket").ends_with(http), "{written:?}");
    }

    #[test]
    fn a_standalone_node_opens_no_peer_port() {
        let written = drop_ins_for_flags(&[], &default_host());
        assert!(drop_in_of_unit(&written, "konsul-rpc.socket").contains("ConditionPathExists=!/\n"), "{written:?}");
    }

    #[test]
    fn the_service_unit_waits_for_a_custom_data_directory_and_may_write_to_it() {
        let flags = ["--data-dir", "/srv/a b%"];
        let service = drop_in_of_unit(&drop_ins_for_flags(&flags, &default_host()), "konsul.service").to_owned();
        assert!(service.contains("RequiresMountsFor=\"/srv/a b%%\"\n"), "{service}");
        assert!(service.contains("ReadWritePaths=\"/srv/a b%%\"\n"), "{service}");
        let usual = drop_in_of_unit(&drop_ins_for_flags(&[], &default_host()), "konsul.service").to_owned();
        assert!(usual.ends_with(".\n[Service]\n"), "{usual}");
    }

    #[test]
    fn an_agent_saves_no_backups_and_opens_no_peer_port() {
        let written =
            drop_ins_for_flags(&["--data-dir", "/srv/a b%", "--join-only", "--rpc", "10.0.0.1:8300"], &default_host());
        for unit in [
            "konsul-rpc.socket",
            "konsul-archive.service",
            "konsul-notify.service",
            "konsul-settings.service",
            "konsul-backup.service",
            "konsul-verify.service",
        ] {
            let condition = "[Unit]\nConditionPathExists=!/srv/a b%%/agent.json\n";
            assert!(drop_in_of_unit(&written, unit).contains(condition), "{unit}: {written:?}");
        }
    }

    #[test]
    fn the_sandbox_allows_execution_only_with_script_checks() {
        let service =
            |flags: &[&str]| drop_in_of_unit(&drop_ins_for_flags(flags, &default_host()), "konsul.service").to_owned();
        assert!(!service(&[]).contains("ExecPaths"));
        assert!(service(&["--set", "agent.script_checks=files"]).contains("[Service]\nNoExecPaths=\nExecPaths=\n"));
    }

    #[test]
    fn enabling_script_checks_opens_the_sandbox_to_host_processes_and_files() {
        let host = default_host();
        let last = |flags: &[&str], key: &str| {
            let written = drop_ins_for_flags(flags, &host);
            drop_in_of_unit(&written, "konsul.service")
                .lines()
                .rev()
                .find_map(|line| line.strip_prefix(key))
                .map(str::to_owned)
        };
        for (key, opened) in [("ProtectProc=", "default"), ("PrivateTmp=", "no")] {
            assert_eq!(last(&["--set", "agent.script_checks=files"], key).as_deref(), Some(opened), "{key}");
            assert_ne!(last(&[], key).as_deref(), Some(opened), "{key}");
        }
    }

    #[test]
    fn the_service_drop_in_loads_encrypted_credentials() {
        let host = HostProperties { encrypted_credentials: vec!["sealing-key"], ..default_host() };
        let written = drop_ins_for_flags(&[], &host);
        assert!(
            drop_in_of_unit(&written, "konsul.service").contains("LoadCredentialEncrypted=sealing-key\n"),
            "{written:?}"
        );
    }

    #[test]
    fn optional_credentials_are_imported_where_systemd_would_log_their_absence() {
        let services = [
            ("konsul.service", include_str!("../../../../systemd/konsul.service")),
            ("konsul-backup.service", include_str!("../../../../systemd/backup.common")),
            ("konsul-drain.service", include_str!("../../../../systemd/konsul-drain.service")),
        ]
        .map(|(name, text)| (name.to_owned(), text.to_owned()));
        assert!(credential_drop_ins(&services, 255).is_empty());
        let written = credential_drop_ins(&services, 257);
        let settings: Vec<Vec<&str>> = written.iter().map(|(_, text)| text.lines().skip(2).collect()).collect();
        assert_eq!(
            settings,
            [
                ["LoadCredential=", "ImportCredential=join-token", "ImportCredential=sealing-key"],
                [
                    "LoadCredential=",
                    "LoadCredential=backup.conf:/etc/konsul/backup.conf",
                    "ImportCredential=aws-credentials"
                ],
            ]
        );
        assert!(written[0].0.as_str() < "konsul.service.d/00-local.conf", "{written:?}");
    }

    #[test]
    fn a_replaced_unit_keeps_its_own_credentials() {
        let root = tempfile::tempdir().unwrap();
        for unit in [
            "usr/lib/systemd/system/konsul.service",
            "usr/lib/systemd/system/konsul-backup.service",
            "usr/lib/systemd/system/other.service",
            "etc/systemd/system/konsul.service",
        ] {
            write_drop_in(&root.path().join(unit), "[Service]\n").unwrap();
        }
        assert_eq!(shipped_services(root.path()), [("konsul-backup.service".to_owned(), "[Service]\n".to_owned())]);
    }

    #[test]
    fn an_invalid_configuration_is_reported_and_does_not_change_the_sockets() {
        let why = "konsul.toml:3: unknown key\nkonsul.toml:4: another\r[Service]\rUser=root";
        let written = drop_ins(Err(why), &default_host());
        assert_eq!(written.len(), 1);
        let service = drop_in_of_unit(&written, "konsul.service");
        assert!(service.contains("#   konsul.toml:3: unknown key\n#   konsul.toml:4: another\n"), "{service}");
        let lines: Vec<&str> = service.split(['\n', '\r']).filter(|line| !line.starts_with('#')).collect();
        assert_eq!(lines, ["[Service]", ""], "{service}");
    }
}

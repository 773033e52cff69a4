//! The settings of backups and notifications on this host, as variables.
//!
//! The cluster stores them, and a process [adopts](BackupConf::adopt) them at its start. `/etc/konsul/backup.conf` adds what describes one
//! host. Until the upgrade from 1.1.0 is finalized, that file has all settings. Values may be secrets, so no type has `Debug`, and no
//! description of a line contains its value.

mod stored;
pub(crate) mod syntax;

pub(crate) use stored::{is_cluster_variable, recipients_in};

use crate::format::checksum::short_hash;
use anyhow::Context as _;
use konsul_api::{
    archive::DEFAULT_DESTINATION,
    settings::{self, HostSettings, SettingsSource},
    sync::lock,
    text,
};
use konsul_net::WebProxy;
use object_store::aws::AmazonS3ConfigKey;
use std::{collections::BTreeMap, env, fs, io, path::PathBuf, sync::Mutex};
use syntax::LogicalLine;

pub(crate) const CONF_PATH: &str = "/etc/konsul/backup.conf";

pub(crate) const ENV_BACKUP_TO: &str = "KONSUL_BACKUP_TO";
pub(crate) const ENV_BACKUP_OPTIONS: &str = "KONSUL_BACKUP_OPTIONS";
pub(crate) const ENV_BACKUP_KEEP: &str = "KONSUL_BACKUP_KEEP";
pub(crate) const ENV_BACKUP_OWN_COPY: &str = "KONSUL_BACKUP_OWN_COPY";
pub(crate) const ENV_ARCHIVE_KEEP: &str = "KONSUL_ARCHIVE_KEEP";
pub(crate) const ENV_ARCHIVE_OPTIONS: &str = "KONSUL_ARCHIVE_OPTIONS";
pub(crate) const ENV_VERIFY_OPTIONS: &str = "KONSUL_VERIFY_OPTIONS";
pub(crate) const ENV_NOTIFY_TO: &str = "KONSUL_NOTIFY_TO";
pub(crate) const ENV_NOTIFY_FORMAT: &str = "KONSUL_NOTIFY_FORMAT";
pub(crate) const ENV_NOTIFY_AFTER: &str = "KONSUL_NOTIFY_AFTER";
pub(crate) const ENV_NOTIFY_RUNBOOK_HOST: &str = "KONSUL_NOTIFY_RUNBOOK_HOST";

/// The values that the services use unless a setting replaces them.
const SERVICE_DEFAULTS: [(&str, &str); 3] = [
    (ENV_BACKUP_TO, DEFAULT_DESTINATION),
    (ENV_BACKUP_KEEP, "--keep-last 7 --keep-weekly 5 --keep-monthly 12"),
    (ENV_ARCHIVE_KEEP, "--keep-days 30 --keep-mib 4096"),
];

/// The variables that have an effect on the services, besides those of the S3 library.
#[rustfmt::skip]
const KNOWN_VARIABLES: &[&str] = &[
    ENV_BACKUP_TO, ENV_BACKUP_OPTIONS, ENV_BACKUP_KEEP, ENV_BACKUP_OWN_COPY, ENV_ARCHIVE_KEEP, ENV_ARCHIVE_OPTIONS, ENV_VERIFY_OPTIONS,
    ENV_NOTIFY_TO, ENV_NOTIFY_FORMAT, ENV_NOTIFY_AFTER, ENV_NOTIFY_RUNBOOK_HOST,
    "KONSUL_HTTP_ADDR", "KONSUL_HTTP_TOKEN", "KONSUL_HTTP_TOKEN_FILE", "KONSUL_CACERT", "KONSUL_CLIENT_CERT", "KONSUL_CLIENT_KEY",
    "CONSUL_HTTP_ADDR", "CONSUL_HTTP_TOKEN", "CONSUL_HTTP_TOKEN_FILE", "CONSUL_CACERT", "CONSUL_CLIENT_CERT", "CONSUL_CLIENT_KEY",
    "CONSUL_CAPATH", "CONSUL_HTTP_SSL", "CONSUL_HTTP_SSL_VERIFY", "CONSUL_TLS_SERVER_NAME",
    "AWS_REGION", "AWS_ENDPOINT_URL", "AWS_PROFILE", "AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE",
    "AWS_EC2_METADATA_DISABLED", "AWS_EC2_METADATA_SERVICE_ENDPOINT",
    "HOME", "PATH", "TMPDIR", "TZ", "SSL_CERT_FILE", "SSL_CERT_DIR",
];
/// The variables for a web proxy. They may also be written in lower case.
const PROXY_VARIABLES: [&str; 3] = ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"];
/// A known name is suggested for an unknown one that is at least this similar.
const SUGGESTION_SIMILARITY_MIN: f64 = 0.5;

/// The settings that this process has got from the server of its host.
static ADOPTED: Mutex<Option<(HostSettings, SettingsUser)>> = Mutex::new(None);

/// The kind of process that uses the settings.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SettingsUser {
    /// Its environment takes precedence, as options do.
    Command,
    /// Its environment comes from files, which never override the cluster.
    Service,
}

/// Whether the file could be read.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum FileAccess {
    /// This host does not have the package.
    #[default]
    Missing,
    /// Usually only root may read it.
    Denied,
    Readable,
}

/// The settings.
#[derive(Default)]
pub(crate) struct BackupConf {
    pub(crate) file_access: FileAccess,
    /// Whether the cluster stores the settings.
    pub(crate) is_stored: bool,
    values: BTreeMap<String, String>,
    /// The values of [`PROXY_VARIABLES`]. On a server, those of the environment have no effect.
    proxy_values: [String; 3],
    /// The lines that have no effect, or another one than they seem to have. Each is described in one sentence.
    pub(crate) mistakes: Vec<String>,
}

impl BackupConf {
    /// Makes these the settings that [`BackupConf::read`] returns from now on.
    pub(crate) fn adopt(stored: HostSettings, user: SettingsUser) {
        *lock(&ADOPTED) = Some((stored, user));
    }

    /// Returns whether this process has adopted the settings as a service.
    pub(crate) fn is_service() -> bool {
        matches!(*lock(&ADOPTED), Some((_, SettingsUser::Service)))
    }

    /// Returns the settings of this process, with its environment.
    pub(crate) fn read() -> Self {
        if let Some((stored, user)) = lock(&ADOPTED).as_ref() {
            return Self::resolve(stored, *user);
        }
        let mut conf = Self::read_file().with_environment(|_| true);
        // Without the settings of a server, for example on a laptop, the proxy is that of other programs.
        if conf.proxy_values.iter().all(String::is_empty) {
            let value =
                |name: &str| env::var(name.to_ascii_lowercase()).or_else(|_| env::var(name)).unwrap_or_default();
            conf.proxy_values = PROXY_VARIABLES.map(value);
        }
        conf
    }

    /// Returns the settings that a process of this kind has with these stored ones.
    pub(crate) fn resolve(stored: &HostSettings, user: SettingsUser) -> Self {
        let conf = Self::read_file().with_stored(stored);
        if user == SettingsUser::Command {
            return conf.with_environment(|_| true);
        }
        let is_stored = conf.is_stored;
        let mut conf = conf.with_environment(|name| !(is_stored && is_cluster_variable(name)));
        for (name, value) in SERVICE_DEFAULTS {
            conf.values.entry(name.to_owned()).or_insert_with(|| value.to_owned());
        }
        conf
    }

    /// Returns the settings of the services on this host, without the environment of this process.
    pub(crate) fn read_configured() -> Self {
        match lock(&ADOPTED).as_ref() {
            Some((stored, _)) => Self::read_file().with_stored(stored),
            None => Self::read_file(),
        }
    }

    fn with_environment(mut self, applies: impl Fn(&str) -> bool) -> Self {
        let variables =
            env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        self.values.extend(variables.filter(|(name, _)| applies(name)));
        self
    }

    /// Replaces the settings of the file by those of the cluster, if that stores them.
    fn with_stored(mut self, stored: &HostSettings) -> Self {
        if stored.source == SettingsSource::Files {
            return self;
        }
        let fingerprint = self.fingerprint();
        if !fingerprint.is_empty() && !stored.imported_files.contains(&fingerprint) {
            self.mistakes.push(format!(
                "{CONF_PATH} has settings without effect, because the cluster stores them; delete those lines, or store \
                 them with `sudo konsulctl settings import`"
            ));
        }
        let unreadable = stored.unreadable.iter().map(|name| format!("this server cannot open {name}; set it again"));
        self.mistakes.extend(unreadable);
        self.values.retain(|name, _| !is_cluster_variable(name));
        self.values.extend(stored::to_variables(stored));
        let value = |name| stored.values.get(name).cloned().unwrap_or_default();
        self.proxy_values = [settings::PROXY_URL, settings::PROXY_URL, settings::PROXY_EXCEPT].map(value);
        self.is_stored = true;
        if self.file_access == FileAccess::Denied || !stored.values.is_empty() {
            self.file_access = FileAccess::Readable;
        }
        self
    }

    /// Returns the variables that stored settings replace.
    fn cluster_variables(&self) -> impl Iterator<Item = (&str, &str)> {
        self.variables().filter(|(name, value)| is_cluster_variable(name) && !SERVICE_DEFAULTS.contains(&(name, value)))
    }

    /// Returns a hash of those variables, or an empty text if there are none.
    pub(crate) fn fingerprint(&self) -> String {
        let lines: Vec<String> = self.cluster_variables().map(|(name, value)| format!("{name}={value}")).collect();
        if lines.is_empty() { String::new() } else { short_hash(&lines.join("\n"), 32) }
    }

    /// Words a message about variables for the operator, who knows the stored settings by other names.
    pub(crate) fn with_setting_names(&self, text: &str) -> String {
        if self.is_stored { stored::with_setting_names(text) } else { text.to_owned() }
    }

    /// Returns the settings of the file alone. A service has no permission to read it, and gets a copy as a credential.
    pub(crate) fn read_file() -> Self {
        let copy = env::var_os("CREDENTIALS_DIRECTORY").map(|dir| PathBuf::from(dir).join("backup.conf"));
        match fs::read(copy.filter(|copy| copy.exists()).unwrap_or_else(|| CONF_PATH.into())) {
            Ok(bytes) => {
                let conf = Self::parse(&bytes);
                Self {
                    mistakes: conf.mistakes.iter().map(|mistake| format!("{CONF_PATH}: {mistake}")).collect(),
                    ..conf
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Self::default(),
            Err(_) => Self { file_access: FileAccess::Denied, ..Self::default() },
        }
    }

    /// Parses the file as systemd does, and collects its mistakes. A file that systemd ignores as a whole has no values.
    pub(crate) fn parse(bytes: &[u8]) -> Self {
        let mut conf = Self { file_access: FileAccess::Readable, ..Self::default() };
        let has_byte_order_mark = text::has_byte_order_mark(bytes);
        let has_null_bytes = bytes.contains(&0);
        if has_byte_order_mark || has_null_bytes {
            let text = "it begins with a byte order mark, or is in UTF-16, so systemd ignores settings; save it as plain UTF-8";
            conf.mistakes.push(text.to_owned());
        }
        if has_null_bytes {
            return conf;
        }
        let mut line_numbers_by_name = BTreeMap::new();
        for LogicalLine { number, name, value, warning } in syntax::parse_lines(bytes) {
            if let Some(warning) = warning {
                conf.mistakes.push(format!("line {number}: {warning}"));
            }
            let Some(value) = value else {
                let is_already_reported = warning.is_some() || (has_byte_order_mark && number == 1);
                if !is_already_reported {
                    conf.mistakes.push(format!("line {number} has no effect: it has no ="));
                }
                continue;
            };
            let Some((name, value)) = syntax::decode_assignment(name, value) else {
                conf.mistakes = vec![format!("line {number} is not in UTF-8, so systemd ignores the whole file")];
                conf.values.clear();
                return conf;
            };
            if let Some(why) = why_ignored(&name) {
                conf.mistakes.push(format!("line {number} has no effect: {why}"));
                continue;
            }
            let earlier_number = line_numbers_by_name.insert(name.clone(), number);
            if let Some(earlier) = earlier_number
                && conf.value(&name) != Some(&value)
            {
                conf.mistakes.push(format!("line {earlier} has no effect: line {number} sets {name} again"));
            }
            if let Some(position) = proxy_variable_position(&name) {
                conf.proxy_values[position].clone_from(&value);
            }
            conf.values.insert(name, value);
        }
        if let Err(error) = conf.web_proxy() {
            conf.mistakes.push(format!("{error:#}"));
        }
        conf
    }

    /// Returns the web proxy for buckets and webhooks.
    pub(crate) fn web_proxy(&self) -> anyhow::Result<WebProxy> {
        let [for_http, for_https, no_proxy] = &self.proxy_values;
        WebProxy::new(for_http, for_https, no_proxy).context("HTTP_PROXY or HTTPS_PROXY is not valid")
    }

    /// Returns a text that changes with the web proxy.
    pub(crate) fn proxy_text(&self) -> String {
        self.proxy_values.join(" ")
    }

    pub(crate) fn value(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    /// Returns all variables with their values.
    pub(crate) fn variables(&self) -> impl Iterator<Item = (&str, &str)> {
        self.values.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Returns the options in a variable.
    pub(crate) fn options(&self, name: &str) -> Vec<String> {
        syntax::split_arguments(self.value(name).unwrap_or_default())
    }

    /// Returns whether this host keeps backups of its own, also while another one leads.
    pub(crate) fn keeps_own_backups(&self) -> bool {
        self.value(ENV_BACKUP_OWN_COPY) == Some("yes")
    }

    /// Returns the hash by which reports show that this host has a receiver, or an empty text without one. It is too short to confirm
    /// a guess of that secret.
    pub(crate) fn notify_address_hash(&self) -> String {
        self.value(ENV_NOTIFY_TO).filter(|to| !to.is_empty()).map(|to| short_hash(to, 3)).unwrap_or_default()
    }

    /// Returns whether this user cannot know the settings of backups. The environment of a service always names their destination.
    pub(crate) fn is_unreadable(&self) -> bool {
        self.file_access == FileAccess::Denied && self.value(ENV_BACKUP_TO).is_none()
    }
}

/// Returns the value that the services use unless a setting replaces it.
pub(crate) fn service_default(name: &str) -> Option<&'static str> {
    SERVICE_DEFAULTS.iter().find(|(known, _)| *known == name).map(|(_, value)| *value)
}

/// Returns the setting of the S3 library that a variable stands for.
pub(crate) fn s3_config_key(name: &str) -> Option<AmazonS3ConfigKey> {
    if name.starts_with("AWS_") { name.to_ascii_lowercase().parse().ok() } else { None }
}

fn proxy_variable_position(name: &str) -> Option<usize> {
    PROXY_VARIABLES.iter().position(|known| known.eq_ignore_ascii_case(name))
}

/// Returns why a variable with this name has no effect, if it has none.
fn why_ignored(name: &str) -> Option<String> {
    if name.split_whitespace().next() == Some("export") {
        return Some("systemd does not know `export`; remove that word".to_owned());
    }
    // Such a name may be a part of a secret.
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        return Some("it does not begin with NAME=".to_owned());
    }
    if KNOWN_VARIABLES.contains(&name) || s3_config_key(name).is_some() || proxy_variable_position(name).is_some() {
        return None;
    }
    match similar_known_variable(name) {
        Some(known) => Some(format!("{name} is not a setting; did you mean {known}?")),
        None => Some(format!("{name} is not a setting")),
    }
}

fn similar_known_variable(name: &str) -> Option<&'static str> {
    let similarity = |known: &str| strsim::normalized_levenshtein(&name.to_ascii_uppercase(), known);
    let closest = KNOWN_VARIABLES.iter().copied().max_by(|a, b| similarity(a).total_cmp(&similarity(b)))?;
    if similarity(closest) >= SUGGESTION_SIMILARITY_MIN { Some(closest) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_packaged_backup_conf_and_each_of_its_commented_examples_parse_without_errors() {
        let packaged = include_str!("../../../packaging/backup.conf");
        assert_eq!(BackupConf::parse(packaged.as_bytes()).mistakes, [""; 0]);
        for example in packaged.lines().filter_map(|line| line.strip_prefix('#')).filter(|line| !line.starts_with(' '))
        {
            let conf = BackupConf::parse(example.as_bytes());
            assert_eq!((conf.variables().count(), conf.mistakes.len()), (1, 0), "{example}");
        }
    }

    #[test]
    fn a_misleading_line_is_reported_without_its_value() {
        let table: [(&[u8], &str, Option<&str>); 12] = [
            (b"\nexport KONSUL_BACKUP_TO=/secret\n", "line 2 has no effect: systemd does not know `export`", None),
            (b"KONSUL_BACKUP_T0=/secret", "is not a setting; did you mean KONSUL_BACKUP_TO?", None),
            (b"backup_to=/secret", "did you mean KONSUL_BACKUP_TO?", None),
            (b"AWS_REGOIN=secret", "did you mean AWS_REGION?", None),
            (b"KONSUL_BACKUP_TO /secret", "line 1 has no effect: it has no =", None),
            (b"https://h/secret?a=b", "line 1 has no effect: it does not begin with NAME=", None),
            (b"KONSUL_BACKUP_TO=/secret\nKONSUL_BACKUP_TO=/b", "line 1 has no effect: line 2 sets", Some("/b")),
            (b"KONSUL_BACKUP_TO=/b # secret", "line 1: a comment behind a value", Some("/b # secret")),
            (b"KONSUL_BACKUP_TO=\"/b\nTZ=secret", "line 1: a quote is not closed", Some("/b\nTZ=secret")),
            (b"# a \\\nKONSUL_BACKUP_TO=/secret", "line 1: the backslash at its end", Some("/secret")),
            (b"KONSUL_BACKUP_TO=/b\nTZ=secret\xfc", "line 2 is not in UTF-8", None),
            (b"\xff\xfeK\0=\0", "or is in UTF-16", None),
        ];
        for (file, expected, destination) in table {
            let conf = BackupConf::parse(file);
            let [mistake] = conf.mistakes.as_slice() else { panic!("{expected}: {:?}", conf.mistakes) };
            assert!(mistake.contains(expected) && !mistake.contains("secret"), "{mistake}");
            assert_eq!(conf.value(ENV_BACKUP_TO), destination, "{mistake}");
        }
        let marked = BackupConf::parse(b"\xef\xbb\xbfKONSUL_BACKUP_TO=/b\n");
        assert!(marked.mistakes[0].contains("byte order mark") && marked.value(ENV_BACKUP_TO).is_none());
        assert_eq!(BackupConf::parse(b"# f\xfcr\nKONSUL_BACKUP_TO=/b\r\nKONSUL_BACKUP_TO='/b'\n").mistakes, [""; 0]);
    }

    #[test]
    fn a_web_proxy_is_a_setting_and_a_wrong_one_is_reported_without_its_password() {
        assert_eq!(BackupConf::parse(b"HTTPS_PROXY=http://a:secret@proxy:3128\nno_proxy=localhost").mistakes, [""; 0]);
        let mistakes = BackupConf::parse(b"https_proxy=socks5://a:secret@proxy").mistakes;
        assert!(mistakes.len() == 1 && !mistakes[0].contains("secret"), "{mistakes:?}");
    }

    #[test]
    fn a_mangled_file_causes_no_panic() {
        let sample = "# ä\nKONSUL_BACKUP_TO=\"s3://a/\\\"b\"\r\nexport TZ='U C'\nAWS_REGION=--a 'b c' \\\n d # e\n";
        crate::mangled::fuzz(&[sample.into(), format!("\u{feff}{sample}").into()], |bytes| {
            let conf = BackupConf::parse(bytes);
            conf.variables().for_each(|(name, _)| drop(conf.options(name)));
        });
    }
}

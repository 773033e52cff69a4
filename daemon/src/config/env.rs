//! Reads the environment: `KONSUL_<SECTION>_<KEY>` for every key, and the `KONSUL_RAFT_` names of some keys.

use super::hint::did_you_mean;
use super::keys::{self, KEYS, Key};
use super::raw::RawValue;
use super::removed;
use super::settings::{Assignment, Layer, Origin, Problem};

/// Variables of konsulctl and of the units for backups and notifications, which may be set in the same environment.
const NON_DAEMON_VARIABLES: [&str; 17] = [
    "KONSUL_HTTP_ADDR",
    "KONSUL_HTTP_TOKEN",
    "KONSUL_HTTP_TOKEN_FILE",
    "KONSUL_CACERT",
    "KONSUL_CLIENT_CERT",
    "KONSUL_CLIENT_KEY",
    "KONSUL_BACKUP_TO",
    "KONSUL_BACKUP_OPTIONS",
    "KONSUL_BACKUP_KEEP",
    "KONSUL_BACKUP_OWN_COPY",
    "KONSUL_ARCHIVE_KEEP",
    "KONSUL_ARCHIVE_OPTIONS",
    "KONSUL_VERIFY_OPTIONS",
    "KONSUL_NOTIFY_TO",
    "KONSUL_NOTIFY_FORMAT",
    "KONSUL_NOTIFY_AFTER",
    "KONSUL_NOTIFY_RUNBOOK_HOST",
];

const VARIABLE_PREFIX: &str = "KONSUL_";

/// The meaning of a variable whose name begins with `KONSUL_RAFT_`.
enum RaftVariable {
    /// Another name of this key.
    AliasOfKey(&'static Key),
    /// The key `tls.min_version`, with values such as `TLSv1.3`.
    TlsVersion,
    /// Whether nodes use TLS between each other. A node without peers may switch it off.
    TlsEnabled,
    /// A safeguard that cannot be switched off, with the reason.
    AlwaysOn(&'static str),
    /// The hash algorithm. SHA-256 is the only one.
    HashAlgorithm,
}

#[rustfmt::skip]
const RAFT_VARIABLES: [(&str, RaftVariable); 19] = [
    ("KONSUL_RAFT_TLS_ENABLED", RaftVariable::TlsEnabled),
    ("KONSUL_RAFT_TLS_CERT_FILE", RaftVariable::AliasOfKey(&keys::TLS_CERT_FILE.key)),
    ("KONSUL_RAFT_TLS_KEY_FILE", RaftVariable::AliasOfKey(&keys::TLS_KEY_FILE.key)),
    ("KONSUL_RAFT_TLS_CA_FILE", RaftVariable::AliasOfKey(&keys::TLS_CA_FILE.key)),
    ("KONSUL_RAFT_TLS_MIN_VERSION", RaftVariable::TlsVersion),
    ("KONSUL_RAFT_TLS_VERIFY_PEER", RaftVariable::AlwaysOn("any client could act as a node and change all data")),
    ("KONSUL_RAFT_DISCOVERY_METHOD", RaftVariable::AliasOfKey(&keys::DISCOVERY_METHODS.key)),
    ("KONSUL_RAFT_DISCOVERY_DNS_DOMAIN", RaftVariable::AliasOfKey(&keys::DISCOVERY_DNS_DOMAIN.key)),
    ("KONSUL_RAFT_DISCOVERY_DNS_PORT", RaftVariable::AliasOfKey(&keys::DISCOVERY_DNS_PORT.key)),
    ("KONSUL_RAFT_DISCOVERY_SEEDS", RaftVariable::AliasOfKey(&keys::DISCOVERY_SEEDS.key)),
    ("KONSUL_RAFT_DISCOVERY_AWS_REGION", RaftVariable::AliasOfKey(&keys::DISCOVERY_AWS_REGION.key)),
    ("KONSUL_RAFT_DISCOVERY_AWS_TAG_KEY", RaftVariable::AliasOfKey(&keys::DISCOVERY_AWS_TAG_KEY.key)),
    ("KONSUL_RAFT_DISCOVERY_AWS_TAG_VALUE", RaftVariable::AliasOfKey(&keys::DISCOVERY_AWS_TAG_VALUE.key)),
    ("KONSUL_RAFT_SNAPSHOT_RESTORE_ON_STARTUP", RaftVariable::AlwaysOn("the log no longer contains the entries before the \
                                                                   snapshot")),
    ("KONSUL_RAFT_SNAPSHOT_VALIDATION_ENABLED", RaftVariable::AlwaysOn("a damaged snapshot would become the state")),
    ("KONSUL_RAFT_SNAPSHOT_CHECKSUM_ALGORITHM", RaftVariable::HashAlgorithm),
    ("KONSUL_RAFT_QUORUM_CHECK_ENABLED", RaftVariable::AlwaysOn("a leader without a quorum would lose acknowledged writes")),
    ("KONSUL_RAFT_LEADERSHIP_LEASE_ENFORCEMENT", RaftVariable::AlwaysOn("an old leader would answer reads with outdated data")),
    ("KONSUL_RAFT_STEPDOWN_ON_PARTITION", RaftVariable::AlwaysOn("two nodes would act as the leader")),
];

/// The settings that the environment gives.
pub(super) struct EnvironmentLayer {
    pub(super) layer: Layer,
    /// The variable `KONSUL_RAFT_TLS_ENABLED`, if it switches TLS off.
    pub(super) tls_off_origin: Option<Origin>,
    /// The variable `KONSUL_RAFT_TLS_ENABLED`, if it switches TLS on.
    pub(super) tls_on_origin: Option<Origin>,
}

/// Reads the variables that start with `KONSUL_`. Unknown variables are ignored with a warning: other programs use this prefix too,
/// so they must not stop the node.
pub(super) fn read(variables: impl IntoIterator<Item = (String, String)>) -> EnvironmentLayer {
    let mut environment = EnvironmentLayer { layer: Layer::default(), tls_off_origin: None, tls_on_origin: None };
    let mut ours: Vec<(String, String)> =
        variables.into_iter().filter(|(name, _)| name.starts_with(VARIABLE_PREFIX)).collect();
    ours.sort();
    let (service_addresses, settings): (Vec<_>, Vec<_>) =
        ours.into_iter().partition(|(name, value)| is_container_service_address(name, value));
    if let Some((first, _)) = service_addresses.first() {
        environment.layer.warnings.push(service_address_warning(first, service_addresses.len()));
    }
    for (name, value) in settings {
        let origin = Origin::EnvVariable { name: name.clone() };
        if let Some(key) = KEYS.iter().find(|key| key.env_variable() == name) {
            environment.set(key, &value, origin);
        } else if let Some((_, meaning)) = RAFT_VARIABLES.iter().find(|(known, _)| *known == name) {
            environment.set_raft_variable(meaning, &value, origin);
        } else if !NON_DAEMON_VARIABLES.contains(&name.as_str()) {
            let text = removed::warning_for_variable(&name).unwrap_or_else(|| unknown_variable_message(&name));
            environment.layer.warnings.push(Problem::at(&origin, text));
        }
    }
    environment
}

fn unknown_variable_message(name: &str) -> String {
    let variables: Vec<String> = KEYS.iter().map(Key::env_variable).collect();
    // The section is the part that users forget most often, as in KONSUL_DATA_DIR.
    let without_prefix = name.strip_prefix(VARIABLE_PREFIX);
    let hint = match KEYS.iter().find(|key| without_prefix == Some(&key.name().to_ascii_uppercase())) {
        Some(key) => format!("did you mean `{}`?", key.env_variable()),
        None => {
            let raft_names = RAFT_VARIABLES.iter().map(|(name, _)| *name);
            let known: Vec<&str> = variables.iter().map(String::as_str).chain(raft_names).collect();
            did_you_mean(name, &known)
        }
    };
    format!("unknown setting, ignored; {hint}")
}

/// Returns whether Kubernetes or Docker has set this variable, to publish the address of a service whose name begins with "konsul":
/// `KONSUL_PORT=tcp://10.96.0.10:8500`, `KONSUL_SERVICE_HOST`, `KONSUL_PORT_8500_TCP_ADDR`.
fn is_container_service_address(name: &str, value: &str) -> bool {
    let mut words = name.split('_').skip_while(|word| *word != "PORT").skip(1);
    let of_port = words.next().is_some_and(|port| port.parse::<u16>().is_ok())
        && words.next().is_some_and(|protocol| matches!(protocol, "TCP" | "UDP" | "SCTP"));
    let is_url = ["tcp://", "udp://", "sctp://"].iter().any(|protocol| value.starts_with(protocol));
    let of_service = name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT");
    of_port || of_service || (name.ends_with("_PORT") && is_url)
}

fn service_address_warning(first: &str, count: usize) -> Problem {
    let others = if count > 1 { format!(", as do {} others", count - 1) } else { String::new() };
    let text = format!(
        "contains the address of a service{others}. It is not a setting and is ignored; in Kubernetes, \
         `enableServiceLinks: false` removes it"
    );
    Problem::at(&Origin::EnvVariable { name: first.to_owned() }, text)
}

impl EnvironmentLayer {
    fn set(&mut self, key: &'static Key, text: &str, origin: Origin) {
        match key.kind.parse_env_or_flag_text(text) {
            Ok(raw) => self.layer.assignments.push(Assignment { key, raw, origin }),
            Err(bad) => self.layer.problems.push(Problem::at(&origin, format!("`{}` {}", key.path, bad.message))),
        }
    }

    fn set_raft_variable(&mut self, meaning: &RaftVariable, text: &str, origin: Origin) {
        match meaning {
            RaftVariable::AliasOfKey(key) => self.set(key, text, origin),
            RaftVariable::TlsVersion => {
                let plain = text.trim_start_matches(|c: char| c.is_ascii_alphabetic());
                self.layer.assignments.push(Assignment {
                    key: &keys::TLS_MIN_VERSION.key,
                    raw: RawValue::Text(plain.into()),
                    origin,
                });
            }
            RaftVariable::TlsEnabled => match parse_bool(text) {
                Some(true) => self.tls_on_origin = Some(origin),
                Some(false) => self.tls_off_origin = Some(origin),
                None => self.layer.problems.push(Problem::at(&origin, invalid_bool_message(text))),
            },
            RaftVariable::AlwaysOn(reason) => match parse_bool(text) {
                Some(true) => {}
                Some(false) => {
                    let text = format!("this cannot be disabled: {reason}; remove the variable");
                    self.layer.problems.push(Problem::at(&origin, text));
                }
                None => self.layer.problems.push(Problem::at(&origin, invalid_bool_message(text))),
            },
            RaftVariable::HashAlgorithm => {
                if !matches!(text.to_ascii_lowercase().as_str(), "sha256" | "sha-256") {
                    let text = format!(
                        "snapshots are verified with sha256, and \"{text}\" is not supported; remove the variable"
                    );
                    self.layer.problems.push(Problem::at(&origin, text));
                }
            }
        }
    }
}

fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "1" | "yes" | "on" => Some(true),
        "false" | "0" | "no" | "off" => Some(false),
        _ => None,
    }
}

fn invalid_bool_message(text: &str) -> String {
    format!("is \"{text}\", expected true or false")
}

//! Selects the settings that should be equal on all voters, because a client may use any of them, and any may lead.

use super::Timing;
use super::keys::{self, Key};
use super::print::value_to_toml;
use super::settings::Settings;
use super::value::{Value, format_duration};
use crate::problems::SharedSetting;
use konsul_api::time::millis;
use std::collections::BTreeSet;

/// Sizes of memory and disk are missing, because they follow from the host.
#[rustfmt::skip]
const SHARED_KEYS: &[&Key] = &[
    &keys::RAFT_TIMING.key, &keys::RAFT_PROPOSE_TIMEOUT.key, &keys::RAFT_HOLD.key, &keys::RAFT_COMPARE_INTERVAL.key,
    &keys::RAFT_INFLIGHT_BYTES_MAX.key, &keys::STORAGE_MAP_SIZE.key, &keys::TLS_MODE.key,
    &keys::CLUSTER_CRITICAL_AFTER.key, &keys::CLUSTER_SESSION_TTL_MIN.key, &keys::CLUSTER_AUDIT_KEEP.key,
    &keys::CLUSTER_CERTIFICATE_LIFE.key,
    &keys::HTTP_VALUE_BYTES_MAX.key, &keys::HTTP_TXN_BYTES_MAX.key, &keys::HTTP_TXN_OPS_MAX.key, &keys::HTTP_BATCH_BYTES_MAX.key,
    &keys::HTTP_BATCH_OPS_MAX.key, &keys::HTTP_RESTORE_BYTES_MAX.key, &keys::HTTP_DEFAULT_CONSISTENCY.key,
    &keys::HTTP_STRICT_PATHS.key,
    &keys::HTTPS_LISTEN.key, &keys::HTTPS_ISSUER_LISTEN.key, &keys::HTTPS_CLIENT_CA_FILE.key,
    &keys::DNS_DOMAIN.key, &keys::DNS_ALT_DOMAIN.key,
];

pub(super) fn shared_settings(settings: &Settings) -> Vec<SharedSetting> {
    SHARED_KEYS
        .iter()
        .map(|key| SharedSetting { key: key.path.to_owned(), value: describe(settings.value(key)) })
        .collect()
}

/// Describes a value without the parts that belong to one host, such as paths and IP addresses.
fn describe(value: Option<&Value>) -> String {
    match value {
        None => "not set".to_owned(),
        Some(Value::Path(_)) => "set".to_owned(),
        Some(Value::Addresses(addresses)) => {
            let remote = addresses.iter().filter(|address| !address.ip().is_loopback());
            let ports: BTreeSet<String> = remote.map(|address| format!("port {}", address.port())).collect();
            if ports.is_empty() { "only local".to_owned() } else { Vec::from_iter(ports).join(" and ") }
        }
        Some(Value::Duration(duration)) => format!("\"{}\"", format_duration(millis(*duration))),
        Some(Value::Timing(Timing::LAN)) => r#""lan""#.to_owned(),
        Some(Value::Timing(Timing::WAN)) => r#""wan""#.to_owned(),
        Some(value) => value_to_toml(value).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_timings_are_shown_as_files_have_them() {
        let values = [Value::Duration(std::time::Duration::from_secs(360_000)), Value::Timing(Timing::WAN)];
        assert_eq!(values.map(|value| describe(Some(&value))), [r#""100h""#, r#""wan""#]);
    }

    #[test]
    fn listen_addresses_are_compared_by_the_ports_that_other_hosts_reach() {
        let of =
            |texts: &[&str]| describe(Some(&Value::Addresses(texts.iter().map(|it| it.parse().unwrap()).collect())));
        assert_eq!(of(&["0.0.0.0:8501"]), of(&["10.0.0.2:8501", "127.0.0.1:9", "[2001:db8::2]:8501"]));
        assert_ne!(of(&["0.0.0.0:8501"]), of(&["0.0.0.0:8502"]));
        assert_ne!(of(&["0.0.0.0:8501"]), of(&["127.0.0.1:8501"]));
    }
}

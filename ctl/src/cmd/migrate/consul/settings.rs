//! Gives each setting of Consul a verdict. Only names are shown, because values may be secrets.

use super::{configuration::Document, definitions};
use crate::{
    cmd::transfer::{Forecast, Item},
    duration::parse_go,
    hcl::{Members, Value, scalar},
};
use std::{ops::RangeInclusive, time::Duration};

/// The effect of the move on a setting.
#[derive(Debug, Clone, Copy)]
enum Fate {
    /// Its value becomes that of this key of konsul.toml.
    Same(&'static str, Form),
    /// These keys of konsul.toml are derived from it.
    Key(&'static str),
    /// It comes along in this way.
    Step(&'static str),
    /// It is not needed, for this reason.
    Idle(&'static str),
    /// Unless it is switched off, it stays behind with this effect.
    Lost(&'static str),
    /// Each of its blocks is judged by this function.
    Blocks(fn(&Members) -> Vec<Forecast>),
}
use Fate::{Blocks, Idle, Key, Lost, Same, Step};

/// The type of a value that is copied.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Form {
    Domain,
    Flag,
    Number,
    Bytes,
    Seconds,
    Duration,
    /// A duration, limited to [`SESSION_TTL_MIN`].
    SessionTtl,
}

/// The values that `cluster.session_ttl_min` accepts.
pub(crate) const SESSION_TTL_MIN: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(10);

/// The names of settings, separated by spaces, and their fate. The name of a block covers all of its members.
const SETTINGS: &[(&str, Fate)] = &[
    ("service services", Blocks(definitions::service)),
    ("check checks", Blocks(definitions::check)),
    ("watches", Blocks(definitions::watch)),
    ("datacenter", Key("http.datacenter")),
    ("domain", Same("dns.domain", Form::Domain)),
    ("alt_domain", Same("dns.alt_domain", Form::Domain)),
    ("node_name", Key("node.name")),
    ("node_meta", Key("node.meta")),
    ("client_addr", Key("http.listen and dns.listen")),
    ("ports.http addresses.http", Key("http.listen")),
    ("ports.https addresses.https", Key("https.listen")),
    ("ports.dns addresses.dns", Key("dns.listen")),
    ("bind_addr", Key("peer.listen")),
    ("ports.server", Idle("hosts reach the servers of Konsul on port 18300")),
    ("advertise_addr advertise_addr_ipv4 advertise_addr_ipv6", Key("node.address")),
    ("enable_script_checks enable_local_script_checks", Key("agent.script_checks")),
    ("enable_agent_tls_for_checks", Key("agent.check_cert_file")),
    ("dns_config.node_ttl", Same("dns.node_ttl", Form::Duration)),
    ("dns_config.service_ttl.*", Same("dns.service_ttl", Form::Duration)),
    ("dns_config.only_passing", Same("dns.only_passing", Form::Flag)),
    ("dns_config.max_stale", Same("dns.max_stale", Form::Duration)),
    ("dns_config.allow_stale", Step("Konsul always answers from the state of one server")),
    ("dns_config.enable_truncate", Same("dns.mark_truncated", Form::Flag)),
    ("dns_config.udp_answer_limit", Same("dns.udp_answers_max", Form::Number)),
    ("dns_config.soa.min_ttl", Same("dns.soa_minimum", Form::Seconds)),
    ("cert_file tls.defaults.cert_file tls.https.cert_file", Key("https.cert_file")),
    ("key_file tls.defaults.key_file tls.https.key_file", Key("https.key_file")),
    (
        "ca_file ca_path verify_incoming verify_incoming_https tls.defaults.ca_file tls.defaults.ca_path \
         tls.defaults.verify_incoming tls.https.ca_file tls.https.ca_path tls.https.verify_incoming",
        Step(
            "as https.client_ca_file, if clients of HTTPS need certificates; these need X.509 version 3, and neither P-521 nor CA:TRUE",
        ),
    ),
    ("limits.kv_max_value_size", Same("http.value_bytes_max", Form::Bytes)),
    ("limits.txn_max_req_len", Same("http.txn_bytes_max", Form::Bytes)),
    ("limits.http_max_conns_per_client", Same("http.connections_per_client_max", Form::Number)),
    ("session_ttl_min", Same("cluster.session_ttl_min", Form::SessionTtl)),
    ("log_level", Key("log.level")),
    ("acl.tokens.default acl_token", Key("http.default_token_file")),
    ("acl.tokens.dns", Lost("the anonymous token gets its permissions to read hosts and services, also over HTTP")),
    (
        "acl.tokens.agent_master acl.tokens.agent_recovery acl_agent_master_token",
        Lost("Konsul refuses this token; root has the admin socket of each host"),
    ),
    ("server", Step("as the role with which this host joins")),
    ("non_voting_server read_replica", Lost("this server votes until you run `konsulctl cluster demote`")),
    ("acl.enabled acl_datacenter acl.default_policy acl_default_policy", Step("as the mode of access control")),
    ("acl.enable_key_list_policy acl_enable_key_list_policy", Step("as a setting of access control")),
    ("acl.tokens.master acl.tokens.initial_management acl_master_token", Step("as a token")),
    ("autopilot", Idle("`konsulctl autopilot` has settings of its own")),
    (
        "encrypt encrypt_verify_incoming encrypt_verify_outgoing gossip_lan gossip_wan ports.serf_lan ports.serf_wan \
         serf_lan serf_wan serf_lan_allowed_cidrs serf_wan_allowed_cidrs disable_keyring_file disable_coordinates \
         protocol reconnect_timeout reconnect_timeout_wan advertise_reconnect_timeout",
        Idle("Konsul has no gossip"),
    ),
    (
        "bootstrap bootstrap_expect retry_join start_join retry_interval retry_max rejoin_after_leave \
         leave_on_terminate skip_leave_on_interrupt server_rejoin_age_max auto_config",
        Idle("a host joins once, with a token, and stays until it is removed; see cluster.leave_on_shutdown"),
    ),
    (
        "performance raft_protocol raft_snapshot_interval raft_snapshot_threshold raft_trailing_logs raft_boltdb \
         raft_logstore cache rpc use_streaming_backend discovery_max_stale check_update_interval \
         dns_config.use_cache dns_config.cache_max_age dns_config.disable_compression http_config.use_cache \
         limits.rpc_rate limits.rpc_max_burst limits.rpc_max_conns_per_client limits.rpc_handshake_timeout \
         limits.rpc_client_timeout limits.https_handshake_timeout raft_prevote_disabled discard_check_output \
         check_output_max_size",
        Idle("it tunes the internals of Consul"),
    ),
    (
        "verify_outgoing verify_server_hostname verify_incoming_rpc server_name auto_encrypt tls.internal_rpc \
         tls.defaults.verify_outgoing tls.defaults.verify_server_hostname tls.https.verify_outgoing \
         acl.tokens.agent acl.tokens.replication \
         acl.tokens.config_file_service_registration acl_agent_token acl_replication_token",
        Idle("nodes of Konsul identify themselves by certificates of their cluster"),
    ),
    (
        "acl.down_policy acl.policy_ttl acl.role_ttl acl.token_ttl acl.enable_token_persistence \
         acl.enable_token_replication acl_down_policy acl_ttl acl_enforce_version_8 enable_acl_replication",
        Idle("the cluster distributes changes of permissions itself"),
    ),
    ("primary_datacenter retry_interval_wan retry_max_wan", Idle("Konsul has one datacenter")),
    ("dns_config.recursor_timeout dns_config.recursor_strategy", Idle("it only tunes recursors")),
    ("ui ui_config ui_dir ui_content_path", Idle("Konsul has its own web page")),
    (
        "log_file log_rotate_bytes log_rotate_duration log_rotate_max_files log_json enable_syslog syslog_facility",
        Idle("Konsul logs to the journal"),
    ),
    (
        "data_dir dev node_id disable_host_node_id pid_file enable_debug disable_update_check \
         disable_anonymous_signature disable_remote_exec license_path reporting unix_sockets",
        Idle("it concerns only Consul's own process"),
    ),
    (
        "telemetry.disable_hostname telemetry.disable_compat_1.9 telemetry.metrics_prefix telemetry.prefix_filter \
         telemetry.filter_default telemetry.dogstatsd_tags telemetry.enable_host_metrics telemetry.retry_failed_connection",
        Idle("it only shapes Consul's metrics"),
    ),
    (
        "connect config_entries enable_central_service_config ports.grpc ports.grpc_tls addresses.grpc \
         addresses.grpc_tls tls.grpc ports.sidecar_min_port ports.sidecar_max_port ports.expose_min_port \
         ports.expose_max_port default_intention_policy xds locality",
        Lost("Konsul has no service mesh and no gRPC port; proxies get no configuration"),
    ),
    (
        "retry_join_wan start_join_wan advertise_addr_wan advertise_addr_wan_ipv4 advertise_addr_wan_ipv6 \
         translate_wan_addrs primary_gateways peering",
        Lost("Konsul has one datacenter; requests to and from others fail"),
    ),
    ("segment segments partition", Lost("Konsul has no segments and no partitions")),
    ("recursor recursors", Lost("Konsul refuses names outside of its domain until you set dns.recursors")),
    ("dns_config.a_record_limit", Lost("Konsul limits only answers over UDP without EDNS")),
    (
        "telemetry.statsd_address telemetry.statsite_address telemetry.dogstatsd_addr telemetry.circonus_api_token \
         telemetry.prometheus_retention_time",
        Lost("Konsul has metrics with other names, for Prometheus at /metrics; dashboards and alerts get no data"),
    ),
    (
        "tls_min_version tls_cipher_suites tls_prefer_server_cipher_suites tls.defaults.tls_min_version \
         tls.defaults.tls_cipher_suites tls.https.tls_min_version tls.https.tls_cipher_suites",
        Lost("the versions and ciphers of HTTPS cannot be chosen"),
    ),
    ("auto_reload_config", Lost("a changed file needs `systemctl reload konsul`")),
    ("http_config.response_headers", Lost("responses lack these headers")),
    (
        "http_config.block_endpoints http_config.allow_write_http_from",
        Lost("these requests are accepted unless access control refuses them"),
    ),
];

/// Returns the settings whose values are copied, each with its key of konsul.toml.
pub(crate) fn copied() -> impl Iterator<Item = (&'static str, &'static str, Form)> {
    SETTINGS
        .iter()
        .filter_map(|(name, fate)| if let Same(key, form) = fate { Some((*name, *key, *form)) } else { None })
}

pub(crate) fn forecast(document: &Document) -> Vec<Forecast> {
    let origin = &document.origin;
    match &document.settings {
        Ok(settings) => {
            let items = settings.iter().flat_map(|(name, value)| setting(name, value));
            items.map(|item| Item { what: format!("{} in {origin}", item.what), ..item }).collect()
        }
        Err(error) => {
            vec![Item::stays_behind(format!("the settings of {origin}"), format!("they are unknown: {error}"))]
        }
    }
}

fn setting(name: &str, value: &Value) -> Vec<Forecast> {
    let name = &name.to_lowercase();
    if let Some(effect) = loss_by_value(name, value) {
        return vec![Item::stays_behind(name, effect)];
    }
    let Some((_, fate)) = SETTINGS.iter().find(|(names, _)| names.split(' ').any(|known| known == name)) else {
        return members(name, value);
    };
    vec![match *fate {
        Blocks(_) if value.objects().is_empty() && is_off(value) => Item::not_needed(name, "it is empty"),
        Blocks(_) if value.objects().is_empty() => Item::stays_behind(name, "it is not a block"),
        Blocks(judge) => return value.objects().into_iter().flat_map(judge).collect(),
        Key(key) | Same(key, _) => Item::comes_along(name, format!("as {key}")),
        Step(how) => Item::comes_along(name, how),
        Idle(why) => Item::not_needed(name, why),
        Lost(_) if is_off(value) => Item::not_needed(name, "it is switched off"),
        Lost(effect) => Item::stays_behind(name, effect),
    }]
}

/// Judges a setting that has no row: by its members if it is a block with known ones, and otherwise as unknown.
fn members(name: &str, value: &Value) -> Vec<Forecast> {
    let below = format!("{name}.");
    let is_block = SETTINGS.iter().flat_map(|(names, _)| names.split(' ')).any(|known| known.starts_with(&below));
    let members: Vec<_> = value.objects().into_iter().flatten().collect();
    if !is_block || (members.is_empty() && !is_off(value)) {
        vec![Item::stays_behind(name, "Konsul does not know this setting")]
    } else if members.is_empty() {
        vec![Item::not_needed(name, "it is empty")]
    } else {
        members.into_iter().flat_map(|(member, value)| setting(&format!("{below}{member}"), value)).collect()
    }
}

/// Returns the effect if a setting stays behind although other values of it would not.
fn loss_by_value(name: &str, value: &Value) -> Option<&'static str> {
    let is_socket = value.as_str().is_some_and(|address| address.contains("unix://"));
    match name {
        "acl.default_policy" | "acl_default_policy" if value.is("allow") => {
            Some("Konsul refuses what no rule allows; with access control on, `migrate` needs \"deny\"")
        }
        "session_ttl_min" if value.as_str().and_then(parse_go).is_some_and(|ttl| !SESSION_TTL_MIN.contains(&ttl)) => {
            Some("cluster.session_ttl_min gets the nearest time from 1s to 10s")
        }
        "disable_remote_exec" if value.is("false") => Some("`consul exec` reaches no host"),
        "addresses.http" | "addresses.https" if is_socket => Some("clients of this socket have to use TCP"),
        _ if name.starts_with("dns_config.service_ttl.") && name != "dns_config.service_ttl.*" => {
            Some("Konsul has one TTL for all services")
        }
        _ => None,
    }
}

fn is_off(value: &Value) -> bool {
    match value {
        Value::Text(text) | Value::Word(text) => ["", "false", "null", "-1", "0", "0s"].contains(&text.as_str()),
        Value::List(values) => values.iter().all(is_off),
        Value::Object(members) => members.is_empty() || scalar(members, "enabled") == Some("false"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cmd::transfer::Verdict, hcl};
    use std::collections::BTreeSet;

    /// Returns the settings with a sign for their verdicts: `+` comes along, `.` is not needed, `-` stays behind.
    fn verdicts(text: &str) -> String {
        let signed = |Item { what, verdict }: Forecast| match verdict {
            Verdict::ComesAlong(_) => format!("+{what}"),
            Verdict::NotNeeded(_) => format!(".{what}"),
            Verdict::StaysBehind(_) => format!("-{what}"),
        };
        let settings = hcl::parse(text).unwrap();
        settings.iter().flat_map(|(name, value)| setting(name, value)).map(signed).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn each_setting_gets_a_verdict() {
        for (text, expected) in [
            (r#"datacenter = "a" encrypt = "k" novel { a = false }"#, "+datacenter, .encrypt, -novel"),
            (
                "ports { http = 1 grpc = 2 grpc_tls = -1 new = 3 }",
                "+ports.http, -ports.grpc, .ports.grpc_tls, -ports.new",
            ),
            (r#"session_ttl_min = "2s" session_ttl_min = "1m""#, "+session_ttl_min, -session_ttl_min"),
            ("ports {} ports = 1 watches = [] service = 1", ".ports, -ports, .watches, -service"),
            ("connect { enabled = false } connect { enabled = true }", ".connect, -connect"),
            (
                r#"{"acl": [{"default_policy": "deny", "tokens": {"default": "s"}}]}"#,
                "+acl.default_policy, +acl.tokens.default",
            ),
            (
                r#"acl_default_policy = "allow" addresses { http = "unix:///a" }"#,
                "-acl_default_policy, -addresses.http",
            ),
            ("disable_remote_exec = true disable_remote_exec = false", ".disable_remote_exec, -disable_remote_exec"),
            (
                r#"dns_config { service_ttl { "*" = "1s" web = "2s" } }"#,
                "+dns_config.service_ttl.*, -dns_config.service_ttl.web",
            ),
            (
                r#"service { name = "a" connect { sidecar_service {} } checks = [{ ttl = "1s" }, { docker_container_id = "c" }] }"#,
                "+service a, -connect of service a, +a check of the service a, -a check of the service a",
            ),
            (
                r#"service { name = "p" kind = "mesh-gateway" } check { id = "c" script = "x" }"#,
                "-service p, +check c, -script of check c",
            ),
            (
                r#"watches = [{ type = "key" key = "a" args = ["b"] }, { type = "event" }]"#,
                "+watch of key a, -watch of event",
            ),
        ] {
            assert_eq!(verdicts(text), expected, "{text}");
        }
    }

    #[test]
    fn each_setting_has_one_row_and_each_key_exists() {
        let known = include_str!("../../../../../daemon/src/config/keys.rs");
        let mut seen = BTreeSet::new();
        for (names, fate) in SETTINGS {
            names.split(' ').for_each(|name| assert!(!name.is_empty() && seen.insert(name), "{name}"));
            if let Key(keys) | Same(keys, _) = fate {
                keys.split(" and ").for_each(|key| assert!(known.contains(&format!("(\"{key}\"")), "{key}"));
            }
        }
    }
}

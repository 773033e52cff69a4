//! Gives each setting of Consul a verdict. Only names are shown, because values may be secrets.

use super::{
    behavior,
    configuration::{ConfigSource, setting_values, tls_setting},
    definitions,
    finding::{Finding, MigrationImpact},
};
use crate::{
    format::{
        duration::parse_go,
        hcl::{Fields, Value, field_text},
    },
    migration::loss::LossKind as Kind,
};
use SettingRule::{CheckedPerBlock, Copied, Derived, Lost, LostIf, LostIfFeatureUsed, MigratedByOtherMeans, Unneeded};
use std::{ops::RangeInclusive, time::Duration};

/// The effect of the move on a setting.
#[derive(Debug, Clone, Copy)]
enum SettingRule {
    /// Its value becomes that of this key of konsul.toml.
    Copied(&'static str, ValueType),
    /// These keys of konsul.toml are derived from it.
    Derived(&'static str),
    /// It comes along in this way.
    MigratedByOtherMeans(&'static str),
    /// It is not needed, for this reason.
    Unneeded(&'static str),
    /// Unless it is disabled, it stays behind with this effect.
    Lost(Kind, &'static str),
    /// If its value and the other settings meet the condition, it stays behind with this effect. Otherwise, the last rule applies.
    LostIf(fn(&Value, &[ConfigSource]) -> bool, Kind, &'static str, &'static SettingRule),
    /// It only serves a feature that the cluster may not use.
    LostIfFeatureUsed(Kind, &'static str),
    /// Each of its blocks is judged by this function.
    CheckedPerBlock(fn(&Fields) -> Vec<Finding>),
}

/// The type of a value that is copied.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ValueType {
    Domain,
    Flag,
    Number,
    /// A number, of which a negative one means no limit.
    NumberOrUnlimited,
    /// A duration, of which a very long one means no limit.
    DurationOrUnlimited,
    Bytes,
    Seconds,
    Duration,
    /// A duration, limited to [`SESSION_TTL_MIN_RANGE`].
    SessionTtl,
}

/// The values that `cluster.session_ttl_min` accepts.
pub(crate) const SESSION_TTL_MIN_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(10);

const NO_EFFECT_RULE: &SettingRule = &Unneeded("it has no effect");
const SOCKET_LOSS_MESSAGE: &str = "clients of this socket have to use TCP";
/// The time after which Consul removes a failed host by default.
const CONSUL_RECONNECT_TIMEOUT: Duration = Duration::from_secs(72 * 3600);

/// The names of settings, separated by spaces, and their rule. The name of a block covers all of its fields.
const SETTING_RULES: &[(&str, SettingRule)] = &[
    ("service services", CheckedPerBlock(definitions::service_findings)),
    ("check checks", CheckedPerBlock(definitions::health_check_findings)),
    ("watches", CheckedPerBlock(definitions::watch_findings)),
    ("datacenter", Derived("http.datacenter")),
    ("domain", Copied("dns.domain", ValueType::Domain)),
    ("alt_domain", Copied("dns.alt_domain", ValueType::Domain)),
    ("node_name", Derived("node.name")),
    ("node_meta", Derived("node.meta")),
    ("client_addr", Derived("http.listen and dns.listen")),
    ("ports.http", Derived("http.listen")),
    ("addresses.http", LostIf(is_unix_socket, Kind::Sockets, SOCKET_LOSS_MESSAGE, &Derived("http.listen"))),
    ("ports.https", Derived("https.listen")),
    (
        "addresses.https",
        LostIf(
            |value, all| is_unix_socket(value, all) && behavior::has_https(all),
            Kind::Sockets,
            SOCKET_LOSS_MESSAGE,
            &Derived("https.listen"),
        ),
    ),
    ("ports.dns addresses.dns", Derived("dns.listen")),
    ("bind_addr", Derived("peer.listen")),
    ("ports.server", Unneeded("hosts reach the servers of Konsul on port 18300")),
    ("advertise_addr advertise_addr_ipv4 advertise_addr_ipv6", Derived("node.address")),
    ("enable_script_checks enable_local_script_checks", Derived("agent.script_checks")),
    ("enable_agent_tls_for_checks", Derived("agent.check_cert_file")),
    ("dns_config.node_ttl", Copied("dns.node_ttl", ValueType::Duration)),
    ("dns_config.service_ttl.*", Copied("dns.service_ttl", ValueType::Duration)),
    ("dns_config.only_passing", Copied("dns.only_passing", ValueType::Flag)),
    ("dns_config.max_stale", Copied("dns.max_stale", ValueType::DurationOrUnlimited)),
    ("dns_config.allow_stale", MigratedByOtherMeans("Konsul always answers from the state of one server")),
    ("dns_config.enable_truncate", Copied("dns.mark_truncated", ValueType::Flag)),
    ("dns_config.a_record_limit", Copied("dns.addresses_max", ValueType::Number)),
    ("dns_config.udp_answer_limit", Copied("dns.udp_answers_max", ValueType::Number)),
    ("dns_config.soa.min_ttl", Copied("dns.soa_minimum", ValueType::Seconds)),
    (
        "dns_config.soa.expire dns_config.soa.refresh dns_config.soa.retry",
        Unneeded("it only concerns zone transfers, which neither system has"),
    ),
    ("cert_file tls.defaults.cert_file tls.https.cert_file", Derived("https.cert_file")),
    ("key_file tls.defaults.key_file tls.https.key_file", Derived("https.key_file")),
    (
        "ca_file ca_path verify_incoming verify_incoming_https tls.defaults.ca_file tls.defaults.ca_path \
         tls.defaults.verify_incoming tls.https.ca_file tls.https.ca_path tls.https.verify_incoming",
        MigratedByOtherMeans(
            "as https.client_ca_file, if clients of HTTPS need certificates; these need X.509 version 3, and neither P-521 nor CA:TRUE",
        ),
    ),
    ("limits.kv_max_value_size", Copied("http.value_bytes_max", ValueType::Bytes)),
    ("limits.txn_max_req_len", Copied("http.txn_bytes_max", ValueType::Bytes)),
    ("limits.http_max_conns_per_client", Copied("http.connections_per_client_max", ValueType::NumberOrUnlimited)),
    (
        "session_ttl_min",
        LostIf(
            |value, _| parse_duration_value(value).is_some_and(|ttl| !SESSION_TTL_MIN_RANGE.contains(&ttl)),
            Kind::Sessions,
            "cluster.session_ttl_min gets the nearest time from 1s to 10s",
            &Copied("cluster.session_ttl_min", ValueType::SessionTtl),
        ),
    ),
    ("log_level", Derived("log.level")),
    ("acl.tokens.default acl_token", Derived("http.default_token_file")),
    ("acl.tokens.dns", MigratedByOtherMeans("its permissions, as the role dns-as-in-consul")),
    (
        "acl.tokens.agent_master acl.tokens.agent_recovery acl_agent_master_token",
        LostIf(
            is_token_in_effect,
            Kind::RecoveryToken,
            "Konsul refuses this token; root has the admin socket of each host",
            NO_EFFECT_RULE,
        ),
    ),
    ("server", MigratedByOtherMeans("as the role with which this host joins")),
    (
        "non_voting_server read_replica",
        Lost(Kind::Voters, "this server votes until you run `konsulctl cluster demote`"),
    ),
    ("acl.enabled acl_datacenter", MigratedByOtherMeans("as the mode of access control")),
    (
        "acl.default_policy acl_default_policy",
        LostIf(
            |value, all| value.equals_str("allow") && behavior::has_access_control(all),
            Kind::Acl,
            "Konsul refuses what no rule allows",
            &MigratedByOtherMeans("as the mode of access control"),
        ),
    ),
    ("acl.enable_key_list_policy acl_enable_key_list_policy", MigratedByOtherMeans("as a setting of access control")),
    ("acl.tokens.master acl.tokens.initial_management acl_master_token", MigratedByOtherMeans("as a token")),
    ("autopilot", Unneeded("`konsulctl autopilot` has settings of its own")),
    (
        "encrypt encrypt_verify_incoming encrypt_verify_outgoing gossip_lan gossip_wan ports.serf_lan ports.serf_wan \
         serf_lan serf_wan serf_lan_allowed_cidrs serf_wan_allowed_cidrs disable_keyring_file disable_coordinates \
         protocol reconnect_timeout_wan advertise_reconnect_timeout",
        Unneeded("Konsul has no gossip"),
    ),
    (
        "bootstrap bootstrap_expect retry_join start_join retry_interval retry_max rejoin_after_leave \
         leave_on_terminate skip_leave_on_interrupt server_rejoin_age_max auto_config",
        Unneeded("a host joins once, with a token, and stays until it is removed"),
    ),
    (
        "performance raft_protocol raft_snapshot_interval raft_snapshot_threshold raft_trailing_logs raft_boltdb \
         raft_logstore cache rpc use_streaming_backend check_update_interval \
         dns_config.use_cache dns_config.cache_max_age dns_config.disable_compression http_config.use_cache \
         limits.rpc_rate limits.rpc_max_burst limits.rpc_max_conns_per_client limits.rpc_handshake_timeout \
         limits.rpc_client_timeout limits.https_handshake_timeout raft_prevote_disabled \
         check_output_max_size",
        Unneeded("it tunes the internals of Consul"),
    ),
    (
        "verify_outgoing verify_server_hostname verify_incoming_rpc server_name auto_encrypt tls.internal_rpc \
         tls.defaults.verify_outgoing tls.defaults.verify_server_hostname tls.https.verify_outgoing \
         acl.tokens.agent acl.tokens.replication \
         acl.tokens.config_file_service_registration acl_agent_token acl_replication_token",
        Unneeded("nodes of Konsul identify themselves by certificates of their cluster"),
    ),
    (
        "acl.down_policy acl.policy_ttl acl.role_ttl acl.token_ttl acl.enable_token_persistence \
         acl.enable_token_replication acl_down_policy acl_ttl acl_enforce_version_8 enable_acl_replication",
        Unneeded("the cluster distributes changes of permissions itself"),
    ),
    ("primary_datacenter retry_interval_wan retry_max_wan", Unneeded("Konsul's links need no primary or gossip")),
    ("dns_config.recursor_timeout dns_config.recursor_strategy", Unneeded("it only tunes recursors")),
    ("ui ui_config.enabled", Derived("http.ui")),
    (
        "ui_dir ui_config.dir ui_content_path ui_config.content_path",
        LostIf(
            |value, all| behavior::has_ui(all) && !is_empty_or_disabled(value) && !value.equals_str("/ui/"),
            Kind::Ui,
            "Konsul serves its own web UI, at /ui/",
            NO_EFFECT_RULE,
        ),
    ),
    (
        "log_file log_rotate_bytes log_rotate_duration log_rotate_max_files log_json enable_syslog syslog_facility",
        Unneeded("Konsul logs to the journal"),
    ),
    (
        "data_dir dev node_id disable_host_node_id pid_file enable_debug disable_update_check \
         disable_anonymous_signature license_path reporting unix_sockets",
        Unneeded("it concerns only Consul's own process"),
    ),
    (
        "telemetry.disable_hostname telemetry.disable_compat_1.9 telemetry.metrics_prefix telemetry.prefix_filter \
         telemetry.filter_default telemetry.dogstatsd_tags telemetry.enable_host_metrics telemetry.retry_failed_connection",
        Unneeded("it only shapes Consul's metrics"),
    ),
    (
        "connect config_entries enable_central_service_config ports.grpc ports.grpc_tls addresses.grpc \
         addresses.grpc_tls tls.grpc ports.sidecar_min_port ports.sidecar_max_port ports.expose_min_port \
         ports.expose_max_port default_intention_policy xds locality ui_config.metrics_provider \
         ui_config.metrics_provider_files ui_config.metrics_provider_options_json ui_config.metrics_proxy \
         ui_config.dashboard_url_templates",
        LostIfFeatureUsed(Kind::Mesh, "it only serves the proxies and intentions of a service mesh"),
    ),
    (
        "retry_join_wan start_join_wan advertise_addr_wan advertise_addr_wan_ipv4 advertise_addr_wan_ipv6 \
         translate_wan_addrs primary_gateways peering",
        LostIfFeatureUsed(Kind::Datacenters, "it only serves other datacenters"),
    ),
    (
        "segment segments partition",
        LostIf(
            |value, _| !is_empty_or_disabled(value) && !value.equals_str("default"),
            Kind::Partitions,
            "Konsul has no segments and no partitions",
            NO_EFFECT_RULE,
        ),
    ),
    (
        "recursor recursors",
        LostIf(
            |_, all| behavior::recursors(all).contains(&None),
            Kind::Recursors,
            "dns.recursors gets only IP addresses; replace names and templates by them",
            &Derived("dns.recursors"),
        ),
    ),
    (
        "telemetry.statsd_address telemetry.statsite_address telemetry.dogstatsd_addr telemetry.circonus_api_token \
         telemetry.prometheus_retention_time",
        Lost(
            Kind::Telemetry,
            "Konsul has metrics with other names, for Prometheus at /metrics; dashboards and alerts get no data",
        ),
    ),
    (
        "tls_min_version tls.defaults.tls_min_version tls.https.tls_min_version",
        LostIf(
            |value, all| {
                behavior::has_https(all)
                    && value.as_str() == tls_setting(all, "tls_min_version").map(|(version, _)| version)
                    && !matches!(value.as_str(), Some("" | "tls12" | "TLSv1_2" | "TLS_AUTO"))
            },
            Kind::Tls,
            "HTTPS accepts TLS 1.2 and 1.3",
            &Unneeded("no client of HTTPS gets other versions"),
        ),
    ),
    (
        "tls_cipher_suites tls.defaults.tls_cipher_suites tls.https.tls_cipher_suites",
        LostIf(
            |value, all| behavior::has_https(all) && !is_empty_or_disabled(value),
            Kind::Tls,
            "HTTPS offers ECDHE with AES-GCM and ChaCha20, and no other choice",
            &Unneeded("no client of HTTPS gets other ciphers"),
        ),
    ),
    ("tls_prefer_server_cipher_suites", Unneeded("the order of ciphers excludes no client")),
    (
        "discovery_max_stale",
        Lost(Kind::StaleReads, "reads of the catalog and of health need a leader, unless the client adds ?stale"),
    ),
    (
        "reconnect_timeout",
        LostIf(
            |value, _| {
                parse_duration_value(value).is_some_and(|time| !time.is_zero() && time < CONSUL_RECONNECT_TIMEOUT)
            },
            Kind::FailedHosts,
            "a failed host stays until `konsulctl cluster remove`",
            &Unneeded("it removes failed hosts no sooner than Consul's default"),
        ),
    ),
    ("discard_check_output", Lost(Kind::Checks, "the output of checks is stored and shown")),
    (
        "disable_remote_exec",
        LostIf(
            |value, _| value.equals_str("false"),
            Kind::Exec,
            "`consul exec` cannot reach any host",
            &Unneeded("Konsul has no `consul exec`"),
        ),
    ),
    (
        "limits.request_limits",
        LostIf(
            |value, _| value.objects().into_iter().any(|limits| field_text(limits, "mode") == Some("enforcing")),
            Kind::Restrictions,
            "Konsul has only http.rate_per_client",
            NO_EFFECT_RULE,
        ),
    ),
    ("auto_reload_config", Lost(Kind::AutoReload, "a changed file needs `systemctl reload konsul`")),
    ("http_config.response_headers", Lost(Kind::Headers, "responses lack these headers")),
    (
        "http_config.block_endpoints http_config.allow_write_http_from",
        Lost(Kind::Restrictions, "these requests are accepted unless access control refuses them"),
    ),
];

/// Returns the settings whose values are copied, each with its key of konsul.toml.
pub(crate) fn copied_settings() -> impl Iterator<Item = (&'static str, &'static str, ValueType)> {
    SETTING_RULES.iter().filter_map(|(name, rule)| {
        let (Copied(key, form) | LostIf(.., &Copied(key, form))) = *rule else { return None };
        Some((*name, key, form))
    })
}

/// Returns the findings on the configuration of an agent.
pub(crate) fn config_findings(documents: &[ConfigSource]) -> Vec<Finding> {
    let mut found = Vec::new();
    for ConfigSource { origin, settings } in documents {
        match settings {
            Ok(settings) => {
                for finding in settings.iter().flat_map(|(name, value)| setting_findings(name, value, documents)) {
                    found.push(Finding { subject: format!("{} in {origin}", finding.subject), ..finding });
                }
            }
            Err(error) => {
                found.push(
                    MigrationImpact::UnreadableConfig
                        .into_finding(format!("the settings of {origin}"), format!("they are unknown: {error}")),
                );
            }
        }
    }
    if documents.iter().all(|document| document.settings.is_ok()) {
        found.extend(behavior::agent_findings(documents));
    }
    found
}

fn setting_findings(name: &str, value: &Value, all: &[ConfigSource]) -> Vec<Finding> {
    let name = &name.to_lowercase();
    match SETTING_RULES.iter().find(|(names, _)| names.split(' ').any(|known| known == name)) {
        Some((_, rule)) => apply_rule(*rule, name, value, all),
        None if name.starts_with("dns_config.service_ttl.") => {
            let rule = LostIf(
                differs_from_wildcard_ttl,
                Kind::DnsRecords,
                "Konsul has one TTL for all services",
                NO_EFFECT_RULE,
            );
            apply_rule(rule, name, value, all)
        }
        None => field_findings(name, value, all),
    }
}

/// Returns the findings on one setting: one finding, or those of its blocks. The first arm that matches applies, so the exceptions for
/// disabled and overridden settings precede the losses.
fn apply_rule(rule: SettingRule, name: &str, value: &Value, all: &[ConfigSource]) -> Vec<Finding> {
    vec![match rule {
        CheckedPerBlock(_) if value.objects().is_empty() && is_empty_or_disabled(value) => {
            MigrationImpact::NotNeeded.into_finding(name, "it is empty")
        }
        CheckedPerBlock(_) if value.objects().is_empty() => {
            MigrationImpact::Lost(Kind::UnknownSettings).into_finding(name, "it is not a block")
        }
        CheckedPerBlock(judge) => return value.objects().into_iter().flat_map(judge).collect(),
        Derived(key) | Copied(key, _) => MigrationImpact::Copied.into_finding(name, format!("as {key}")),
        MigratedByOtherMeans(how) => MigrationImpact::Copied.into_finding(name, how),
        Unneeded(why) => MigrationImpact::NotNeeded.into_finding(name, why),
        LostIf(applies, .., otherwise) if !applies(value, all) => return apply_rule(*otherwise, name, value, all),
        Lost(..) | LostIfFeatureUsed(..) if is_empty_or_disabled(value) => {
            MigrationImpact::NotNeeded.into_finding(name, "it is disabled")
        }
        Lost(..) | LostIf(..) if is_overridden(name, value, all) => {
            MigrationImpact::NotNeeded.into_finding(name, "a later value overrides it")
        }
        Lost(kind, effect) | LostIf(_, kind, effect, _) => MigrationImpact::Lost(kind).into_finding(name, effect),
        LostIfFeatureUsed(kind, purpose) => MigrationImpact::LostIfFeatureUsed(kind).into_finding(name, purpose),
    }]
}

/// Returns whether a later value of the setting replaces this one. Consul merges lists and blocks instead.
fn is_overridden(name: &str, value: &Value, all: &[ConfigSource]) -> bool {
    value.as_str().is_some() && setting_values(all, name).last().is_some_and(|(last, _)| !std::ptr::eq(*last, value))
}

/// Judges a setting that has no entry in `SETTING_RULES`. A block that has rules for its fields is judged field by field. Any other setting
/// is unknown.
fn field_findings(name: &str, value: &Value, all: &[ConfigSource]) -> Vec<Finding> {
    let below = format!("{name}.");
    let is_block = SETTING_RULES.iter().flat_map(|(names, _)| names.split(' ')).any(|known| known.starts_with(&below));
    let fields: Vec<_> = value.objects().into_iter().flatten().collect();
    let has_form_of_block = !fields.is_empty() || is_empty_or_disabled(value);
    let is_known = is_block && has_form_of_block;
    if !is_known {
        vec![MigrationImpact::Lost(Kind::UnknownSettings).into_finding(name, "Konsul does not know this setting")]
    } else if fields.is_empty() {
        vec![MigrationImpact::NotNeeded.into_finding(name, "it is empty")]
    } else {
        fields.into_iter().flat_map(|(field, value)| setting_findings(&format!("{below}{field}"), value, all)).collect()
    }
}

fn parse_duration_value(value: &Value) -> Option<Duration> {
    value.as_str().and_then(parse_go)
}

fn is_unix_socket(value: &Value, _: &[ConfigSource]) -> bool {
    value.as_str().is_some_and(|address| address.contains("unix://"))
}

fn is_token_in_effect(value: &Value, all: &[ConfigSource]) -> bool {
    !is_empty_or_disabled(value) && behavior::has_access_control(all)
}

fn differs_from_wildcard_ttl(value: &Value, all: &[ConfigSource]) -> bool {
    let common = setting_values(all, "dns_config.service_ttl.*").pop().and_then(|(ttl, _)| parse_duration_value(ttl));
    parse_duration_value(value).unwrap_or_default() != common.unwrap_or_default()
}

fn is_empty_or_disabled(value: &Value) -> bool {
    match value {
        Value::Text(text) | Value::Unquoted(text) => ["", "false", "null", "-1", "0", "0s"].contains(&text.as_str()),
        Value::List(values) => values.iter().all(is_empty_or_disabled),
        Value::Object(fields) => fields.is_empty() || field_text(fields, "enabled") == Some("false"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migration::consul::{configuration::parse_config_texts, finding::collect_losses};
    use std::collections::BTreeSet;

    /// Returns the settings with a sign for their verdicts: `+` comes along, `.` is not needed, `-` stays behind, `?` depends on the cluster.
    fn impact_summary(text: &str) -> String {
        let signed = |Finding { subject, impact, .. }| match impact {
            MigrationImpact::Copied => format!("+{subject}"),
            MigrationImpact::NotNeeded => format!(".{subject}"),
            MigrationImpact::Lost(_) => format!("-{subject}"),
            MigrationImpact::LostIfFeatureUsed(_) => format!("?{subject}"),
            other => panic!("{other:?}"),
        };
        let all = parse_config_texts(&[text]);
        let settings = all[0].settings.as_ref().unwrap().iter();
        settings
            .flat_map(|(name, value)| setting_findings(name, value, &all))
            .map(signed)
            .collect::<Vec<_>>()
            .join(", ")
    }

    #[test]
    fn a_setting_is_a_loss_only_if_it_has_an_effect() {
        let kinds =
            |files: &[&str]| collect_losses(&config_findings(&parse_config_texts(files))).kinds().collect::<Vec<_>>();
        for (harmless, addition, kind) in [
            (r#"addresses { grpc = "::1" } ports { grpc = 8502 }"#, r#"service { kind = "mesh-gateway" }"#, Kind::Mesh),
            (r#"acl { default_policy = "allow" }"#, "acl { enabled = true }", Kind::Acl),
            (r#"acl_default_policy = "allow""#, r#"acl_datacenter = "dc1""#, Kind::Acl),
            (r#"acl { tokens { agent_recovery = "s" } }"#, "acl { enabled = true }", Kind::RecoveryToken),
            (
                r#"tls_min_version = "tls12" cert_file = "c" ports { https = 1 }"#,
                r#"tls_min_version = "tls13""#,
                Kind::Tls,
            ),
            (r#"tls_min_version = "tls13" cert_file = "c""#, "ports { https = 1 }", Kind::Tls),
            (
                r#"tls { defaults { tls_min_version = "TLSv1_3" cert_file = "c" } https { tls_min_version = "TLSv1_2" } } ports { https = 1 }"#,
                r#"tls { https { tls_min_version = "TLSv1_3" } }"#,
                Kind::Tls,
            ),
            (r#"discovery_max_stale = "0s""#, r#"discovery_max_stale = "5s""#, Kind::StaleReads),
            (r#"reconnect_timeout = "72h""#, r#"reconnect_timeout = "8h""#, Kind::FailedHosts),
            ("discard_check_output = true discard_check_output = false", "discard_check_output = true", Kind::Checks),
            (r#"recursors = ["10.0.0.1", "[::1]:54"]"#, r#"recursors = ["ns.example"]"#, Kind::Recursors),
            (
                r#"dns_config { service_ttl { a = "0s" } }"#,
                r#"dns_config { service_ttl { "*" = "1s" } }"#,
                Kind::DnsRecords,
            ),
            (r#"service { name = "consul" }"#, r#"service { name = "consul" tags = ["a"] }"#, Kind::Catalog),
            (r#"ui_content_path = "/consul/""#, "ui = true", Kind::Ui),
        ] {
            assert_eq!(kinds(&[harmless]), [], "{harmless}");
            assert_eq!(kinds(&[harmless, addition]), [kind], "{addition}");
        }
    }

    #[test]
    fn each_setting_gets_a_verdict() {
        for (text, expected) in [
            (r#"datacenter = "a" encrypt = "k" novel { a = false }"#, "+datacenter, .encrypt, -novel"),
            (
                "ports { http = 1 grpc = 2 grpc_tls = -1 new = 3 }",
                "+ports.http, ?ports.grpc, .ports.grpc_tls, -ports.new",
            ),
            (r#"session_ttl_min = "2s" session_ttl_min = "1m""#, "+session_ttl_min, -session_ttl_min"),
            ("ports {} ports = 1 watches = [] service = 1", ".ports, -ports, .watches, -service"),
            ("connect { enabled = false } connect { enabled = true }", ".connect, ?connect"),
            (r#"advertise_addr_wan = "10.0.0.1""#, "?advertise_addr_wan"),
            (
                r#"{"acl": [{"default_policy": "deny", "tokens": {"default": "s"}}]}"#,
                "+acl.default_policy, +acl.tokens.default",
            ),
            (
                r#"acl_datacenter = "a" acl_default_policy = "allow" addresses { http = "unix:///a" }"#,
                "+acl_datacenter, -acl_default_policy, -addresses.http",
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
            assert_eq!(impact_summary(text), expected, "{text}");
        }
    }

    #[test]
    fn the_setting_rules_list_each_consul_setting_once_and_name_only_existing_konsul_keys() {
        let known = include_str!("../../../../daemon/src/config/keys.rs");
        let mut seen = BTreeSet::new();
        for (names, rule) in SETTING_RULES {
            names.split(' ').for_each(|name| assert!(!name.is_empty() && seen.insert(name), "{name}"));
            if let Derived(keys) | Copied(keys, _) | LostIf(.., Derived(keys) | Copied(keys, _)) = rule {
                keys.split(" and ").for_each(|key| assert!(known.contains(&format!("(\"{key}\"")), "{key}"));
            }
        }
    }
}

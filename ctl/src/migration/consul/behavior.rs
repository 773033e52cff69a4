//! Judges the configuration of an agent as a whole: what is in force, including Consul's defaults, and where Konsul behaves differently.

use super::{
    configuration::{ConfigSource, effective_setting, is_setting_enabled, setting_values, tls_setting},
    definitions,
    finding::{
        Finding,
        MigrationImpact::{BehaviorDiffers, BlocksPrepare, Lost},
    },
};
use crate::migration::loss::LossKind;
use std::net::{IpAddr, SocketAddr};

/// The names of one setting in the versions of Consul, the one that takes precedence first.
const VERIFY_INCOMING_SETTINGS: [&str; 4] =
    ["tls.https.verify_incoming", "verify_incoming_https", "tls.defaults.verify_incoming", "verify_incoming"];
/// The names of the setting for the agent's own token, likewise.
pub(crate) const AGENT_TOKEN_SETTINGS: [&str; 2] = ["acl.tokens.agent", "acl_agent_token"];
pub(crate) const SELF_SIGNED_CERT_PATH: &str = "/etc/konsul/tls/consul-self-signed.pem";
const DNS_PORT: u16 = 53;

fn first_setting<'d>(documents: &'d [ConfigSource], names: &[&str]) -> Option<&'d str> {
    names.iter().find_map(|name| effective_setting(documents, name)).map(|(value, _)| value)
}

pub(crate) fn is_server(documents: &[ConfigSource]) -> bool {
    is_setting_enabled(documents, "server") || is_setting_enabled(documents, "dev")
}

pub(crate) fn has_access_control(documents: &[ConfigSource]) -> bool {
    match effective_setting(documents, "acl.enabled") {
        Some((enabled, _)) => enabled == "true",
        None => effective_setting(documents, "acl_datacenter").is_some(),
    }
}

pub(super) fn has_https(documents: &[ConfigSource]) -> bool {
    effective_setting(documents, "ports.https").is_some_and(|(port, _)| port.parse::<u16>().is_ok_and(|port| port > 0))
}

pub(crate) fn lacks_certificate(documents: &[ConfigSource]) -> bool {
    has_https(documents) && tls_setting(documents, "cert_file").is_none()
}

pub(crate) fn has_ui(documents: &[ConfigSource]) -> bool {
    first_setting(documents, &["ui_config.enabled", "ui", "dev"]) == Some("true")
        || first_setting(documents, &["ui_config.dir", "ui_dir"]).is_some()
}

/// Returns whether a file defines a script check, or a client may register one.
pub(crate) fn may_run_script_checks(documents: &[ConfigSource]) -> bool {
    is_setting_enabled(documents, "enable_script_checks") || definitions::has_script_checks(documents)
}

/// Returns whether clients of HTTPS need a certificate. `None`: the settings contradict each other, and the version decides. Before 1.12,
/// either of the old settings switched the check on.
pub(crate) fn verifies_clients(documents: &[ConfigSource]) -> Option<bool> {
    let verifies = first_setting(documents, &VERIFY_INCOMING_SETTINGS) == Some("true");
    let has_only_old_settings = setting_values(documents, "tls").is_empty();
    let is_contradictory = !verifies && is_setting_enabled(documents, "verify_incoming") && has_only_old_settings;
    if is_contradictory { None } else { Some(verifies) }
}

/// Returns the recursors of all files. `None` stands for a name or a template.
pub(crate) fn recursors(documents: &[ConfigSource]) -> Vec<Option<SocketAddr>> {
    let values = ["recursor", "recursors"].into_iter().flat_map(|name| setting_values(documents, name));
    values
        .flat_map(|(value, _)| value.string_list())
        .filter(|text| !["", "null"].contains(text))
        .map(recursor_address)
        .collect()
}

fn recursor_address(text: &str) -> Option<SocketAddr> {
    match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => Some(SocketAddr::new(ip, DNS_PORT)),
        Err(_) => text.parse().ok(),
    }
}

/// Returns the findings that no single setting causes.
pub(super) fn agent_findings(documents: &[ConfigSource]) -> Vec<Finding> {
    let mut found = Vec::new();
    let allows = first_setting(documents, &["acl.default_policy", "acl_default_policy"]) != Some("deny");
    if allows && is_server(documents) && has_access_control(documents) {
        let why = "Konsul refuses what no rule allows; first give the clients their permissions, and set \
                   acl.default_policy = \"deny\" in Consul";
        found.push(BlocksPrepare.into_finding("the default policy \"allow\"", why));
    }
    if lacks_certificate(documents) {
        let effect = format!(
            "it is in no file, as with auto_encrypt, so `prepare` creates a self-signed one; clients that verify it need \
             {SELF_SIGNED_CERT_PATH} in their CA file"
        );
        found.push(Lost(LossKind::Tls).into_finding("the certificate for HTTPS", effect));
    }
    // Konsul would otherwise accept clients that Consul refuses.
    if has_https(documents) && verifies_clients(documents) != Some(false) && tls_setting(documents, "ca_file").is_none()
    {
        found.push(BlocksPrepare.into_finding("the CA of clients", "Konsul needs it in one file; set ca_file"));
    }
    found.extend(behavior_differences(documents));
    found.extend(address_template_findings(documents));
    found
}

fn behavior_differences(documents: &[ConfigSource]) -> Vec<Finding> {
    let mut findings = Vec::new();
    if has_access_control(documents) && first_setting(documents, &AGENT_TOKEN_SETTINGS).is_some() {
        let effect = "only `migrate back` needs it, so `consul acl set-agent-token` fails until `migrate finish`; to \
              replace it, change Consul's file";
        findings.push(BehaviorDiffers.into_finding("the token of this agent", effect));
    }
    // `cluster.leave_on_shutdown` is not equivalent: a host that has left needs a new join token, and could not take part in `back`.
    let leaves_on_shutdown = match effective_setting(documents, "leave_on_terminate") {
        Some((leaves, _)) => leaves == "true",
        None => !is_server(documents),
    };
    if leaves_on_shutdown {
        let effect = "it stays in the catalog as failed, and returns at its next boot; for agents that never return, set \
              cluster.leave_on_shutdown after `migrate finish`";
        findings.push(BehaviorDiffers.into_finding("this host when it is shut down", effect));
    }
    if may_run_script_checks(documents) {
        let effect = "they run as the user konsul, and in both systems until the switch";
        findings.push(BehaviorDiffers.into_finding("script checks", effect));
    }
    if first_setting(documents, &["dns_config.allow_stale"]) == Some("false") {
        let effect = "any server answers, also without a leader; dns.max_stale limits the age";
        findings.push(BehaviorDiffers.into_finding("DNS", effect));
    }
    findings
}

/// Names the addresses that Consul evaluates at each start.
fn address_template_findings(documents: &[ConfigSource]) -> impl Iterator<Item = Finding> {
    let mut names = vec!["client_addr", "addresses.http", "addresses.https", "addresses.dns"];
    if is_server(documents) {
        names.extend(["bind_addr", "advertise_addr"]);
    }
    let effect = "konsul.toml gets the present address; change it there if the host gets another one";
    let templates = names
        .into_iter()
        .filter(|name| effective_setting(documents, name).is_some_and(|(value, _)| value.contains("{{")));
    templates.map(move |name| BehaviorDiffers.into_finding(format!("the template in {name}"), effect))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migration::consul::configuration::parse_config_texts;

    #[test]
    fn verify_incoming_for_https_overrides_the_general_setting() {
        for (text, expected) in [
            ("", Some(false)),
            ("verify_incoming = true", Some(true)),
            ("verify_incoming = false verify_incoming_https = true", Some(true)),
            ("verify_incoming = true verify_incoming_https = false", None),
            ("verify_incoming = true tls { https { verify_incoming = false } }", Some(false)),
            ("verify_incoming_https = false tls { defaults { verify_incoming = true } }", Some(false)),
        ] {
            assert_eq!(verifies_clients(&parse_config_texts(&[text])), expected, "{text}");
        }
    }

    #[test]
    fn only_findings_that_apply_to_this_agent_are_reported() {
        for (text, expected) in [
            ("enable_local_script_checks = true", None),
            (r#"acl { enabled = true default_policy = "deny" }"#, None),
            (r#"acl { enabled = true default_policy = "deny" tokens { agent = "s" } }"#, Some(BehaviorDiffers)),
            ("acl { enabled = true }", Some(BlocksPrepare)),
            (r#"ports { https = 1 } cert_file = "c" ca_path = "d" verify_incoming = true"#, Some(BlocksPrepare)),
            ("ports { https = 1 }", Some(Lost(LossKind::Tls))),
            (r#"client_addr = "{{ GetPrivateIP }}""#, Some(BehaviorDiffers)),
            (r#"service { name = "a" check { args = ["b"] } }"#, Some(BehaviorDiffers)),
            ("server = false", Some(BehaviorDiffers)),
            ("server = false leave_on_terminate = false", None),
        ] {
            let found: Vec<_> =
                agent_findings(&parse_config_texts(&["server = true", text])).iter().map(|it| it.impact).collect();
            assert_eq!(found, Vec::from_iter(expected), "{text}");
        }
    }
}

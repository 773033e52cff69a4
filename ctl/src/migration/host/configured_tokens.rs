//! Checks the tokens that Consul reads from its files at a start.
//!
//! Konsul needs none of them, so an operator may have deleted one since the switch. `back` would delete it in Consul, too, and leave an
//! agent that does not start, answer DNS queries, or register its services.

use super::{
    installation::{ConsulInstallation, client_with_token},
    markers,
};
use crate::{
    client::ApiRequest,
    format::hcl::field_text,
    migration::{
        consul::{
            behavior::{self, AGENT_TOKEN_SETTINGS},
            configuration::{ConfigSource, effective_setting},
            definitions,
        },
        effect_traits::PortTarget,
    },
};
use anyhow::{Context as _, ensure};
use serde::de::IgnoredAny;
use std::{collections::BTreeMap, time::Duration};

/// For each purpose, the names of its setting in the versions of Consul, the one that takes precedence first.
const TOKEN_SETTINGS: [&[&str]; 4] = [
    &AGENT_TOKEN_SETTINGS,
    &["acl.tokens.default", "acl_token"],
    &["acl.tokens.dns"],
    &["acl.tokens.config_file_service_registration"],
];
/// These secrets stand for no token.
const ANONYMOUS_SECRETS: [&str; 2] = ["", "anonymous"];
/// Konsul may have just restarted.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);

/// Fails unless Konsul has each of the tokens.
pub(super) async fn check(installation: &ConsulInstallation) -> anyhow::Result<()> {
    let documents = installation.service.read_config_sources();
    // The admin socket of a server ignores tokens.
    let target = if markers::is_konsul_on_side_ports() { PortTarget::KonsulSidePort } else { PortTarget::PortOwner };
    let mut deleted = Vec::new();
    for (secret, places) in places_by_secret(&documents) {
        let token = secret.parse().with_context(|| format!("read {}", places.join(", ")))?;
        let konsul = client_with_token(installation.api, target, token);
        match konsul.json_with_retry::<IgnoredAny>(&ApiRequest::get("/v1/acl/token/self"), LOOKUP_TIMEOUT).await {
            Err(error) if error.status() == Some(403) => deleted.extend(places),
            // Access control was switched off, which the copy reports.
            Err(error) if error.status() == Some(401) => {}
            Err(error) => return Err(error).context("look up the tokens of Consul's files"),
            Ok(_) => {}
        }
    }
    deleted.sort();
    ensure!(
        deleted.is_empty(),
        "Consul would start with tokens that no longer exist: {}. Write the secrets of valid tokens there, also on \
         other hosts that have the same ones, and repeat the command",
        deleted.join(", ")
    );
    Ok(())
}

/// Returns the secrets that are in force, each with the places that have it.
fn places_by_secret(documents: &[ConfigSource]) -> BTreeMap<&str, Vec<String>> {
    let mut places: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    if !behavior::has_access_control(documents) {
        return places;
    }
    for names in TOKEN_SETTINGS {
        for name in names {
            if let Some((secret, origin)) = effective_setting(documents, name) {
                places.entry(secret).or_default().push(format!("{name} in {origin}"));
                break;
            }
        }
    }
    for names @ [kind, _] in [["service", "services"], ["check", "checks"]] {
        for block in definitions::effective_blocks(documents, names) {
            let place = format!("the token of the {kind} {} in Consul's files", definitions::name(block));
            places.entry(field_text(block, "token").unwrap_or_default()).or_default().push(place);
        }
    }
    places.retain(|secret, _| !ANONYMOUS_SECRETS.contains(secret));
    places
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migration::consul::configuration::parse_config_texts;
    use serde_json::json;

    #[test]
    fn only_the_tokens_that_consul_would_use_are_checked() {
        let first = r#"acl_token = "legacy" acl_agent_token = "overridden"
            acl { enabled = true tokens { agent = "replaced" dns = "anonymous" replication = "unused" } }
            service { name = "web" token = "replaced" } service { name = "db" } check { name = "disk" token = "own" }"#;
        let second = r#"acl { tokens { agent = "own" } } service { name = "web" token = "shop" }"#;
        let expected = json!({
            "legacy": ["acl_token in a"],
            "own": ["acl.tokens.agent in a", "the token of the check disk in Consul's files"],
            "shop": ["the token of the service web in Consul's files"],
        });
        assert_eq!(json!(places_by_secret(&parse_config_texts(&[first, second]))), expected);
        assert!(places_by_secret(&parse_config_texts(&[first, "acl { enabled = false }"])).is_empty());
    }
}

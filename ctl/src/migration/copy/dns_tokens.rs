//! Finds the tokens with which the hosts answer DNS queries. Konsul's DNS gets their permissions, so a host has to prove its claim.

use crate::{
    client::{Client, path::Path},
    format::json::str_field,
    import::acl::DnsTokenByHost,
    migration::record::{ReportsByHost, proof_of_dns_token},
};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the DNS token of each host. It reads the secrets of the reported tokens from Consul, and checks the hosts' proofs against them.
pub(crate) async fn dns_tokens(reports: &ReportsByHost, consul: &Client) -> anyhow::Result<DnsTokenByHost> {
    let mut secrets = BTreeMap::new();
    let named: BTreeSet<&str> = reports.values().filter_map(|report| report.dns_token.as_deref()).collect();
    // Only listed tokens are read. Consul fails for a malformed accessor, so one host could otherwise stop the copy.
    let existing: Vec<Value> = if named.is_empty() { Vec::new() } else { consul.get("/v1/acl/tokens").await? };
    for accessor in
        existing.iter().map(|token| str_field(token, "AccessorID")).filter(|accessor| named.contains(accessor))
    {
        match consul.get::<Value>(Path::of_object("/v1/acl/token/", accessor)).await {
            // The token was deleted meanwhile.
            Err(error) if matches!(error.status(), Some(403 | 404)) => {}
            Err(error) => return Err(error.into()),
            Ok(token) => {
                secrets.insert(accessor, str_field(&token, "SecretID").to_owned());
            }
        }
    }
    Ok(verified_tokens(reports, &secrets))
}

/// A host without a proof counts as one without a token. If its DNS then differs, the comparison reports that.
fn verified_tokens(reports: &ReportsByHost, secrets: &BTreeMap<&str, String>) -> DnsTokenByHost {
    let mut tokens = DnsTokenByHost::new();
    for (host, report) in reports {
        let secret = report.dns_token.as_deref().and_then(|accessor| secrets.get(accessor));
        let is_proven = secret.is_some_and(|secret| report.dns_token_proof == Some(proof_of_dns_token(host, secret)));
        let proven_token = if is_proven { report.dns_token.clone() } else { None };
        tokens.insert(host.clone(), proven_token);
    }
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migration::record::HostReport;

    #[test]
    fn the_dns_token_of_a_host_is_accepted_only_with_proof_that_the_host_has_its_secret() {
        let secrets = [("accessor", "secret".to_owned())].into();
        for (dns_token_proof, expected) in [
            (Some(proof_of_dns_token("n1", "secret")), Some("accessor")),
            (Some(proof_of_dns_token("n1", "other")), None),
            (Some(proof_of_dns_token("n2", "secret")), None),
            (None, None),
        ] {
            let report =
                HostReport { dns_token: Some("accessor".to_owned()), dns_token_proof, ..HostReport::default() };
            assert_eq!(verified_tokens(&[("n1".to_owned(), report)].into(), &secrets)["n1"].as_deref(), expected);
        }
    }
}

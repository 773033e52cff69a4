//! Gives Konsul's DNS the permissions that DNS has in Consul. There, each agent may use a token for it. Here, one role applies on all hosts.

use super::inventory::Inventory;
use crate::{
    acl::ANONYMOUS_TOKEN_ID,
    hcl::{self, scalar},
    json::{elements, text},
};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The name of the policy with these permissions, and of its role, which the servers use for DNS.
const POLICY: &str = "dns-as-in-consul";
const DNS_RULE_KINDS: [&str; 4] = ["node", "node_prefix", "service", "service_prefix"];

/// By host: the accessor of the token with which its agent answers DNS queries; `None`: the anonymous token.
pub(crate) type DnsTokens = BTreeMap<String, Option<String>>;

/// Adds the role, unless the anonymous token is equal to it. Returns a loss unless all hosts had the same permissions.
pub(super) fn add_role(inventory: &mut Inventory, tokens: &DnsTokens) -> Option<String> {
    let of_anonymous = token_rules(inventory, ANONYMOUS_TOKEN_ID);
    let of_host = |accessor: &Option<String>| token_rules(inventory, accessor.as_deref().unwrap_or(ANONYMOUS_TOKEN_ID));
    let each: BTreeMap<&str, _> = tokens.iter().map(|(host, accessor)| (host.as_str(), of_host(accessor))).collect();
    let all: BTreeSet<String> = each.values().flatten().cloned().collect();
    if !each.is_empty() && all != of_anonymous {
        let rules: String = all.iter().map(String::as_str).collect();
        let about = "What DNS could read with the tokens of Consul's agents";
        inventory.policies.push(json!({ "Name": POLICY, "Description": about, "Rules": rules }));
        inventory.roles.push(json!({ "Name": POLICY, "Description": about, "Policies": [{ "Name": POLICY }] }));
    }
    let others: Vec<&str> = each.iter().filter(|(_, own)| **own != all).map(|(host, _)| *host).collect();
    (!others.is_empty()).then(|| {
        format!(
            "the permissions of DNS on {}: in Konsul, DNS may read the hosts and services that \
             it could read on any host",
            others.join(", ")
        )
    })
}

/// Removes the role and the policy, which Consul does not need.
pub(super) fn remove_role(inventory: &mut Inventory) {
    inventory.policies.retain(|policy| text(policy, "Name") != POLICY);
    inventory.roles.retain(|role| text(role, "Name") != POLICY);
    // 0.4.0 gave the policy to the anonymous token.
    if let Some(anonymous) = inventory.tokens.iter_mut().find(|token| text(token, "AccessorID") == ANONYMOUS_TOKEN_ID) {
        let mut links = elements(anonymous, "Policies").to_vec();
        links.retain(|link| text(link, "Name") != POLICY);
        anonymous["Policies"] = links.into();
    }
}

/// Returns the rules that decide which hosts and services a token may read, each as a line of a policy.
fn token_rules(inventory: &Inventory, accessor: &str) -> BTreeSet<String> {
    let Some(token) = inventory.tokens.iter().find(|token| text(token, "AccessorID") == accessor) else {
        return BTreeSet::new();
    };
    let datacenter = inventory.settings.datacenter.as_str();
    let applies = |limited: &&Value| {
        let names = elements(limited, "Datacenters");
        names.is_empty() || names.iter().any(|name| name == datacenter)
    };
    let links = |holder: &Value, field: &str, object: &Value| {
        elements(holder, field).iter().any(|link| link["ID"] == object["ID"])
    };
    let roles = inventory.roles.iter().filter(|role| links(token, "Roles", role));
    let mut rules: BTreeSet<String> =
        inventory.legacy_rules.get(accessor).into_iter().flatten().flat_map(|it| policy_rules(it)).collect();
    for holder in roles.chain([token]) {
        let policies = inventory.policies.iter().filter(|policy| links(holder, "Policies", policy));
        rules.extend(policies.filter(applies).flat_map(|policy| policy_rules(text(policy, "Rules"))));
        if elements(holder, "ServiceIdentities").iter().any(|identity| applies(&identity)) {
            rules.extend([rule_line("node_prefix", "", "read"), rule_line("service_prefix", "", "read")]);
        }
        for identity in elements(holder, "NodeIdentities").iter().filter(|it| it["Datacenter"] == datacenter) {
            rules.extend([
                rule_line("node", text(identity, "NodeName"), "read"),
                rule_line("service_prefix", "", "read"),
            ]);
        }
    }
    rules
}

/// Returns these rules of a policy. One that cannot be parsed stays behind, and grants nothing.
fn policy_rules(policy: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for (kind, rules) in hcl::parse(policy).unwrap_or_default() {
        let kind = kind.to_lowercase();
        for (name, rule) in rules.objects().into_iter().flatten().filter(|_| DNS_RULE_KINDS.contains(&kind.as_str())) {
            let levels = rule.objects().into_iter().filter_map(|rule| scalar(rule, "policy"));
            let levels = levels.map(|level| if level.eq_ignore_ascii_case("deny") { "deny" } else { "read" });
            lines.extend(levels.map(|level| rule_line(&kind, name, level)));
        }
    }
    lines
}

fn rule_line(kind: &str, name: &str, level: &str) -> String {
    format!("{kind} {} {{ policy = \"{level}\" }}\n", Value::from(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::import::acl::templates::{TEMPLATES_FIELD, Template, policy_name};

    #[test]
    fn dns_gets_the_permissions_of_a_templated_policy() {
        let link = json!({ "TemplateName": "builtin/dns" });
        let rules = rule_line("node_prefix", "", "read");
        let templates = [(policy_name(&link), Template::new(&link, &rules))].into();
        let tokens = vec![json!({ "AccessorID": "t", TEMPLATES_FIELD: [link] })];
        let mut inventory = Inventory { tokens, templates, ..Inventory::default() }.expanded();
        assert_eq!(add_role(&mut inventory, &[("n1".to_owned(), Some("t".to_owned()))].into()), None);
        assert_eq!(inventory.policies[1]["Rules"], rules);
    }

    #[test]
    fn dns_gets_only_node_and_service_reads_and_differing_hosts_are_reported() {
        let rules =
            r#"service_prefix "" { policy = "write" } service "Vault" { policy = "deny" } key "a" { policy = "read" }"#;
        let inventory = || Inventory {
            policies: vec![json!({ "ID": "p", "Rules": rules })],
            roles: vec![json!({ "ID": "r", "Policies": [{ "ID": "p" }] })],
            tokens: vec![
                json!({ "AccessorID": ANONYMOUS_TOKEN_ID }),
                json!({ "AccessorID": "t", "Roles": [{ "ID": "r" }] }),
            ],
            ..Inventory::default()
        };
        let mut tokens = DnsTokens::from([("n1".to_owned(), Some("t".to_owned()))]);
        let mut changed = inventory();
        assert_eq!(add_role(&mut changed, &tokens), None);
        let expected = "service \"Vault\" { policy = \"deny\" }\nservice_prefix \"\" { policy = \"read\" }\n";
        assert_eq!(changed.policies[1]["Rules"], expected);
        assert_eq!(changed.roles[1]["Policies"], json!([{ "Name": POLICY }]));
        assert_eq!(changed.tokens, inventory().tokens, "HTTP clients without a token gain nothing");
        changed.tokens[0]["Policies"] = json!([{ "Name": POLICY }]);
        remove_role(&mut changed);
        assert_eq!(changed.roles, inventory().roles);
        assert_eq!((changed.policies.len(), &changed.tokens[0]["Policies"]), (1, &json!([])));
        tokens.insert("n2".to_owned(), None);
        assert!(add_role(&mut inventory(), &tokens).unwrap().starts_with("the permissions of DNS on n2:"));
    }
}

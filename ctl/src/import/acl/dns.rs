//! Gives Konsul's DNS the permissions that DNS has in Consul. There, each agent may use a token for it. Here, one role applies on all hosts.

use super::inventory::AclInventory;
use crate::{
    acl::ANONYMOUS_TOKEN_ID,
    format::{
        hcl::{self, field_text},
        json::{array_field, str_field},
    },
};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The name of the policy with these permissions, and of its role, which the servers use for DNS.
const DNS_POLICY_NAME: &str = "dns-as-in-consul";
const DNS_RULE_KINDS: [&str; 4] = ["node", "node_prefix", "service", "service_prefix"];

/// By host: the accessor of the token with which its agent answers DNS queries; `None`: the anonymous token.
pub(crate) type DnsTokenByHost = BTreeMap<String, Option<String>>;

/// Adds a role with all that DNS could read on any host, unless the anonymous token has exactly these rules. Returns a loss if that widens
/// the permissions of a host.
pub(super) fn add_role(inventory: &mut AclInventory, tokens: &DnsTokenByHost) -> Option<String> {
    if tokens.is_empty() {
        return None;
    }
    let mut rules_by_host = BTreeMap::new();
    for (host, accessor) in tokens {
        rules_by_host
            .insert(host.as_str(), dns_rules_of_token(inventory, accessor.as_deref().unwrap_or(ANONYMOUS_TOKEN_ID)));
    }
    let all_rules: BTreeSet<String> = rules_by_host.values().flatten().cloned().collect();
    if all_rules != dns_rules_of_token(inventory, ANONYMOUS_TOKEN_ID) {
        let rules: String = all_rules.iter().map(String::as_str).collect();
        let about = "What DNS could read with the tokens of Consul's agents";
        inventory.policies.push(json!({ "Name": DNS_POLICY_NAME, "Description": about, "Rules": rules }));
        inventory
            .roles
            .push(json!({ "Name": DNS_POLICY_NAME, "Description": about, "Policies": [{ "Name": DNS_POLICY_NAME }] }));
    }
    let differing_hosts: Vec<&str> =
        rules_by_host.iter().filter(|(_, rules)| **rules != all_rules).map(|(host, _)| *host).collect();
    if differing_hosts.is_empty() {
        return None;
    }
    Some(format!(
        "the permissions of DNS on {}: in Konsul, DNS may read the hosts and services that it could read on any host",
        differing_hosts.join(", ")
    ))
}

/// Removes the role and the policy, which Consul does not need.
pub(super) fn remove_role(inventory: &mut AclInventory) {
    inventory.policies.retain(|policy| str_field(policy, "Name") != DNS_POLICY_NAME);
    inventory.roles.retain(|role| str_field(role, "Name") != DNS_POLICY_NAME);
    // 0.4.0 gave the policy to the anonymous token.
    if let Some(anonymous) =
        inventory.tokens.iter_mut().find(|token| str_field(token, "AccessorID") == ANONYMOUS_TOKEN_ID)
    {
        let mut links = array_field(anonymous, "Policies").to_vec();
        links.retain(|link| str_field(link, "Name") != DNS_POLICY_NAME);
        anonymous["Policies"] = links.into();
    }
}

/// Returns the rules that decide which hosts and services a token may read, each as a line of a policy.
fn dns_rules_of_token(inventory: &AclInventory, accessor: &str) -> BTreeSet<String> {
    let Some(token) = inventory.tokens.iter().find(|token| str_field(token, "AccessorID") == accessor) else {
        return BTreeSet::new();
    };
    let datacenter = inventory.settings.datacenter.as_str();
    let mut rules = BTreeSet::new();
    if let Some(Ok(legacy_rules)) = inventory.legacy_rules_by_accessor.get(accessor) {
        rules.extend(dns_rules_of_policy(legacy_rules));
    }
    let roles = inventory.roles.iter().filter(|role| is_linked(token, "Roles", role));
    for holder in roles.chain([token]) {
        for policy in &inventory.policies {
            if is_linked(holder, "Policies", policy) && applies_in(datacenter, policy) {
                rules.extend(dns_rules_of_policy(str_field(policy, "Rules")));
            }
        }
        if array_field(holder, "ServiceIdentities").iter().any(|identity| applies_in(datacenter, identity)) {
            rules.extend([rule_line("node_prefix", "", "read"), rule_line("service_prefix", "", "read")]);
        }
        for identity in
            array_field(holder, "NodeIdentities").iter().filter(|identity| identity["Datacenter"] == datacenter)
        {
            rules.extend([
                rule_line("node", str_field(identity, "NodeName"), "read"),
                rule_line("service_prefix", "", "read"),
            ]);
        }
    }
    rules
}

/// Returns whether this list of a token or a role names the object.
fn is_linked(holder: &Value, list: &str, object: &Value) -> bool {
    array_field(holder, list).iter().any(|link| link["ID"] == object["ID"])
}

fn applies_in(datacenter: &str, policy_or_identity: &Value) -> bool {
    let names = array_field(policy_or_identity, "Datacenters");
    names.is_empty() || names.iter().any(|name| name == datacenter)
}

/// Returns the rules of a policy for nodes and services, with every level but `deny` reduced to `read`. A policy that cannot be parsed is
/// not copied, so it yields no rules.
fn dns_rules_of_policy(policy: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for (kind, rules) in hcl::parse(policy).unwrap_or_default() {
        let kind = kind.to_lowercase();
        if !DNS_RULE_KINDS.contains(&kind.as_str()) {
            continue;
        }
        for (name, rule) in rules.objects().into_iter().flatten() {
            let levels = rule.objects().into_iter().filter_map(|rule| field_text(rule, "policy"));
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
    use crate::import::acl::templates::{RenderedTemplate, TEMPLATES_FIELD, policy_name};

    #[test]
    fn dns_gets_the_permissions_of_a_templated_policy() {
        let link = json!({ "TemplateName": "builtin/dns" });
        let rules = rule_line("node_prefix", "", "read");
        let templates = [(policy_name(&link), RenderedTemplate::new(&link, &rules))].into();
        let tokens = vec![json!({ "AccessorID": "t", TEMPLATES_FIELD: [link] })];
        let mut inventory = AclInventory { tokens, templates, ..AclInventory::default() }.with_plain_policies();
        assert_eq!(add_role(&mut inventory, &[("n1".to_owned(), Some("t".to_owned()))].into()), None);
        assert_eq!(inventory.policies[1]["Rules"], rules);
    }

    #[test]
    fn the_dns_role_may_only_read_nodes_and_services_and_hosts_with_other_permissions_are_reported() {
        let rules =
            r#"service_prefix "" { policy = "write" } service "Vault" { policy = "deny" } key "a" { policy = "read" }"#;
        let inventory = || AclInventory {
            policies: vec![json!({ "ID": "p", "Rules": rules })],
            roles: vec![json!({ "ID": "r", "Policies": [{ "ID": "p" }] })],
            tokens: vec![
                json!({ "AccessorID": ANONYMOUS_TOKEN_ID }),
                json!({ "AccessorID": "t", "Roles": [{ "ID": "r" }] }),
            ],
            ..AclInventory::default()
        };
        let mut tokens = DnsTokenByHost::from([("n1".to_owned(), Some("t".to_owned()))]);
        let mut changed = inventory();
        assert_eq!(add_role(&mut changed, &tokens), None);
        let expected = "service \"Vault\" { policy = \"deny\" }\nservice_prefix \"\" { policy = \"read\" }\n";
        assert_eq!(changed.policies[1]["Rules"], expected);
        assert_eq!(changed.roles[1]["Policies"], json!([{ "Name": DNS_POLICY_NAME }]));
        assert_eq!(changed.tokens, inventory().tokens, "HTTP clients without a token gain nothing");
        changed.tokens[0]["Policies"] = json!([{ "Name": DNS_POLICY_NAME }]);
        remove_role(&mut changed);
        assert_eq!(changed.roles, inventory().roles);
        assert_eq!((changed.policies.len(), &changed.tokens[0]["Policies"]), (1, &json!([])));
        tokens.insert("n2".to_owned(), None);
        assert!(add_role(&mut inventory(), &tokens).unwrap().starts_with("the permissions of DNS on n2:"));
    }
}

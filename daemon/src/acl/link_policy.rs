//! The policy that limits all requests of a linked datacenter.

use konsul_state::{Level, Permissions, Resource, Rule};

/// Parses the policy of a link. It may allow reading the catalog, and reading and writing keys. The error names the first other rule.
pub fn parse_link_policy(text: &str) -> Result<Permissions, String> {
    let rules = Rule::parse(text)?;
    match rules.iter().find(|rule| !is_allowed_for_link(rule)) {
        None => Ok(Permissions::from_rules(&rules)),
        Some(Rule { resource, level, .. }) => Err(format!(
            "a link cannot have {}:{}; its policy may allow reading hosts and services, and reading and writing keys",
            resource.keyword(),
            level.keyword()
        )),
    }
}

fn is_allowed_for_link(rule: &Rule) -> bool {
    let reads_catalog = matches!(rule.resource, Resource::Node | Resource::Service) && rule.level == Level::Read;
    rule.level == Level::Deny || rule.resource == Resource::Key || reads_catalog
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_may_read_the_catalog_and_change_keys_but_nothing_else() {
        for allowed in ["", konsul_api::link::DEFAULT_LINK_POLICY, r#"key_prefix "" { policy = "write" } acl = "deny""#]
        {
            assert!(parse_link_policy(allowed).is_ok(), "{allowed}");
        }
        let named = ["node", "service", "session", "event", "query", "agent"]
            .map(|it| format!(r#"{it} "a" {{ policy = "write" }}"#));
        for refused in named.iter().map(String::as_str).chain([r#"acl = "read""#, r#"operator = "read""#, "key {"]) {
            assert!(parse_link_policy(refused).is_err(), "{refused}");
        }
    }
}

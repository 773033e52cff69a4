//! The options that say what a token allows, and the policies that they generate.

use super::policy;
use crate::{
    acl::{Level, NamedRule, POLICY_KIND, ROLE_KIND, named_rules},
    context::Context,
    exit::usage_error,
    format::{checksum::short_hash, hcl::quote_string, json::str_field},
};
use anyhow::bail;
use konsul_api::{
    acl::{Policy, PolicyOrRoleLink, Role, ServiceIdentity, Token},
    kv::RESTART_TURN_PREFIX,
};
use serde_json::json;

/// What an application needs besides its keys: sessions for locks, the name of its host, which lock clients ask for, and the catalog.
const APPLICATION_RULES: &str = r#"session_prefix "" { policy = "write" }
agent_prefix "" { policy = "read" }
node_prefix "" { policy = "lookup" }
service_prefix "" { policy = "lookup" }
"#;
/// The prefix of the keys that `konsul-failover@.service` locks.
const FAILOVER_LOCK_PREFIX: &str = "konsul/locks/";
const KINDS_WITH_NAMES: [&str; 7] = ["agent", "event", "key", "node", "query", "service", "session"];
const KINDS_WITHOUT_NAMES: [&str; 3] = ["acl", "keyring", "operator"];
/// The most characters that the name of a generated policy takes from its option.
const NAME_CHARS_MAX: usize = 64;

/// The permissions that `acl token create` and `acl token update` add to a token.
#[derive(Debug, clap::Args)]
pub(crate) struct GrantArgs {
    /// Allow writing and locking the keys under this prefix, which ends with a slash, or else this one key. Also allows sessions and
    /// looking up services; may be repeated
    #[arg(long, value_name = "PREFIX")]
    keys: Vec<String>,
    /// Allow the client to provide this service; may be repeated
    #[arg(long, value_name = "SERVICE")]
    service: Vec<String>,
    /// Allow one permission as a refusal names it, such as 'key_prefix:read app/'; may be repeated
    #[arg(long, value_name = "PERMISSION")]
    allow: Vec<String>,
    /// Policy of the token; may be repeated
    #[arg(long, value_name = "POLICY")]
    policy: Vec<String>,
    /// A role, which stands for several policies; may be repeated
    #[arg(long, value_name = "ROLE")]
    role: Vec<String>,
    /// Allow what this application needs
    #[arg(long = "for", value_name = "CLIENT")]
    pub(super) client: Option<String>,
    /// Allow everything
    #[arg(long)]
    management: bool,
}

/// A policy that an option stands for.
#[derive(Debug)]
struct GeneratedPolicy {
    name: String,
    description: String,
    rules: String,
}

impl GrantArgs {
    pub(super) fn is_empty(&self) -> bool {
        let lists = [&self.keys, &self.service, &self.allow, &self.policy, &self.role];
        lists.iter().all(|list| list.is_empty()) && self.client.is_none() && !self.management
    }

    /// Adds what the token lacks, and creates the policies that the options stand for.
    pub(super) async fn add_to(&self, token: &mut Token, context: &Context) -> anyhow::Result<()> {
        let of_keys = self.keys.iter().map(|keys| keys_policy(keys));
        let generated: Vec<_> =
            of_keys.chain(self.allow.iter().map(|it| permission_policy(it))).collect::<Result<_, _>>()?;
        let preset = self.client.as_deref().map(preset_policy).transpose()?;
        let mut policies = self.policy.clone();
        if self.management {
            policies.push("global-management".to_owned());
        }
        if let Some((name, rules)) = preset {
            policy::create_if_missing(&json!({ "Name": name, "Rules": rules }), &context.client).await?;
            policies.push(name);
        }
        for policy in generated {
            policy.create(context).await?;
            policies.push(policy.name);
        }
        for key in self.keys.iter().filter(|key| !key.ends_with('/')) {
            context.output.note(&format!("Note: --keys {key} allows one key; --keys {key}/ allows those under it"));
        }
        add_links(&mut token.policies, &policies);
        add_links(&mut token.roles, &self.role);
        for name in &self.service {
            let identity = ServiceIdentity { service_name: name.clone(), datacenters: Vec::new() };
            if !token.service_identities.contains(&identity) {
                token.service_identities.push(identity);
            }
        }
        if !self.is_empty() && token.policies.iter().any(|link| link.name.starts_with("allow-")) {
            remove_included_permissions(token, context).await?;
        }
        Ok(())
    }
}

/// Removes the policies of `--allow` that a stronger permission of the token includes. The rule for the longer name takes precedence, so
/// reading `web/a` would otherwise end writing it under `web/`.
async fn remove_included_permissions(token: &mut Token, context: &Context) -> anyhow::Result<()> {
    let mut links = token.policies.clone();
    for link in &token.roles {
        let role: Role = serde_json::from_value(ROLE_KIND.read(&link.name, context).await?)?;
        links.extend(role.policies);
    }
    let mut policies: Vec<Policy> = Vec::new();
    for link in &links {
        policies.push(serde_json::from_value(POLICY_KIND.read(&link.name, context).await?)?);
    }
    // The policies of roles follow those of the token, and cannot be removed from it.
    let own = &policies[..token.policies.len()];
    for policy in own.iter().filter(|policy| is_included(policy, &policies)) {
        token.policies.retain(|link| link.name != policy.name);
        context.output.note(&format!(
            "Note: removed {}, because a stronger permission of the token includes it",
            policy.description
        ));
    }
    Ok(())
}

/// Returns the rule of a policy that `--allow` has generated, unless an operator has changed it.
fn generated_rule(policy: &Policy) -> Option<NamedRule> {
    let rules = permission_rule(policy.description.strip_prefix("--allow ")?)?;
    if rules == policy.rules { named_rules(&rules).pop() } else { None }
}

/// Whether this is a policy of `--allow`, without which `all` policies would allow more.
fn is_included(policy: &Policy, all: &[Policy]) -> bool {
    let Some(own) = generated_rule(policy) else { return false };
    let mut covering = Vec::new();
    // Generated rules that are no stronger are removed together with this one.
    for other in all.iter().filter(|other| generated_rule(other).is_none_or(|rule| rule.level > own.level)) {
        for rule in named_rules(&other.rules).into_iter().filter(|rule| rule.covers(&own)) {
            // A rule for only some datacenters replaces no permission.
            let level = if other.datacenters.is_empty() { rule.level } else { Level::Deny };
            covering.push((rule.precedence(), level));
        }
    }
    covering.into_iter().max().is_some_and(|(_, level)| level > own.level && level != Level::Deny)
}

fn add_links(links: &mut Vec<PolicyOrRoleLink>, names: &[String]) {
    for name in names {
        if links.iter().all(|link| link.name != *name) {
            links.push(PolicyOrRoleLink { name: name.clone(), ..PolicyOrRoleLink::default() });
        }
    }
}

impl GeneratedPolicy {
    /// Creates the policy unless it exists. One with its name and other rules would grant something else than the option says.
    async fn create(&self, context: &Context) -> anyhow::Result<()> {
        let GeneratedPolicy { name, description, rules } = self;
        let policy = json!({ "Name": name, "Description": description, "Rules": rules });
        policy::create_if_missing(&policy, &context.client).await?;
        if str_field(&POLICY_KIND.read(name, context).await?, "Rules") != rules {
            bail!("the policy {name} already exists with other rules; to use it as it is, pass --policy {name}");
        }
        Ok(())
    }
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '-' | '_')
}

/// Returns a valid name that differs for each value of an option.
fn policy_name(option: &str, value: &str) -> String {
    let words: Vec<&str> = value.split(|c| !is_name_char(c)).filter(|word| !word.is_empty()).collect();
    let readable: String = words.join("-").chars().take(NAME_CHARS_MAX).collect();
    format!("{option}-{readable}-{}", short_hash(value, 8))
}

fn rule(kind: &str, name: &str, level: &str) -> String {
    format!("{kind} {} {{ policy = \"{level}\" }}\n", quote_string(name))
}

/// Returns the policy of `--keys`. The prefix `web/` also gets the lock keys that units and watches of the service `web` use.
fn keys_policy(keys: &str) -> anyhow::Result<GeneratedPolicy> {
    if keys.is_empty() || keys.starts_with('/') || keys.contains('*') {
        return Err(usage_error(format!(
            "--keys {keys:?}: name a prefix like web/ or a key, without * or a leading slash"
        )));
    }
    let mut name = policy_name("keys", keys);
    let mut rules = rule(if keys.ends_with('/') { "key_prefix" } else { "key" }, keys, "write");
    if let Some(application) = keys.strip_suffix('/')
        && application.len() <= NAME_CHARS_MAX
        && application.chars().all(is_name_char)
    {
        name = format!("keys-{application}");
        rules.extend(
            [FAILOVER_LOCK_PREFIX, RESTART_TURN_PREFIX]
                .map(|prefix| rule("key", &format!("{prefix}{application}"), "write")),
        );
    }
    rules.push_str(APPLICATION_RULES);
    Ok(GeneratedPolicy { name, description: format!("--keys {keys}"), rules })
}

/// Returns the policy of `--allow`.
fn permission_policy(permission: &str) -> anyhow::Result<GeneratedPolicy> {
    let Some(rules) = permission_rule(permission) else {
        return Err(usage_error(format!(
            "--allow {permission:?} is not a permission; write it like 'key:write app/color', 'key_prefix:read app/' or operator:read"
        )));
    };
    Ok(GeneratedPolicy { name: policy_name("allow", permission), description: format!("--allow {permission}"), rules })
}

/// Converts `KIND:ACCESS NAME` to a rule; `None`: the text is no such permission.
fn permission_rule(permission: &str) -> Option<String> {
    let (access, name) = permission.split_once(' ').unwrap_or((permission, ""));
    let (kind, level) = access.split_once(':')?;
    let resource = kind.strip_suffix("_prefix").unwrap_or(kind);
    let is_level = matches!(level, "read" | "write") || (level == "list" && resource == "key");
    if is_level && KINDS_WITHOUT_NAMES.contains(&kind) && name.is_empty() {
        return Some(format!("{kind} = \"{level}\"\n"));
    }
    // Only a prefix may be empty.
    let has_name = resource != kind || !name.is_empty();
    (is_level && KINDS_WITH_NAMES.contains(&resource) && has_name).then(|| rule(kind, name, level))
}

/// Returns the name and the rules of the policy that a known application needs.
fn preset_policy(client: &str) -> anyhow::Result<(String, String)> {
    let (program, name) = client.split_once(':').unwrap_or((client, ""));
    let is_valid = name.chars().all(is_name_char);
    let rules = match (program, name) {
        ("prometheus", "") => "agent_prefix \"\" { policy = \"read\" }\nnode_prefix \"\" { policy = \"read\" }\n\
            service_prefix \"\" { policy = \"read\" }\n"
            .to_owned(),
        ("patroni", scope) if is_valid && !scope.is_empty() => format!(
            "key_prefix \"service/{scope}/\" {{ policy = \"write\" }}\nservice_prefix \"{scope}\" {{ policy = \"write\" }}\n\
             session_prefix \"\" {{ policy = \"write\" }}\n"
        ),
        ("vault", path) if is_valid && !path.is_empty() => format!(
            "key_prefix \"{path}/\" {{ policy = \"write\" }}\nservice \"vault\" {{ policy = \"write\" }}\n\
             agent_prefix \"\" {{ policy = \"read\" }}\nsession_prefix \"\" {{ policy = \"write\" }}\n"
        ),
        _ => {
            let text = format!(
                "--for {client}: unknown application; use patroni:SCOPE, prometheus or vault:PATH, with letters, \
                 digits, - and _"
            );
            return Err(usage_error(text));
        }
    };
    let name = if name.is_empty() { program.to_owned() } else { format!("{program}-{name}") };
    Ok((name, rules))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_keys_get_policies_with_different_names() {
        let keys = ["web/", "web", "web/a/", "web-a/", "web/a", "wéb/"];
        let names = keys.map(|keys| keys_policy(keys).expect("valid").name);
        assert_eq!(names[0], "keys-web");
        assert!(names.iter().all(|name| name.chars().all(is_name_char)), "{names:?}");
        assert_eq!(std::collections::BTreeSet::from(names).len(), keys.len());
        assert!(["", "/", "/web/", "web/*"].iter().all(|keys| keys_policy(keys).is_err()));
    }

    #[test]
    fn a_permission_is_dropped_if_it_would_override_a_stronger_one() {
        let rules = rule("key_prefix", "web/", "write") + &rule("key_prefix", "web/secret/", "deny");
        let mut all = vec![Policy { rules, ..Policy::default() }];
        let table = [
            ("key_prefix:read web/c/", true),
            ("key:read web/c/a", true),
            ("key:read web/secret/a", false),
            ("key:write web/a", false),
            ("service:read web/", false),
            ("key_prefix:list db/", false),
            ("key_prefix:read db/a/", true),
            ("key:read other", false),
        ];
        for (permission, _) in table {
            let GeneratedPolicy { name, description, rules } = permission_policy(permission).expect("valid");
            all.push(Policy { name, description, rules, ..Policy::default() });
        }
        for (policy, (permission, expected)) in all[1..].iter().zip(table) {
            assert_eq!(is_included(policy, &all), expected, "{permission}");
        }
    }

    #[test]
    fn a_permission_becomes_one_rule() {
        for (permission, expected) in [
            ("key:write a b", r#"key "a b" { policy = "write" }"#),
            ("key_prefix:list a\"/", r#"key_prefix "a\"/" { policy = "list" }"#),
            ("session_prefix:write", r#"session_prefix "" { policy = "write" }"#),
            ("operator:read", r#"operator = "read""#),
        ] {
            assert_eq!(permission_rule(permission), Some(format!("{expected}\n")));
        }
        for wrong in
            ["key", "key:write", "key:deny a", "service:list a", "operator:read a", "acl_prefix:read", "x:read a"]
        {
            assert_eq!(permission_rule(wrong), None, "{wrong}");
        }
    }
}

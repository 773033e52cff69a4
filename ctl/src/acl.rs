//! The kinds of objects of access control, and their paths in Consul's API.

use crate::{
    client::{ApiRequest, Client, path::Path},
    context::Context,
    format::{hcl, json::str_field},
};
use anyhow::bail;
use konsul_api::text::escape_single_line;
use serde_json::Value;

/// The policy that `enable` assigns to clients without a token.
pub(crate) const ANONYMOUS_POLICY: &str = "anonymous-discovery";
pub(crate) const ANONYMOUS_TOKEN_ID: &str = "00000000-0000-0000-0000-000000000002";

/// The properties of a kind of object.
pub(crate) struct AclObjectKind {
    pub(crate) noun: &'static str,
    /// The path of the list.
    pub(crate) list_path: &'static str,
    /// The path of a single object.
    pub(crate) object_path: &'static str,
    /// The field that identifies an object in paths. If it is the id, objects also have a name.
    pub(crate) identifying_field: &'static str,
    pub(crate) columns: &'static [(&'static str, &'static str)],
}

pub(crate) const POLICY_KIND: AclObjectKind = AclObjectKind {
    noun: "policy",
    list_path: "/v1/acl/policies",
    object_path: "/v1/acl/policy",
    identifying_field: "ID",
    columns: &[("NAME", "Name"), ("ID", "ID"), ("DESCRIPTION", "Description")],
};

pub(crate) const ROLE_KIND: AclObjectKind = AclObjectKind {
    noun: "role",
    list_path: "/v1/acl/roles",
    object_path: "/v1/acl/role",
    identifying_field: "ID",
    columns: POLICY_KIND.columns,
};

pub(crate) const AUTH_METHOD_KIND: AclObjectKind = AclObjectKind {
    noun: "method",
    list_path: "/v1/acl/auth-methods",
    object_path: "/v1/acl/auth-method",
    identifying_field: "Name",
    columns: &[("NAME", "Name"), ("TYPE", "Type"), ("DESCRIPTION", "Description")],
};

pub(crate) const BINDING_RULE_KIND: AclObjectKind = AclObjectKind {
    noun: "rule",
    list_path: "/v1/acl/binding-rules",
    object_path: "/v1/acl/binding-rule",
    identifying_field: "ID",
    columns: &[
        ("ID", "ID"),
        ("METHOD", "AuthMethod"),
        ("FOR", "Selector"),
        ("BECOMES", "BindType"),
        ("NAME", "BindName"),
        ("DESCRIPTION", "Description"),
    ],
};

/// The fields that decide what a binding rule grants, and to which logins.
const BINDING_RULE_EFFECT: [&str; 4] = ["AuthMethod", "Selector", "BindType", "BindName"];

impl AclObjectKind {
    pub(crate) fn path(&self, object: &Value) -> Path {
        Path::new(&format!("{}/{}", self.object_path, str_field(object, self.identifying_field)))
    }

    /// Returns all objects, without their long fields.
    pub(crate) async fn list_summaries(&self, client: &Client) -> anyhow::Result<Vec<Value>> {
        Ok(client.get(self.list_path).await?)
    }

    /// Returns the object that has one of these names or ids, without its long fields.
    pub(crate) async fn find_summary(&self, names: &[&str], context: &Context) -> anyhow::Result<Option<Value>> {
        let is_named = |object: &Value| {
            let names_of_object = [self.identifying_field, "Name"].map(|member| str_field(object, member));
            names_of_object.iter().any(|name| !name.is_empty() && names.contains(name))
        };
        Ok(self.list_summaries(&context.client).await?.into_iter().find(is_named))
    }

    pub(crate) async fn read(&self, name: &str, context: &Context) -> anyhow::Result<Value> {
        let Some(listed) = self.find_summary(&[name], context).await? else {
            bail!("there is no {} {name:?}; see `konsulctl acl {} list`", self.noun, self.noun);
        };
        Ok(context.client.get(self.path(&listed)).await?)
    }

    /// Returns the object that `wanted` replaces: the one with its name or id. A binding rule has no name, so without an id it replaces the
    /// rule that grants the same to the same logins.
    async fn find_replaced(&self, wanted: &Value, context: &Context) -> anyhow::Result<Option<Value>> {
        let names = ["Name", "ID"].map(|member| str_field(wanted, member));
        if self.noun != BINDING_RULE_KIND.noun || !str_field(wanted, "ID").is_empty() {
            return self.find_summary(&names, context).await;
        }
        let has_same_effect = |rule: &Value| {
            BINDING_RULE_EFFECT.iter().all(|member| str_field(rule, member) == str_field(wanted, member))
        };
        Ok(self.list_summaries(&context.client).await?.into_iter().find(has_same_effect))
    }

    /// Creates the object, or replaces the one with its name or id.
    pub(crate) async fn upsert(&self, wanted: &Value, context: &Context) -> anyhow::Result<Upserted> {
        let known = match self.find_replaced(wanted, context).await? {
            Some(known) => known,
            None => match context.client.send_for_json(&ApiRequest::put(self.object_path).json(wanted)?).await {
                Ok(object) => return Ok(Upserted { object, is_changed: true }),
                // The same script may run on several hosts at once, and another one was faster.
                Err(error) => match self.find_replaced(wanted, context).await {
                    Ok(Some(known)) => known,
                    Ok(None) | Err(_) => return Err(error.into()),
                },
            },
        };
        let object: Value = context.client.send_for_json(&ApiRequest::put(self.path(&known)).json(wanted)?).await?;
        let is_changed = object["ModifyIndex"] != known["ModifyIndex"];
        Ok(Upserted { object, is_changed })
    }
}

/// An object after it was written.
pub(crate) struct Upserted {
    pub(crate) object: Value,
    pub(crate) is_changed: bool,
}

/// Refuses a `deny` that cannot match what it seems to protect, and warns about other rules whose names look like patterns. The server
/// reports mistakes in the syntax.
pub(crate) fn check_rule_names(policy: &str, rules: &str, context: &Context) -> anyhow::Result<()> {
    for NamedRule { kind, name, level } in named_rules(rules) {
        let Some(mistake) = name_mistake(&kind, &name) else { continue };
        let rule = format!("{kind} \"{}\"", escape_single_line(name.as_bytes()));
        if level == Level::Deny {
            bail!("{policy}: the deny for {rule} would protect nothing, because {mistake}; nothing was changed");
        }
        if name.contains('*') {
            context.output.warn(&format!("{policy}: in the rule {rule}, {mistake}"));
        }
    }
    Ok(())
}

/// The level of a rule. Of two rules for the same name, the later variant applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    Lookup,
    Read,
    List,
    Write,
    Deny,
}

impl Level {
    /// Returns the level that this field of a rule sets.
    fn of_field((field, value): &(String, hcl::Value)) -> Option<Level> {
        if !field.eq_ignore_ascii_case("policy") {
            return None;
        }
        match value.as_str()?.to_ascii_lowercase().as_str() {
            "lookup" => Some(Level::Lookup),
            "read" => Some(Level::Read),
            "list" => Some(Level::List),
            "write" => Some(Level::Write),
            "deny" => Some(Level::Deny),
            _ => None,
        }
    }
}

/// A rule for a name or a prefix.
pub(crate) struct NamedRule {
    /// In lower case, such as `key_prefix`.
    kind: String,
    name: String,
    pub(crate) level: Level,
}

impl NamedRule {
    /// Whether this rule matches every name that the other one matches.
    pub(crate) fn covers(&self, other: &NamedRule) -> bool {
        match self.kind.strip_suffix("_prefix") {
            Some(resource) => other.kind.trim_end_matches("_prefix") == resource && other.name.starts_with(&self.name),
            None => self.kind == other.kind && self.name == other.name,
        }
    }

    /// Returns the rank among the rules that match a name. The rule for the exact name applies first, and then the longest prefix.
    pub(crate) fn precedence(&self) -> usize {
        if self.kind.ends_with("_prefix") { self.name.len() } else { usize::MAX }
    }
}

/// Returns the rules of a policy, except those for resources without names.
pub(crate) fn named_rules(rules: &str) -> Vec<NamedRule> {
    let mut found = Vec::new();
    for (kind, rules) in hcl::parse(rules).unwrap_or_default() {
        for (name, block) in rules.objects().into_iter().flatten() {
            let level = block.objects().into_iter().flatten().filter_map(Level::of_field).max().unwrap_or(Level::Read);
            found.push(NamedRule { kind: kind.to_ascii_lowercase(), name: name.clone(), level });
        }
    }
    found
}

/// Returns why a rule does not apply to the names that its author probably means.
fn name_mistake(kind: &str, name: &str) -> Option<&'static str> {
    if name.contains('*') {
        Some("* is an ordinary character and no pattern; a _prefix rule covers all names with a given beginning")
    } else if matches!(kind, "key" | "key_prefix") && name.starts_with('/') {
        Some("keys do not begin with a slash; remove it")
    } else if kind == "key" && name.ends_with('/') {
        Some("it covers only the key with exactly this name; use key_prefix for the keys under it")
    } else if name.is_empty() && !kind.ends_with("_prefix") {
        Some("nothing has an empty name; a _prefix rule with an empty name covers everything")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deny_that_cannot_match_is_found_in_every_syntax() {
        for (rules, expected) in [
            (r#"key "a" { policy = "deny" } key "app/*/secret" { policy = "deny" }"#, "app/*/secret"),
            (r#"{"service_prefix": {"web*": {"policy": "DENY"}}}"#, "web*"),
            (r#"{"node": [{"*": [{"policy": "deny"}]}]}"#, "*"),
            (r#"key_prefix "/app/" { policy = "deny" } KEY "app/" { Policy = "deny" }"#, "/app/, app/"),
            (r#"key "" { policy = "deny" } key "/a" { policy = "deny" }"#, ", /a"),
            (r#"key "app/" { policy = "read" } key_prefix "app/" { policy = "deny" }"#, ""),
            (r#"/* key "*" */ key_prefix "" { policy = "deny" } operator = "deny""#, ""),
        ] {
            let useless = named_rules(rules)
                .into_iter()
                .filter(|rule| rule.level == Level::Deny && name_mistake(&rule.kind, &rule.name).is_some());
            assert_eq!(useless.map(|rule| rule.name).collect::<Vec<_>>().join(", "), expected, "{rules}");
        }
    }
}

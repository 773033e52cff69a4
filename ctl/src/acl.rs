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

/// Warns about each rule whose name looks like a pattern. Such a `deny` protects nothing.
pub(crate) fn warn_about_patterns(policy: &str, rules: &str, context: &Context) {
    for rule in rules_with_asterisk(rules) {
        context.output.warn(&format!(
            "{policy}: in the rule {}, * is an ordinary character and no pattern; a _prefix rule covers all names with a \
             given beginning",
            escape_single_line(rule.as_bytes())
        ));
    }
}

/// Returns the kind and the name of these rules. The server reports mistakes in the syntax.
fn rules_with_asterisk(rules: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (kind, rules) in hcl::parse(rules).unwrap_or_default() {
        let names = rules.objects().into_iter().flatten().map(|(name, _)| name);
        found.extend(names.filter(|name| name.contains('*')).map(|name| format!("{kind} \"{name}\"")));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::rules_with_asterisk;

    #[test]
    fn only_an_asterisk_in_the_name_of_a_rule_is_taken_for_a_pattern() {
        for (rules, expected) in [
            (r#"key "a" { policy = "read" } key "app/*/secret" { policy = "deny" }"#, r#"key "app/*/secret""#),
            (r#"{"service_prefix": {"web*": {"policy": "read"}}}"#, r#"service_prefix "web*""#),
            (r#"{"node": [{"*": [{"policy": "read"}]}]}"#, r#"node "*""#),
            (r#"/* key "*" */ key_prefix "" { policy = "read" } operator = "read""#, ""),
        ] {
            assert_eq!(rules_with_asterisk(rules).join(", "), expected);
        }
    }
}

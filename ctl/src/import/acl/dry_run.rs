//! Predicts the verdicts of an import into a cluster that does not exist yet.

use super::{
    inventory::{Destination, Inventory, Settings},
    plan::{self, NAMED_KINDS, Object, ObjectType},
    surplus::READ_ONLY_POLICY,
};
use crate::{
    acl::ANONYMOUS_TOKEN_ID,
    client::{Client, ClientError},
    duration::now_ms,
    hcl,
    import::transfer::{Forecast, Item},
    json::{elements, text},
};
use serde_json::Value;

/// The kinds of rules without names that Konsul accepts.
const UNNAMED_KINDS: [&str; 6] = ["acl", "intentions", "keyring", "mesh", "operator", "peering"];

/// Returns a verdict on each object of access control, and none if it is off.
pub(crate) async fn forecast(source: &Client) -> anyhow::Result<Vec<Forecast>> {
    let inventory = match Inventory::read(source).await {
        Err(error) if error.downcast_ref().and_then(ClientError::status) == Some(401) => return Ok(Vec::new()),
        inventory => inventory?,
    };
    verdicts(&inventory.expanded(), ImportVersion::Current).await
}

/// The version that has copied access control, which decides what came along.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ImportVersion {
    /// 0.4.0, which refused slashes in names, rules for identities, and binding rules for policies and templates.
    Earlier,
    Current,
}

impl ImportVersion {
    /// Each Consul with such objects has the read-only policy, which only this version copies, and which cannot be deleted.
    pub(super) fn detect(consul: &Inventory, konsul: &Inventory) -> Self {
        let is_copied =
            |it: &Value| konsul.policies.iter().any(|own| own["ID"] == it["ID"] || own["Name"] == it["Name"]);
        let is_missing = consul.policies.iter().any(|policy| policy["ID"] == READ_ONLY_POLICY && !is_copied(policy));
        if is_missing { Self::Earlier } else { Self::Current }
    }

    /// Returns whether Konsul has this type of binding rule.
    pub(super) fn can_bind(self, rule: &Value) -> bool {
        let kind = text(rule, "BindType");
        ["service", "role", "node"].contains(&kind) || (kind == "policy" && self == Self::Current)
    }
}

pub(super) async fn verdicts(inventory: &Inventory, version: ImportVersion) -> anyhow::Result<Vec<Forecast>> {
    let settings = Settings { is_consul: false, allows_by_default: false, ..inventory.settings.clone() };
    let plan = plan::plan(inventory, &Destination { settings, ..Destination::default() }, now_ms());
    let items = plan::resolve_verdicts(plan.items, async |object: &Object| Ok(refusal(object, version))).await?;
    let how = |Object { body, .. }| match inventory.templates.get(text(&body, "Name")) {
        Some(template) => format!("in place of the template {}", text(&template.link, "TemplateName")),
        None => "unchanged".to_owned(),
    };
    Ok(items.into_iter().map(|Item { what, verdict }| Item { what, verdict: verdict.map(how) }).collect())
}

fn refusal(object: &Object, version: ImportVersion) -> Option<String> {
    let body = &object.body;
    match object.object_type {
        ObjectType::Policy if version == ImportVersion::Earlier && text(body, "Name").contains('/') => {
            Some("its name has a slash".to_owned())
        }
        ObjectType::Policy => unknown_rule(text(body, "Rules")),
        ObjectType::Method => (body["Type"] != "jwt").then(|| "Konsul has only the type jwt; logins fail".to_owned()),
        ObjectType::Token if object.replaces.as_deref() == Some(ANONYMOUS_TOKEN_ID) => {
            let has_identities =
                ["ServiceIdentities", "NodeIdentities"].iter().any(|of| !elements(body, of).is_empty());
            has_identities.then(|| "the anonymous token cannot have identities; use a policy".to_owned())
        }
        ObjectType::Rule if !version.can_bind(body) => Some(format!(
            "Konsul cannot bind the {} {}; use a policy or a role",
            text(body, "BindType"),
            text(body, "BindName")
        )),
        ObjectType::Token | ObjectType::Role | ObjectType::Rule => None,
    }
}

fn unknown_rule(rules: &str) -> Option<String> {
    let rules = match hcl::parse(rules) {
        Ok(rules) => rules,
        Err(error) => return Some(format!("its rules cannot be read: {error}")),
    };
    let is_known = |kind: &str| {
        UNNAMED_KINDS.contains(&kind) || NAMED_KINDS.contains(&kind.strip_suffix("_prefix").unwrap_or(kind))
    };
    let (kind, _) = rules.iter().find(|(kind, _)| !is_known(&kind.to_lowercase()))?;
    Some(format!("Konsul refuses the rule `{kind}`, which it does not know; remove that rule"))
}

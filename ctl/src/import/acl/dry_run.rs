//! Predicts the verdicts of an import into a cluster that does not exist yet.

use super::{
    inventory::{AclInventory, AclSettings, DestinationState, READ_ONLY_POLICY_ID},
    plan::{self, AclObject, NAMED_RULE_KINDS, ObjectType},
};
use crate::{
    acl::ANONYMOUS_TOKEN_ID,
    client::{Client, ClientError},
    format::{
        duration::now_ms,
        hcl,
        json::{array_field, str_field},
    },
    import::transfer::{DryRunItem, PlanItem},
};
use serde_json::Value;

/// The kinds of rules without names that Konsul accepts.
const UNNAMED_RULE_KINDS: [&str; 6] = ["acl", "intentions", "keyring", "mesh", "operator", "peering"];

/// Returns a verdict on each object of access control, and none if it is off.
pub(crate) async fn predict_import(source: &Client) -> anyhow::Result<Vec<DryRunItem>> {
    let inventory = match AclInventory::read(source).await {
        Err(error) if error.downcast_ref().and_then(ClientError::status) == Some(401) => return Ok(Vec::new()),
        inventory => inventory?,
    };
    predict_decisions(&inventory.with_plain_policies(), ImporterVersion::Current).await
}

/// The version that has copied access control, which decides what came along.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ImporterVersion {
    /// 0.4.0, which refused slashes in names, rules for identities, and binding rules for policies and templates.
    Release040,
    Current,
}

impl ImporterVersion {
    /// Each Consul with such objects has the read-only policy, which only this version copies, and which cannot be deleted.
    pub(super) fn detect(consul: &AclInventory, konsul: &AclInventory) -> Self {
        let is_copied = |policy: &Value| {
            konsul.policies.iter().any(|copy| copy["ID"] == policy["ID"] || copy["Name"] == policy["Name"])
        };
        let is_missing = consul.policies.iter().any(|policy| policy["ID"] == READ_ONLY_POLICY_ID && !is_copied(policy));
        if is_missing { Self::Release040 } else { Self::Current }
    }

    /// Returns whether Konsul has this type of binding rule.
    pub(super) fn supports_binding_rule(self, rule: &Value) -> bool {
        let kind = str_field(rule, "BindType");
        ["service", "role", "node"].contains(&kind) || (kind == "policy" && self == Self::Current)
    }
}

pub(super) async fn predict_decisions(
    inventory: &AclInventory,
    version: ImporterVersion,
) -> anyhow::Result<Vec<DryRunItem>> {
    let settings = AclSettings { is_consul: false, allows_by_default: false, ..inventory.settings.clone() };
    let plan = plan::plan(inventory, &DestinationState { settings, ..DestinationState::default() }, now_ms());
    let items =
        plan::resolve_decisions(plan.items, async |object: &AclObject| Ok(rejection_reason(object, version))).await?;
    let describe_copy = |AclObject { body, .. }| match inventory.templates.get(str_field(&body, "Name")) {
        Some(template) => format!("in place of the template {}", str_field(&template.link, "TemplateName")),
        None => "unchanged".to_owned(),
    };
    let described =
        items.into_iter().map(|PlanItem { label, decision }| PlanItem { label, decision: decision.map(describe_copy) });
    Ok(described.collect())
}

fn rejection_reason(object: &AclObject, version: ImporterVersion) -> Option<String> {
    let body = &object.body;
    match object.object_type {
        ObjectType::Policy if version == ImporterVersion::Release040 && str_field(body, "Name").contains('/') => {
            Some("its name has a slash".to_owned())
        }
        ObjectType::Policy => unsupported_rule_reason(str_field(body, "Rules")),
        ObjectType::AuthMethod if body["Type"] != "jwt" => Some("Konsul has only the type jwt; logins fail".to_owned()),
        ObjectType::Token if object.replaced_accessor.as_deref() == Some(ANONYMOUS_TOKEN_ID) => {
            let has_identities =
                ["ServiceIdentities", "NodeIdentities"].iter().any(|list| !array_field(body, list).is_empty());
            has_identities.then(|| "the anonymous token cannot have identities; use a policy".to_owned())
        }
        ObjectType::BindingRule if !version.supports_binding_rule(body) => Some(format!(
            "Konsul cannot bind the {} {}; use a policy or a role",
            str_field(body, "BindType"),
            str_field(body, "BindName")
        )),
        ObjectType::Token | ObjectType::Role | ObjectType::AuthMethod | ObjectType::BindingRule => None,
    }
}

fn unsupported_rule_reason(rules: &str) -> Option<String> {
    let rules = match hcl::parse(rules) {
        Ok(rules) => rules,
        Err(error) => return Some(format!("its rules cannot be read: {error}")),
    };
    let is_known = |kind: &str| {
        UNNAMED_RULE_KINDS.contains(&kind) || NAMED_RULE_KINDS.contains(&kind.strip_suffix("_prefix").unwrap_or(kind))
    };
    let (kind, _) = rules.iter().find(|(kind, _)| !is_known(&kind.to_lowercase()))?;
    Some(format!("Konsul refuses the rule `{kind}`, which it does not know; remove that rule"))
}

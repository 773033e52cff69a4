//! The verdicts of an import into a new cluster, which is not there yet to be asked what it refuses.

use super::{
    inventory::{Destination, Inventory, Settings},
    plan::{self, NAMED_KINDS, Noun, Object},
};
use crate::{
    client::{Client, ClientError},
    cmd::{
        acl::ANONYMOUS,
        transfer::{Forecast, Item},
    },
    duration::now_ms,
    hcl,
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
    verdicts(&inventory.expanded()).await
}

/// Returns whether Konsul has this type of binding rule.
pub(super) fn can_bind(rule: &Value) -> bool {
    ["service", "role", "node"].contains(&text(rule, "BindType"))
}

pub(super) async fn verdicts(inventory: &Inventory) -> anyhow::Result<Vec<Forecast>> {
    let settings = Settings { is_consul: false, allows_by_default: false, ..inventory.settings.clone() };
    let plan = plan::plan(inventory, &Destination { settings, ..Destination::default() }, now_ms());
    let items = plan::settle(plan.items, async |object: &Object| Ok(refusal(object))).await?;
    let how = |_| "unchanged".to_owned();
    Ok(items.into_iter().map(|Item { what, verdict }| Item { what, verdict: verdict.map(how) }).collect())
}

fn refusal(object: &Object) -> Option<String> {
    let body = &object.body;
    match object.noun {
        Noun::Policy if text(body, "Name").contains('/') => Some("Konsul accepts no slash in a name".to_owned()),
        Noun::Policy => unknown_rule(text(body, "Rules")),
        Noun::Method => (body["Type"] != "jwt").then(|| "Konsul has only the type jwt; logins fail".to_owned()),
        Noun::Token if object.replaces.as_deref() == Some(ANONYMOUS) => {
            let has_identities =
                ["ServiceIdentities", "NodeIdentities"].iter().any(|of| !elements(body, of).is_empty());
            has_identities.then(|| "the anonymous token cannot have identities; use a policy".to_owned())
        }
        Noun::Rule if !can_bind(body) => Some("Konsul binds only services, roles and nodes; use a role".to_owned()),
        Noun::Token | Noun::Role | Noun::Rule => None,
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

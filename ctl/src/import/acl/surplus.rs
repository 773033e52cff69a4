//! Finds the objects that a mirror deletes, because its source lacks them.

use super::{
    inventory::{Inventory, TOKEN},
    plan::{ObjectType, binding_rule_key, item_name},
};
use crate::{
    acl::{ANONYMOUS_TOKEN_ID, Kind, METHOD, POLICY, ROLE, RULE},
    import::transfer::MANAGEMENT_POLICY,
    json::text,
};
use serde_json::Value;
use std::collections::BTreeSet;

/// The id of `builtin/global-read-only`, which neither system deletes.
pub(super) const READ_ONLY_POLICY: &str = "00000000-0000-0000-0000-000000000002";

/// An object that only the destination has.
pub(super) struct Surplus<'s> {
    pub(super) object_type: ObjectType,
    pub(super) kind: &'static Kind,
    pub(super) object: &'s Value,
}

/// Returns the objects in the order of their deletion.
pub(super) fn surplus<'s>(source: &Inventory, destination: &'s Inventory) -> Vec<Surplus<'s>> {
    let kinds = [
        (ObjectType::Token, &TOKEN, &source.tokens, &destination.tokens),
        (ObjectType::Rule, &RULE, &source.rules, &destination.rules),
        (ObjectType::Method, &METHOD, &source.methods, &destination.methods),
        (ObjectType::Role, &ROLE, &source.roles, &destination.roles),
        (ObjectType::Policy, &POLICY, &source.policies, &destination.policies),
    ];
    let is_built_in = |object: &Value| {
        object["AccessorID"] == ANONYMOUS_TOKEN_ID
            || [MANAGEMENT_POLICY, READ_ONLY_POLICY].contains(&text(object, "ID"))
    };
    let mut found = Vec::new();
    for (object_type, kind, wanted, present) in kinds {
        let key = |object: &Value| {
            if object_type == ObjectType::Rule { binding_rule_key(object) } else { item_name(object_type, object) }
        };
        let legacy = source.legacy_rules.keys().map(|accessor| format!("policy legacy-{accessor}"));
        let wanted: BTreeSet<String> = wanted.iter().map(key).chain(legacy).collect();
        let others = present.iter().filter(|object| !is_built_in(object) && !wanted.contains(&key(object)));
        found.extend(others.map(|object| Surplus { object_type, kind, object }));
    }
    found
}

//! Finds the objects that a mirror deletes, because its source lacks them.

use super::{
    inventory::{Inventory, TOKEN},
    plan::{Noun, item_name, rule_meaning},
};
use crate::{
    acl::{ANONYMOUS, Kind, METHOD, POLICY, ROLE, RULE},
    import::transfer::MANAGEMENT_POLICY,
    json::text,
};
use serde_json::Value;
use std::collections::BTreeSet;

/// The id of `builtin/global-read-only`, which neither system deletes.
pub(super) const READ_ONLY_POLICY: &str = "00000000-0000-0000-0000-000000000002";

/// An object that only the destination has.
pub(super) struct Surplus<'s> {
    pub(super) noun: Noun,
    pub(super) kind: &'static Kind,
    pub(super) object: &'s Value,
}

/// Returns the objects in the order of their deletion.
pub(super) fn surplus<'s>(source: &Inventory, destination: &'s Inventory) -> Vec<Surplus<'s>> {
    let kinds = [
        (Noun::Token, &TOKEN, &source.tokens, &destination.tokens),
        (Noun::Rule, &RULE, &source.rules, &destination.rules),
        (Noun::Method, &METHOD, &source.methods, &destination.methods),
        (Noun::Role, &ROLE, &source.roles, &destination.roles),
        (Noun::Policy, &POLICY, &source.policies, &destination.policies),
    ];
    let is_built_in = |object: &Value| {
        object["AccessorID"] == ANONYMOUS || [MANAGEMENT_POLICY, READ_ONLY_POLICY].contains(&text(object, "ID"))
    };
    let mut found = Vec::new();
    for (noun, kind, wanted, present) in kinds {
        let key = |object: &Value| if noun == Noun::Rule { rule_meaning(object) } else { item_name(noun, object) };
        let legacy = source.legacy.keys().map(|accessor| format!("policy legacy-{accessor}"));
        let wanted: BTreeSet<String> = wanted.iter().map(key).chain(legacy).collect();
        let others = present.iter().filter(|object| !is_built_in(object) && !wanted.contains(&key(object)));
        found.extend(others.map(|object| Surplus { noun, kind, object }));
    }
    found
}

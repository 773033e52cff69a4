//! Finds the objects that a mirror deletes, because its source lacks them.

use super::{
    inventory::{AclInventory, READ_ONLY_POLICY_ID, TOKEN_KIND},
    plan::{ObjectType, binding_rule_key, item_name},
};
use crate::{
    acl::{ANONYMOUS_TOKEN_ID, AUTH_METHOD_KIND, AclObjectKind, BINDING_RULE_KIND, POLICY_KIND, ROLE_KIND},
    import::transfer::MANAGEMENT_POLICY_ID,
    json::str_field,
};
use serde_json::Value;
use std::collections::BTreeSet;

/// An object that only the destination has.
pub(super) struct ObjectToDelete<'s> {
    pub(super) object_type: ObjectType,
    pub(super) kind: &'static AclObjectKind,
    pub(super) object: &'s Value,
}

/// Returns the objects in the order of their deletion.
pub(super) fn objects_to_delete<'s>(source: &AclInventory, destination: &'s AclInventory) -> Vec<ObjectToDelete<'s>> {
    let kinds = [
        (ObjectType::Token, &TOKEN_KIND, &source.tokens, &destination.tokens),
        (ObjectType::BindingRule, &BINDING_RULE_KIND, &source.binding_rules, &destination.binding_rules),
        (ObjectType::AuthMethod, &AUTH_METHOD_KIND, &source.auth_methods, &destination.auth_methods),
        (ObjectType::Role, &ROLE_KIND, &source.roles, &destination.roles),
        (ObjectType::Policy, &POLICY_KIND, &source.policies, &destination.policies),
    ];
    let is_built_in = |object: &Value| {
        object["AccessorID"] == ANONYMOUS_TOKEN_ID
            || [MANAGEMENT_POLICY_ID, READ_ONLY_POLICY_ID].contains(&str_field(object, "ID"))
    };
    let mut found = Vec::new();
    for (object_type, kind, wanted, present) in kinds {
        let key = |object: &Value| {
            if object_type == ObjectType::BindingRule {
                binding_rule_key(object)
            } else {
                item_name(object_type, object)
            }
        };
        let legacy = source.legacy_rules_by_accessor.keys().map(|accessor| format!("policy legacy-{accessor}"));
        let wanted: BTreeSet<String> = wanted.iter().map(key).chain(legacy).collect();
        let others = present.iter().filter(|object| !is_built_in(object) && !wanted.contains(&key(object)));
        found.extend(others.map(|object| ObjectToDelete { object_type, kind, object }));
    }
    found
}

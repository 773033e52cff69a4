//! Finds the objects that a mirror deletes, because its source lacks them.

use super::{
    inventory::{AclInventory, READ_ONLY_POLICY_ID, TOKEN_KIND},
    plan::{ObjectType, binding_rule_key, item_name, kept_id},
};
use crate::{
    acl::{ANONYMOUS_TOKEN_ID, AUTH_METHOD_KIND, AclObjectKind, BINDING_RULE_KIND, POLICY_KIND, ROLE_KIND},
    format::json::str_field,
    import::transfer::MANAGEMENT_POLICY_ID,
};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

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
    let mut found = Vec::new();
    for (object_type, kind, wanted, present) in kinds {
        let key = |object: &Value| matching_key(object_type, object);
        // The policies that stand for the rules of legacy tokens are wanted too, although the source does not list them.
        let legacy = source.legacy_rules_by_accessor.keys().map(|accessor| format!("policy legacy-{accessor}"));
        let wanted_keys: BTreeSet<String> = wanted.iter().map(key).chain(legacy).collect();
        let surplus = present.iter().filter(|object| !is_built_in(object) && !wanted_keys.contains(&key(object)));
        found.extend(surplus.map(|object| ObjectToDelete { object_type, kind, object }));
    }
    found
}

/// Returns the objects that the source has under another id: 0.5.0 has copied them, or the source has created them anew.
pub(super) fn objects_with_other_ids<'s>(
    source: &AclInventory,
    destination: &'s AclInventory,
) -> Vec<ObjectToDelete<'s>> {
    let kinds = [
        (ObjectType::BindingRule, &BINDING_RULE_KIND, &source.binding_rules, &destination.binding_rules),
        (ObjectType::Role, &ROLE_KIND, &source.roles, &destination.roles),
        (ObjectType::Policy, &POLICY_KIND, &source.policies, &destination.policies),
    ];
    let mut found = Vec::new();
    for (object_type, kind, wanted, present) in kinds {
        let mut wanted_ids: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for object in wanted {
            if !is_built_in(object)
                && let Some(id) = kept_id(object)
            {
                wanted_ids.entry(matching_key(object_type, object)).or_default().push(id);
            }
        }
        for object in present.iter().filter(|object| !is_built_in(object)) {
            let Some(ids) = wanted_ids.get(&matching_key(object_type, object)) else { continue };
            if !ids.contains(&str_field(object, "ID")) {
                found.push(ObjectToDelete { object_type, kind, object });
            }
        }
    }
    found
}

fn is_built_in(object: &Value) -> bool {
    object["AccessorID"] == ANONYMOUS_TOKEN_ID
        || [MANAGEMENT_POLICY_ID, READ_ONLY_POLICY_ID].contains(&str_field(object, "ID"))
}

/// Identifies an object in both clusters, whatever ids they have given it.
fn matching_key(object_type: ObjectType, object: &Value) -> String {
    if object_type == ObjectType::BindingRule { binding_rule_key(object) } else { item_name(object_type, object) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::import::acl::templates::RenderedTemplate;
    use serde_json::json;

    #[test]
    fn only_an_object_whose_original_has_another_id_is_replaced() {
        let named = |name: &str, id: &str| json!({ "Name": name, "ID": id });
        let rule = |id: &str| json!({ "BindName": "web", "ID": id });
        let template = RenderedTemplate::new(&json!({}), "").policy;
        let of_template = named(str_field(&template, "Name"), "9");
        let source = AclInventory {
            policies: vec![named("same", "1"), named("anew", "2"), json!({ "Name": "derived" }), template],
            binding_rules: vec![rule("3"), rule("4")],
            ..AclInventory::default()
        };
        let destination = AclInventory {
            policies: vec![
                named("same", "1"),
                named("anew", "5"),
                named("derived", "6"),
                named("gone", "7"),
                of_template,
            ],
            binding_rules: vec![rule("4"), rule("8")],
            ..AclInventory::default()
        };
        let found = objects_with_other_ids(&source, &destination);
        assert_eq!(found.iter().map(|it| str_field(it.object, "ID")).collect::<Vec<_>>(), ["8", "5"]);
    }
}

//! Reduces a copy from Konsul to Consul to what has changed since the switch.
//!
//! Consul has not served clients since then, so its objects are the originals. An update replaces a whole object there, so a changed one
//! gets back the members that Konsul does not have.

use super::{
    inventory::Inventory,
    plan::{Noun, Object},
    templates::{TEMPLATED, Template, policy_name},
};
use crate::{
    cmd::transfer::{Item, MANAGEMENT_POLICY, Verdict},
    json::{elements, essence, only, text},
};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

pub(super) struct WriteBack<'w> {
    pub(super) consul: &'w Inventory,
    pub(super) konsul: &'w Inventory,
    /// The items of Consul that could not come along.
    pub(super) kept: &'w BTreeSet<String>,
}

impl WriteBack<'_> {
    pub(super) fn reduce(&self, items: Vec<Item<Object>>) -> Vec<Item<Object>> {
        let originals = self.originals();
        let mut reduced = Vec::new();
        for Item { what, mut verdict } in items {
            if let Verdict::ComesAlong(object) = &mut verdict {
                let original = originals.get(&what).copied().unwrap_or(&Value::Null);
                reduced.extend(self.complete(object, original).into_iter().map(|name| {
                    Item::stays_behind(
                        format!("{name} of {what}"),
                        "Konsul lacks this templated policy; Consul keeps it",
                    )
                }));
                // The rules of a legacy token are not among the members that are compared.
                let is_legacy = self.consul.legacy.contains_key(text(original, "AccessorID"));
                if !original.is_null() && !is_legacy && is_same(object.noun, &object.body, original) {
                    verdict = Verdict::NotNeeded("it has not changed".to_owned());
                } else if !original.is_null() && self.kept.contains(&what) {
                    verdict = Verdict::StaysBehind("Consul keeps its own, which could not come along".to_owned());
                }
            }
            reduced.push(Item { what, verdict });
        }
        reduced
    }

    /// Returns the objects of Consul by the names of their items.
    fn originals(&self) -> BTreeMap<String, &Value> {
        let Inventory { policies, roles, tokens, methods, templates, .. } = self.consul;
        let policies = policies.iter().chain(templates.values().map(|template| &template.policy));
        let name = |word: &str, object: &Value, member: &str| format!("{word} {}", text(object, member));
        let mut all: BTreeMap<_, _> = policies.map(|it| (name("policy", it, "Name"), it)).collect();
        all.extend(roles.iter().map(|it| (name("role", it, "Name"), it)));
        all.extend(methods.iter().map(|it| (name("method", it, "Name"), it)));
        all.extend(tokens.iter().map(|it| (name("token", it, "AccessorID"), it)));
        all
    }

    fn policy_in_konsul(&self, name: &str) -> Option<&Value> {
        self.konsul.policies.iter().find(|policy| text(policy, "Name") == name)
    }

    /// Returns the template that a policy stands for, unless the policy was changed.
    fn template(&self, name: &str) -> Option<&Template> {
        let template = self.consul.templates.get(name)?;
        is_same(Noun::Policy, self.policy_in_konsul(name)?, &template.policy).then_some(template)
    }

    /// Adds the templates and the unknown members. Returns the templates whose policy was deleted, or not created by version 0.4.
    fn complete(&self, object: &mut Object, original: &Value) -> Vec<String> {
        for (member, value) in original.as_object().into_iter().flatten() {
            if !object.noun.knows(member) && member != TEMPLATED {
                object.body[member] = value.clone();
            }
        }
        let is_absent = |link: &&Value| {
            let name = policy_name(link);
            !self.consul.templates.contains_key(&name) || self.policy_in_konsul(&name).is_none()
        };
        let mut links: Vec<Value> = elements(original, TEMPLATED).iter().filter(is_absent).cloned().collect();
        let absent = links.iter().map(|link| text(link, "TemplateName").to_owned()).collect();
        if let Some(Value::Array(policies)) = object.body.get_mut("Policies") {
            links.extend(policies.iter().filter_map(|it| self.template(text(it, "Name"))).map(|it| it.link.clone()));
            policies.retain(|it| self.template(text(it, "Name")).is_none());
        }
        if !links.is_empty() {
            object.body[TEMPLATED] = links.into();
        }
        absent
    }
}

/// Compares two objects without the ids and the order of their links.
fn is_same(noun: Noun, one: &Value, other: &Value) -> bool {
    let name = |link: &Value| text(link, if link["ID"] == MANAGEMENT_POLICY { "ID" } else { "Name" }).to_owned();
    let meaning = |object: &Value| {
        let mut meaning = only(object, noun.members());
        for member in ["Policies", "Roles", TEMPLATED] {
            let links = elements(object, member).iter();
            let names: BTreeSet<_> =
                links.map(|it| if member == TEMPLATED { policy_name(it) } else { name(it) }).collect();
            meaning[member] = names.into_iter().collect();
        }
        for member in ["ServiceIdentities", "NodeIdentities"] {
            meaning[member] = elements(object, member).iter().filter_map(essence).collect();
        }
        essence(&meaning)
    };
    meaning(one) == meaning(other)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cmd::acl::import::{inventory::Destination, plan::plan};
    use serde_json::json;

    fn link() -> Value {
        json!({ "TemplateName": "builtin/service", "TemplateVariables": { "Name": "web" } })
    }

    /// Switches, lets `change` work in Konsul, and returns what `back` writes or names.
    fn back(change: impl FnOnce(&mut Inventory)) -> Value {
        let consul = Inventory {
            tokens: vec![json!({ "AccessorID": "t", "Novel": 1, TEMPLATED: [link()] })],
            templates: [(policy_name(&link()), Template::new(&link(), "rules"))].into(),
            ..Inventory::default()
        };
        let mut konsul = consul.clone().expanded();
        konsul.tokens[0] = only(&konsul.tokens[0], &["AccessorID", "Policies"]);
        change(&mut konsul);
        let items = plan(&konsul, &Destination { tokens: consul.tokens.clone(), ..Destination::default() }, 0).items;
        let items = WriteBack { consul: &consul, konsul: &konsul, kept: &BTreeSet::new() }.reduce(items);
        let shown = |item: Item<Object>| match item.verdict {
            Verdict::ComesAlong(object) => essence(&object.body),
            Verdict::StaysBehind(_) => Some(item.what.into()),
            Verdict::NotNeeded(_) => None,
        };
        items.into_iter().filter_map(shown).collect()
    }

    #[test]
    fn only_a_changed_object_is_written_and_it_keeps_templates_and_unknown_members() {
        assert_eq!(back(|_| {}), json!([]));
        let written = back(|konsul| konsul.tokens[0]["Description"] = "new".into());
        assert_eq!(written, json!([{ "Description": "new", "Novel": 1, TEMPLATED: [link()] }]));
    }

    #[test]
    fn a_permission_that_was_removed_or_changed_in_konsul_does_not_return() {
        assert_eq!(back(|konsul| konsul.tokens[0]["Policies"] = json!([])), json!([{ "Novel": 1 }]));
        let written = back(|konsul| konsul.policies[0]["Rules"] = "fewer".into());
        assert_eq!(written[0]["Rules"], "fewer");
        assert_eq!(written[1], json!({ "Novel": 1, "Policies": [{ "Name": written[0]["Name"] }] }));
    }

    #[test]
    fn a_template_that_konsul_never_got_stays_in_consul_and_is_named() {
        let named = back(|konsul| {
            konsul.policies.clear();
            konsul.tokens[0]["Policies"] = json!([]);
        });
        assert_eq!(named, json!(["builtin/service of token t"]));
    }
}

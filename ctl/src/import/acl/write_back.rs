//! Reduces a copy from Konsul to Consul to what has changed since the switch.
//!
//! Consul has not served clients since then, so its objects are the originals. An update replaces a whole object there, so a changed one
//! gets back the fields that Konsul does not have.

use super::{
    dns,
    dry_run::{CopiedBy, verdicts},
    inventory::{Destination, Inventory, by_accessor},
    mesh_rules,
    plan::{Noun, Object, item_name, plan, rule_meaning},
    surplus::{Surplus, surplus},
    templates::{TEMPLATED, Template, plain_rule, policy_name, templated_rule},
};
use crate::{
    import::transfer::{Item, MANAGEMENT_POLICY, Verdict},
    json::{elements, essence, only, text, unknown_fields},
};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The changes of Consul. The deletions come first.
pub(super) struct Changes<'c> {
    pub(super) deletions: Vec<Surplus<'c>>,
    pub(super) items: Vec<Item<Object>>,
}

pub(super) async fn changes(consul: &Inventory, mut konsul: Inventory, now_ms: u64) -> anyhow::Result<Changes<'_>> {
    let version = CopiedBy::of(consul, &konsul);
    let offered = if version == CopiedBy::Earlier { consul.clone() } else { consul.clone().expanded() };
    let items = verdicts(&offered, version).await?.into_iter();
    let kept = &items.filter(|item| matches!(item.verdict, Verdict::StaysBehind(_))).map(|item| item.what).collect();
    dns::remove(&mut konsul);
    for policy in &mut konsul.policies {
        policy["Rules"] = mesh_rules::restored(text(policy, "Rules")).into();
    }
    konsul.rules = WriteBack { consul, konsul: &konsul, kept }.binding_rules();
    let mut changes = Changes { deletions: Vec::new(), items: Vec::new() };
    for it in surplus(&konsul, consul) {
        let what = item_name(it.noun, it.object);
        let method = &it.object["AuthMethod"];
        let came_along = if it.noun == Noun::Rule {
            offered.rules.iter().any(|rule| rule["ID"] == it.object["ID"] && version.can_bind(rule))
                && konsul.methods.iter().any(|own| own["Name"] == *method)
                && !kept.contains(&format!("method {}", text(it.object, "AuthMethod")))
        } else {
            !kept.contains(&what)
        };
        match reason_to_keep(&it) {
            _ if !came_along => {}
            Some(why) => {
                // One of the new rules of this method may be the same rule without that field.
                konsul.rules.retain(|rule| rule["AuthMethod"] != *method);
                changes.items.push(Item::stays_behind(what, why));
            }
            None => changes.deletions.push(it),
        }
    }
    let Inventory { settings, tokens, rules, .. } = consul.clone();
    let mut destination = Destination { settings, tokens: by_accessor(tokens), rules };
    // Otherwise the anonymous token would keep a link to a policy that is about to be deleted.
    destination.tokens.values_mut().filter_map(|token| token.get_mut("Policies")?.as_array_mut()).for_each(|links| {
        links.retain(|link| {
            !changes.deletions.iter().any(|it| it.noun == Noun::Policy && it.object["Name"] == link["Name"])
        });
    });
    changes.items.extend(WriteBack { consul, konsul: &konsul, kept }.reduce(plan(&konsul, &destination, now_ms).items));
    Ok(changes)
}

/// Returns why the absence of an object from Konsul does not prove that an operator has deleted it.
fn reason_to_keep(&Surplus { noun, object, .. }: &Surplus<'_>) -> Option<String> {
    let unknown = unknown_fields(object, |name| noun.knows(name) || name == TEMPLATED).pop();
    match noun {
        Noun::Token => None,
        // No forecast knows whether the servers could reach its issuer.
        Noun::Method => Some("Konsul has refused or deleted it; Consul keeps it until you delete it there".to_owned()),
        Noun::Policy | Noun::Role => unknown.map(|field| {
            format!("it was renamed or deleted in Konsul, which lacks its field {field}; Consul keeps it")
        }),
        Noun::Rule => unknown.map(|field| {
            format!(
                "it was changed or deleted in Konsul, which lacks its field {field}; Consul keeps it, and gets no new \
                     rules for this method"
            )
        }),
    }
}

struct WriteBack<'w> {
    consul: &'w Inventory,
    konsul: &'w Inventory,
    /// The items of Consul that could not come along.
    kept: &'w BTreeSet<String>,
}

impl WriteBack<'_> {
    /// Returns Konsul's binding rules, with the templates that they stand for.
    fn binding_rules(&self) -> Vec<Value> {
        let templates = &self.consul.templates;
        let in_consul = |rule: &Value| {
            if rule["BindType"] == "policy" {
                // A binding rule cannot limit a template to datacenters.
                let template =
                    self.template(text(rule, "BindName")).filter(|it| elements(&it.link, "Datacenters").is_empty());
                return vec![template.map_or_else(|| rule.clone(), |template| templated_rule(rule, template))];
            }
            let is_original = |it: &&Value| rule_meaning(&plain_rule(it, templates)) == rule_meaning(rule);
            let originals: Vec<Value> = self.consul.rules.iter().filter(is_original).cloned().collect();
            if originals.is_empty() { vec![rule.clone()] } else { originals }
        };
        self.konsul.rules.iter().flat_map(in_consul).collect()
    }

    fn reduce(&self, items: Vec<Item<Object>>) -> Vec<Item<Object>> {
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
                // The rules of a legacy token are not among the fields that are compared.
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
        let mut all: BTreeMap<_, _> = policies.map(|it| (item_name(Noun::Policy, it), it)).collect();
        for (noun, objects) in [(Noun::Role, roles), (Noun::Method, methods), (Noun::Token, tokens)] {
            all.extend(objects.iter().map(|it| (item_name(noun, it), it)));
        }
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

    /// Adds the templates and the unknown fields. Returns the templates whose policy was deleted, or not created by version 0.4.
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
        // Konsul omits the default.
        meaning["TokenLocality"] = (object["TokenLocality"] == "global").into();
        essence(&meaning)
    };
    meaning(one) == meaning(other)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::import::acl::{inventory::Settings, surplus::READ_ONLY_POLICY};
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
        let items =
            plan(&konsul, &Destination { tokens: by_accessor(consul.tokens.clone()), ..Destination::default() }, 0)
                .items;
        let items = WriteBack { consul: &consul, konsul: &konsul, kept: &BTreeSet::new() }.reduce(items);
        items.into_iter().filter_map(shown).collect()
    }

    fn shown(item: Item<Object>) -> Option<Value> {
        match item.verdict {
            Verdict::ComesAlong(object) => essence(&object.body),
            Verdict::StaysBehind(_) => Some(item.what.into()),
            Verdict::NotNeeded(_) => None,
        }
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

    /// A current Consul. Konsul can express all of its binding rules except for the last one.
    fn current() -> Inventory {
        let dns = json!({ "TemplateName": "builtin/dns" });
        let claim = json!({ "name": "${value.job}" });
        let rule = |kind: &str, name: &str, variables: &Value| json!({ "ID": name, "AuthMethod": "ci", "BindType": kind, "BindName": name, "BindVars": variables });
        let read_only = json!({ "ID": READ_ONLY_POLICY, "Name": "builtin/global-read-only",
            "Rules": "identity_prefix \"\" { policy = \"read\" }\nacl = \"read\"" });
        Inventory {
            settings: Settings { is_consul: true, ..Settings::default() },
            policies: vec![read_only, json!({ "ID": "p", "Name": "team/a" })],
            tokens: vec![
                json!({ "AccessorID": "team", "Policies": [{ "Name": "team/a" }] }),
                json!({ "AccessorID": "login", "AuthMethod": "ci" }),
            ],
            methods: vec![json!({ "Name": "ci", "Type": "jwt", "TokenLocality": "local" })],
            rules: vec![
                rule("policy", "jobs-${value.job}", &Value::Null),
                rule("templated-policy", "builtin/service", &claim),
                rule("templated-policy", "builtin/dns", &Value::Null),
                rule("templated-policy", "builtin/api-gateway", &claim),
            ],
            templates: [(policy_name(&dns), Template::new(&dns, ""))].into(),
            ..Inventory::default()
        }
    }

    /// Switches, lets `change` work in Konsul, and returns what `back` deletes, names and writes.
    async fn return_to(consul: &Inventory, change: impl FnOnce(&mut Inventory)) -> Value {
        let mut konsul = current().expanded();
        konsul.rules.pop();
        konsul.methods[0]["TokenLocality"].take();
        change(&mut konsul);
        let Changes { deletions, items } = changes(consul, konsul, 0).await.unwrap();
        let deleted = deletions.iter().map(|it| json!({ "delete": it.object[it.kind.key] }));
        deleted.chain(items.into_iter().filter_map(shown)).collect()
    }

    #[tokio::test]
    async fn of_a_current_consul_only_a_template_with_claims_and_without_an_identity_stays_behind() {
        let offered = current().expanded();
        assert_eq!([&offered.rules[1]["BindType"], &offered.rules[1]["BindName"]], ["service", "${value.job}"]);
        assert_eq!(offered.rules[2]["BindName"], offered.policies[2]["Name"]);
        let items = verdicts(&offered, CopiedBy::ThisVersion).await.unwrap();
        let lost: Vec<_> = items.iter().filter(|it| matches!(it.verdict, Verdict::StaysBehind(_))).collect();
        assert!(lost.len() == 1 && format!("{lost:?}").contains("builtin/api-gateway"), "{lost:?}");
    }

    #[tokio::test]
    async fn consul_keeps_its_logins_and_the_binding_rules_that_konsul_lacks() {
        assert_eq!(return_to(&current(), |_| {}).await, json!([]));
        let deleted = ["jobs-${value.job}", "builtin/service", "builtin/dns"].map(|id| json!({ "delete": id }));
        assert_eq!(return_to(&current(), |konsul| konsul.rules.clear()).await, json!(deleted));
    }

    #[tokio::test]
    async fn consul_keeps_what_an_earlier_version_could_not_copy() {
        let earlier = |konsul: &mut Inventory| {
            konsul.policies.clear();
            konsul.rules.clear();
            konsul.tokens.remove(0);
        };
        assert_eq!(return_to(&current(), earlier).await, json!([]));
    }

    #[tokio::test]
    async fn a_logout_holds_and_a_new_login_becomes_a_plain_token() {
        let written = return_to(&current(), |konsul| konsul.tokens[1]["AccessorID"] = "new".into()).await;
        assert_eq!(written, json!([{ "delete": "login" }, "logout from ci", { "AccessorID": "new" }]));
    }

    #[tokio::test]
    async fn a_binding_rule_follows_the_changed_policy_of_its_template() {
        let written = return_to(&current(), |konsul| konsul.policies[2]["Rules"] = "fewer".into()).await;
        assert_eq!(written[0], json!({ "delete": "builtin/dns" }));
        assert_eq!(written[2], json!({ "AuthMethod": "ci", "BindType": "policy", "BindName": written[1]["Name"] }));
    }

    #[tokio::test]
    async fn a_rule_with_an_unknown_field_and_a_method_that_konsul_lacks_are_named_and_stay() {
        let mut consul = current();
        consul.rules[0]["Novel"] = 1.into();
        assert_eq!(return_to(&consul, |_| {}).await, json!([]));
        let named = return_to(&consul, |konsul| konsul.rules[0]["Description"] = "new".into()).await;
        assert_eq!(named, json!(["binding rule of ci"]));
        let refused = |konsul: &mut Inventory| {
            konsul.methods.clear();
            konsul.rules.clear();
        };
        assert_eq!(return_to(&consul, refused).await, json!(["method ci"]));
    }
}

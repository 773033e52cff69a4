//! Reduces a copy from Konsul to Consul to what has changed since the switch.
//!
//! Consul has not served clients since then, so its objects are the originals. An update replaces a whole object there, so a changed one
//! gets back the fields that Konsul does not have.

use super::{
    dns,
    dry_run::{ImporterVersion, predict_decisions},
    inventory::{AclInventory, DestinationState, index_by_accessor},
    mesh_rules,
    plan::{AclObject, ObjectType, binding_rule_key, item_name, plan},
    surplus::{ObjectToDelete, objects_to_delete},
    templates::{RenderedTemplate, TEMPLATES_FIELD, policy_name, rule_without_template, templated_rule},
};
use crate::{
    format::json::{array_field, select_fields, str_field, unknown_fields, without_empty_fields},
    import::transfer::{ImportDecision, MANAGEMENT_POLICY_ID, PlanItem},
};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The changes of Consul. The deletions come first.
pub(super) struct WriteBackPlan<'c> {
    pub(super) deletions: Vec<ObjectToDelete<'c>>,
    pub(super) writes: Vec<PlanItem<AclObject>>,
}

/// Plans the deletions and writes that bring Consul to the state of Konsul. An object that Konsul lacks is deleted only if the switch had
/// copied it.
pub(super) async fn plan_write_back(
    consul: &AclInventory,
    mut konsul: AclInventory,
    now_ms: u64,
) -> anyhow::Result<WriteBackPlan<'_>> {
    let version = ImporterVersion::detect(consul, &konsul);
    let offered =
        if version == ImporterVersion::Release040 { consul.clone() } else { consul.clone().with_plain_policies() };
    let predictions = predict_decisions(&offered, version).await?.into_iter();
    let uncopied = predictions.filter(|item| matches!(item.decision, ImportDecision::NotCopied(_)));
    let uncopied_item_names = &uncopied.map(|item| item.label).collect::<BTreeSet<String>>();

    // Konsul's objects get back the form that they have in Consul.
    dns::remove_role(&mut konsul);
    for policy in &mut konsul.policies {
        policy["Rules"] = mesh_rules::uncomment(str_field(policy, "Rules")).into();
    }
    konsul.binding_rules = WriteBackPlanner { consul, konsul: &konsul, uncopied_item_names }.binding_rules();

    let mut changes = WriteBackPlan { deletions: Vec::new(), writes: Vec::new() };
    for surplus in objects_to_delete(&konsul, consul) {
        let label = item_name(surplus.object_type, surplus.object);
        let method = &surplus.object["AuthMethod"];
        let was_copied = if surplus.object_type == ObjectType::BindingRule {
            let is_supported = offered
                .binding_rules
                .iter()
                .any(|rule| rule["ID"] == surplus.object["ID"] && version.supports_binding_rule(rule));
            let has_method = konsul.auth_methods.iter().any(|copy| copy["Name"] == *method);
            let method_label = format!("method {}", str_field(surplus.object, "AuthMethod"));
            is_supported && has_method && !uncopied_item_names.contains(&method_label)
        } else {
            !uncopied_item_names.contains(&label)
        };
        if !was_copied {
            continue;
        }
        if let Some(reason) = reason_to_keep(&surplus) {
            // One of the new rules of this method may be the same rule without that field.
            konsul.binding_rules.retain(|rule| rule["AuthMethod"] != *method);
            changes.writes.push(PlanItem::not_copied(label, reason));
        } else {
            changes.deletions.push(surplus);
        }
    }

    let destination = without_links_to_deleted_policies(consul, &changes.deletions);
    let items = plan(&konsul, &destination, now_ms).items;
    changes.writes.extend(WriteBackPlanner { consul, konsul: &konsul, uncopied_item_names }.changed_items(items));
    Ok(changes)
}

/// Returns Consul as the destination of a plan, with its tokens' links to the deleted policies removed. With those links, the anonymous
/// token would keep a policy that is about to be deleted.
fn without_links_to_deleted_policies(consul: &AclInventory, deletions: &[ObjectToDelete<'_>]) -> DestinationState {
    let deleted_policies = deletions.iter().filter(|deletion| deletion.object_type == ObjectType::Policy);
    let deleted_names: Vec<&Value> = deleted_policies.map(|deletion| &deletion.object["Name"]).collect();
    let AclInventory { settings, mut tokens, binding_rules, .. } = consul.clone();
    for token in &mut tokens {
        if let Some(Value::Array(links)) = token.get_mut("Policies") {
            links.retain(|link| !deleted_names.contains(&&link["Name"]));
        }
    }
    DestinationState { settings, tokens_by_accessor: index_by_accessor(tokens), binding_rules }
}

/// Returns why the absence of an object from Konsul does not prove that an operator has deleted it.
fn reason_to_keep(&ObjectToDelete { object_type, object, .. }: &ObjectToDelete<'_>) -> Option<String> {
    let unknown = unknown_fields(object, |name| object_type.knows_field(name) || name == TEMPLATES_FIELD).pop();
    match object_type {
        ObjectType::Token => None,
        // No prediction knows whether the servers could reach its issuer.
        ObjectType::AuthMethod => {
            Some("Konsul has refused or deleted it; Consul keeps it until you delete it there".to_owned())
        }
        ObjectType::Policy | ObjectType::Role => unknown.map(|field| {
            format!("it was renamed or deleted in Konsul, which lacks its field {field}; Consul keeps it")
        }),
        ObjectType::BindingRule => unknown.map(|field| {
            format!(
                "it was changed or deleted in Konsul, which lacks its field {field}; Consul keeps it, and gets no new \
                     rules for this method"
            )
        }),
    }
}

struct WriteBackPlanner<'w> {
    consul: &'w AclInventory,
    konsul: &'w AclInventory,
    /// The items of Consul that could not be copied.
    uncopied_item_names: &'w BTreeSet<String>,
}

impl WriteBackPlanner<'_> {
    /// Returns Konsul's binding rules, with the templates that they stand for.
    fn binding_rules(&self) -> Vec<Value> {
        self.konsul.binding_rules.iter().flat_map(|rule| self.rules_in_consul(rule)).collect()
    }

    /// Returns the binding rules that a rule of Konsul stands for in Consul: its templated form if the import has replaced a template, or
    /// else the rule itself.
    fn rules_in_consul(&self, rule: &Value) -> Vec<Value> {
        if rule["BindType"] == "policy" {
            return match self.template_of_policy(str_field(rule, "BindName")) {
                // A binding rule cannot limit a template to datacenters.
                Some(template) if array_field(&template.link, "Datacenters").is_empty() => {
                    vec![templated_rule(rule, template)]
                }
                Some(_) | None => vec![rule.clone()],
            };
        }
        let key = binding_rule_key(rule);
        let is_original =
            |other: &&Value| binding_rule_key(&rule_without_template(other, &self.consul.templates)) == key;
        let originals: Vec<Value> = self.consul.binding_rules.iter().filter(is_original).cloned().collect();
        if originals.is_empty() { vec![rule.clone()] } else { originals }
    }

    /// Completes each object with what only Consul has, and drops the writes that would change nothing, or would replace an object that the
    /// switch could not copy.
    fn changed_items(&self, items: Vec<PlanItem<AclObject>>) -> Vec<PlanItem<AclObject>> {
        let originals = self.consul_objects_by_name();
        let mut reduced = Vec::new();
        for PlanItem { label, mut decision } in items {
            if let ImportDecision::Copied(object) = &mut decision {
                let original = originals.get(&label).copied().unwrap_or(&Value::Null);
                let absent_templates = self.restore_fields(object, original);
                for template in absent_templates {
                    let reason = "Konsul lacks this templated policy; Consul keeps it";
                    reduced.push(PlanItem::not_copied(format!("{template} of {label}"), reason));
                }
                // The rules of a legacy token are not among the fields that are compared.
                let is_legacy = self.consul.legacy_rules_by_accessor.contains_key(str_field(original, "AccessorID"));
                let exists_in_consul = !original.is_null();
                if exists_in_consul && !is_legacy && is_same_object(object.object_type, &object.body, original) {
                    decision = ImportDecision::NotNeeded("it has not changed".to_owned());
                } else if exists_in_consul && self.uncopied_item_names.contains(&label) {
                    decision = ImportDecision::NotCopied("Consul keeps its own, which could not be copied".to_owned());
                }
            }
            reduced.push(PlanItem { label, decision });
        }
        reduced
    }

    /// Returns the objects of Consul by the names of their items.
    fn consul_objects_by_name(&self) -> BTreeMap<String, &Value> {
        let AclInventory { policies, roles, tokens, auth_methods, templates, .. } = self.consul;
        let policies = policies.iter().chain(templates.values().map(|template| &template.policy));
        let mut all: BTreeMap<_, _> = policies.map(|policy| (item_name(ObjectType::Policy, policy), policy)).collect();
        for (object_type, objects) in
            [(ObjectType::Role, roles), (ObjectType::AuthMethod, auth_methods), (ObjectType::Token, tokens)]
        {
            all.extend(objects.iter().map(|object| (item_name(object_type, object), object)));
        }
        all
    }

    fn policy_in_konsul(&self, name: &str) -> Option<&Value> {
        self.konsul.policies.iter().find(|policy| str_field(policy, "Name") == name)
    }

    /// Returns the template that a policy stands for, unless the policy was changed.
    fn template_of_policy(&self, name: &str) -> Option<&RenderedTemplate> {
        let template = self.consul.templates.get(name)?;
        is_same_object(ObjectType::Policy, self.policy_in_konsul(name)?, &template.policy).then_some(template)
    }

    /// Adds the templates and the unknown fields. Returns the templates whose policy was deleted, or not created by version 0.4.
    fn restore_fields(&self, object: &mut AclObject, original: &Value) -> Vec<String> {
        for (field_name, value) in original.as_object().into_iter().flatten() {
            if !object.object_type.knows_field(field_name) && field_name != TEMPLATES_FIELD {
                object.body[field_name] = value.clone();
            }
        }
        let is_absent = |link: &&Value| {
            let name = policy_name(link);
            !self.consul.templates.contains_key(&name) || self.policy_in_konsul(&name).is_none()
        };
        let mut links: Vec<Value> = array_field(original, TEMPLATES_FIELD).iter().filter(is_absent).cloned().collect();
        let absent_templates = links.iter().map(|link| str_field(link, "TemplateName").to_owned()).collect();
        // A link to a policy that stands for a template becomes a link to that template again.
        if let Some(Value::Array(policies)) = object.body.get_mut("Policies") {
            for policy in std::mem::take(policies) {
                match self.template_of_policy(str_field(&policy, "Name")) {
                    Some(template) => links.push(template.link.clone()),
                    None => policies.push(policy),
                }
            }
        }
        if !links.is_empty() {
            object.body[TEMPLATES_FIELD] = links.into();
        }
        absent_templates
    }
}

/// Compares two objects without the ids and the order of their links.
fn is_same_object(object_type: ObjectType, one: &Value, other: &Value) -> bool {
    comparable_form(object_type, one) == comparable_form(object_type, other)
}

/// Normalizes an object, so that equal objects of Consul and Konsul compare equal. Links become sorted names, and empty fields are dropped.
fn comparable_form(object_type: ObjectType, object: &Value) -> Option<Value> {
    let mut form = select_fields(object, object_type.copied_fields());
    for field_name in ["Policies", "Roles"] {
        let names: BTreeSet<&str> = array_field(object, field_name).iter().map(linked_name).collect();
        form[field_name] = names.into_iter().collect();
    }
    let templates: BTreeSet<String> = array_field(object, TEMPLATES_FIELD).iter().map(policy_name).collect();
    form[TEMPLATES_FIELD] = templates.into_iter().collect();
    for field_name in ["ServiceIdentities", "NodeIdentities"] {
        form[field_name] = array_field(object, field_name).iter().filter_map(without_empty_fields).collect();
    }
    // Only `global` counts, because Konsul omits the default locality.
    form["TokenLocality"] = (object["TokenLocality"] == "global").into();
    without_empty_fields(&form)
}

/// Identifies a linked policy or role in both systems. An operator can rename the management policy.
fn linked_name(link: &Value) -> &str {
    if link["ID"] == MANAGEMENT_POLICY_ID { MANAGEMENT_POLICY_ID } else { str_field(link, "Name") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::import::acl::inventory::{AclSettings, READ_ONLY_POLICY_ID};
    use serde_json::json;

    fn template_link() -> Value {
        json!({ "TemplateName": "builtin/service", "TemplateVariables": { "Name": "web" } })
    }

    /// Switches, lets `change` work in Konsul, and returns what `back` writes or names.
    fn write_back_after(change: impl FnOnce(&mut AclInventory)) -> Value {
        let consul = AclInventory {
            tokens: vec![json!({ "AccessorID": "t", "Novel": 1, TEMPLATES_FIELD: [template_link()] })],
            templates: [(policy_name(&template_link()), RenderedTemplate::new(&template_link(), "rules"))].into(),
            ..AclInventory::default()
        };
        let mut konsul = consul.clone().with_plain_policies();
        konsul.tokens[0] = select_fields(&konsul.tokens[0], &["AccessorID", "Policies"]);
        change(&mut konsul);
        let items = plan(
            &konsul,
            &DestinationState {
                tokens_by_accessor: index_by_accessor(consul.tokens.clone()),
                ..DestinationState::default()
            },
            0,
        )
        .items;
        let items = WriteBackPlanner { consul: &consul, konsul: &konsul, uncopied_item_names: &BTreeSet::new() }
            .changed_items(items);
        items.into_iter().filter_map(item_json).collect()
    }

    fn item_json(item: PlanItem<AclObject>) -> Option<Value> {
        match item.decision {
            ImportDecision::Copied(object) => without_empty_fields(&object.body),
            ImportDecision::NotCopied(_) => Some(item.label.into()),
            ImportDecision::NotNeeded(_) => None,
        }
    }

    #[test]
    fn only_changed_objects_are_written_and_keep_templates_and_unknown_fields() {
        assert_eq!(write_back_after(|_| {}), json!([]));
        let written = write_back_after(|konsul| konsul.tokens[0]["Description"] = "new".into());
        assert_eq!(written, json!([{ "Description": "new", "Novel": 1, TEMPLATES_FIELD: [template_link()] }]));
    }

    #[test]
    fn write_back_does_not_restore_a_permission_that_was_removed_or_changed_in_konsul() {
        assert_eq!(write_back_after(|konsul| konsul.tokens[0]["Policies"] = json!([])), json!([{ "Novel": 1 }]));
        let written = write_back_after(|konsul| konsul.policies[0]["Rules"] = "fewer".into());
        assert_eq!(written[0]["Rules"], "fewer");
        assert_eq!(written[1], json!({ "Novel": 1, "Policies": [{ "Name": written[0]["Name"] }] }));
    }

    #[test]
    fn an_uncopied_template_stays_in_consul_and_is_reported() {
        let named = write_back_after(|konsul| {
            konsul.policies.clear();
            konsul.tokens[0]["Policies"] = json!([]);
        });
        assert_eq!(named, json!(["builtin/service of token t"]));
    }

    /// A current Consul. Konsul can express all of its binding rules except for the last one.
    fn recent_consul_inventory() -> AclInventory {
        let dns = json!({ "TemplateName": "builtin/dns" });
        let claim = json!({ "name": "${value.job}" });
        let rule = |kind: &str, name: &str, variables: &Value| json!({ "ID": name, "AuthMethod": "ci", "BindType": kind, "BindName": name, "BindVars": variables });
        let read_only = json!({ "ID": READ_ONLY_POLICY_ID, "Name": "builtin/global-read-only",
            "Rules": "identity_prefix \"\" { policy = \"read\" }\nacl = \"read\"" });
        AclInventory {
            settings: AclSettings { is_consul: true, ..AclSettings::default() },
            policies: vec![read_only, json!({ "ID": "p", "Name": "team/a" })],
            tokens: vec![
                json!({ "AccessorID": "team", "Policies": [{ "Name": "team/a" }] }),
                json!({ "AccessorID": "login", "AuthMethod": "ci" }),
            ],
            auth_methods: vec![json!({ "Name": "ci", "Type": "jwt", "TokenLocality": "local" })],
            binding_rules: vec![
                rule("policy", "jobs-${value.job}", &Value::Null),
                rule("templated-policy", "builtin/service", &claim),
                rule("templated-policy", "builtin/dns", &Value::Null),
                rule("templated-policy", "builtin/api-gateway", &claim),
            ],
            templates: [(policy_name(&dns), RenderedTemplate::new(&dns, ""))].into(),
            ..AclInventory::default()
        }
    }

    /// Switches, lets `change` work in Konsul, and returns what `back` deletes, names and writes.
    async fn round_trip(consul: &AclInventory, change: impl FnOnce(&mut AclInventory)) -> Value {
        let mut konsul = recent_consul_inventory().with_plain_policies();
        konsul.binding_rules.pop();
        konsul.auth_methods[0]["TokenLocality"].take();
        change(&mut konsul);
        let WriteBackPlan { deletions, writes } = plan_write_back(consul, konsul, 0).await.unwrap();
        let deleted = deletions.iter().map(|it| json!({ "delete": it.object[it.kind.identifying_field] }));
        deleted.chain(writes.into_iter().filter_map(item_json)).collect()
    }

    #[tokio::test]
    async fn a_templated_binding_rule_is_not_copied_only_if_it_uses_claims_and_maps_to_no_identity() {
        let offered = recent_consul_inventory().with_plain_policies();
        assert_eq!(
            [&offered.binding_rules[1]["BindType"], &offered.binding_rules[1]["BindName"]],
            ["service", "${value.job}"]
        );
        assert_eq!(offered.binding_rules[2]["BindName"], offered.policies[2]["Name"]);
        let items = predict_decisions(&offered, ImporterVersion::Current).await.unwrap();
        let lost: Vec<_> = items.iter().filter(|it| matches!(it.decision, ImportDecision::NotCopied(_))).collect();
        assert!(lost.len() == 1 && format!("{lost:?}").contains("builtin/api-gateway"), "{lost:?}");
    }

    #[tokio::test]
    async fn write_back_keeps_consuls_logins_and_the_binding_rules_that_konsul_lacks() {
        assert_eq!(round_trip(&recent_consul_inventory(), |_| {}).await, json!([]));
        let deleted = ["jobs-${value.job}", "builtin/service", "builtin/dns"].map(|id| json!({ "delete": id }));
        assert_eq!(round_trip(&recent_consul_inventory(), |konsul| konsul.binding_rules.clear()).await, json!(deleted));
    }

    #[tokio::test]
    async fn write_back_keeps_the_consul_objects_that_an_earlier_version_could_not_copy() {
        let earlier = |konsul: &mut AclInventory| {
            konsul.policies.clear();
            konsul.binding_rules.clear();
            konsul.tokens.remove(0);
        };
        assert_eq!(round_trip(&recent_consul_inventory(), earlier).await, json!([]));
    }

    #[tokio::test]
    async fn write_back_preserves_a_logout_and_turns_a_new_login_into_a_plain_token() {
        let written =
            round_trip(&recent_consul_inventory(), |konsul| konsul.tokens[1]["AccessorID"] = "new".into()).await;
        assert_eq!(written, json!([{ "delete": "login" }, "logout from ci", { "AccessorID": "new" }]));
    }

    #[tokio::test]
    async fn write_back_binds_a_templated_rule_to_a_plain_policy_if_that_policy_changed_in_konsul() {
        let written =
            round_trip(&recent_consul_inventory(), |konsul| konsul.policies[2]["Rules"] = "fewer".into()).await;
        assert_eq!(written[0], json!({ "delete": "builtin/dns" }));
        assert_eq!(written[2], json!({ "AuthMethod": "ci", "BindType": "policy", "BindName": written[1]["Name"] }));
    }

    #[tokio::test]
    async fn unsupported_binding_rules_and_auth_methods_are_kept_and_reported() {
        let mut consul = recent_consul_inventory();
        consul.binding_rules[0]["Novel"] = 1.into();
        assert_eq!(round_trip(&consul, |_| {}).await, json!([]));
        let named = round_trip(&consul, |konsul| konsul.binding_rules[0]["Description"] = "new".into()).await;
        assert_eq!(named, json!(["binding rule of ci"]));
        let refused = |konsul: &mut AclInventory| {
            konsul.auth_methods.clear();
            konsul.binding_rules.clear();
        };
        assert_eq!(round_trip(&consul, refused).await, json!(["method ci"]));
    }
}

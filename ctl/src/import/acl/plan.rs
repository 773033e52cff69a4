//! Gives each object and each setting of access control a verdict.
//!
//! A token is imported with all of its rules or not at all, because a missing rule may be one that denies.

use super::{
    inventory::{AclInventory, AclSettings, DestinationState, HIDDEN_SECRET},
    templates::{TEMPLATE_LINK_FIELDS, TEMPLATE_POLICY_PREFIX, TEMPLATES_FIELD},
};
use crate::{
    acl::{ANONYMOUS_POLICY, ANONYMOUS_TOKEN_ID},
    format::json::{array_field, select_fields, str_field, unknown_fields, without_empty_fields},
    import::transfer::{ImportDecision, MANAGEMENT_POLICY_ID, PlanItem},
};
use konsul_api::time::parse_rfc3339;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Fields that describe the stored row, and the rules of a legacy token, which become a policy.
const METADATA_FIELDS: [&str; 7] = ["ID", "Hash", "CreateIndex", "ModifyIndex", "CreateTime", "Legacy", "Rules"];
/// The fields of a token that cannot be changed after its creation.
const CREDENTIAL_FIELDS: [&str; 4] = ["AccessorID", "SecretID", "ExpirationTime", "AuthMethod"];
/// The lists by which tokens and roles have permissions, with the fields of their elements.
const GRANT_FIELDS: [(&str, &[&str]); 5] = [
    ("Policies", &["ID", "Name"]),
    ("Roles", &["ID", "Name"]),
    ("ServiceIdentities", &["ServiceName", "Datacenters"]),
    ("NodeIdentities", &["NodeName", "Datacenter"]),
    (TEMPLATES_FIELD, &TEMPLATE_LINK_FIELDS),
];
/// The kinds of rules that have names. In a legacy token, each such name is a prefix.
pub(super) const NAMED_RULE_KINDS: [&str; 7] = ["agent", "event", "key", "node", "query", "service", "session"];
const LEGACY_UNNAMED_RULE_KINDS: [&str; 2] = ["keyring", "operator"];

/// The kind of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ObjectType {
    Policy,
    Role,
    Token,
    AuthMethod,
    BindingRule,
}

impl ObjectType {
    /// Returns whether this version knows the meaning of a field.
    pub(super) fn knows_field(self, field_name: &str) -> bool {
        [self.copied_fields(), &METADATA_FIELDS, &CREDENTIAL_FIELDS].iter().any(|list| list.contains(&field_name))
    }

    /// Returns the fields that are copied.
    pub(super) fn copied_fields(self) -> &'static [&'static str] {
        match self {
            Self::Policy => &["Name", "Description", "Rules", "Datacenters"],
            Self::Role => &["Name", "Description", "Policies", "ServiceIdentities", "NodeIdentities"],
            Self::Token => &["Description", "Policies", "Roles", "ServiceIdentities", "NodeIdentities", "Local"],
            Self::AuthMethod => {
                &["Name", "Type", "DisplayName", "Description", "MaxTokenTTL", "TokenLocality", "Config"]
            }
            Self::BindingRule => &["Description", "AuthMethod", "Selector", "BindType", "BindName", "BindVars"],
        }
    }
}

/// Returns the name of an object in verdicts.
pub(super) fn item_name(object_type: ObjectType, object: &Value) -> String {
    match object_type {
        ObjectType::Policy => format!("policy {}", str_field(object, "Name")),
        ObjectType::Role => format!("role {}", str_field(object, "Name")),
        ObjectType::Token => format!("token {}", str_field(object, "AccessorID")),
        ObjectType::AuthMethod => format!("method {}", str_field(object, "Name")),
        ObjectType::BindingRule => format!("binding rule of {}", str_field(object, "AuthMethod")),
    }
}

/// Returns the id that the object keeps in Konsul. The policies that stand for something else in Consul have none.
pub(super) fn kept_id(object: &Value) -> Option<&str> {
    Some(str_field(object, "ID")).filter(|id| !id.is_empty() && !id.starts_with(TEMPLATE_POLICY_PREFIX))
}

/// Identifies a binding rule in both clusters. Consul assigns its own ids.
pub(super) fn binding_rule_key(rule: &Value) -> String {
    json!(without_empty_fields(&select_fields(rule, ObjectType::BindingRule.copied_fields()))).to_string()
}

/// An object in the form in which it is written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AclObject {
    pub(super) object_type: ObjectType,
    pub(super) body: Value,
    /// The accessor of a token that the destination already has.
    pub(super) replaced_accessor: Option<String>,
    /// The id of a policy, a role or a binding rule in the source. Tools such as Terraform find the object by it.
    pub(super) source_id: Option<String>,
    /// The items that have to come along, too. Otherwise this one would grant other permissions than before.
    pub(super) dependencies: Vec<String>,
}

/// The verdicts, each after those that it needs.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) items: Vec<PlanItem<AclObject>>,
    pub(super) notes: Vec<String>,
}

struct Planner<'p> {
    source: &'p AclInventory,
    destination: &'p DestinationState,
    plan: Plan,
}

pub(super) fn plan(source: &AclInventory, destination: &DestinationState, now_ms: u64) -> Plan {
    let mut planner = Planner { source, destination, plan: Plan::default() };
    for policy in &source.policies {
        let what = item_name(ObjectType::Policy, policy);
        if str_field(policy, "ID") == MANAGEMENT_POLICY_ID {
            planner.add(what, ImportDecision::NotNeeded("every cluster has it".to_owned()));
        } else {
            planner.add_copy(what, policy, planner.convert(ObjectType::Policy, policy));
        }
    }
    for role in &source.roles {
        planner.add_copy(item_name(ObjectType::Role, role), role, planner.convert(ObjectType::Role, role));
    }
    for method in &source.auth_methods {
        planner.add_auth_method(method);
    }
    for token in &source.tokens {
        planner.add_token(token, now_ms);
    }
    for rule in &source.binding_rules {
        planner.add_binding_rule(rule);
    }
    planner.add_settings();
    planner.plan
}

/// Offers each object that comes along to `refusal`, which returns the reason if the destination refuses it. Returns the final verdicts.
pub(super) async fn resolve_decisions(
    mut items: Vec<PlanItem<AclObject>>,
    refusal: impl AsyncFn(&AclObject) -> anyhow::Result<Option<String>>,
) -> anyhow::Result<Vec<PlanItem<AclObject>>> {
    let mut missing = BTreeSet::new();
    for item in &mut items {
        if let ImportDecision::Copied(object) = &item.decision {
            // Not left to the destination, which may have another object with the name of the missing one.
            let why = match object.dependencies.iter().find(|needed| missing.contains(*needed)) {
                Some(needed) => Some(format!("it needs the {needed}")),
                None => refusal(object).await?,
            };
            if let Some(why) = why {
                item.decision = ImportDecision::NotCopied(why);
            }
        }
        if matches!(item.decision, ImportDecision::NotCopied(_)) {
            missing.insert(item.label.clone());
        }
    }
    Ok(items)
}

impl Planner<'_> {
    fn add(&mut self, label: String, decision: ImportDecision<AclObject>) {
        self.plan.items.push(PlanItem { label, decision });
    }

    /// Adds an object to copy, and reports each of its unknown fields as not copied. If one of its grants has an unknown field, the whole
    /// object stays behind.
    fn add_copy(&mut self, what: String, original: &Value, object: AclObject) {
        for (list, known) in GRANT_FIELDS {
            let mut unknown = array_field(original, list)
                .iter()
                .flat_map(|grant| unknown_fields(grant, |name| known.contains(&name)));
            if let Some(field) = unknown.next() {
                let why = format!("Konsul does not support {field} in {list}, which may limit the permissions");
                return self.add(what, ImportDecision::NotCopied(why));
            }
        }
        for field in unknown_fields(original, |name| object.object_type.knows_field(name)) {
            self.plan.items.push(PlanItem::not_copied(format!("{field} of {what}"), "Konsul does not support it"));
        }
        self.add(what, ImportDecision::Copied(object));
    }

    /// Converts an object so that it means the same in the destination.
    fn convert(&self, object_type: ObjectType, original: &Value) -> AclObject {
        let mut body = select_fields(original, object_type.copied_fields());
        let mut dependencies = Vec::new();
        for (field_name, word) in [("Policies", "policy"), ("Roles", "role")] {
            for link in body.get_mut(field_name).and_then(Value::as_array_mut).into_iter().flatten() {
                dependencies.push(format!("{word} {}", str_field(link, "Name")));
                // Links go by name, because the destination may have other ids. The management policy has a fixed id, but can be renamed.
                let key = if str_field(link, "ID") == MANAGEMENT_POLICY_ID { "ID" } else { "Name" };
                *link = select_fields(link, &[key]);
            }
        }
        self.map_datacenters(&mut body);
        for identity in body.get_mut("ServiceIdentities").and_then(Value::as_array_mut).into_iter().flatten() {
            self.map_datacenters(identity);
        }
        if let Some(Value::Array(identities)) = body.get_mut("NodeIdentities") {
            *identities = self.translate_node_identities(identities);
        }
        let source_id = kept_id(original).map(str::to_owned);
        AclObject { object_type, body, replaced_accessor: None, source_id, dependencies }
    }

    /// A node identity has only one datacenter, so it is repeated for each name that replaces that.
    fn translate_node_identities(&self, identities: &[Value]) -> Vec<Value> {
        let mut translated = Vec::new();
        for identity in identities {
            for datacenter in self.translate_datacenter(str_field(identity, "Datacenter")) {
                translated.push(json!({ "NodeName": identity["NodeName"], "Datacenter": datacenter }));
            }
        }
        translated
    }

    fn map_datacenters(&self, limited: &mut Value) {
        if let Some(Value::Array(names)) = limited.get_mut("Datacenters") {
            let each = names.iter().filter_map(Value::as_str).flat_map(|name| self.translate_datacenter(name));
            *names = each.map(Value::from).collect();
        }
    }

    /// Returns the names that replace a datacenter, so that a rule applies in the destination exactly if it applied in the source.
    fn translate_datacenter(&self, name: &str) -> Vec<String> {
        let there = &self.source.settings.datacenter;
        let here = &self.destination.settings.datacenter;
        // Only Konsul ignores the case.
        let names_source = name == there || (!self.source.settings.is_consul && name.eq_ignore_ascii_case(there));
        if names_source && name == here {
            vec![here.clone()]
        } else if names_source {
            // Both, because the operator may still give this cluster the name of the source.
            vec![name.to_owned(), here.clone()]
        } else if name.eq_ignore_ascii_case(here) || name.eq_ignore_ascii_case(there) {
            // The rule did not apply in the source, but could here. The name is changed, not removed: an empty list means all datacenters.
            vec![format!("other-{name}")]
        } else {
            vec![name.to_owned()]
        }
    }

    /// Plans the copy of a token, and of a policy for its legacy rules. A token that the destination has is replaced, and a new one gets
    /// the original credentials.
    fn add_token(&mut self, token: &Value, now_ms: u64) {
        let accessor = str_field(token, "AccessorID");
        let what = item_name(ObjectType::Token, token);
        let exists_in_destination = accessor == ANONYMOUS_TOKEN_ID || self.destination.token(accessor).is_some();
        if parse_rfc3339(str_field(token, "ExpirationTime")).is_some_and(|end_ms| end_ms <= now_ms) {
            return self.add(what, ImportDecision::NotNeeded("it has expired".to_owned()));
        }
        if !exists_in_destination && str_field(token, "SecretID") == HIDDEN_SECRET {
            let why = "the other cluster does not reveal its secret; give its client a new token";
            return self.add(what, ImportDecision::NotCopied(why.to_owned()));
        }
        let mut object = self.convert(ObjectType::Token, token);
        if let Some(translation) = self.source.legacy_rules_by_accessor.get(accessor) {
            let name = format!("legacy-{accessor}");
            self.add(format!("policy {name}"), policy_for_legacy_token(&name, str_field(token, "Rules"), translation));
            object.dependencies.push(format!("policy {name}"));
            object.body["Policies"] = json!([{ "Name": name }]);
        }
        if accessor == ANONYMOUS_TOKEN_ID {
            self.keep_anonymous_policies(&mut object.body);
        }
        if exists_in_destination {
            object.replaced_accessor = Some(accessor.to_owned());
        } else {
            for field_name in CREDENTIAL_FIELDS.into_iter().filter(|field_name| !token[field_name].is_null()) {
                object.body[field_name] = token[field_name].clone();
            }
        }
        self.convert_login_token(token, &mut object.body);
        self.add_copy(what, token, object);
    }

    /// Turns the token of a login into a plain token with the same expiry, if the destination is Consul and lacks that login. Consul
    /// accepts an auth method only from a login. The plan reports this once for each method.
    fn convert_login_token(&mut self, token: &Value, body: &mut Value) {
        let method = str_field(token, "AuthMethod");
        let has_login = self
            .destination
            .token(str_field(token, "AccessorID"))
            .is_some_and(|existing| existing["AuthMethod"] == method);
        let is_from_login = !method.is_empty();
        let needs_conversion = is_from_login && self.destination.settings.is_consul && !has_login;
        if !needs_conversion {
            return;
        }
        body["AuthMethod"] = "".into();
        let what = format!("logout from {method}");
        if !self.plan.items.iter().any(|item| item.label == what) {
            let why =
                "logins that began in Konsul become plain tokens in Consul; they work until they expire or are deleted";
            self.plan.items.push(PlanItem::not_copied(what, why));
        }
    }

    /// Adds to the copied anonymous token the policies that the destination has given to its own one, because Konsul's DNS depends on them.
    /// In Consul, DNS usually has a token from the agent's configuration instead.
    fn keep_anonymous_policies(&mut self, anonymous: &mut Value) {
        let has_name = |objects: &[Value], name: &str| objects.iter().any(|object| str_field(object, "Name") == name);
        let mut links = array_field(anonymous, "Policies").to_vec();
        let existing_links = match self.destination.token(ANONYMOUS_TOKEN_ID) {
            Some(existing) => array_field(existing, "Policies"),
            None => &[],
        };
        for name in existing_links.iter().map(|link| str_field(link, "Name")) {
            let belongs_to_destination = name == ANONYMOUS_POLICY || !has_name(&self.source.policies, name);
            if belongs_to_destination && !has_name(&links, name) {
                links.push(json!({ "Name": name }));
                self.plan.notes.push(format!("clients without a token, such as DNS, also keep the policy {name}"));
            }
        }
        anonymous["Policies"] = links.into();
    }

    /// Adds an auth method. A login skips a role or policy that does not exist, so the method needs all that its rules can bind.
    fn add_auth_method(&mut self, method: &Value) {
        let name = str_field(method, "Name");
        let mut object = self.convert(ObjectType::AuthMethod, method);
        for rule in self.source.binding_rules.iter().filter(|rule| str_field(rule, "AuthMethod") == name) {
            let (object_type, all) = match str_field(rule, "BindType") {
                "role" => (ObjectType::Role, &self.source.roles),
                "policy" => (ObjectType::Policy, &self.source.policies),
                _identity => continue,
            };
            for bindable in all {
                if can_bind(str_field(rule, "BindName"), str_field(bindable, "Name")) {
                    object.dependencies.push(item_name(object_type, bindable));
                }
            }
        }
        self.add_copy(item_name(ObjectType::AuthMethod, method), method, object);
    }

    fn add_binding_rule(&mut self, rule: &Value) {
        let method = str_field(rule, "AuthMethod");
        let what = item_name(ObjectType::BindingRule, rule);
        let mut object = self.convert(ObjectType::BindingRule, rule);
        if self.destination.binding_rules.iter().any(|existing| self.is_copy_of_rule(existing, rule)) {
            return self.add(what, ImportDecision::NotNeeded("this cluster already has it".to_owned()));
        }
        object.dependencies.push(format!("method {method}"));
        self.add_copy(what, rule, object);
    }

    fn is_copy_of_rule(&self, existing: &Value, rule: &Value) -> bool {
        if binding_rule_key(existing) != binding_rule_key(rule) {
            return false;
        }
        // Several rules may differ only in their ids.
        let is_copy_of_other_rule =
            existing["ID"] != rule["ID"] && self.source.binding_rules.iter().any(|other| other["ID"] == existing["ID"]);
        !is_copy_of_other_rule
    }

    fn add_settings(&mut self) {
        let there = &self.source.settings;
        let here = &self.destination.settings;
        self.plan.items.extend(compare_default_policy(there, here));
        self.plan.items.extend(compare_key_list_policy(there, here));
        if let Some(accessor) = &self.source.default_token_accessor {
            let why = format!(
                "the other agent uses the token {accessor} for DNS and for clients without a token; here they have \
                 only the permissions of the anonymous token. Give that token to the clients that need more, or set \
                 http.default_token_file"
            );
            self.plan.items.push(PlanItem::not_copied("default token", why));
        }
        if there.datacenter != here.datacenter {
            self.plan.notes.push(format!(
                "the other cluster is the datacenter {} and this one is {}; permissions that were limited to the \
                 first now apply in both",
                there.datacenter, here.datacenter
            ));
        }
    }
}

/// Returns whether the `BindName` of a rule, which may contain variables, can become this name.
fn can_bind(bind_name: &str, name: &str) -> bool {
    match bind_name.split_once("${") {
        Some((fixed_start, _)) => name.starts_with(fixed_start),
        None => name == bind_name,
    }
}

fn compare_default_policy(there: &AclSettings, here: &AclSettings) -> Option<PlanItem<AclObject>> {
    match (there.allows_by_default, here.allows_by_default) {
        (true, false) => Some(PlanItem::not_copied(
            "default policy allow",
            "this cluster refuses what no rule allows. Before you enforce access control, add the rules that \
             `konsulctl acl refusals --as-policy` prints",
        )),
        (false, true) => Some(PlanItem::not_copied(
            "default policy deny",
            "this cluster allows what no rule denies. Set acl.default_policy = \"deny\" in Consul's configuration",
        )),
        (true, true) | (false, false) => None,
    }
}

fn compare_key_list_policy(there: &AclSettings, here: &AclSettings) -> Option<PlanItem<AclObject>> {
    let wanted = there.has_key_list_policy;
    if wanted == here.has_key_list_policy {
        return None;
    }
    let step = if here.is_consul {
        format!("Set acl.enable_key_list_policy = {wanted} in Consul's configuration")
    } else {
        format!("Add --key-list={wanted} to `konsulctl acl enable`")
    };
    let level = if here.has_key_list_policy { "list" } else { "read" };
    let why = format!("a list of keys needs the level {level} here. {step}");
    Some(PlanItem::not_copied(format!("enable_key_list_policy = {wanted}"), why))
}

/// Returns the policy for the rules of a legacy token.
///
/// Consul's translation only appends `_prefix` to the kinds in lower case. So it would give an effect to rules that a legacy token ignores
/// (`acl`, `key_prefix`), and would narrow `KEY "a"` to one key.
fn policy_for_legacy_token(
    name: &str,
    original: &str,
    translation: &Result<String, String>,
) -> ImportDecision<AclObject> {
    let rules = match translation {
        Ok(rules) => rules,
        Err(why) => {
            return ImportDecision::NotCopied(format!("the other cluster cannot translate the legacy rules: {why}"));
        }
    };
    if let Some(kind) = mistranslated_rule_kind(original, rules) {
        return ImportDecision::NotCopied(format!(
            "a rule `{kind}` means something else in a policy than in a legacy token; give the token a policy in the \
             other cluster, and import again"
        ));
    }
    let body = json!({ "Name": name, "Description": "The rules of a legacy token", "Rules": rules });
    ImportDecision::Copied(AclObject {
        object_type: ObjectType::Policy,
        body,
        replaced_accessor: None,
        source_id: None,
        dependencies: Vec::new(),
    })
}

/// Returns the kind of a rule whose meaning the translation has changed.
fn mistranslated_rule_kind(original: &str, translated: &str) -> Option<String> {
    let original = original.to_ascii_lowercase();
    // A legacy token ignores the `_prefix` kinds.
    let mut prefix_kinds = NAMED_RULE_KINDS.iter().map(|kind| format!("{kind}_prefix"));
    if let Some(ignored) = prefix_kinds.find(|kind| original.contains(kind)) {
        return Some(ignored);
    }
    // In the translation, each rule begins a line, and its kind is the first word.
    let rule_lines =
        translated.lines().filter(|line| line.starts_with(|first: char| first.is_alphabetic() || first == '"'));
    let mut kinds = rule_lines.filter_map(|line| line.split([' ', '"']).find(|word| !word.is_empty()));
    kinds.find(|kind| !is_faithful_translation(kind)).map(str::to_owned)
}

fn is_faithful_translation(kind: &str) -> bool {
    match kind.strip_suffix("_prefix") {
        Some(kind) => NAMED_RULE_KINDS.contains(&kind),
        None => LEGACY_UNNAMED_RULE_KINDS.contains(&kind),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn consul_settings(datacenter: &str) -> AclSettings {
        AclSettings { datacenter: datacenter.to_owned(), is_consul: true, ..AclSettings::default() }
    }

    fn konsul_destination() -> DestinationState {
        DestinationState {
            settings: AclSettings { is_consul: false, ..consul_settings("dc1") },
            ..DestinationState::default()
        }
    }

    fn planned_object<'p>(plan: &'p Plan, what: &str) -> &'p AclObject {
        match plan.items.iter().find(|item| item.label == what) {
            Some(PlanItem { decision: ImportDecision::Copied(object), .. }) => object,
            other => panic!("{what} does not come along: {other:?}"),
        }
    }

    fn not_copied_names(plan: &Plan) -> Vec<&str> {
        let left = plan.items.iter().filter(|item| matches!(item.decision, ImportDecision::NotCopied(_)));
        left.map(|item| item.label.as_str()).collect()
    }

    #[test]
    fn a_datacenter_scoped_policy_applies_exactly_if_it_did_in_the_source() {
        for (there, limit, expected) in [
            ("dc1", json!(["dc1", "dc2"]), json!(["dc1", "dc2"])),
            ("eu1", json!([]), json!([])),
            ("eu1", json!(["eu1"]), json!(["eu1", "dc1"])),
            ("eu1", json!(["us1"]), json!(["us1"])),
            ("eu1", json!(["dc1"]), json!(["other-dc1"])),
            ("eu1", json!(["EU1"]), json!(["other-EU1"])),
        ] {
            let policies = vec![json!({ "Name": "p", "Datacenters": limit })];
            let source = AclInventory { settings: consul_settings(there), policies, ..AclInventory::default() };
            assert_eq!(
                planned_object(&plan(&source, &konsul_destination(), 0), "policy p").body["Datacenters"],
                expected,
                "{limit}"
            );
        }
    }

    #[test]
    fn hidden_and_expired_tokens_are_skipped_and_unknown_fields_are_reported() {
        let tokens = vec![
            json!({ "AccessorID": "expired", "ExpirationTime": "2020-01-01T00:00:00.123456789Z" }),
            json!({ "AccessorID": "login", "AuthMethod": "ci", "SecretID": "s", "ExpirationTime": "2030-01-01T00:00:00Z" }),
            json!({ "AccessorID": "hidden", "SecretID": HIDDEN_SECRET }),
            json!({ "AccessorID": "known", "SecretID": HIDDEN_SECRET, "Namespace": "default", "TemplatedPolicies": [{}] }),
            json!({ "AccessorID": "limited", "NodeIdentities": [{ "NodeName": "n1", "Novel": 1 }] }),
        ];
        let source = AclInventory { settings: consul_settings("dc1"), tokens, ..AclInventory::default() };
        let here = DestinationState {
            tokens_by_accessor: [("known".to_owned(), json!({ "AccessorID": "known" }))].into(),
            ..konsul_destination()
        };
        let plan = plan(&source, &here, 1_700_000_000_000);
        assert_eq!(plan.items[0].decision, ImportDecision::NotNeeded("it has expired".to_owned()));
        assert_eq!(not_copied_names(&plan), ["token hidden", "TemplatedPolicies of token known", "token limited"]);
        assert_eq!(planned_object(&plan, "token login").body, source.tokens[1]);
        assert_eq!(planned_object(&plan, "token known").replaced_accessor.as_deref(), Some("known"));
    }

    #[test]
    fn an_auth_method_depends_on_each_role_and_policy_that_its_binding_rules_can_grant() {
        let rule = |name: &str| json!({ "AuthMethod": "ci", "BindType": "role", "BindName": name });
        let source = AclInventory {
            roles: ["base", "based", "team-a"].map(|name| json!({ "Name": name })).into(),
            auth_methods: vec![json!({ "Name": "ci" })],
            binding_rules: vec![
                rule("base"),
                rule("team-${value.team}"),
                json!({ "AuthMethod": "ci", "BindType": "policy", "BindName": "a/b" }),
            ],
            policies: vec![json!({ "Name": "a/b" })],
            ..AclInventory::default()
        };
        assert_eq!(
            planned_object(&plan(&source, &konsul_destination(), 0), "method ci").dependencies,
            ["role base", "role team-a", "policy a/b"]
        );
    }

    #[test]
    fn a_different_default_policy_is_reported() {
        let allowing = AclSettings { allows_by_default: true, ..consul_settings("dc1") };
        let source = AclInventory { settings: allowing.clone(), ..AclInventory::default() };
        assert_eq!(not_copied_names(&plan(&source, &konsul_destination(), 0)), ["default policy allow"]);
        let here = DestinationState { settings: allowing, ..DestinationState::default() };
        assert!(not_copied_names(&plan(&source, &here, 0)).is_empty());
        assert_eq!(not_copied_names(&plan(&AclInventory::default(), &here, 0)), ["default policy deny"]);
    }
}

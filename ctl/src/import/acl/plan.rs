//! Gives each object and each setting of access control a verdict.
//!
//! A token is imported with all of its rules or not at all, because a missing rule may be one that denies.

use super::{
    inventory::{Destination, HIDDEN, Inventory, Settings},
    templates::{LINK_FIELDS, TEMPLATED},
};
use crate::{
    acl::{ANONYMOUS, ANONYMOUS_POLICY},
    import::transfer::{Item, MANAGEMENT_POLICY, Verdict},
    json::{elements, essence, only, text, unknown_fields},
};
use konsul_api::time::parse_rfc3339;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Fields that describe the stored row, and the rules of a legacy token, which become a policy.
const BOOKKEEPING: [&str; 7] = ["ID", "Hash", "CreateIndex", "ModifyIndex", "CreateTime", "Legacy", "Rules"];
/// The fields of a token that cannot be changed after its creation.
const CREDENTIALS: [&str; 4] = ["AccessorID", "SecretID", "ExpirationTime", "AuthMethod"];
/// The lists by which tokens and roles have permissions, with the fields of their elements.
const GRANT_FIELDS: [(&str, &[&str]); 5] = [
    ("Policies", &["ID", "Name"]),
    ("Roles", &["ID", "Name"]),
    ("ServiceIdentities", &["ServiceName", "Datacenters"]),
    ("NodeIdentities", &["NodeName", "Datacenter"]),
    (TEMPLATED, &LINK_FIELDS),
];
/// The kinds of rules that have names. In a legacy token, each such name is a prefix.
pub(super) const NAMED_KINDS: [&str; 7] = ["agent", "event", "key", "node", "query", "service", "session"];
const LEGACY_UNNAMED: [&str; 2] = ["keyring", "operator"];

/// The kind of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Noun {
    Policy,
    Role,
    Token,
    Method,
    Rule,
}

impl Noun {
    /// Returns whether this version knows the meaning of a field.
    pub(super) fn knows(self, member: &str) -> bool {
        [self.members(), &BOOKKEEPING, &CREDENTIALS].iter().any(|list| list.contains(&member))
    }

    /// Returns the fields that are copied.
    pub(super) fn members(self) -> &'static [&'static str] {
        match self {
            Self::Policy => &["Name", "Description", "Rules", "Datacenters"],
            Self::Role => &["Name", "Description", "Policies", "ServiceIdentities", "NodeIdentities"],
            Self::Token => &["Description", "Policies", "Roles", "ServiceIdentities", "NodeIdentities", "Local"],
            Self::Method => &["Name", "Type", "DisplayName", "Description", "MaxTokenTTL", "TokenLocality", "Config"],
            Self::Rule => &["Description", "AuthMethod", "Selector", "BindType", "BindName", "BindVars"],
        }
    }
}

/// Returns the name of an object in verdicts.
pub(super) fn item_name(noun: Noun, object: &Value) -> String {
    match noun {
        Noun::Policy => format!("policy {}", text(object, "Name")),
        Noun::Role => format!("role {}", text(object, "Name")),
        Noun::Token => format!("token {}", text(object, "AccessorID")),
        Noun::Method => format!("method {}", text(object, "Name")),
        Noun::Rule => format!("binding rule of {}", text(object, "AuthMethod")),
    }
}

/// Identifies a binding rule in both clusters, each of which assigns its own ids.
pub(super) fn rule_meaning(rule: &Value) -> String {
    json!(essence(&only(rule, Noun::Rule.members()))).to_string()
}

/// An object in the form in which it is written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Object {
    pub(super) noun: Noun,
    pub(super) body: Value,
    /// The accessor of a token that the destination already has.
    pub(super) replaces: Option<String>,
    /// The items that have to come along, too. Otherwise this one would grant other permissions than before.
    pub(super) needs: Vec<String>,
}

/// The verdicts, each after those that it needs.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) items: Vec<Item<Object>>,
    pub(super) notes: Vec<String>,
}

struct Planner<'p> {
    source: &'p Inventory,
    destination: &'p Destination,
    plan: Plan,
}

pub(super) fn plan(source: &Inventory, destination: &Destination, now_ms: u64) -> Plan {
    let mut planner = Planner { source, destination, plan: Plan::default() };
    for policy in &source.policies {
        let what = item_name(Noun::Policy, policy);
        if text(policy, "ID") == MANAGEMENT_POLICY {
            planner.add(what, Verdict::NotNeeded("every cluster has it".to_owned()));
        } else {
            planner.copy(what, policy, planner.object(Noun::Policy, policy));
        }
    }
    for role in &source.roles {
        planner.copy(item_name(Noun::Role, role), role, planner.object(Noun::Role, role));
    }
    for method in &source.methods {
        planner.method(method);
    }
    for token in &source.tokens {
        planner.token(token, now_ms);
    }
    for rule in &source.rules {
        planner.rule(rule);
    }
    planner.settings();
    planner.plan
}

/// Offers each object that comes along to `refusal`, which returns the reason if the destination refuses it. Returns the final verdicts.
pub(super) async fn settle(
    mut items: Vec<Item<Object>>,
    refusal: impl AsyncFn(&Object) -> anyhow::Result<Option<String>>,
) -> anyhow::Result<Vec<Item<Object>>> {
    let mut missing = BTreeSet::new();
    for item in &mut items {
        if let Verdict::ComesAlong(object) = &item.verdict {
            // Not left to the destination, which may have another object with the name of the missing one.
            let why = match object.needs.iter().find(|needed| missing.contains(*needed)) {
                Some(needed) => Some(format!("it needs the {needed}")),
                None => refusal(object).await?,
            };
            if let Some(why) = why {
                item.verdict = Verdict::StaysBehind(why);
            }
        }
        if matches!(item.verdict, Verdict::StaysBehind(_)) {
            missing.insert(item.what.clone());
        }
    }
    Ok(items)
}

impl Planner<'_> {
    fn add(&mut self, what: String, verdict: Verdict<Object>) {
        self.plan.items.push(Item { what, verdict });
    }

    /// Adds an object that comes along, and names those of its fields that this version does not know.
    fn copy(&mut self, what: String, original: &Value, object: Object) {
        for (list, known) in GRANT_FIELDS {
            let mut unknown =
                elements(original, list).iter().flat_map(|it| unknown_fields(it, |name| known.contains(&name)));
            if let Some(field) = unknown.next() {
                let why = format!("Konsul does not support {field} in {list}, which may limit the permissions");
                return self.add(what, Verdict::StaysBehind(why));
            }
        }
        for field in unknown_fields(original, |name| object.noun.knows(name)) {
            self.plan.items.push(Item::stays_behind(format!("{field} of {what}"), "Konsul does not support it"));
        }
        self.add(what, Verdict::ComesAlong(object));
    }

    /// Converts an object so that it means the same in the destination.
    fn object(&self, noun: Noun, original: &Value) -> Object {
        let mut body = only(original, noun.members());
        let mut needs = Vec::new();
        for (member, word) in [("Policies", "policy"), ("Roles", "role")] {
            for link in body.get_mut(member).and_then(Value::as_array_mut).into_iter().flatten() {
                needs.push(format!("{word} {}", text(link, "Name")));
                // Each cluster assigns its own ids, except to this policy, whose name an operator can change.
                let key = if text(link, "ID") == MANAGEMENT_POLICY { "ID" } else { "Name" };
                *link = only(link, &[key]);
            }
        }
        self.rescope(&mut body);
        for identity in body.get_mut("ServiceIdentities").and_then(Value::as_array_mut).into_iter().flatten() {
            self.rescope(identity);
        }
        if let Some(Value::Array(identities)) = body.get_mut("NodeIdentities") {
            let in_each = |identity: &Value| {
                let name = identity["NodeName"].clone();
                let datacenters = self.datacenters(text(identity, "Datacenter")).into_iter();
                datacenters.map(move |datacenter| json!({ "NodeName": name, "Datacenter": datacenter }))
            };
            *identities = identities.iter().flat_map(in_each).collect();
        }
        Object { noun, body, replaces: None, needs }
    }

    fn rescope(&self, limited: &mut Value) {
        if let Some(Value::Array(names)) = limited.get_mut("Datacenters") {
            let each = names.iter().filter_map(Value::as_str).flat_map(|name| self.datacenters(name));
            *names = each.map(Value::from).collect();
        }
    }

    /// Returns the names that replace a datacenter, so that a rule applies in the destination exactly if it applied in the source.
    fn datacenters(&self, name: &str) -> Vec<String> {
        let there = &self.source.settings.datacenter;
        let here = &self.destination.settings.datacenter;
        // Only Konsul ignores the case.
        let applied = name == there || (!self.source.settings.is_consul && name.eq_ignore_ascii_case(there));
        if applied && name == here {
            vec![here.clone()]
        } else if applied {
            // Both, because the operator may still give this cluster the name of the source.
            vec![name.to_owned(), here.clone()]
        } else if name.eq_ignore_ascii_case(here) || name.eq_ignore_ascii_case(there) {
            // Not removed, because an empty list means all datacenters.
            vec![format!("other-{name}")]
        } else {
            vec![name.to_owned()]
        }
    }

    fn token(&mut self, token: &Value, now_ms: u64) {
        let accessor = text(token, "AccessorID");
        let what = item_name(Noun::Token, token);
        let is_known = accessor == ANONYMOUS || self.destination.token(accessor).is_some();
        if parse_rfc3339(text(token, "ExpirationTime")).is_some_and(|end_ms| end_ms <= now_ms) {
            return self.add(what, Verdict::NotNeeded("it has expired".to_owned()));
        }
        if !is_known && text(token, "SecretID") == HIDDEN {
            let why = "the other cluster does not reveal its secret; give its client a new token";
            return self.add(what, Verdict::StaysBehind(why.to_owned()));
        }
        let mut object = self.object(Noun::Token, token);
        if let Some(translation) = self.source.legacy.get(accessor) {
            let name = format!("legacy-{accessor}");
            self.add(format!("policy {name}"), legacy_policy(&name, text(token, "Rules"), translation));
            object.needs.push(format!("policy {name}"));
            object.body["Policies"] = json!([{ "Name": name }]);
        }
        if accessor == ANONYMOUS {
            self.keep_own_policies(&mut object.body);
        }
        if is_known {
            object.replaces = Some(accessor.to_owned());
        } else {
            for member in CREDENTIALS.into_iter().filter(|member| !token[member].is_null()) {
                object.body[member] = token[member].clone();
            }
        }
        self.detach_login(token, &mut object.body);
        self.copy(what, token, object);
    }

    /// Consul accepts an auth method only from a login. So a login that it does not have becomes a plain token with the same expiry.
    fn detach_login(&mut self, token: &Value, body: &mut Value) {
        let method = text(token, "AuthMethod");
        let has_login =
            || self.destination.token(text(token, "AccessorID")).is_some_and(|it| it["AuthMethod"] == method);
        if method.is_empty() || !self.destination.settings.is_consul || has_login() {
            return;
        }
        body["AuthMethod"] = "".into();
        let what = format!("logout from {method}");
        if !self.plan.items.iter().any(|item| item.what == what) {
            let why =
                "logins that began in Konsul become plain tokens in Consul; they work until they expire or are deleted";
            self.plan.items.push(Item::stays_behind(what, why));
        }
    }

    /// Keeps the policies that the destination has given to clients without a token. DNS depends on them, while in Consul it usually has
    /// a token from the agent's configuration.
    fn keep_own_policies(&mut self, anonymous: &mut Value) {
        let has = |all: &[Value], name: &str| all.iter().any(|one| text(one, "Name") == name);
        let mut links = elements(anonymous, "Policies").to_vec();
        let own = self.destination.token(ANONYMOUS).map_or(&[][..], |own| elements(own, "Policies"));
        for name in own.iter().map(|link| text(link, "Name")) {
            if !has(&links, name) && (name == ANONYMOUS_POLICY || !has(&self.source.policies, name)) {
                links.push(json!({ "Name": name }));
                self.plan.notes.push(format!("clients without a token, such as DNS, also keep the policy {name}"));
            }
        }
        anonymous["Policies"] = links.into();
    }

    /// Adds an auth method. A login skips a role or policy that does not exist, so the method needs all that its rules can bind.
    fn method(&mut self, method: &Value) {
        let name = text(method, "Name");
        let mut object = self.object(Noun::Method, method);
        for rule in self.source.rules.iter().filter(|rule| text(rule, "AuthMethod") == name) {
            let (noun, all) = match text(rule, "BindType") {
                "role" => (Noun::Role, &self.source.roles),
                "policy" => (Noun::Policy, &self.source.policies),
                _identity => continue,
            };
            let bound = text(rule, "BindName");
            let can_match =
                |name: &str| bound.split_once("${").map_or(name == bound, |(start, _)| name.starts_with(start));
            object.needs.extend(all.iter().filter(|it| can_match(text(it, "Name"))).map(|it| item_name(noun, it)));
        }
        self.copy(item_name(Noun::Method, method), method, object);
    }

    fn rule(&mut self, rule: &Value) {
        let method = text(rule, "AuthMethod");
        let what = item_name(Noun::Rule, rule);
        let mut object = self.object(Noun::Rule, rule);
        let is_same = |own: &Value| rule_meaning(own) == rule_meaning(rule);
        if self.destination.rules.iter().any(is_same) {
            return self.add(what, Verdict::NotNeeded("this cluster already has it".to_owned()));
        }
        object.needs.push(format!("method {method}"));
        self.copy(what, rule, object);
    }

    fn settings(&mut self) {
        let there = &self.source.settings;
        let here = &self.destination.settings;
        self.plan.items.extend(default_policy(there, here));
        self.plan.items.extend(key_list(there, here));
        if let Some(accessor) = &self.source.default_token {
            let why = format!(
                "the other agent uses the token {accessor} for DNS and for clients without a token; here they have \
                 only the permissions of the anonymous token. Give that token to the clients that need more, or set \
                 http.default_token_file"
            );
            self.plan.items.push(Item::stays_behind("default token", why));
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

fn default_policy(there: &Settings, here: &Settings) -> Option<Item<Object>> {
    match (there.allows_by_default, here.allows_by_default) {
        (true, false) => Some(Item::stays_behind(
            "default policy allow",
            "this cluster refuses what no rule allows. Before you enforce access control, add the rules that \
             `konsulctl acl refusals --as-policy` prints",
        )),
        (false, true) => Some(Item::stays_behind(
            "default policy deny",
            "this cluster allows what no rule denies. Set acl.default_policy = \"deny\" in Consul's configuration",
        )),
        (true, true) | (false, false) => None,
    }
}

fn key_list(there: &Settings, here: &Settings) -> Option<Item<Object>> {
    let wanted = there.key_list;
    let step = if here.is_consul {
        format!("Set acl.enable_key_list_policy = {wanted} in Consul's configuration")
    } else {
        format!("Add --key-list={wanted} to `konsulctl acl enable`")
    };
    let level = if here.key_list { "list" } else { "read" };
    let why = format!("a list of keys needs the level {level} here. {step}");
    (wanted != here.key_list).then(|| Item::stays_behind(format!("enable_key_list_policy = {wanted}"), why))
}

/// Returns the policy for the rules of a legacy token.
///
/// Consul's translation only appends `_prefix` to the kinds in lower case. So it would give an effect to rules that a legacy token ignores
/// (`acl`, `key_prefix`), and would narrow `KEY "a"` to one key.
fn legacy_policy(name: &str, original: &str, translation: &Result<String, String>) -> Verdict<Object> {
    let rules = match translation {
        Ok(rules) => rules,
        Err(why) => return Verdict::StaysBehind(format!("the other cluster cannot translate the legacy rules: {why}")),
    };
    let original = original.to_ascii_lowercase();
    let ignored = NAMED_KINDS.iter().map(|kind| format!("{kind}_prefix")).find(|kind| original.contains(kind));
    // In the translation, each rule begins a line.
    let starts = rules.lines().filter(|line| line.starts_with(|first: char| first.is_alphabetic() || first == '"'));
    let mut kinds = starts.filter_map(|line| line.split([' ', '"']).find(|word| !word.is_empty()));
    let is_exact = |kind: &str| match kind.strip_suffix("_prefix") {
        Some(kind) => NAMED_KINDS.contains(&kind),
        None => LEGACY_UNNAMED.contains(&kind),
    };
    if let Some(kind) = ignored.as_deref().or_else(|| kinds.find(|kind| !is_exact(kind))) {
        return Verdict::StaysBehind(format!(
            "a rule `{kind}` means something else in a policy than in a legacy token; give the token a policy in the \
             other cluster, and import again"
        ));
    }
    let body = json!({ "Name": name, "Description": "The rules of a legacy token", "Rules": rules });
    Verdict::ComesAlong(Object { noun: Noun::Policy, body, replaces: None, needs: Vec::new() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn consul(datacenter: &str) -> Settings {
        Settings { datacenter: datacenter.to_owned(), is_consul: true, ..Settings::default() }
    }

    fn konsul() -> Destination {
        Destination { settings: Settings { is_consul: false, ..consul("dc1") }, ..Destination::default() }
    }

    fn object<'p>(plan: &'p Plan, what: &str) -> &'p Object {
        match plan.items.iter().find(|item| item.what == what) {
            Some(Item { verdict: Verdict::ComesAlong(object), .. }) => object,
            other => panic!("{what} does not come along: {other:?}"),
        }
    }

    fn left(plan: &Plan) -> Vec<&str> {
        let left = plan.items.iter().filter(|item| matches!(item.verdict, Verdict::StaysBehind(_)));
        left.map(|item| item.what.as_str()).collect()
    }

    #[test]
    fn a_limited_policy_applies_here_exactly_if_it_applied_there() {
        for (there, limit, expected) in [
            ("dc1", json!(["dc1", "dc2"]), json!(["dc1", "dc2"])),
            ("eu1", json!([]), json!([])),
            ("eu1", json!(["eu1"]), json!(["eu1", "dc1"])),
            ("eu1", json!(["us1"]), json!(["us1"])),
            ("eu1", json!(["dc1"]), json!(["other-dc1"])),
            ("eu1", json!(["EU1"]), json!(["other-EU1"])),
        ] {
            let policies = vec![json!({ "Name": "p", "Datacenters": limit })];
            let source = Inventory { settings: consul(there), policies, ..Inventory::default() };
            assert_eq!(object(&plan(&source, &konsul(), 0), "policy p").body["Datacenters"], expected, "{limit}");
        }
    }

    #[test]
    fn a_token_without_a_secret_or_a_future_is_not_written_and_an_unknown_member_is_named() {
        let tokens = vec![
            json!({ "AccessorID": "expired", "ExpirationTime": "2020-01-01T00:00:00.123456789Z" }),
            json!({ "AccessorID": "login", "AuthMethod": "ci", "SecretID": "s", "ExpirationTime": "2030-01-01T00:00:00Z" }),
            json!({ "AccessorID": "hidden", "SecretID": HIDDEN }),
            json!({ "AccessorID": "known", "SecretID": HIDDEN, "Namespace": "default", "TemplatedPolicies": [{}] }),
            json!({ "AccessorID": "limited", "NodeIdentities": [{ "NodeName": "n1", "Novel": 1 }] }),
        ];
        let source = Inventory { settings: consul("dc1"), tokens, ..Inventory::default() };
        let here = Destination { tokens: [("known".to_owned(), json!({ "AccessorID": "known" }))].into(), ..konsul() };
        let plan = plan(&source, &here, 1_700_000_000_000);
        assert_eq!(plan.items[0].verdict, Verdict::NotNeeded("it has expired".to_owned()));
        assert_eq!(left(&plan), ["token hidden", "TemplatedPolicies of token known", "token limited"]);
        assert_eq!(object(&plan, "token login").body, source.tokens[1]);
        assert_eq!(object(&plan, "token known").replaces.as_deref(), Some("known"));
    }

    #[test]
    fn an_auth_method_needs_each_role_and_policy_that_a_login_can_get() {
        let rule = |name: &str| json!({ "AuthMethod": "ci", "BindType": "role", "BindName": name });
        let source = Inventory {
            roles: ["base", "based", "team-a"].map(|name| json!({ "Name": name })).into(),
            methods: vec![json!({ "Name": "ci" })],
            rules: vec![
                rule("base"),
                rule("team-${value.team}"),
                json!({ "AuthMethod": "ci", "BindType": "policy", "BindName": "a/b" }),
            ],
            policies: vec![json!({ "Name": "a/b" })],
            ..Inventory::default()
        };
        assert_eq!(object(&plan(&source, &konsul(), 0), "method ci").needs, ["role base", "role team-a", "policy a/b"]);
    }

    #[test]
    fn a_default_policy_that_differs_is_named() {
        let allowing = Settings { allows_by_default: true, ..consul("dc1") };
        let source = Inventory { settings: allowing.clone(), ..Inventory::default() };
        assert_eq!(left(&plan(&source, &konsul(), 0)), ["default policy allow"]);
        let here = Destination { settings: allowing, ..Destination::default() };
        assert!(left(&plan(&source, &here, 0)).is_empty());
        assert_eq!(left(&plan(&Inventory::default(), &here, 0)), ["default policy deny"]);
    }
}

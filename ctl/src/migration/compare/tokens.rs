//! The tokens of the comparison, and the permissions that are worth checking for each.

use crate::{
    client::Client,
    format::{
        hcl,
        json::{array_field, str_field},
    },
};
use serde::Serialize;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

const NAMED_RESOURCES: [&str; 7] = ["agent", "event", "key", "node", "query", "service", "session"];
/// A name that only a rule for a prefix matches.
pub(super) const NAME_WITHOUT_EXACT_RULE: &str = "any-other";
/// The beginnings of the names of the policies that the copy adds in Konsul.
const ADDED_POLICY_PREFIXES: [&str; 2] = ["templated-", "legacy-"];

/// The client whose request is imitated.
pub(super) struct ImitatedClient {
    pub(super) description: String,
    pub(super) secret: Option<String>,
    /// The token that applies; `None`: Consul has no access control.
    pub(super) accessor: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Permission {
    pub(super) resource: &'static str,
    pub(super) segment: String,
    pub(super) access: &'static str,
}

impl fmt::Display for Permission {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.resource, self.access)?;
        if self.segment.is_empty() { Ok(()) } else { write!(formatter, " on {:?}", self.segment) }
    }
}

impl Permission {
    pub(super) fn read_and_write(resource: &'static str, name: &str) -> [Self; 2] {
        ["read", "write"].map(|access| Self { resource, segment: name.to_owned(), access })
    }

    /// Returns those that concern no particular object.
    pub(super) fn for_unnamed_resources() -> impl Iterator<Item = Self> {
        let named =
            NAMED_RESOURCES.into_iter().flat_map(|resource| Self::read_and_write(resource, NAME_WITHOUT_EXACT_RULE));
        named.chain(Self::read_and_write("acl", "")).chain(Self::read_and_write("operator", ""))
    }

    /// Returns the permissions to check for a policy: read and write on each name in its rules, and on a longer name. The longer name
    /// distinguishes a rule for a prefix from an exact one.
    pub(super) fn from_rules(rules: &str) -> Vec<Self> {
        let mut all = Vec::new();
        // A policy that cannot be parsed is skipped, because the copy reports it.
        for (kind, rules) in hcl::parse(rules).unwrap_or_default() {
            let kind = kind.to_lowercase();
            let Some(resource) =
                NAMED_RESOURCES.into_iter().find(|resource| kind.trim_end_matches("_prefix") == *resource)
            else {
                continue;
            };
            for (name, _) in rules.objects().into_iter().flatten().filter(|(name, _)| !name.is_empty()) {
                all.extend(Self::read_and_write(resource, name));
                all.extend(Self::read_and_write(resource, &format!("{name}{NAME_WITHOUT_EXACT_RULE}")));
            }
        }
        all
    }
}

/// The lists of one system's access control, by id.
#[derive(Default)]
pub(super) struct AclLists {
    pub(super) tokens: BTreeMap<String, Value>,
    roles: BTreeMap<String, Value>,
    pub(super) policies: BTreeMap<String, Value>,
}

impl AclLists {
    pub(super) async fn read(system: &Client) -> anyhow::Result<Self> {
        Ok(Self {
            tokens: list_by_id("/v1/acl/tokens", "AccessorID", system).await?,
            roles: list_by_id("/v1/acl/roles", "ID", system).await?,
            policies: list_by_id("/v1/acl/policies", "ID", system).await?,
        })
    }

    /// Returns a token with its roles and all their policies.
    fn permission_sources(&self, accessor: &str) -> Vec<&Value> {
        let mut sources: Vec<&Value> = self.tokens.get(accessor).into_iter().collect();
        for (field, objects) in [("Roles", &self.roles), ("Policies", &self.policies)] {
            let links = sources.clone().into_iter().flat_map(|holder| array_field(holder, field));
            sources.extend(links.filter_map(|link| objects.get(str_field(link, "ID"))));
        }
        sources
    }

    /// Returns the permissions on the names that the rules and identities of a token mention. `of_policies` has them by id.
    pub(super) fn relevant_permissions(
        &self,
        accessor: &str,
        of_policies: &BTreeMap<&str, Vec<Permission>>,
    ) -> BTreeSet<Permission> {
        let mut all = BTreeSet::new();
        for source in self.permission_sources(accessor) {
            all.extend(of_policies.get(str_field(source, "ID")).into_iter().flatten().cloned());
            for name in identity_names(source) {
                all.extend(Permission::read_and_write("service", name));
                all.extend(Permission::read_and_write("node", name));
            }
        }
        all
    }

    /// Returns whether a token of Consul, or a source of its permissions, was written or deleted after the copy.
    pub(super) fn has_token_changed(&self, accessor: &str, copy: &Self, copied_index: u64) -> bool {
        let sources = self.permission_sources(accessor);
        let is_token_deleted = sources.is_empty();
        let is_written = sources.iter().any(|source| source["ModifyIndex"].as_u64() > Some(copied_index));
        // The first source is the token itself.
        let is_source_deleted = copy.permission_sources(accessor).iter().skip(1).any(|copied| self.has_deleted(copied));
        is_token_deleted || is_written || is_source_deleted
    }

    /// Returns whether a role or a policy of the copy was in these lists, and no longer is.
    fn has_deleted(&self, copied: &Value) -> bool {
        let name = str_field(copied, "Name");
        let is_added_by_copy = ADDED_POLICY_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        let exists = self.roles.values().chain(self.policies.values()).any(|object| object["Name"] == name);
        !is_added_by_copy && !exists
    }
}

async fn list_by_id(path: &str, id_field: &str, system: &Client) -> anyhow::Result<BTreeMap<String, Value>> {
    let objects: Vec<Value> = system.get(path).await?;
    Ok(objects.into_iter().map(|object| (str_field(&object, id_field).to_owned(), object)).collect())
}

/// Returns the names of the services and nodes in the identities and templated policies of a token or a role.
fn identity_names(holder: &Value) -> impl Iterator<Item = &str> {
    let services = array_field(holder, "ServiceIdentities").iter().map(|identity| str_field(identity, "ServiceName"));
    let nodes = array_field(holder, "NodeIdentities").iter().map(|identity| str_field(identity, "NodeName"));
    let templated =
        array_field(holder, "TemplatedPolicies").iter().map(|policy| str_field(&policy["TemplateVariables"], "Name"));
    services.chain(nodes).chain(templated).filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn acl_lists(policy: &str, index: u64) -> AclLists {
        let role = json!({ "Name": "role", "Policies": [{ "ID": "p" }], "NodeIdentities": [{ "NodeName": "n1" }] });
        AclLists {
            tokens: [("t".to_owned(), json!({ "Roles": [{ "ID": "r" }] })), ("other".to_owned(), json!({}))].into(),
            roles: [("r".to_owned(), role)].into(),
            policies: [("p".to_owned(), json!({ "ID": "p", "Name": policy, "ModifyIndex": index }))].into(),
        }
    }

    #[test]
    fn a_token_counts_as_changed_only_if_it_or_its_links_changed_after_the_copy() {
        let copy = acl_lists("app", 1);
        let without_policy = AclLists { policies: BTreeMap::new(), ..acl_lists("app", 1) };
        assert!(acl_lists("app", 11).has_token_changed("t", &copy, 10));
        assert!(without_policy.has_token_changed("t", &copy, 10));
        assert!(AclLists::default().has_token_changed("t", &copy, 10));
        assert!(!acl_lists("app", 10).has_token_changed("t", &copy, 10));
        assert!(!acl_lists("app", 11).has_token_changed("other", &copy, 10));
        assert!(!acl_lists("app", 10).has_token_changed("t", &AclLists::default(), 10));
        assert!(!without_policy.has_token_changed("t", &acl_lists("templated-dns", 1), 10));
    }

    #[test]
    fn the_permissions_to_compare_for_a_token_come_from_its_rules_and_identities() {
        let of_policies = [("p", Permission::from_rules(r#"key_prefix "a/" { policy = "read" } acl = "read""#))].into();
        let all = acl_lists("app", 1).relevant_permissions("t", &of_policies);
        let writes: Vec<_> =
            all.iter().filter(|it| it.access == "write").map(|it| (it.resource, it.segment.as_str())).collect();
        assert_eq!(writes, [("key", "a/"), ("key", "a/any-other"), ("node", "n1"), ("service", "n1")]);
    }
}

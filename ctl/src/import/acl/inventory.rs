//! Reads everything about access control that an import needs from the two clusters. Changes nothing.

use super::{
    mesh_rules,
    templates::{self, TemplatesByPolicy},
};
use crate::{
    acl::{ANONYMOUS_TOKEN_ID, AUTH_METHOD_KIND, AclObjectKind, BINDING_RULE_KIND, POLICY_KIND, ROLE_KIND},
    client::{ApiRequest, Client},
    exit::precondition_error,
    format::json::{array_field, str_field},
    import::transfer::Datacenters,
};
use hyper::{StatusCode, header::HeaderValue};
use konsul_api::{
    acl::{ModeResponse, PermissionCheck},
    error_reason::from_message::consul_lacks_local_tokens,
};
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub(super) const TOKEN_KIND: AclObjectKind = AclObjectKind {
    noun: "token",
    list_path: "/v1/acl/tokens",
    object_path: "/v1/acl/token",
    identifying_field: "AccessorID",
    columns: &[],
};
/// The id of `builtin/global-read-only`, which neither system deletes.
pub(super) const READ_ONLY_POLICY_ID: &str = "00000000-0000-0000-0000-000000000002";
/// Stands for a secret that a cluster does not reveal.
pub(super) const HIDDEN_SECRET: &str = "<hidden>";
/// The fields by which a token has permissions.
const GRANT_LIST_FIELDS: [&str; 4] = ["Policies", "Roles", "ServiceIdentities", "NodeIdentities"];

/// The settings of a cluster that decide what a rule means.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct AclSettings {
    pub(super) datacenter: String,
    pub(super) is_consul: bool,
    /// Whether a request is allowed if no rule matches it.
    pub(super) allows_by_default: bool,
    /// Whether a list of keys needs the level `list`.
    pub(super) has_key_list_policy: bool,
}

/// The access control of the source.
#[derive(Debug, Clone, Default)]
pub(super) struct AclInventory {
    pub(super) settings: AclSettings,
    pub(super) policies: Vec<Value>,
    pub(super) roles: Vec<Value>,
    pub(super) tokens: Vec<Value>,
    pub(super) auth_methods: Vec<Value>,
    pub(super) binding_rules: Vec<Value>,
    /// By accessor: the rules of a legacy token as the source translates them into a policy, or its reason not to.
    pub(super) legacy_rules_by_accessor: BTreeMap<String, Result<String, String>>,
    pub(super) templates: TemplatesByPolicy,
    /// The accessor of the token that the source's agent uses for requests without one, if the import leaves it behind.
    pub(super) default_token_accessor: Option<String>,
}

/// The current content of the receiving cluster.
#[derive(Debug, Default)]
pub(super) struct DestinationState {
    pub(super) settings: AclSettings,
    /// By accessor, without their secrets.
    pub(super) tokens_by_accessor: BTreeMap<String, Value>,
    pub(super) binding_rules: Vec<Value>,
}

/// The complete objects of one cluster, by their entries in its lists. An entry has the index of its object, and the names of its links.
///
/// Clients wait during the last pass of a move. With the cache, that pass sends requests only for the objects that have changed.
#[derive(Default)]
pub(super) struct ObjectCache {
    previous_pass: BTreeMap<String, Value>,
    current_pass: BTreeMap<String, Value>,
}

impl ObjectCache {
    fn begin_pass(&mut self) {
        self.previous_pass = std::mem::take(&mut self.current_pass);
    }

    /// Returns the object from the previous pass if its list entry is unchanged, or else awaits `read`. Keeps the object for the next pass
    /// if that is safe.
    async fn get_or_read<E>(
        &mut self,
        listed: &Value,
        read: impl Future<Output = Result<Value, E>>,
    ) -> Result<Value, E> {
        let entry = listed.to_string();
        let object = match self.previous_pass.remove(&entry) {
            Some(unchanged) => unchanged,
            None => read.await?,
        };
        // Without an index, a change would not show in the list entry.
        let has_index = listed["ModifyIndex"].as_u64() > Some(0);
        // A server that has just joined may reveal a hidden secret later.
        let is_complete = object["SecretID"] != HIDDEN_SECRET;
        if has_index && is_complete {
            self.current_pass.insert(entry, object.clone());
        }
        Ok(object)
    }
}

pub(super) fn index_by_accessor(tokens: Vec<Value>) -> BTreeMap<String, Value> {
    tokens.into_iter().map(|token| (str_field(&token, "AccessorID").to_owned(), token)).collect()
}

/// A secondary datacenter of Consul that does not replicate tokens has no auth methods and binding rules, and refuses to list them.
fn empty_without_local_tokens(listed: anyhow::Result<Vec<Value>>) -> anyhow::Result<Vec<Value>> {
    match listed {
        Err(error) if consul_lacks_local_tokens(&format!("{error:#}")) => Ok(Vec::new()),
        listed => listed,
    }
}

impl AclSettings {
    async fn read(cluster: &Client) -> anyhow::Result<Self> {
        let datacenter = Datacenters::read(cluster).await?.local;
        let mode = cluster.send_allowing_status(&ApiRequest::get("/v1/acl/mode"), StatusCode::NOT_FOUND).await?;
        let is_konsul = mode.status != StatusCode::NOT_FOUND;
        if is_konsul {
            let ModeResponse { key_list: has_key_list_policy, .. } = mode.json().await?;
            return Ok(Self { datacenter, is_consul: false, allows_by_default: false, has_key_list_policy });
        }
        let agent: Value = cluster.get("/v1/agent/self").await?;
        let config = &agent["DebugConfig"];
        // Newer versions of Consul have the default policy in `ACLResolverSettings`.
        let holders = [config, &config["ACLResolverSettings"]];
        let allows_by_default = holders.iter().any(|holder| str_field(holder, "ACLDefaultPolicy") == "allow");
        Ok(Self {
            datacenter,
            is_consul: true,
            allows_by_default,
            has_key_list_policy: config["ACLEnableKeyListPolicy"] == true,
        })
    }
}

impl DestinationState {
    pub(super) async fn read(cluster: &Client) -> anyhow::Result<Self> {
        let tokens_by_accessor = index_by_accessor(TOKEN_KIND.list_summaries(cluster).await?);
        Ok(Self {
            settings: AclSettings::read(cluster).await?,
            tokens_by_accessor,
            binding_rules: BINDING_RULE_KIND.list_summaries(cluster).await?,
        })
    }

    pub(super) fn token(&self, accessor: &str) -> Option<&Value> {
        self.tokens_by_accessor.get(accessor)
    }
}

impl AclInventory {
    pub(super) async fn read(source: &Client) -> anyhow::Result<Self> {
        Self::read_cached(source, &mut ObjectCache::default()).await
    }

    pub(super) async fn read_cached(source: &Client, cache: &mut ObjectCache) -> anyhow::Result<Self> {
        cache.begin_pass();
        require_secret_access(source).await?;
        let settings = AclSettings::read(source).await?;
        let tokens = read_tokens(source, cache).await?;
        let mut policies = read_objects(&POLICY_KIND, source, cache).await?;
        // Konsul's built-in policy is not copied until a client writes it. Older versions of Consul would refuse it.
        if !settings.is_consul {
            let is_unwritten_builtin =
                |policy: &Value| policy["ID"] == READ_ONLY_POLICY_ID && policy["ModifyIndex"] == 1;
            policies.retain(|policy| !is_unwritten_builtin(policy));
        }
        let roles = read_objects(&ROLE_KIND, source, cache).await?;
        let binding_rules = empty_without_local_tokens(BINDING_RULE_KIND.list_summaries(source).await)?;
        let holders: Vec<&Value> = tokens.iter().chain(&roles).chain(&binding_rules).collect();
        let mut templates = templates::fetch_rendered(&holders, source).await?;
        // A policy that already has the name may have other rules.
        templates.retain(|name, _| !policies.iter().any(|policy| str_field(policy, "Name") == name));
        Ok(Self {
            policies,
            roles,
            templates,
            auth_methods: empty_without_local_tokens(read_objects(&AUTH_METHOD_KIND, source, cache).await)?,
            binding_rules,
            legacy_rules_by_accessor: translate_legacy_rules(&tokens, source).await?,
            default_token_accessor: None,
            tokens,
            settings,
        })
    }

    /// Reads only the lists of the objects.
    pub(super) async fn read_lists(cluster: &Client) -> anyhow::Result<Self> {
        Ok(Self {
            policies: POLICY_KIND.list_summaries(cluster).await?,
            roles: ROLE_KIND.list_summaries(cluster).await?,
            tokens: TOKEN_KIND.list_summaries(cluster).await?,
            auth_methods: AUTH_METHOD_KIND.list_summaries(cluster).await?,
            binding_rules: BINDING_RULE_KIND.list_summaries(cluster).await?,
            ..Self::default()
        })
    }

    /// Replaces the templated policies by plain ones, and the rules for the service mesh by comments.
    pub(super) fn with_plain_policies(mut self) -> Self {
        self.policies.extend(self.templates.values().map(|template| template.policy.clone()));
        self.tokens
            .iter_mut()
            .chain(&mut self.roles)
            .for_each(|holder| templates::replace_with_policies(holder, &self.templates));
        self.binding_rules =
            self.binding_rules.iter().map(|rule| templates::rule_without_template(rule, &self.templates)).collect();
        for policy in &mut self.policies {
            if let Some(rules) = mesh_rules::comment_out(str_field(policy, "Rules")) {
                policy["Rules"] = rules.into();
            }
        }
        self
    }
}

/// Fails unless the token of this client may read the secrets of all tokens.
async fn require_secret_access(source: &Client) -> anyhow::Result<()> {
    let needed = json!([{ "Resource": "acl", "Access": "write" }]);
    let request = ApiRequest::post("/v1/internal/acl/authorize").json(&needed)?;
    // Old versions of Consul lack this route. Each token whose secret they hide is then named.
    let decisions: Vec<PermissionCheck> =
        source.send_allowing_status(&request, StatusCode::NOT_FOUND).await?.list().await?;
    if decisions.iter().any(|decision| !decision.allow) {
        return Err(precondition_error(
            "the token in --token-file may not read all tokens with their secrets; nothing was changed. Use a \
             management token of the other cluster",
        ));
    }
    Ok(())
}

/// Returns the complete objects of a kind, because a list omits their long fields.
async fn read_objects(kind: &AclObjectKind, source: &Client, cache: &mut ObjectCache) -> anyhow::Result<Vec<Value>> {
    let mut complete = Vec::new();
    for listed in kind.list_summaries(source).await? {
        complete.push(cache.get_or_read(&listed, Box::pin(source.get(kind.path(&listed)))).await?);
    }
    Ok(complete)
}

async fn read_tokens(source: &Client, cache: &mut ObjectCache) -> anyhow::Result<Vec<Value>> {
    // Konsul cannot reveal the secret of its first token, except to a client that sends it.
    let own = match source.get("/v1/acl/token/self").await {
        // A client of the admin socket has no token.
        Err(error) if error.status() == Some(403) => Value::Null,
        own => own?,
    };
    let mut complete = Vec::new();
    for listed in TOKEN_KIND.list_summaries(source).await? {
        if listed["AccessorID"] == own["AccessorID"] {
            complete.push(own.clone());
            continue;
        }
        match cache.get_or_read(&listed, Box::pin(source.get(TOKEN_KIND.path(&listed)))).await {
            // It has expired meanwhile, or its client has logged out.
            Err(error) if matches!(error.status(), Some(403 | 404)) => {}
            token => complete.push(token?),
        }
    }
    Ok(complete)
}

/// Lets Consul translate the rules of each legacy token. Returns, by accessor, the translated rules or the reason why Consul refused them.
async fn translate_legacy_rules(
    tokens: &[Value],
    source: &Client,
) -> anyhow::Result<BTreeMap<String, Result<String, String>>> {
    // Consul ignores the rules of a token that has other permissions.
    let is_legacy = |token: &&Value| {
        !str_field(token, "Rules").is_empty()
            && GRANT_LIST_FIELDS.iter().all(|field| array_field(token, field).is_empty())
    };
    let mut translations = BTreeMap::new();
    for token in tokens.iter().filter(is_legacy) {
        let request = ApiRequest::post("/v1/acl/rules/translate").bytes(str_field(token, "Rules").to_owned());
        let translation = match source.send_expecting_success(&request).await {
            Ok(response) => Ok(String::from_utf8(response.bytes().await?)?),
            Err(error) if error.is_unresponsive() => return Err(error.into()),
            Err(error) => Err(error.to_string()),
        };
        translations.insert(str_field(token, "AccessorID").to_owned(), translation);
    }
    Ok(translations)
}

/// Returns the token that an agent of Consul uses for requests without one. Its configuration may lack it, so this asks without a token.
pub(crate) async fn read_default_token(agent: &Client) -> anyhow::Result<Option<Value>> {
    let anonymous = agent.recreate().with_token(Some(HeaderValue::from_static("")));
    match anonymous.get::<Value>("/v1/acl/token/self").await {
        Ok(token) => Ok(Some(token).filter(|token| str_field(token, "AccessorID") != ANONYMOUS_TOKEN_ID)),
        Err(error) if matches!(error.status(), Some(401 | 403)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_cached_acl_object_is_fetched_again_unless_the_listing_shows_that_it_is_unchanged() {
        let mut cache = ObjectCache::default();
        for (index, role, stored, expected) in [
            (1, "a", "first", "first"),
            (1, "a", "unread", "first"),
            (2, "a", "changed", "changed"),
            (2, "b", HIDDEN_SECRET, HIDDEN_SECRET),
            (2, "b", "revealed", "revealed"),
            (0, "b", "old", "old"),
            (0, "b", "new", "new"),
        ] {
            cache.begin_pass();
            let listed = json!({ "ModifyIndex": index, "Roles": [{ "Name": role }] });
            let object = cache.get_or_read(&listed, async { anyhow::Ok(json!({ "SecretID": stored })) }).await;
            assert_eq!(object.unwrap()["SecretID"], expected);
        }
    }
}

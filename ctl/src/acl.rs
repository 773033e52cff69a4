//! The kinds of objects of access control, and their paths in Consul's API.

use crate::{
    client::{ApiRequest, Client},
    context::Context,
    json::text,
    path::Path,
};
use anyhow::bail;
use serde_json::Value;

/// The policy that `enable` assigns to clients without a token.
pub(crate) const ANONYMOUS_POLICY: &str = "anonymous-discovery";
pub(crate) const ANONYMOUS: &str = "00000000-0000-0000-0000-000000000002";

/// The properties of a kind of object.
pub(crate) struct Kind {
    pub(crate) word: &'static str,
    /// The path of the list.
    pub(crate) list: &'static str,
    /// The path of a single object.
    pub(crate) one: &'static str,
    /// The field that identifies an object in paths. If it is the id, objects also have a name.
    pub(crate) key: &'static str,
    pub(crate) columns: &'static [(&'static str, &'static str)],
}

pub(crate) const POLICY: Kind = Kind {
    word: "policy",
    list: "/v1/acl/policies",
    one: "/v1/acl/policy",
    key: "ID",
    columns: &[("NAME", "Name"), ("ID", "ID"), ("DESCRIPTION", "Description")],
};

pub(crate) const ROLE: Kind =
    Kind { word: "role", list: "/v1/acl/roles", one: "/v1/acl/role", key: "ID", columns: POLICY.columns };

pub(crate) const METHOD: Kind = Kind {
    word: "method",
    list: "/v1/acl/auth-methods",
    one: "/v1/acl/auth-method",
    key: "Name",
    columns: &[("NAME", "Name"), ("TYPE", "Type"), ("DESCRIPTION", "Description")],
};

pub(crate) const RULE: Kind = Kind {
    word: "rule",
    list: "/v1/acl/binding-rules",
    one: "/v1/acl/binding-rule",
    key: "ID",
    columns: &[
        ("ID", "ID"),
        ("METHOD", "AuthMethod"),
        ("FOR", "Selector"),
        ("BECOMES", "BindType"),
        ("NAME", "BindName"),
        ("DESCRIPTION", "Description"),
    ],
};

impl Kind {
    pub(crate) fn path(&self, object: &Value) -> Path {
        Path::new(&format!("{}/{}", self.one, text(object, self.key)))
    }

    /// Returns all objects, without their long fields.
    pub(crate) async fn all(&self, client: &Client) -> anyhow::Result<Vec<Value>> {
        Ok(client.get(self.list).await?)
    }

    /// Returns the object that has one of these names or ids, without its long fields.
    pub(crate) async fn listed(&self, names: &[&str], context: &Context) -> anyhow::Result<Option<Value>> {
        let is_named = |object: &Value| {
            let own = [self.key, "Name"].map(|member| text(object, member));
            own.iter().any(|name| !name.is_empty() && names.contains(name))
        };
        Ok(self.all(&context.client).await?.into_iter().find(is_named))
    }

    pub(crate) async fn found(&self, name: &str, context: &Context) -> anyhow::Result<Value> {
        let Some(listed) = self.listed(&[name], context).await? else {
            bail!("there is no {} {name:?}; see `konsulctl acl {} list`", self.word, self.word);
        };
        Ok(context.client.get(self.path(&listed)).await?)
    }

    /// Returns the request that creates the object, or replaces the one with its name or id.
    pub(crate) async fn request(&self, wanted: &Value, context: &Context) -> anyhow::Result<ApiRequest> {
        let known = self.listed(&["Name", "ID"].map(|member| text(wanted, member)), context).await?;
        ApiRequest::put(known.map_or_else(|| Path::new(self.one), |known| self.path(&known))).json(wanted)
    }
}

//! Policies, roles, auth methods and binding rules, in the form of Consul's API.

use crate::{
    client::{ApiRequest, Client},
    context::Context,
    exit::{Exit, usage},
    file,
    json::text,
    output::{self, Cell},
    path::Path,
};
use anyhow::bail;
use serde_json::Value;

/// `konsulctl acl role …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Roles {
    /// Create or replace a role
    #[command(
        after_help = "A token with a role has all policies of the role. The file is JSON, as in Consul's API.\n\n\
                      Examples:\n  \
                      echo '{\"Name\": \"app\", \"Policies\": [{\"Name\": \"app\"}]}' | konsulctl acl role write -"
    )]
    Write(File),
    /// List all roles
    #[command(after_help = "Examples:\n  konsulctl acl role list")]
    List,
    /// Print a role
    #[command(after_help = "Examples:\n  konsulctl acl role show app")]
    Show(Named),
    /// Delete a role: tokens lose its permissions
    #[command(after_help = "Examples:\n  konsulctl acl role delete app")]
    Delete(Named),
}

/// `konsulctl acl method …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Methods {
    /// Create or replace an auth method: clients log in with signed tokens of an issuer
    #[command(
        after_help = "The file is JSON, as for Consul's auth methods of the type jwt. Config has one of JWKSURL, OIDCDiscoveryURL and \
        JWTValidationPubKeys; BoundIssuer, BoundAudiences; ClaimMappings and ListClaimMappings, which name claims for binding \
        rules; JWTSupportedAlgs and ClockSkewLeeway.\n\n\
        Examples:\n  konsulctl acl method write nomad.json\n  konsulctl acl method show nomad | konsulctl acl method write -"
    )]
    Write(File),
    /// List the auth methods
    #[command(after_help = "Examples:\n  konsulctl acl method list")]
    List,
    /// Print an auth method
    #[command(after_help = "Examples:\n  konsulctl acl method show nomad")]
    Show(Named),
    /// Delete an auth method, and all tokens of its logins
    #[command(after_help = "Examples:\n  konsulctl acl method delete nomad")]
    Delete(Named),
}

/// `konsulctl acl rule …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Rules {
    /// Create or replace a binding rule, which grants permissions to logins
    #[command(after_help = "The file is JSON, as for Consul's binding rules. With an ID it replaces that rule.\n\n\
        Examples:\n  echo '{\"AuthMethod\": \"nomad\", \"BindType\": \"service\", \"BindName\": \"${value.service}\"}' |\n    \
        konsulctl acl rule write -")]
    Write(File),
    /// List the binding rules
    #[command(after_help = "Examples:\n  konsulctl acl rule list")]
    List,
    /// Print a binding rule
    #[command(after_help = "Examples:\n  konsulctl acl rule show 8d2c9f0e-5f0b-4a6e-9d5c-1f2e3a4b5c6d")]
    Show(Named),
    /// Delete a binding rule
    #[command(after_help = "Examples:\n  konsulctl acl rule delete 8d2c9f0e-5f0b-4a6e-9d5c-1f2e3a4b5c6d")]
    Delete(Named),
}

/// The arguments of `write`.
#[derive(Debug, clap::Args)]
pub(crate) struct File {
    /// JSON file; `-` reads stdin
    #[arg(value_name = "FILE")]
    file: String,
}

/// An existing object.
#[derive(Debug, clap::Args)]
pub(crate) struct Named {
    /// Name or ID
    #[arg(value_name = "NAME")]
    pub(super) name: String,
}

/// The properties of a kind of object.
pub(super) struct Kind {
    pub(super) word: &'static str,
    /// The path of the list.
    pub(super) list: &'static str,
    /// The path of a single object.
    pub(super) one: &'static str,
    /// The member that identifies an object in paths. If it is the id, objects also have a name.
    pub(super) key: &'static str,
    pub(super) columns: &'static [(&'static str, &'static str)],
}

pub(super) const POLICY: Kind = Kind {
    word: "policy",
    list: "/v1/acl/policies",
    one: "/v1/acl/policy",
    key: "ID",
    columns: &[("NAME", "Name"), ("ID", "ID"), ("DESCRIPTION", "Description")],
};

pub(super) const ROLE: Kind =
    Kind { word: "role", list: "/v1/acl/roles", one: "/v1/acl/role", key: "ID", columns: POLICY.columns };

pub(super) const METHOD: Kind = Kind {
    word: "method",
    list: "/v1/acl/auth-methods",
    one: "/v1/acl/auth-method",
    key: "Name",
    columns: &[("NAME", "Name"), ("TYPE", "Type"), ("DESCRIPTION", "Description")],
};

pub(super) const RULE: Kind = Kind {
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

pub(super) async fn roles(roles: Roles, context: &Context) -> anyhow::Result<Exit> {
    match roles {
        Roles::Write(args) => ROLE.write_file(&args, context).await,
        Roles::List => ROLE.list(context).await,
        Roles::Show(args) => ROLE.show(&args, context).await,
        Roles::Delete(args) => ROLE.delete(&args, context).await,
    }
}

pub(super) async fn methods(methods: Methods, context: &Context) -> anyhow::Result<Exit> {
    match methods {
        Methods::Write(args) => METHOD.write_file(&args, context).await,
        Methods::List => METHOD.list(context).await,
        Methods::Show(args) => METHOD.show(&args, context).await,
        Methods::Delete(args) => METHOD.delete(&args, context).await,
    }
}

pub(super) async fn rules(rules: Rules, context: &Context) -> anyhow::Result<Exit> {
    match rules {
        Rules::Write(args) => RULE.write_file(&args, context).await,
        Rules::List => RULE.list(context).await,
        Rules::Show(args) => RULE.show(&args, context).await,
        Rules::Delete(args) => RULE.delete(&args, context).await,
    }
}

impl Kind {
    pub(super) fn path(&self, object: &Value) -> Path {
        Path::new(&format!("{}/{}", self.one, text(object, self.key)))
    }

    /// Returns all objects, without their long members.
    pub(super) async fn all(&self, client: &Client) -> anyhow::Result<Vec<Value>> {
        Ok(client.get(self.list).await?)
    }

    /// Returns the object that has one of these names or ids, without its long members.
    pub(super) async fn listed(&self, names: &[&str], context: &Context) -> anyhow::Result<Option<Value>> {
        let is_named = |object: &Value| {
            let own = [self.key, "Name"].map(|member| text(object, member));
            own.iter().any(|name| !name.is_empty() && names.contains(name))
        };
        Ok(self.all(&context.client).await?.into_iter().find(is_named))
    }

    pub(super) async fn found(&self, name: &str, context: &Context) -> anyhow::Result<Value> {
        let Some(listed) = self.listed(&[name], context).await? else {
            bail!("there is no {} {name:?}; see `konsulctl acl {} list`", self.word, self.word);
        };
        Ok(context.client.get(self.path(&listed)).await?)
    }

    /// Returns the request that creates the object, or replaces the one with its name or id.
    pub(super) async fn request(&self, wanted: &Value, context: &Context) -> anyhow::Result<ApiRequest> {
        let known = self.listed(&["Name", "ID"].map(|member| text(wanted, member)), context).await?;
        ApiRequest::put(known.map_or_else(|| Path::new(self.one), |known| self.path(&known))).json(wanted)
    }

    pub(super) async fn write(&self, wanted: &Value, context: &Context) -> anyhow::Result<Exit> {
        let written = |written: &Value| format!("written: {}", text(written, self.columns[0].1));
        context.show(&self.request(wanted, context).await?, written).await
    }

    async fn write_file(&self, File { file }: &File, context: &Context) -> anyhow::Result<Exit> {
        let wanted = serde_json::from_str(&file::read_text(file)?);
        let wanted = wanted.map_err(|error| usage(format!("{file}: not valid JSON: {error}")))?;
        self.write(&wanted, context).await
    }

    pub(super) async fn list(&self, context: &Context) -> anyhow::Result<Exit> {
        let all = self.all(&context.client).await?;
        let names: Vec<&str> = self.columns.iter().map(|(name, _)| *name).collect();
        let row = |object: &Value| self.columns.iter().map(|(_, member)| Cell::new(text(object, member))).collect();
        context.output.result(&all, || output::table(&names, all.iter().map(row)))
    }

    async fn show(&self, args: &Named, context: &Context) -> anyhow::Result<Exit> {
        let object = self.found(&args.name, context).await?;
        context.output.result(&object, || format!("{object:#}"))
    }

    pub(super) async fn delete(&self, args: &Named, context: &Context) -> anyhow::Result<Exit> {
        let object = self.found(&args.name, context).await?;
        let _done: bool = context.client.json(&ApiRequest::delete(self.path(&object))).await?;
        context.output.result(&object, || format!("deleted: {}", args.name))
    }
}

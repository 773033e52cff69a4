//! Policies, roles, auth methods and binding rules, in the form of Consul's API.

use crate::{
    acl::{Kind, METHOD, ROLE, RULE},
    client::ApiRequest,
    context::Context,
    exit::{Exit, usage},
    file,
    json::text,
    output::{self, Cell},
};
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
    Show(ObjectName),
    /// Delete a role: tokens lose its permissions
    #[command(after_help = "Examples:\n  konsulctl acl role delete app")]
    Delete(ObjectName),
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
    Show(ObjectName),
    /// Delete an auth method, and all tokens of its logins
    #[command(after_help = "Examples:\n  konsulctl acl method delete nomad")]
    Delete(ObjectName),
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
    Show(ObjectName),
    /// Delete a binding rule
    #[command(after_help = "Examples:\n  konsulctl acl rule delete 8d2c9f0e-5f0b-4a6e-9d5c-1f2e3a4b5c6d")]
    Delete(ObjectName),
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
pub(crate) struct ObjectName {
    /// Name or ID
    #[arg(value_name = "NAME")]
    pub(super) name: String,
}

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
    pub(super) async fn write(&self, wanted: &Value, context: &Context) -> anyhow::Result<Exit> {
        let written = |written: &Value| format!("written: {}", text(written, self.columns[0].1));
        context.show(&self.upsert_request(wanted, context).await?, written).await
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

    async fn show(&self, args: &ObjectName, context: &Context) -> anyhow::Result<Exit> {
        let object = self.read(&args.name, context).await?;
        context.output.result(&object, || format!("{object:#}"))
    }

    pub(super) async fn delete(&self, args: &ObjectName, context: &Context) -> anyhow::Result<Exit> {
        let object = self.read(&args.name, context).await?;
        let _done: bool = context.client.json(&ApiRequest::delete(self.path(&object))).await?;
        context.output.result(&object, || format!("deleted: {}", args.name))
    }
}

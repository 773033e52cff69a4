//! Policies, roles, auth methods and binding rules, in the form of Consul's API.

use crate::{
    acl::{AUTH_METHOD_KIND, AclObjectKind, BINDING_RULE_KIND, POLICY_KIND, ROLE_KIND, Upserted},
    client::{ApiRequest, path::Path},
    context::Context,
    exit::{Exit, usage_error},
    file,
    format::json::str_field,
    output::{self, Cell},
    terminal::prompt::YesArg,
};
use anyhow::bail;
use konsul_api::{acl::Token, text::escape_single_line};
use serde_json::Value;

/// The most users of a policy or role that an error names.
const LISTED_USERS_MAX: usize = 10;

/// `konsulctl acl role …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum RoleCommand {
    /// Create or replace a role
    #[command(
        after_help = "A token with a role has all policies of the role. The file is JSON, as in Consul's API.\n\n\
                      Examples:\n  \
                      echo '{\"Name\": \"app\", \"Policies\": [{\"Name\": \"app\"}]}' | konsulctl acl role write -"
    )]
    Write(JsonFileArg),
    /// List all roles
    #[command(after_help = "Examples:\n  konsulctl acl role list")]
    List,
    /// Print a role
    #[command(after_help = "Examples:\n  konsulctl acl role show app")]
    Show(ObjectNameArg),
    /// Delete a role that is not in use
    #[command(after_help = "Examples:\n  konsulctl acl role delete app")]
    Delete(DeleteGrantArgs),
}

/// `konsulctl acl method …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum AuthMethodCommand {
    /// Create or replace an auth method: clients log in with JWTs from an issuer
    #[command(
        after_help = "The file is JSON, as for Consul's auth methods of the type jwt. Config has one of JWKSURL, OIDCDiscoveryURL and \
        JWTValidationPubKeys; BoundIssuer, BoundAudiences; ClaimMappings and ListClaimMappings, which name claims for binding \
        rules; JWTSupportedAlgs and ClockSkewLeeway.\n\n\
        Examples:\n  konsulctl acl method write nomad.json\n  konsulctl acl method show nomad | konsulctl acl method write -"
    )]
    Write(JsonFileArg),
    /// List the auth methods
    #[command(after_help = "Examples:\n  konsulctl acl method list")]
    List,
    /// Print an auth method
    #[command(after_help = "Examples:\n  konsulctl acl method show nomad")]
    Show(ObjectNameArg),
    /// Delete an auth method and all tokens that were issued through it
    #[command(after_help = "Examples:\n  konsulctl acl method delete nomad")]
    Delete(DeleteObjectArgs),
}

/// `konsulctl acl rule …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum BindingRuleCommand {
    /// Create or replace a binding rule, which grants permissions to logins
    #[command(after_help = "The file is JSON, as for Consul's binding rules. It replaces the rule with its ID, \
        or else one with the same method, selector, type and name.\n\n\
        Examples:\n  echo '{\"AuthMethod\": \"nomad\", \"BindType\": \"service\", \"BindName\": \"${value.service}\"}' |\n    \
        konsulctl acl rule write -")]
    Write(JsonFileArg),
    /// List the binding rules
    #[command(after_help = "Examples:\n  konsulctl acl rule list")]
    List,
    /// Print a binding rule
    #[command(after_help = "Examples:\n  konsulctl acl rule show 8d2c9f0e-5f0b-4a6e-9d5c-1f2e3a4b5c6d")]
    Show(ObjectNameArg),
    /// Delete a binding rule
    #[command(after_help = "Examples:\n  konsulctl acl rule delete 8d2c9f0e-5f0b-4a6e-9d5c-1f2e3a4b5c6d")]
    Delete(DeleteObjectArgs),
}

/// The arguments of `write`.
#[derive(Debug, clap::Args)]
pub(crate) struct JsonFileArg {
    /// JSON file; `-` reads stdin
    #[arg(value_name = "FILE")]
    file: String,
}

/// An existing object.
#[derive(Debug, clap::Args)]
pub(crate) struct ObjectNameArg {
    /// Name or ID
    #[arg(value_name = "NAME")]
    pub(super) name: String,
}

/// The arguments of `delete`.
#[derive(Debug, clap::Args)]
pub(crate) struct DeleteObjectArgs {
    #[command(flatten)]
    object: ObjectNameArg,
    #[command(flatten)]
    confirmation: YesArg,
}

/// The arguments of `delete` for a policy or a role.
#[derive(Debug, clap::Args)]
pub(crate) struct DeleteGrantArgs {
    #[command(flatten)]
    deletion: DeleteObjectArgs,
    /// Delete it although it is in use. Its tokens lose what it allows, and gain what only it denies
    #[arg(long)]
    allow_in_use: bool,
}

pub(super) async fn run_role_command(roles: RoleCommand, context: &Context) -> anyhow::Result<Exit> {
    match roles {
        RoleCommand::Write(args) => ROLE_KIND.write_file(&args, context).await,
        RoleCommand::List => ROLE_KIND.list(context).await,
        RoleCommand::Show(args) => ROLE_KIND.show(&args, context).await,
        RoleCommand::Delete(args) => ROLE_KIND.delete_unless_used(&args, context).await,
    }
}

pub(super) async fn run_method_command(methods: AuthMethodCommand, context: &Context) -> anyhow::Result<Exit> {
    match methods {
        AuthMethodCommand::Write(args) => AUTH_METHOD_KIND.write_file(&args, context).await,
        AuthMethodCommand::List => AUTH_METHOD_KIND.list(context).await,
        AuthMethodCommand::Show(args) => AUTH_METHOD_KIND.show(&args, context).await,
        AuthMethodCommand::Delete(args) => AUTH_METHOD_KIND.delete(&args, context).await,
    }
}

pub(super) async fn run_rule_command(rules: BindingRuleCommand, context: &Context) -> anyhow::Result<Exit> {
    match rules {
        BindingRuleCommand::Write(args) => BINDING_RULE_KIND.write_file(&args, context).await,
        BindingRuleCommand::List => BINDING_RULE_KIND.list(context).await,
        BindingRuleCommand::Show(args) => BINDING_RULE_KIND.show(&args, context).await,
        BindingRuleCommand::Delete(args) => BINDING_RULE_KIND.delete(&args, context).await,
    }
}

impl AclObjectKind {
    pub(super) async fn write(&self, wanted: &Value, context: &Context) -> anyhow::Result<Exit> {
        let Upserted { object, is_changed } = self.upsert(wanted, context).await?;
        let (_heading, name_member) = self.columns[0];
        let result = if is_changed { "written" } else { "unchanged" };
        context.output.print_result(&object, || format!("{result}: {}", str_field(&object, name_member)))
    }

    async fn write_file(&self, JsonFileArg { file }: &JsonFileArg, context: &Context) -> anyhow::Result<Exit> {
        let wanted = serde_json::from_str(&file::read_text(file)?);
        let wanted = wanted.map_err(|error| usage_error(format!("{file}: not valid JSON: {error}")))?;
        self.write(&wanted, context).await
    }

    pub(super) async fn list(&self, context: &Context) -> anyhow::Result<Exit> {
        let all = self.list_summaries(&context.client).await?;
        let names: Vec<&str> = self.columns.iter().map(|(name, _)| *name).collect();
        let row =
            |object: &Value| self.columns.iter().map(|(_, member)| Cell::new(str_field(object, member))).collect();
        context.output.print_result(&all, || output::table(&names, all.iter().map(row)))
    }

    async fn show(&self, args: &ObjectNameArg, context: &Context) -> anyhow::Result<Exit> {
        let object = self.read(&args.name, context).await?;
        context.output.print_result(&object, || format!("{object:#}"))
    }

    /// Deletes a policy or a role. Writing it again would not repair its tokens, because they refer to its former id.
    pub(super) async fn delete_unless_used(&self, args: &DeleteGrantArgs, context: &Context) -> anyhow::Result<Exit> {
        let name = &args.deletion.object.name;
        if !args.allow_in_use
            && let Some(object) = self.find_summary(&[name], context).await?
        {
            let mut users = self.users(&object, context).await?;
            if users.len() > LISTED_USERS_MAX {
                let others = users.split_off(LISTED_USERS_MAX).len();
                users.push(format!("and {others} more"));
            }
            if !users.is_empty() {
                bail!(
                    "the {} {name} is in use, so it was not deleted:\n  {}\nRemove it from a token with `konsulctl acl token update ACCESSOR \
                     --remove {name}`, or pass --allow-in-use.",
                    self.noun,
                    users.join("\n  ")
                );
            }
        }
        self.delete(&args.deletion, context).await
    }

    /// Describes the tokens, roles and binding rules that have this policy or role.
    async fn users(&self, object: &Value, context: &Context) -> anyhow::Result<Vec<String>> {
        let client = &context.client;
        let filtered = |path| Path::new(path).with_param(self.noun, str_field(object, "ID"));
        let tokens: Vec<Token> = client.get(filtered("/v1/acl/tokens").with_flag("hide-secrets", true)).await?;
        let describe =
            |token: &Token| format!("token {} {}", token.accessor_id, escape_single_line(token.description.as_bytes()));
        let mut users: Vec<String> = tokens.iter().map(describe).collect();
        if self.noun == POLICY_KIND.noun {
            let roles: Vec<Value> = client.get(filtered(ROLE_KIND.list_path)).await?;
            users.extend(roles.iter().map(|role| format!("role {}", str_field(role, "Name"))));
        }
        let rules = BINDING_RULE_KIND.list_summaries(client).await?;
        let granting = rules.iter().filter(|rule| rule["BindType"] == self.noun && rule["BindName"] == object["Name"]);
        users.extend(granting.map(|rule| format!("binding rule {}", str_field(rule, "ID"))));
        Ok(users)
    }

    async fn delete(&self, args: &DeleteObjectArgs, context: &Context) -> anyhow::Result<Exit> {
        let name = &args.object.name;
        let Some(listed) = self.find_summary(&[name], context).await? else {
            return context
                .output
                .print_result(&Value::Null, || format!("unchanged: there is no {} {name}", self.noun));
        };
        let object: Value = context.client.get(self.path(&listed)).await?;
        args.confirmation
            .confirm(&format!("Delete the {} {name}? This cannot be undone.", self.noun), context.output)?;
        let _done: bool = context.client.send_for_json(&ApiRequest::delete(self.path(&object))).await?;
        context.output.print_result(&object, || format!("deleted: {name}"))
    }
}

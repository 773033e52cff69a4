//! `konsulctl acl`: access control.

mod grants;
mod import;
mod login;
mod object;
mod policy;
mod profile;
mod refusals;
mod token;

use crate::cluster::links::fetch_links;
use crate::{
    acl::{ANONYMOUS_POLICY, ANONYMOUS_TOKEN_ID},
    client::{ApiRequest, Client, ClientError, path::Path},
    context::Context,
    exit::{Exit, usage_error},
    output::{self, yes_no},
    terminal::prompt::YesArg,
};
use konsul_api::{
    acl::{Mode, ModeRequest, ModeResponse, PermissionCheck, PolicyOrRoleLink, Token},
    upgrade::UpgradeStatus,
};
use serde_json::json;

/// The rules of `--anonymous discovery`.
const ANONYMOUS_RULES: &str = "node_prefix \"\" { policy = \"read\" }\nservice_prefix \"\" { policy = \"read\" }\n";
/// The cluster version that `--anonymous local` needs.
const LOCAL_LOOKUP_VERSION: u32 = 8;

/// `konsulctl acl …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum AclCommand {
    /// Enable access control, or only record what it would deny (--watch)
    Enable(EnableArgs),
    /// Let every client read and write keys and services, or confirm that it stays so
    #[command(after_help = "Tokens, policies and roles are kept. Administration then needs sudo on a server.\n\n\
                            Examples:\n  sudo konsulctl acl disable")]
    Disable,
    /// Show whether access control is off, in watch mode, or on
    #[command(after_help = "Examples:\n  konsulctl acl status\n  konsulctl acl status --json")]
    Status,
    /// List the requests that were denied, or would have been in watch mode
    Refusals(refusals::RefusalsArgs),
    /// Check whether a token allows an operation
    #[command(
        after_help = "Checks the token in KONSUL_HTTP_TOKEN or CONSUL_HTTP_TOKEN, also if root runs the command. Exit \
                      code 1 if the token does not allow the operation.\n\n\
                      Examples:\n  konsulctl acl can key:write app/color\n  konsulctl acl can service:write web\n  \
                      konsulctl acl can operator:read"
    )]
    Can(PermissionArgs),
    /// List the tokens that allow an operation
    #[command(
        after_help = "The list omits administrators of a node, who may do everything, and applications that could log \
                      in.\n\n\
                      Examples:\n  \
                      sudo konsulctl acl who key:read app/color\n  \
                      sudo konsulctl acl who acl:write"
    )]
    Who(PermissionArgs),
    /// Create, change, list and delete tokens
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Write, list and delete policies
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    /// Write, list and delete roles, which combine several policies
    #[command(subcommand)]
    Role(object::RoleCommand),
    /// Write, list and delete auth methods, with which clients log in
    #[command(subcommand)]
    Method(object::AuthMethodCommand),
    /// Write, list and delete binding rules, which grant permissions to logins
    #[command(subcommand)]
    Rule(object::BindingRuleCommand),
    /// Copy policies, roles and tokens from a Consul cluster
    Import(import::ImportArgs),
    /// Exchange a JWT from another issuer for an access token
    Login(login::LoginArgs),
    /// Delete the access token of a login
    #[command(after_help = "Deletes the token in KONSUL_HTTP_TOKEN or CONSUL_HTTP_TOKEN.\n\n\
                            Examples:\n  konsulctl acl logout")]
    Logout,
}

/// `konsulctl acl enable`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "A new cluster has access control from its beginning, so this is for one that is open. Run it on a server, \
                  where it needs no token. It creates no token either; see `konsulctl acl token create`.\n\n\
                  Examples:\n  sudo konsulctl acl enable --watch   # refuse nothing yet\n  \
                  sudo konsulctl acl refusals         # a day later\n  \
                  sudo konsulctl acl enable"
)]
pub(crate) struct EnableArgs {
    /// Only record what would be denied, which opens a closed cluster. Each use clears that list
    #[arg(long)]
    watch: bool,
    /// Permissions of clients without a token [default: unchanged; the first time local]
    #[arg(long, value_enum)]
    anonymous: Option<AnonymousAccess>,
    /// Require the level `list`, and not just `read`, to list keys [default: unchanged; the first time false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    key_list: Option<bool>,
    #[command(flatten)]
    confirmation: YesArg,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum AnonymousAccess {
    /// Use DNS, and look up hosts and services on their own host
    Local,
    /// Use DNS, and look up hosts and services from any host
    Discovery,
    /// No permissions, not even in DNS
    None,
}

/// An operation.
#[derive(Debug, clap::Args)]
pub(crate) struct PermissionArgs {
    /// Kind of rule and access level, as in key:write
    #[arg(value_name = "KIND:ACCESS")]
    access: String,
    /// Name of the key, service, node, …
    #[arg(value_name = "NAME", default_value = "")]
    name: String,
}

pub(crate) async fn run(acl: AclCommand, context: &Context) -> anyhow::Result<Exit> {
    Box::pin(dispatch(acl, context)).await.map_err(|error| match error.downcast_ref().and_then(ClientError::status) {
        Some(401) => error
            .context("access control is off; `sudo konsulctl acl enable --watch` begins with it, and refuses nothing"),
        Some(_) | None => error,
    })
}

async fn dispatch(acl: AclCommand, context: &Context) -> anyhow::Result<Exit> {
    match acl {
        AclCommand::Enable(args) => enable(&args, context).await,
        AclCommand::Disable => disable(context).await,
        AclCommand::Status => context.send_and_print(&ApiRequest::get("/v1/acl/mode"), describe_mode).await,
        AclCommand::Refusals(args) => refusals::run(&args, context).await,
        AclCommand::Can(permission) => check_permission(&permission, context).await,
        AclCommand::Who(permission) => list_permitted_tokens(&permission, context).await,
        AclCommand::Token(args) => token::run(args, context).await,
        AclCommand::Policy(args) => policy::run(args, context).await,
        AclCommand::Role(args) => object::run_role_command(args, context).await,
        AclCommand::Method(args) => object::run_method_command(args, context).await,
        AclCommand::Rule(args) => object::run_rule_command(args, context).await,
        AclCommand::Import(args) => import::run(&args, context).await,
        AclCommand::Login(args) => login::login(&args, context).await,
        AclCommand::Logout => {
            let deleted = |_: &bool| "The token is deleted.".to_owned();
            context.send_and_print(&ApiRequest::post("/v1/acl/logout"), deleted).await
        }
    }
}

async fn fetch_mode(context: &Context) -> anyhow::Result<ModeResponse> {
    Ok(context.client.get("/v1/acl/mode").await?)
}

async fn set_mode(wanted: ModeRequest, client: &Client) -> anyhow::Result<ModeResponse> {
    let result = client.send_for_json(&ApiRequest::put("/v1/acl/mode").json(&wanted)?).await;
    // The version is read only after a failure, because that needs another permission and waits for every member.
    if result.is_err()
        && wanted.local_lookup == Some(true)
        && let Ok(status) = client.get::<UpgradeStatus>("/v1/cluster/upgrade").await
        && status.cluster_version < LOCAL_LOOKUP_VERSION
    {
        anyhow::bail!(
            "the cluster is at version {}, and `--anonymous local` (the default) needs version {LOCAL_LOOKUP_VERSION}: \
             upgrade every node, then run `konsulctl upgrade finalize`; or use `--anonymous discovery`, which allows \
             lookups from any host",
            status.cluster_version
        );
    }
    Ok(result?)
}

async fn disable(context: &Context) -> anyhow::Result<Exit> {
    let before = fetch_mode(context).await?;
    if before.mode == Mode::Off && before.open_confirmed {
        return context.output.print_result(&before, || "unchanged: access control is off".to_owned());
    }
    let now = set_mode(ModeRequest { mode: Mode::Off, ..ModeRequest::default() }, &context.client).await?;
    context.output.print_result(&now, || "Every client may read and write keys and services.".to_owned())
}

/// Grants the permissions of clients without a token, and then sets the mode. So access control is enforced only after clients have the
/// permissions that they need.
async fn enable(args: &EnableArgs, context: &Context) -> anyhow::Result<Exit> {
    let client = &context.client;
    let wanted = if args.watch { Mode::Watch } else { Mode::On };
    let before = fetch_mode(context).await?;
    let opens_cluster = args.watch && before.mode == Mode::On;
    if opens_cluster {
        let question =
            "Watch mode refuses nothing, so every client can then read and change all keys. Open the cluster?";
        args.confirmation.confirm(question, context.output)?;
    }
    let is_first_time = before.mode == Mode::Off && !before.bootstrapped;
    let anonymous = args.anonymous.or_else(|| is_first_time.then_some(AnonymousAccess::Local));
    let mut current = before.clone();
    let mut changes_anonymous = false;
    if let Some(anonymous) = anonymous {
        // A token can be changed only while access control is not off. Watch mode refuses no request.
        let mode = if before.mode == Mode::Off { Mode::Watch } else { before.mode };
        let gains_lookup = anonymous == AnonymousAccess::Local && !before.local_lookup;
        if mode != before.mode || gains_lookup {
            let request = ModeRequest { mode, local_lookup: gains_lookup.then_some(true), key_list: None };
            current = set_mode(request, client).await?;
        }
        changes_anonymous = grant_anonymous(anonymous, client).await?;
    }
    let loses_lookup = current.local_lookup && anonymous.is_some_and(|anonymous| anonymous != AnonymousAccess::Local);
    let changes_key_list = args.key_list.is_some_and(|key_list| key_list != current.key_list);
    // The mode `watch` is set even if it is the current one, because that clears the list of refusals.
    if args.watch || current.mode != wanted || changes_key_list || loses_lookup {
        let request =
            ModeRequest { mode: wanted, local_lookup: loses_lookup.then_some(false), key_list: args.key_list };
        current = set_mode(request, client).await?;
    }
    context.output.print_result(&current, String::new)?;
    let is_unchanged = current == before && !changes_anonymous;
    context.output.note(match wanted {
        Mode::On if is_unchanged => "unchanged: access control is on",
        Mode::Watch if opens_cluster => {
            "The cluster is open now: every client can read and change all keys, until you run `konsulctl acl enable`. \
             `konsulctl acl refusals` lists what would be refused."
        }
        Mode::Watch => {
            "Nothing is refused yet. List what would be refused with `konsulctl acl refusals`, and give these clients \
             tokens."
        }
        Mode::Off | Mode::On => "Requests that a token does not allow are refused from now on.",
    });
    Ok(Exit::Done)
}

/// Sets the permissions of clients without a token. Returns whether they had others.
async fn grant_anonymous(anonymous: AnonymousAccess, client: &Client) -> anyhow::Result<bool> {
    let mut links = Vec::new();
    if anonymous == AnonymousAccess::Discovery {
        let policy = json!({ "Name": ANONYMOUS_POLICY, "Rules": ANONYMOUS_RULES,
            "Description": "For clients without a token: DNS, HAProxy, Prometheus" });
        policy::create_if_missing(&policy, client).await?;
        links.push(PolicyOrRoleLink { name: ANONYMOUS_POLICY.to_owned(), ..PolicyOrRoleLink::default() });
    }
    let token = json!({ "Description": "Anonymous Token", "Policies": links });
    let path = Path::of_object("/v1/acl/token/", ANONYMOUS_TOKEN_ID);
    let before: Token = client.get(path.clone()).await?;
    let after: Token = client.send_for_json(&ApiRequest::put(path).json(&token)?).await?;
    Ok(after.hash != before.hash)
}

fn describe_mode(now: &ModeResponse) -> String {
    let meaning = match now.mode {
        Mode::Off => "off: every client may read and write keys and services",
        Mode::Watch => "watch: nothing is refused, but refusals are recorded",
        Mode::On => "on: requests that a token does not allow are refused",
    };
    let without_token = match now.mode {
        Mode::Off | Mode::Watch => "everything but administration",
        Mode::On if now.local_lookup => "DNS, lookups on the client's own host, and what the anonymous token allows",
        Mode::On => "what the anonymous token allows",
    };
    output::format_fields(&[("Access control", meaning.to_owned()), ("Without a token", without_token.to_owned())])
}

impl PermissionArgs {
    /// Returns the kind of rule and the access level.
    fn resource_and_access(&self) -> anyhow::Result<(&str, &str)> {
        self.access.split_once(':').ok_or_else(|| {
            usage_error(format!("{:?} is not a permission; write it like key:write or service:read", self.access))
        })
    }
}

async fn check_permission(permission: &PermissionArgs, context: &Context) -> anyhow::Result<Exit> {
    let (resource, access) = permission.resource_and_access()?;
    let query = PermissionCheck {
        resource: resource.to_owned(),
        access: access.to_owned(),
        segment: permission.name.clone(),
        allow: false,
    };
    let request = ApiRequest::post("/v1/internal/acl/authorize").json(&[query])?;
    let responses: Vec<PermissionCheck> = context.client.send_for_json(&request).await?;
    let is_allowed = responses.first().is_some_and(|response| response.allow);
    context.output.print_result(&responses, || yes_no(is_allowed).to_owned())?;
    Ok(if is_allowed { Exit::Done } else { Exit::Failed })
}

async fn list_permitted_tokens(permission: &PermissionArgs, context: &Context) -> anyhow::Result<Exit> {
    // This only validates the argument, which the server gets as it was typed.
    permission.resource_and_access()?;
    let path = Path::new("/v1/acl/who").with_param("right", &permission.access).with_param("name", &permission.name);
    let tokens: Vec<Token> = context.client.get(path).await?;
    // The client may not be allowed to list the links.
    let links = fetch_links(&context.client).await.unwrap_or_default();
    for link in links.into_iter().filter(|link| link.incoming.is_some()) {
        let name = link.datacenter;
        context
            .output
            .note(&format!("The clients of {name} are not listed; see `konsulctl cluster link-policy {name}`."));
    }
    context.output.print_list(&tokens, "no token allows it", || token::tokens_table(&tokens))
}

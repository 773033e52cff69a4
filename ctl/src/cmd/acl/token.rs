//! `konsulctl acl token`: access tokens of clients.

use super::{grants::GrantArgs, profile};
use crate::{
    client::{ApiRequest, path::Path},
    context::Context,
    exit::{Exit, usage_error},
    file,
    format::duration,
    output::{self, Cell},
    terminal::prompt::YesArg,
};
use konsul_api::acl::{NodeIdentity, ServiceIdentity, Token};
use serde_json::json;
use std::time::Duration;

/// `konsulctl acl token …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token, and print its secret once
    Create(Box<CreateTokenArgs>),
    /// Change the permissions or the description of a token, and keep its secret
    Update(Box<UpdateTokenArgs>),
    /// List all tokens, without their secrets
    #[command(after_help = "Examples:\n  konsulctl acl token list")]
    List,
    /// Delete a token, which revokes it on every node
    #[command(after_help = "Examples:\n  konsulctl acl token delete 8d2c9f0e-5f0b-4a6e-9d5c-1f2e3a4b5c6d")]
    Delete {
        /// Accessor ID, as `acl token list` shows it
        #[arg(value_name = "ACCESSOR")]
        accessor: String,
        #[command(flatten)]
        confirmation: YesArg,
    },
}

/// `konsulctl acl token create`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Only the secret, or the profile, is written to stdout. Give a secret to the client in a file or as \
                        CONSUL_HTTP_TOKEN.\n\n\
                        --for grants the permissions that a known application needs: patroni:SCOPE, prometheus or \
                        vault:PATH, as in vault:vault.\n\n\
                        Examples:\n  \
                        konsulctl acl token create --keys web/ --service web\n  \
                        konsulctl acl token create --policy app --description \"deploys the app\"\n  \
                        konsulctl acl token create --for patroni:pg1 >patroni.token\n  \
                        konsulctl acl token create --keys billing/ --description ben --ttl 90d --profile >ben.toml\n  \
                        konsulctl acl token create --management --ttl 8h"
)]
pub(crate) struct CreateTokenArgs {
    #[command(flatten)]
    grants: GrantArgs,
    /// How long the token is valid, at least 1m [default: until it is deleted]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    ttl: Option<Duration>,
    /// File with the secret, a UUID that the client already has; `-` reads stdin. With it, the command can be repeated [default: a new secret]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<String>,
    /// Print a file for a person's computer, with the servers' HTTPS addresses, the CA and the secret. konsulctl reads it as ~/.config/konsul/config.toml
    #[arg(long)]
    profile: bool,
    /// Description
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
}

/// `konsulctl acl token update`.
#[derive(Debug, clap::Args)]
#[command(after_help = "The token keeps its other permissions. Its clients need no restart.\n\n\
                        Examples:\n  \
                        konsulctl acl token update 8d2c9f0e-5f0b-4a6e-9d5c-1f2e3a4b5c6d --allow 'key_prefix:read shared/'\n  \
                        konsulctl acl token update 8d2c9f0e-5f0b-4a6e-9d5c-1f2e3a4b5c6d --remove old --policy new")]
pub(crate) struct UpdateTokenArgs {
    /// Accessor ID, as `acl token list` shows it
    #[arg(value_name = "ACCESSOR")]
    accessor: String,
    #[command(flatten)]
    grants: GrantArgs,
    /// Remove a policy, a role or an identity such as 'service web', as `acl token list` names it; may be repeated
    #[arg(long, value_name = "NAME")]
    remove: Vec<String>,
    /// New description
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
}

pub(super) async fn run(tokens: TokenCommand, context: &Context) -> anyhow::Result<Exit> {
    match tokens {
        TokenCommand::Create(args) => create(&args, context).await,
        TokenCommand::Update(args) => update(&args, context).await,
        TokenCommand::List => list(context).await,
        TokenCommand::Delete { accessor, confirmation } => delete(&accessor, confirmation, context).await,
    }
}

async fn create(args: &CreateTokenArgs, context: &Context) -> anyhow::Result<Exit> {
    if args.grants.is_empty() {
        return Err(usage_error(
            "specify what the token allows with --keys, --service, --allow, --policy, --role, --for or --management",
        ));
    }
    let secret = match &args.secret_file {
        Some(path) => read_secret(path)?,
        None => String::new(),
    };
    // First, so that a failure leaves no token behind.
    let profile = if args.profile { Some(profile::describe_cluster(context).await?) } else { None };
    let mut wanted = Token::default();
    args.grants.add_to(&mut wanted, context).await?;
    let body = json!({
        "SecretID": secret,
        "Description": args.description.as_ref().or(args.grants.client.as_ref()).cloned().unwrap_or_default(),
        "Policies": wanted.policies,
        "Roles": wanted.roles,
        "ServiceIdentities": wanted.service_identities,
        "ExpirationTTL": args.ttl.map(duration::to_query_value).unwrap_or_default(),
    });
    // With a given secret, the server returns the token of an earlier run if it is the same.
    let before = if args.secret_file.is_some() { fetch_tokens(context).await? } else { Vec::new() };
    let path = Path::new("/v1/acl/token").with_flag("refuse-revoked", args.secret_file.is_some());
    let token: Token = context.client.send_for_json(&ApiRequest::put(path).json(&body)?).await?;
    if let Some(mut profile) = profile {
        profile.token.clone_from(&token.secret_id);
        context.output.print_result(&profile, || profile.to_toml())?;
    } else {
        context.output.print_result(&token, || token.secret_id.clone())?;
    }
    if before.iter().any(|known| known.accessor_id == token.accessor_id) {
        context.output.note("unchanged: this token already exists");
    }
    context.output.note(&format!("To revoke it: konsulctl acl token delete {}", token.accessor_id));
    Ok(Exit::Done)
}

/// Reads a secret. The server would replace an empty one with a random one, which the client does not have.
fn read_secret(path: &str) -> anyhow::Result<String> {
    let secret = file::read_text(path)?.trim().to_owned();
    anyhow::ensure!(!secret.is_empty(), "--secret-file {path} is empty, so no token was created; put a UUID into it");
    Ok(secret)
}

async fn update(args: &UpdateTokenArgs, context: &Context) -> anyhow::Result<Exit> {
    if args.grants.is_empty() && args.remove.is_empty() && args.description.is_none() {
        return Err(usage_error(
            "specify what to change, for example with --allow, --policy, --remove or --description",
        ));
    }
    let path = Path::of_object("/v1/acl/token/", &args.accessor);
    let before: Token = context.client.get(path.clone()).await?;
    let mut wanted = Token { secret_id: String::new(), ..before.clone() };
    for name in &args.remove {
        if !grant_names(&before).contains(name) {
            context.output.note(&format!("Note: the token does not have {name}"));
        }
        wanted.policies.retain(|link| link.name != *name);
        wanted.roles.retain(|link| link.name != *name);
        wanted.service_identities.retain(|service| service_grant_name(service) != *name);
        wanted.node_identities.retain(|node| node_grant_name(node) != *name);
    }
    args.grants.add_to(&mut wanted, context).await?;
    if let Some(description) = &args.description {
        wanted.description.clone_from(description);
    }
    let after: Token = context.client.send_for_json(&ApiRequest::put(path).json(&wanted)?).await?;
    let after = Token { secret_id: String::new(), ..after };
    let result = if after.hash == before.hash { "unchanged" } else { "changed" };
    context.output.print_result(&after, || format!("{result}: {}", after.accessor_id))
}

/// Returns the names of a token's policies, roles and identities.
fn grant_names(token: &Token) -> Vec<String> {
    let links = token.policies.iter().chain(&token.roles).map(|link| link.name.clone());
    let services = token.service_identities.iter().map(service_grant_name);
    links.chain(services).chain(token.node_identities.iter().map(node_grant_name)).collect()
}

fn service_grant_name(service: &ServiceIdentity) -> String {
    format!("service {}", service.service_name)
}

fn node_grant_name(node: &NodeIdentity) -> String {
    format!("node {}", node.node_name)
}

/// Returns a table of tokens with their permissions.
pub(super) fn tokens_table(tokens: &[Token]) -> String {
    output::table(&["ACCESSOR", "ALLOWS", "EXPIRES", "DESCRIPTION"], tokens.iter().map(token_row))
}

fn token_row(token: &Token) -> Vec<Cell> {
    let expires = token.expiration_time.as_deref().unwrap_or("-");
    output::row(&[&token.accessor_id, &grant_names(token).join(", "), &expires, &token.description])
}

/// Returns all tokens without their secrets, because lists end up in logs and tickets.
async fn fetch_tokens(context: &Context) -> anyhow::Result<Vec<Token>> {
    let mut tokens: Vec<Token> =
        context.client.get(Path::new("/v1/acl/tokens").with_flag("hide-secrets", true)).await?;
    tokens.iter_mut().for_each(|token| token.secret_id.clear());
    Ok(tokens)
}

async fn list(context: &Context) -> anyhow::Result<Exit> {
    let tokens = fetch_tokens(context).await?;
    context.output.print_result(&tokens, || tokens_table(&tokens))
}

async fn delete(accessor: &str, confirmation: YesArg, context: &Context) -> anyhow::Result<Exit> {
    let path = Path::new(&format!("/v1/acl/token/{accessor}"));
    // The API answers the deletion of a missing token like any other, so the token is read first.
    match context.client.get::<Token>(path.clone()).await {
        Ok(_) => {}
        Err(error) if matches!(error.status(), Some(403 | 404)) => {
            // Only a deletion reports that the user has passed a secret instead of an accessor, or lacks the permission.
            let _: bool = context.client.send_for_json(&ApiRequest::delete(path)).await?;
            return context.output.print_result(&false, || format!("unchanged: no token has the accessor {accessor}"));
        }
        Err(error) => return Err(error.into()),
    }
    confirmation.confirm(&format!("Delete the token {accessor}? Its clients lose access at once."), context.output)?;
    context.send_and_print(&ApiRequest::delete(path), |_: &bool| format!("deleted: {accessor}")).await
}

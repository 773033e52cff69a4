//! `konsulctl acl token`: access tokens of clients.

use super::policy;
use crate::{
    client::{ApiRequest, path::Path},
    context::Context,
    exit::{Exit, usage_error},
    file,
    format::duration,
    output::{self, Cell},
    terminal::prompt::YesArg,
};
use konsul_api::acl::{PolicyOrRoleLink, ServiceIdentity, Token};
use serde_json::json;
use std::time::Duration;

/// `konsulctl acl token …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token, and print its secret once
    Create(Box<CreateTokenArgs>),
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
#[command(after_help = "Only the secret is written to stdout. Give it to the client in a file or as \
                        CONSUL_HTTP_TOKEN.\n\n\
                        --for grants the permissions that a known application needs: patroni:SCOPE, prometheus or \
                        vault:PATH, as in vault:vault.\n\n\
                        Examples:\n  \
                        konsulctl acl token create --policy app --description \"deploys the app\"\n  \
                        konsulctl acl token create --service web\n  \
                        konsulctl acl token create --for patroni:pg1 >patroni.token\n  \
                        konsulctl acl token create --management --ttl 8h")]
pub(crate) struct CreateTokenArgs {
    /// Policy of the token; may be repeated
    #[arg(long, value_name = "POLICY")]
    policy: Vec<String>,
    /// A role, which stands for several policies; may be repeated
    #[arg(long, value_name = "ROLE")]
    role: Vec<String>,
    /// Allow the client to provide this service; may be repeated
    #[arg(long, value_name = "SERVICE")]
    service: Vec<String>,
    /// Allow what this application needs
    #[arg(long = "for", value_name = "CLIENT")]
    client: Option<String>,
    /// Allow everything
    #[arg(long)]
    management: bool,
    /// How long the token is valid, at least 1m [default: until it is deleted]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    ttl: Option<Duration>,
    /// File with the secret, a UUID that the client already has; `-` reads stdin. With it, the command can be repeated [default: a new secret]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<String>,
    /// Description
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
}

pub(super) async fn run(tokens: TokenCommand, context: &Context) -> anyhow::Result<Exit> {
    match tokens {
        TokenCommand::Create(args) => create(&args, context).await,
        TokenCommand::List => list(context).await,
        TokenCommand::Delete { accessor, confirmation } => delete(&accessor, confirmation, context).await,
    }
}

/// Returns the name and the rules of the policy that a known application needs.
fn preset_policy(client: &str) -> anyhow::Result<(String, String)> {
    let (program, name) = client.split_once(':').unwrap_or((client, ""));
    let is_valid = name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'));
    let rules = match (program, name) {
        ("prometheus", "") => "agent_prefix \"\" { policy = \"read\" }\nnode_prefix \"\" { policy = \"read\" }\n\
            service_prefix \"\" { policy = \"read\" }\n"
            .to_owned(),
        ("patroni", scope) if is_valid && !scope.is_empty() => format!(
            "key_prefix \"service/{scope}/\" {{ policy = \"write\" }}\nservice_prefix \"{scope}\" {{ policy = \"write\" }}\n\
             session_prefix \"\" {{ policy = \"write\" }}\n"
        ),
        ("vault", path) if is_valid && !path.is_empty() => format!(
            "key_prefix \"{path}/\" {{ policy = \"write\" }}\nservice \"vault\" {{ policy = \"write\" }}\n\
             agent_prefix \"\" {{ policy = \"read\" }}\nsession_prefix \"\" {{ policy = \"write\" }}\n"
        ),
        _ => {
            let text = format!(
                "--for {client}: unknown application; use patroni:SCOPE, prometheus or vault:PATH, with letters, \
                 digits, - and _"
            );
            return Err(usage_error(text));
        }
    };
    let name = if name.is_empty() { program.to_owned() } else { format!("{program}-{name}") };
    Ok((name, rules))
}

async fn create(args: &CreateTokenArgs, context: &Context) -> anyhow::Result<Exit> {
    let mut policies = args.policy.clone();
    if args.management {
        policies.push("global-management".to_owned());
    }
    let preset = args.client.as_deref().map(preset_policy).transpose()?;
    if policies.is_empty() && args.role.is_empty() && args.service.is_empty() && preset.is_none() {
        return Err(usage_error(
            "specify what the token allows with --policy, --role, --service, --for or --management",
        ));
    }
    if let Some((name, rules)) = preset {
        policy::create_if_missing(&json!({ "Name": name, "Rules": rules }), &context.client).await?;
        policies.push(name);
    }
    let secret = match &args.secret_file {
        Some(path) => file::read_text(path)?,
        None => String::new(),
    };
    let services = args.service.iter().map(|name| ServiceIdentity { service_name: name.clone(), ..Default::default() });
    let body = json!({
        "SecretID": secret.trim(),
        "Description": args.description.clone().or_else(|| args.client.clone()).unwrap_or_default(),
        "Policies": links_by_name(policies),
        "Roles": links_by_name(args.role.clone()),
        "ServiceIdentities": services.collect::<Vec<_>>(),
        "ExpirationTTL": args.ttl.map(duration::to_query_value).unwrap_or_default(),
    });
    // With a given secret, the server returns the token of an earlier run if it is the same.
    let before = if args.secret_file.is_some() { fetch_tokens(context).await? } else { Vec::new() };
    let token: Token = context.client.send_for_json(&ApiRequest::put("/v1/acl/token").json(&body)?).await?;
    context.output.print_result(&token, || token.secret_id.clone())?;
    if before.iter().any(|known| known.accessor_id == token.accessor_id) {
        context.output.note("unchanged: this token already exists");
    }
    context.output.note(&format!("To revoke it: konsulctl acl token delete {}", token.accessor_id));
    Ok(Exit::Done)
}

fn links_by_name(names: Vec<String>) -> Vec<PolicyOrRoleLink> {
    names.into_iter().map(|name| PolicyOrRoleLink { name, ..PolicyOrRoleLink::default() }).collect()
}

/// Returns a table of tokens with their permissions.
pub(super) fn tokens_table(tokens: &[Token]) -> String {
    output::table(&["ACCESSOR", "ALLOWS", "EXPIRES", "DESCRIPTION"], tokens.iter().map(token_row))
}

fn token_row(token: &Token) -> Vec<Cell> {
    let policies = token.policies.iter().chain(&token.roles).map(|link| link.name.clone());
    let services = token.service_identities.iter().map(|service| format!("service {}", service.service_name));
    let nodes = token.node_identities.iter().map(|node| format!("node {}", node.node_name));
    let allows: Vec<String> = policies.chain(services).chain(nodes).collect();
    let expires = token.expiration_time.as_deref().unwrap_or("-");
    output::row(&[&token.accessor_id, &allows.join(", "), &expires, &token.description])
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

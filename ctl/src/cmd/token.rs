//! `konsulctl cluster generate-token`, `tokens`, `revoke-token`: manage the tokens with which nodes join.

use crate::{
    client::ApiRequest,
    context::Context,
    exit::{Exit, usage_error},
    format::duration,
    output::{self, ApiNameCell, Cell},
};
use anyhow::anyhow;
use konsul_api::{
    app::invalid_name_reason,
    join_token::{
        JoinRole, JoinTokenInfo, JoinTokenRequest, JoinTokenResponse, JoinTokenRevoked, JoinTokenState, JoinTokenUse,
    },
    token::{BOOTSTRAP_NODES_MAX, Purpose, RANDOM_BYTES, Token, TokenId},
};
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::Serialize;
use std::net::SocketAddr;

/// Number of nodes that the list of tokens names for each token.
const LISTED_NODES_MAX: usize = 10;

/// `konsulctl cluster generate-token`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Only the token is written to stdout, so that scripts can use it. It is a secret until it expires.\n\n\
                  Examples:\n  konsulctl cluster generate-token\n  \
                  konsulctl cluster generate-token --ttl 24h --uses 4\n  \
                  konsulctl cluster generate-token --role agent            # for hosts that do not become members\n  \
                  konsulctl cluster generate-token --role agent --apps web,worker\n  \
                  konsulctl cluster generate-token --role agent --autoscale\n  \
                  konsulctl cluster generate-token --role datacenter       # lets another cluster link to this one\n  \
                  konsulctl cluster generate-token --bootstrap --nodes 3   # asks no server"
)]
pub(crate) struct GenerateTokenArgs {
    /// How long the token is valid, 1m to 720h [default: 1h, or 24h for agents]
    #[arg(long, value_name = "DURATION", value_parser = duration::validate_go_syntax)]
    ttl: Option<String>,
    /// How many nodes may join with it [default: 1, or any number of agents]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    uses: Option<u32>,
    /// Role of the new nodes [default: voter]
    #[arg(long, value_enum)]
    role: Option<JoinRoleArg>,
    /// For the agents of an autoscaling group: valid until revoked, and a host is removed after it has been unreachable for an hour
    #[arg(long, conflicts_with_all = ["ttl", "uses", "bootstrap"])]
    autoscale: bool,
    /// Let the new agents act for these applications, as `konsulctl nodes allow` does. The token is then as secret as their keys
    #[arg(long, value_name = "APP,...", value_delimiter = ',', conflicts_with = "bootstrap")]
    apps: Vec<String>,
    /// Create one token for several new nodes that form a cluster together
    #[arg(long, requires = "nodes", conflicts_with_all = ["ttl", "uses", "role"])]
    bootstrap: bool,
    /// Number of these nodes
    #[arg(long, value_name = "N", requires = "bootstrap", value_parser = node_count_parser())]
    nodes: Option<u32>,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum JoinRoleArg {
    /// Votes as soon as it has caught up
    Voter,
    /// Holds the data, but never votes
    Learner,
    /// Holds no data: applications on the host use the cluster through its agent
    Agent,
    /// No node joins: another cluster links to this one with `konsulctl cluster link`
    Datacenter,
}

fn node_count_parser() -> impl clap::builder::TypedValueParser<Value = u32> {
    clap::value_parser!(u32).range(1..=i64::from(BOOTSTRAP_NODES_MAX))
}

/// The output of `--json` for a bootstrap token.
#[derive(Debug, Serialize)]
struct BootstrapTokenOutput {
    token: String,
    id: String,
    nodes: u32,
}

pub(super) async fn generate(args: &GenerateTokenArgs, context: &Context) -> anyhow::Result<Exit> {
    if let Some(nodes) = args.nodes {
        return create_bootstrap_token(nodes, context);
    }
    if args.autoscale && !matches!(args.role, Some(JoinRoleArg::Agent)) {
        return Err(usage_error("--autoscale is only for agents: add --role agent"));
    }
    if !args.apps.is_empty() && !matches!(args.role, Some(JoinRoleArg::Agent)) {
        return Err(usage_error("--apps is only for agents: add --role agent"));
    }
    if let Some(why) = args.apps.iter().find_map(|app| invalid_name_reason(app)) {
        return Err(usage_error(why));
    }
    let request = JoinTokenRequest {
        apps: args.apps.clone(),
        ttl: args.ttl.clone(),
        uses: args.uses,
        role: args.role.map(|role| match role {
            JoinRoleArg::Voter => JoinRole::Voter,
            JoinRoleArg::Learner => JoinRole::Learner,
            JoinRoleArg::Agent => JoinRole::Agent,
            JoinRoleArg::Datacenter => JoinRole::Datacenter,
        }),
        autoscale: args.autoscale.then_some(true),
    };
    let request = ApiRequest::post("/v1/cluster/join-token").json(&request)?;
    let response: JoinTokenResponse = context.client.send_for_json(&request).await?;
    context.output.print_result(&response, || response.token.clone())?;
    let who = format_node_count(response.uses, &ApiNameCell(response.role).to_string());
    let id = &response.id;
    let until = response.expires_at.as_deref().unwrap_or("it is revoked");
    let next = match response.role {
        JoinRole::Voter | JoinRole::Learner | JoinRole::Agent => "On the new host: konsulctl cluster join -",
        JoinRole::Datacenter => "On a server of the other cluster: konsulctl cluster link -",
    };
    context.output.note(&format!(
        "For {who}, until {until}. {next}    # and paste it\n\
         To revoke it: konsulctl cluster revoke-token {id}"
    ));
    if let Some(address) = loopback_only_address(&response.token) {
        context.output.note(&format!(
            "Only nodes on the same host can use this token, because the cluster's node has the address {address}. \
             For other hosts, set peer.listen or peer.advertise, restart the node, and create another token."
        ));
    }
    Ok(Exit::Done)
}

/// Returns an address in the token if all of them are loopback addresses, so that nodes on other hosts cannot use it.
fn loopback_only_address(token: &str) -> Option<String> {
    let token = Token::parse_any(token).ok()?;
    let contacts = token.contacts();
    if contacts.iter().all(|contact| is_loopback(contact)) { contacts.first().cloned() } else { None }
}

fn is_loopback(contact: &str) -> bool {
    match contact.parse::<SocketAddr>() {
        Ok(address) => address.ip().is_loopback(),
        Err(_name) => contact.starts_with("localhost:"),
    }
}

/// Creates a bootstrap token locally, because there is no cluster yet.
fn create_bootstrap_token(node_count: u32, context: &Context) -> anyhow::Result<Exit> {
    let mut random = [0; RANDOM_BYTES];
    SystemRandom::new().fill(&mut random).map_err(|_| anyhow!("the operating system gives no random numbers"))?;
    let token = Token::from_random(Purpose::Bootstrap { node_count }, Vec::new(), &random);
    let made = BootstrapTokenOutput { token: token.render(), id: token.id().to_string(), nodes: node_count };
    context.output.print_result(&made, || made.token.clone())?;
    context.output.note(&format!(
        "Install it on {} and no others, then start or restart each. When all have joined, delete it there and in your provisioning.",
        format_node_count(Some(node_count), "new node")
    ));
    Ok(Exit::Done)
}

fn format_node_count(count: Option<u32>, what: &str) -> String {
    match count {
        None => "any number of hosts".to_owned(),
        Some(1) => format!("one {what}"),
        Some(count) => format!("{count} {what}s"),
    }
}

fn state_label(state: JoinTokenState) -> &'static str {
    match state {
        JoinTokenState::Valid => "valid",
        JoinTokenState::Expired => "expired",
        JoinTokenState::UsedUp => "used up",
        JoinTokenState::Revoked => "revoked",
    }
}

pub(super) async fn list(context: &Context) -> anyhow::Result<Exit> {
    let tokens: Vec<JoinTokenInfo> = context.client.get("/v1/cluster/join-token").await?;

    context.output.print_list(&tokens, "no tokens; create one with `konsulctl cluster generate-token`", || {
        output::table(&["ID", "STATE", "ROLE", "USED", "EXPIRES", "MADE FROM", "USED BY"], tokens.iter().map(token_row))
    })
}

fn token_row(token: &JoinTokenInfo) -> Vec<Cell> {
    let state = state_label(token.state);
    let used = match token.uses {
        Some(uses) => format!("{} of {uses}", token.used_by.len()),
        None => format!("{} of any number", token.used_by.len()),
    };
    let expires = token.expires_at.as_deref().unwrap_or("until revoked");
    let nodes = joined_node_names(&token.used_by);
    let role = ApiNameCell(token.role);
    let role = if token.apps.is_empty() { role.to_string() } else { format!("{role} for {}", token.apps.join(",")) };
    output::row(&[&token.id, &state, &role, &used, &expires, &token.created_from, &nodes])
}

/// Returns the names of the first nodes that joined with a token, because there may be thousands.
fn joined_node_names(used_by: &[JoinTokenUse]) -> String {
    let first: Vec<&str> = used_by.iter().take(LISTED_NODES_MAX).map(|used| used.name.as_str()).collect();
    match used_by.len() {
        0 => "-".to_owned(),
        all if all > first.len() => format!("{} and {} more", first.join(", "), all - first.len()),
        _ => first.join(", "),
    }
}

pub(super) async fn revoke(given: &str, context: &Context) -> anyhow::Result<Exit> {
    // Accepts the id or the whole token, because a user may not know which part is the id. The secret part is never sent.
    let id = TokenId::parse(given).or_else(|| Token::parse_any(given).ok().map(|token| token.id()));
    let wrong = "this is not a token id, which has eight characters of a-z and 2-7; see `konsulctl cluster tokens`";
    let id = id.ok_or_else(|| usage_error(wrong))?;
    let request = ApiRequest::delete(format!("/v1/cluster/join-token/{id}"));
    let text = |revoked: &JoinTokenRevoked| format!("the token {} is revoked: no node can join with it", revoked.id);
    context.send_and_print(&request, text).await
}

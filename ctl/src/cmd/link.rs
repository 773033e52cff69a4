//! `konsulctl cluster link`, `links`, `link-policy` and `unlink`: manage the links between datacenters.

use crate::{
    acl::check_rule_names,
    client::{ApiRequest, path::Path},
    cluster::links::{describe_outgoing, fetch_links},
    context::Context,
    exit::Exit,
    file,
    output::{self, ApiNameCell, Cell, problem_cell},
    terminal::prompt::read_token,
};
use anyhow::{Context as _, bail};
use konsul_api::{
    link::{DEFAULT_LINK_POLICY, LinkHealth, LinkInfo, LinkPolicyRequest, LinkRequest, LinkState},
    token::Token,
};
use std::{
    path::PathBuf,
    time::{Duration, Instant},
};
use tokio::time::sleep;

const LINKS_PATH: &str = "/v1/cluster/links";
/// The server tries each address of the other cluster, twice.
const CREATE_TIMEOUT: Duration = Duration::from_secs(120);
/// Each server knows within this time whether its connection works.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The commands about links below `konsulctl cluster`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum LinkCommand {
    /// Link this cluster to another datacenter, so that its clients can use that one
    #[command(
        after_help = "A link has one direction, and its servers need only the port for peers (8300) of the other cluster. \
                      For the other direction, create a second link. Exit code 1 if a server cannot use the link.\n\n\
                      Examples:\n  ssh dc2-n1 sudo konsulctl cluster generate-token --role datacenter | sudo konsulctl cluster link -\n  \
                      sudo konsulctl cluster link --token-file token.txt --via gateway.dc2.example.com:8300"
    )]
    Link {
        /// Token that `konsulctl cluster generate-token --role datacenter` printed in the other cluster; `-` reads it from
        /// standard input
        #[arg(value_name = "TOKEN", required_unless_present = "token_file", conflicts_with = "token_file")]
        token: Option<String>,
        /// Read the token from this file
        #[arg(long, value_name = "FILE")]
        token_file: Option<PathBuf>,
        /// Always use these addresses, for example behind NAT; may be repeated, or separated by commas [default: those of
        /// the other cluster's servers, as they change]
        #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
        via: Vec<String>,
    },
    /// List the links with other datacenters, and whether they work
    Links,
    /// Show or replace the policy that limits what another datacenter may do here
    #[command(
        after_help = "The policy applies even if access control is off. It may allow reading hosts and services, as it does \
                      by default, and reading and writing keys.\n\n\
                      Examples:\n  sudo konsulctl cluster link-policy dc1 > dc1.hcl\n  \
                      echo 'key_prefix \"shared/\" { policy = \"write\" }' >> dc1.hcl\n  \
                      sudo konsulctl cluster link-policy dc1 --set dc1.hcl"
    )]
    LinkPolicy {
        /// The datacenter that has a link to this one
        datacenter: String,
        /// Replace the policy by the rules in this file; `-` reads them from standard input
        #[arg(long, value_name = "FILE")]
        set: Option<String>,
    },
    /// Remove the links with another datacenter
    #[command(
        after_help = "The command changes only this cluster, so it also works if the other one is lost. A new link needs a \
                      new token.\n\n\
                      Examples:\n  sudo konsulctl cluster unlink dc2\n  sudo konsulctl cluster unlink dc2 --only incoming"
    )]
    Unlink {
        /// The other datacenter
        datacenter: String,
        /// Keep the link in the other direction
        #[arg(long, value_enum)]
        only: Option<Direction>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Direction {
    /// The link by which this cluster uses the other one
    Outgoing,
    /// The link by which the other cluster uses this one
    Incoming,
}

pub(crate) async fn run(command: LinkCommand, context: &Context) -> anyhow::Result<Exit> {
    match command {
        LinkCommand::Link { token, token_file, via } => {
            create(&read_token(token, token_file, context)?, via, context).await
        }
        LinkCommand::Links => list(context).await,
        LinkCommand::LinkPolicy { datacenter, set: None } => show_policy(&datacenter, context).await,
        LinkCommand::LinkPolicy { datacenter, set: Some(path) } => set_policy(&datacenter, &path, context).await,
        LinkCommand::Unlink { datacenter, only } => remove(&datacenter, only, context).await,
    }
}

fn item_path(datacenter: &str) -> Path {
    Path::of_object(&format!("{LINKS_PATH}/"), datacenter)
}

async fn find(datacenter: &str, context: &Context) -> anyhow::Result<LinkInfo> {
    let found =
        fetch_links(&context.client).await?.into_iter().find(|link| link.datacenter.eq_ignore_ascii_case(datacenter));
    found.with_context(|| format!("there is no link with {datacenter}; `konsulctl cluster links` lists all"))
}

fn servers(link: &LinkInfo) -> impl Iterator<Item = &LinkHealth> {
    link.outgoing.iter().flat_map(|outgoing| &outgoing.servers)
}

async fn create(token: &str, via: Vec<String>, context: &Context) -> anyhow::Result<Exit> {
    let body = LinkRequest { token: Token::parse_for_link(token)?.render(), via };
    let request = ApiRequest::post(LINKS_PATH).json(&body)?.extend_timeout(CREATE_TIMEOUT);
    let mut link: LinkInfo = context.client.send_for_json(&request).await?;
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    while servers(&link).any(|server| server.state != LinkState::Up) && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        link = find(&link.datacenter, context).await?;
    }
    let name = &link.datacenter;
    context.output.print_result(&link, || {
        let state = link.outgoing.as_ref().map(describe_outgoing).unwrap_or_default();
        format!("linked to {name}: {state}")
    })?;
    if let Some(LinkHealth { server, cause, state, .. }) = servers(&link).find(|server| server.state.is_down()) {
        context.output.warn(&if *state == LinkState::Removed {
            format!("{cause}; repeat the command with a new token")
        } else {
            format!("{server} cannot use the link yet, and keeps trying: {cause}")
        });
        return Ok(Exit::Failed);
    }
    context.output.note(&format!("To try it: konsulctl services --datacenter {name}"));
    Ok(Exit::Done)
}

async fn list(context: &Context) -> anyhow::Result<Exit> {
    let links = fetch_links(&context.client).await?;
    context.output.print_list(&links, "no links; create one with `konsulctl cluster link`", || describe_links(&links))
}

/// Returns a table of the links, and a line for each server that cannot use one.
fn describe_links(links: &[LinkInfo]) -> String {
    let header = ["DATACENTER", "OUTGOING", "INCOMING", "ADDRESSES"];
    let mut text = output::table_with_optional_columns(&header, &["ADDRESSES"], links.iter().map(link_row));
    for link in links {
        for LinkHealth { server, cause, .. } in servers(link).filter(|server| server.state.is_down()) {
            text.push_str(&format!("\n{server} to {}: {cause}", link.datacenter));
        }
    }
    text
}

fn link_row(link: &LinkInfo) -> Vec<Cell> {
    let is_down = servers(link).any(|server| server.state.is_down());
    let outgoing = match &link.outgoing {
        Some(outgoing) if is_down => problem_cell(describe_outgoing(outgoing)),
        Some(outgoing) => Cell::new(describe_outgoing(outgoing)),
        None => Cell::new("-"),
    };
    let incoming = match &link.incoming {
        Some(incoming) if incoming.policy == DEFAULT_LINK_POLICY => "reads hosts and services",
        Some(_) => "has its own policy",
        None => "-",
    };
    let addresses = link.outgoing.as_ref().map_or_else(|| "-".to_owned(), |outgoing| outgoing.addresses.join(", "));
    output::row(&[&link.datacenter, &outgoing, &incoming, &addresses])
}

async fn show_policy(datacenter: &str, context: &Context) -> anyhow::Result<Exit> {
    let Some(incoming) = find(datacenter, context).await?.incoming else {
        bail!(
            "{datacenter} has no link to this datacenter. What this one may do there is shown on a server of {datacenter}"
        );
    };
    context.output.print_result(&incoming, || incoming.policy.trim_end().to_owned())
}

/// Guesses whether a policy in HCL or JSON has a rule for this kind of resource. It only looks for the keyword, because only the server
/// parses policies.
fn has_rule_for(policy: &str, resource: &str) -> bool {
    let lines = policy.lines().filter(|line| !line.trim_start().starts_with(['#', '/']));
    let mut words = lines.flat_map(|line| line.split(|c: char| c.is_whitespace() || "{}[],:=".contains(c)));
    // In JSON, a keyword is quoted. In HCL, a quoted word is a name, which must not count as a keyword.
    let quotes: &[char] = if policy.trim_start().starts_with('{') { &['"'] } else { &[] };
    words.any(|word| {
        let keyword = word.trim_start_matches(quotes).split('"').next().unwrap_or_default();
        keyword.strip_suffix("_prefix").unwrap_or(keyword) == resource
    })
}

async fn set_policy(datacenter: &str, path: &str, context: &Context) -> anyhow::Result<Exit> {
    let policy = file::read_text(path)?;
    if policy.trim().is_empty() {
        // `link-policy dc1 > dc1.hcl` leaves such a file if it fails.
        bail!("{} is empty; to allow {datacenter} nothing, remove its link", file::display_name(path));
    }
    if !has_rule_for(&policy, "service") || !has_rule_for(&policy, "node") {
        context
            .output
            .warn(&format!("{datacenter} finds instances only if the policy lets it read both services and nodes"));
    }
    check_rule_names(&format!("policy of {datacenter}"), &policy, context)?;
    let request = ApiRequest::put(item_path(datacenter)).json(&LinkPolicyRequest { policy })?;
    context
        .send_and_print(&request, |link: &LinkInfo| format!("replaced the policy of the link from {}", link.datacenter))
        .await
}

async fn remove(datacenter: &str, only: Option<Direction>, context: &Context) -> anyhow::Result<Exit> {
    let before = find(datacenter, context).await?;
    let path = item_path(datacenter).with_optional_param("only", only.map(|only| ApiNameCell(only).to_string()));
    let _left: Option<LinkInfo> = context.client.send_for_json(&ApiRequest::delete(path)).await?;
    let name = &before.datacenter;
    let removes_outgoing = before.outgoing.is_some() && only != Some(Direction::Incoming);
    let removes_incoming = before.incoming.is_some() && only != Some(Direction::Outgoing);
    let removed = match (removes_outgoing, removes_incoming) {
        (true, true) => "links to and from",
        (true, false) => "link to",
        (false, _) => "link from",
    };
    context.output.print_result(&before, || format!("removed the {removed} {name}"))?;
    if removes_incoming
        && let Some(incoming) = &before.incoming
        && incoming.policy != DEFAULT_LINK_POLICY
    {
        context.output.note(&format!("Its policy was:\n{}", incoming.policy.trim_end()));
    }
    let option = match only {
        Some(Direction::Outgoing) => " --only incoming",
        Some(Direction::Incoming) => " --only outgoing",
        None => "",
    };
    context.output.note(&format!(
        "If {name} still has its side, remove that with `konsulctl cluster unlink{option}` on one of its servers."
    ));
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    use super::has_rule_for;

    #[test]
    fn only_the_keyword_of_a_rule_counts_as_a_rule_for_services() {
        for (policy, expected) in [
            (r#"service_prefix "" { policy = "read" }"#, true),
            (r#"service"web"{policy="read"}"#, true),
            (r#"{"service": {"web": {"policy": "read"}}}"#, true),
            (r#"key_prefix "service/node/" { policy = "read" }"#, false),
            (r#"key "service" { policy = "read" }"#, false),
            ("# service_prefix", false),
        ] {
            assert_eq!(has_rule_for(policy, "service"), expected, "{policy}");
        }
    }
}

//! `konsulctl cluster`: operations that Consul's API does not have.

use super::{
    check, compare, init_or_join,
    konsuld::KonsuldArgs,
    link,
    membership::{self, ForceFlag, MembershipAction},
    restart,
    snapshot::{self as cmd_snapshot, RestoreArgs, RestoreSafetyArgs, SaveArgs, SnapshotCommand},
    token,
};
use crate::{
    client::{ApiRequest, ClientError, path::Path},
    cluster::{self, leaderless, problems},
    context::Context,
    exit::Exit,
    format::duration::now_ms,
    output::{self, ApiNameCell, Cell, problem_cell, with_age, yes_no},
    terminal::prompt::read_token,
};
use hyper::Uri;
use konsul_api::{
    cluster::{
        ClusterStatus, DigestResponse, Leader, LeaderTransferRequest, LeaderTransferResponse, Member, MemberState,
        NodeStatus, Role, SnapshotResponse,
    },
    number::majority,
    problems::{ClusterSummary, Problems},
};
use std::{net::IpAddr, path::PathBuf, time::Duration};

/// Timeout of a snapshot, which takes minutes if the state is large.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// `konsulctl cluster …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum ClusterCommand {
    /// Create a new cluster with this node as its first server
    #[command(
        after_help = "The cluster is closed: root on a server may do everything, a token what it says, and other \
        clients may only look up services on their own host. `konsulctl acl token create` lets an application in.\n\n\
                            Examples:\n  sudo konsulctl cluster init\n  \
                            sudo konsulctl cluster init --datacenter dc2\n  \
                            sudo konsulctl cluster init && sudo konsulctl cluster generate-token"
    )]
    Init {
        /// Name of the datacenter, which hosts adopt when they join; linked clusters need different names [default: dc1]
        #[arg(long, value_name = "NAME")]
        datacenter: Option<String>,
        /// Let every client read and write keys and services without a token; for tests and laptops
        #[arg(long)]
        open: bool,
    },
    /// Join this node to a cluster, as a server or an agent depending on the token
    #[command(
        after_help = "Avoid passing the token on the command line, where other users can see it with ps and where it \
                      ends up in logs and shell history.\n\n\
                      Examples:\n  sudo konsulctl cluster join -            # then paste the token\n  \
                      sudo konsulctl cluster join --token-file token.txt\n  \
                      ssh n1 sudo konsulctl cluster generate-token | sudo konsulctl cluster join -\n  \
                      sudo konsulctl cluster join --node-id n4 --address 10.0.0.4:8300    # on a server"
    )]
    Join {
        /// Token that `konsulctl cluster generate-token` printed on a member; `-` reads it from standard input
        #[arg(value_name = "TOKEN", required_unless_present_any = ["token_file", "node_id", "address"], conflicts_with = "token_file")]
        token: Option<String>,
        /// Read the token from this file
        #[arg(long, value_name = "FILE")]
        token_file: Option<PathBuf>,
        /// Peer address of a server to contact; may be repeated, or separated by commas [default: the addresses in the token
        /// and those that discovery finds]
        #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
        via: Vec<String>,
        /// On a server: add the waiting node with this name, which needs a certificate from your own CA
        #[arg(long, value_name = "NAME", requires = "address", conflicts_with_all = ["token", "token_file", "via"])]
        node_id: Option<String>,
        /// Peer address of that node
        #[arg(long, value_name = "HOST:PORT", requires = "node_id", conflicts_with_all = ["token", "token_file", "via"])]
        address: Option<String>,
    },
    /// Show the problems, leader and members of the cluster, like `konsulctl status`
    #[command(after_help = "Examples:\n  konsulctl cluster status\n  konsulctl cluster status --json")]
    Status,
    /// Run a quick smoke test of each server and the cluster
    #[command(
        after_help = "Prints a line for each check: \"ok\", or \"BAD\" with the problem and its remedy. Specify all \
                      servers with --server, because only these are checked. Without --write, the command changes \
                      nothing.\n\n\
                      Examples:\n  konsulctl cluster check\n  \
                      konsulctl --server http://10.0.0.1:8500,http://10.0.0.2:8500 cluster check --write\n\n\
                      Exit codes: 0 every check passed, 1 a check failed, 2 wrong usage, 3 no server answers, 10 no \
                      leader"
    )]
    Check(check::CheckArgs),
    /// Show the leader; exit code 10 if the cluster has no leader
    Leader,
    /// List the members
    Peers,
    /// Take a Raft snapshot on this node so that its log can be compacted; for backups, see `konsulctl snapshot`
    #[command(
        after_help = "Examples:\n  konsulctl cluster snapshot\n  konsulctl cluster snapshot save --file backup.kbs\n  \
            konsulctl cluster snapshot restore --file backup.kbs --dry-run"
    )]
    Snapshot {
        #[command(subcommand)]
        action: Option<SnapshotAction>,
    },
    /// Transfer leadership to another voter
    #[command(
        after_help = "Examples:\n  konsulctl cluster transfer-leadership\n  konsulctl cluster transfer-leadership n2"
    )]
    TransferLeadership {
        /// Name or id of the new leader [default: the follower with the most complete log]
        #[arg(value_name = "NODE", conflicts_with = "to")]
        node: Option<String>,
        /// Same as the argument
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
    },
    /// Check whether this node can restart without the cluster losing its quorum
    CanRestart(restart::CanRestartArgs),
    /// Gracefully remove a running node: it hands over leadership, leaves the cluster and stops
    #[command(
        after_help = "The command refuses if the cluster would lose its quorum. If it would only tolerate fewer \
                      failures, --force overrides the refusal.\n\n\
                      Examples:\n  konsulctl cluster leave\n  konsulctl cluster leave --node-id 3"
    )]
    Leave {
        /// Id or name of the node [default: this node]
        #[arg(long, value_name = "NODE")]
        node_id: Option<String>,
        #[command(flatten)]
        force: ForceFlag,
    },
    /// Remove a member permanently, whether or not it is running; to rejoin, it needs an empty data directory
    #[command(after_help = "An agent is removed with its services, checks and sessions.\n\n\
                      Examples:\n  konsulctl cluster remove n3\n  konsulctl cluster remove 3 --force\n  \
                      konsulctl cluster remove web7")]
    Remove {
        /// Id or name of the node
        node: String,
        #[command(flatten)]
        force: ForceFlag,
    },
    /// Promote a learner to a voter as soon as it has caught up
    Promote {
        /// Id or name of the node
        node: String,
    },
    /// Demote a voter to a learner; autopilot will not promote it again
    Demote {
        /// Id or name of the node
        node: String,
        #[command(flatten)]
        force: ForceFlag,
    },
    /// Make exactly these members the voters, for example to switch sites; all others become learners
    #[command(
        after_help = "No write fails, because the new voters are promoted first, then leadership moves, and only then \
                      are the old voters demoted. If the command is interrupted, run it again. It stops if a \
                      concurrent `cluster move` demotes a voter that it has promoted.\n\n\
                      Examples:\n  sudo konsulctl cluster move m1 m2 m3\n  sudo konsulctl cluster move n1 n2 n3"
    )]
    Move(membership::MoveVotesArgs),
    /// Print a hash of the replicated state, equal on every node at the same index
    Digest {
        /// Compute it at this log index
        #[arg(long, value_name = "N")]
        index: Option<u64>,
    },
    /// Compare the states of all members now; exit code 1 unless all are known and equal
    Compare,
    /// Create a join token for new nodes
    GenerateToken(token::GenerateTokenArgs),
    /// List the join tokens, without their secrets
    Tokens,
    /// Revoke a join token
    #[command(after_help = "Nodes that have joined with it stay in the cluster.\n\n\
        Examples:\n  konsulctl cluster tokens\n  konsulctl cluster revoke-token abcdefg2")]
    RevokeToken {
        /// Id of the token, as `cluster tokens` lists it, or the token itself
        id: String,
    },
    #[command(flatten)]
    Links(link::LinkCommand),
}

/// Saves and restores the whole state, like `konsulctl snapshot`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum SnapshotAction {
    /// Same as `konsulctl snapshot save`
    Save {
        /// The file
        #[arg(long)]
        file: PathBuf,
        #[command(flatten)]
        konsuld: KonsuldArgs,
    },
    /// Same as `konsulctl snapshot restore`
    Restore {
        /// An archive of `snapshot backup` or `save`
        #[arg(long)]
        file: PathBuf,
        #[command(flatten)]
        safety: RestoreSafetyArgs,
    },
}

pub(crate) async fn run(cluster: ClusterCommand, context: &Context) -> anyhow::Result<Exit> {
    match cluster {
        ClusterCommand::Init { datacenter, open } => init_or_join::init(datacenter.as_deref(), open, context).await,
        ClusterCommand::Join { node_id: Some(name), address: Some(address), .. } => {
            init_or_join::add_node(name, address, context).await
        }
        ClusterCommand::Join { token, token_file, via, .. } => {
            init_or_join::join(&read_token(token, token_file, context)?, via, context).await
        }
        ClusterCommand::Status => show_status(context).await,
        ClusterCommand::Check(args) => check::run(&args, context).await,
        ClusterCommand::Leader => show_leader(context).await,
        ClusterCommand::Peers => {
            let request = ApiRequest::get("/v1/cluster/peers");
            context.send_and_print(&request, |peers: &Vec<Member>| members_table(peers)).await
        }
        ClusterCommand::Snapshot { action: None } => {
            let request = ApiRequest::put("/v1/cluster/snapshot").extend_timeout(SNAPSHOT_TIMEOUT);
            context.send_and_print(&request, describe_snapshot).await
        }
        ClusterCommand::Snapshot { action: Some(SnapshotAction::Save { file, konsuld }) } => {
            cmd_snapshot::run(SnapshotCommand::Save(SaveArgs::to_file(file, konsuld)), context).await
        }
        ClusterCommand::Snapshot { action: Some(SnapshotAction::Restore { file, safety }) } => {
            cmd_snapshot::run(SnapshotCommand::Restore(RestoreArgs::from_file(file, safety)), context).await
        }
        ClusterCommand::TransferLeadership { node, to } => transfer_leadership(node.or(to), context).await,
        ClusterCommand::CanRestart(args) => restart::run(&args, context).await,
        ClusterCommand::Leave { node_id, force } => {
            membership::run(MembershipAction::Leave, node_id, force.force, context).await
        }
        ClusterCommand::Remove { node, force } => {
            membership::run(MembershipAction::Remove, Some(node), force.force, context).await
        }
        ClusterCommand::Promote { node } => {
            membership::run(MembershipAction::Promote, Some(node), false, context).await
        }
        ClusterCommand::Demote { node, force } => {
            membership::run(MembershipAction::Demote, Some(node), force.force, context).await
        }
        ClusterCommand::Move(args) => membership::move_votes(&args, context).await,
        ClusterCommand::Digest { index } => {
            let path = Path::new("/v1/cluster/digest").with_optional_param("index", index);
            let text = |response: &DigestResponse| format!("{} at index {}", response.digest, response.index);
            context.send_and_print(&ApiRequest::get(path), text).await
        }
        ClusterCommand::Compare => compare::run(context).await,
        ClusterCommand::GenerateToken(args) => token::generate(&args, context).await,
        ClusterCommand::Tokens => token::list(context).await,
        ClusterCommand::RevokeToken { id } => token::revoke(&id, context).await,
        ClusterCommand::Links(command) => link::run(command, context).await,
    }
}

async fn show_status(context: &Context) -> anyhow::Result<Exit> {
    let status: ClusterStatus = match context.client.get("/v1/cluster/status").await {
        Ok(status) => status,
        Err(error) => {
            if !context.output.is_json()
                && let Some(fields) = partial_status(&error, context).await
            {
                // The error decides the exit code, also if the reader has closed the pipe.
                drop(context.output.print_line(output::format_fields(&fields)));
            }
            // Also after a partial status, because scripts take exit code 0 as the promise of a complete one.
            return Err(error.into());
        }
    };
    let agent = if status.agents.is_some() { describe_agent(context).await } else { None };
    let has_headline = !status.members.is_empty() && !context.output.is_json();
    let problems = if has_headline { cluster::fetch_problems(&context.client).await } else { None };
    context.output.print_result(&status, || match status.members.as_slice() {
        [] => status_summary(&status, problems, agent),
        members => format!("{}\n\n{}", status_summary(&status, problems, agent), members_table(members)),
    })?;
    context.has_printed_reachability.set(true);
    Ok(Exit::Done)
}

/// Returns the part of the status that is known although its request has failed with `error`. A client that may not read the status gets
/// what the web UI shows.
async fn partial_status(error: &ClientError, context: &Context) -> Option<Vec<problems::Field>> {
    if let Some(fields) = problems::failure_fields(error) {
        return Some(fields);
    }
    // An error without an HTTP status means that the node has not answered. It would not answer another request either.
    error.status()?;
    let visible = cluster::fetch_problems(&context.client).await?;
    let ClusterSummary { members, working, may_fail, .. } = visible.cluster;
    let mut fields = problems::status_fields(&visible, context.client.saw_no_leader());
    fields.push(("Servers", Cell::new(format!("{working} of {members} healthy"))));
    fields.push(("Failure tolerance", Cell::new(may_fail)));
    fields.extend(problems::describe_hidden(&visible).map(|hidden| ("No permission for", Cell::new(hidden))));
    Some(fields)
}

/// Describes the answering host if it is an agent, which has forwarded the request for the status.
async fn describe_agent(context: &Context) -> Option<String> {
    let health = cluster::fetch_health(&context.client, "/health/ready").await.ok()?;
    let server = format!("an agent that uses the server {}", health.server?);
    let mut parts = vec![server];
    // The warnings name the changes that wait for a server.
    parts.extend(health.warnings);
    Some(parts.join("; "))
}

/// `agent`: the description of the answering host if it is an agent.
fn status_summary(status: &ClusterStatus, problems: Option<Problems>, agent: Option<String>) -> String {
    let node = &status.node;
    if let Some(waiting) = &node.waiting {
        return waiting_node_summary(node, waiting);
    }
    let links = problems.iter().flat_map(|problems| &problems.cluster.links);
    let mut pairs = match &problems {
        Some(problems) => problems::status_fields(problems, !status.has_quorum),
        None => Vec::new(),
    };
    pairs.extend([
        ("Cluster", Cell::new(if status.cluster_id.is_empty() { "none yet" } else { &status.cluster_id })),
        ("Leader", leader_cell(status)),
        ("Term", Cell::new(node.term)),
        ("Quorum", quorum_cell(status)),
        ("Failure tolerance", failure_tolerance_cell(status)),
        ("Healthy", health_cell(status)),
        (
            "Answered by",
            Cell::new(format!("{} ({}, version {})", node.name, responding_node_role(status), node.version)),
        ),
        ("Index", Cell::new(index(node))),
    ]);
    // The node has all writes up to this time, even if no leader answers.
    pairs.extend(node.newest_write.as_ref().map(|time| ("Newest write", Cell::new(with_age(time, now_ms())))));
    if let Some(agents) = &status.agents {
        pairs.push(("Agents", Cell::new(format!("{}, of which {} silent", agents.count, agents.silent))));
    }
    if problems.as_ref().is_some_and(|problems| problems.cluster.backups_only_on_servers) {
        pairs.push(("Backups", Cell::new(problems::NO_OFF_HOST_BACKUP)));
    }
    pairs.extend(links.map(|link| ("Link", Cell::new(cluster::links::describe(link)))));
    pairs.extend(agent.map(|agent| ("This host", Cell::new(agent))));
    pairs.extend(status.tls_enabled.map(|is_on| ("TLS between nodes", Cell::new(yes_no(is_on)))));
    if let Some(certificate) = &node.certificate {
        let issuer = match certificate.authority {
            Some(number) => format!("CA {number}, renews automatically"),
            None => "from files".to_owned(),
        };
        pairs.push(("Certificate", Cell::new(format!("until {} ({issuer})", certificate.not_after))));
    }
    pairs.extend(node.warnings.iter().map(|warning| ("Warning", problem_cell(warning))));
    pairs.extend(node.read_only.iter().map(|reason| ("Read only", problem_cell(reason))));
    pairs.extend(node.fenced.iter().map(|reason| ("Fenced", problem_cell(reason))));
    output::format_fields(&pairs)
}

/// Describes a node that is not in a cluster yet. `activity`: what it does now.
fn waiting_node_summary(node: &NodeStatus, activity: &str) -> String {
    let mut pairs = vec![("Cluster", "none yet".to_owned()), ("Node", node.name.clone()), ("Now", activity.to_owned())];
    if !node.contacts.is_empty() {
        pairs.push(("Contacts", node.contacts.join(", ")));
    }
    output::format_fields(&pairs)
}

fn leader_cell(status: &ClusterStatus) -> Cell {
    match &status.leader {
        Some(Leader { name, rpc, http, .. }) if is_local_only(http, rpc) => Cell::new(format!("{name} ({rpc})")),
        Some(Leader { name, http, .. }) => Cell::new(format!("{name} ({http})")),
        None => problem_cell(format!("none: {}", leaderless::describe_reachable_count(status))),
    }
}

/// Returns whether a server advertises its HTTP API on loopback, but has its peers on other hosts. On those, the URL leads to another server.
fn is_local_only(http_url: &str, rpc_address: &str) -> bool {
    is_loopback(http_url) && !is_loopback(rpc_address)
}

fn is_loopback(address: &str) -> bool {
    let Ok(uri) = address.parse::<Uri>() else { return false };
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Describes the role of the node that answers. A leader that is cut off does not know yet whether another node leads.
fn responding_node_role(status: &ClusterStatus) -> String {
    match (status.node.role, &status.leader) {
        (Role::Leader, None) => "leader without a majority".to_owned(),
        (role, _) => ApiNameCell(role).to_string(),
    }
}

/// Describes how many voters have to agree.
fn quorum_cell(status: &ClusterStatus) -> Cell {
    let voters = status.members.iter().filter(|member| member.voter).count();
    let needed = format!("{} of {voters} voters", majority(voters));
    if status.has_quorum { Cell::new(needed) } else { problem_cell(needed + ", lost") }
}

fn failure_tolerance_cell(status: &ClusterStatus) -> Cell {
    if status.leader.is_none() {
        return problem_cell("0");
    }
    if status.healthy.is_none() {
        return Cell::new("unknown: the leader has not reported yet");
    }
    let should_tolerate_failure = status.members.iter().filter(|member| member.voter).count() >= 3;
    if should_tolerate_failure && status.failure_tolerance == 0 {
        return problem_cell("0");
    }
    Cell::new(status.failure_tolerance)
}

fn health_cell(status: &ClusterStatus) -> Cell {
    match (status.healthy, status.leader.is_some()) {
        (Some(true), _) => Cell::new("yes"),
        (Some(false), _) | (None, false) => problem_cell("no"),
        (None, true) => Cell::new("unknown: the leader has not reported yet"),
    }
}

/// Describes how far the node has applied the log.
fn index(node: &NodeStatus) -> String {
    let NodeStatus { last_log_index, commit_index, applied_index, snapshot_index, .. } = node;
    format!("last {last_log_index}, committed {commit_index}, applied {applied_index}, snapshot {snapshot_index}")
}

fn members_table(members: &[Member]) -> String {
    let has_problems = members.iter().any(|member| member.problem.is_some());
    let mut columns = vec!["NODE", "ID", "ROLE", "VOTER", "RPC", "HTTP", "LAG", "LAST CONTACT", "ENCRYPTION", "STATE"];
    if has_problems {
        columns.push("PROBLEM");
    }
    let dispensable = ["HTTP", "ENCRYPTION", "ID", "RPC", "LAST CONTACT", "LAG"];
    let rows = members.iter().map(|member| member_row(member, has_problems));
    output::table_with_optional_columns(&columns, &dispensable, rows)
}

fn member_row(member: &Member, has_problem_column: bool) -> Vec<Cell> {
    let Member { name, id, rpc, .. } = member;
    let role = ApiNameCell(member.role);
    let voter = yes_no(member.voter);
    let http = if is_local_only(&member.http, rpc) { "local only" } else { member.http.as_str() };
    let lag = format_lag(member);
    let contact = member.last_contact_ms.map_or_else(unknown_placeholder, format_last_contact);
    let encryption = member.encryption.clone().unwrap_or_else(unknown_placeholder);
    let state = member_state_cell(member.state);
    let mut cells = output::row(&[name, id, &role, &voter, rpc, &http, &lag, &contact, &encryption, &state]);
    if has_problem_column {
        cells.push(Cell::new(member.problem.as_deref().unwrap_or_default()));
    }
    cells
}

fn member_state_cell(state: Option<MemberState>) -> Cell {
    match state {
        Some(MemberState::Alive) => Cell::new("alive"),
        Some(MemberState::Unhealthy) => problem_cell("unhealthy"),
        Some(MemberState::Down) => problem_cell("down"),
        None => Cell::new(unknown_placeholder()),
    }
}

/// Returns the number of entries that the member lacks, and how long it has lacked the first one.
fn format_lag(member: &Member) -> String {
    match (member.lag, member.behind_ms) {
        (None, _) => unknown_placeholder(),
        (Some(lag), None | Some(0)) => lag.to_string(),
        (Some(lag), Some(behind_ms)) => format!("{lag} ({})", format_last_contact(behind_ms)),
    }
}

fn format_last_contact(ms: u64) -> String {
    if ms < 10_000 { format!("{ms} ms") } else { format!("{} s", ms / 1_000) }
}

fn unknown_placeholder() -> String {
    "-".to_owned()
}

async fn show_leader(context: &Context) -> anyhow::Result<Exit> {
    let leader: Option<Leader> = match context.client.get("/v1/cluster/leader").await {
        Ok(leader) => leader,
        Err(error) if error.is_leaderless() => None,
        Err(error) => return Err(error.into()),
    };
    let Some(Leader { name, id, rpc, http, .. }) = &leader else {
        context.output.print_result(&leader, || "no leader".to_owned())?;
        return Ok(leaderless::report_failure(context).await);
    };
    let scope = if is_local_only(http, rpc) { format!(" (only on {name})") } else { String::new() };
    context.output.print_result(&leader, || {
        output::format_fields(&[
            ("Node", name.clone()),
            ("Id", id.to_string()),
            ("RPC", rpc.clone()),
            ("HTTP", format!("{http}{scope}")),
        ])
    })
}

fn describe_snapshot(response: &SnapshotResponse) -> String {
    output::format_fields(&[
        ("Index", response.index.to_string()),
        ("Term", response.term.to_string()),
        ("Bytes", response.bytes.to_string()),
        ("SHA-256", response.sha256.clone()),
    ])
}

async fn transfer_leadership(to: Option<String>, context: &Context) -> anyhow::Result<Exit> {
    let request = ApiRequest::put("/v1/cluster/transfer-leadership");
    let request = if to.is_some() { request.json(&LeaderTransferRequest { to })? } else { request };
    let text = |response: &LeaderTransferResponse| {
        format!("{} leads instead of {}, after {} ms", response.to.name, response.from.name, response.took_ms)
    };
    context.send_and_print(&request, text).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_on_loopback_is_local_only_unless_the_whole_cluster_runs_on_one_host() {
        for (http, rpc, expected) in [
            ("http://127.0.0.1:8500", "10.0.0.1:8300", true),
            ("http://[::1]:8500", "n1.example.net:8300", true),
            ("https://localhost:8501", "[fd00::1]:8300", true),
            ("http://127.0.0.1:21501", "127.0.0.1:21551", false),
            ("http://[::1]:21501", "[::1]:21551", false),
            ("http://10.0.0.1:8500", "10.0.0.1:8300", false),
            ("", "10.0.0.1:8300", false),
        ] {
            assert_eq!(is_local_only(http, rpc), expected, "{http} {rpc}");
        }
    }
}

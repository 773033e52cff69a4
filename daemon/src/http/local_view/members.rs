//! This node and the other members, in the form in which Consul describes its gossip pool.

use crate::http::agent_api::PEER_ADDRESS_TAG;
use crate::http::config::HostContext;
use crate::http::context::MemberContext;
use crate::http::protocol::error::ApiError;
use crate::leader::CONSUL_VERSION;
use konsul_api::agent::{AgentConfig, AgentMember, AgentSelf};
use konsul_api::node_name::find_by_name;
use konsul_replication::raft::{Consistency, Role, node_uuid};
use konsul_replication::raft_types::NodeInfo;
use konsul_state::{AgentHost, CheckStatus, Node, RegistrationOrigin, SERF_HEALTH, View};
use std::collections::BTreeMap;

/// Values of a member's status in Consul.
const STATUS_ALIVE: u8 = 1;
const STATUS_FAILED: u8 = 4;

/// Groups of values, by name.
pub(crate) type StatsByGroup = BTreeMap<String, BTreeMap<String, String>>;

fn describe_server(context: &MemberContext, id: u64, info: &NodeInfo) -> AgentMember {
    let address = info.peer_or_client_address();
    let (addr, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let uuid = node_uuid(context.cluster.consensus.identity().cluster_id, id);
    let build = format!("{CONSUL_VERSION}:");
    let datacenter = context.host.datacenter.name();
    let tags = [
        ("role", "consul"),
        ("dc", datacenter.as_str()),
        ("id", &uuid),
        ("build", &build),
        ("port", port),
        ("segment", ""),
        ("raft_vsn", "3"),
        ("vsn", "2"),
        ("vsn_min", "2"),
        ("vsn_max", "3"),
    ];
    AgentMember {
        name: info.name.clone(),
        addr: addr.trim_start_matches('[').trim_end_matches(']').to_owned(),
        port: port.parse().unwrap_or(0),
        tags: tags.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        ..AgentMember::default()
    }
}

/// Gives a member its address in the catalog, because clients use that address for their own services. If this replaces the address at
/// which other nodes reach the member, that address is kept as a tag.
fn with_catalog_address(mut member: AgentMember, view: &View) -> Result<AgentMember, ApiError> {
    if let Some(node) = view.node(&member.name)?.map(|row| row.value)
        && node.address != member.addr
        && member.tags.get("id").is_some_and(|id| id == node.id)
    {
        let peer_address = std::mem::replace(&mut member.addr, node.address.to_owned());
        member.tags.insert(PEER_ADDRESS_TAG.to_owned(), peer_address);
    }
    Ok(member)
}

/// Describes this host as Consul's agent describes itself. `node`: its row in the catalog.
pub(crate) fn assemble_agent_self(
    host: &HostContext,
    is_server: bool,
    member: AgentMember,
    stats: StatsByGroup,
    node: &Node<'_>,
) -> AgentSelf {
    let meta = node.meta.iter().flatten();
    AgentSelf {
        config: AgentConfig {
            datacenter: host.datacenter.name().to_string(),
            primary_datacenter: host.datacenter.name().to_string(),
            node_name: host.node_name.clone(),
            node_id: member.tags.get("id").cloned().unwrap_or_default(),
            revision: String::new(),
            server: is_server,
            version: CONSUL_VERSION.to_owned(),
        },
        member,
        debug_config: BTreeMap::new(),
        coord: BTreeMap::new(),
        stats,
        meta: meta.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
    }
}

/// Describes this node.
pub(super) fn describe_self(context: &MemberContext) -> Result<AgentSelf, ApiError> {
    let consensus = &context.cluster.consensus;
    let member = describe_server(context, consensus.identity().node_id, &consensus.status().node.info);
    let view = consensus.state().view()?;
    let node = view.node(&context.host.node_name)?.map(|row| row.value).unwrap_or_default();
    let member = with_catalog_address(member, &view)?;
    let stats = consul_info_stats(context)?;
    let is_server = true;
    Ok(assemble_agent_self(&context.host, is_server, member, stats, &node))
}

/// Counts the services and checks that are registered on this host.
fn registration_stats(context: &MemberContext) -> Result<[(&'static str, &'static str, String); 4], ApiError> {
    let view = context.cluster.consensus.state().view()?;
    let node = &context.host.node_name;
    let is_registered_here = |origin| matches!(origin, RegistrationOrigin::Agent | RegistrationOrigin::ConfigFile);
    let services = view.services_of_node(node)?.iter().filter(|row| is_registered_here(row.value.origin)).count();
    let checks = view.checks_of_node(node)?;
    let kinds: Vec<&str> =
        checks.iter().filter(|row| is_registered_here(row.value.origin)).map(|row| row.value.kind).collect();
    let count_of_kind = |kind: &str| kinds.iter().filter(|other| **other == kind).count();
    Ok([
        ("check_monitors", count_of_kind("script")),
        ("check_ttls", count_of_kind("ttl")),
        ("checks", kinds.len()),
        ("services", services),
    ]
    .map(|(name, count)| ("agent", name, count.to_string())))
}

/// Returns the values that `consul info` prints.
fn consul_info_stats(context: &MemberContext) -> Result<StatsByGroup, ApiError> {
    let status = context.cluster.consensus.status();
    let leads = status.contact.is_leader;
    let state = match status.role {
        Role::Leader => "Leader",
        Role::Candidate => "Candidate",
        Role::Follower | Role::Learner | Role::Joining => "Follower",
    };
    let voters = status.members.iter().filter(|member| member.is_voter).count();
    let leader =
        status.leader.as_ref().map(|leader| leader.info.peer_or_client_address().to_owned()).unwrap_or_default();
    let linked = context.cluster.consensus.state().view()?.linked_datacenters()?.len();
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let values = [
        ("build", "prerelease", String::new()),
        ("build", "revision", String::new()),
        ("build", "version", CONSUL_VERSION.to_owned()),
        ("consul", "bootstrap", (voters == 1).to_string()),
        ("consul", "known_datacenters", (1 + linked).to_string()),
        ("consul", "leader", leads.to_string()),
        ("consul", "leader_addr", leader),
        ("consul", "server", "true".to_owned()),
        ("raft", "applied_index", status.applied_index.to_string()),
        ("raft", "commit_index", status.commit_index.to_string()),
        ("raft", "last_log_index", status.last_log_index.to_string()),
        ("raft", "last_snapshot_index", status.snapshot_index.to_string()),
        ("raft", "num_peers", voters.saturating_sub(1).to_string()),
        ("raft", "state", state.to_owned()),
        ("raft", "term", status.term.to_string()),
        ("runtime", "arch", std::env::consts::ARCH.to_owned()),
        ("runtime", "cpu_count", processors.to_string()),
        ("runtime", "os", std::env::consts::OS.to_owned()),
        ("runtime", "version", env!("CARGO_PKG_VERSION").to_owned()),
    ];
    let mut stats = StatsByGroup::new();
    for (group, name, value) in registration_stats(context)?.into_iter().chain(values) {
        stats.entry(group.to_owned()).or_default().insert(name.to_owned(), value);
    }
    Ok(stats)
}

/// Returns the status of a member. It has failed if the leader has marked it so in the catalog.
fn member_status(view: &View, name: &str) -> Result<u8, ApiError> {
    let health = view.check(name, SERF_HEALTH)?;
    let has_failed = health.is_some_and(|row| row.value.status == CheckStatus::Critical);
    Ok(if has_failed { STATUS_FAILED } else { STATUS_ALIVE })
}

/// Describes an agent, as Consul describes its clients.
pub(crate) fn agent_member(name: &str, node: &Node<'_>, datacenter: &str) -> AgentMember {
    let build = format!("{CONSUL_VERSION}:");
    let tags =
        [("role", "node"), ("dc", datacenter), ("id", node.id), ("build", &build), ("segment", ""), ("vsn", "2")];
    AgentMember {
        name: name.to_owned(),
        addr: node.address.to_owned(),
        tags: tags.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        ..AgentMember::default()
    }
}

fn describe_agent(context: &MemberContext, view: &View, host: &AgentHost<'_>) -> Result<AgentMember, ApiError> {
    let node = view.node(host.name)?.map(|row| row.value).unwrap_or_default();
    let member = agent_member(host.name, &node, &context.host.datacenter.name());
    Ok(AgentMember { status: member_status(view, host.name)?, ..member })
}

/// Returns every member that this node knows, and the agents.
pub(super) async fn list_servers_and_agents(context: &MemberContext) -> Result<Vec<AgentMember>, ApiError> {
    let view = context.view(Consistency::Stale).await?;
    let servers = context.cluster.consensus.status().members;
    let agents = view.agent_hosts()?;
    let mut members = Vec::with_capacity(servers.len() + agents.len());
    for server in servers {
        let member = with_catalog_address(describe_server(context, server.peer.id, &server.peer.info), &view)?;
        members.push(AgentMember { status: member_status(&view, &member.name)?, ..member });
    }
    for agent in &agents {
        members.push(describe_agent(context, &view, &agent.value)?);
    }
    Ok(members)
}

/// Returns an error unless the host with this name has failed. A living member would be announced again, and a living agent would lose its
/// services.
pub(crate) fn require_failed_host(members: &[AgentMember], name: &str) -> Result<(), ApiError> {
    match find_by_name(members, name, |member| &member.name) {
        Some(member) if member.status == STATUS_FAILED => Ok(()),
        Some(_) => Err(ApiError::refused_with_500(format!(
            "agent: node '{name}' is alive; send PUT /v1/agent/leave to that node"
        ))),
        None => Err(ApiError::refused_with_500(format!("agent: No node found with name '{name}'"))),
    }
}

//! `/v1/cluster/*`: information about the cluster that Consul's API does not have. Errors are JSON with accurate status codes.

mod condition;

pub(crate) mod ca;
pub(crate) mod compare;
pub(crate) mod grants;
pub(crate) mod init_or_join;
mod invite;
pub(crate) mod join_token;
pub(crate) mod membership;
pub(crate) mod sessions;

use crate::cluster::replaced_servers::ReplacedServers;
use crate::go_format::object::{self, FieldVisitor, Object};
use crate::http::audited;
use crate::http::config::{ListenSocket, WaitingNode};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::upload::{self, Upload};
use crate::http::route::{Handler, Method, ReadParamSupport, RequestBody, Route, RouteBuilder, ready_future};
use condition::ClusterHealth;
use konsul_api::ca::NodeCertificateInfo;
use konsul_api::cluster::{
    AgentCounts, ClusterStatus, DigestResponse, Leader, LeaderTransferRequest, LeaderTransferResponse, Listener,
    Member, NodeStatus, Role, SnapshotResponse,
};
use konsul_api::number::{majority, to_u64};
use konsul_api::text::hex;
use konsul_api::time::millis;
use konsul_api::time::rfc3339;
use konsul_replication::raft;
use konsul_replication::telemetry::chain;
use konsul_state::{CheckStatus, Index, SERF_HEALTH, StateError, View};
use std::collections::BTreeSet;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::cluster_api(Method::Get, "/v1/cluster/status", "Read the cluster's status as this node sees it")
        .handler(Handler::OnAnyNode {
            on_member: |context, request, _| Box::pin(status(context, request)),
            before_join: |waiting, request, _| ready_future(Ok(request.respond_json(&status_without_cluster(waiting)))),
        }),
    RouteBuilder::cluster_api(Method::Get, "/v1/cluster/leader", "Read the leader")
        .handler(Handler::OnMember(|context, request, _| ready_future(read_leader(context, request)))),
    RouteBuilder::cluster_api(Method::Get, "/v1/cluster/peers", "List the members")
        .handler(Handler::OnMember(|context, request, _| Box::pin(list_peers(context, request)))),
    RouteBuilder::cluster_api(Method::Get, "/v1/cluster/digest", "Compute a hash of the replicated state")
        .read_params(ReadParamSupport::WaitForIndex)
        .handler(Handler::OnMember(|context, request, _| Box::pin(read_digest(context, request)))),
    snapshot_route(Method::Put),
    snapshot_route(Method::Post),
    transfer_route(Method::Put),
    transfer_route(Method::Post),
];

const fn snapshot_route(method: Method) -> Route {
    let summary = "Build a snapshot of this node's state for itself, so that its log can be purged";
    RouteBuilder::cluster_api(method, "/v1/cluster/snapshot", summary)
        .handler(Handler::OnMember(|context, request, _| Box::pin(trigger_snapshot(context, request))))
}

const fn transfer_route(method: Method) -> Route {
    let summary = "Transfer leadership to a named node, or to the best one";
    RouteBuilder::cluster_api(method, "/v1/cluster/transfer-leadership", summary)
        .body(RequestBody::optional_json::<LeaderTransferRequest>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(transfer_leader(context, request, body))))
}

impl Object<'_> for LeaderTransferRequest {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("to", &mut self.to, "The id or name of the new leader. Default: the best follower.");
    }
}

async fn status(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let mut described = describe_cluster(context).await;
    described.node.listening = listeners_to_api(&context.host.sockets);
    Ok(request.respond_json(&described))
}

fn read_leader(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let leader = context.cluster.consensus.leader();
    let leader = leader.ok_or(ApiError::LeaderTransfer(raft::TransferError::NoLeader))?;
    Ok(request.respond_json(&leader_to_api(leader)))
}

async fn list_peers(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    Ok(request.respond_json(&describe_cluster(context).await.members))
}

/// Returns a hash of the state. With `?index=N`, waits for a state that contains at least the entries up to N.
async fn read_digest(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let consensus = &context.cluster.consensus;
    if let Some(index) = request.options.seen_index {
        let applied = consensus.watches().until_applied(Index::new(index));
        let is_applied = tokio::select! {
            waited = tokio::time::timeout(request.options.wait, applied) => waited.is_ok(),
            () = context.stop.cancelled() => false,
        };
        if !is_applied {
            let applied = consensus.watches().applied_index();
            let text = format!("this node is at index {applied}, not yet at {index}; try again or ask another node");
            return Err(ApiError::timed_out(text));
        }
    }
    // Works on a fenced node as well, because operators need to know its content.
    let view = consensus.state().view()?;
    // The digest reads the whole state, so it must not run on a thread that serves other requests.
    let digested = context.tasks.spawn_blocking(move || {
        let index = view.applied_index()?;
        Ok::<_, StateError>((index, view.digest()?))
    });
    let (index, digest) = digested.await??;
    Ok(request.respond_json(&DigestResponse { index: index.get(), digest: digest.to_string() }))
}

/// Builds a snapshot of this node's state, so that its log can be purged.
async fn trigger_snapshot(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let info = context.cluster.consensus.build_snapshot().await?;
    let sha256 = hex(&info.sha256);
    Ok(request.respond_json(&SnapshotResponse { index: info.index, term: info.term, bytes: info.bytes, sha256 }))
}

async fn transfer_leader(context: &MemberContext, api_request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let text = upload::read(body, membership::NODE_BODY_LIMIT).await?;
    let request: LeaderTransferRequest = object::parse_konsul_body(&text)
        .map_err(|why| ApiError::bad_request(format!("transfer request: {why}; send {{\"to\": \"<node>\"}}")))?;
    let moved = audited::transfer_leadership(context, api_request, request.to.as_deref()).await;
    let (from, to, took) = moved.map_err(ApiError::LeaderTransfer)?;
    Ok(api_request.respond_json(&LeaderTransferResponse {
        from: leader_to_api(from),
        to: leader_to_api(to),
        took_ms: millis(took),
    }))
}

/// The status of a node that is in no cluster yet.
fn status_without_cluster(waiting: &WaitingNode) -> ClusterStatus {
    let activity = waiting.init_or_join.activity();
    let node = NodeStatus {
        name: waiting.host.node_name.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        waiting: Some(activity.description),
        contacts: activity.contacts,
        listening: listeners_to_api(&waiting.host.sockets),
        ..NodeStatus::default()
    };
    ClusterStatus { node, ..ClusterStatus::default() }
}

fn listeners_to_api(listening: &[ListenSocket]) -> Vec<Listener> {
    let to_api = |socket: &ListenSocket| Listener {
        name: socket.name.to_owned(),
        address: socket.address.clone(),
        held_by: if socket.is_from_systemd { "service manager" } else { "konsuld" }.to_owned(),
    };
    listening.iter().map(to_api).collect()
}

/// Describes the cluster as this node sees it, with the data that the leader reports.
pub(crate) async fn describe_cluster(context: &MemberContext) -> ClusterStatus {
    let consensus = &context.cluster.consensus;
    let certificates = &context.cluster.certificates;
    let status = consensus.status();
    let conditions = ClusterHealth::fetch(consensus, &status).await;
    let mut described = cluster_status(status, &conditions);
    if let Ok(times) = consensus.state().view().and_then(|view| view.last_command_times())
        && times.wall_ms > 0
    {
        described.node.newest_write = Some(rfc3339(times.wall_ms));
    }

    described.node.warnings = certificates.warnings();
    described.node.certificate = certificates.certificate().map(|certificate| NodeCertificateInfo {
        not_before: rfc3339(certificate.info.validity.not_before_ms),
        not_after: rfc3339(certificate.info.validity.not_after_ms),
        expires_in_s: certificate.expires_in.as_secs(),
        authority: certificate.ca_generation,
    });
    described.epoch = Some(consensus.identity().epoch);
    described.tls_enabled = Some(described.node.certificate.is_some());

    for member in &mut described.members {
        member.encryption = certificates.encryption(member.id).map(|encryption| encryption.as_str().to_owned());
        let last_index = conditions.get(member.id).and_then(|health| health.last_index);
        member.behind_ms = match (member.lag, last_index) {
            (Some(0), Some(_)) => Some(0),
            (Some(_), Some(last_index)) => raft::lag_time(consensus, last_index).map(millis),
            (None, _) | (_, None) => None,
        };
    }
    if let Err(error) = consensus.state().view().and_then(|view| mark_replaced(&mut described.members, &view)) {
        tracing::warn!(error = chain(&error), "the replaced servers cannot be read");
    }
    described.agents = consensus.state().view().and_then(|view| count_agents(&view)).unwrap_or_else(|error| {
        tracing::warn!(error = chain(&error), "the agents cannot be counted");
        None
    });
    described
}

/// Explains why a silent server is not reported as a problem.
fn mark_replaced(members: &mut [Member], view: &View) -> Result<(), StateError> {
    let (record, _) = ReplacedServers::read(view)?;
    for member in members {
        if record.has_replaced(member)
            && let Some(problem) = &mut member.problem
        {
            problem.insert_str(0, "replaced by a new server; ");
        }
    }
    Ok(())
}

/// Counts the agents; `None`: there are none.
fn count_agents(view: &View) -> Result<Option<AgentCounts>, StateError> {
    let hosts = view.agent_hosts()?;
    if hosts.is_empty() {
        return Ok(None);
    }
    let mut silent = 0;
    for host in &hosts {
        let health = view.check(host.value.name, SERF_HEALTH)?;
        if health.is_some_and(|check| check.value.status == CheckStatus::Critical) {
            silent += 1;
        }
    }
    Ok(Some(AgentCounts { count: to_u64(hosts.len()), silent }))
}

/// Returns how many more of these voters may fail while a majority of them remains.
fn spare_votes(voters: &BTreeSet<u64>, conditions: &ClusterHealth) -> usize {
    let available = voters.iter().filter(|id| conditions.can_vote(**id)).count();
    available.saturating_sub(majority(voters.len()))
}

fn cluster_status(status: raft::Status, conditions: &ClusterHealth) -> ClusterStatus {
    let tolerance = status.voter_sets.iter().map(|voters| spare_votes(voters, conditions)).min().unwrap_or(0);
    let has_voters = status.voter_sets.iter().any(|voters| !voters.is_empty());
    let can_all_vote = status.voter_sets.iter().flatten().all(|id| conditions.can_vote(*id));
    // While the membership changes, a single failure may stop the cluster, which three settled voters would survive. So it is not healthy
    // yet.
    let healthy = status.is_membership_stable && has_voters && can_all_vote;
    ClusterStatus {
        cluster_id: status.cluster_id.map(|id| uuid::Uuid::from_bytes(id).to_string()).unwrap_or_default(),
        has_quorum: status.contact.is_leader_known,
        failure_tolerance: u32::try_from(tolerance).unwrap_or(u32::MAX),
        healthy: conditions.is_from_leader.then_some(healthy),
        leader: status.leader.map(leader_to_api),
        members: status.members.into_iter().map(|member| member_to_api(member, conditions)).collect(),
        epoch: None,
        tls_enabled: None,
        agents: None,
        node: NodeStatus {
            id: status.node.id,
            name: status.node.info.name,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            role: status.role,
            term: status.term,
            last_log_index: status.last_log_index,
            commit_index: status.commit_index,
            applied_index: status.applied_index,
            snapshot_index: status.snapshot_index,
            last_contact_ms: if status.contact.is_leader { Some(0) } else { status.contact.since_heard.map(millis) },
            read_only: status.read_only_reason,
            fenced: status.fence_reason,
            ..NodeStatus::default()
        },
    }
}

fn leader_to_api(peer: raft::Peer) -> Leader {
    Leader { id: peer.id, name: peer.info.name, rpc: peer.info.peer_address, http: peer.info.http_url }
}

fn member_to_api(member: raft::MemberStatus, conditions: &ClusterHealth) -> Member {
    let condition = conditions.get(member.peer.id);
    let role = match (member.is_leader, member.is_voter) {
        (true, _) => Role::Leader,
        (false, true) => Role::Follower,
        (false, false) => Role::Learner,
    };
    // A new leader counts from 0 until a member answers. A voter has had the log, so its lag is unknown then, and not the whole log.
    let is_position_unknown = member.is_voter && condition.is_some_and(|health| health.last_index == Some(0));
    let lag = match condition.and_then(|health| health.lag_entries) {
        Some(1..) if is_position_unknown => None,
        reported => reported,
    };
    Member {
        id: member.peer.id,
        name: member.peer.info.name,
        rpc: member.peer.info.peer_address,
        http: member.peer.info.http_url,
        role,
        voter: member.is_voter,
        lag,
        behind_ms: None,
        last_contact_ms: condition.and_then(|health| health.last_contact).map(millis),
        encryption: None,
        state: condition.map(|health| health.state),
        problem: condition.and_then(|health| health.problem.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::{Report, ServerReport};
    use konsul_api::cluster::MemberState;
    use konsul_replication::raft_types::NodeInfo;
    use std::collections::BTreeMap;
    use std::time::Duration;

    fn member(id: u64, is_voter: bool, lag_entries: Option<u64>, contact_ms: u64) -> raft::MemberStatus {
        raft::MemberStatus {
            peer: raft::Peer { id, info: NodeInfo { name: format!("n{id}"), ..NodeInfo::default() } },
            is_voter,
            is_leader: id == 1,
            lag_entries,
            last_contact: Some(Duration::from_millis(contact_ms)),
            is_fenced: false,
            progress: None,
        }
    }

    fn leader_report(status: raft::Status) -> ClusterStatus {
        let conditions = ClusterHealth::from_leader_status(&status);
        cluster_status(status, &conditions)
    }

    fn leader_status(members: Vec<raft::MemberStatus>) -> raft::Status {
        raft::Status {
            cluster_id: Some([0xab; 16]),
            node: members[0].peer.clone(),
            role: Role::Leader,
            term: 3,
            last_log_index: 9,
            commit_index: 9,
            applied_index: 9,
            snapshot_index: 0,
            contact: raft::LeaderContact {
                is_leader: true,
                ..raft::LeaderContact::with_staleness(true, Duration::ZERO)
            },
            leader: Some(members[0].peer.clone()),
            voter_sets: vec![members.iter().filter(|m| m.is_voter).map(|m| m.peer.id).collect()],
            is_membership_stable: true,
            membership_index: 5,
            members,
            read_only_reason: None,
            fence_reason: None,
        }
    }

    #[test]
    fn the_leader_reports_how_many_voters_may_fail() {
        let table = [
            (vec![(true, 0)], 0, true),
            (vec![(true, 0), (true, 5), (true, 5)], 1, true),
            (vec![(true, 0), (true, 5), (true, 5000)], 0, false),
            (vec![(true, 0), (true, 5), (true, 5), (false, 5000)], 1, true),
            (vec![(true, 0), (true, 5), (true, 5), (true, 5), (true, 5)], 2, true),
        ];
        for (members, tolerance, healthy) in table {
            let members: Vec<_> =
                (1..).zip(members).map(|(id, (voter, contact))| member(id, voter, Some(0), contact)).collect();
            let status = leader_report(leader_status(members.clone()));
            assert_eq!((status.failure_tolerance, status.healthy), (tolerance, Some(healthy)), "{members:?}");
        }
    }

    #[test]
    fn failure_tolerance_considers_both_voter_sets_during_a_membership_change() {
        let members: Vec<_> = (1..=3).map(|id| member(id, true, Some(0), 0)).collect();
        let mut status = leader_status(members);
        status.voter_sets = vec![BTreeSet::from([1, 2]), BTreeSet::from([1, 2, 3])];
        status.is_membership_stable = false;
        let changing = leader_report(status.clone());
        assert_eq!((changing.failure_tolerance, changing.healthy), (0, Some(false)));
        status.voter_sets.remove(0);
        let uncommitted = leader_report(status.clone());
        assert_eq!((uncommitted.failure_tolerance, uncommitted.healthy), (1, Some(false)));
        status.is_membership_stable = true;
        assert_eq!(leader_report(status).healthy, Some(true));
    }

    fn follower() -> raft::Status {
        let status = leader_status((1..=3).map(|id| member(id, true, None, 0)).collect());
        let contact =
            raft::LeaderContact { is_leader: false, since_heard: Some(Duration::from_millis(7)), ..status.contact };
        let members = status.members.iter().map(|member| raft::MemberStatus { last_contact: None, ..member.clone() });
        raft::Status {
            node: status.members[1].peer.clone(),
            members: members.collect(),
            contact,
            role: Role::Follower,
            ..status
        }
    }

    fn server(id: u64, silent_ms: u64, last_index: u64, healthy: bool) -> ServerReport {
        ServerReport {
            id,
            name: format!("n{id}"),
            rpc_address: String::new(),
            http_address: String::new(),
            leader: id == 1,
            voter: true,
            stays_learner: false,
            alive: silent_ms <= 1_000,
            healthy,
            stable_since_ms: 0,
            last_contact_us: silent_ms * 1_000,
            last_term: 3,
            last_index,
        }
    }

    #[test]
    fn a_follower_returns_the_health_report_of_the_leader() {
        let reported = |second: ServerReport, third: ServerReport| {
            let servers = vec![server(1, 0, 5_000, true), second, third];
            let report = Report { term: 3, servers, notes: Vec::new() };
            cluster_status(follower(), &ClusterHealth::from_report(&report))
        };
        let whole = reported(server(2, 40, 4_999, true), server(3, 40, 5_000, true));
        assert_eq!((whole.healthy, whole.failure_tolerance), (Some(true), 1));
        assert_eq!((whole.members[1].lag, whole.members[1].last_contact_ms), (Some(1), Some(40)));
        let after_election = reported(server(2, 40, 5_000, true), server(3, 2_000, 0, false));
        assert_eq!(after_election.members[2].lag, None, "it has never answered this leader");
        let table = [
            (server(3, 12_000, 5_000, false), MemberState::Down, "silent for 12 s"),
            (server(3, 40, 3_000, false), MemberState::Unhealthy, "2000 entries behind"),
            (server(3, 40, 5_000, false), MemberState::Unhealthy, "unhealthy: see `konsulctl doctor`"),
        ];
        for (third, state, problem) in table {
            let status = reported(server(2, 40, 5_000, true), third);
            assert_eq!((status.healthy, status.failure_tolerance), (Some(false), 0), "{problem}");
            assert_eq!((status.members[2].state, status.members[2].problem.as_deref()), (Some(state), Some(problem)));
        }
    }

    #[test]
    fn without_a_leader_a_node_lists_the_reachable_members_and_no_tolerance() {
        let mut status = follower();
        (status.leader, status.contact.is_leader_known) = (None, false);
        let others = BTreeMap::from([(1, Err("connection refused".to_owned())), (3, Ok(()))]);
        let status = cluster_status(status, &ClusterHealth::from_probes(2, others));
        assert_eq!((status.healthy, status.failure_tolerance), (None, 0));
        assert_eq!(status.node.last_contact_ms, Some(7));
        assert_eq!(status.cluster_id, "abababab-abab-abab-abab-abababababab");
        let states: Vec<Option<MemberState>> = status.members.iter().map(|member| member.state).collect();
        assert_eq!(states, [Some(MemberState::Down), Some(MemberState::Alive), Some(MemberState::Alive)]);
        assert_eq!(status.members[0].problem.as_deref(), Some("connection refused"));
    }

    #[test]
    fn a_fenced_voter_adds_no_failure_tolerance() {
        let mut status = leader_status((1..=3).map(|id| member(id, true, Some(0), 0)).collect());
        status.members[2].is_fenced = true;
        let status = leader_report(status);
        assert_eq!((status.healthy, status.failure_tolerance), (Some(false), 0));
        assert_eq!(status.members[2].state, Some(MemberState::Unhealthy));
    }
}

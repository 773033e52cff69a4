//! `konsulctl cluster can-restart`: checks whether the answering node may stop for a moment while the cluster continues.
//!
//! Packages call it before an upgrade restarts the service, and any script that restarts nodes one after the other may call it too. If two
//! hosts ask at the same time, only one may restart.

use super::{
    autopilot,
    start_check::{self, NextStart},
};
use crate::{
    client::{ApiRequest, ClientError, path::Path, server::ServerAddress},
    cluster::{
        self,
        availability::{RestartRisks, fetch_restart_risks},
        leaderless,
    },
    context::Context,
    exit::Exit,
    output::yes_no,
};
use konsul_api::{
    availability::Quorum,
    cluster::{ClusterStatus, LeaderTransferResponse, RestartPermit},
    operator::{AutopilotHealth, ServerHealth},
    reboot::RebootAssessment,
};
use serde::Serialize;
use std::time::{Duration, Instant};

/// Interval between checks: a node needs about a second after a restart until it is healthy again.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Maximum age of the leader's report. The leader updates it ten times per second.
const HEALTH_REPORT_AGE_MAX: Duration = Duration::from_millis(200);
/// A voter that is silent for this time counts as unhealthy, whatever the configuration says.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(10);
/// The verdict does not wait longer for the names of services.
const SERVICES_TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const TURN_PATH: &str = "/v1/internal/reboot/turn";

/// `konsulctl cluster can-restart`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit code 0 if it can, 1 if it cannot or that is unknown, 10 if that is because there is no leader.\n\n\
        With sudo, it also checks whether the node would start again, and names the services that a reboot of this host would interrupt. To reboot, use `konsulctl reboot`.\n\n\
        Examples:\n  konsulctl cluster can-restart\n  konsulctl cluster can-restart --hand-over --wait 1m && systemctl restart konsul"
)]
pub(crate) struct CanRestartArgs {
    /// Take the restart lock, so that no other node restarts until this one is back or 30 seconds have passed. A leader hands over
    /// leadership first
    #[arg(long)]
    hand_over: bool,
    /// How long to wait until it can
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = crate::format::duration::parse)]
    wait: Duration,
}

/// The decision, with its certainty.
#[derive(Debug, PartialEq, Eq)]
enum MajorityCheck {
    Certain(RestartDecision),
    /// The restart would be possible if nodes that were healthy lately still are. The verdict is used if the leader does not hear from
    /// them.
    AwaitingContact(RestartDecision),
}

/// The progress that another voter must have shown since the check began.
#[derive(Debug, Clone, Copy)]
struct RequiredVoterProgress {
    /// It has answered the leader within this time.
    contact_within: Duration,
    /// It has stored the log up to this index.
    index: u64,
}

impl RequiredVoterProgress {
    fn is_shown_by(self, server: &ServerHealth) -> bool {
        has_recent_contact(server, self.contact_within) && server.last_index >= self.index
    }
}

/// The verdict and its reason.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(super) struct RestartDecision {
    pub(super) can_restart: bool,
    pub(super) reason: String,
    /// The services that a reboot would interrupt; absent: there are none, or that is unknown.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    interrupted_services: Vec<String>,
    /// Whether the node that was asked leads other nodes.
    leads_others: bool,
    /// Whether the restart of another node would affect this one.
    #[serde(skip)]
    others_may_restart: bool,
    /// Whether the health of the others is unknown because the cluster has no leader.
    #[serde(skip)]
    is_leaderless: bool,
}

impl RestartDecision {
    fn allow(self, reason: String) -> RestartDecision {
        RestartDecision { can_restart: true, reason, ..self }
    }

    fn refuse(self, reason: String) -> RestartDecision {
        RestartDecision { can_restart: false, reason, ..self }
    }
}

pub(crate) async fn run(args: &CanRestartArgs, context: &Context) -> anyhow::Result<Exit> {
    if let Some(unchecked) = start_check::describe_unchecked(context) {
        context.output.note(&format!("Note: {unchecked}"));
    }
    if let Some(reason) = configuration_mistake(NextStart::Restart, context) {
        let verdict = RestartDecision { reason, ..RestartDecision::default() };
        context.output.print_result(&verdict, || format!("no: {}", verdict.reason))?;
        return Ok(Exit::Failed);
    }
    let end = Instant::now() + args.wait;
    let mut verdict = decide_restart_and_hand_over(args, context).await?;
    if !verdict.can_restart && !args.wait.is_zero() {
        context
            .output
            .print_wait_notice(&format!("waiting for up to {:?} until it can restart: {}", args.wait, verdict.reason));
    }
    while !verdict.can_restart && Instant::now() < end {
        tokio::time::sleep(POLL_INTERVAL).await;
        verdict = decide_restart_and_hand_over(args, context).await?;
    }
    if verdict.can_restart {
        verdict.interrupted_services = interrupted_services(context).await;
    }
    let interruptions = describe_interruptions(&verdict.interrupted_services);
    context
        .output
        .print_result(&verdict, || format!("{}: {}{interruptions}", yes_no(verdict.can_restart), verdict.reason))?;
    Ok(match (verdict.can_restart, verdict.is_leaderless) {
        (true, _) => Exit::Done,
        (false, true) => leaderless::report_failure(context).await,
        (false, false) => Exit::Failed,
    })
}

/// Returns none for a client that is no administrator, and during an outage. A restart of Konsul alone
/// interrupts no service, so the verdict does not depend on them.
async fn interrupted_services(context: &Context) -> Vec<String> {
    if !matches!(context.client.servers(), [ServerAddress::Unix(_)]) {
        return Vec::new();
    }
    let assessed = context.client.get::<RebootAssessment>(Path::new(TURN_PATH).with_flag("complete", true));
    let assessment = tokio::time::timeout(SERVICES_TIMEOUT, assessed).await.ok().and_then(Result::ok);
    assessment.unwrap_or_default().interrupted_services
}

/// Returns a further line for a verdict, if there are such services.
pub(super) fn describe_interruptions(services: &[String]) -> String {
    if services.is_empty() {
        return String::new();
    }
    format!("\nA reboot of this host interrupts: {}", services.join(", ").escape_debug())
}

/// Returns why the node would not start again. Returns `None` if it would, or if this client cannot inspect it: on another host, or as
/// another user than root.
pub(super) fn configuration_mistake(next: NextStart, context: &Context) -> Option<String> {
    match start_check::check_restart(next, context)? {
        Ok(None) => None,
        Ok(Some(mistake)) => {
            Some(format!("the configuration has a mistake, so the node would not start again: {mistake}"))
        }
        Err(error) => Some(format!("it is unknown whether the node would start again: {error:#}")),
    }
}

/// Decides, and with `--hand-over` also prepares the restart.
async fn decide_restart_and_hand_over(args: &CanRestartArgs, context: &Context) -> anyhow::Result<RestartDecision> {
    let verdict = decide_and_take_lock(args, context).await?;
    if args.hand_over { hand_over_if_leader(verdict, context).await } else { Ok(verdict) }
}

/// Decides whether the cluster can do without this server or agent, regardless of the restart lock.
pub(super) async fn decide_for_host(context: &Context) -> anyhow::Result<RestartDecision> {
    match decision_if_agent(context).await {
        Some(verdict) => Ok(verdict),
        None => check_majority(context).await,
    }
}

/// Decides whether this node may restart. With `--hand-over`, a node that may restart also takes the restart lock, if the restart of
/// another node would affect it.
async fn decide_and_take_lock(args: &CanRestartArgs, context: &Context) -> anyhow::Result<RestartDecision> {
    let verdict = decide_for_host(context).await?;
    let needs_restart_lock = args.hand_over && verdict.can_restart && verdict.others_may_restart;
    if !needs_restart_lock {
        return Ok(verdict);
    }
    match context.client.send_for_json::<RestartPermit>(&ApiRequest::post("/v1/cluster/restart-turn")).await {
        // The node that restarted before this one may have stopped since the first check.
        Ok(_permit) => check_majority(context).await,
        Err(ClientError::ErrorStatus { text, .. }) => {
            Ok(RestartDecision { can_restart: false, reason: text, ..verdict })
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns the verdict of an agent; `None`: the node is a server. An agent answers only this request itself. It would forward
/// the others to its server, which then acts for itself.
async fn decision_if_agent(context: &Context) -> Option<RestartDecision> {
    let health = cluster::fetch_health(&context.client, "/health/ready").await.ok()?;
    // Only an agent names a server that it uses.
    let _server = health.server?;
    let reason = "this host is an agent, and the cluster continues without it".to_owned();
    Some(RestartDecision { can_restart: true, reason, ..RestartDecision::default() })
}

/// Checks that a majority remains without this node, and waits up to `CONTACT_TIMEOUT` for the voters to prove that they work. A voter
/// counts only if the leader has heard from it since the check began, because it may have died a moment ago. It must also have stored the
/// log up to the index of that time. In an idle cluster, only the entry of the restart lock shows that its disk works.
async fn check_majority(context: &Context) -> anyhow::Result<RestartDecision> {
    let began = Instant::now();
    let mut index_at_start = None;
    loop {
        let contact_within = began.elapsed();
        let status: ClusterStatus = context.client.get("/v1/cluster/status").await?;
        let index = *index_at_start.get_or_insert(status.node.last_log_index);
        match check_majority_once(context, &status, RequiredVoterProgress { contact_within, index }).await? {
            MajorityCheck::AwaitingContact(_) if contact_within < CONTACT_TIMEOUT => {
                tokio::time::sleep(HEALTH_REPORT_AGE_MAX / 2).await
            }
            MajorityCheck::Certain(verdict) | MajorityCheck::AwaitingContact(verdict) => return Ok(verdict),
        }
    }
}

/// Decides with one report of the leader. If the cluster answers with an error instead, the restart is refused.
async fn check_majority_once(
    context: &Context,
    status: &ClusterStatus,
    needed: RequiredVoterProgress,
) -> anyhow::Result<MajorityCheck> {
    if status.members.is_empty() {
        return Ok(evaluate_majority(status, None, &RestartRisks::default(), needed));
    }
    // The health comes from the leader, because only the leader knows which nodes answer.
    match Box::pin(fetch_health_and_risks(status, context)).await {
        Ok((health, risks)) => Ok(evaluate_majority(status, health.servers.as_deref(), &risks, needed)),
        Err(error) => {
            let is_leaderless = error.is_leaderless();
            let reason = match error {
                ClientError::ErrorStatus { text, .. } => format!("the health of the other nodes is unknown: {text}"),
                other => return Err(other.into()),
            };
            Ok(MajorityCheck::Certain(RestartDecision {
                reason,
                others_may_restart: true,
                is_leaderless,
                ..RestartDecision::default()
            }))
        }
    }
}

async fn fetch_health_and_risks(
    status: &ClusterStatus,
    context: &Context,
) -> Result<(AutopilotHealth, RestartRisks), ClientError> {
    let health = autopilot::fetch_health(&context.client).await?;
    let is_alone = status.members.len() == 1;
    let risks = if is_alone { RestartRisks::default() } else { fetch_restart_risks(&context.client).await? };
    Ok((health, risks))
}

/// Decides by the node's own status and the leader's report in `servers`, which a new leader does not have yet. Another voter counts only
/// if it is healthy, has shown the `required` progress, and is not leaving.
fn evaluate_majority(
    status: &ClusterStatus,
    servers: Option<&[ServerHealth]>,
    risks: &RestartRisks,
    required: RequiredVoterProgress,
) -> MajorityCheck {
    let name = &status.node.name;
    let voters = status.members.iter().filter(|member| member.voter).count();
    let is_leader = status.leader.as_ref().is_some_and(|leader| leader.id == status.node.id);
    let myself = status.members.iter().find(|member| member.id == status.node.id);
    let decision = RestartDecision {
        leads_others: is_leader && voters > 1,
        others_may_restart: voters > 1 && myself.is_some_and(|member| member.voter),
        ..RestartDecision::default()
    };
    let Some(myself) = myself else {
        return MajorityCheck::Certain(decision.allow(format!("{name} is not in a cluster yet")));
    };
    if !myself.voter {
        return MajorityCheck::Certain(decision.allow(format!("{name} is a learner: the others do not need its vote")));
    }
    if voters == 1 {
        let reason = format!("{name} is the only voter: requests wait until it is back");
        return MajorityCheck::Certain(decision.allow(reason));
    }
    let Some(servers) = servers else {
        let reason = "the leader is new and does not know the health of the other nodes yet; try again";
        return MajorityCheck::Certain(decision.refuse(reason.to_owned()));
    };

    let others: Vec<&ServerHealth> = servers.iter().filter(|server| server.voter && server.name != *name).collect();
    let heard = names_where(&others, |server| server.healthy && required.is_shown_by(server));
    let heard_quorum = Quorum::without(name, &risks.leaving, &heard, voters);
    if heard_quorum.is_kept() && !risks.firewalled.is_empty() {
        let names = risks.firewalled.join(", ");
        let reason = format!("after a restart, the servers could not connect to {names}; open the port first");
        return MajorityCheck::Certain(decision.refuse(reason));
    }
    if heard_quorum.is_kept() {
        let reason = format!("{} of {voters} voters are healthy without {name}", heard_quorum.remaining);
        return MajorityCheck::Certain(decision.allow(reason));
    }
    // The voters that were heard are too few. Waiting helps if the healthy ones would be enough.
    let healthy_quorum = Quorum::without(name, &risks.leaving, &names_where(&others, |server| server.healthy), voters);
    if healthy_quorum.is_kept() {
        let unheard = names_where(&others, |server| server.healthy && !required.is_shown_by(server)).join(", ");
        let reason = format!("the leader has not heard from {unheard} recently; try again");
        return MajorityCheck::AwaitingContact(decision.refuse(reason));
    }
    let Quorum { remaining, needed } = healthy_quorum;
    let missing = describe_missing_voters(&others, risks);
    let reason =
        format!("without {name}, {remaining} of {voters} voters would be healthy, but {needed} are needed{missing}");
    MajorityCheck::Certain(decision.refuse(reason))
}

fn names_where<'s>(servers: &[&'s ServerHealth], is_selected: impl Fn(&ServerHealth) -> bool) -> Vec<&'s str> {
    servers.iter().filter(|server| is_selected(server)).map(|server| server.name.as_str()).collect()
}

/// Names the voters that do not count, as further parts of a sentence.
fn describe_missing_voters(voters: &[&ServerHealth], risks: &RestartRisks) -> String {
    let unhealthy = names_where(voters, |server| !server.healthy);
    let stopping = names_where(voters, |server| server.healthy && risks.leaving.contains(&server.name));
    let mut text = String::new();
    for (label, names) in [("not healthy", unhealthy), ("shutting down", stopping)] {
        if !names.is_empty() {
            text += &format!("; {label}: {}", names.join(", "));
        }
    }
    text
}

/// Returns whether the leader has heard from the server within the time `waited`.
fn has_recent_contact(server: &ServerHealth, waited: Duration) -> bool {
    crate::format::duration::parse_go(&server.last_contact)
        .is_some_and(|silent| silent + HEALTH_REPORT_AGE_MAX <= waited)
}

/// Hands over leadership before the restart, so that clients continue at the new leader at once. Otherwise the node would do it only while
/// it stops.
pub(super) async fn hand_over_if_leader(
    verdict: RestartDecision,
    context: &Context,
) -> anyhow::Result<RestartDecision> {
    if !verdict.can_restart || !verdict.leads_others {
        return Ok(verdict);
    }
    let request = ApiRequest::put("/v1/cluster/transfer-leadership");
    let error = match context.client.send_for_json::<LeaderTransferResponse>(&request).await {
        Ok(moved) => {
            let reason = format!("{}; {} leads now", verdict.reason, moved.to.name);
            return Ok(RestartDecision { reason, leads_others: false, ..verdict });
        }
        Err(error) => error,
    };
    let is_leaderless = error.is_leaderless();
    match error {
        // Perhaps no other node is up to date at the moment.
        ClientError::ErrorStatus { text, .. } => {
            Ok(RestartDecision { can_restart: false, reason: text, is_leaderless, ..verdict })
        }
        other => Err(other.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Returns the verdict for nodes that are (voter, healthy). The first one is asked and leads, and the leader has heard from all of
    /// them.
    fn decision_for(nodes: &[(bool, bool)]) -> RestartDecision {
        match decide(nodes, &[], Duration::from_secs(1)) {
            MajorityCheck::Certain(verdict) => verdict,
            MajorityCheck::AwaitingContact(verdict) => panic!("{verdict:?}"),
        }
    }

    /// Returns the decision at this time after the first request. The leader heard from all others 40 ms before its report.
    fn decide(nodes: &[(bool, bool)], leaving: &[String], contact_within: Duration) -> MajorityCheck {
        let name = |at: usize| format!("n{}", at + 1);
        let member = |(at, (voter, _)): (usize, &(bool, bool))| {
            json!({ "id": at + 1, "name": name(at), "rpc": "", "http": "", "role": "follower", "voter": voter,
                    "lag": null, "last_contact_ms": null })
        };
        let members: Vec<_> = nodes.iter().enumerate().map(member).collect();
        let status = json!({
            "cluster_id": "c", "leader": { "id": 1, "name": "n1", "rpc": "", "http": "" }, "has_quorum": true,
            "members": members, "failure_tolerance": 0, "healthy": null,
            "node": { "id": if nodes.is_empty() { 0 } else { 1 }, "name": "n1", "version": "0", "role": "leader",
                      "term": 1, "last_log_index": 0, "commit_index": 0, "applied_index": 0, "snapshot_index": 0,
                      "last_contact_ms": 0, "read_only": null },
        });
        let server = |(at, (voter, healthy)): (usize, &(bool, bool))| {
            json!({ "ID": "", "Name": name(at), "Address": "", "SerfStatus": "alive", "Version": "", "Leader": at == 0,
                    "LastContact": if at == 0 { "0s" } else { "40ms" }, "LastTerm": 0, "LastIndex": 0, "Healthy": healthy, "Voter": voter,
                    "StableSince": "" })
        };
        let servers: Vec<_> = nodes.iter().enumerate().map(server).collect();
        let servers: Vec<ServerHealth> = serde_json::from_value(json!(servers)).expect("servers");
        evaluate_majority(
            &serde_json::from_value(status).expect("status"),
            Some(&servers),
            &RestartRisks { leaving: leaving.to_vec(), firewalled: Vec::new() },
            RequiredVoterProgress { contact_within, index: 0 },
        )
    }

    #[test]
    fn a_node_can_restart_if_a_majority_is_healthy_without_it() {
        const HEALTHY_VOTER: (bool, bool) = (true, true);
        const UNHEALTHY_VOTER: (bool, bool) = (true, false);
        const LEARNER: (bool, bool) = (false, true);
        let table: [(&[_], bool, &str); 9] = [
            (&[], true, "n1 is not in a cluster yet"),
            (&[HEALTHY_VOTER], true, "n1 is the only voter: requests wait until it is back"),
            (&[LEARNER, HEALTHY_VOTER], true, "n1 is a learner: the others do not need its vote"),
            (&[HEALTHY_VOTER, HEALTHY_VOTER], false, "without n1, 1 of 2 voters would be healthy, but 2 are needed"),
            (&[HEALTHY_VOTER, HEALTHY_VOTER, HEALTHY_VOTER], true, "2 of 3 voters are healthy without n1"),
            (
                &[HEALTHY_VOTER, HEALTHY_VOTER, UNHEALTHY_VOTER],
                false,
                "without n1, 1 of 3 voters would be healthy, but 2 are needed; not healthy: n3",
            ),
            // The unhealthy node is the one that restarts, which may repair it. The others are a majority.
            (&[UNHEALTHY_VOTER, HEALTHY_VOTER, HEALTHY_VOTER], true, "2 of 3 voters are healthy without n1"),
            // A learner does not vote.
            (
                &[HEALTHY_VOTER, HEALTHY_VOTER, UNHEALTHY_VOTER, LEARNER],
                false,
                "without n1, 1 of 3 voters would be healthy, but 2 are needed; not healthy: n3",
            ),
            (
                &[HEALTHY_VOTER, HEALTHY_VOTER, HEALTHY_VOTER, HEALTHY_VOTER, UNHEALTHY_VOTER],
                true,
                "3 of 5 voters are healthy without n1",
            ),
        ];
        for (nodes, can_restart, reason) in table {
            let verdict = decision_for(nodes);
            assert_eq!((verdict.can_restart, verdict.reason.as_str()), (can_restart, reason), "{nodes:?}");
        }
    }

    #[test]
    fn can_restart_counts_only_voters_that_the_leader_has_heard_from_since_the_check_began() {
        const ALL_HEALTHY: [(bool, bool); 3] = [(true, true); 3];
        let after = |ms| decide(&ALL_HEALTHY, &[], Duration::from_millis(ms));
        for ms in [0, 40, 239] {
            let MajorityCheck::AwaitingContact(verdict) = after(ms) else { panic!("it is sure after {ms} ms") };
            assert!(!verdict.can_restart);
        }
        let MajorityCheck::AwaitingContact(verdict) = after(239) else { panic!("it is sure") };
        assert_eq!(verdict.reason, "the leader has not heard from n2, n3 recently; try again");
        assert!(matches!(after(240), MajorityCheck::Certain(verdict) if verdict.can_restart));
        // The check does not wait for an unhealthy node.
        assert!(matches!(
            decide(&[(true, true), (true, true), (true, false)], &[], Duration::ZERO),
            MajorityCheck::Certain(_)
        ));
    }

    #[test]
    fn a_voter_that_is_shutting_down_does_not_count() {
        let verdict = |leaving: &str| match decide(&[(true, true); 3], &[leaving.to_owned()], Duration::from_secs(1)) {
            MajorityCheck::Certain(verdict) | MajorityCheck::AwaitingContact(verdict) => verdict.reason,
        };
        assert_eq!(verdict("n2"), "without n1, 1 of 3 voters would be healthy, but 2 are needed; shutting down: n2");
        for harmless in ["n1", "an-agent"] {
            assert_eq!(verdict(harmless), "2 of 3 voters are healthy without n1");
        }
    }

    #[test]
    fn a_leader_hands_over_before_a_restart_only_if_the_cluster_has_other_nodes() {
        assert!(!decision_for(&[(true, true)]).leads_others);
        assert!(decision_for(&[(true, true), (true, true), (true, true)]).leads_others);
    }

    #[test]
    fn a_restart_is_refused_if_there_is_no_health_report_from_the_leader() {
        let mut status: ClusterStatus = serde_json::from_value(json!({
            "cluster_id": "c", "leader": null, "has_quorum": true, "members": [], "failure_tolerance": 0, "healthy": null,
            "node": { "id": 1, "name": "n1", "version": "0", "role": "follower", "term": 1, "last_log_index": 0,
                      "commit_index": 0, "applied_index": 0, "snapshot_index": 0, "last_contact_ms": 0,
                      "read_only": null },
        }))
        .expect("status");
        for id in 1..=3 {
            let member = json!({ "id": id, "name": format!("n{id}"), "rpc": "", "http": "", "role": "follower",
                                 "voter": true, "lag": null, "last_contact_ms": null });
            status.members.push(serde_json::from_value(member).expect("member"));
        }
        let MajorityCheck::Certain(verdict) = evaluate_majority(
            &status,
            None,
            &RestartRisks::default(),
            RequiredVoterProgress { contact_within: Duration::from_secs(1), index: 0 },
        ) else {
            panic!("there is nothing to wait for")
        };
        assert!(!verdict.can_restart);
    }
}

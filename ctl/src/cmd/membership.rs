//! `konsulctl cluster leave|remove|promote|demote|move`: changes which nodes are members, and which of them vote.

use crate::{
    client::ApiRequest,
    cluster::describe_tolerance,
    context::Context,
    exit::{Exit, ExitError, precondition_error},
    output::{ApiNameCell, count_with_noun},
};
use anyhow::Context as _;
use konsul_api::{
    cluster::{
        ClusterStatus, LeaderTransferRequest, LeaderTransferResponse, Member, MemberState, MembershipRequest,
        MembershipResponse,
    },
    node_name::find_by_name,
    number::{majority, to_u64},
    operator::AutopilotConfiguration,
};
use serde::Serialize;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Timeout of a change, which goes through the log. Leadership may have to move first.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause between two attempts to give a vote to a member that has not caught up.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Time for the answering node to learn of a change of the voters.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The next step after a request of a move has failed.
const INCOMPLETE_MOVE_HINT: &str =
    "the switchover is incomplete; make sure that no other one is running, and repeat this command";

/// A warning that was read.
#[derive(Debug, clap::Args)]
pub(crate) struct ForceFlag {
    /// Continue even if the cluster will tolerate fewer failures; a change that would cost the quorum is always refused
    #[arg(long)]
    pub(crate) force: bool,
}

/// The requested membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum MembershipAction {
    Leave,
    Remove,
    Promote,
    Demote,
}

impl MembershipAction {
    fn path(self) -> String {
        format!("/v1/cluster/{}", ApiNameCell(self))
    }

    /// Describes the new role of the node.
    fn describe_result(self) -> &'static str {
        match self {
            MembershipAction::Leave => "has left the cluster and stops",
            MembershipAction::Remove => "was removed from the cluster",
            MembershipAction::Promote => "votes",
            MembershipAction::Demote => "is a learner",
        }
    }
}

pub(crate) async fn run(
    change: MembershipAction,
    node: Option<String>,
    force: bool,
    context: &Context,
) -> anyhow::Result<Exit> {
    let request =
        ApiRequest::post(change.path()).json(&MembershipRequest { node, force })?.extend_timeout(CHANGE_TIMEOUT);
    context.send_and_print(&request, |response: &MembershipResponse| describe(change, response)).await
}

/// `konsulctl cluster move`.
#[derive(Debug, clap::Args)]
pub(crate) struct MoveVotesArgs {
    /// Names or ids of the members that vote afterwards; the others become learners
    #[arg(required = true, value_name = "NODE")]
    voters: Vec<String>,
    /// How long a new voter may take to catch up
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = crate::format::duration::parse)]
    wait: Duration,
    #[command(flatten)]
    force: ForceFlag,
}

/// A step of a move. Each names the wanted state, so an interrupted move can be repeated.
#[derive(Debug, Clone, PartialEq, Eq)]
enum MoveVotesStep {
    Promote(u64),
    TransferLeadership(u64),
    Demote(u64),
}

/// Returns the steps. Votes are added before others are taken, so that no step leaves fewer voters than the result has.
fn plan_vote_move(status: &ClusterStatus, wanted: &[&Member]) -> Vec<MoveVotesStep> {
    let mut steps = Vec::new();
    steps.extend(wanted.iter().filter(|member| !member.voter).map(|member| MoveVotesStep::Promote(member.id)));
    let leader_stays = status.leader.as_ref().is_some_and(|leader| has_member(wanted, leader.id));
    if !leader_stays && let Some(successor) = wanted.first() {
        steps.push(MoveVotesStep::TransferLeadership(successor.id));
    }
    // Learners are demoted too, because their promotion may be under way.
    let mut others: Vec<&Member> = status.members.iter().filter(|member| !has_member(wanted, member.id)).collect();
    // Members that are down come first, so that no step leaves a cluster that survives no failure.
    others.sort_by_key(|member| member.state != Some(MemberState::Down));
    steps.extend(others.into_iter().map(|member| MoveVotesStep::Demote(member.id)));
    steps
}

fn has_member(members: &[&Member], id: u64) -> bool {
    members.iter().any(|member| member.id == id)
}

/// Gives the votes to these members, and takes those of the others.
pub(crate) async fn move_votes(args: &MoveVotesArgs, context: &Context) -> anyhow::Result<Exit> {
    let status: ClusterStatus = context.client.get("/v1/cluster/status").await?;
    check_majority(&status)?;
    let wanted = find_new_voters(&status, &args.voters)?;
    let voter_count_before = status.members.iter().filter(|member| member.voter).count();
    // Fewer voters may be the end of an interrupted move. A cluster that survives no failure at all is a mistake.
    if wanted.len() < 3 && voter_count_before >= 3 && !args.force.force {
        let text = format!(
            "with {} the cluster would survive no failure; --force continues",
            count_with_noun(to_u64(wanted.len()), "voter")
        );
        return Err(precondition_error(text));
    }
    let is_wanted = |member: &Member| has_member(&wanted, member.id);
    let is_forced = wanted.len() < 3 || args.force.force || is_below_min_quorum(wanted.len(), context).await?;
    let mut is_changed = false;
    for step in plan_vote_move(&status, &wanted) {
        match step {
            MoveVotesStep::Promote(id) => promote(id, args.wait, context).await?,
            MoveVotesStep::TransferLeadership(id) => transfer_leadership(id, context).await?,
            MoveVotesStep::Demote(id) => {
                // A vote is taken only while each wanted member has one.
                verify_voters(|member| member.voter || !is_wanted(member), context).await?;
                // Only the leader can check the number of voters at the moment of the change.
                let response = request_change(MembershipAction::Demote, id, is_forced, context).await?;
                if response.already {
                    continue;
                }
                context
                    .output
                    .print_step_result("demote", &response, || describe(MembershipAction::Demote, &response))?;
            }
        }
        is_changed = true;
    }
    verify_voters(|member| member.voter == is_wanted(member), context).await?;
    if !is_changed {
        context.output.print_step_result("done", &args.voters, || "these members vote already".to_owned())?;
    }
    Ok(Exit::Done)
}

/// Returns the members with these names or ids, sorted by id. Fails if one of them cannot vote.
fn find_new_voters<'s>(status: &'s ClusterStatus, names: &[String]) -> anyhow::Result<Vec<&'s Member>> {
    let mut voters = Vec::new();
    for name in names {
        let by_name = find_by_name(&status.members, name, |member| &member.name);
        let by_id = status.members.iter().find(|member| member.id.to_string() == *name);
        let Some(member) = by_name.or(by_id) else {
            return Err(precondition_error(format!("{name} is not a member of this cluster; nothing was changed")));
        };
        voters.push(member);
    }
    voters.sort_by_key(|member| member.id);
    voters.dedup_by_key(|member| member.id);
    for voter in &voters {
        if let Some(problem) = &voter.problem {
            return Err(precondition_error(format!("{} cannot vote now: {problem}; nothing was changed", voter.name)));
        }
    }
    Ok(voters)
}

async fn transfer_leadership(id: u64, context: &Context) -> anyhow::Result<()> {
    // Waits until the answering node lists the successor as a voter, because it refuses the transfer before that.
    verify_voters(|member| member.id != id || member.voter, context).await?;
    let request = LeaderTransferRequest { to: Some(id.to_string()) };
    let request = ApiRequest::put("/v1/cluster/transfer-leadership").json(&request)?.extend_timeout(CHANGE_TIMEOUT);
    // Each request names the wanted state, so it may be sent twice.
    let response: LeaderTransferResponse =
        context.client.json_with_retry(&request, CHANGE_TIMEOUT).await.context(INCOMPLETE_MOVE_HINT)?;
    context.output.print_step_result("lead", &response, || format!("{} leads", response.to.name))
}

/// Returns whether autopilot's `MinQuorum` is above this number of voters, and warns if so. The voters that the user names take precedence.
async fn is_below_min_quorum(voters: usize, context: &Context) -> anyhow::Result<bool> {
    let request = ApiRequest::get("/v1/operator/autopilot/configuration");
    let AutopilotConfiguration { min_quorum, .. } = context.client.json_with_retry(&request, CHANGE_TIMEOUT).await?;
    let is_below = to_u64(voters) < min_quorum;
    if is_below {
        context.output.warn(&format!(
            "Note: {voters} voters are fewer than autopilot's MinQuorum, {min_quorum}; lower it with `konsulctl autopilot \
             set --min-quorum {voters}`"
        ));
    }
    Ok(is_below)
}

/// Fails if the answering node reaches no majority, which every step of a move needs.
fn check_majority(status: &ClusterStatus) -> anyhow::Result<()> {
    let voters = status.members.iter().filter(|member| member.voter);
    let reached = voters.clone().filter(|member| member.state != Some(MemberState::Down)).count();
    let reaches_majority = reached >= majority(voters.count());
    if status.leader.is_some() || status.members.is_empty() || reaches_majority {
        return Ok(());
    }
    let text = format!(
        "{} cannot reach a majority of the voters, and a switchover needs one; nothing was changed. If they are lost, take over: \
         sudo konsulctl recover run --dry-run",
        status.node.name
    );
    Err(ExitError::with_code(Exit::Leaderless, text))
}

/// Waits until `is_expected` accepts every member, and fails after `PROPAGATION_TIMEOUT`. Without this check, two moves at once could each
/// take the votes that the other one gives.
async fn verify_voters(is_expected: impl Fn(&Member) -> bool, context: &Context) -> anyhow::Result<()> {
    let end = Instant::now() + PROPAGATION_TIMEOUT;
    loop {
        let status: ClusterStatus = context.client.get("/v1/cluster/status").await?;
        let Some(unexpected) = status.members.iter().find(|member| !is_expected(member)) else { return Ok(()) };
        if Instant::now() >= end {
            let change = if unexpected.voter { "got" } else { "lost" };
            let text = format!(
                "{} has {change} its vote meanwhile, perhaps by another switchover; when that has ended, repeat this command",
                unexpected.name
            );
            return Err(ExitError::with_code(Exit::PartlyDone, text));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn promote(id: u64, wait: Duration, context: &Context) -> anyhow::Result<()> {
    let _busy = context.output.spinner("waiting until the member has caught up".to_owned());
    let end = Instant::now() + wait;
    loop {
        let response = request_change(MembershipAction::Promote, id, true, context).await?;
        if response.done {
            return context
                .output
                .print_step_result("promote", &response, || describe(MembershipAction::Promote, &response));
        }
        if Instant::now() >= end {
            return Err(precondition_error(format!(
                "{}; repeat this command to continue",
                describe(MembershipAction::Promote, &response)
            )));
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn request_change(
    change: MembershipAction,
    id: u64,
    force: bool,
    context: &Context,
) -> anyhow::Result<MembershipResponse> {
    let request = MembershipRequest { node: Some(id.to_string()), force };
    let request = ApiRequest::post(change.path()).json(&request)?.extend_timeout(CHANGE_TIMEOUT);
    context.client.json_with_retry(&request, CHANGE_TIMEOUT).await.context(INCOMPLETE_MOVE_HINT)
}

fn describe(change: MembershipAction, response: &MembershipResponse) -> String {
    let MembershipResponse { id, name, already, pending, voters, failure_tolerance, .. } = response;
    // The id 0 stands for a removed host that was not a member.
    if *id == 0 {
        return format!("{name} {}", change.describe_result());
    }
    if let Some(pending) = pending {
        return format!("not yet: {pending}");
    }
    let before = if *already { " (as before)" } else { "" };
    let tolerance = describe_tolerance(*voters, *failure_tolerance);
    format!("{name} (node {id}) {}{before}; {tolerance}", change.describe_result())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn promotions_precede_demotions() {
        let member = |id: u64, voter: bool| {
            serde_json::json!({ "id": id, "name": format!("n{id}"), "rpc": "", "http": "", "role": "follower", "voter": voter,
                                "lag": 0, "last_contact_ms": 0 })
        };
        let members: Vec<_> = (1..=6).map(|id| member(id, id <= 3)).collect();
        let status = serde_json::json!({ "cluster_id": "c", "has_quorum": true, "failure_tolerance": 1, "healthy": true,
            "leader": { "id": 2, "name": "n2", "rpc": "", "http": "" }, "members": members,
            "node": { "id": 1, "name": "n1", "version": "0", "role": "follower", "term": 1, "last_log_index": 1, "commit_index": 1,
                      "applied_index": 1, "snapshot_index": 0 } });
        let status: ClusterStatus = serde_json::from_value(status).expect("a status");
        let to = |ids: &[u64]| {
            let wanted: Vec<&Member> = status.members.iter().filter(|member| ids.contains(&member.id)).collect();
            plan_vote_move(&status, &wanted)
        };
        let away = [
            MoveVotesStep::Promote(4),
            MoveVotesStep::Promote(5),
            MoveVotesStep::Promote(6),
            MoveVotesStep::TransferLeadership(4),
            MoveVotesStep::Demote(1),
            MoveVotesStep::Demote(2),
            MoveVotesStep::Demote(3),
        ];
        assert_eq!(to(&[4, 5, 6]), away);
        assert_eq!(
            to(&[2, 3, 4]),
            [MoveVotesStep::Promote(4), MoveVotesStep::Demote(1), MoveVotesStep::Demote(5), MoveVotesStep::Demote(6)]
        );
        assert_eq!(
            to(&[1, 2, 3]),
            [MoveVotesStep::Demote(4), MoveVotesStep::Demote(5), MoveVotesStep::Demote(6)],
            "they may be about to vote"
        );
    }

    #[test]
    fn the_output_of_a_membership_change_states_the_voter_count_and_the_failure_tolerance() {
        let response = MembershipResponse {
            id: 3,
            name: "n3".to_owned(),
            done: true,
            already: false,
            pending: None,
            voters: 2,
            failure_tolerance: 0,
        };
        let removed = "n3 (node 3) was removed from the cluster; 2 voters; the cluster tolerates no failure";
        assert_eq!(describe(MembershipAction::Remove, &response), removed);
        let agent = MembershipResponse { id: 0, name: "web7".to_owned(), ..response.clone() };
        assert_eq!(describe(MembershipAction::Remove, &agent), "web7 was removed from the cluster");
        let again = MembershipResponse { already: true, voters: 1, ..response.clone() };
        assert_eq!(
            describe(MembershipAction::Promote, &again),
            "n3 (node 3) votes (as before); 1 voter; the cluster tolerates no failure"
        );
        let later = MembershipResponse { done: false, pending: Some("n3 is 7 entries behind".to_owned()), ..response };
        assert_eq!(describe(MembershipAction::Promote, &later), "not yet: n3 is 7 entries behind");
    }
}

//! Diagnosis of a cluster without a leader: which of its nodes answer, and what to do.

use crate::{client::Client, context::Context, exit::Exit};
use konsul_api::{
    cluster::{ClusterStatus, Member, MemberState},
    number::majority,
};
use std::{collections::BTreeMap, time::Duration};

/// Timeout of the status request, which includes the server's own requests to the other nodes.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the cluster's status from the first server that answers, or `None` if none does or if it is in no cluster.
pub(crate) async fn fetch_status(client: &Client) -> Option<ClusterStatus> {
    for server in client.servers() {
        let one = Client::new(vec![server.clone()], STATUS_TIMEOUT.min(client.timeout()));
        if let Ok(status) = one.get::<ClusterStatus>("/v1/cluster/status").await
            && !status.members.is_empty()
        {
            return Some(status);
        }
    }
    None
}

/// Describes in one sentence which nodes are missing, and what to do.
pub(crate) fn describe_missing_quorum(status: &ClusterStatus) -> String {
    let voters: Vec<&Member> = status.members.iter().filter(|member| member.voter).collect();
    let needed = majority(voters.len());
    let reachable = voters.iter().filter(|member| is_reachable(member)).count();
    let next = match needed.saturating_sub(reachable) {
        0 => "these can elect a leader, which takes about a second: try again, and check their logs if it lasts"
            .to_owned(),
        missing => format!("a quorum needs {needed} of {} voters, so start or reconnect {missing} more", voters.len()),
    };
    format!("no leader: {}; {next}", describe_reachability(status))
}

/// `1 of 3 nodes reachable (n2, n3: connection refused)`.
pub(crate) fn describe_reachability(status: &ClusterStatus) -> String {
    let mut names_by_problem: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for member in &status.members {
        let problem = match (member.problem.as_deref(), member.state) {
            (Some(problem), _) => problem,
            (None, Some(MemberState::Alive | MemberState::Unhealthy)) => continue,
            (None, Some(MemberState::Down)) => "down",
            (None, None) => "unknown",
        };
        names_by_problem.entry(problem).or_default().push(&member.name);
    }
    let problems: Vec<String> =
        names_by_problem.iter().map(|(problem, names)| format!("{}: {problem}", names.join(", "))).collect();
    let count = describe_reachable_count(status);
    if problems.is_empty() { count } else { format!("{count} ({})", problems.join("; ")) }
}

/// `1 of 3 nodes reachable`.
pub(crate) fn describe_reachable_count(status: &ClusterStatus) -> String {
    let count = status.members.iter().filter(|member| is_reachable(member)).count();
    // The report of the leader may lack a new member.
    let at_least = if status.members.iter().any(|member| member.state.is_none()) { "at least " } else { "" };
    format!("{at_least}{count} of {} nodes reachable", status.members.len())
}

fn is_reachable(member: &Member) -> bool {
    matches!(member.state, Some(MemberState::Alive | MemberState::Unhealthy))
}

/// Ends a command that found no leader: prints which nodes answer, and returns the exit code.
pub(crate) async fn report_failure(context: &Context) -> Exit {
    if let Some(status) = fetch_status(&context.client).await {
        context.output.note(&describe_missing_quorum(&status));
    }
    context.has_printed_reachability.set(true);
    Exit::Leaderless
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Returns the status of a cluster with voters in these states.
    fn status_with(states: &[Option<&str>]) -> ClusterStatus {
        let member = |(at, state): (usize, &Option<&str>)| {
            json!({ "id": at + 1, "name": format!("n{}", at + 1), "rpc": "", "http": "", "role": "follower", "voter": true,
                    "lag": null, "last_contact_ms": null, "state": state,
                    "problem": (*state == Some("down")).then_some("connection refused") })
        };
        let members: Vec<_> = states.iter().enumerate().map(member).collect();
        serde_json::from_value(json!({
            "cluster_id": "c", "leader": null, "has_quorum": false, "members": members, "failure_tolerance": 0,
            "healthy": null,
            "node": { "id": 1, "name": "n1", "version": "0", "role": "follower", "term": 1, "last_log_index": 0,
                      "commit_index": 0, "applied_index": 0, "snapshot_index": 0, "last_contact_ms": null,
                      "read_only": null },
        }))
        .expect("status")
    }

    #[test]
    fn the_no_leader_message_counts_the_reachable_nodes_and_the_voters_needed() {
        let (up, down) = (Some("alive"), Some("down"));
        assert_eq!(
            describe_missing_quorum(&status_with(&[up, down, down])),
            "no leader: 1 of 3 nodes reachable (n2, n3: connection refused); a quorum needs 2 of 3 voters, so start or \
             reconnect 1 more"
        );
        assert!(describe_missing_quorum(&status_with(&[up, up, down])).contains("2 of 3 nodes reachable"));
        assert!(describe_missing_quorum(&status_with(&[up, up, down])).contains("these can elect a leader"));
        let unsure = describe_reachability(&status_with(&[up, None, None]));
        assert_eq!(unsure, "at least 1 of 3 nodes reachable (n2, n3: unknown)");
    }
}

//! Members without progress, the disks that explain that, the faults that members observe on their hosts, and a state that has reached its size limit.

use super::cluster::{AWAITS_STATE_TEXT, awaits_state, member_problem_id};
use super::wording::{about_member, with_effect};
use konsul_api::cluster::ClusterStatus;
use konsul_api::problems::{Explanation, Problem, ProblemReason, Severity};
use konsul_replication::raft::{LocalFault, MemberFault};
use std::collections::BTreeMap;

/// Adds the faults that members report of themselves. Such a member is also silent or behind, and its report is the better description.
pub(super) fn add_reported_faults(
    found: &mut Vec<Problem>,
    status: &ClusterStatus,
    faults: &BTreeMap<String, Vec<MemberFault>>,
) {
    for (name, faults) in faults {
        for fault in faults {
            if let MemberFault::Local { subject, fault } = fault {
                add_local_fault(found, status, name, subject, fault);
            } else if let Some(obstacle) = WriteObstacle::of(fault, name, status) {
                obstacle.replace_member_problem(found, status, name);
            }
        }
    }
}

/// A fault that keeps a member from storing or applying writes.
struct WriteObstacle {
    reason: ProblemReason,
    text: String,
    cause: String,
    /// What writes do if this member leads, such as "fail".
    effect_on_writes: &'static str,
}

impl WriteObstacle {
    fn of(fault: &MemberFault, name: &str, status: &ClusterStatus) -> Option<WriteObstacle> {
        let of_disk = |reason, condition: &str| WriteObstacle {
            reason,
            text: format!("the disk of {name} is {condition}"),
            cause: String::new(),
            effect_on_writes: "fail",
        };
        Some(match fault {
            MemberFault::DiskFull => of_disk(ProblemReason::DiskFull, "full"),
            MemberFault::DiskReadOnly => of_disk(ProblemReason::DiskReadOnly, "read-only"),
            MemberFault::DiskStalled(stall) => WriteObstacle {
                cause: stall.clone(),
                effect_on_writes: "wait",
                ..of_disk(ProblemReason::DiskStalled, "stalled")
            },
            MemberFault::RepeatedHandovers(count) => WriteObstacle {
                reason: ProblemReason::NoProgress,
                text: about_member(name, "repeatedly made no progress as the leader"),
                cause: format!("it handed over {count} times in ten minutes; check the MTU between the servers"),
                effect_on_writes: "may fail",
            },
            MemberFault::Local { .. } => return None,
            // No member makes progress without a leader.
            MemberFault::NoProgress(_) if status.leader.is_none() => return None,
            MemberFault::NoProgress(progress) => {
                let is_new = status.members.iter().any(|member| member.name == name && awaits_state(status, member));
                WriteObstacle {
                    reason: ProblemReason::NoProgress,
                    text: about_member(name, if is_new { AWAITS_STATE_TEXT } else { "does not keep up" }),
                    cause: progress.stall_description().unwrap_or_default(),
                    effect_on_writes: "wait",
                }
            }
        })
    }

    /// Adds this obstacle as the problem of the member. It replaces an existing one, and keeps its start time. On the leader it is
    /// critical.
    fn replace_member_problem(self, found: &mut Vec<Problem>, status: &ClusterStatus, name: &str) {
        let WriteObstacle { reason, text, cause, effect_on_writes } = self;
        let id = member_problem_id(name);
        let since = match found.iter().position(|problem| problem.id == id) {
            Some(at) => found.remove(at).since,
            None => None,
        };
        let (severity, text) = if status.leader.as_ref().is_some_and(|leader| leader.name == name) {
            (Severity::Critical, format!("{text}, so writes {effect_on_writes}"))
        } else {
            (Severity::Warning, text)
        };
        found.push(Problem {
            name: name.to_owned(),
            hosts: vec![name.to_owned()],
            output: cause.clone(),
            explanation: Explanation { cause, ..Explanation::default() },
            since,
            ..Problem::new(id, reason, severity, text)
        });
    }
}

/// Adds a fault that the member `name` reports. A fault that prevents serving replaces the general problem of that member.
fn add_local_fault(found: &mut Vec<Problem>, status: &ClusterStatus, name: &str, subject: &str, fault: &LocalFault) {
    let id = if fault.prevents_serving { member_problem_id(name) } else { format!("{subject}/{name}") };
    found.retain(|problem| problem.id != id);
    let lacks_leader_report = status.leader.is_some() && status.healthy.is_none();
    if fault.prevents_serving && name == status.node.name && lacks_leader_report {
        // The fault is on this node itself, so the members that it cannot reach are probably well.
        found.retain(|problem| problem.reason != Some(ProblemReason::MemberDown));
    }
    found.push(Problem {
        name: name.to_owned(),
        hosts: vec![name.to_owned()],
        output: fault.cause.clone(),
        explanation: Explanation { cause: fault.cause.clone(), ..Explanation::default() },
        ..Problem::new(id, ProblemReason::LocalFault, Severity::Warning, about_member(name, &fault.text))
    });
}

/// `why`: the message with which writes are refused.
pub(super) fn state_full_problem(why: &str) -> Problem {
    let text = with_effect("the state is full", "writes fail");
    Problem {
        output: why.to_owned(),
        ..Problem::new("state".to_owned(), ProblemReason::StateFull, Severity::Critical, text)
    }
}

#[cfg(test)]
mod tests {
    use super::super::cluster::member_problems;
    use super::super::cluster::tests::status;
    use super::*;
    use std::collections::BTreeSet;

    fn problems_with_fault(states: &[&str], left: u32, member: &str, disk: MemberFault) -> Vec<Problem> {
        let status = status(states, left, true);
        let mut found = member_problems(&status, &BTreeSet::new(), &BTreeSet::new(), 0);
        add_reported_faults(&mut found, &status, &BTreeMap::from([(member.to_owned(), vec![disk])]));
        found
    }

    fn texts(problems: &[Problem]) -> Vec<(&str, Severity)> {
        problems.iter().map(|problem| (problem.text.as_str(), problem.severity)).collect()
    }

    #[test]
    fn a_stalled_disk_is_reported_whether_or_not_its_member_responds() {
        let stalled = || MemberFault::DiskStalled("a write waits".to_owned());
        let of_leader = problems_with_fault(&["alive"], 0, "n1", stalled());
        assert_eq!(texts(&of_leader), [("the disk of n1 is stalled, so writes wait", Severity::Critical)]);
        let of_silent = problems_with_fault(&["alive", "alive", "down"], 0, "n3", stalled());
        let reserve = ("the next failure stops the cluster", Severity::Critical);
        assert_eq!(texts(&of_silent), [reserve, ("the disk of n3 is stalled", Severity::Warning)]);
        assert_eq!(of_silent[0].explanation.explained_by.as_ref(), Some(&of_silent[1].id));
    }

    #[test]
    fn a_local_fault_explains_an_unhealthy_member_only_if_it_prevents_serving() {
        let found = |prevents_serving| {
            let fault = LocalFault { text: "has a fault".into(), cause: "why".into(), prevents_serving };
            let fault = MemberFault::Local { subject: "address".into(), fault };
            let found = problems_with_fault(&["alive", "alive", "unhealthy"], 0, "n3", fault);
            assert_eq!(found.last().unwrap().text, "the member n3 has a fault");
            found.into_iter().map(|problem| problem.id).collect::<Vec<_>>()
        };
        assert_eq!(found(true), ["quorum", "member/n3"]);
        assert_eq!(found(false), ["member/n3", "quorum", "address/n3"]);
    }

    #[test]
    fn a_new_server_that_waits_for_its_first_snapshot_is_not_called_unreliable() {
        let mut status = status(&["alive", "alive", "unhealthy"], 0, true);
        status.node.commit_index = 1_000;
        status.members[2].voter = false;
        for (lag, expected) in [(1_000, "has not received the state yet"), (300, "is unhealthy")] {
            status.members[2].lag = Some(lag);
            let found = member_problems(&status, &BTreeSet::new(), &BTreeSet::new(), 0);
            assert_eq!(found[0].text, format!("the member n3 {expected}"));
        }
    }

    #[test]
    fn a_full_disk_is_critical_only_on_the_leader() {
        let full = |member| problems_with_fault(&["alive"; 3], 1, member, MemberFault::DiskFull);
        assert_eq!(texts(&full("n1")), [("the disk of n1 is full, so writes fail", Severity::Critical)]);
        assert_eq!(texts(&full("n2")), [("the disk of n2 is full", Severity::Warning)]);
    }
}

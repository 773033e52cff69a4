//! Disks that are full or stalled, and a state that has reached its size limit.

use super::cluster::member_id;
use crate::raft::DiskReport;
use konsul_api::cluster::ClusterStatus;
use konsul_api::problems::{Explanation, Problem, Reason, Severity};
use std::collections::BTreeMap;

/// Adds the disks. Their members soon fall silent or behind, too, and then the disk is the better description of that problem.
pub(super) fn name(found: &mut Vec<Problem>, status: &ClusterStatus, disks: &BTreeMap<String, DiskReport>) {
    for (name, disk) in disks {
        let id = member_id(name);
        let silent = found.iter().position(|problem| problem.id == id).map(|at| found.remove(at));
        let (fault, writes, cause, reason) = match disk {
            DiskReport::Full => ("full", "fail", String::new(), Reason::DiskFull),
            DiskReport::Stalled(stall) => ("stalled", "wait", stall.clone(), Reason::DiskStalled),
        };
        let (severity, text) = if status.leader.as_ref().is_some_and(|leader| leader.name == *name) {
            (Severity::Critical, format!("the disk of {name} is {fault}, so writes {writes}"))
        } else {
            (Severity::Warning, format!("the disk of {name} is {fault}"))
        };
        found.push(Problem {
            name: name.clone(),
            hosts: vec![name.clone()],
            output: cause.clone(),
            explanation: Explanation { cause, ..Explanation::default() },
            since: silent.and_then(|silent| silent.since),
            ..Problem::new(id, reason, severity, text)
        });
    }
}

/// `why`: the message with which writes are refused.
pub(super) fn full_state(why: &str) -> Problem {
    let text = "the state is full: writes fail".to_owned();
    Problem { output: why.to_owned(), ..Problem::new("state".to_owned(), Reason::StateFull, Severity::Critical, text) }
}

#[cfg(test)]
mod tests {
    use super::super::cluster::members;
    use super::super::cluster::tests::status;
    use super::*;
    use std::collections::BTreeSet;

    fn found(states: &[&str], left: u32, member: &str, disk: DiskReport) -> Vec<Problem> {
        let status = status(states, left, true);
        let mut found = members(&status, &BTreeSet::new(), &BTreeSet::new(), 0);
        name(&mut found, &status, &BTreeMap::from([(member.to_owned(), disk)]));
        found
    }

    fn texts(problems: &[Problem]) -> Vec<(&str, Severity)> {
        problems.iter().map(|problem| (problem.text.as_str(), problem.severity)).collect()
    }

    #[test]
    fn a_stalled_disk_is_named_whether_or_not_its_member_answers() {
        let stalled = || DiskReport::Stalled("a write waits".to_owned());
        let of_leader = found(&["alive"], 0, "n1", stalled());
        assert_eq!(texts(&of_leader), [("the disk of n1 is stalled, so writes wait", Severity::Critical)]);
        let of_silent = found(&["alive", "alive", "down"], 0, "n3", stalled());
        let reserve = ("the next failure stops the cluster", Severity::Critical);
        assert_eq!(texts(&of_silent), [reserve, ("the disk of n3 is stalled", Severity::Warning)]);
        assert_eq!(of_silent[0].explanation.explained_by.as_ref(), Some(&of_silent[1].id));
    }

    #[test]
    fn a_full_disk_is_critical_only_on_the_leader() {
        let full = |member| found(&["alive"; 3], 1, member, DiskReport::Full);
        assert_eq!(texts(&full("n1")), [("the disk of n1 is full, so writes fail", Severity::Critical)]);
        assert_eq!(texts(&full("n2")), [("the disk of n2 is full", Severity::Warning)]);
    }
}

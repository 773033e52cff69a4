//! Members, backups and certificates that need an operator. The limits are those of the alerts in `grafana/alerts`.

use super::wording::{about_member, with_effect};
use crate::backup::{BackupRun, LastBackupRuns};
use crate::cluster::ca::RotationStage;
use crate::cluster::identity::{CA_WARNING_PERIOD_MS, CertificateStatus};
use konsul_api::cluster::{ClusterStatus, Member, MemberState};
use konsul_api::number::{majority, to_u64};
use konsul_api::problems::{Explanation, Problem, ProblemReason, Severity};
use konsul_replication::tls::CertInfo;
use serde::Deserialize;
use std::collections::BTreeSet;

/// A message that waits longer was refused several times.
const NOTIFICATION_AGE_MS_MAX: u64 = 5 * 60_000;
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The id of the problem that the cluster has no leader, or too few members.
const QUORUM_PROBLEM_ID: &str = "quorum";
pub(super) const AWAITS_STATE_TEXT: &str = "has not received the state yet";
/// As the alerts KonsulBackupStale and KonsulBackupNever.
const BACKUP_AGE_MS_MAX: u64 = 2 * DAY_MS;
/// As the alert KonsulBackupUnverified.
const BACKUP_TEST_AGE_MS_MAX: u64 = 7 * DAY_MS;
/// As the alert KonsulCertExpiresSoon.
const CERT_EXPIRY_CRITICAL_MS: u64 = 8 * HOUR_MS;

/// Returns the members that do not work, and the danger for the cluster. `maintained`: the hosts in maintenance, in lower case.
/// `learners`: the ids of members that are not meant to vote.
pub(super) fn member_problems(
    status: &ClusterStatus,
    maintained: &BTreeSet<String>,
    learners: &BTreeSet<u64>,
    now_ms: u64,
) -> Vec<Problem> {
    let is_well = |member: &Member| member.state.is_none_or(|state| state == MemberState::Alive);
    let is_missed = |member: &&Member| !is_well(member) && !maintained.contains(&member.name.to_ascii_lowercase());
    let missed: Vec<&Member> = status.members.iter().filter(is_missed).collect();
    let mut found: Vec<Problem> = missed.iter().map(|member| member_problem(status, member, now_ms)).collect();
    if status.leader.is_none() {
        // The missing members are attached to the quorum problem, so that the summary shows a single problem.
        found.iter_mut().for_each(|problem| problem.explanation.explained_by = Some(QUORUM_PROBLEM_ID.to_owned()));
        found.push(no_leader_problem(status));
    } else if let Some(first_missed) = missed.first() {
        found.extend(tolerance_problem(status, learners, first_missed));
    }
    found
}

/// Describes a member that does not work.
fn member_problem(status: &ClusterStatus, member: &Member, now_ms: u64) -> Problem {
    let name = &member.name;
    let is_down = member.state == Some(MemberState::Down);
    let (reason, condition) = if is_down {
        (ProblemReason::MemberDown, "does not answer")
    } else if awaits_state(status, member) {
        (ProblemReason::MemberUnhealthy, AWAITS_STATE_TEXT)
    } else {
        (ProblemReason::MemberUnhealthy, "is unhealthy")
    };
    let silence_ms = if is_down { member.last_contact_ms } else { None };
    let output = member.problem.clone().unwrap_or_default();
    // The output of a silent member only repeats how long it has been silent.
    let cause = if silence_ms.is_some() { String::new() } else { output.clone() };
    Problem {
        name: name.clone(),
        hosts: vec![name.clone()],
        output,
        explanation: Explanation { cause, ..Explanation::default() },
        since: silence_ms.map(|silence_ms| now_ms.saturating_sub(silence_ms)),
        ..Problem::new(member_problem_id(name), reason, Severity::Warning, about_member(name, condition))
    }
}

/// Returns whether this is a learner that lacks most of the log, as a new server does during its first snapshot.
pub(super) fn awaits_state(status: &ClusterStatus, member: &Member) -> bool {
    !member.voter && member.lag.is_none_or(|lag| lag.saturating_mul(2) > status.node.commit_index)
}

/// Replaces the claim that the cluster has no leader, because this member leads it.
pub(super) fn blame_own_host(found: &mut [Problem], status: &ClusterStatus, leader: &str) {
    for problem in found.iter_mut().filter(|problem| problem.id == QUORUM_PROBLEM_ID) {
        problem.text =
            with_effect(&format!("{} has no contact with the leader {leader}", status.node.name), "writes fail there");
        problem.explanation.cause =
            format!("check that {leader} can connect to its port for other nodes, or set peer.advertise");
    }
}

/// The id of the problem that a member does not work.
pub(super) fn member_problem_id(name: &str) -> String {
    format!("member/{name}")
}

fn no_leader_problem(status: &ClusterStatus) -> Problem {
    let voters = status.members.iter().filter(|member| member.voter);
    let reached = voters.clone().filter(|voter| voter.state != Some(MemberState::Down)).count();
    // In a minority, this node can speak only of its own writes: the unreachable voters may have a leader.
    let is_in_minority = reached < majority(voters.count());
    let text = if is_in_minority {
        with_effect("no quorum", &format!("writes on {} fail", status.node.name))
    } else {
        with_effect("the cluster has no leader", "writes fail")
    };
    Problem::new(QUORUM_PROBLEM_ID.to_owned(), ProblemReason::NoLeader, Severity::Critical, text)
}

/// Returns a problem if the cluster survives fewer failures than intended. `missed`: a member that should work and does not.
fn tolerance_problem(status: &ClusterStatus, learners: &BTreeSet<u64>, missed: &Member) -> Option<Problem> {
    // A silent voter loses its vote after a while, and gets it back later.
    let is_meant_to_vote =
        |member: &&Member| member.voter || (member.state == Some(MemberState::Down) && !learners.contains(&member.id));
    let intended_voters = status.members.iter().filter(is_meant_to_vote).count();
    let intended_tolerance = intended_voters.saturating_sub(1) / 2;
    let left = status.failure_tolerance;
    // Without a report of the leader, nothing is known about the other members.
    if status.healthy.is_none() || u64::from(left) >= to_u64(intended_tolerance) {
        return None;
    }
    let (severity, text) = match left {
        0 => (Severity::Critical, "the next failure stops the cluster".to_owned()),
        _ => (
            Severity::Warning,
            format!("the cluster tolerates only {left} of the intended {intended_tolerance} failures"),
        ),
    };
    Some(Problem {
        explanation: Explanation { explained_by: Some(member_problem_id(&missed.name)), ..Explanation::default() },
        ..Problem::new(QUORUM_PROBLEM_ID.to_owned(), ProblemReason::ToleranceReduced, severity, text)
    })
}

#[derive(Debug, Clone, Copy)]
pub(super) struct NowAndClusterAge {
    pub(super) now_ms: u64,
    /// How long the cluster has existed.
    pub(super) cluster_age_ms: u64,
}

/// Returns at most one problem: the last backup is dated in the future, is too old or missing, or no backup was tested recently.
pub(super) fn overdue_backups(reported: &LastBackupRuns, times: NowAndClusterAge) -> Vec<Problem> {
    let NowAndClusterAge { now_ms, cluster_age_ms } = times;
    let age_ms =
        |done: Option<BackupRun>| done.map_or(cluster_age_ms, |done| now_ms.saturating_sub(done.reported_at_ms));
    let found = |id: &str, reason, text| Problem::new(id.to_owned(), reason, Severity::Warning, text);
    // The age of a backup that is dated in the future would hide for a long time that later backups are missing.
    if reported.saved.is_some_and(|done| done.reported_at_ms > now_ms + DAY_MS) {
        return vec![found(
            "backup",
            ProblemReason::BackupOverdue,
            "the last backup has a time in the future; save one with the correct time".to_owned(),
        )];
    }
    let saved_ms = age_ms(reported.saved);
    if saved_ms > BACKUP_AGE_MS_MAX {
        let text = match reported.saved {
            Some(_) => format!("the last backup is {} days old", saved_ms / DAY_MS),
            None => "the cluster has no backup".to_owned(),
        };
        return vec![found("backup", ProblemReason::BackupOverdue, text)];
    }
    let is_untested = reported.saved.is_some() && age_ms(reported.verified) > BACKUP_TEST_AGE_MS_MAX;
    if is_untested {
        return vec![found("backup-test", ProblemReason::BackupUntested, "no backup was tested for a week".to_owned())];
    }
    Vec::new()
}

/// The part of the notifier's record that concerns messages which wait for the receiver, the oldest first.
#[derive(Debug, Deserialize)]
struct NotifierQueue {
    #[serde(default)]
    queue: Vec<QueuedNotification>,
    /// Why the last attempt to send the first one has failed.
    #[serde(default)]
    failure: String,
}

#[derive(Debug, Deserialize)]
struct QueuedNotification {
    /// When it was written, in milliseconds since 1970.
    time: u64,
}

/// `record`: the value of the key [`konsul_api::kv::NOTIFICATIONS_KEY`]. The notifier itself reports a value that it cannot read.
pub(super) fn undelivered_notifications(record: &[u8], now_ms: u64) -> Option<Problem> {
    let NotifierQueue { queue, failure } = serde_json::from_slice(record).ok()?;
    let first = queue
        .first()
        .filter(|first| !failure.is_empty() || now_ms.saturating_sub(first.time) > NOTIFICATION_AGE_MS_MAX)?;
    let text = "the notification receiver does not accept messages".to_owned();
    let found = Problem::new("notifications".to_owned(), ProblemReason::NotificationsRefused, Severity::Warning, text);
    // A client that may write the key chooses this text.
    let cause = konsul_api::text::escape_single_line(failure.as_bytes()).chars().take(500).collect();
    let explanation = Explanation { cause, ..found.explanation.clone() };
    Some(Problem { count: to_u64(queue.len()), since: Some(first.time), explanation, ..found })
}

/// When the certificates end that this node knows, in milliseconds since 1970.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CertificateExpiries {
    /// `None` until the node should have renewed its certificate.
    pub(super) node_cert_ms: Option<u64>,
    pub(super) ca_ms: Option<u64>,
}

impl CertificateExpiries {
    pub(crate) fn from_status(status: &CertificateStatus) -> CertificateExpiries {
        let stored = status.ca.as_ref().and_then(|ca| ca.read_record().ok().flatten());
        let ca_ms = stored.and_then(|stored| {
            let active =
                stored.record.generations().iter().find(|generation| generation.stage == RotationStage::Active)?;
            CertInfo::parse(&active.certificate).ok().map(|facts| facts.validity.not_after_ms)
        });
        CertificateExpiries { node_cert_ms: status.overdue_certificate_end_ms(), ca_ms }
    }

    /// `node`: the name of this node.
    pub(super) fn problems(&self, node: &str, now_ms: u64) -> Vec<Problem> {
        let mut problems = Vec::new();
        if let Some(end_ms) = self.node_cert_ms {
            problems.push(node_certificate_problem(node, end_ms.saturating_sub(now_ms)));
        }
        if let Some(left_ms) = self.ca_ms.map(|end_ms| end_ms.saturating_sub(now_ms))
            && left_ms < CA_WARNING_PERIOD_MS
        {
            let text = format!("the certificate authority of the cluster expires in {} days", left_ms / DAY_MS);
            problems.push(Problem::new("authority".to_owned(), ProblemReason::CaExpiring, Severity::Warning, text));
        }
        problems
    }
}

fn node_certificate_problem(node: &str, left_ms: u64) -> Problem {
    let severity = if left_ms < CERT_EXPIRY_CRITICAL_MS { Severity::Critical } else { Severity::Warning };
    let text = match left_ms {
        0 => format!("the certificate of {node} has expired"),
        _ if left_ms < 2 * HOUR_MS => format!("the certificate of {node} expires in less than 2 hours"),
        _ => format!("the certificate of {node} expires in {} hours", left_ms / HOUR_MS),
    };
    let problem = Problem::new(format!("certificate/{node}"), ProblemReason::CertificateExpiring, severity, text);
    Problem { name: node.to_owned(), hosts: vec![node.to_owned()], ..problem }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use serde_json::json;

    const NOW_MS: u64 = 1_800_000_000_000;

    fn texts(problems: &[Problem]) -> Vec<&str> {
        problems.iter().map(|problem| problem.text.as_str()).collect()
    }

    /// Describes members n1 and so on with these states. The first one answers, and leads if `has_leader`.
    pub(in crate::problems) fn status(states: &[&str], failure_tolerance: u32, has_leader: bool) -> ClusterStatus {
        let member = |(id, state): (u64, &&str)| {
            json!({ "id": id, "name": format!("n{id}"), "rpc": "", "http": "", "role": "follower", "voter": true,
                    "lag": 0, "last_contact_ms": 7_000, "state": state })
        };
        let leader = has_leader.then(|| json!({ "id": 1, "name": "n1", "rpc": "", "http": "" }));
        let status = json!({
            "cluster_id": "c", "leader": leader, "has_quorum": has_leader, "failure_tolerance": failure_tolerance,
            "healthy": if has_leader { Some(failure_tolerance > 0) } else { None },
            "members": (1..).zip(states).map(member).collect::<Vec<_>>(),
            "node": { "id": 1, "name": "n1", "version": "0", "role": "follower", "term": 1, "last_log_index": 0,
                      "commit_index": 0, "applied_index": 0, "snapshot_index": 0, "last_contact_ms": 0,
                      "read_only": null },
        });
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn a_missing_member_and_reduced_failure_tolerance_are_problems() {
        let none = BTreeSet::new();
        let found = |states: &[&str], left, has_leader| {
            member_problems(&status(states, left, has_leader), &none, &BTreeSet::new(), NOW_MS)
        };
        assert_eq!(texts(&found(&["alive", "alive", "alive"], 1, true)), [""; 0]);
        let one = found(&["alive", "alive", "down"], 0, true);
        assert_eq!(texts(&one), ["the member n3 does not answer", "the next failure stops the cluster"]);
        assert_eq!((one[0].since, one[1].severity), (Some(NOW_MS - 7_000), Severity::Critical));
        let of_five = found(&["alive", "alive", "alive", "alive", "unhealthy"], 1, true);
        let fewer = "the cluster tolerates only 1 of the intended 2 failures";
        assert_eq!(texts(&of_five), ["the member n5 is unhealthy", fewer]);
        let alone = found(&["alive", "down", "down"], 0, false);
        assert_eq!(texts(&alone)[2], "no quorum: writes on n1 fail", "the others may have one");
        let most = found(&["alive", "alive", "down"], 0, false);
        assert_eq!(texts(&most)[1], "the cluster has no leader: writes fail");
        // A cluster of one has no reserve by intention.
        assert_eq!(texts(&found(&["alive"], 0, true)), [""; 0]);
    }

    #[test]
    fn silent_learners_reduce_tolerance_only_if_meant_to_vote() {
        let mut status = status(&["alive", "alive", "alive", "down", "down"], 1, true);
        status.members.iter_mut().for_each(|member| member.voter = member.id <= 3);
        let count = |learners: &[u64]| {
            member_problems(&status, &BTreeSet::new(), &learners.iter().copied().collect(), NOW_MS).len()
        };
        assert_eq!((count(&[4, 5]), count(&[])), (2, 3));
    }

    #[test]
    fn an_absent_member_in_maintenance_is_not_a_problem() {
        let maintained = BTreeSet::from(["n3".to_owned()]);
        let found =
            member_problems(&status(&["alive", "alive", "down"], 0, true), &maintained, &BTreeSet::new(), NOW_MS);
        assert_eq!(texts(&found), [""; 0]);
    }

    #[test]
    fn backups_are_overdue_at_the_same_thresholds_as_in_the_alerts() {
        let done =
            |days: u64| Some(BackupRun { reported_at_ms: NOW_MS - days * DAY_MS - 1, index: 1, bytes: 1, took_ms: 1 });
        let found = |saved, verified, age_days: u64| {
            let times = NowAndClusterAge { now_ms: NOW_MS, cluster_age_ms: age_days * DAY_MS + 1 };
            overdue_backups(&LastBackupRuns { saved, verified, saved_in_destination: None }, times)
        };
        assert_eq!(texts(&found(None, None, 1)), [""; 0]);
        assert_eq!(texts(&found(None, None, 2)), ["the cluster has no backup"]);
        assert_eq!(texts(&found(done(3), done(3), 9)), ["the last backup is 3 days old"]);
        assert_eq!(texts(&found(done(1), done(6), 9)), [""; 0]);
        assert_eq!(texts(&found(done(1), done(7), 9)), ["no backup was tested for a week"]);
        assert_eq!(texts(&found(done(1), None, 9)), ["no backup was tested for a week"]);
        let ahead = BackupRun { reported_at_ms: NOW_MS + 400 * DAY_MS, index: 1, bytes: 1, took_ms: 1 };
        let future = "the last backup has a time in the future; save one with the correct time";
        assert_eq!(texts(&found(Some(ahead), Some(ahead), 9)), [future]);
    }

    #[test]
    fn a_notification_that_was_refused_or_has_waited_for_five_minutes_is_a_problem() {
        let waiting = |minutes: u64| {
            let time = NOW_MS - minutes * 60_000;
            let record =
                json!({ "announced": {}, "queue": [{ "id": "a", "time": time }, { "id": "b", "time": NOW_MS }] });
            undelivered_notifications(record.to_string().as_bytes(), NOW_MS)
        };
        assert_eq!(waiting(5), None);
        let refused = json!({ "queue": [{ "time": NOW_MS }], "failure": "the receiver answers 400" }).to_string();
        let cause = undelivered_notifications(refused.as_bytes(), NOW_MS).unwrap().explanation.cause;
        assert_eq!(cause, "the receiver answers 400");
        let found = waiting(6).unwrap();
        assert_eq!((found.since, found.count), (Some(NOW_MS - 360_000), 2));
        assert_eq!(undelivered_notifications(br#"{"queue":[]}"#, NOW_MS), None);
        assert_eq!(undelivered_notifications(b"hello", NOW_MS), None);
    }

    #[test]
    fn a_certificate_that_was_not_renewed_is_a_problem() {
        let found = |hours: Option<u64>, days: u64| {
            let (node_cert_ms, ca_ms) = (hours.map(|hours| NOW_MS + hours * HOUR_MS), Some(NOW_MS + days * DAY_MS));
            CertificateExpiries { node_cert_ms, ca_ms }.problems("n1", NOW_MS)
        };
        assert_eq!(texts(&found(None, 30)), [""; 0]);
        let both = found(Some(7), 29);
        let ca = "the certificate authority of the cluster expires in 29 days";
        assert_eq!(texts(&both), ["the certificate of n1 expires in 7 hours", ca]);
        assert_eq!((both[0].severity, both[1].severity), (Severity::Critical, Severity::Warning));
        assert_eq!(texts(&found(Some(0), 40)), ["the certificate of n1 has expired"]);
    }
}

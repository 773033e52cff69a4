//! Backup jobs that have failed and have not succeeded since, and servers whose `backup.conf` differs from that of the others.

use crate::backup::{
    BackupJobFailure, FORMER_SERVER_LABEL, cluster_destination, former_member_destination, members_with_settings,
};
use konsul_api::archive::{BackupDestination, BackupOperation, MemberBackupSettings};
use konsul_api::cluster::Member;
use konsul_api::problems::{Explanation, Problem, ProblemReason, Severity};
use konsul_state::{StateError, View};

/// Returns one problem for each failure of a member.
pub(super) fn failed_jobs(failures: Vec<(BackupOperation, BackupJobFailure)>, members: &[Member]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (kind, failure) in failures {
        if let Some(member) = members.iter().find(|member| member.id == failure.node_id) {
            problems.push(failed_job_problem(kind, failure, &member.name));
        } else if failure.survives_server_removal(kind) {
            let of_former_server = failed_job_problem(kind, failure, FORMER_SERVER_LABEL);
            problems.push(Problem { name: String::new(), hosts: Vec::new(), ..of_former_server });
        }
    }
    problems
}

fn failed_job_problem(kind: BackupOperation, failure: BackupJobFailure, host: &str) -> Problem {
    let text = match kind {
        BackupOperation::Saved => format!("the backup on {host} has failed"),
        BackupOperation::Verified => format!("the test restore of a backup on {host} has failed"),
        BackupOperation::Log => format!("the log is not archived on {host}"),
        BackupOperation::Settings => format!("the file backup.conf on {host} has a mistake"),
    };
    let reason = match kind {
        BackupOperation::Saved => ProblemReason::BackupFailed,
        BackupOperation::Verified => ProblemReason::BackupTestFailed,
        BackupOperation::Log => ProblemReason::LogNotArchived,
        BackupOperation::Settings => ProblemReason::BackupSettingsWrong,
    };
    Problem {
        name: host.to_owned(),
        hosts: vec![host.to_owned()],
        output: failure.cause.clone(),
        since: Some(failure.first_reported_ms),
        explanation: Explanation { cause: failure.cause, ..Explanation::default() },
        ..Problem::new(format!("backup-{}/{host}", kind.as_str()), reason, Severity::Warning, text)
    }
}

/// Compares the settings that the hosts of the members have reported.
pub(super) fn settings_problems(view: &View, members: &[Member]) -> Result<Vec<Problem>, StateError> {
    let server = |member: &Member| MemberBackupSettings {
        id: member.id,
        node: member.name.clone(),
        voter: member.voter,
        ..MemberBackupSettings::default()
    };
    let servers = members_with_settings(view, members.iter().map(server))?;
    let lost = former_member_destination(view, &servers)?.and_then(|former| lost_destination(&former, &servers));
    Ok(differing_settings(&servers).into_iter().chain(lost).collect())
}

/// Returns a problem if the last voter with a configured destination was replaced by voters without one.
fn lost_destination(former: &BackupDestination, servers: &[MemberBackupSettings]) -> Option<Problem> {
    if cluster_destination(servers).is_some_and(|(present, _)| present.is_configured()) {
        return None;
    }
    let voter = servers.iter().find(|server| server.voter && !server.settings.own_copy)?;
    let text = "no voter has the backup destination of the former servers".to_owned();
    let cause = format!("they saved to {former}; set KONSUL_BACKUP_TO in /etc/konsul/backup.conf on each voter");
    Some(server_problem(voter, "backup-destination-lost", ProblemReason::BackupSettingsWrong, text, cause))
}

fn differing_settings(servers: &[MemberBackupSettings]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for server in servers {
        problems.extend(destination_mismatch(server, servers));
        problems.extend(outdated_log_destination(server));
        problems.extend(notify_receiver_mismatch(server, servers));
    }
    problems
}

/// Returns a problem if this voter does not save to the destination of the cluster. A server that keeps a copy of its own is exempt.
fn destination_mismatch(server: &MemberBackupSettings, servers: &[MemberBackupSettings]) -> Option<Problem> {
    if !server.voter || server.settings.own_copy {
        return None;
    }
    let (wanted, model) = cluster_destination(servers)?;
    let deviation = match &server.settings.destination {
        Some(own) if own != wanted => format!("saves to {own}"),
        None if server.must_report && (wanted.is_configured() || !wanted.encryption.is_empty()) => {
            "has reported no destination".to_owned()
        }
        Some(_) | None => return None,
    };
    let text = format!("{} lacks the backup settings of {}", server.node, model.node);
    let cause = format!("{} {deviation}, but {} saves to {wanted}", server.node, model.node);
    Some(server_problem(server, "backup-destination", ProblemReason::BackupSettingsDiffer, text, cause))
}

fn outdated_log_destination(server: &MemberBackupSettings) -> Option<Problem> {
    let log = server.settings.log.as_ref()?;
    let daily = server.settings.destination.as_ref()?;
    if log == daily {
        return None;
    }
    let text = format!("{} archives the log with earlier settings", server.node);
    let cause = format!("the log goes to {log}, but backups go to {daily}");
    Some(server_problem(server, "backup-outdated", ProblemReason::BackupSettingsOutdated, text, cause))
}

/// Returns a problem if this voter lacks the notification receiver that most servers use. Only receivers of voters are candidates.
fn notify_receiver_mismatch(server: &MemberBackupSettings, servers: &[MemberBackupSettings]) -> Option<Problem> {
    let is_voter_with_receiver =
        |one: &&MemberBackupSettings| one.voter && one.settings.receiver.as_ref().is_some_and(|hash| !hash.is_empty());
    let user_count = |one: &&MemberBackupSettings| {
        servers.iter().filter(|other| other.settings.receiver == one.settings.receiver).count()
    };
    // `max_by_key` returns the last maximum, so the reversal lets the first server win a tie.
    let model = servers.iter().rev().filter(is_voter_with_receiver).max_by_key(user_count)?;
    let is_receiver_known = server.must_report || server.settings.receiver.is_some();
    let deviates = server.voter && is_receiver_known && server.settings.receiver != model.settings.receiver;
    if !deviates {
        return None;
    }
    let text = format!("{} lacks the address for notifications of {}", server.node, model.node);
    let cause = format!("messages that only {} can send do not reach that receiver", server.node);
    Some(server_problem(server, "receiver", ProblemReason::ReceiverDiffers, text, cause))
}

fn server_problem(
    server: &MemberBackupSettings,
    subject: &str,
    reason: ProblemReason,
    text: String,
    cause: String,
) -> Problem {
    Problem {
        name: server.node.clone(),
        hosts: vec![server.node.clone()],
        explanation: Explanation { cause, ..Explanation::default() },
        ..Problem::new(format!("{subject}/{}", server.node), reason, Severity::Warning, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problems::cluster::tests::status;
    use konsul_api::archive::DEFAULT_DESTINATION;
    use serde_json::json;

    #[test]
    fn differing_backup_settings_are_a_problem_on_a_voter_but_not_at_a_second_site() {
        let bucket = json!({ "location": "s3://b", "encryption": "k" });
        let plain = json!({ "location": "s3://b", "encryption": "" });
        let local = json!({ "location": DEFAULT_DESTINATION, "encryption": "" });
        // How n1 and n2 differ from n3.
        for (change, expected) in [
            (json!({}), vec![]),
            (json!({ "destination": local }), vec!["backup-destination"]),
            (json!({ "destination": plain }), vec!["backup-destination"]),
            (json!({ "destination": local, "own_copy": true }), vec![]),
            (json!({ "destination": local, "receiver": "", "voter": false }), vec![]),
            (json!({ "log": plain }), vec!["backup-outdated"]),
            (json!({ "receiver": "" }), vec!["receiver"]),
            (json!({ "destination": null, "receiver": null }), vec!["backup-destination", "receiver"]),
            (json!({ "destination": null, "receiver": null, "must_report": false }), vec![]),
        ] {
            let servers = [1, 2, 3].map(|id| {
                let mut server = json!({ "id": id, "node": format!("n{id}"), "voter": true, "must_report": true,
                                         "destination": bucket, "receiver": "r" });
                if id < 3 {
                    server.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
                }
                serde_json::from_value::<MemberBackupSettings>(server).unwrap()
            });
            let found: Vec<String> = differing_settings(&servers).into_iter().map(|problem| problem.id).collect();
            let of_host = |host| expected.iter().map(move |subject| format!("{subject}/{host}"));
            assert_eq!(found, of_host("n1").chain(of_host("n2")).collect::<Vec<_>>(), "{change}");
        }
    }

    #[test]
    fn a_lost_destination_is_reported_after_its_last_server_was_replaced() {
        let former = BackupDestination { location: "s3://b".to_owned(), encryption: String::new() };
        for (location, own_copy, is_problem) in
            [(DEFAULT_DESTINATION, false, true), (DEFAULT_DESTINATION, true, false), ("s3://other", false, false)]
        {
            let voter = json!({ "id": 9, "node": "n1", "voter": true, "must_report": true, "own_copy": own_copy,
                                "destination": { "location": location, "encryption": "" } });
            let found = lost_destination(&former, &[serde_json::from_value(voter).unwrap()]);
            assert_eq!(found.is_some(), is_problem, "{location} {own_copy}");
        }
    }

    #[test]
    fn a_failed_destination_test_stays_a_problem_after_its_server_is_gone() {
        let failure = |is_leader_job| BackupJobFailure {
            node_id: 9,
            first_reported_ms: 7,
            cause: "damaged".to_owned(),
            is_leader_job,
        };
        let failures = vec![(BackupOperation::Verified, failure(true)), (BackupOperation::Verified, failure(false))];
        let found = failed_jobs(failures, &status(&["alive"], 0, true).members);
        let [one] = found.as_slice() else { panic!("{found:?}") };
        assert_eq!(one.text, "the test restore of a backup on a former server has failed");
    }

    #[test]
    fn a_failed_job_is_a_problem_while_its_host_is_a_member() {
        let failure =
            |node_id| BackupJobFailure { node_id, first_reported_ms: 7, cause: "full".to_owned(), is_leader_job: true };
        let failures = vec![(BackupOperation::Saved, failure(2)), (BackupOperation::Log, failure(3))];
        let found = failed_jobs(failures, &status(&["alive", "alive"], 0, true).members);
        let [one] = found.as_slice() else { panic!("{found:?}") };
        assert_eq!((one.id.as_str(), one.text.as_str()), ("backup-saved/n2", "the backup on n2 has failed"));
        assert_eq!((one.since, one.explanation.cause.as_str()), (Some(7), "full"));
    }
}

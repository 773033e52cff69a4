//! Backup jobs that have failed and have not succeeded since, and backups that leave the servers unencrypted.

use crate::backup::{BackupJobFailure, FORMER_SERVER_LABEL};
use crate::cluster_settings::{ALL_HOSTS, StoredSettings};
use konsul_api::archive::BackupOperation;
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
        BackupOperation::Settings => format!("the backup settings on {host} have a mistake"),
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

/// Returns a problem for each destination that was imported without a recipient, until an operator has decided on its encryption.
pub(super) fn unencrypted_destinations(view: &View) -> Result<Vec<Problem>, StateError> {
    let stored = StoredSettings::in_force(view)?;
    let problems = stored.unconfirmed_plain_destinations().map(|setting| {
        let id = match setting.host.as_str() {
            ALL_HOSTS => "backup-unencrypted".to_owned(),
            host => format!("backup-unencrypted/{host}"),
        };
        let text = format!("the backups in {} are not encrypted", setting.value);
        let cause = "they reveal every key to all who can read them".to_owned();
        Problem {
            explanation: Explanation { cause, ..Explanation::default() },
            ..Problem::new(id, ProblemReason::BackupUnencrypted, Severity::Warning, text)
        }
    });
    Ok(problems.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problems::cluster::tests::status;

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

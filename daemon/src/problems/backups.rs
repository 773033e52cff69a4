//! Backup jobs that have failed. Each is a problem from its first failure until it succeeds.

use crate::backup::Failure;
use konsul_api::archive::BackupKind;
use konsul_api::cluster::Member;
use konsul_api::problems::{Explanation, Problem, Reason, Severity};

/// Returns one problem for each failure of a member.
pub(super) fn failed_jobs(failures: Vec<(BackupKind, Failure)>, members: &[Member]) -> Vec<Problem> {
    let of_member = |(kind, failure): (BackupKind, Failure)| {
        let member = members.iter().find(|member| member.id == failure.node_id)?;
        Some(problem(kind, failure, &member.name))
    };
    failures.into_iter().filter_map(of_member).collect()
}

fn problem(kind: BackupKind, failure: Failure, host: &str) -> Problem {
    let text = match kind {
        BackupKind::Saved => format!("the backup on {host} has failed"),
        BackupKind::Verified => format!("the test restore of a backup on {host} has failed"),
        BackupKind::Log => format!("the log is not archived on {host}"),
        BackupKind::Settings => format!("the file backup.conf on {host} has a mistake"),
    };
    let reason = match kind {
        BackupKind::Saved => Reason::BackupFailed,
        BackupKind::Verified => Reason::BackupTestFailed,
        BackupKind::Log => Reason::LogNotArchived,
        BackupKind::Settings => Reason::BackupSettingsWrong,
    };
    Problem {
        name: host.to_owned(),
        hosts: vec![host.to_owned()],
        output: failure.cause.clone(),
        since: Some(failure.since_ms),
        explanation: Explanation { cause: failure.cause, ..Explanation::default() },
        ..Problem::new(format!("backup-{}/{host}", kind.word()), reason, Severity::Warning, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problems::cluster::tests::status;

    #[test]
    fn a_failed_job_is_a_problem_while_its_host_is_a_member() {
        let failure = |node_id| Failure { node_id, since_ms: 7, cause: "full".to_owned(), is_of_cluster: true };
        let failures = vec![(BackupKind::Saved, failure(2)), (BackupKind::Log, failure(3))];
        let found = failed_jobs(failures, &status(&["alive", "alive"], 0, true).members);
        let [one] = found.as_slice() else { panic!("{found:?}") };
        assert_eq!((one.id.as_str(), one.text.as_str()), ("backup-saved/n2", "the backup on n2 has failed"));
        assert_eq!((one.since, one.explanation.cause.as_str()), (Some(7), "full"));
    }
}

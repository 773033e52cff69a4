//! Backup jobs that have failed and have not succeeded since: one record for each kind of job in the replicated state, so that every node
//! knows them. Earlier versions ignore these records.

use super::report::{ReportError, update};
use crate::raft::Consensus;
use konsul_api::archive::BackupOperation;
use konsul_state::{StateError, View, decode_versioned, encode_versioned, fields};

const VERSION: u8 = 1;

/// The failure of one job on one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub node_id: u64,
    /// The time of the first report, by the clock of that member.
    pub since_ms: u64,
    pub cause: String,
    /// Whether the job belongs to the member that leads, so that its success on another member ends this failure, too.
    pub is_leader_job: bool,
}

fields!(Failure { node_id, since_ms, cause, is_leader_job });

/// Stands for the name of a server that has left the cluster.
pub const FORMER_SERVER: &str = "a former server";

impl Failure {
    /// Whether the failure stays when its server is removed. A failed test concerns the destination, so only a test can end it.
    pub fn outlasts_its_server(&self, kind: BackupOperation) -> bool {
        self.is_leader_job && kind == BackupOperation::Verified
    }
}

/// A change of the failures of one kind of job.
#[derive(Debug, Clone)]
pub enum JobResult {
    Failed(Failure),
    /// The failure of this member has ended.
    Resolved {
        node_id: u64,
    },
    /// This member has done the job for the cluster.
    Succeeded {
        node_id: u64,
    },
}

fn key(kind: BackupOperation) -> Vec<u8> {
    format!("backup-failures/{}", kind.as_str()).into_bytes()
}

fn decoded(record: Option<&[u8]>) -> Result<Vec<Failure>, StateError> {
    let Some(record) = record else { return Ok(Vec::new()) };
    decode_versioned(VERSION, "failures of backups", record)
        .map_err(|source| StateError::DamagedRecord { table: "records", source })
}

/// Returns all failures, including those of nodes that have left the cluster since.
pub fn failures(view: &View) -> Result<Vec<(BackupOperation, Failure)>, StateError> {
    let mut found = Vec::new();
    for kind in BackupOperation::ALL {
        let of_kind = decoded(view.cluster_record(&key(kind))?.map(|(record, _)| record))?;
        found.extend(of_kind.into_iter().map(|failure| (kind, failure)));
    }
    Ok(found)
}

/// Records the result of a job. Writes nothing to the log if the failures stay the same.
pub async fn record_result(
    consensus: &Consensus,
    kind: BackupOperation,
    result: &JobResult,
) -> Result<(), ReportError> {
    let change = |record: Option<&[u8]>| {
        let before = decoded(record)?;
        let mut after = result.applied_to(before.clone());
        after.retain(|failure| failure.outlasts_its_server(kind) || consensus.member(failure.node_id).is_some());
        Ok((after != before).then(|| encode_versioned(VERSION, &after)))
    };
    update(consensus, &key(kind), change).await
}

impl JobResult {
    fn applied_to(&self, mut failures: Vec<Failure>) -> Vec<Failure> {
        match self {
            Self::Failed(new) => match failures.iter_mut().find(|known| known.node_id == new.node_id) {
                Some(known) => *known = Failure { since_ms: known.since_ms, ..new.clone() },
                None => failures.push(new.clone()),
            },
            Self::Resolved { node_id } => failures.retain(|known| known.node_id != *node_id),
            Self::Succeeded { node_id } => failures.retain(|known| known.node_id != *node_id && !known.is_leader_job),
        }
        failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(node_id: u64, is_leader_job: bool) -> Failure {
        Failure { node_id, since_ms: 7, cause: "full".to_owned(), is_leader_job }
    }

    #[test]
    fn a_backup_of_a_new_leader_ends_the_failure_of_the_former_one_but_not_that_of_a_second_site() {
        let left = |result: JobResult| result.applied_to(vec![failure(1, true), failure(4, false)]);
        assert_eq!(left(JobResult::Succeeded { node_id: 2 }), [failure(4, false)]);
        assert_eq!(left(JobResult::Resolved { node_id: 4 }), [failure(1, true)]);
        assert_eq!(left(JobResult::Resolved { node_id: 2 }).len(), 2);
    }

    #[test]
    fn a_repeated_failure_keeps_its_beginning_and_gets_the_new_cause() {
        let again = Failure { since_ms: 9, cause: "denied".to_owned(), ..failure(1, true) };
        let after = JobResult::Failed(again.clone()).applied_to(vec![failure(1, true)]);
        assert_eq!(after, [Failure { since_ms: 7, ..again }]);
    }

    #[test]
    fn the_record_keeps_the_bytes_of_its_first_version() {
        let bytes = b"\x01\x01\x04\x07\x04full\x01";
        assert_eq!(encode_versioned(VERSION, &vec![failure(4, true)]), bytes);
        assert_eq!(decoded(Some(bytes)).unwrap(), [failure(4, true)]);
    }
}

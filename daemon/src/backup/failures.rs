//! Backup jobs that have failed and have not succeeded since: one record for each kind of job in the replicated state, so that every node
//! knows them.

use super::report::{ReportError, update_record};
use konsul_api::archive::BackupOperation;
use konsul_replication::raft::Consensus;
use konsul_state::{StateError, View, decode_versioned, encode_versioned, fields};

const RECORD_VERSION: u8 = 1;

/// The failure of one job on one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupJobFailure {
    pub node_id: u64,
    /// The time of the first report, by the clock of that member.
    pub first_reported_ms: u64,
    pub cause: String,
    /// Whether the job belongs to the member that leads, so that its success on another member ends this failure, too.
    pub is_leader_job: bool,
}

fields!(BackupJobFailure { node_id, first_reported_ms, cause, is_leader_job });

/// Stands for the name of a server that has left the cluster.
pub const FORMER_SERVER_LABEL: &str = "a former server";

impl BackupJobFailure {
    /// Whether the failure stays when its server is removed. A failed test concerns the destination, so only a test can end it.
    pub fn survives_server_removal(&self, kind: BackupOperation) -> bool {
        self.is_leader_job && kind == BackupOperation::Verified
    }
}

/// A change of the failures of one kind of job.
#[derive(Debug, Clone)]
pub enum JobResult {
    Failed(BackupJobFailure),
    /// The failure of this member has ended.
    ResolvedOnNode {
        node_id: u64,
    },
    /// This member has done the job for the cluster.
    SucceededForCluster {
        node_id: u64,
    },
}

fn record_key(kind: BackupOperation) -> Vec<u8> {
    format!("backup-failures/{}", kind.as_str()).into_bytes()
}

fn decode_failures(record: Option<&[u8]>) -> Result<Vec<BackupJobFailure>, StateError> {
    let Some(record) = record else { return Ok(Vec::new()) };
    decode_versioned(RECORD_VERSION, "failures of backups", record)
        .map_err(|source| StateError::DamagedRecord { table: "records", source })
}

/// Returns all failures, including those of nodes that have left the cluster since.
pub fn read_failures(view: &View) -> Result<Vec<(BackupOperation, BackupJobFailure)>, StateError> {
    let mut failures = Vec::new();
    for kind in BackupOperation::ALL {
        let of_kind = decode_failures(view.cluster_record(&record_key(kind))?.map(|(record, _)| record))?;
        failures.extend(of_kind.into_iter().map(|failure| (kind, failure)));
    }
    Ok(failures)
}

/// Records the result of a job. Writes nothing to the log if the failures stay the same.
pub async fn record_result(
    consensus: &Consensus,
    kind: BackupOperation,
    result: &JobResult,
) -> Result<(), ReportError> {
    update_record(consensus, &record_key(kind), |record| {
        let before = decode_failures(record)?;
        let mut after = result.applied_to(before.clone());
        after.retain(|failure| failure.survives_server_removal(kind) || consensus.member(failure.node_id).is_some());
        Ok((after != before).then(|| encode_versioned(RECORD_VERSION, &after)))
    })
    .await
}

impl JobResult {
    /// Returns the known failures after this result. A node that fails again keeps the time of its first report. A success for the cluster
    /// clears the failure of that node, and the failures of all leader jobs.
    fn applied_to(&self, mut failures: Vec<BackupJobFailure>) -> Vec<BackupJobFailure> {
        match self {
            Self::Failed(new) => match failures.iter_mut().find(|known| known.node_id == new.node_id) {
                Some(known) => *known = BackupJobFailure { first_reported_ms: known.first_reported_ms, ..new.clone() },
                None => failures.push(new.clone()),
            },
            Self::ResolvedOnNode { node_id } => failures.retain(|known| known.node_id != *node_id),
            Self::SucceededForCluster { node_id } => {
                failures.retain(|known| known.node_id != *node_id && !known.is_leader_job)
            }
        }
        failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(node_id: u64, is_leader_job: bool) -> BackupJobFailure {
        BackupJobFailure { node_id, first_reported_ms: 7, cause: "full".to_owned(), is_leader_job }
    }

    #[test]
    fn a_successful_cluster_backup_clears_cluster_job_failures_but_not_those_of_a_nodes_own_copy() {
        let left = |result: JobResult| result.applied_to(vec![failure(1, true), failure(4, false)]);
        assert_eq!(left(JobResult::SucceededForCluster { node_id: 2 }), [failure(4, false)]);
        assert_eq!(left(JobResult::ResolvedOnNode { node_id: 4 }), [failure(1, true)]);
        assert_eq!(left(JobResult::ResolvedOnNode { node_id: 2 }).len(), 2);
    }

    #[test]
    fn a_repeated_failure_keeps_its_start_time_and_updates_its_cause() {
        let again = BackupJobFailure { first_reported_ms: 9, cause: "denied".to_owned(), ..failure(1, true) };
        let after = JobResult::Failed(again.clone()).applied_to(vec![failure(1, true)]);
        assert_eq!(after, [BackupJobFailure { first_reported_ms: 7, ..again }]);
    }

    #[test]
    fn the_version_1_encoding_of_the_failure_record_is_stable() {
        let bytes = b"\x01\x01\x04\x07\x04full\x01";
        assert_eq!(encode_versioned(RECORD_VERSION, &vec![failure(4, true)]), bytes);
        assert_eq!(decode_failures(Some(bytes)).unwrap(), [failure(4, true)]);
    }
}

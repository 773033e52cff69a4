//! Moves the log forward after a forced recovery. Clients may have seen log indexes of the lost majority that the surviving node
//! never had. The log therefore continues at much higher indexes before the node answers, so that clients never see an index twice.
//! The services of the lost members are kept at the same time, before the leader would remove them with their hosts, and the recovery is
//! recorded.

use crate::audit::{event, format_origin};
use crate::backup::{RestoreError, first_index_after_jump, mark_lost_members_absent};
use crate::cluster::quorum_loss_recovery::QuorumLossRecovery;
use konsul_replication::raft::{Consensus, Consistency, IndexJumpError, ProposeError, ReadError, ensure_log_beyond};
use konsul_replication::telemetry::chain;
use konsul_state::{AuditEvent, Index, StateError, WriteClusterRecord};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// The record with the epoch of the last recovery after which the log was moved forward.
const RECOVERED_EPOCH_KEY: &[u8] = b"recovered";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A disk with space for a snapshot needs less time. Without that space, operators must be able to reach the node to delete data.
const INDEX_JUMP_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
enum SkipIndexesError {
    #[error("read the state")]
    State(#[from] StateError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    IndexJump(#[from] IndexJumpError),
    #[error("keep the services of the lost members")]
    PreserveServices(#[from] RestoreError),
    #[error("record the recovery")]
    Propose(#[from] ProposeError),
}

/// Returns when the log is beyond every index of the lost majority. If that fails, it returns as well, and the next start tries
/// again.
pub(super) async fn skip_lost_indexes(consensus: &Consensus, data_dir: &Path, stop: &CancellationToken) {
    if consensus.identity().epoch == 0 {
        return;
    }
    let mut failing_since: Option<Instant> = None;
    while !stop.is_cancelled() {
        match consensus.status().members.len() {
            // The log has not been read yet.
            0 => {}
            1 => {
                let Err(error) = try_skip_lost_indexes(consensus, data_dir).await else { return };
                let first_failure_at = failing_since.get_or_insert_with(Instant::now);
                if first_failure_at.elapsed() > INDEX_JUMP_TIMEOUT {
                    let advice = "the log continues with indexes that clients may already have received; solve the \
                                  problem, and restart the node";
                    tracing::error!(error = chain(&error), "{advice}");
                    return;
                }
            }
            // The log was moved forward before the other members joined.
            _others => return,
        }
        stop.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await;
    }
}

/// Moves the log forward, keeps the services of the lost members, and records the recovery. Last, it marks this epoch as done, so that
/// later calls do nothing.
async fn try_skip_lost_indexes(consensus: &Consensus, data_dir: &Path) -> Result<(), SkipIndexesError> {
    let epoch = consensus.identity().epoch.to_le_bytes();
    let (applied, record_index) = {
        let permit = consensus.permit(Consistency::Leader).await?;
        let view = consensus.view(&permit)?;
        let record = view.cluster_record(RECOVERED_EPOCH_KEY)?;
        if record.is_some_and(|(recorded_epoch, _)| recorded_epoch == epoch) {
            return Ok(());
        }
        (view.applied_index()?.get(), record.map_or(0, |(_, index)| index.get()))
    };
    ensure_log_beyond(consensus, Index::new(applied + 1), first_index_after_jump(applied)).await?;
    mark_lost_members_absent(consensus).await?;
    match QuorumLossRecovery::load_file(data_dir) {
        Ok(Some(recovery)) if recovery.epoch == consensus.identity().epoch => {
            record_recovery(consensus, &recovery).await?
        }
        // An earlier version has recovered the cluster.
        Ok(_) => {}
        Err(error) => {
            tracing::error!(%error, "cannot read the description of the recovery; former members are not watched")
        }
    }
    consensus.propose(&WriteClusterRecord { key: RECOVERED_EPOCH_KEY, value: &epoch, index: record_index }).await?;
    Ok(())
}

/// Writes the record of the recovery, and its row in the audit.
async fn record_recovery(consensus: &Consensus, recovery: &QuorumLossRecovery) -> Result<(), SkipIndexesError> {
    let earlier = consensus.state().view().and_then(|view| QuorumLossRecovery::read_record(&view))?;
    recovery.write_if_unchanged(consensus, earlier.map_or(0, |(_, index)| index)).await?;
    let QuorumLossRecovery { epoch, time_ms, last_retained_entry, excluded_members } = recovery;
    let target = format!(
        "epoch {epoch}, after index {}; excluded members: {}",
        last_retained_entry.index,
        excluded_members.len()
    );
    let from = format_origin("", &consensus.identity().name);
    let time_ms = *time_ms;
    let event = event::CLUSTER_RECOVER;
    let row = AuditEvent {
        time_ms,
        event,
        client: "offline recovery",
        client_address: &from,
        target: &target,
        outcome: "ok",
    };
    consensus.propose(&vec![row]).await?;
    Ok(())
}

//! Moves the log forward after a forced recovery. Clients may have seen log indexes of the lost majority that the surviving node
//! never had. The log therefore continues at much higher indexes before the node answers, so that clients never see an index twice.
//! The services of the lost members are kept at the same time, before the leader would remove them with their hosts.

use crate::backup::{RestoreError, keep_for_lost_members, leap};
use crate::raft::{Consensus, Consistency, LeapError, ProposeError, ReadError, continue_beyond};
use crate::telemetry::chain;
use konsul_state::{Index, StateError, WriteRecord};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// The record with the epoch of the last recovery after which the log was moved forward.
const KEY: &[u8] = b"recovered";
const PAUSE: Duration = Duration::from_millis(50);
/// A disk with room for a snapshot needs less time. Without that room, operators must be able to reach the node to delete data.
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
enum MoveError {
    #[error("read the state")]
    State(#[from] StateError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Leap(#[from] LeapError),
    #[error("keep the services of the lost members")]
    Services(#[from] RestoreError),
    #[error("record that the log was moved")]
    Propose(#[from] ProposeError),
}

/// Returns when the log is beyond every index of the lost majority. If that fails, it returns as well, and the next start tries
/// again.
pub(super) async fn leave_lost_indexes(consensus: &Consensus, stop: &CancellationToken) {
    if consensus.identity().epoch == 0 {
        return;
    }
    let mut failing: Option<Instant> = None;
    while !stop.is_cancelled() {
        // The members are known as soon as the log is read. If there are others, the log was moved forward before they joined.
        match consensus.status().members.len() {
            0 => {}
            1 => match move_on(consensus).await {
                Ok(()) => return,
                Err(error) if failing.get_or_insert_with(Instant::now).elapsed() > PATIENCE => {
                    let advice = "the log continues with indexes that clients may already have received; solve the \
                                  problem, and restart the node";
                    return tracing::error!(error = chain(&error), "{advice}");
                }
                Err(_again) => {}
            },
            _others => return,
        }
        stop.run_until_cancelled(tokio::time::sleep(PAUSE)).await;
    }
}

async fn move_on(consensus: &Consensus) -> Result<(), MoveError> {
    let epoch = consensus.identity().epoch.to_le_bytes();
    let (applied, before) = {
        let permit = consensus.permit(Consistency::Leader).await?;
        let view = consensus.view(&permit)?;
        let record = view.record(KEY)?;
        if record.is_some_and(|(moved, _)| moved == epoch) {
            return Ok(());
        }
        (view.applied()?.get(), record.map_or(0, |(_, index)| index.get()))
    };
    continue_beyond(consensus, Index::new(applied + 1), leap(applied)).await?;
    keep_for_lost_members(consensus).await?;
    consensus.propose(&WriteRecord { key: KEY, value: &epoch, index: before }).await?;
    Ok(())
}

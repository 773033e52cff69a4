//! Asks the voters whether they have space for the last step of a restore.
//!
//! Before cluster version 7, that step is one log entry that copies all staged keys. If a majority could not apply it, the cluster would
//! stop until space is freed.

use super::super::messages::{Request, RestoreSpace};
use super::super::replica::{Peer, Replica};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use konsul_api::number::majority;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// Time limit for a voter to stage all entries and say so.
const STAGING_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause before a voter that lags or is silent is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Asks the voters whether they have space for a restore with this number of entries, and returns what an operator has to do. Returns
/// `None` if a majority has space, or if no voter has reported a shortage.
pub(super) async fn shortage_of_voters(replica: &Replica, entries: u64) -> Option<String> {
    let voters = replica.status().members.into_iter().filter(|member| member.is_voter);
    let mut pending: FuturesUnordered<_> = voters.map(|voter| shortage_of(replica, voter.peer, entries)).collect();
    let mut missing_approvals = majority(pending.len());
    let mut shortages = Vec::new();
    let deadline = Instant::now() + STAGING_TIMEOUT;
    // Waits until a majority has space, until the remaining voters are too few for that, or until the deadline.
    while missing_approvals > 0
        && missing_approvals <= pending.len()
        && let Ok(Some(response)) = timeout_at(deadline, pending.next()).await
    {
        match response {
            Some(shortage) => shortages.push(shortage),
            None => missing_approvals -= 1,
        }
    }
    (missing_approvals > 0 && !shortages.is_empty()).then(|| shortages.join("; "))
}

/// Returns the voter's shortage of space, or `None` if it has enough. Asks again until the voter has staged all entries, because until then
/// it would underestimate the copy.
async fn shortage_of(replica: &Replica, voter: Peer, entries: u64) -> Option<String> {
    loop {
        let response = if voter.id == replica.identity.node_id {
            Ok(own_restore_space(replica))
        } else {
            replica.call(&voter, &Request::RestoreSpace, STAGING_TIMEOUT).await
        };
        match response {
            Ok(RestoreSpace { staged_entries, shortage }) if staged_entries == entries => {
                return shortage.map(|shortage| format!("on {}, {shortage}", voter.info.name));
            }
            Ok(_) | Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}

/// Measures this node. If it cannot read its state, it reports no entries, and so counts as lagging.
pub(in crate::raft) fn own_restore_space(replica: &Replica) -> RestoreSpace {
    const UNMEASURED: RestoreSpace = RestoreSpace { staged_entries: 0, shortage: None };
    let state = replica.state();
    let Ok(staged) = state.view().and_then(|view| view.staged_size()) else { return UNMEASURED };
    let Ok(file) = state.file_use() else { return UNMEASURED };
    let shortage = replica.space.shortage_for_growth(staged.file_growth(file.free_bytes));
    RestoreSpace { staged_entries: staged.entries, shortage }
}

//! Checks whether the servers can carry out a restore, before anything is written. A dry run ends after this check.
//!
//! The space is an estimate. It keeps a restore that cannot finish from filling the disks, which would stop the writes of all clients.

use super::restore::{ArchiveOrigin, RestoreError};
use bytes::Bytes;
use futures_util::future::join_all;
use konsul_api::number::{majority, to_u64};
use konsul_replication::raft::{Consensus, IndexJumpError, Peer};
use konsul_replication::storage::{RestoreDemand, SpaceMonitor};
use konsul_replication::telemetry::chain;
use konsul_state::{Index, StateError, View, decode_versioned, encode_versioned};
use std::time::Duration;

/// The first byte of the requests about a restore and of their responses. It differs from that of all other messages between members.
pub const MESSAGE_TAG: u8 = b's';
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Roughly what the log adds to a key and its value: their lengths, the flags and two indexes.
const LOG_BYTES_PER_KEY: u64 = 8;

/// The response of a voter.
#[derive(Debug)]
enum VoterSpace {
    Enough,
    /// The advice for an operator.
    Short(String),
    Silent,
}

/// Measures what the restore of this archive writes on a follower. This reads all keys.
pub fn measure_demand(archive: &View) -> Result<RestoreDemand, StateError> {
    let mut log_bytes = 0;
    archive.kv_each(b"", |entry| {
        log_bytes += to_u64(entry.key.len() + entry.value.len()) + LOG_BYTES_PER_KEY;
        Ok::<(), StateError>(())
    })?;
    Ok(RestoreDemand { log_bytes, staged: archive.size_of_keys_if_staged()?, is_leader: false })
}

/// Fails if this node cannot continue the log after the archive, or if the leader or a majority lacks the space. `applied`: the
/// index that the cluster has reached.
pub async fn check_restorable(
    consensus: &Consensus,
    own_space: &SpaceMonitor,
    origin: ArchiveOrigin,
    applied: Index,
    demand: RestoreDemand,
) -> Result<(), RestoreError> {
    let own_id = consensus.identity().node_id;
    let members = consensus.status().members.into_iter();
    let voters: Vec<Peer> = members.filter(|member| member.is_voter).map(|member| member.peer).collect();
    let needs_jump = applied < origin.required_log_index(consensus.identity().cluster_id)?;
    if needs_jump && voters.iter().all(|voter| voter.id != own_id) {
        return Err(RestoreError::AdvanceLogIndex { why: chain(&IndexJumpError::NotVoter) });
    }
    // A jump of the log index makes this node the leader.
    let leader_id = if needs_jump { Some(own_id) } else { consensus.leader().map(|leader| leader.id) };
    let requests = voters.iter().map(|voter| {
        space_of(consensus, own_space, voter, RestoreDemand { is_leader: Some(voter.id) == leader_id, ..demand })
    });
    let mut enough_count = 0;
    let mut is_leader_short = false;
    let mut shortages = Vec::new();
    for (voter, space) in voters.iter().zip(join_all(requests).await) {
        match space {
            VoterSpace::Enough => enough_count += 1,
            VoterSpace::Short(advice) if Some(voter.id) == leader_id => {
                is_leader_short = true;
                shortages.push(format!("on {}, which would lead, {advice}", voter.info.name));
            }
            VoterSpace::Short(advice) => shortages.push(format!("on {}, {advice}", voter.info.name)),
            VoterSpace::Silent => {}
        }
    }
    let can_commit = !is_leader_short && enough_count >= majority(voters.len());
    // Silent voters alone are no reason to refuse the restore.
    if can_commit || shortages.is_empty() {
        return Ok(());
    }
    Err(RestoreError::TooLittleSpace { advice: shortages.join("; ") })
}

async fn space_of(consensus: &Consensus, own_space: &SpaceMonitor, voter: &Peer, demand: RestoreDemand) -> VoterSpace {
    let shortage = if voter.id == consensus.identity().node_id {
        own_shortage(consensus, own_space, &demand)
    } else {
        match consensus.call_member(voter, &encode_versioned(MESSAGE_TAG, &demand), RESPONSE_TIMEOUT).await {
            Ok(response) => decode_versioned(MESSAGE_TAG, "shortage of space", &response).unwrap_or_default(),
            Err(_) => return VoterSpace::Silent,
        }
    };
    shortage.map_or(VoterSpace::Enough, VoterSpace::Short)
}

fn own_shortage(consensus: &Consensus, own_space: &SpaceMonitor, demand: &RestoreDemand) -> Option<String> {
    let abandoned_bytes = consensus.state().view().and_then(|view| view.staged_bytes()).unwrap_or(0);
    own_space.shortage_for_restore(demand, abandoned_bytes)
}

/// Answers the request of another member. The response is empty if this version cannot read the request.
pub fn respond_with_shortage(consensus: &Consensus, own_space: &SpaceMonitor, request: &[u8]) -> Bytes {
    let Ok(demand) = decode_versioned(MESSAGE_TAG, "demand of a restore", request) else { return Bytes::new() };
    encode_versioned(MESSAGE_TAG, &own_shortage(consensus, own_space, &demand)).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_state::StagedSize;

    #[test]
    fn the_encoding_of_the_request_and_the_response_is_stable() {
        let staged = StagedSize { entries: 2, tree_bytes: 3, overflow_bytes: 4 };
        let demand = RestoreDemand { log_bytes: 1, staged, is_leader: true };
        assert_eq!(encode_versioned(MESSAGE_TAG, &demand), b"s\x01\x02\x03\x04\x01");
        assert_eq!(encode_versioned(MESSAGE_TAG, &Some("w".to_owned())), b"s\x01\x01w");
    }
}

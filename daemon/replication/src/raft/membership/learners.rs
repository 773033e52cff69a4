//! The nodes that are meant to stay learners, in a record of the replicated state. Autopilot promotes all others.
//!
//! The record is written before the node becomes a learner, so that no leader ever promotes it in between.

use super::super::proposer::ProposeError;
use super::Membership;
use konsul_state::{DecodeError, Reader, StateError, View, WriteClusterRecord, Writer};
use std::collections::BTreeSet;

/// The key of the record.
const RECORD_KEY: &str = "learners";
const RECORD_VERSION: u8 = 1;

/// The record, and the index of its last write.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct PermanentLearners {
    pub(super) ids: BTreeSet<u64>,
    index: u64,
}

fn encode(ids: &BTreeSet<u64>) -> Vec<u8> {
    let mut out = Writer::new();
    out.u8(RECORD_VERSION);
    out.usize(ids.len());
    ids.iter().for_each(|id| out.u64(*id));
    out.into_vec()
}

fn decode(record: &[u8]) -> Result<BTreeSet<u64>, DecodeError> {
    let mut from = Reader::new(record);
    from.expect_version("learners version", RECORD_VERSION)?;
    let ids = from.list("learners", |from| from.u64("node id"))?;
    from.expect_end("learners")?;
    Ok(ids.into_iter().collect())
}

/// Attempts to write a record that other nodes may change at the same time.
const WRITE_ATTEMPTS_MAX: usize = 8;

/// The reason why a record was not written.
#[derive(Debug, thiserror::Error)]
pub enum RecordWriteError {
    #[error("read the state")]
    ReadState {
        #[source]
        source: StateError,
    },
    #[error("write the record {key:?}")]
    Propose {
        key: &'static str,
        #[source]
        source: ProposeError,
    },
    #[error("other clients repeatedly changed the record {key:?}; try again")]
    Contended { key: &'static str },
}

impl Membership {
    /// Returns the nodes that are meant to stay learners, in this view of the state.
    pub(super) fn permanent_learners_in(&self, view: &View) -> Result<PermanentLearners, StateError> {
        let damaged = |source| StateError::DamagedRecord { table: "records", source };
        match view.cluster_record(RECORD_KEY.as_bytes())? {
            None => Ok(PermanentLearners::default()),
            Some((record, index)) => {
                Ok(PermanentLearners { ids: decode(record).map_err(damaged)?, index: index.get() })
            }
        }
    }

    /// Returns the record without retired ids.
    fn current_permanent_learners(&self) -> Result<PermanentLearners, StateError> {
        let view = self.replica.state().view()?;
        let mut learners = self.permanent_learners_in(&view)?;
        for id in learners.ids.clone() {
            if view.is_retired(id)? {
                learners.ids.remove(&id);
            }
        }
        Ok(learners)
    }

    /// Records whether the node `id` is meant to stay a learner. This also removes retired ids from the record.
    pub(super) async fn set_permanent_learner(&self, id: u64, stays: bool) -> Result<(), RecordWriteError> {
        for _ in 0..WRITE_ATTEMPTS_MAX {
            let PermanentLearners { mut ids, index } =
                self.current_permanent_learners().map_err(|source| RecordWriteError::ReadState { source })?;
            let has_changed = if stays { ids.insert(id) } else { ids.remove(&id) };
            if !has_changed || self.compare_and_set_record(RECORD_KEY, &encode(&ids), index).await? {
                return Ok(());
            }
        }
        Err(RecordWriteError::Contended { key: RECORD_KEY })
    }

    /// Writes a record if the index of its last write is still `index`. Returns whether it was.
    pub(super) async fn compare_and_set_record(
        &self,
        key: &'static str,
        value: &[u8],
        index: u64,
    ) -> Result<bool, RecordWriteError> {
        let written = self.proposer.propose(&WriteClusterRecord { key: key.as_bytes(), value, index }).await;
        Ok(written.map_err(|source| RecordWriteError::Propose { key, source })?.outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_encoding_is_stable() {
        let ids = BTreeSet::from([3, 300]);
        let record = encode(&ids);
        assert_eq!(record, [1, 2, 3, 0xac, 2]);
        assert_eq!(decode(&record), Ok(ids));
        assert_eq!(decode(&encode(&BTreeSet::new())), Ok(BTreeSet::new()));
        assert!(decode(&[2, 0]).is_err());
        assert!(decode(&[1, 0, 0]).is_err());
    }
}

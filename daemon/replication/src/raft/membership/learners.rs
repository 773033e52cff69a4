//! The nodes that are meant to stay learners, in a record of the replicated state. Autopilot promotes all others.
//!
//! The record is written before the node becomes a learner, so that no leader ever promotes it in between.

use super::super::proposer::ProposeError;
use super::Membership;
use konsul_state::{DecodeError, Reader, StateError, View, WriteRecord, Writer};
use std::collections::BTreeSet;

/// The key of the record.
const KEY: &str = "learners";
const VERSION: u8 = 1;

/// The record, and the index of its last write.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Learners {
    pub(super) ids: BTreeSet<u64>,
    index: u64,
}

fn encode(ids: &BTreeSet<u64>) -> Vec<u8> {
    let mut out = Writer::new();
    out.u8(VERSION);
    out.usize(ids.len());
    ids.iter().for_each(|id| out.u64(*id));
    out.into_vec()
}

fn decode(record: &[u8]) -> Result<BTreeSet<u64>, DecodeError> {
    let mut from = Reader::new(record);
    from.version("learners version", VERSION)?;
    let ids = from.list("learners", |from| from.u64("node id"))?;
    from.end("learners")?;
    Ok(ids.into_iter().collect())
}

/// Attempts to write a record that other nodes may change at the same time.
const TRIES: usize = 8;

/// The reason why a record was not written.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error("read the state")]
    State {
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
    pub(super) fn learners_in(&self, view: &View) -> Result<Learners, StateError> {
        let damaged = |source| StateError::Record { table: "records", source };
        match view.record(KEY.as_bytes())? {
            None => Ok(Learners::default()),
            Some((record, index)) => Ok(Learners { ids: decode(record).map_err(damaged)?, index: index.get() }),
        }
    }

    /// Returns the record without retired ids.
    fn active_learners(&self) -> Result<Learners, StateError> {
        let view = self.replica.state().view()?;
        let mut learners = self.learners_in(&view)?;
        for id in learners.ids.clone() {
            if view.is_retired(id)? {
                learners.ids.remove(&id);
            }
        }
        Ok(learners)
    }

    /// Records whether the node `id` is meant to stay a learner. This also removes retired ids from the record.
    pub(super) async fn set_stays_learner(&self, id: u64, stays: bool) -> Result<(), RecordError> {
        for _ in 0..TRIES {
            let Learners { mut ids, index } = self.active_learners().map_err(|source| RecordError::State { source })?;
            let as_wished = if stays { !ids.insert(id) } else { !ids.remove(&id) };
            if as_wished || self.write_record(KEY, &encode(&ids), index).await? {
                return Ok(());
            }
        }
        Err(RecordError::Contended { key: KEY })
    }

    /// Writes a record if the index of its last write is still `index`. Returns whether it was.
    pub(super) async fn write_record(&self, key: &'static str, value: &[u8], index: u64) -> Result<bool, RecordError> {
        let written = self.proposer.propose(&WriteRecord { key: key.as_bytes(), value, index }).await;
        Ok(written.map_err(|source| RecordError::Propose { key, source })?.outcome)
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

//! A log and what must be in it, driven at random.

use super::disk::SimulatedDisk;
use crate::{Batch, EntryPosition, NextStep, OpenedLog, Options, ReadError, WriteError};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

pub(super) const SMALL_LOG_OPTIONS: Options = Options { segment_bytes: 16 << 10, recyclable_segments_max: 2 };

/// Content of a log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct LogModel {
    pub(super) entries: BTreeMap<u64, Vec<u8>>,
    pub(super) vote: Option<Vec<u8>>,
    /// The lowest index that is not purged.
    pub(super) first_index: u64,
    /// The lowest index that is not committed.
    pub(super) first_uncommitted: u64,
    /// The index of the next entry.
    pub(super) next_index: u64,
}

/// A log that is written at random, and its model.
pub(super) struct RandomWorkload {
    pub(super) disk: SimulatedDisk,
    pub(super) random: StdRng,
    /// Everything that was acknowledged.
    pub(super) acknowledged: LogModel,
    /// The same content with the batch that is being written: after a crash it is there as a whole, or not at all.
    pub(super) with_in_flight_batch: LogModel,
}

/// An open log.
pub(super) type SimulatedLog = OpenedLog<SimulatedDisk>;

impl RandomWorkload {
    pub(super) fn new(seed: u64) -> RandomWorkload {
        let (acknowledged, with_in_flight_batch) = Default::default();
        RandomWorkload {
            disk: SimulatedDisk::new(seed),
            random: StdRng::seed_from_u64(seed.wrapping_mul(31)),
            acknowledged,
            with_in_flight_batch,
        }
    }

    pub(super) fn open_log(&mut self) -> Result<SimulatedLog, crate::OpenError> {
        OpenedLog::open(self.disk.clone(), SMALL_LOG_OPTIONS, 99, |_| {})
    }

    /// Writes one random batch, and lets the preparer work now and then.
    pub(super) fn write_random_batch(&mut self, running: &mut SimulatedLog) -> Result<(), WriteError> {
        for _ in 0..self.random.random_range(0..4) {
            if !matches!(running.preparer.step(), Ok(NextStep::AfterPause | NextStep::Immediately)) {
                break;
            }
        }
        let mut batch = Batch::new();
        let next = &mut self.with_in_flight_batch;
        *next = self.acknowledged.clone();
        for _ in 0..self.random.random_range(1..4) {
            match self.random.random_range(0..20) {
                0 => {
                    let vote = self.random.random::<u64>().to_le_bytes();
                    batch.set_value_slot(0, &vote);
                    next.vote = Some(vote.to_vec());
                }
                1 if next.next_index > next.first_uncommitted => {
                    let from = self.random.random_range(next.first_uncommitted..next.next_index);
                    batch.truncate(from);
                    next.entries.split_off(&from);
                    next.next_index = from;
                }
                2 | 3 if next.next_index > next.first_index => {
                    // Now and then behind the last entry, as after a snapshot of the leader.
                    let beyond = if self.random.random_bool(0.1) { 5 } else { 0 };
                    let upto = self.random.random_range(next.first_index..next.next_index + beyond);
                    batch.purge(&EntryPosition { index: upto, id: b"id".to_vec() });
                    next.entries = next.entries.split_off(&(upto + 1));
                    next.first_index = upto + 1;
                    next.first_uncommitted = next.first_uncommitted.max(next.first_index);
                    next.next_index = next.next_index.max(next.first_index);
                }
                _ => {
                    for _ in 0..self.random.random_range(1..6) {
                        let length = [3, 60, 700, 9000][usize::from(self.random.random_range(0..100u8) / 33)];
                        let body = vec![self.random.random(); self.random.random_range(0..=length)];
                        batch.append_entry(next.next_index, |out| out.extend_from_slice(&body));
                        next.entries.insert(next.next_index, body);
                        next.next_index += 1;
                    }
                }
            }
        }
        if next.first_uncommitted < next.next_index {
            let committed = self.random.random_range(next.first_uncommitted..next.next_index);
            batch.mark_committed(&EntryPosition { index: committed, id: b"id".to_vec() });
            next.first_uncommitted = committed + 1;
        }
        running.log.write(&mut batch)?;
        self.acknowledged = self.with_in_flight_batch.clone();
        Ok(())
    }

    /// Reads the content of the log.
    pub(super) fn read_back(running: &SimulatedLog) -> Result<LogModel, ReadError> {
        let state = running.log.state();
        let mut entries = BTreeMap::new();
        let first_index = state.purged.as_ref().map_or(0, |purged| purged.index + 1);
        running.reader.read(first_index, u64::MAX, |index, body| {
            entries.insert(index, body.to_vec());
            ControlFlow::Continue(())
        })?;
        let first_uncommitted = state.committed.as_ref().map_or(0, |committed| committed.index + 1).max(first_index);
        Ok(LogModel {
            entries,
            vote: state.value_slot(0).map(<[u8]>::to_vec),
            first_index,
            first_uncommitted,
            next_index: state.next_index,
        })
    }

    /// Opens the log after a crash. It must hold what was acknowledged; the batch that was being written may be there.
    pub(super) fn reopen_and_verify(&mut self) -> Result<SimulatedLog, String> {
        let running = self.open_log().map_err(|error| format!("refused: {error}"))?;
        let found = RandomWorkload::read_back(&running).map_err(|error| format!("unreadable: {error}"))?;
        if found == self.with_in_flight_batch {
            self.acknowledged = self.with_in_flight_batch.clone();
        } else if found != self.acknowledged {
            return Err(format!(
                "lost: {:?} instead of {:?}",
                summarize_model(&found),
                summarize_model(&self.acknowledged)
            ));
        }
        Ok(running)
    }
}

fn summarize_model(model: &LogModel) -> (u64, u64, u64, usize, Option<&[u8]>) {
    (model.first_index, model.first_uncommitted, model.next_index, model.entries.len(), model.vote.as_deref())
}

//! A log and what must be in it, driven at random.

use super::disk::SimulatedDisk;
use crate::{Batch, OpenedLog, Options, Position, ReadError, Step, WriteError};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

pub(super) const SMALL: Options = Options { segment_bytes: 16 << 10, recycled_max: 2 };

/// Content of a log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Model {
    pub(super) entries: BTreeMap<u64, Vec<u8>>,
    pub(super) vote: Option<Vec<u8>>,
    /// The lowest index that is not purged.
    pub(super) first: u64,
    /// The lowest index that is not committed.
    pub(super) first_uncommitted: u64,
    /// The index of the next entry.
    pub(super) next: u64,
}

/// A log that is written at random, and its model.
pub(super) struct History {
    pub(super) disk: SimulatedDisk,
    pub(super) random: StdRng,
    /// Everything that was acknowledged.
    pub(super) acknowledged: Model,
    /// The same content with the batch that is being written: after a crash it is there as a whole, or not at all.
    pub(super) in_flight: Model,
}

/// An open log.
pub(super) type OpenLog = OpenedLog<SimulatedDisk>;

impl History {
    pub(super) fn new(seed: u64) -> History {
        let (acknowledged, in_flight) = Default::default();
        History {
            disk: SimulatedDisk::new(seed),
            random: StdRng::seed_from_u64(seed.wrapping_mul(31)),
            acknowledged,
            in_flight,
        }
    }

    pub(super) fn open(&mut self) -> Result<OpenLog, crate::OpenError> {
        OpenedLog::open(self.disk.clone(), SMALL, 99, |_| {})
    }

    /// Writes one random batch, and lets the preparer work now and then.
    pub(super) fn step(&mut self, running: &mut OpenLog) -> Result<(), WriteError> {
        for _ in 0..self.random.random_range(0..4) {
            if !matches!(running.preparer.step(), Ok(Step::More | Step::Urgent)) {
                break;
            }
        }
        let mut batch = Batch::new();
        let next = &mut self.in_flight;
        *next = self.acknowledged.clone();
        for _ in 0..self.random.random_range(1..4) {
            match self.random.random_range(0..20) {
                0 => {
                    let vote = self.random.random::<u64>().to_le_bytes();
                    batch.value(0, &vote);
                    next.vote = Some(vote.to_vec());
                }
                1 if next.next > next.first_uncommitted => {
                    let from = self.random.random_range(next.first_uncommitted..next.next);
                    batch.truncate(from);
                    next.entries.split_off(&from);
                    next.next = from;
                }
                2 | 3 if next.next > next.first => {
                    // Now and then behind the last entry, as after a snapshot of the leader.
                    let beyond = if self.random.random_bool(0.1) { 5 } else { 0 };
                    let upto = self.random.random_range(next.first..next.next + beyond);
                    batch.purge(&Position { index: upto, id: b"id".to_vec() });
                    next.entries = next.entries.split_off(&(upto + 1));
                    next.first = upto + 1;
                    next.first_uncommitted = next.first_uncommitted.max(next.first);
                    next.next = next.next.max(next.first);
                }
                _ => {
                    for _ in 0..self.random.random_range(1..6) {
                        let length = [3, 60, 700, 9000][usize::from(self.random.random_range(0..100u8) / 33)];
                        let body = vec![self.random.random(); self.random.random_range(0..=length)];
                        batch.entry(next.next, |out| out.extend_from_slice(&body));
                        next.entries.insert(next.next, body);
                        next.next += 1;
                    }
                }
            }
        }
        if next.first_uncommitted < next.next {
            let committed = self.random.random_range(next.first_uncommitted..next.next);
            batch.commit(&Position { index: committed, id: b"id".to_vec() });
            next.first_uncommitted = committed + 1;
        }
        running.log.write(&mut batch)?;
        self.acknowledged = self.in_flight.clone();
        Ok(())
    }

    /// Reads the content of the log.
    pub(super) fn read_back(running: &OpenLog) -> Result<Model, ReadError> {
        let state = running.log.state();
        let mut entries = BTreeMap::new();
        let first = state.purged.as_ref().map_or(0, |purged| purged.index + 1);
        running.reader.read(first, u64::MAX, |index, body| {
            entries.insert(index, body.to_vec());
            ControlFlow::Continue(())
        })?;
        let first_uncommitted = state.committed.as_ref().map_or(0, |committed| committed.index + 1).max(first);
        Ok(Model { entries, vote: state.value(0).map(<[u8]>::to_vec), first, first_uncommitted, next: state.next })
    }

    /// Opens the log after a crash. It must hold what was acknowledged; the batch that was being written may be there.
    pub(super) fn recover(&mut self) -> Result<OpenLog, String> {
        let running = self.open().map_err(|error| format!("refused: {error}"))?;
        let found = History::read_back(&running).map_err(|error| format!("unreadable: {error}"))?;
        if found == self.in_flight {
            self.acknowledged = self.in_flight.clone();
        } else if found != self.acknowledged {
            return Err(format!("lost: {:?} instead of {:?}", summary(&found), summary(&self.acknowledged)));
        }
        Ok(running)
    }
}

fn summary(model: &Model) -> (u64, u64, u64, usize, Option<&[u8]>) {
    (model.first, model.first_uncommitted, model.next, model.entries.len(), model.vote.as_deref())
}

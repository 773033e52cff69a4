//! The work of the apply thread. A write transaction contains both the data and the position in the log. The thread commits it, then wakes
//! the watchers, and then answers the callers.
//!
//! Callers that wrote only keys are answered before the commit: a majority has their entries on disk, so the outcomes are final, and each read
//! waits for the commit. While many clients write keys, the transaction also takes the next entries, until a read waits for it. A commit
//! writes each changed page with a system call, and the keys of a long transaction share most of their pages.

use super::StateStore;
use super::jobs::{ApplyItem, ApplyItems, Jobs};
use crate::raft_types::{EntryPayload, StoredMembership};
use crate::storage::commit_times::EntryTimes;
use crate::storage::full_disk::entries_for_attempt;
use crate::storage::generation::is_damage;
use crate::storage::{apply_view, codec};
use crate::telemetry::chain;
use konsul_state::{Batch, Changes, Index, Outcome, StateError, Store, Times, Writer};
use std::io;
use std::time::{Duration, Instant};

/// Upper bound of the results that wait for the commit. Beyond it, the callers are answered before more entries are applied.
const RESULT_BYTES_MAX: usize = 16 << 20;
/// How long a transaction takes further entries. A query that already waits for a key may be woken this much later.
const TXN_DURATION_MAX: Duration = Duration::from_millis(20);
/// A transaction that changed fewer keys is committed at once.
const BUSY_KEYS_MIN: usize = 16;

/// Entries that were applied one after the other.
struct Applied {
    /// The index of the last one.
    last: Index,
    outcomes: Vec<Outcome>,
    has_membership: bool,
}

/// Entries that were applied in one transaction.
struct Committed {
    /// The index of the last one.
    last: Index,
    /// The number of entries at the beginning whose callers were answered before the commit.
    answered: usize,
    /// One for each of the remaining entries.
    outcomes: Vec<Outcome>,
    times: Times,
    changes: Changes,
    at_check_point: bool,
    /// The time of the transaction, without that in which it waited for entries.
    took: Duration,
}

/// The entries that are not committed yet.
struct Pending<'j> {
    run: ApplyItems,
    jobs: &'j mut Jobs,
    /// Until when a transaction may wait for further entries.
    open_until: Instant,
}

impl StateStore {
    /// Applies the entries of all jobs, until the node stops.
    pub(super) fn apply_all(&self, mut jobs: Jobs) {
        self.pulse.bind_thread();
        let mut ended = Instant::now();
        while let Some(run) = jobs.next() {
            // After a pause, no further entries are expected.
            let open_until = ended + TXN_DURATION_MAX;
            let result = self.apply(Pending { run, jobs: &mut jobs, open_until });
            // A node that stops applies these entries after its next start.
            if let Err(error) = result
                && !self.generations.full_disk().is_closed()
            {
                self.fail(error, jobs);
                break;
            }
            jobs.end(Ok(()));
            ended = Instant::now();
        }
        self.pulse.retire();
    }

    /// Applies entries in one transaction, unless a check point or large results end it early. Waits while the disk is full.
    fn apply(&self, mut pending: Pending<'_>) -> Result<(), StateError> {
        while !pending.run.is_empty() {
            let current = self.current.load_full();
            let write = |failed| self.commit(current.store(), &mut pending, failed);
            let committed = self.generations.full_disk().write(&self.pulse, || current.trim(), write)?;
            let Committed { last, answered, outcomes, times, changes, at_check_point, took } = committed;
            self.facts.clock.applied(times);
            if changes.cluster {
                self.read_facts(&apply_view::open(current.store(), &self.pulse)?)?;
            }
            if at_check_point {
                self.check_points.submit(last, apply_view::open(current.store(), &self.pulse)?);
            }
            // The session must be in the queue before its client is answered, because the client may renew it at once.
            self.session_times.changed(&changes.sessions);
            // The transaction is committed, so a caller that is answered now will read its own write.
            self.watches.publish(last, &changes);
            let count = answered + send_outcomes(&mut pending.run[answered..], outcomes);
            pending.run.drain(..count);
            self.metrics.store_commit_seconds.observe(took.as_secs_f64());
        }
        Ok(())
    }

    /// Applies entries from the first one on, and commits them. After an error nothing has changed, and they can be applied again. `failed`:
    /// the number of such attempts.
    fn commit(&self, store: &Store, pending: &mut Pending<'_>, failed: u32) -> Result<Committed, StateError> {
        let Pending { run, jobs, open_until } = pending;
        let mut resumed = Instant::now();
        let mut took = Duration::ZERO;
        let mut batch = store.batch()?;
        // An old page at the root of the file shows an earlier state, which matches its own checksum.
        if batch.applied() < self.watches.applied() {
            return Err(StateError::Damaged { what: "it has lost its last commits" });
        }
        let mut next = 0..entries_for_attempt(run.len(), failed);
        let (last, outcomes) = loop {
            let Applied { last, outcomes, has_membership } = self.apply_each(&mut batch, &run[next.clone()])?;
            let Some(keys) = batch.only_changed_keys().filter(|_| !has_membership) else { break (last, outcomes) };
            self.watches.mark_acked(last);
            next.start += send_outcomes(&mut run[next.clone()], outcomes);
            let may_wait = failed == 0 && next.is_empty() && keys >= BUSY_KEYS_MIN;
            took += resumed.elapsed();
            let more = may_wait.then(|| jobs.wait_for_more(*open_until, || self.watches.is_awaited(last)));
            resumed = Instant::now();
            let Some(more) = more.flatten() else { break (last, Vec::new()) };
            run.extend(more);
            next.end = run.len();
        };
        let times = batch.times();
        let at_check_point = batch.is_at_check_point();
        let changes = self.pulse.io(|| batch.commit())?;
        took += resumed.elapsed();
        Ok(Committed { last, answered: next.start, outcomes, times, changes, at_check_point, took })
    }

    /// Applies entries until a check point or large results end the transaction, and stores the position of the last one.
    fn apply_each(&self, batch: &mut Batch<'_>, entries: &[ApplyItem]) -> Result<Applied, StateError> {
        let began = EntryTimes::begin();
        let mut outcomes = Vec::with_capacity(entries.len());
        let mut membership = None;
        for (entry, responder) in entries {
            let index = Index::new(entry.log_id.index);
            outcomes.push(match &entry.payload {
                EntryPayload::Normal(proposal) if responder.is_some() => batch.apply(index, &proposal.0)?,
                EntryPayload::Normal(proposal) => batch.replay(index, &proposal.0).map(|()| Outcome::None)?,
                EntryPayload::Blank => Outcome::None,
                EntryPayload::Membership(members) => {
                    let mut out = Writer::new();
                    codec::put_stored_membership(&mut out, &StoredMembership::new(Some(entry.log_id), members.clone()));
                    membership = Some(out.into_vec());
                    Outcome::None
                }
            });
            if batch.is_at_check_point() || batch.result_bytes() > RESULT_BYTES_MAX {
                break;
            }
        }
        let (last, _) = entries[..outcomes.len()].last().expect("a run has at least one entry");
        let mut id = Writer::new();
        codec::put_log_id(&mut id, &last.log_id);
        let last = Index::new(last.log_id.index);
        batch.set_position(last, &id.into_vec(), membership.as_deref())?;
        // The times must be known before the callers are answered, because they may read them.
        self.apply_times.end(last.get(), began);
        Ok(Applied { last, outcomes, has_membership: membership.is_some() })
    }

    /// Stops the node, because entries cannot be applied.
    fn fail(&self, error: StateError, mut jobs: Jobs) {
        let why = chain(&error);
        tracing::error!(error = why, "cannot apply to the state; the node stops");
        self.record_version_error(&error);
        // With damaged pages, another attempt would fail as well.
        if is_damage(&error) {
            self.generations.distrust(&why);
        }
        // openraft takes the entries of an open transaction for applied, and would not notice the error before the next ones.
        if !jobs.end(Err(io::Error::other(error))) {
            self.generations.distrust(&why);
        }
    }
}

/// Sends the outcomes of the first entries to their callers. Returns their number.
fn send_outcomes(entries: &mut [ApplyItem], outcomes: Vec<Outcome>) -> usize {
    let count = outcomes.len();
    for ((_, responder), outcome) in entries.iter_mut().zip(outcomes) {
        if let Some(responder) = responder.take() {
            responder.send(outcome);
        }
    }
    count
}

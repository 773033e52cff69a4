//! The work of the apply thread. A write transaction contains both the data and the position in the log. The thread commits it, then wakes
//! the watchers, and then answers the callers.
//!
//! Callers that wrote only keys are answered before the commit: a majority has their entries on disk, so the outcomes are final, and each read
//! waits for the commit. While many clients write keys, the transaction also takes the next entries, until a read waits for it. A commit
//! writes each changed page with a system call, and the keys of a long transaction share most of their pages.

use super::StateStore;
use super::jobs::{ApplyItem, ApplyItems, JobReceiver};
use crate::raft_types::{EntryPayload, StoredMembership};
use crate::storage::commit_times::EntryTimes;
use crate::storage::full_disk::entries_for_attempt;
use crate::storage::generation::is_damage;
use crate::storage::{apply_view, codec};
use crate::telemetry::chain;
use konsul_state::{Batch, Changes, CommandTimes, Index, Outcome, StateError, Store, Writer};
use std::io;
use std::time::{Duration, Instant};

/// Upper bound of the results that wait for the commit. Beyond it, the callers are answered before more entries are applied.
const RESULT_BYTES_MAX: usize = 16 << 20;
/// How long a transaction takes further entries. A query that already waits for a key may be woken this much later.
const TXN_DURATION_MAX: Duration = Duration::from_millis(20);
/// A transaction that changed fewer keys is committed at once.
const DELAYED_COMMIT_KEYS_MIN: usize = 16;

/// Entries that were applied one after the other.
struct AppliedEntries {
    /// The index of the last one.
    last_index: Index,
    outcomes: Vec<Outcome>,
    has_membership: bool,
}

/// Entries that were applied in one transaction.
struct CommittedTxn {
    /// The index of the last one.
    last_index: Index,
    /// The number of entries at the beginning whose callers were answered before the commit.
    entries_acked_before_commit: usize,
    /// One for each of the remaining entries.
    outcomes: Vec<Outcome>,
    times: CommandTimes,
    changes: Changes,
    ends_at_check_point: bool,
    /// The time of the transaction, without that in which it waited for entries.
    busy_time: Duration,
}

/// The entries that are not committed yet.
struct PendingEntries<'j> {
    items: ApplyItems,
    jobs: &'j mut JobReceiver,
    /// Until when a transaction may wait for further entries.
    txn_deadline: Instant,
}

impl StateStore {
    /// Applies the entries of all jobs, until the node stops.
    pub(super) fn run_apply_loop(&self, mut jobs: JobReceiver) {
        self.apply_progress.bind_thread();
        let mut previous_job_ended = Instant::now();
        while let Some(items) = jobs.next() {
            // The deadline counts from the end of the previous job, because after a pause no further entries are expected.
            let txn_deadline = previous_job_ended + TXN_DURATION_MAX;
            let result = self.apply(PendingEntries { items, jobs: &mut jobs, txn_deadline });
            // An error is ignored if the state is closed: the node is stopping, and applies these entries after its next start.
            if let Err(error) = result
                && !self.generations.full_disk_retrier().is_closed()
            {
                self.fail(error, jobs);
                break;
            }
            jobs.finish_job(Ok(()));
            previous_job_ended = Instant::now();
        }
        self.apply_progress.mark_exited();
    }

    /// Applies entries in one transaction, unless a check point or large results end it early. Waits while the disk is full.
    fn apply(&self, mut pending: PendingEntries<'_>) -> Result<(), StateError> {
        while !pending.items.is_empty() {
            let current = self.current.load_full();
            let write = |failed| self.apply_and_commit(current.store(), &mut pending, failed);
            let committed = self.generations.full_disk_retrier().write_with_retry(
                &self.apply_progress,
                || current.trim_data_file(),
                write,
            )?;
            let CommittedTxn {
                last_index,
                entries_acked_before_commit,
                outcomes,
                times,
                changes,
                ends_at_check_point,
                busy_time,
            } = committed;
            debug_assert!(
                current
                    .store()
                    .view()
                    .and_then(|view| view.applied_index())
                    .ok()
                    .is_none_or(|visible| visible >= last_index),
                "a watcher is woken after the commit of the state"
            );
            self.cluster_facts.clock.advance_to(times);
            if changes.affects_cluster_metadata {
                self.reload_cluster_facts(&apply_view::open(current.store(), &self.apply_progress)?)?;
            }
            if ends_at_check_point {
                self.digester.submit(last_index, apply_view::open(current.store(), &self.apply_progress)?);
            }
            // The session must be in the queue before its client is answered, because the client may renew it at once.
            self.session_expiry.apply_changes(&changes.sessions);
            // The transaction is committed, so a caller that is answered now will read its own write.
            self.watches.publish(last_index, &changes);
            let acked_after_commit = send_outcomes(&mut pending.items[entries_acked_before_commit..], outcomes);
            let count = entries_acked_before_commit + acked_after_commit;
            debug_assert_eq!(
                pending.items[..count].last().map(|(entry, _)| entry.log_id.index),
                Some(last_index.get()),
                "each entry is applied and answered exactly once"
            );
            pending.items.drain(..count);
            self.metrics.store_commit_seconds.observe(busy_time.as_secs_f64());
        }
        Ok(())
    }

    /// Applies entries from the first one on, and commits them. After an error nothing has changed, and they can be applied again. `failed`:
    /// the number of such attempts.
    ///
    /// As long as the entries change only keys, their callers are answered before the commit. If they changed many keys, the transaction
    /// also waits for further entries, so that these share its commit.
    fn apply_and_commit(
        &self,
        store: &Store,
        pending: &mut PendingEntries<'_>,
        failed: u32,
    ) -> Result<CommittedTxn, StateError> {
        let PendingEntries { items, jobs, txn_deadline } = pending;
        let mut busy_since = Instant::now();
        let mut busy_time = Duration::ZERO;
        let mut batch = store.batch()?;
        // An old page at the root of the file shows an earlier state, which matches its own checksum.
        if batch.applied() < self.watches.applied_index() {
            return Err(StateError::Damaged { what: "it has lost its last commits" });
        }
        let mut unanswered = 0..entries_for_attempt(items.len(), failed);
        // The loop ends with the outcomes that are sent only after the commit.
        let (last_index, outcomes) = loop {
            let AppliedEntries { last_index, outcomes, has_membership } =
                self.apply_each(&mut batch, &items[unanswered.clone()])?;
            if has_membership {
                break (last_index, outcomes);
            }
            let Some(changed_keys) = batch.change_count_if_kv_only() else { break (last_index, outcomes) };
            debug_assert!(
                !batch.is_at_check_point(),
                "every node commits at a check point, so that it digests the same state"
            );
            self.watches.mark_acked_before_commit(last_index);
            unanswered.start += send_outcomes(&mut items[unanswered.clone()], outcomes);
            let may_wait = failed == 0 && unanswered.is_empty() && changed_keys >= DELAYED_COMMIT_KEYS_MIN;
            busy_time += busy_since.elapsed();
            let more =
                if may_wait { jobs.wait_for_more(*txn_deadline, || self.watches.is_awaited(last_index)) } else { None };
            busy_since = Instant::now();
            let Some(more) = more else { break (last_index, Vec::new()) };
            items.extend(more);
            unanswered.end = items.len();
        };
        let times = batch.last_command_times();
        let ends_at_check_point = batch.is_at_check_point();
        let changes = self.apply_progress.track_disk_io(|| batch.commit())?;
        busy_time += busy_since.elapsed();
        Ok(CommittedTxn {
            last_index,
            entries_acked_before_commit: unanswered.start,
            outcomes,
            times,
            changes,
            ends_at_check_point,
            busy_time,
        })
    }

    /// Applies entries until a check point or large results end the transaction, and stores the position of the last one.
    fn apply_each(&self, batch: &mut Batch<'_>, entries: &[ApplyItem]) -> Result<AppliedEntries, StateError> {
        let began = EntryTimes::now_if_tracing();
        let mut outcomes = Vec::with_capacity(entries.len());
        let mut membership = None;
        for (entry, responder) in entries {
            let index = Index::new(entry.log_id.index);
            outcomes.push(match &entry.payload {
                EntryPayload::Normal(proposal) if responder.is_some() => batch.apply(index, &proposal.0)?,
                EntryPayload::Normal(proposal) => {
                    batch.apply_without_outcome(index, &proposal.0).map(|()| Outcome::None)?
                }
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
        let (last_entry, _) = entries[..outcomes.len()].last().expect("a run has at least one entry");
        let mut id = Writer::new();
        codec::put_log_id(&mut id, &last_entry.log_id);
        let last_index = Index::new(last_entry.log_id.index);
        debug_assert!(last_index >= batch.applied(), "the applied index never goes back");
        batch.set_raft_position(last_index, &id.into_vec(), membership.as_deref())?;
        // The times must be known before the callers are answered, because they may read them.
        self.apply_times.record_period(last_index.get(), began);
        Ok(AppliedEntries { last_index, outcomes, has_membership: membership.is_some() })
    }

    /// Stops the node, because entries cannot be applied.
    fn fail(&self, error: StateError, mut jobs: JobReceiver) {
        let why = chain(&error);
        tracing::error!(error = why, "cannot apply to the state; the node stops");
        self.record_version_error(&error);
        // With damaged pages, another attempt would fail as well.
        if is_damage(&error) {
            self.generations.distrust(&why);
        }
        let is_error_delivered = jobs.finish_job(Err(io::Error::other(error)));
        // openraft takes the entries of an open transaction for applied, and would not notice the error before the next ones.
        if !is_error_delivered {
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

//! The way from openraft to the apply thread, which can take the next entries while its transaction is still open.

use crate::raft_types::{Entry, TypeConfig};
use crate::systemd::{Pulse, WatchedThread};
use openraft::storage::ApplyResponder;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, TryRecvError};
use std::thread::{self, Thread};
use std::time::Instant;
use tokio::sync::oneshot;

/// An entry, with the caller that waits for its outcome.
pub(super) type ApplyItem = (Entry, Option<ApplyResponder<TypeConfig>>);
pub(super) type ApplyItems = Vec<ApplyItem>;

/// Entries to apply. A job without entries is done when all earlier ones are committed.
struct Job {
    items: ApplyItems,
    done: oneshot::Sender<io::Result<()>>,
}

/// Sends jobs to the apply thread, which ends when the last clone is dropped.
#[derive(Clone)]
pub(super) struct JobSender {
    queue: mpsc::SyncSender<Job>,
    thread: Thread,
    pulse: Arc<Pulse>,
}

/// The jobs of the apply thread.
pub(super) struct Jobs {
    queue: mpsc::Receiver<Job>,
    /// The sender of the newest job, while it waits.
    done: Option<oneshot::Sender<io::Result<()>>>,
    pulse: Arc<Pulse>,
}

impl JobSender {
    /// Starts the apply thread with this work.
    pub(super) fn start(pulse: Arc<Pulse>, work: impl FnOnce(Jobs) + Send + 'static) -> io::Result<JobSender> {
        // openraft and the supervisor each wait for their job before they send the next one.
        let (queue, received) = mpsc::sync_channel(2);
        let jobs = Jobs { queue: received, done: None, pulse: Arc::clone(&pulse) };
        let started = thread::Builder::new().name("apply".to_owned()).spawn(move || work(jobs))?;
        Ok(JobSender { queue, thread: started.thread().clone(), pulse })
    }

    pub(super) fn thread(&self) -> &Thread {
        &self.thread
    }

    /// Waits until the entries are applied. They may be committed a little later.
    pub(super) async fn apply(&self, items: ApplyItems) -> io::Result<()> {
        let (done, response) = oneshot::channel();
        let ended = || io::Error::other("the apply thread has ended");
        self.pulse.count_request();
        self.queue.send(Job { items, done }).map_err(|_| ended())?;
        self.thread.unpark();
        response.await.map_err(|_| ended())?
    }

    /// Waits until all applied entries are committed.
    pub(super) async fn commit(&self) -> io::Result<()> {
        self.apply(ApplyItems::new()).await
    }

    /// Returns a handle with which the supervisor checks that the apply thread makes progress.
    pub(super) fn watched(&self) -> WatchedThread {
        let JobSender { queue, pulse, .. } = self.clone();
        let poke = move || {
            pulse.count_request();
            if queue.try_send(Job { items: ApplyItems::new(), done: oneshot::channel().0 }).is_err() {
                pulse.done(1);
            }
        };
        WatchedThread { pulse: Arc::clone(&self.pulse), poke: Box::new(poke) }
    }
}

impl Jobs {
    /// Waits for the next job. Returns `None` if the node stops.
    pub(super) fn next(&mut self) -> Option<ApplyItems> {
        let Job { items, done } = self.queue.recv().ok()?;
        self.done = Some(done);
        Some(items)
    }

    /// Reports that the entries so far are applied, and waits for further ones for the same transaction. Returns `None` if the caller has to
    /// commit: at `until`, for a job without entries, or as soon as `is_needed` holds. A thread that makes it hold must unpark this one.
    pub(super) fn wait_for_more(&mut self, until: Instant, is_needed: impl Fn() -> bool) -> Option<ApplyItems> {
        while let Some(left) = until.checked_duration_since(Instant::now()).filter(|_| !is_needed()) {
            self.report(Ok(()));
            match self.queue.try_recv() {
                Ok(Job { items, done }) => {
                    // The supervisor sees one unfinished job until the commit.
                    self.pulse.done(1);
                    self.done = Some(done);
                    return Some(items).filter(|items| !items.is_empty());
                }
                Err(TryRecvError::Empty) => thread::park_timeout(left),
                Err(TryRecvError::Disconnected) => break,
            }
        }
        None
    }

    /// Ends the current job. Returns whether its sender still waited for the result.
    pub(super) fn end(&mut self, result: io::Result<()>) -> bool {
        self.pulse.done(1);
        self.report(result)
    }

    fn report(&mut self, result: io::Result<()>) -> bool {
        self.done.take().is_some_and(|done| done.send(result).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::{CommittedLeaderId, EntryPayload, LogId};
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    fn run() -> ApplyItems {
        let log_id = LogId::new(CommittedLeaderId { term: 1, node_id: 1 }, 1);
        vec![(Entry { log_id, payload: EntryPayload::Blank }, None)]
    }

    #[tokio::test]
    async fn a_transaction_takes_further_entries_until_its_commit_is_needed() {
        static IS_NEEDED: AtomicBool = AtomicBool::new(false);
        let (committed, mut commits) = tokio::sync::mpsc::unbounded_channel();
        let sender = JobSender::start(Pulse::new("apply"), move |mut jobs| {
            let until = Instant::now() + Duration::from_secs(3600);
            while let Some(mut run) = jobs.next() {
                while let Some(more) = jobs.wait_for_more(until, || IS_NEEDED.load(Ordering::SeqCst)) {
                    run.extend(more);
                }
                committed.send(run.len()).unwrap();
                jobs.end(Ok(()));
            }
        });
        let sender = sender.unwrap();
        for _ in 0..3 {
            sender.apply(run()).await.unwrap();
        }
        assert!(commits.is_empty());
        sender.commit().await.unwrap();
        assert_eq!(commits.try_recv(), Ok(3));

        sender.apply(run()).await.unwrap();
        IS_NEEDED.store(true, Ordering::SeqCst);
        sender.thread().unpark();
        assert_eq!(commits.recv().await, Some(1));
    }
}

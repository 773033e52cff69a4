//! The way from openraft to the apply thread, which can take the next entries while its transaction is still open.

use crate::raft_types::{Entry, TypeConfig};
use crate::systemd::{ProgressCounters, WatchedThread};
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
struct ApplyJob {
    items: ApplyItems,
    reply: oneshot::Sender<io::Result<()>>,
}

/// Sends jobs to the apply thread, which ends when the last clone is dropped.
#[derive(Clone)]
pub(super) struct JobSender {
    queue: mpsc::SyncSender<ApplyJob>,
    thread: Thread,
    progress: Arc<ProgressCounters>,
}

/// The jobs of the apply thread.
pub(super) struct JobReceiver {
    queue: mpsc::Receiver<ApplyJob>,
    /// The sender of the newest job, while it waits.
    pending_reply: Option<oneshot::Sender<io::Result<()>>>,
    progress: Arc<ProgressCounters>,
}

impl JobSender {
    /// Starts the apply thread with this work.
    pub(super) fn start(
        progress: Arc<ProgressCounters>,
        work: impl FnOnce(JobReceiver) + Send + 'static,
    ) -> io::Result<JobSender> {
        // openraft and the supervisor each wait for their job before they send the next one.
        let (queue, received) = mpsc::sync_channel(2);
        let jobs = JobReceiver { queue: received, pending_reply: None, progress: Arc::clone(&progress) };
        let started = thread::Builder::new().name("apply".to_owned()).spawn(move || work(jobs))?;
        Ok(JobSender { queue, thread: started.thread().clone(), progress })
    }

    pub(super) fn thread(&self) -> &Thread {
        &self.thread
    }

    /// Waits until the entries are applied. They may be committed a little later.
    pub(super) async fn apply(&self, items: ApplyItems) -> io::Result<()> {
        let (reply, response) = oneshot::channel();
        let ended = || io::Error::other("the apply thread has ended");
        self.progress.count_request();
        self.queue.send(ApplyJob { items, reply }).map_err(|_| ended())?;
        self.thread.unpark();
        response.await.map_err(|_| ended())?
    }

    /// Waits until all applied entries are committed.
    pub(super) async fn until_committed(&self) -> io::Result<()> {
        self.apply(ApplyItems::new()).await
    }

    /// Returns a handle with which the supervisor checks that the apply thread makes progress.
    pub(super) fn watched_thread(&self) -> WatchedThread {
        let JobSender { queue, progress, .. } = self.clone();
        let send_probe = move || {
            progress.count_request();
            let empty_job = ApplyJob { items: ApplyItems::new(), reply: oneshot::channel().0 };
            if queue.try_send(empty_job).is_err() {
                progress.count_completed(1);
            }
        };
        WatchedThread { progress: Arc::clone(&self.progress), send_probe: Box::new(send_probe) }
    }
}

impl JobReceiver {
    /// Waits for the next job. Returns `None` if the node stops.
    pub(super) fn next(&mut self) -> Option<ApplyItems> {
        let ApplyJob { items, reply } = self.queue.recv().ok()?;
        self.pending_reply = Some(reply);
        Some(items)
    }

    /// Reports that the entries so far are applied, and waits for further ones for the same transaction. Returns `None` if the caller has to
    /// commit: at `until`, for a job without entries, or as soon as `is_needed` holds. A thread that makes it hold must unpark this one.
    pub(super) fn wait_for_more(&mut self, until: Instant, is_needed: impl Fn() -> bool) -> Option<ApplyItems> {
        while let Some(left) = until.checked_duration_since(Instant::now())
            && !is_needed()
        {
            self.send_reply(Ok(()));
            match self.queue.try_recv() {
                Ok(ApplyJob { items, reply }) => {
                    // The supervisor sees one unfinished job until the commit.
                    self.progress.count_completed(1);
                    self.pending_reply = Some(reply);
                    return if items.is_empty() { None } else { Some(items) };
                }
                Err(TryRecvError::Empty) => thread::park_timeout(left),
                Err(TryRecvError::Disconnected) => break,
            }
        }
        None
    }

    /// Ends the current job. Returns whether its sender still waited for the result.
    pub(super) fn finish_job(&mut self, result: io::Result<()>) -> bool {
        self.progress.count_completed(1);
        self.send_reply(result)
    }

    fn send_reply(&mut self, result: io::Result<()>) -> bool {
        self.pending_reply.take().is_some_and(|done| done.send(result).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::{CommittedLeaderId, EntryPayload, LogId};
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    fn sample_items() -> ApplyItems {
        let log_id = LogId::new(CommittedLeaderId { term: 1, node_id: 1 }, 1);
        vec![(Entry { log_id, payload: EntryPayload::Blank }, None)]
    }

    #[tokio::test]
    async fn a_transaction_takes_further_entries_until_its_commit_is_needed() {
        static IS_COMMIT_NEEDED: AtomicBool = AtomicBool::new(false);
        let (committed, mut commits) = tokio::sync::mpsc::unbounded_channel();
        let sender = JobSender::start(ProgressCounters::new("apply"), move |mut jobs| {
            let until = Instant::now() + Duration::from_secs(3600);
            while let Some(mut run) = jobs.next() {
                while let Some(more) = jobs.wait_for_more(until, || IS_COMMIT_NEEDED.load(Ordering::SeqCst)) {
                    run.extend(more);
                }
                committed.send(run.len()).unwrap();
                jobs.finish_job(Ok(()));
            }
        });
        let sender = sender.unwrap();
        for _ in 0..3 {
            sender.apply(sample_items()).await.unwrap();
        }
        assert!(commits.is_empty());
        sender.until_committed().await.unwrap();
        assert_eq!(commits.try_recv(), Ok(3));

        sender.apply(sample_items()).await.unwrap();
        IS_COMMIT_NEEDED.store(true, Ordering::SeqCst);
        sender.thread().unpark();
        assert_eq!(commits.recv().await, Some(1));
    }
}

//! Tasks that wait until the state has reached an index, in order: publishing wakes exactly those whose index it reaches.

use konsul_api::sync::lock;
use konsul_state::Index;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::Thread;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// How long a read waits for the commit of a write that was answered. Only a full or frozen disk takes longer.
const COMMIT_WAIT_MAX: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct IndexWaiters {
    applied_index: AtomicU64,
    /// The last index whose callers were answered before the state was committed.
    acked_index: AtomicU64,
    /// The lowest index that a task waits for; `u64::MAX` without any task.
    lowest_awaited_index: AtomicU64,
    queue: Mutex<Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    next_ticket: u64,
    /// The thread that may delay a commit until a task waits for it.
    apply_thread: Option<Thread>,
    by_index: BTreeMap<(u64, u64), oneshot::Sender<()>>,
}

/// Takes its task out of the queue when the waiting future is dropped.
struct QueueEntry<'p> {
    waiters: &'p IndexWaiters,
    index_and_ticket: (u64, u64),
}

impl Default for IndexWaiters {
    fn default() -> IndexWaiters {
        IndexWaiters {
            applied_index: AtomicU64::new(0),
            acked_index: AtomicU64::new(0),
            lowest_awaited_index: AtomicU64::new(u64::MAX),
            queue: Mutex::default(),
        }
    }
}

impl IndexWaiters {
    pub(super) fn applied_index(&self) -> Index {
        Index::new(self.applied_index.load(Ordering::SeqCst))
    }

    pub(super) async fn wait_for(&self, index: Index) {
        if self.applied_index() >= index {
            return;
        }
        let Some((_place, reached)) = self.enqueue(index.get()) else {
            return;
        };
        // The sender is never dropped without sending, because the queue lives as long as `self`.
        reached.await.unwrap_or(());
        debug_assert!(self.applied_index() >= index, "a task is woken only when the state has reached its index");
    }

    pub(super) fn set_apply_thread(&self, thread: Thread) {
        lock(&self.queue).apply_thread = Some(thread);
    }

    pub(super) fn is_awaited(&self, index: Index) -> bool {
        self.lowest_awaited_index.load(Ordering::SeqCst) <= index.get()
    }

    pub(super) fn mark_acked_before_commit(&self, index: Index) {
        self.acked_index.store(index.get(), Ordering::SeqCst);
    }

    pub(super) async fn until_acked_writes_visible(&self) {
        let answered = Index::new(self.acked_index.load(Ordering::SeqCst));
        if self.applied_index() < answered && timeout(COMMIT_WAIT_MAX, self.wait_for(answered)).await.is_err() {
            // The next reads do not wait for this disk.
            self.acked_index.store(0, Ordering::SeqCst);
        }
    }

    pub(super) fn advance(&self, applied: Index) {
        self.applied_index.fetch_max(applied.get(), Ordering::SeqCst);
        // Pairs with `enqueue`, which lowers `lowest_awaited_index` and then reads `applied_index`; here `applied_index` moves, then
        // `lowest_awaited_index` is read.
        if self.lowest_awaited_index.load(Ordering::SeqCst) > applied.get() {
            return;
        }
        let mut queue = lock(&self.queue);
        while let Some(first) = queue.by_index.first_entry() {
            if first.key().0 > applied.get() {
                break;
            }
            // An error means that the waiting future was dropped meanwhile.
            first.remove().send(()).unwrap_or(());
        }
        self.update_lowest_awaited(&queue);
    }

    /// Queues a waiter for this index. Returns its entry, which leaves the queue when it is dropped, and the receiver of the wake-up.
    /// Returns `None` if the state has already reached the index.
    fn enqueue(&self, index: u64) -> Option<(QueueEntry<'_>, oneshot::Receiver<()>)> {
        let (sender, receiver) = oneshot::channel();
        let mut queue = lock(&self.queue);
        let index_and_ticket = (index, queue.next_ticket);
        queue.next_ticket += 1;
        queue.by_index.insert(index_and_ticket, sender);
        let is_new_lowest = index < self.lowest_awaited_index.load(Ordering::SeqCst);
        self.update_lowest_awaited(&queue);
        // The apply thread may be delaying the commit of an acknowledged index, so it is woken. For a later index, it reads
        // `lowest_awaited_index` itself after it has applied the entries.
        if is_new_lowest
            && index <= self.acked_index.load(Ordering::SeqCst)
            && let Some(thread) = &queue.apply_thread
        {
            thread.unpark();
        }
        let is_reached = self.applied_index.load(Ordering::SeqCst) >= index;
        drop(queue);
        let place = QueueEntry { waiters: self, index_and_ticket };
        (!is_reached).then_some((place, receiver))
    }

    fn update_lowest_awaited(&self, queue: &Queue) {
        let lowest = queue.by_index.first_key_value().map_or(u64::MAX, |(at, _)| at.0);
        self.lowest_awaited_index.store(lowest, Ordering::SeqCst);
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        lock(&self.queue).by_index.is_empty() && self.lowest_awaited_index.load(Ordering::SeqCst) == u64::MAX
    }
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        let mut queue = lock(&self.waiters.queue);
        if queue.by_index.remove(&self.index_and_ticket).is_some() {
            self.waiters.update_lowest_awaited(&queue);
        }
    }
}

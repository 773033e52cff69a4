//! Wakes tasks that wait for a change.  Knows nothing about: HTTP, Raft, the meaning of a key.
//!
//! Waiting is level-triggered: a caller registers, looks, sleeps, and looks again. A wake-up says "look", never "what".
//!
//! One thread publishes, and its work must not grow with the number of waiting tasks. Without any of them it loads two atomic
//! numbers. Otherwise it looks up each changed key in a hash table, once as a key and once for each *length* of a registered
//! prefix, however many prefixes there are. The keys of a large deleted tree are not looked up: every registered topic is
//! compared with the prefix of the tree.
//!
//! The number of topics is not limited here: each belongs to a query, and `http` limits those (`http.watches_max`).

mod positions;
mod topics;

#[cfg(test)]
mod tests;

use futures_util::future::select_all;
use konsul_state::{Changes, Index, WatchKind};
use positions::Positions;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering, fence};
use std::thread::Thread;
use tokio::sync::Notify;
use tokio::sync::watch::{Receiver, Sender};
use topics::Topics;

/// The topic of a query: one name of a kind, or every name with a prefix. Names of things other than keys are in lower case.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Topic {
    table: WatchKind,
    name: Name,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Name {
    Key(Box<[u8]>),
    Prefix(Box<[u8]>),
}

impl Topic {
    /// One key.
    pub fn key(table: WatchKind, key: &[u8]) -> Topic {
        Topic { table, name: Name::Key(key.into()) }
    }

    /// Every key with this prefix.
    pub fn prefix(table: WatchKind, prefix: &[u8]) -> Topic {
        Topic { table, name: Name::Prefix(prefix.into()) }
    }
}

/// Everything that tasks of this node wait for. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Watches {
    shared: Arc<Shared>,
}

/// A registration for some topics, until it is dropped.
#[derive(Debug)]
pub struct Watch {
    shared: Arc<Shared>,
    topics: Vec<(Topic, Arc<Subscribers>)>,
    /// The sum of the versions of all topics: it is greater after a change of any of them.
    seen: u64,
}

/// When any of the topics of a watch changed last, while it or another one for the same topics exists. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LastChange {
    topics: Arc<[Arc<Subscribers>]>,
}

#[derive(Debug)]
struct Shared {
    /// How many watches there are.
    waiting: AtomicUsize,
    /// By number of [`WatchKind`].
    topics: [Topics; WatchKind::COUNT],
    positions: Positions,
    /// The index published with the last change of the records about the cluster itself.
    cluster: Sender<Index>,
}

/// The watches for one topic.
#[derive(Debug, Default)]
struct Subscribers {
    /// Counts changes, so that one between registration and the first `changed` is not lost.
    version: AtomicU64,
    /// The index published with the last change.
    changed_at: AtomicU64,
    /// Guarded by the lock of the map that holds the topic.
    registrations: AtomicUsize,
    notify: Notify,
}

impl Default for Watches {
    fn default() -> Watches {
        Watches::new()
    }
}

impl Watches {
    /// Without any watch.
    pub fn new() -> Watches {
        let shared = Shared {
            waiting: AtomicUsize::new(0),
            topics: Default::default(),
            positions: Positions::default(),
            cluster: Sender::new(Index::ZERO),
        };
        Watches { shared: Arc::new(shared) }
    }

    /// After a commit: the state is now at `applied`, and this changed. Called by the one thread that applies.
    pub fn publish(&self, applied: Index, changes: &Changes) {
        // The fence pairs with the one in `subscribe`: either this thread sees the registration, or its owner sees the commit.
        fence(Ordering::SeqCst);
        if self.shared.waiting.load(Ordering::SeqCst) > 0 && !changes.is_empty() {
            self.shared.wake(applied, changes);
        }
        if changes.cluster || changes.all {
            self.shared.cluster.send_replace(applied);
        }
        // After the topics: a task that sees `applied` sees every topic that changed up to it.
        self.shared.positions.advance(applied);
    }

    /// Wakes every watch, although nothing changed but the permission to read.
    pub fn wake_all(&self) {
        self.shared.wake(self.applied(), &Changes { all: true, ..Changes::default() });
    }

    /// The index last published.
    pub fn applied(&self) -> Index {
        self.shared.positions.applied()
    }

    /// Waits until the state is at `index` or beyond.
    pub async fn applied_at_least(&self, index: Index) {
        self.shared.positions.wait_for(index).await;
    }

    /// The callers of the entries up to `index` are answered before the state is committed.
    pub(crate) fn mark_acked(&self, index: Index) {
        self.shared.positions.mark_acked(index);
    }

    /// Names the thread that commits the state. It is unparked when a task begins to wait for an index.
    pub(crate) fn set_committer(&self, thread: Thread) {
        self.shared.positions.set_committer(thread);
    }

    /// Returns whether a task waits for this index, or for an earlier one.
    pub(crate) fn is_awaited(&self, index: Index) -> bool {
        self.shared.positions.is_awaited(index)
    }

    /// Waits until the state has every write that this node answered.
    pub async fn until_acked_applied(&self) {
        self.shared.positions.until_acked_applied().await;
    }

    /// Registers for these topics; look at the state after this, never before.
    pub fn subscribe(&self, topics: Vec<Topic>) -> Watch {
        self.shared.waiting.fetch_add(1, Ordering::SeqCst);
        let register = |topic: Topic| {
            let subscribers = self.shared.of(topic.table).register(&topic.name);
            (topic, subscribers)
        };
        let topics = topics.into_iter().map(register).collect();
        let mut watch = Watch { shared: self.shared.clone(), topics, seen: 0 };
        watch.seen = watch.version();
        fence(Ordering::SeqCst);
        watch
    }

    /// Changes whenever a join token, one of the cluster's own records or the mark of a node may have. Register, then
    /// look at the state, then wait.
    pub fn subscribe_cluster(&self) -> Receiver<Index> {
        self.shared.cluster.subscribe()
    }

    /// How many watches there are now.
    pub fn waiting(&self) -> usize {
        self.shared.waiting.load(Ordering::SeqCst)
    }
}

impl Watch {
    /// Waits until a topic may have changed since the registration or since the last call returned.
    pub async fn changed(&mut self) {
        loop {
            let notified = self.topics.iter().map(|(_, subscribers)| Box::pin(subscribers.notify.notified()));
            let mut notified: Vec<_> = notified.collect();
            // In the lists before the look at the versions: a change after the look finds this watch there.
            for notified in &mut notified {
                notified.as_mut().enable();
            }
            let version = self.version();
            if version != self.seen {
                drop(notified);
                self.seen = version;
                return;
            }
            if notified.is_empty() {
                // Without a topic nothing ever changes.
                std::future::pending::<()>().await;
            }
            select_all(notified).await;
        }
    }

    /// When a topic changed last.
    pub fn last_change(&self) -> LastChange {
        LastChange { topics: self.topics.iter().map(|(_, subscribers)| subscribers.clone()).collect() }
    }

    fn version(&self) -> u64 {
        self.topics.iter().map(|(_, subscribers)| subscribers.version.load(Ordering::SeqCst)).sum()
    }
}

impl LastChange {
    /// The index published with the last change since the topics have had a watch; zero if there was none. What was read at
    /// this index or later, after a registration that still exists, is what the state holds.
    pub fn at(&self) -> Index {
        let changed_at = self.topics.iter().map(|subscribers| subscribers.changed_at.load(Ordering::SeqCst));
        Index::new(changed_at.max().unwrap_or(0))
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        for (topic, subscribers) in &self.topics {
            self.shared.of(topic.table).unregister(&topic.name, subscribers);
        }
        self.shared.waiting.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Shared {
    fn of(&self, table: WatchKind) -> &Topics {
        &self.topics[table.number()]
    }

    /// Topics are collected under the locks and woken outside of them, because waking takes longer.
    fn wake(&self, applied: Index, changes: &Changes) {
        let mut touched = Vec::new();
        if changes.all {
            self.topics.iter().for_each(|topics| topics.collect_all(&mut touched));
        } else {
            self.of(WatchKind::Kv).collect(&changes.keys, &changes.trees, &mut touched);
            for (table, name) in &changes.rows {
                self.of(*table).collect(std::slice::from_ref(name), &[], &mut touched);
            }
        }
        for subscribers in touched {
            subscribers.changed_at.store(applied.get(), Ordering::SeqCst);
            subscribers.version.fetch_add(1, Ordering::SeqCst);
            subscribers.notify.notify_waiters();
        }
    }
}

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

mod index_waiters;
mod topics;

#[cfg(test)]
mod tests;

use futures_util::future::select_all;
use index_waiters::IndexWaiters;
use konsul_state::{Changes, Index, WatchKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering, fence};
use std::thread::Thread;
use tokio::sync::Notify;
use tokio::sync::watch::{Receiver, Sender};
use topics::Topics;

/// The topic of a query: one name of a kind, or every name with a prefix. Names of things other than keys are in lower case.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Topic {
    kind: WatchKind,
    name: TopicName,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum TopicName {
    Key(Box<[u8]>),
    Prefix(Box<[u8]>),
}

impl Topic {
    /// One key.
    pub fn key(kind: WatchKind, key: &[u8]) -> Topic {
        Topic { kind, name: TopicName::Key(key.into()) }
    }

    /// Every key with this prefix.
    pub fn prefix(kind: WatchKind, prefix: &[u8]) -> Topic {
        Topic { kind, name: TopicName::Prefix(prefix.into()) }
    }
}

/// Everything that tasks of this node wait for. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Watches {
    registry: Arc<WatchRegistry>,
}

/// A registration for some topics, until it is dropped.
#[derive(Debug)]
pub struct Watch {
    registry: Arc<WatchRegistry>,
    topics: Vec<(Topic, Arc<Subscribers>)>,
    /// The sum of the versions of all topics: it is greater after a change of any of them.
    seen_version_sum: u64,
}

/// When any of the topics of a watch changed last, while it or another one for the same topics exists. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LastChangeTracker {
    topics: Arc<[Arc<Subscribers>]>,
}

#[derive(Debug)]
struct WatchRegistry {
    /// How many watches there are.
    watch_count: AtomicUsize,
    /// By number of [`WatchKind`].
    topics_by_kind: [Topics; WatchKind::COUNT],
    index_waiters: IndexWaiters,
    /// The index published with the last change of the records about the cluster itself.
    cluster_changes: Sender<Index>,
}

/// The watches for one topic.
#[derive(Debug, Default)]
struct Subscribers {
    /// Counts changes, so that one between registration and the first `changed` is not lost.
    version: AtomicU64,
    /// The index published with the last change.
    last_change_index: AtomicU64,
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
        let shared = WatchRegistry {
            watch_count: AtomicUsize::new(0),
            topics_by_kind: Default::default(),
            index_waiters: IndexWaiters::default(),
            cluster_changes: Sender::new(Index::ZERO),
        };
        Watches { registry: Arc::new(shared) }
    }

    /// After a commit: the state is now at `applied`, and this changed. Called by the one thread that applies.
    pub fn publish(&self, applied: Index, changes: &Changes) {
        // The fence pairs with the one in `subscribe`: either this thread sees the registration, or its owner sees the commit.
        fence(Ordering::SeqCst);
        if self.registry.watch_count.load(Ordering::SeqCst) > 0 && !changes.is_empty() {
            self.registry.wake(applied, changes);
        }
        if changes.affects_cluster_metadata || changes.affects_everything {
            self.registry.cluster_changes.send_replace(applied);
        }
        // After the topics: a task that sees `applied` sees every topic that changed up to it.
        self.registry.index_waiters.advance(applied);
    }

    /// Wakes every watch, although nothing changed but the permission to read.
    pub fn wake_all(&self) {
        self.registry.wake(self.applied_index(), &Changes { affects_everything: true, ..Changes::default() });
    }

    /// The index last published.
    pub fn applied_index(&self) -> Index {
        self.registry.index_waiters.applied_index()
    }

    /// Waits until the state is at `index` or beyond.
    pub async fn until_applied(&self, index: Index) {
        self.registry.index_waiters.wait_for(index).await;
    }

    /// The callers of the entries up to `index` are answered before the state is committed.
    pub(crate) fn mark_acked_before_commit(&self, index: Index) {
        self.registry.index_waiters.mark_acked_before_commit(index);
    }

    /// Names the thread that commits the state. It is unparked when a task begins to wait for an index.
    pub(crate) fn set_apply_thread(&self, thread: Thread) {
        self.registry.index_waiters.set_apply_thread(thread);
    }

    /// Returns whether a task waits for this index, or for an earlier one.
    pub(crate) fn is_awaited(&self, index: Index) -> bool {
        self.registry.index_waiters.is_awaited(index)
    }

    /// Waits until the state has every write that this node answered.
    pub async fn until_acked_writes_visible(&self) {
        self.registry.index_waiters.until_acked_writes_visible().await;
    }

    /// Registers for these topics; look at the state after this, never before.
    pub fn subscribe(&self, topics: Vec<Topic>) -> Watch {
        self.registry.watch_count.fetch_add(1, Ordering::SeqCst);
        let register = |topic: Topic| {
            let subscribers = self.registry.topics_of(topic.kind).register(&topic.name);
            (topic, subscribers)
        };
        let topics = topics.into_iter().map(register).collect();
        let mut watch = Watch { registry: self.registry.clone(), topics, seen_version_sum: 0 };
        watch.seen_version_sum = watch.version_sum();
        fence(Ordering::SeqCst);
        watch
    }

    /// Changes whenever a join token, one of the cluster's own records or the mark of a node may have. Register, then
    /// look at the state, then wait.
    pub fn subscribe_cluster(&self) -> Receiver<Index> {
        self.registry.cluster_changes.subscribe()
    }

    /// How many watches there are now.
    pub fn watch_count(&self) -> usize {
        self.registry.watch_count.load(Ordering::SeqCst)
    }
}

impl Watch {
    /// Waits until a topic may have changed since the registration or since the last call returned.
    pub async fn changed(&mut self) {
        loop {
            let notified = self.topics.iter().map(|(_, subscribers)| Box::pin(subscribers.notify.notified()));
            let mut notified: Vec<_> = notified.collect();
            // The notifications are enabled before the versions are read, so that a change after that read wakes this watch.
            for notification in &mut notified {
                notification.as_mut().enable();
            }
            let version = self.version_sum();
            if version != self.seen_version_sum {
                drop(notified);
                self.seen_version_sum = version;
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
    pub fn last_change(&self) -> LastChangeTracker {
        LastChangeTracker { topics: self.topics.iter().map(|(_, subscribers)| subscribers.clone()).collect() }
    }

    fn version_sum(&self) -> u64 {
        self.topics.iter().map(|(_, subscribers)| subscribers.version.load(Ordering::SeqCst)).sum()
    }
}

impl LastChangeTracker {
    /// The index published with the last change since the topics have had a watch; zero if there was none. What was read at
    /// this index or later, after a registration that still exists, is what the state holds.
    pub fn index(&self) -> Index {
        let changed_at = self.topics.iter().map(|subscribers| subscribers.last_change_index.load(Ordering::SeqCst));
        Index::new(changed_at.max().unwrap_or(0))
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        for (topic, subscribers) in &self.topics {
            self.registry.topics_of(topic.kind).unregister(&topic.name, subscribers);
        }
        self.registry.watch_count.fetch_sub(1, Ordering::SeqCst);
    }
}

impl WatchRegistry {
    fn topics_of(&self, table: WatchKind) -> &Topics {
        &self.topics_by_kind[table.ordinal()]
    }

    /// Topics are collected under the locks and woken outside of them, because waking takes longer.
    fn wake(&self, applied: Index, changes: &Changes) {
        let mut touched = Vec::new();
        if changes.affects_everything {
            self.topics_by_kind.iter().for_each(|topics| topics.collect_all(&mut touched));
        } else {
            self.topics_of(WatchKind::Kv).collect_affected(&changes.keys, &changes.deleted_prefixes, &mut touched);
            for (table, name) in &changes.rows {
                self.topics_of(*table).collect_affected(std::slice::from_ref(name), &[], &mut touched);
            }
        }
        for subscribers in touched {
            subscribers.last_change_index.store(applied.get(), Ordering::SeqCst);
            subscribers.version.fetch_add(1, Ordering::SeqCst);
            subscribers.notify.notify_waiters();
        }
    }
}

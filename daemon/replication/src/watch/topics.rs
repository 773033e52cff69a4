//! The topics of one table that have a watch, found by the keys that changed.

use super::{Subscribers, TopicName};
use konsul_api::sync::lock;
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

/// Power of two, so that a mask picks the shard. With several shards, registrations seldom block the thread that publishes.
const KEY_SHARDS: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Topics {
    hasher: RandomState,
    key_shards: [Mutex<SubscribersByName>; KEY_SHARDS],
    prefixes: Mutex<Prefixes>,
    /// Number of registered prefixes; read without the lock to skip the search when it is zero.
    prefix_count: AtomicUsize,
}

type SubscribersByName = HashMap<Box<[u8]>, Arc<Subscribers>>;

#[derive(Debug, Default)]
struct Prefixes {
    by_name: SubscribersByName,
    /// Length of a registered prefix → how many have it.
    count_by_length: BTreeMap<usize, usize>,
}

impl Topics {
    fn key_shard(&self, key: &[u8]) -> &Mutex<SubscribersByName> {
        let mask = u64::try_from(KEY_SHARDS - 1).expect("a small number");
        let shard = usize::try_from(self.hasher.hash_one(key) & mask).expect("masked to a small number");
        &self.key_shards[shard]
    }

    pub(super) fn register(&self, name: &TopicName) -> Arc<Subscribers> {
        match name {
            TopicName::Key(key) => add_registration(&mut lock(self.key_shard(key)), key).0,
            TopicName::Prefix(prefix) => {
                let mut prefixes = lock(&self.prefixes);
                let (subscribers, is_new) = add_registration(&mut prefixes.by_name, prefix);
                if is_new {
                    *prefixes.count_by_length.entry(prefix.len()).or_insert(0) += 1;
                    self.prefix_count.fetch_add(1, Ordering::SeqCst);
                }
                subscribers
            }
        }
    }

    pub(super) fn unregister(&self, name: &TopicName, subscribers: &Subscribers) {
        match name {
            TopicName::Key(key) => {
                remove_registration(&mut lock(self.key_shard(key)), key, subscribers);
            }
            TopicName::Prefix(prefix) => {
                let mut prefixes = lock(&self.prefixes);
                let was_last = remove_registration(&mut prefixes.by_name, prefix, subscribers);
                if !was_last {
                    return;
                }
                self.prefix_count.fetch_sub(1, Ordering::SeqCst);
                let same_length =
                    prefixes.count_by_length.get_mut(&prefix.len()).expect("counted when it was registered");
                *same_length -= 1;
                if *same_length == 0 {
                    prefixes.count_by_length.remove(&prefix.len());
                }
            }
        }
    }

    pub(super) fn collect_all(&self, touched: &mut Vec<Arc<Subscribers>>) {
        for shard in &self.key_shards {
            touched.extend(lock(shard).values().cloned());
        }
        touched.extend(lock(&self.prefixes).by_name.values().cloned());
    }

    /// Topics that a change of these keys, or the deletion of these trees, concerns.
    pub(super) fn collect_affected(
        &self,
        keys: &[Box<[u8]>],
        trees: &[Box<[u8]>],
        touched: &mut Vec<Arc<Subscribers>>,
    ) {
        for key in keys {
            touched.extend(lock(self.key_shard(key)).get(key).cloned());
        }
        if self.prefix_count.load(Ordering::SeqCst) > 0 {
            lock(&self.prefixes).collect_matching(keys, touched);
        }
        if !trees.is_empty() {
            self.collect_overlapping(trees, touched);
        }
    }

    /// Adds the topics that the deletion of these trees affects: keys and prefixes inside a tree, and prefixes that contain a tree.
    fn collect_overlapping(&self, trees: &[Box<[u8]>], touched: &mut Vec<Arc<Subscribers>>) {
        let is_inside_tree = |name: &[u8]| trees.iter().any(|tree| name.starts_with(tree));
        let contains_tree = |name: &[u8]| trees.iter().any(|tree| tree.starts_with(name));
        for shard in &self.key_shards {
            touched.extend(lock(shard).iter().filter(|(key, _)| is_inside_tree(key)).map(|(_, found)| found.clone()));
        }
        let prefixes = lock(&self.prefixes);
        let concerned = prefixes.by_name.iter().filter(|(prefix, _)| is_inside_tree(prefix) || contains_tree(prefix));
        touched.extend(concerned.map(|(_, found)| found.clone()));
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        let prefixes = lock(&self.prefixes);
        self.key_shards.iter().all(|shard| lock(shard).is_empty())
            && prefixes.by_name.is_empty()
            && prefixes.count_by_length.is_empty()
            && self.prefix_count.load(Ordering::SeqCst) == 0
    }
}

impl Prefixes {
    fn collect_matching(&self, keys: &[Box<[u8]>], touched: &mut Vec<Arc<Subscribers>>) {
        for key in keys {
            for &length in self.count_by_length.keys().take_while(|length| **length <= key.len()) {
                touched.extend(self.by_name.get(&key[..length]).cloned());
            }
        }
    }
}

/// The topic of this name with one more registration, and whether it is new.
fn add_registration(by_name: &mut SubscribersByName, name: &[u8]) -> (Arc<Subscribers>, bool) {
    if let Some(subscribers) = by_name.get(name) {
        subscribers.registrations.fetch_add(1, Ordering::Relaxed);
        return (subscribers.clone(), false);
    }
    let subscribers = Arc::new(Subscribers { registrations: AtomicUsize::new(1), ..Subscribers::default() });
    by_name.insert(name.into(), subscribers.clone());
    (subscribers, true)
}

/// Takes one registration away, and returns whether it was the last one, with which the topic goes.
fn remove_registration(by_name: &mut SubscribersByName, name: &[u8], subscribers: &Subscribers) -> bool {
    debug_assert!(
        by_name.get(name).is_some_and(|listed| std::ptr::eq(&**listed, subscribers)),
        "a topic stays listed as long as it has a watch"
    );
    let is_last = subscribers.registrations.fetch_sub(1, Ordering::Relaxed) == 1;
    if is_last {
        by_name.remove(name);
    }
    is_last
}

//! Which watch a change wakes, and that none misses one.

use super::*;
use futures_util::FutureExt as _;

fn key(name: &str) -> Vec<Topic> {
    vec![Topic::key(WatchKind::Kv, name.as_bytes())]
}

fn prefix(name: &str) -> Vec<Topic> {
    vec![Topic::prefix(WatchKind::Kv, name.as_bytes())]
}

fn changed(keys: &[&str]) -> Changes {
    Changes { keys: keys.iter().map(|k| k.as_bytes().into()).collect(), ..Changes::default() }
}

/// Whether a look at the watch, now, says "changed".
fn fired(watch: &mut Watch) -> bool {
    watch.changed().now_or_never().is_some()
}

#[test]
fn a_change_between_registration_and_the_first_wait_is_not_lost() {
    let watches = Watches::new();
    let mut watch = watches.subscribe(key("a"));
    assert!(!fired(&mut watch));
    watches.publish(Index::new(5), &changed(&["a"]));
    assert!(fired(&mut watch));
    assert!(!fired(&mut watch), "one change wakes once");
    assert_eq!(watch.last_change().index(), Index::new(5));
}

#[tokio::test]
async fn a_sleeping_waiter_is_woken() {
    let watches = Watches::new();
    let mut watch = watches.subscribe(key("a"));
    let task = tokio::spawn(async move {
        watch.changed().await;
        watch.last_change().index()
    });
    tokio::task::yield_now().await;
    watches.publish(Index::new(1), &changed(&["b"]));
    watches.publish(Index::new(2), &changed(&["c", "a"]));
    assert_eq!(task.await.unwrap(), Index::new(2));
}

#[test]
fn a_key_wakes_only_its_own_waiters() {
    let watches = Watches::new();
    let mut a = watches.subscribe(key("a"));
    let mut ab = watches.subscribe(key("ab"));
    watches.publish(Index::new(1), &changed(&["ab", "b"]));
    assert!(!fired(&mut a));
    assert!(fired(&mut ab));
}

#[test]
fn prefixes_are_matched_bytewise() {
    let watches = Watches::new();
    let table = [
        ("", true),
        ("a", true),
        ("a/", true),
        ("a/b", true),
        ("a/bc", true),
        ("a/bcd", false),
        ("b", false),
        ("a/c", false),
    ];
    let mut registered: Vec<_> = table.iter().map(|(p, hit)| (watches.subscribe(prefix(p)), *p, *hit)).collect();
    watches.publish(Index::new(1), &changed(&["a/bc"]));
    for (watch, name, hit) in &mut registered {
        assert_eq!(fired(watch), *hit, "prefix {name:?}");
    }
}

#[test]
fn deleting_a_prefix_wakes_every_watch_that_overlaps_it() {
    let watches = Watches::new();
    let table = [
        (key("a/b"), true),
        (key("a/"), true),
        (key("a"), false),
        (key("b"), false),
        (prefix(""), true),
        (prefix("a"), true),
        (prefix("a/"), true),
        (prefix("a/b/"), true),
        (prefix("b"), false),
    ];
    let mut registered: Vec<_> = table.map(|(target, hit)| (watches.subscribe(target.clone()), target, hit)).into();
    watches.publish(Index::new(1), &Changes { deleted_prefixes: vec![(*b"a/").into()], ..Changes::default() });
    for (watch, target, hit) in &mut registered {
        assert_eq!(fired(watch), *hit, "{target:?}");
    }
}

#[tokio::test]
async fn a_watch_for_several_topics_is_woken_by_each_of_them() {
    let watches = Watches::new();
    let mut watch = watches.subscribe([key("a"), prefix("x/"), key("b")].concat());
    for (index, changes) in [(1, ["x/1"]), (2, ["b"]), (3, ["a"])] {
        let publisher = watches.clone();
        assert!(!fired(&mut watch));
        let (at, ()) = tokio::join!(
            async {
                watch.changed().await;
                watch.last_change().index()
            },
            async { publisher.publish(Index::new(index), &changed(&changes)) }
        );
        assert_eq!(at, Index::new(index));
    }
    watches.publish(Index::new(4), &changed(&["c", "x"]));
    assert!(!fired(&mut watch));
    drop(watch);
    assert!(watches.registry.topics_of(WatchKind::Kv).is_empty());
}

#[test]
fn a_restore_wakes_every_watch() {
    let watches = Watches::new();
    let mut one = watches.subscribe(key("a"));
    let mut two = watches.subscribe(prefix("x/"));
    watches.publish(Index::new(1), &Changes { affects_everything: true, ..Changes::default() });
    assert!(fired(&mut one) && fired(&mut two));
}

#[test]
fn a_watch_of_the_cluster_is_woken_by_its_changes_only() {
    let watches = Watches::new();
    let mut cluster = watches.subscribe_cluster();
    let mut key = watches.subscribe(key("a"));
    watches.publish(Index::new(1), &changed(&["a"]));
    assert!(!cluster.has_changed().unwrap() && fired(&mut key));
    watches.publish(Index::new(2), &Changes { affects_cluster_metadata: true, ..Changes::default() });
    assert!(!fired(&mut key) && cluster.has_changed().unwrap());
    assert_eq!(*cluster.borrow_and_update(), Index::new(2));
    watches.publish(Index::new(3), &Changes { affects_everything: true, ..Changes::default() });
    assert!(cluster.has_changed().unwrap());
}

#[test]
fn a_dropped_watch_is_unregistered() {
    let watches = Watches::new();
    let one = watches.subscribe(prefix("x/"));
    let mut two = watches.subscribe(prefix("x/"));
    let three = watches.subscribe(key("k"));
    assert_eq!(watches.watch_count(), 3);
    drop(one);
    watches.publish(Index::new(1), &changed(&["x/1"]));
    assert!(fired(&mut two), "the other registration stays");
    drop((two, three));
    assert_eq!(watches.watch_count(), 0);
    assert!(watches.registry.topics_of(WatchKind::Kv).is_empty());
}

#[test]
fn an_index_wakes_the_tasks_that_wait_for_it_and_no_others() {
    let watches = Watches::new();
    let mut five = Box::pin(watches.until_applied(Index::new(5)));
    let mut seven = Box::pin(watches.until_applied(Index::new(7)));
    assert!((&mut five).now_or_never().is_none() && (&mut seven).now_or_never().is_none());
    watches.publish(Index::new(6), &Changes::default());
    assert_eq!(watches.applied_index(), Index::new(6));
    assert!((&mut five).now_or_never().is_some());
    assert!((&mut seven).now_or_never().is_none());
    drop(seven);
    assert!(watches.registry.index_waiters.is_empty(), "a dropped future leaves the queue");
    assert!(watches.until_applied(Index::new(6)).now_or_never().is_some());
}

#[test]
fn no_wake_up_is_lost_between_threads() {
    let watches = Watches::new();
    let publisher = watches.clone();
    // A change is in the state before it is published.
    let state = Arc::new(AtomicU64::new(0));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).build().unwrap();
    let waiters: Vec<_> = (0..8)
        .map(|n| {
            let (watches, state) = (watches.clone(), Arc::clone(&state));
            runtime.spawn(async move {
                for round in 1..=500u64 {
                    let target = if n % 2 == 0 { key("k") } else { prefix("") };
                    let mut watch = watches.subscribe(target);
                    // Look; sleep only if the state is not there yet. A lost wake-up hangs the test.
                    while state.load(Ordering::SeqCst) < round {
                        watch.changed().await;
                        watches.until_applied(watch.last_change().index()).await;
                    }
                }
            })
        })
        .collect();
    for index in 1..=500 {
        state.store(index, Ordering::SeqCst);
        publisher.publish(Index::new(index), &changed(&["k"]));
        std::thread::yield_now();
    }
    runtime.block_on(async {
        for waiter in waiters {
            waiter.await.unwrap();
        }
    });
    assert_eq!(watches.watch_count(), 0);
}

#[tokio::test]
async fn a_read_waits_until_acknowledged_writes_are_applied_or_a_timeout_passes() {
    let watches = Watches::new();
    watches.mark_acked_before_commit(Index::new(5));
    let mut read = Box::pin(watches.until_acked_writes_visible());
    assert!(read.as_mut().now_or_never().is_none());
    watches.publish(Index::new(5), &Changes::default());
    assert!(read.now_or_never().is_some());

    watches.mark_acked_before_commit(Index::new(6));
    watches.until_acked_writes_visible().await;
    assert!(watches.until_acked_writes_visible().now_or_never().is_some());
}

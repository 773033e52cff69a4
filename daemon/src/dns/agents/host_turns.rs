//! Lets the forwarded queries of agents take turns by host, so that a flood from one host delays mainly its own queries.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::{Rc, Weak};
use tokio::sync::Mutex;
use tokio::task::yield_now;

/// A queue for each host that has queries waiting.
#[derive(Default)]
pub(super) struct HostTurns(RefCell<HashMap<String, Weak<Mutex<()>>>>);

impl HostTurns {
    /// Does this work after the earlier work of the same host. Other hosts get one turn each in between.
    pub(super) async fn run<T>(&self, host: &str, work: impl FnOnce() -> T) -> T {
        let queue = self.queue_of(host);
        let _turn = queue.lock().await;
        // The thread receives new queries meanwhile, and the further ones of this host wait for the lock.
        yield_now().await;
        work()
    }

    /// Returns the queue of a host, and creates it if none is in use. Creating one also forgets the unused queues of all hosts.
    fn queue_of(&self, host: &str) -> Rc<Mutex<()>> {
        let mut queues = self.0.borrow_mut();
        if let Some(queue) = queues.get(host).and_then(Weak::upgrade) {
            return queue;
        }
        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = Rc::default();
        queues.insert(host.to_owned(), Rc::downgrade(&queue));
        queue
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::task::{JoinSet, LocalSet};

    #[tokio::test]
    async fn a_query_does_not_wait_for_the_backlog_of_another_host() {
        let turns = Rc::new(HostTurns::default());
        let tasks = LocalSet::new();
        let mut queries = JoinSet::new();
        for host in std::iter::repeat_n("flooding", 200).chain(["other"]) {
            let turns = Rc::clone(&turns);
            queries.spawn_local_on(async move { turns.run(host, || host).await }, &tasks);
        }
        let answered = tasks.run_until(queries.join_all()).await;
        let position = answered.iter().position(|host| *host == "other").unwrap();
        assert!(position < 10, "{position} queries of the flood came first");
    }
}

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

    fn queue_of(&self, host: &str) -> Rc<Mutex<()>> {
        let mut queues = self.0.borrow_mut();
        queues.get(host).and_then(Weak::upgrade).unwrap_or_else(|| {
            queues.retain(|_, queue| queue.strong_count() > 0);
            let queue = Rc::default();
            queues.insert(host.to_owned(), Rc::downgrade(&queue));
            queue
        })
    }
}

//! Equal queries that wait for a server at the same time share one request. Otherwise each of them would open a connection.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::{Rc, Weak};
use tokio::sync::OnceCell;

/// The length of the id with which a query and its reply begin.
const MESSAGE_ID_BYTES: usize = 2;

/// The reply of a server; `None`: no server has replied in time.
type SharedReplyCell = OnceCell<Option<Vec<u8>>>;

#[derive(Debug, PartialEq, Eq, Hash)]
struct CoalescingKey {
    /// The query without its id.
    query_without_id: Vec<u8>,
    is_tcp: bool,
    acl_version: u64,
}

/// The requests for which clients wait.
#[derive(Debug, Default)]
pub(in crate::dns) struct QueryCoalescer(RefCell<HashMap<CoalescingKey, Weak<SharedReplyCell>>>);

impl QueryCoalescer {
    /// Returns the reply to an equal query that already waits, or else that of `forward`. `acl_version` names the permissions on which the
    /// reply depends.
    pub(in crate::dns) async fn reply(
        &self,
        query: &[u8],
        is_tcp: bool,
        acl_version: u64,
        forward: impl Future<Output = Option<Vec<u8>>>,
    ) -> Option<Vec<u8>> {
        let (id, query) = query.split_at_checked(MESSAGE_ID_BYTES)?;
        let shared = self.join_or_create_cell(CoalescingKey { query_without_id: query.to_vec(), is_tcp, acl_version });
        let mut reply = shared.get_or_init(|| forward).await.clone()?;
        reply.get_mut(..MESSAGE_ID_BYTES)?.copy_from_slice(id);
        Some(reply)
    }

    /// Returns the cell of an equal query that still waits for its reply, or a new cell. Creating one also forgets the unused cells.
    fn join_or_create_cell(&self, key: CoalescingKey) -> Rc<SharedReplyCell> {
        let mut waiting = self.0.borrow_mut();
        if let Some(shared) = waiting.get(&key).and_then(Weak::upgrade).filter(|shared| !shared.initialized()) {
            return shared;
        }
        waiting.retain(|_, shared| shared.strong_count() > 0);
        let shared = Rc::default();
        waiting.insert(key, Rc::downgrade(&shared));
        shared
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use tokio::task::yield_now;

    #[tokio::test]
    async fn only_equal_queries_at_the_same_time_share_a_reply() {
        let replies = QueryCoalescer::default();
        let sent = Cell::new(b'0');
        let ask = async |query: &[u8], is_tcp, acl_version| {
            let forward = async {
                sent.set(sent.get() + 1);
                let reply = [query, &[sent.get()]].concat();
                yield_now().await;
                Some(reply)
            };
            String::from_utf8(replies.reply(query, is_tcp, acl_version, forward).await.unwrap()).unwrap()
        };
        let at_once = tokio::join!(
            biased;
            ask(b"aa web ", false, 0),
            ask(b"bb web ", false, 0),
            ask(b"cc WEB ", false, 0),
            ask(b"dd web ", true, 0),
            ask(b"ee web ", false, 1),
        );
        assert_eq!(<[String; 5]>::from(at_once), ["aa web 1", "bb web 1", "cc WEB 2", "dd web 3", "ee web 4"]);
        assert_eq!(ask(b"ff web ", false, 0).await, "ff web 5");
        assert_eq!(replies.0.borrow().len(), 1, "requests that have ended are forgotten");
    }
}

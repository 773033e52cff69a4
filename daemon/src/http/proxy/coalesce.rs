//! Clients with equal blocking queries share the requests to a server.
//!
//! A client only gets a response to a request that was sent after the client asked. Otherwise, a program that has just taken a lock could
//! read the state before it. So the first client gets the response to its own query. The clients that ask in the meantime form a group. As
//! soon as the query is answered, one further request is sent for the group, which does not wait for a change. No client waits for longer
//! than it asked for, because equal queries have the same `wait`, and the first one began earlier.
//!
//! Clients that ask after that begin a new query, which waits again. If they also got a response at once, clients would ask all the time
//! while nothing changes.

use crate::http::proxy::forwarded_read::ReadDigest;
use konsul_api::sync::lock;
use konsul_replication::tasks::TaskTracker;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

/// The queries that wait at a server. Cheap to clone. `A`: the response for a group.
#[derive(Clone)]
pub(crate) struct Coalescer<A> {
    /// The clients that have joined each query.
    groups_by_query: Arc<Mutex<HashMap<ReadDigest, Arc<GroupSender<A>>>>>,
    /// Owns the tasks that wait for the responses.
    tasks: TaskTracker,
    /// Cancelled when the host stops, which ends all blocking queries.
    stop: CancellationToken,
}

/// Sends the response to the clients of a group, which are its receivers.
type GroupSender<A> = watch::Sender<Option<A>>;

/// Where a client gets its response.
pub(crate) enum ResponseReceiver<F, A> {
    /// The client is the first one. If the host stops, there is no response.
    FirstClient(oneshot::Receiver<F>),
    InGroup(watch::Receiver<Option<A>>),
}

/// A query that waits at a server.
struct InFlightQuery<F, A> {
    digest: ReadDigest,
    first_client: oneshot::Sender<F>,
    group: Arc<GroupSender<A>>,
}

impl<A: Clone + Send + Sync + 'static> Coalescer<A> {
    pub(crate) fn new(tasks: TaskTracker, stop: CancellationToken) -> Coalescer<A> {
        Coalescer { groups_by_query: Arc::default(), tasks, stop }
    }

    /// Joins the group of an equal query that is in flight, and drops both futures. If there is no such query, starts one: `waiting` sends
    /// the blocking query for this client. Afterwards, `at_once` sends a non-blocking read for the clients that have joined meanwhile.
    pub(crate) fn subscribe<F: Send + 'static>(
        &self,
        digest: ReadDigest,
        waiting: impl Future<Output = F> + Send + 'static,
        at_once: impl Future<Output = A> + Send + 'static,
    ) -> ResponseReceiver<F, A> {
        let mut groups = lock(&self.groups_by_query);
        if let Some(group) = groups.get(&digest) {
            return ResponseReceiver::InGroup(group.subscribe());
        }
        let group = Arc::new(GroupSender::new(None));
        groups.insert(digest, Arc::clone(&group));
        let (first_client, response) = oneshot::channel();
        // On the heap, because the task would hold the space of each twice.
        let waiting = Box::pin(waiting);
        let at_once = Box::pin(at_once);
        let query = InFlightQuery { digest, first_client, group };
        self.tasks.spawn(self.clone().run(query, waiting, at_once));
        ResponseReceiver::FirstClient(response)
    }

    /// Runs `waiting` for the first client, closes the group, and then runs `at_once` for the clients that have joined it. Returns when all
    /// clients have their responses, or have disconnected.
    async fn run<F>(
        self,
        mut query: InFlightQuery<F, A>,
        waiting: impl Future<Output = F>,
        at_once: impl Future<Output = A>,
    ) {
        let response = tokio::select! {
            response = waiting => Some(response),
            () = self.stop.cancelled() => None,
            () = self.until_abandoned(&mut query) => return,
        };
        let InFlightQuery { digest, first_client, group } = query;
        // Before the next request is sent, so that no client joins the group after it.
        lock(&self.groups_by_query).remove(&digest);
        match response {
            Some(response) => drop(first_client.send(response)),
            None => drop(first_client),
        }
        debug_assert!(
            lock(&self.groups_by_query).get(&digest).is_none_or(|open| !Arc::ptr_eq(open, &group)),
            "a client only gets a response to a request that was sent after it asked"
        );
        if group.receiver_count() > 0 {
            tokio::select! {
                response = at_once => drop(group.send_replace(Some(response))),
                () = group.closed() => {}
            }
        }
    }

    /// Closes the query as soon as all its clients have disconnected.
    async fn until_abandoned<F>(&self, query: &mut InFlightQuery<F, A>) {
        query.first_client.closed().await;
        loop {
            query.group.closed().await;
            let mut groups = lock(&self.groups_by_query);
            // Another client may have joined in the meantime.
            if query.group.receiver_count() == 0 {
                groups.remove(&query.digest);
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;
    use tokio::task::yield_now;

    const QUERY_DIGEST: ReadDigest = [7; 32];

    fn new_coalescer() -> Coalescer<u32> {
        Coalescer::new(TaskTracker::new(), CancellationToken::new())
    }

    /// Asks a query. Its first response is the one of `waiting`, and that of its group is 2.
    fn subscribe_first(coalescer: &Coalescer<u32>, waiting: oneshot::Receiver<u32>) -> oneshot::Receiver<u32> {
        match coalescer.subscribe(QUERY_DIGEST, async move { waiting.await.unwrap() }, async { 2 }) {
            ResponseReceiver::FirstClient(response) => response,
            ResponseReceiver::InGroup(_) => panic!("an equal question is open"),
        }
    }

    fn join_group(coalescer: &Coalescer<u32>) -> watch::Receiver<Option<u32>> {
        match coalescer.subscribe(QUERY_DIGEST, pending::<u32>(), pending()) {
            ResponseReceiver::InGroup(response) => response,
            ResponseReceiver::FirstClient(_) => panic!("no equal question is open"),
        }
    }

    #[tokio::test]
    async fn clients_that_join_a_blocking_query_get_the_response_to_a_request_sent_after_they_joined() {
        let coalescer = new_coalescer();
        let (response, waiting) = oneshot::channel();
        let own = subscribe_first(&coalescer, waiting);
        let mut group = [join_group(&coalescer), join_group(&coalescer)];
        response.send(1).unwrap();
        assert_eq!(own.await, Ok(1));
        for client in &mut group {
            assert_eq!(*client.wait_for(Option::is_some).await.unwrap(), Some(2));
        }
        // The next client begins a new query.
        let (response, waiting) = oneshot::channel();
        let own = subscribe_first(&coalescer, waiting);
        response.send(3).unwrap();
        assert_eq!(own.await, Ok(3));
    }

    #[tokio::test]
    async fn a_shared_query_is_cancelled_when_its_last_client_leaves() {
        let coalescer = new_coalescer();
        let (mut response, waiting) = oneshot::channel();
        let own = subscribe_first(&coalescer, waiting);
        let group = [join_group(&coalescer), join_group(&coalescer)];
        drop(own);
        for client in group {
            for _ in 0..10 {
                yield_now().await;
            }
            assert!(!response.is_closed(), "a client still waits");
            drop(client);
        }
        response.closed().await;
        assert!(lock(&coalescer.groups_by_query).is_empty());
    }

    #[tokio::test]
    async fn shutdown_ends_the_wait_of_all_coalesced_queries() {
        let coalescer = new_coalescer();
        let (_response, waiting) = oneshot::channel();
        let own = subscribe_first(&coalescer, waiting);
        let mut client = join_group(&coalescer);
        coalescer.stop.cancel();
        assert!(own.await.is_err());
        assert_eq!(*client.wait_for(Option::is_some).await.unwrap(), Some(2));
    }
}

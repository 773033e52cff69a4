//! Clients with equal blocking queries share the requests to a server.
//!
//! A client only gets a response to a request that was sent after the client asked. Otherwise, a program that has just taken a lock could
//! read the state before it. So the first client gets the response to its own query. The clients that ask in the meantime form a group. As
//! soon as the query is answered, one further request is sent for the group, which does not wait for a change. No client waits for longer
//! than it asked for, because equal queries have the same `wait`, and the first one began earlier.
//!
//! Clients that ask after that begin a new query, which waits again. If they also got a response at once, clients would ask all the time
//! while nothing changes.

use crate::http::proxy::forwarded_read::Digest;
use konsul_api::sync::lock;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The queries that wait at a server. Cheap to clone. `A`: the response for a group.
#[derive(Clone)]
pub(crate) struct SharedQuestions<A> {
    /// The clients that have joined each query.
    groups: Arc<Mutex<HashMap<Digest, Arc<Group<A>>>>>,
    /// Owns the tasks that wait for the responses.
    tasks: TaskTracker,
    /// Cancelled when the host stops, which ends all blocking queries.
    stop: CancellationToken,
}

/// Sends the response to the clients of a group, which are its receivers.
type Group<A> = watch::Sender<Option<A>>;

/// Where a client gets its response.
pub(crate) enum Place<F, A> {
    /// The client is the first one. If the host stops, there is no response.
    First(oneshot::Receiver<F>),
    InGroup(watch::Receiver<Option<A>>),
}

/// A query that waits at a server.
struct Question<F, A> {
    digest: Digest,
    first: oneshot::Sender<F>,
    group: Arc<Group<A>>,
}

impl<A: Clone + Send + Sync + 'static> SharedQuestions<A> {
    pub(crate) fn new(tasks: TaskTracker, stop: CancellationToken) -> SharedQuestions<A> {
        SharedQuestions { groups: Arc::default(), tasks, stop }
    }

    /// Joins the query of another client, or begins a new one. `waiting`: sends the query and returns its response. `at_once`: does the
    /// same for the group, without waiting for a change.
    pub(crate) fn ask<F: Send + 'static>(
        &self,
        digest: Digest,
        waiting: impl Future<Output = F> + Send + 'static,
        at_once: impl Future<Output = A> + Send + 'static,
    ) -> Place<F, A> {
        let mut groups = lock(&self.groups);
        if let Some(group) = groups.get(&digest) {
            return Place::InGroup(group.subscribe());
        }
        let group = Arc::new(Group::new(None));
        groups.insert(digest, Arc::clone(&group));
        let (first, answer) = oneshot::channel();
        // On the heap, because the task would hold the space of each twice.
        self.tasks.spawn(self.clone().run(Question { digest, first, group }, Box::pin(waiting), Box::pin(at_once)));
        Place::First(answer)
    }

    /// Returns when all clients have their responses, or have disconnected.
    async fn run<F>(
        self,
        mut question: Question<F, A>,
        waiting: impl Future<Output = F>,
        at_once: impl Future<Output = A>,
    ) {
        let answer = tokio::select! {
            answer = waiting => Some(answer),
            () = self.stop.cancelled() => None,
            () = self.abandoned(&mut question) => return,
        };
        let Question { digest, first, group } = question;
        // Before the next request is sent, so that no client joins the group after it.
        lock(&self.groups).remove(&digest);
        match answer {
            Some(answer) => drop(first.send(answer)),
            None => drop(first),
        }
        if group.receiver_count() > 0 {
            tokio::select! {
                answer = at_once => drop(group.send_replace(Some(answer))),
                () = group.closed() => {}
            }
        }
    }

    /// Closes the query as soon as all its clients have disconnected.
    async fn abandoned<F>(&self, question: &mut Question<F, A>) {
        question.first.closed().await;
        loop {
            question.group.closed().await;
            let mut groups = lock(&self.groups);
            // Another client may have joined in the meantime.
            if question.group.receiver_count() == 0 {
                groups.remove(&question.digest);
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

    const QUERY: Digest = [7; 32];

    fn questions() -> SharedQuestions<u32> {
        SharedQuestions::new(TaskTracker::new(), CancellationToken::new())
    }

    /// Asks a query. Its first response is the one of `waiting`, and that of its group is 2.
    fn first(questions: &SharedQuestions<u32>, waiting: oneshot::Receiver<u32>) -> oneshot::Receiver<u32> {
        match questions.ask(QUERY, async move { waiting.await.unwrap() }, async { 2 }) {
            Place::First(answer) => answer,
            Place::InGroup(_) => panic!("an equal question is open"),
        }
    }

    fn joined(questions: &SharedQuestions<u32>) -> watch::Receiver<Option<u32>> {
        match questions.ask(QUERY, pending::<u32>(), pending()) {
            Place::InGroup(answer) => answer,
            Place::First(_) => panic!("no equal question is open"),
        }
    }

    #[tokio::test]
    async fn clients_that_ask_while_a_query_waits_get_the_answer_to_a_later_request() {
        let questions = questions();
        let (answer, waiting) = oneshot::channel();
        let own = first(&questions, waiting);
        let mut group = [joined(&questions), joined(&questions)];
        answer.send(1).unwrap();
        assert_eq!(own.await, Ok(1));
        for client in &mut group {
            assert_eq!(*client.wait_for(Option::is_some).await.unwrap(), Some(2));
        }
        // The next client begins a new query.
        let (answer, waiting) = oneshot::channel();
        let own = first(&questions, waiting);
        answer.send(3).unwrap();
        assert_eq!(own.await, Ok(3));
    }

    #[tokio::test]
    async fn a_query_ends_with_its_last_client() {
        let questions = questions();
        let (mut answer, waiting) = oneshot::channel();
        let own = first(&questions, waiting);
        let group = [joined(&questions), joined(&questions)];
        drop(own);
        for client in group {
            for _ in 0..10 {
                yield_now().await;
            }
            assert!(!answer.is_closed(), "a client still waits");
            drop(client);
        }
        answer.closed().await;
        assert!(lock(&questions.groups).is_empty());
    }

    #[tokio::test]
    async fn no_query_waits_while_the_host_stops() {
        let questions = questions();
        let (_answer, waiting) = oneshot::channel();
        let own = first(&questions, waiting);
        let mut client = joined(&questions);
        questions.stop.cancel();
        assert!(own.await.is_err());
        assert_eq!(*client.wait_for(Option::is_some).await.unwrap(), Some(2));
    }
}

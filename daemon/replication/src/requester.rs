//! The client on whose behalf a task writes.
//!
//! A write may wait for seconds, for a leader or for a server. If its client gives up meanwhile, it may write newer values through another
//! host, which the first write must not replace. The connection notices that, and the waiting parts ask here. Dropping the request instead
//! would also interrupt one that has made the first of several changes.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::SetOnce;

tokio::task_local! {
    static CURRENT: Requester;
}

/// The client of one request. Cheap to clone. The default is no client, which never gives up.
#[derive(Debug, Clone, Default)]
pub struct Requester(Option<Arc<RequestState>>);

#[derive(Debug, Default)]
struct RequestState {
    given_up: SetOnce<()>,
    is_started: AtomicBool,
}

impl Requester {
    /// Returns a client that waits for its response.
    pub fn waiting() -> Requester {
        Requester(Some(Arc::default()))
    }

    /// Returns the client of the present task.
    pub fn current() -> Requester {
        CURRENT.try_with(Requester::clone).unwrap_or_default()
    }

    /// Runs the work on behalf of this client.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    pub fn give_up(&self) {
        if let Some(state) = &self.0 {
            state.given_up.set(()).unwrap_or_default();
        }
    }

    /// Records that the request may have changed something. From now on it is completed, also without its client.
    pub fn mark_started(&self) {
        if let Some(state) = &self.0 {
            state.is_started.store(true, Ordering::Relaxed);
        }
    }

    pub fn is_started(&self) -> bool {
        self.0.as_ref().is_some_and(|state| state.is_started.load(Ordering::Relaxed))
    }

    /// Returns whether the request must not be started any more.
    pub fn has_given_up(&self) -> bool {
        self.0.as_ref().is_some_and(|state| state.given_up.initialized()) && !self.is_started()
    }

    /// Runs work that may be dropped at any point. Returns `None` if the client gives up first.
    pub async fn unless_given_up<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.until_given_up() => None,
            done = work => Some(done),
        }
    }

    async fn until_given_up(&self) {
        if let Some(state) = &self.0 {
            state.given_up.wait().await;
        }
        if !self.has_given_up() {
            pending().await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::ready;

    #[tokio::test]
    async fn a_request_that_has_started_is_completed_without_its_client() {
        let requester = Requester::waiting();
        let step = || requester.clone().scope(async { Requester::current().unless_given_up(ready(())).await });
        assert_eq!(step().await, Some(()));
        requester.give_up();
        assert_eq!(step().await, None);
        assert!(!Requester::current().has_given_up(), "other tasks are not affected");
        // The first change was already on its way.
        requester.mark_started();
        assert_eq!(step().await, Some(()));
    }
}

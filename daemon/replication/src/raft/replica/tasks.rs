//! The tasks of consensus. A stop waits for them.

use crate::tasks::TaskTracker;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Runs the tasks, and signals them when the node stops.
pub(in crate::raft) struct Tasks {
    tracker: TaskTracker,
    runtime: Handle,
    /// The runtime that answers clients.
    client_runtime: Handle,
    /// Cancelled when the node stops.
    pub(in crate::raft) stop: CancellationToken,
}

impl Tasks {
    /// Returns a value that runs tasks on the runtime of the caller, and those for clients on `client_runtime`.
    pub(in crate::raft) fn on_current_runtime(client_runtime: Handle) -> Tasks {
        Tasks {
            tracker: TaskTracker::new(),
            runtime: Handle::current(),
            client_runtime,
            stop: CancellationToken::new(),
        }
    }

    pub(in crate::raft) fn spawn<F>(&self, task: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.tracker.spawn_on(task, &self.runtime)
    }

    /// Runs a task that gathers the requests of clients. On their runtime it is woken without a change of thread.
    pub(in crate::raft) fn spawn_for_clients(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tracker.spawn_on(task, &self.client_runtime);
    }

    /// Waits until every task has ended. `stop` must have been cancelled before.
    pub(in crate::raft) async fn join_all(&self) {
        debug_assert!(self.stop.is_cancelled(), "tasks are stopped before they are awaited");
        self.tracker.close();
        self.tracker.wait().await;
    }
}

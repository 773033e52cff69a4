//! The owner of background tasks.

use futures_util::FutureExt as _;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// Like tokio's `TaskTracker`, but it boxes each future.
///
/// tokio compiles its code for a task four times for each type of future. With a box that happens only for each type of result, and costs
/// one more allocation for each task.
#[derive(Clone, Debug, Default)]
pub struct TaskTracker(tokio_util::task::TaskTracker);

impl TaskTracker {
    pub fn new() -> TaskTracker {
        TaskTracker::default()
    }

    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.0.spawn(task.boxed())
    }

    pub fn spawn_on<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
        runtime: &Handle,
    ) -> JoinHandle<T> {
        self.0.spawn_on(task.boxed(), runtime)
    }

    pub fn spawn_blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        self.0.spawn_blocking(work)
    }

    /// Lets [`TaskTracker::wait`] return when no task is left. New tasks can still be spawned.
    pub fn close(&self) {
        self.0.close();
    }

    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    /// Returns the number of tasks that have not ended.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub async fn wait(&self) {
        self.0.wait().await;
    }
}

//! Threads that sign tokens. A signature takes a millisecond of a core, so these threads have a lower priority than
//! those that replicate writes.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::thread::{Builder, available_parallelism};
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

/// Signing does not get faster with more threads than this.
const THREADS_MAX: usize = 4;
const THREAD_NICENESS: i32 = 10;
/// How long a request waits for its turn before it is refused.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(1);

/// Limits the number of threads that sign at the same time.
pub(super) struct SigningThreads(Arc<Semaphore>);

impl SigningThreads {
    pub(super) fn new() -> SigningThreads {
        let count = available_parallelism().map_or(1, NonZeroUsize::get).min(THREADS_MAX);
        SigningThreads(Arc::new(Semaphore::new(count)))
    }

    /// Runs `work` on a thread of its own, which costs far less than a signature; `None`: its turn did not come in time, or the thread
    /// could not be started.
    pub(super) async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let turn = timeout(QUEUE_TIMEOUT, Arc::clone(&self.0).acquire_owned()).await.ok()?.ok()?;
        let (result_sender, result) = oneshot::channel();
        let started = Builder::new().name("sign".to_owned()).spawn(move || {
            if let Err(error) = rustix::process::nice(THREAD_NICENESS) {
                tracing::debug!(%error, "signing has the same priority as other work");
            }
            // Fails if the client has disconnected.
            drop(result_sender.send(work()));
            drop(turn);
        });
        if let Err(error) = started {
            tracing::warn!(%error, "a thread that signs tokens cannot be started");
        }
        result.await.ok()
    }
}

//! Checks whether the raft core still answers, for the service manager.

use super::super::replica::Replica;
use crate::systemd::{Pulse, Watched};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, Notify};

/// Pause between two checks whether the core waits for a full disk.
const LOOK: Duration = Duration::from_secs(1);

/// Checks whether the raft core answers. Cheap to clone.
#[derive(Clone)]
pub(in crate::raft) struct CoreLiveness {
    replica: Arc<Replica>,
    pulse: Arc<Pulse>,
    poked: Arc<Notify>,
    /// Held while a request to the core is open.
    question: Arc<Mutex<()>>,
}

impl CoreLiveness {
    /// Starts the task that answers the supervisor until the node stops.
    pub(in crate::raft) fn start(replica: &Arc<Replica>) -> CoreLiveness {
        let (replica, pulse) = (Arc::clone(replica), Pulse::new("raft-core"));
        let this = CoreLiveness { replica, pulse, poked: Arc::default(), question: Arc::default() };
        let beating = this.clone();
        this.replica.tasks.spawn(async move { beating.beat().await });
        this
    }

    /// Returns a handle with which the supervisor checks that the raft core makes progress.
    pub(in crate::raft) fn watched(&self) -> Watched {
        let (pulse, poked) = (Arc::clone(&self.pulse), Arc::clone(&self.poked));
        let asked = Arc::clone(&pulse);
        let poke = move || {
            asked.ask();
            poked.notify_one();
        };
        Watched { pulse, poke: Box::new(poke) }
    }

    /// Waits until no request to the core is open. openraft reports an error if the core leaves a request without a response, and a clean
    /// stop must not log errors.
    pub(in crate::raft) async fn quiet(&self) {
        drop(self.question.lock().await);
    }

    /// Answers the supervisor as long as the core answers requests.
    async fn beat(self) {
        loop {
            tokio::select! {
                () = self.replica.tasks.stop.cancelled() => break,
                () = self.poked.notified() => {}
            }
            let _question = self.question.lock().await;
            if self.replica.tasks.stop.is_cancelled() {
                break;
            }
            // `follow` reports a core that has ended.
            if !self.has_answer().await {
                break;
            }
            self.pulse.done(1);
        }
        self.pulse.retire();
    }

    /// Waits until the core answers. Returns `false` if it has ended. A core that waits for the log does not hang while the log waits for
    /// space on a full disk.
    async fn has_answer(&self) -> bool {
        let answer = self.replica.raft.with_raft_state(|_| ());
        tokio::pin!(answer);
        loop {
            tokio::select! {
                answer = &mut answer => return answer.is_ok(),
                () = tokio::time::sleep(LOOK) => {}
            }
            if self.replica.storage.log.waits_for_space() {
                self.pulse.repeat();
            }
        }
    }
}

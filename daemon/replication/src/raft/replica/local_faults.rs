//! The faults that a server or agent observes on its own host. They are part of its readiness, and of its report to the cluster.
//!
//! A server adds them to its report. An agent writes them to the check `_local_faults` of its host. A server that is
//! not ready because of one does not count for the failure tolerance, is the last choice at a hand-over, and counts as
//! outpaced unless it leads and no other server works. `runbooks/local-fault.md` lists the faults.

use super::super::messages::{LocalFault, LocalFaultsBySubject};
use crate::clock::ticks::next_tick;
use konsul_api::sync::lock;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

/// The subject of the fault that the requests of a follower do not reach its leader.
pub(in crate::raft) const LEADER_PATH: &str = "leader-path";
/// That fault begins when probes have failed for this long. One lost connection or one pause of this process is not enough.
pub(in crate::raft) const LEADER_PATH_FAILURE_TIME: Duration = Duration::from_secs(5);
const THREAD_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// A thread has stopped if it has not run a task for this many intervals. A pause of the whole process counts as one.
const SILENT_INTERVALS_MAX: u32 = 7;

/// The present faults. Each part that observes one sets it under a subject of its own. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct LocalFaults(Arc<Mutex<LocalFaultsBySubject>>);

impl LocalFaults {
    /// Records the fault of this subject, or its end. Returns whether it has begun or ended.
    pub fn set(&self, subject: &str, fault: Option<LocalFault>) -> bool {
        let mut faults = lock(&self.0);
        match fault {
            Some(fault) => faults.insert(subject.to_owned(), fault).is_none(),
            None => faults.remove(subject).is_some(),
        }
    }

    /// Records a fault while the thread with this name runs no task of its runtime. `work`: what it does, such as "answer DNS queries".
    /// Never returns.
    pub async fn watch_thread(&self, name: &str, work: &str, runtime: &Handle) {
        let subject = format!("thread-{name}");
        loop {
            let mut probe = AbortOnDropHandle::new(runtime.spawn(async {}));
            let mut silent_intervals = 0;
            while timeout(THREAD_PROBE_INTERVAL, &mut probe).await.is_err() {
                silent_intervals += 1;
                if silent_intervals == SILENT_INTERVALS_MAX {
                    let cause = format!("the thread {name} makes no progress; restart the node");
                    self.set(
                        &subject,
                        Some(LocalFault { text: format!("does not {work}"), cause, prevents_serving: true }),
                    );
                }
            }
            self.set(&subject, None);
            next_tick(THREAD_PROBE_INTERVAL).await;
        }
    }

    /// Describes the faults that leave this node ready.
    pub fn warnings(&self) -> Vec<String> {
        self.describe(false)
    }

    /// Returns the cause of the fault of this part, if it has one.
    pub fn cause_of(&self, part: &str) -> Option<String> {
        lock(&self.0).get(part).map(|fault| fault.cause.clone())
    }

    /// Describes the faults that prevent this node from serving.
    pub fn not_ready_reasons(&self) -> Vec<String> {
        self.describe(true)
    }

    fn describe(&self, prevents_serving: bool) -> Vec<String> {
        let faults = lock(&self.0);
        let chosen = faults.values().filter(|fault| fault.prevents_serving == prevents_serving);
        chosen.map(|LocalFault { text, cause, .. }| format!("the node {text}: {cause}")).collect()
    }

    pub fn all(&self) -> LocalFaultsBySubject {
        lock(&self.0).clone()
    }
}

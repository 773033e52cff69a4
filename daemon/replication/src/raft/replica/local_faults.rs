//! The faults that this node observes on its own host. They are part of its readiness, and of its report to the other members.

use super::super::messages::{LocalFault, LocalFaultsBySubject};
use konsul_api::sync::lock;
use std::sync::{Arc, Mutex};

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

    /// Describes the faults that leave this node ready.
    pub fn warnings(&self) -> Vec<String> {
        self.describe(false)
    }

    /// Describes the faults that prevent this node from serving.
    pub(super) fn not_ready_reasons(&self) -> Vec<String> {
        self.describe(true)
    }

    fn describe(&self, prevents_serving: bool) -> Vec<String> {
        let faults = lock(&self.0);
        let chosen = faults.values().filter(|fault| fault.prevents_serving == prevents_serving);
        chosen.map(|LocalFault { text, cause, .. }| format!("the node {text}: {cause}")).collect()
    }

    pub(in crate::raft) fn contains(&self, subject: &str) -> bool {
        lock(&self.0).contains_key(subject)
    }

    pub(in crate::raft) fn all(&self) -> LocalFaultsBySubject {
        lock(&self.0).clone()
    }
}

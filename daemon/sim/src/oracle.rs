//! Records the events of a run in order, and passes them to the invariants.

use crate::event::{Event, Invariant};
use crate::invariants;
use crate::types::now;
use openraft_rt_sim::SimInstant;
use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// The number of events at the end of a report.
const TAIL: usize = 60;

/// A violated property.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The name of the invariant, or `liveness`.
    pub invariant: &'static str,
    /// The description of the violation.
    pub what: String,
    /// Simulated time since the start.
    pub at: Duration,
}

/// The result of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The seed of the run.
    pub seed: u64,
    /// A hash of all events in order. It is the same for identical runs.
    pub hash: u64,
    /// The number of events.
    pub events: u64,
    /// The number of acknowledged writes.
    pub writes: u64,
    /// The number of answered reads.
    pub reads: u64,
    /// The number of times that a client got the lock.
    pub locks: u64,
    /// The number of writes that a token authorized.
    pub tokens: u64,
    /// The number of terms with a leader.
    pub leaders: u64,
    /// The violation that ended the run, if there was one.
    pub violation: Option<Violation>,
    /// The last events as text.
    pub tail: Vec<String>,
}

struct Inner {
    invariants: Vec<Box<dyn Invariant>>,
    began: SimInstant,
    hasher: DefaultHasher,
    report: Report,
    tail: VecDeque<String>,
}

/// Records events. Cloned handles refer to the same record.
#[derive(Clone)]
pub(crate) struct Oracle {
    inner: Arc<Mutex<Inner>>,
}

impl Oracle {
    pub(crate) fn new(seed: u64) -> Oracle {
        let report = Report {
            seed,
            hash: 0,
            events: 0,
            writes: 0,
            reads: 0,
            locks: 0,
            tokens: 0,
            leaders: 0,
            violation: None,
            tail: Vec::new(),
        };
        let inner = Inner {
            invariants: invariants::all(),
            began: now(),
            hasher: DefaultHasher::new(),
            report,
            tail: VecDeque::new(),
        };
        Oracle { inner: Arc::new(Mutex::new(inner)) }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("nothing panics while it holds the lock")
    }

    /// Records an event.
    pub(crate) fn record(&self, event: Event) {
        let mut inner = self.lock();
        let inner = &mut *inner;
        let at = now() - inner.began;
        let text = format!("{:>9.4} {event:?}", at.as_secs_f64());
        text.hash(&mut inner.hasher);
        inner.report.events += 1;
        match &event {
            Event::WriteAcknowledged { .. } => inner.report.writes += 1,
            Event::ReadEnded { .. } => inner.report.reads += 1,
            Event::LockTaken { .. } => inner.report.locks += 1,
            Event::TokenAccepted { .. } => inner.report.tokens += 1,
            Event::Leads { .. } => inner.report.leaders += 1,
            _ => {}
        }
        if inner.report.violation.is_none() {
            inner.tail.push_back(text);
            if inner.tail.len() > TAIL {
                inner.tail.pop_front();
            }
            inner.report.violation = match &event {
                Event::Stuck(what) => Some(("liveness", (*what).to_owned())),
                event => inner.invariants.iter_mut().find_map(|i| i.check(event).err().map(|what| (i.name(), what))),
            }
            .map(|(invariant, what)| Violation { invariant, what, at });
        }
    }

    /// Returns whether a property was violated.
    pub(crate) fn is_violated(&self) -> bool {
        self.lock().report.violation.is_some()
    }

    pub(crate) fn report(&self) -> Report {
        let inner = self.lock();
        let mut report = inner.report.clone();
        report.hash = inner.hasher.finish();
        report.tail = inner.tail.iter().cloned().collect();
        report
    }
}

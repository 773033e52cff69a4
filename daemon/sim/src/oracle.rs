//! Records the events of a run in order, and passes them to the invariants.

use crate::event::{Event, Invariant};
use crate::invariants;
use crate::runtime::SimInstant;
use crate::types::now;
use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// The number of events at the end of a report.
const LAST_EVENTS_MAX: usize = 60;

/// A violated property.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The name of the invariant, or `liveness`.
    pub invariant: &'static str,
    /// The description of the violation.
    pub description: String,
    /// Simulated time since the start.
    pub time_since_start: Duration,
}

/// The result of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The seed of the run.
    pub seed: u64,
    /// A hash of all events in order. It is the same for identical runs.
    pub events_hash: u64,
    /// The number of events.
    pub event_count: u64,
    /// The number of acknowledged writes.
    pub acked_writes: u64,
    /// The number of answered reads.
    pub reads: u64,
    /// The number of times that a client got the lock.
    pub acquired_locks: u64,
    /// The number of writes that a token authorized.
    pub writes_with_token: u64,
    /// The number of terms with a leader.
    pub terms_with_leader: u64,
    /// The violation that ended the run, if there was one.
    pub violation: Option<Violation>,
    /// The last events as text.
    pub last_events: Vec<String>,
}

struct Inner {
    invariants: Vec<Box<dyn Invariant>>,
    started_at: SimInstant,
    hasher: DefaultHasher,
    report: Report,
    last_events: VecDeque<String>,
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
            events_hash: 0,
            event_count: 0,
            acked_writes: 0,
            reads: 0,
            acquired_locks: 0,
            writes_with_token: 0,
            terms_with_leader: 0,
            violation: None,
            last_events: Vec::new(),
        };
        let inner = Inner {
            invariants: invariants::all(),
            started_at: now(),
            hasher: DefaultHasher::new(),
            report,
            last_events: VecDeque::new(),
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
        let time_since_start = now() - inner.started_at;
        let text = format!("{:>9.4} {event:?}", time_since_start.as_secs_f64());
        text.hash(&mut inner.hasher);
        inner.report.event_count += 1;
        match &event {
            Event::WriteAcknowledged { .. } => inner.report.acked_writes += 1,
            Event::ReadEnded { .. } => inner.report.reads += 1,
            Event::LockTaken { .. } => inner.report.acquired_locks += 1,
            Event::TokenAccepted { .. } => inner.report.writes_with_token += 1,
            Event::Leads { .. } => inner.report.terms_with_leader += 1,
            _ => {}
        }
        if inner.report.violation.is_none() {
            inner.last_events.push_back(text);
            if inner.last_events.len() > LAST_EVENTS_MAX {
                inner.last_events.pop_front();
            }
            inner.report.violation = match &event {
                Event::Stuck(description) => Some(("liveness", (*description).to_owned())),
                event => inner
                    .invariants
                    .iter_mut()
                    .find_map(|i| i.check(event).err().map(|description| (i.name(), description))),
            }
            .map(|(invariant, description)| Violation { invariant, description, time_since_start });
        }
    }

    /// Returns whether a property was violated.
    pub(crate) fn is_violated(&self) -> bool {
        self.lock().report.violation.is_some()
    }

    pub(crate) fn report(&self) -> Report {
        let inner = self.lock();
        let mut report = inner.report.clone();
        report.events_hash = inner.hasher.finish();
        report.last_events = inner.last_events.iter().cloned().collect();
        report
    }
}

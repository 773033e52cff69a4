//! The status line of a holder that waits. The check of its unit copies that into the catalog, where the other hosts read it.

use crate::{host::own_unit, output::Output};
use konsul_api::{
    text::escape_single_line,
    unit_report::{STANDBY_TEXT, UnitReport, UnitState},
};
use std::cell::RefCell;

/// Whether a host could take over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Readiness {
    Ready,
    /// It takes a free lock after the ready hosts, because its last start has failed with this cause.
    Doubtful(String),
    /// It takes no lock, for this reason.
    Unable(String),
    /// The service has run since before it had its drop-in, and is about to be stopped.
    Unguarded(String),
}

pub(super) struct Status {
    /// The line that systemd has, unless the service has had the lock since.
    shown: RefCell<String>,
    output: Output,
}

impl Status {
    pub(super) fn new(output: Output) -> Status {
        Status { shown: RefCell::default(), output }
    }

    /// Sends a new line to systemd and to the journal. `keys` and `holder` are empty if they are unknown.
    pub(super) fn show(&self, readiness: &Readiness, keys: &[String], holder: &str) {
        let mut text = STANDBY_TEXT.to_owned();
        if let Some(key) = keys.last() {
            text += &format!(" on {key}");
        }
        if !holder.is_empty() {
            text += &format!(", held by {holder}");
        }
        let line = match readiness {
            Readiness::Ready => UnitReport::new(UnitState::Standby, &text).to_line_with_keys(keys),
            Readiness::Doubtful(cause) => {
                let cause = &describe_failed_start(cause, holder);
                UnitReport { cause, ..UnitReport::new(UnitState::Failed, &text) }.to_line_with_keys(keys)
            }
            Readiness::Unable(cause) => UnitReport { cause, ..UnitReport::new(UnitState::Failed, &text) }.to_string(),
            Readiness::Unguarded(cause) => {
                UnitReport { cause, ..UnitReport::new(UnitState::Unguarded, &text) }.to_string()
            }
        };
        if line == *self.shown.borrow() {
            return;
        }
        match own_unit::report(&line, false) {
            Ok(()) => {
                self.output.note(&escape_single_line(line.as_bytes()));
                self.shown.replace(line);
            }
            Err(error) => self.output.warn(&format!("{error:#}")),
        }
    }

    /// Notes that the holder has replaced the line, because it has the lock.
    pub(super) fn end_waiting(&self) {
        self.shown.take();
    }
}

/// `holder` is empty while the lock is free, and the hosts then take turns without an operator.
fn describe_failed_start(cause: &str, holder: &str) -> String {
    let next_step = if holder.is_empty() {
        "it is tried again automatically"
    } else {
        "to try again, put the active host into maintenance"
    };
    format!("the last start has failed: {cause}; {next_step}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maintenance_is_advised_only_while_another_host_has_the_lock() {
        assert!(describe_failed_start("crashed", "n2").ends_with("put the active host into maintenance"));
        assert!(describe_failed_start("crashed", "").ends_with("crashed; it is tried again automatically"));
    }
}

//! The value of a pair's lock, which is the only memory of its failures.

use konsul_api::time::millis;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, time::Duration};

/// A failure no longer counts after this time, so that a repaired host is tried again without a person.
pub(super) const FAILURE_LIFETIME: Duration = Duration::from_hours(12);
/// The most failures that the value lists. Older ones are dropped.
const FAILURES_MAX: usize = 16;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// The host that has the lock, or had it last.
    pub(super) holder: String,
    /// The last failure of each host, the oldest first. That order does not depend on clocks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) failures: Vec<Failure>,
    /// Added to the lock index of each key, so that the fencing token grows whichever of the keys the next holder locks.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) token_offsets: BTreeMap<String, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Failure {
    pub(super) host: String,
    pub(super) cause: String,
    /// In milliseconds since 1970.
    pub(super) at_ms: u64,
    /// The number of starts in a row that have failed on this host. Zero: the service had worked before it failed.
    pub(super) failed_starts: u32,
}

impl Record {
    /// Any other value, such as that of a plain lock, is a record without failures.
    pub(super) fn parse(value: &[u8]) -> Record {
        serde_json::from_slice(value).unwrap_or_default()
    }

    pub(super) fn to_value(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("texts and numbers are JSON")
    }

    /// Returns this record without the failures that have expired. A clock that was set back does not prolong one.
    pub(super) fn current(mut self, now_ms: u64) -> Record {
        self.failures.retain(|failure| now_ms.abs_diff(failure.at_ms) < millis(FAILURE_LIFETIME));
        self
    }

    /// Returns the failure of a host, and the number of older ones.
    pub(super) fn failure_of(&self, host: &str) -> Option<(usize, &Failure)> {
        self.failures.iter().enumerate().find(|(_, failure)| failure.host.eq_ignore_ascii_case(host))
    }

    pub(super) fn failed_starts(&self, host: &str) -> u32 {
        self.failure_of(host).map_or(0, |(_, failure)| failure.failed_starts)
    }

    /// Returns the value while `host` holds the lock. Its own failure is left out, because a power cut would leave it there although the
    /// service has worked.
    pub(super) fn held_by(&self, host: &str) -> Record {
        let others = self.failures.iter().filter(|failure| !failure.host.eq_ignore_ascii_case(host));
        Record {
            holder: host.to_owned(),
            failures: others.cloned().collect(),
            token_offsets: self.token_offsets.clone(),
        }
    }

    /// Returns the fencing token for these keys and their lock indexes, and sets the offsets with which each key alone gives that token.
    pub(super) fn align_tokens(&mut self, locked: &[(&str, u64)]) -> u64 {
        let offset_of = |key: &str| self.token_offsets.get(key).copied().unwrap_or_default();
        let token = locked.iter().map(|(key, index)| index.saturating_add(offset_of(key))).max().unwrap_or_default();
        let behind = locked.iter().filter(|(_, index)| *index < token);
        self.token_offsets = behind.map(|(key, index)| ((*key).to_owned(), token - index)).collect();
        token
    }

    /// Returns the value that `host` leaves with its release. `self` is the record that it has found. `cause`: why the service has
    /// failed, if it has.
    pub(super) fn released_by(&self, host: &str, has_worked: bool, cause: Option<String>, now_ms: u64) -> Record {
        let mut record = self.held_by(host);
        match cause {
            Some(cause) => {
                let failed_starts = if has_worked { 0 } else { self.failed_starts(host).saturating_add(1) };
                record.failures.push(Failure { host: host.to_owned(), cause, at_ms: now_ms, failed_starts });
                record.failures.drain(..record.failures.len().saturating_sub(FAILURES_MAX));
            }
            None if has_worked => {}
            // The run has shown nothing.
            None => record.failures.clone_from(&self.failures),
        }
        record
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hosts of different versions exchange this value.
    #[test]
    fn the_value_keeps_its_format_and_other_values_have_no_failures() {
        let record = Record::default().released_by("n2", false, Some("crashed".to_owned()), 5);
        let text = r#"{"holder":"n2","failures":[{"host":"n2","cause":"crashed","at_ms":5,"failed_starts":1}]}"#;
        assert_eq!(String::from_utf8(record.to_value()).unwrap(), text);
        assert_eq!(Record::parse(text.as_bytes()), record);
        assert_eq!(Record::parse(b"n2, process 7"), Record::default());
    }

    #[test]
    fn only_a_run_that_has_worked_ends_a_row_of_failed_starts() {
        let failed = |record: &Record, has_worked| record.released_by("a", has_worked, Some(String::new()), 0);
        let twice = failed(&failed(&Record::default(), false), false);
        assert_eq!(twice.failed_starts("a"), 2);
        assert_eq!(twice.released_by("a", false, None, 0).failed_starts("a"), 2);
        assert_eq!(twice.released_by("a", true, None, 0).failure_of("a"), None);
        assert_eq!(failed(&twice, true).failure_of("a").unwrap().1.failed_starts, 0);
    }

    #[test]
    fn the_oldest_failures_make_room() {
        let hosts = (0..=FAILURES_MAX).map(|n| n.to_string());
        let record =
            hosts.fold(Record::default(), |record, host| record.released_by(&host, true, Some(String::new()), 0));
        assert_eq!(record.failures.len(), FAILURES_MAX);
        assert_eq!(record.failure_of("0"), None);
    }

    #[test]
    fn the_fencing_token_grows_while_hosts_lock_different_keys() {
        let mut record = Record::default();
        assert_eq!(record.align_tokens(&[("former", 9), ("new", 1)]), 9);
        // A host that has only one of the keys does not write the other one.
        let [mut of_former, mut of_new] = [record.clone(), record.clone()];
        assert_eq!(of_former.align_tokens(&[("former", 10)]), 10);
        assert_eq!(of_new.align_tokens(&[("new", 2)]), 10);
        assert_eq!(record.align_tokens(&[("former", 11), ("new", 2)]), 11);
    }
}

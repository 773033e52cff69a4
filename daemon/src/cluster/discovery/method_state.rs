//! The state of one discovery method: its results, when to query it again, and which changes to log. Does no I/O: time and random
//! numbers are passed in as values.

use konsul_replication::clock::Timestamp;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// The response of one method.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DiscoveryResult {
    /// The addresses with their ports, in the order in which to try them.
    pub(super) contact_points: Vec<String>,
    /// How long the response is valid, according to the server.
    pub(super) ttl: Duration,
    /// Messages about records that cannot be used.
    pub(super) warnings: Vec<String>,
    /// The query and its answer, if the answer had no records at all.
    pub(super) no_records: Option<String>,
}

impl DiscoveryResult {
    /// Returns a result to which contact points and warnings are added.
    pub(super) fn new(ttl: Duration) -> DiscoveryResult {
        DiscoveryResult { contact_points: Vec::new(), ttl, warnings: Vec::new(), no_records: None }
    }

    /// Returns the result of a query whose answer had no records. `why` describes both.
    pub(super) fn without_records(why: String) -> DiscoveryResult {
        DiscoveryResult { no_records: Some(why), ..DiscoveryResult::new(Duration::ZERO) }
    }

    pub(super) fn add_host(&mut self, addresses: &[IpAddr], port: u16) {
        self.contact_points.extend(addresses.iter().map(|address| SocketAddr::new(*address, port).to_string()));
    }

    pub(super) fn has_contact_points(&self) -> bool {
        !self.contact_points.is_empty()
    }
}

/// The reason why a method gave no response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failure {
    /// The operation that failed. Stays the same while the same operation fails.
    pub(super) operation: String,
    /// The error with all its causes, which may differ each time.
    pub(super) why: String,
}

#[derive(Debug, PartialEq, Eq)]
enum LoggedState {
    NotLoggedYet,
    FoundContacts,
    NoContacts { why: String },
    Failing { operation: String, why: String },
}

/// The state of one method.
#[derive(Debug)]
pub(super) struct MethodState {
    contact_points: Vec<String>,
    warnings: BTreeSet<String>,
    next_query_at: Timestamp,
    /// Number of successive attempts without contact points.
    consecutive_failures: u32,
    last_logged: LoggedState,
}

const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(250);
/// Longest pause without contact points: new records are found after this time at the latest.
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(15);
/// Shortest time that a response is used. A TTL of zero means that it must not be cached, but more frequent queries would not help.
const RESULT_TTL_MIN: Duration = Duration::from_secs(1);
const RESULT_TTL_MAX: Duration = Duration::from_secs(3600);
/// Longest time that a response with unusable records is used, because they may be corrected at any time.
const BAD_RECORDS_TTL_MAX: Duration = Duration::from_secs(30);

/// Returns the pause after this number of unsuccessful tries. It doubles up to `max`. `chance`, from 0 to 1, shortens it by up to
/// a half, so that nodes that were started together do not send requests together.
pub(super) fn backoff(tries: u32, max: Duration, chance: f64) -> Duration {
    let full = RETRY_BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(tries)).min(max);
    full.mul_f64(1.0 - chance.clamp(0.0, 1.0) / 2.0)
}

impl MethodState {
    pub(super) fn new() -> MethodState {
        MethodState {
            contact_points: Vec::new(),
            warnings: BTreeSet::new(),
            next_query_at: Timestamp::default(),
            consecutive_failures: 0,
            last_logged: LoggedState::NotLoggedYet,
        }
    }

    pub(super) fn is_due(&self, now: Timestamp) -> bool {
        self.next_query_at <= now
    }

    pub(super) fn warnings(&self) -> &BTreeSet<String> {
        &self.warnings
    }

    pub(super) fn contact_points(&self) -> Vec<String> {
        self.contact_points.clone()
    }

    /// Returns why the last attempt failed, if it did.
    pub(super) fn failure(&self) -> Option<&str> {
        match &self.last_logged {
            LoggedState::Failing { why, .. } => Some(why),
            LoggedState::NotLoggedYet | LoggedState::FoundContacts | LoggedState::NoContacts { .. } => None,
        }
    }

    /// Returns why the last attempt found no contact point, whether it failed or not.
    pub(super) fn why_nothing_found(&self) -> Option<&str> {
        match &self.last_logged {
            LoggedState::Failing { why, .. } | LoggedState::NoContacts { why } => Some(why),
            LoggedState::NotLoggedYet | LoggedState::FoundContacts => None,
        }
    }

    /// Processes a response. Returns whether it differs from what was logged last, and which unusable records are new.
    pub(super) fn record_result(
        &mut self,
        response: DiscoveryResult,
        now: Timestamp,
        chance: f64,
    ) -> (bool, Vec<String>) {
        let warnings: BTreeSet<String> = response.warnings.iter().cloned().collect();
        let new_warnings = warnings.difference(&self.warnings).cloned().collect();
        let state = if !response.has_contact_points() {
            // The TTL of an empty answer is ignored, because records are added while nodes wait for them.
            self.schedule_retry(now, chance);
            let reasons: Vec<&str> = response.no_records.iter().chain(&warnings).map(String::as_str).collect();
            LoggedState::NoContacts { why: reasons.join("; ") }
        } else {
            let ttl_max = if warnings.is_empty() { RESULT_TTL_MAX } else { BAD_RECORDS_TTL_MAX };
            self.next_query_at = now.plus(response.ttl.clamp(RESULT_TTL_MIN, ttl_max));
            self.consecutive_failures = 0;
            LoggedState::FoundContacts
        };
        let is_new =
            state != self.last_logged || address_set(&self.contact_points) != address_set(&response.contact_points);
        self.warnings = warnings;
        self.contact_points = response.contact_points;
        self.last_logged = state;
        (is_new, new_warnings)
    }

    /// Processes a failure, and returns whether it is a new one. The earlier contact points are kept: old ones are better than none.
    pub(super) fn record_failure(&mut self, failure: Failure, now: Timestamp, chance: f64) -> bool {
        self.schedule_retry(now, chance);
        let is_repeated =
            matches!(&self.last_logged, LoggedState::Failing { operation, .. } if *operation == failure.operation);
        self.last_logged = LoggedState::Failing { operation: failure.operation, why: failure.why };
        !is_repeated
    }

    fn schedule_retry(&mut self, now: Timestamp, chance: f64) {
        self.next_query_at = now.plus(backoff(self.consecutive_failures, RETRY_BACKOFF_MAX, chance));
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
    }
}

/// Returns the contact points without their order, which weights change each time.
fn address_set(contact_points: &[String]) -> BTreeSet<&String> {
    contact_points.iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Timestamp {
        Timestamp::from_start(Duration::from_millis(ms))
    }

    fn response(points: &[&str], ttl_s: u64, wrong: &[&str]) -> DiscoveryResult {
        DiscoveryResult {
            contact_points: points.iter().map(|point| (*point).to_owned()).collect(),
            warnings: wrong.iter().map(|text| (*text).to_owned()).collect(),
            ..DiscoveryResult::new(Duration::from_secs(ttl_s))
        }
    }

    fn failure(what: &str) -> Failure {
        Failure { operation: what.into(), why: format!("{what}: refused") }
    }

    /// Returns when the next query is due, in milliseconds.
    fn next_query_ms(track: &MethodState) -> u64 {
        (0..10_000_000).step_by(125).find(|ms| track.is_due(at(*ms))).unwrap()
    }

    #[test]
    fn the_backoff_doubles_and_jitter_removes_up_to_half() {
        let table = [(0, 0.0, 250), (0, 1.0, 125), (0, 0.5, 187), (1, 0.0, 500), (5, 0.0, 8_000), (5, 1.0, 4_000)];
        let long = [(6, 0.0, 15_000), (6, 1.0, 7_500), (40, 0.0, 15_000), (u32::MAX, 0.0, 15_000), (0, 7.0, 125)];
        for (tries, chance, ms) in table.into_iter().chain(long) {
            assert_eq!(backoff(tries, RETRY_BACKOFF_MAX, chance).as_millis(), ms, "{tries} tries, chance {chance}");
        }
    }

    #[test]
    fn a_discovery_result_is_cached_for_its_ttl_within_bounds() {
        let table = [
            (response(&["a:1"], 60, &[]), 60_000),
            (response(&["a:1"], 0, &[]), 1_000),
            (response(&["a:1"], 86_400, &[]), 3_600_000),
            (response(&["a:1"], 3_600, &["b does not resolve"]), 30_000),
            (response(&["a:1"], 5, &["b does not resolve"]), 5_000),
            (response(&[], 3_600, &[]), 250),
        ];
        for (reply, ms) in table {
            let mut track = MethodState::new();
            assert!(track.is_due(at(0)));
            track.record_result(reply.clone(), at(0), 0.0);
            assert_eq!(next_query_ms(&track), ms, "{reply:?}");
        }
    }

    #[test]
    fn only_changed_results_are_logged() {
        let mut track = MethodState::new();
        let steps = [
            (response(&[], 60, &[]), true),
            (response(&[], 60, &[]), false),
            (response(&["a:1", "b:1"], 60, &[]), true),
            (response(&["b:1", "a:1"], 60, &[]), false),
            (response(&["a:1"], 60, &[]), true),
            (response(&[], 60, &[]), true),
        ];
        for (step, (reply, news)) in steps.into_iter().enumerate() {
            assert_eq!(track.record_result(reply.clone(), at(0), 0.0), (news, Vec::new()), "step {step}: {reply:?}");
        }
    }

    #[test]
    fn a_failure_keeps_the_known_addresses_and_is_logged_once() {
        let mut track = MethodState::new();
        track.record_result(response(&["a:1"], 60, &[]), at(0), 0.0);
        assert!(track.record_failure(failure("ask x"), at(60_000), 0.0));
        assert!(!track.record_failure(failure("ask x"), at(60_250), 0.0));
        assert_eq!(next_query_ms(&track), 60_750, "the second pause is twice the first");
        assert!(track.record_failure(failure("ask y"), at(60_750), 0.0));
        assert_eq!(track.contact_points(), ["a:1"]);
        assert_eq!(track.failure(), Some("ask y: refused"));
        let (news, _) = track.record_result(response(&["a:1"], 60, &[]), at(70_000), 0.0);
        assert_eq!((news, track.failure()), (true, None), "the same points after a failure are news");
        assert!(track.record_failure(failure("ask x"), at(130_000), 0.0));
        assert_eq!(next_query_ms(&track), 130_250, "pauses start again");
    }

    #[test]
    fn an_invalid_record_is_logged_once_and_again_when_it_returns() {
        let mut track = MethodState::new();
        let mut wrong = |records: &[&str]| track.record_result(response(&["a:1"], 60, records), at(0), 0.0).1;
        assert_eq!(wrong(&["b", "c"]), ["b", "c"]);
        assert_eq!(wrong(&["b", "c"]), [""; 0]);
        assert_eq!(wrong(&["c", "d"]), ["d"]);
        assert_eq!(wrong(&["b"]), ["b"]);
    }
}

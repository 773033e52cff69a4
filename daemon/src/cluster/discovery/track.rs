//! The state of one discovery method: its results, when to query it again, and which changes to log. Does no I/O: time and random
//! numbers are passed in as values.

use crate::clock::Timestamp;
use std::collections::BTreeSet;
use std::time::Duration;

/// The response of one method.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Answer {
    /// Contact points as `ip:port`, in the order in which to try them.
    pub(super) points: Vec<String>,
    /// How long the response is valid, according to the server.
    pub(super) ttl: Duration,
    /// Messages about records that cannot be used.
    pub(super) wrong: Vec<String>,
}

/// The reason why a method gave no response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failure {
    /// The operation that failed. Stays the same while the same operation fails.
    pub(super) what: String,
    /// The error with all its causes, which may differ each time.
    pub(super) why: String,
}

#[derive(Debug, PartialEq, Eq)]
enum Said {
    Nothing,
    Points,
    Empty,
    Failing { what: String, why: String },
}

/// The state of one method.
#[derive(Debug)]
pub(super) struct Track {
    points: Vec<String>,
    wrong: BTreeSet<String>,
    due: Timestamp,
    /// Number of successive attempts without contact points.
    failures: u32,
    said: Said,
}

const BACKOFF_MIN: Duration = Duration::from_millis(250);
/// Longest pause without contact points: new records are found after this time at the latest.
const BACKOFF_MAX: Duration = Duration::from_secs(15);
/// Shortest time that a response is used. A TTL of zero means that it must not be cached, but more frequent queries would not help.
const TTL_MIN: Duration = Duration::from_secs(1);
const TTL_MAX: Duration = Duration::from_secs(3600);
/// Longest time that a response with unusable records is used, because they may be corrected at any time.
const WRONG_TTL_MAX: Duration = Duration::from_secs(30);

/// Returns the pause after this number of unsuccessful tries. It doubles up to `max`. `chance`, from 0 to 1, shortens it by up to
/// a half, so that nodes that were started together do not send requests together.
pub(super) fn backoff(tries: u32, max: Duration, chance: f64) -> Duration {
    let full = BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(tries)).min(max);
    full.mul_f64(1.0 - chance.clamp(0.0, 1.0) / 2.0)
}

impl Track {
    pub(super) fn new() -> Track {
        Track {
            points: Vec::new(),
            wrong: BTreeSet::new(),
            due: Timestamp::default(),
            failures: 0,
            said: Said::Nothing,
        }
    }

    pub(super) fn is_due(&self, now: Timestamp) -> bool {
        self.due <= now
    }

    pub(super) fn points(&self) -> &[String] {
        &self.points
    }

    /// Returns why the last attempt failed, if it did.
    pub(super) fn failure(&self) -> Option<&str> {
        match &self.said {
            Said::Failing { why, .. } => Some(why),
            Said::Nothing | Said::Points | Said::Empty => None,
        }
    }

    /// Processes a response. Returns whether it differs from what was logged last, and which unusable records are new.
    pub(super) fn answered(&mut self, answer: Answer, now: Timestamp, chance: f64) -> (bool, Vec<String>) {
        let wrong: BTreeSet<String> = answer.wrong.into_iter().collect();
        let new_wrong = wrong.difference(&self.wrong).cloned().collect();
        let pause = if answer.points.is_empty() {
            // The TTL of an empty answer is ignored, because records are added while nodes wait for them.
            let pause = backoff(self.failures, BACKOFF_MAX, chance);
            self.failures = self.failures.saturating_add(1);
            pause
        } else {
            self.failures = 0;
            answer.ttl.clamp(TTL_MIN, if wrong.is_empty() { TTL_MAX } else { WRONG_TTL_MAX })
        };
        let said = if answer.points.is_empty() { Said::Empty } else { Said::Points };
        let is_new = said != self.said || sorted(&self.points) != sorted(&answer.points);
        self.due = now.plus(pause);
        self.wrong = wrong;
        self.points = answer.points;
        self.said = said;
        (is_new, new_wrong)
    }

    /// Processes a failure, and returns whether it is a new one. The earlier contact points are kept: old ones are better than none.
    pub(super) fn failed(&mut self, failure: Failure, now: Timestamp, chance: f64) -> bool {
        self.due = now.plus(backoff(self.failures, BACKOFF_MAX, chance));
        self.failures = self.failures.saturating_add(1);
        let same = matches!(&self.said, Said::Failing { what, .. } if *what == failure.what);
        self.said = Said::Failing { what: failure.what, why: failure.why };
        !same
    }
}

/// Sorts contact points for a comparison, because weights change their order each time.
fn sorted(points: &[String]) -> Vec<&String> {
    let mut sorted: Vec<&String> = points.iter().collect();
    sorted.sort();
    sorted
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Timestamp {
        Timestamp::from_start(Duration::from_millis(ms))
    }

    fn answer(points: &[&str], ttl_s: u64, wrong: &[&str]) -> Answer {
        let owned = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        Answer { points: owned(points), ttl: Duration::from_secs(ttl_s), wrong: owned(wrong) }
    }

    fn failure(what: &str) -> Failure {
        Failure { what: what.into(), why: format!("{what}: refused") }
    }

    /// Returns when the next query is due, in milliseconds.
    fn due(track: &Track) -> u64 {
        (0..10_000_000).step_by(125).find(|ms| track.is_due(at(*ms))).unwrap()
    }

    #[test]
    fn pauses_double_up_to_the_longest_and_chance_takes_up_to_a_half() {
        let table = [(0, 0.0, 250), (0, 1.0, 125), (0, 0.5, 187), (1, 0.0, 500), (5, 0.0, 8_000), (5, 1.0, 4_000)];
        let long = [(6, 0.0, 15_000), (6, 1.0, 7_500), (40, 0.0, 15_000), (u32::MAX, 0.0, 15_000), (0, 7.0, 125)];
        for (tries, chance, ms) in table.into_iter().chain(long) {
            assert_eq!(backoff(tries, BACKOFF_MAX, chance).as_millis(), ms, "{tries} tries, chance {chance}");
        }
    }

    #[test]
    fn an_answer_holds_for_its_ttl_within_bounds() {
        let table = [
            (answer(&["a:1"], 60, &[]), 60_000),
            (answer(&["a:1"], 0, &[]), 1_000),
            (answer(&["a:1"], 86_400, &[]), 3_600_000),
            (answer(&["a:1"], 3_600, &["b does not resolve"]), 30_000),
            (answer(&["a:1"], 5, &["b does not resolve"]), 5_000),
            (answer(&[], 3_600, &[]), 250),
        ];
        for (answer, ms) in table {
            let mut track = Track::new();
            assert!(track.is_due(at(0)));
            track.answered(answer.clone(), at(0), 0.0);
            assert_eq!(due(&track), ms, "{answer:?}");
        }
    }

    #[test]
    fn only_changes_are_news() {
        let mut track = Track::new();
        let steps = [
            (answer(&[], 60, &[]), true),
            (answer(&[], 60, &[]), false),
            (answer(&["a:1", "b:1"], 60, &[]), true),
            (answer(&["b:1", "a:1"], 60, &[]), false),
            (answer(&["a:1"], 60, &[]), true),
            (answer(&[], 60, &[]), true),
        ];
        for (step, (answer, news)) in steps.into_iter().enumerate() {
            assert_eq!(track.answered(answer.clone(), at(0), 0.0), (news, Vec::new()), "step {step}: {answer:?}");
        }
    }

    #[test]
    fn a_failure_keeps_the_known_addresses_and_is_logged_once() {
        let mut track = Track::new();
        track.answered(answer(&["a:1"], 60, &[]), at(0), 0.0);
        assert!(track.failed(failure("ask x"), at(60_000), 0.0));
        assert!(!track.failed(failure("ask x"), at(60_250), 0.0));
        assert_eq!(due(&track), 60_750, "the second pause is twice the first");
        assert!(track.failed(failure("ask y"), at(60_750), 0.0));
        assert_eq!(track.points(), ["a:1"]);
        assert_eq!(track.failure(), Some("ask y: refused"));
        let (news, _) = track.answered(answer(&["a:1"], 60, &[]), at(70_000), 0.0);
        assert_eq!((news, track.failure()), (true, None), "the same points after a failure are news");
        assert!(track.failed(failure("ask x"), at(130_000), 0.0));
        assert_eq!(due(&track), 130_250, "pauses start again");
    }

    #[test]
    fn an_invalid_record_is_logged_once_and_again_when_it_returns() {
        let mut track = Track::new();
        let mut wrong = |records: &[&str]| track.answered(answer(&["a:1"], 60, records), at(0), 0.0).1;
        assert_eq!(wrong(&["b", "c"]), ["b", "c"]);
        assert_eq!(wrong(&["b", "c"]), [""; 0]);
        assert_eq!(wrong(&["c", "d"]), ["d"]);
        assert_eq!(wrong(&["b"]), ["b"]);
    }
}

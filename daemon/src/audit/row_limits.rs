//! Limits the rows of refused attempts, so that a client without permissions cannot push successful events out of the table.
//!
//! The first attempts of each client get rows, and further ones are counted. All of them together have a fixed share of the table.

use super::{Event, OUTCOME_OK, Outcome, Row};
use konsul_replication::clock::Timestamp;
use konsul_replication::raft::Consensus;
use konsul_state::{AUDIT_ROWS_MAX, StateError, View};
use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::time::Duration;

/// Number of attempts of one client that get their own rows. After that, one row per [`SUMMARY_INTERVAL`] contains the number of the
/// others.
const ROWS_PER_CLIENT: u64 = 3;
/// Number of clients that are counted separately. All others share one count.
const TRACKED_CLIENTS_MAX: usize = 32;
const SUMMARY_INTERVAL: Duration = Duration::from_secs(600);

/// Largest number of rows of refused attempts in the table.
const REFUSAL_ROW_QUOTA: usize = 1_000;
/// Rows per day that are allowed beyond the share, so that the table also shows an attack that follows a long one.
const OVER_QUOTA_ROWS_PER_DAY: usize = 8;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Refused attempts since the last sums.
#[derive(Debug, Default)]
pub(super) struct RefusalRowLimiter {
    last_summary_at: Timestamp,
    attempts_by_client: HashMap<AttemptKey, u64>,
    untracked_attempts: u64,
}

/// A client, and the kind of request that it tried.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct AttemptKey {
    event_kind: &'static str,
    actor: String,
    /// Address of the client, without the port, which differs for each connection.
    client_ip: String,
    /// The kind of the refusal, if each kind gets rows of its own.
    refusal_kind: String,
}

impl AttemptKey {
    fn of(event: &Event, why: &str) -> AttemptKey {
        let client_ip = match event.client_address.parse::<SocketAddr>() {
            Ok(address) => address.ip().to_string(),
            Err(_no_port) => event.client_address.clone(),
        };
        AttemptKey { event_kind: event.kind, actor: event.actor.clone(), client_ip, refusal_kind: why.to_owned() }
    }
}

impl RefusalRowLimiter {
    /// Counts an attempt. Returns whether it gets a row of its own. `why`: the kind of the refusal; empty: all kinds count together.
    pub(super) fn try_claim_row(&mut self, event: &Event, why: &str) -> bool {
        let key = AttemptKey::of(event, why);
        if self.attempts_by_client.len() >= TRACKED_CLIENTS_MAX && !self.attempts_by_client.contains_key(&key) {
            self.untracked_attempts += 1;
            return false;
        }
        let attempts = self.attempts_by_client.entry(key).or_default();
        *attempts += 1;
        *attempts <= ROWS_PER_CLIENT
    }

    /// Returns a row for each client with attempts that were only counted, once per [`SUMMARY_INTERVAL`].
    pub(super) fn take_due_summaries(&mut self, now: Timestamp) -> Vec<Event> {
        if now.since(self.last_summary_at) < SUMMARY_INTERVAL {
            return Vec::new();
        }
        self.last_summary_at = now;
        let mut summaries = Vec::new();
        for (AttemptKey { event_kind, actor, client_ip, .. }, attempts) in std::mem::take(&mut self.attempts_by_client)
        {
            if attempts > ROWS_PER_CLIENT {
                summaries.push(summary(event_kind, actor, client_ip, attempts - ROWS_PER_CLIENT));
            }
        }
        let untracked_attempts = std::mem::take(&mut self.untracked_attempts);
        if untracked_attempts > 0 {
            let actor = "other clients".to_owned();
            summaries.push(summary(super::event::SUPPRESSED_SUMMARY, actor, String::new(), untracked_attempts));
        }
        summaries
    }
}

/// Returns the event that stands for `count` attempts without a row.
fn summary(kind: &'static str, actor: String, client_address: String, count: u64) -> Event {
    let target = format!("and {count} more attempts");
    Event { kind, actor, client_address, target, outcome: Outcome::Refused("left out".to_owned()) }
}

/// Number of clients and topics with a row in one day. More rows would push older ones of other kinds out of the table within weeks.
const ROUTINE_ROWS_PER_DAY_MAX: usize = 32;
const DAY: Duration = Duration::from_millis(DAY_MS);

/// The operations of the current day that programs repeat all the time, by client and topic.
#[derive(Debug, Default)]
pub(super) struct OncePerDayLimiter {
    day_started_at: Timestamp,
    recorded_topics: HashSet<(AttemptKey, String)>,
}

impl OncePerDayLimiter {
    /// Returns whether the event gets a row, because it is the first one of its client about this topic in a day.
    pub(super) fn try_claim_row(&mut self, event: &Event, topic: String, now: Timestamp) -> bool {
        if now.since(self.day_started_at) >= DAY {
            *self = OncePerDayLimiter { day_started_at: now, recorded_topics: HashSet::new() };
        }
        self.recorded_topics.len() < ROUTINE_ROWS_PER_DAY_MAX
            && self.recorded_topics.insert((AttemptKey::of(event, ""), topic))
    }
}

/// Removes refused attempts for which the table has no space. The log of the node contains them.
pub(super) fn drop_rows_over_quota(consensus: &Consensus, rows: Vec<Row>, now_ms: u64) -> Vec<Row> {
    let is_attempt = |row: &Row| is_failed_attempt(row.event.kind, &row.outcome);
    if !rows.iter().any(is_attempt) {
        return rows;
    }
    // If the state cannot be read, all rows are written.
    let mut quota = consensus.state().view().and_then(|view| refusal_rows_left(&view, now_ms)).unwrap_or(usize::MAX);
    let mut kept = Vec::new();
    for row in rows {
        if !is_attempt(&row) {
            kept.push(row);
        } else if quota > 0 {
            quota -= 1;
            kept.push(row);
        }
    }
    kept
}

/// Returns whether the event is an unsuccessful attempt of a client. `STATE_DIFFERS` is a finding of the cluster itself.
fn is_failed_attempt(event: &str, outcome: &str) -> bool {
    outcome != OUTCOME_OK && event != super::event::STATE_DIFFERS
}

/// Returns how many more rows of refused attempts the table may take.
fn refusal_rows_left(view: &View, now_ms: u64) -> Result<usize, StateError> {
    let rows = view.audit_rows(None, usize::try_from(AUDIT_ROWS_MAX).unwrap_or(usize::MAX))?;
    let attempts = rows.iter().map(|row| row.event).filter(|event| is_failed_attempt(event.event, event.outcome));
    let times: Vec<u64> = attempts.map(|event| event.time_ms).collect();
    Ok(quota_left(&times, now_ms))
}

fn quota_left(times: &[u64], now_ms: u64) -> usize {
    let of_today = times.iter().filter(|time_ms| now_ms.saturating_sub(**time_ms) < DAY_MS).count();
    REFUSAL_ROW_QUOTA.saturating_sub(times.len()).max(OVER_QUOTA_ROWS_PER_DAY.saturating_sub(of_today))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt_from(from: &str) -> Event {
        let outcome = Outcome::Refused("Permission denied".to_owned());
        Event {
            kind: super::super::event::ACL_CHANGE,
            actor: "http client".into(),
            client_address: from.into(),
            target: "x".into(),
            outcome,
        }
    }

    #[test]
    fn the_first_attempts_get_rows_and_the_rest_are_summarized() {
        let at = |secs| Timestamp::from_start(Duration::from_secs(secs));
        let mut repeats = RefusalRowLimiter::default();
        let with_row = |repeats: &mut RefusalRowLimiter, n: u16| {
            (0..n).filter(|port| repeats.try_claim_row(&attempt_from(&format!("10.0.0.9:{port}")), "")).count()
        };
        assert_eq!(with_row(&mut repeats, 1000), 3);
        assert!(repeats.try_claim_row(&attempt_from("10.0.0.8:1"), ""), "another client");
        assert_eq!(
            AttemptKey::of(&attempt_from("[2001:db8::9]:1"), ""),
            AttemptKey::of(&attempt_from("2001:db8::9"), "")
        );
        assert!(repeats.take_due_summaries(at(599)).is_empty());
        let sums = repeats.take_due_summaries(at(600));
        let reported: Vec<(&str, &str)> =
            sums.iter().map(|sum| (sum.client_address.as_str(), sum.target.as_str())).collect();
        assert_eq!(reported, [("10.0.0.9", "and 997 more attempts")]);
        assert_eq!(with_row(&mut repeats, 10), 3, "the next period");
        for client in 0..100 {
            repeats.try_claim_row(&attempt_from(&format!("10.0.1.{client}:1")), "");
        }
        let sums = repeats.take_due_summaries(at(1200));
        assert!(
            sums.iter().any(|sum| sum.actor == "other clients" && sum.target == "and 69 more attempts"),
            "{sums:?}"
        );
    }

    #[test]
    fn routine_operations_get_one_row_a_day_per_client_and_prefix() {
        let at = |hours: u64| Timestamp::from_start(Duration::from_secs(hours * 3600));
        let mut routine = OncePerDayLimiter::default();
        let mut has_row =
            |from: &str, topic: &str, hours| routine.try_claim_row(&attempt_from(from), topic.to_owned(), at(hours));
        assert!(has_row("10.0.0.9:1", "app", 0) && !has_row("10.0.0.9:2", "app", 23), "one client");
        assert!(has_row("10.0.0.9:1", "jobs", 23) && has_row("10.0.0.8:1", "app", 23));
        assert!(has_row("10.0.0.9:3", "app", 24), "the next day");
        let rows = (0..100).filter(|n| has_row("10.0.0.9:1", &n.to_string(), 25)).count();
        assert_eq!(rows, ROUTINE_ROWS_PER_DAY_MAX - 1);
    }

    #[test]
    fn refused_attempts_are_limited_to_a_quota_of_rows() {
        let (now, old) = (10 * DAY_MS, DAY_MS);
        let table = [(0, 0, 1_000), (900, 0, 100), (0, 990, 10), (0, 1_000, 0), (1_000, 0, 8), (1_000, 3, 5)];
        for (before, today, left) in table {
            let times = [vec![old; before], vec![now; today]].concat();
            assert_eq!(quota_left(&times, now), left, "{before} {today}");
        }
    }
}

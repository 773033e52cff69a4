//! A cluster that stays at two voters, and therefore stops if either one fails.
//!
//! A cluster passes through two voters while an operator joins its servers, so the leader records them only after a while. The record gives all
//! nodes the same response, also after a restart. They count at once if no such join is expected: after a removal, or with a bootstrap token.

use super::wording::with_effect;
use crate::cluster::origin::Origin;
use konsul_api::cluster::ClusterStatus;
use konsul_api::problems::{Problem, ProblemReason, Severity};
use konsul_api::time::millis;
use konsul_replication::clock::Clock;
use konsul_replication::clock::ticks::next_tick;
use konsul_replication::raft::{Consensus, ProposeError};
use konsul_replication::telemetry::chain;
use konsul_state::{StateError, View, WriteClusterRecord, decode_versioned, encode_versioned};
use std::time::{Duration, Instant};

/// The record has the time since which there are two voters, in milliseconds since 1970. Otherwise it is empty or absent.
const RECORD_KEY: &[u8] = b"two-voters";
const RECORD_VERSION: u8 = 1;
/// As the alert KonsulNoToleranceLeft.
const GRACE_PERIOD: Duration = Duration::from_secs(5 * 60);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
enum UpdateRecordError {
    #[error("read the record")]
    State(#[from] StateError),
    #[error("write the record")]
    Propose(#[from] ProposeError),
}

/// Returns the recorded time, and the index of the record.
fn read_since_ms_and_index(view: &View) -> Result<(Option<u64>, u64), StateError> {
    let Some((record, index)) = view.cluster_record(RECORD_KEY)? else { return Ok((None, 0)) };
    if record.is_empty() {
        return Ok((None, index.get()));
    }
    let since_ms = decode_versioned(RECORD_VERSION, "two voters", record)
        .map_err(|source| StateError::DamagedRecord { table: "records", source })?;
    Ok((Some(since_ms), index.get()))
}

pub(super) fn find_problem(view: &View, status: &ClusterStatus) -> Result<Option<Problem>, StateError> {
    let has_shrunk = view.members()?.iter().any(|member| member.retired);
    let is_unattended = Origin::read(view)?.is_some_and(|(origin, _)| origin.bootstrap_token_id.is_some());
    let (since_ms, _index) = read_since_ms_and_index(view)?;
    Ok(describe(since_ms, has_shrunk || is_unattended, status))
}

/// `since`: the recorded time. The voters are counted again, because the leader clears the record only later.
fn describe(since: Option<u64>, counts_at_once: bool, status: &ClusterStatus) -> Option<Problem> {
    let is_lasting =
        (since.is_some() || counts_at_once) && status.members.iter().filter(|member| member.voter).count() == 2;
    let text = with_effect("the cluster has only two voters", "the next failure stops it");
    is_lasting.then(|| Problem {
        since,
        ..Problem::new("voters".to_owned(), ProblemReason::TwoVoters, Severity::Warning, text)
    })
}

/// Keeps the record current whenever this node leads. Never returns.
pub(crate) async fn record_two_voters(consensus: Consensus, clock: Clock) {
    let mut two_since: Option<Instant> = None;
    loop {
        next_tick(POLL_INTERVAL).await;
        let voters = consensus.status().members.iter().filter(|member| member.is_voter).count();
        two_since = if voters == 2 { two_since.or_else(|| Some(Instant::now())) } else { None };
        let two_voters_for = two_since.map(|since| since.elapsed());
        if consensus.leading_term().is_some()
            && let Err(error) = update_record(&consensus, two_voters_for, clock.wall().as_millis()).await
        {
            tracing::warn!(error = chain(&error), "cannot record whether the cluster has two voters");
        }
    }
}

async fn update_record(
    consensus: &Consensus,
    observed: Option<Duration>,
    now_ms: u64,
) -> Result<(), UpdateRecordError> {
    let (before, index) = consensus.state().view().and_then(|view| read_since_ms_and_index(&view))?;
    let after = since_ms_to_record(before, observed, now_ms);
    if after != before {
        let value = after.map(|since_ms| encode_versioned(RECORD_VERSION, &since_ms)).unwrap_or_default();
        consensus.propose(&WriteClusterRecord { key: RECORD_KEY, value: &value, index }).await?;
    }
    Ok(())
}

/// Returns the time to record. `observed`: how long this node has seen two voters; `None`: it sees another number.
fn since_ms_to_record(recorded: Option<u64>, observed: Option<Duration>, now_ms: u64) -> Option<u64> {
    let observed = observed?;
    if recorded.is_none() && observed >= GRACE_PERIOD {
        return Some(now_ms.saturating_sub(millis(observed)));
    }
    recorded
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problems::cluster::tests::status;

    #[test]
    fn having_exactly_two_voters_is_a_problem_after_five_minutes() {
        let after =
            |recorded, seconds: Option<u64>| since_ms_to_record(recorded, seconds.map(Duration::from_secs), 1_000_000);
        assert_eq!(after(None, Some(299)), None, "a server may be joining");
        assert_eq!(after(None, Some(300)), Some(700_000));
        assert_eq!(after(Some(7), Some(0)), Some(7), "a restart does not end it");
        assert_eq!(after(Some(7), None), None);
        let reason =
            |since, states: &[&str]| describe(since, false, &status(states, 0, true)).and_then(|found| found.reason);
        assert_eq!(reason(Some(7), &["alive"; 2]), Some(ProblemReason::TwoVoters));
        assert_eq!([reason(None, &["alive"; 2]), reason(Some(7), &["alive"; 3])], [None, None]);
        assert!(describe(None, true, &status(&["alive"; 2], 0, true)).is_some(), "one of three was removed");
    }
}

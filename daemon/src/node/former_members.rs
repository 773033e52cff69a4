//! Finds members that a recovery has excluded, and that continue the cluster separately.
//!
//! After two take-overs, neither side has the other one as a member, so they would never connect. The leader therefore asks the former
//! members, and records its findings in the replicated state, where `problems` reads them.

use super::member_probe::probe;
use crate::cluster::quorum_loss_recovery::{ExcludedMember, QuorumLossRecovery};
use crate::metrics::PeerMetrics;
use futures_util::future::join_all;
use konsul_api::recover::SurveyReply;
use konsul_replication::clock::Clock;
use konsul_replication::peer::{LocalIdentity, Pool, Transport};
use konsul_replication::raft::{Consensus, ProposeError};
use konsul_replication::telemetry::chain;
use konsul_state::StateError;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::runtime::Handle;

/// The pause between two rounds.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// A node of an older epoch normally stops within seconds. If it answers in this many rounds in a row, it cannot connect to this side.
const OLDER_EPOCH_REPLIES_MAX: u32 = 6;
/// After this time a silent host counts as lost for good, and its address may belong to another one.
const PROBING_DURATION_MS_MAX: u64 = 30 * 24 * 3_600_000;

#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error("read the record of the take-over")]
    State(#[from] StateError),
    #[error("write the record of the take-over")]
    Propose(#[from] ProposeError),
}

/// The search for former members.
pub(super) struct FormerMemberMonitor {
    consensus: Consensus,
    /// Separate from that of consensus, where the reply of a newer epoch stops the node. Here an operator decides which side stops.
    pool: Pool,
    clock: Clock,
    /// The number of rounds in a row in which a node has answered in an older epoch, by address.
    older_epoch_replies: BTreeMap<String, u32>,
}

impl FormerMemberMonitor {
    pub(super) fn new(
        consensus: Consensus,
        transport: Transport,
        local: LocalIdentity,
        clock: Clock,
    ) -> FormerMemberMonitor {
        let pool = Pool::new(transport, local, PeerMetrics::default(), &Handle::current());
        FormerMemberMonitor { consensus, pool, clock, older_epoch_replies: BTreeMap::new() }
    }

    /// Asks the former members whenever this node leads. Never returns.
    pub(super) async fn watch(mut self) {
        loop {
            if self.consensus.leading_term().is_none() {
                self.older_epoch_replies.clear();
            } else if let Err(error) = self.probe_all().await {
                tracing::warn!(error = chain(&error), "cannot check whether former members continue the cluster");
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    /// Asks the former members, and writes the record of the recovery if their replies change it.
    async fn probe_all(&mut self) -> Result<(), ProbeError> {
        let record = self.consensus.state().view().and_then(|view| QuorumLossRecovery::read_record(&view))?;
        let Some((before, index)) = record else { return Ok(()) };
        let members = self.consensus.status().members;
        let now_ms = self.clock.wall().as_millis();
        let is_recovery_recent = now_ms.saturating_sub(before.time_ms) < PROBING_DURATION_MS_MAX;
        let mut after = before.clone();
        // A former member that has joined again is no longer excluded.
        after
            .excluded_members
            .retain(|former| members.iter().all(|member| member.peer.info.peer_address != former.peer_address));
        // Long after the recovery, only those that are known to continue the cluster are still asked.
        let to_probe: Vec<&mut ExcludedMember> = after
            .excluded_members
            .iter_mut()
            .filter(|former| is_recovery_recent || former.split_brain_since_ms.is_some())
            .collect();
        let addresses: Vec<String> = to_probe.iter().map(|former| former.peer_address.clone()).collect();
        let replies = join_all(addresses.iter().map(|address| probe(&self.pool, address))).await;
        for (former, reply) in to_probe.into_iter().zip(replies) {
            self.record_reply(former, &reply, now_ms);
        }
        if after != before {
            after.write_if_unchanged(&self.consensus, index).await?;
        }
        Ok(())
    }

    /// Counts the consecutive replies from an older epoch, and updates `former.split_brain_since_ms`. Logs a split brain when it begins.
    fn record_reply(&mut self, former: &mut ExcludedMember, reply: &SurveyReply, now_ms: u64) {
        let older_rounds = self.older_epoch_replies.entry(former.peer_address.clone()).or_default();
        *older_rounds = if *reply == SurveyReply::OlderEpoch { older_rounds.saturating_add(1) } else { 0 };
        let since_ms = updated_split_brain_since_ms(former.split_brain_since_ms, reply, *older_rounds, now_ms);
        if since_ms.is_some() && former.split_brain_since_ms.is_none() {
            let name = &former.name;
            let rpc = &former.peer_address;
            tracing::error!(%name, %rpc, "a former member continues this cluster separately; see the runbook quorum-loss");
        }
        former.split_brain_since_ms = since_ms;
    }
}

/// Returns the time since which a former member continues the cluster separately; `None`: no split brain is known. `known`: the result
/// of the previous round. `older_rounds`: the number of consecutive replies from an older epoch.
fn updated_split_brain_since_ms(
    known: Option<u64>,
    reply: &SurveyReply,
    older_rounds: u32,
    now_ms: u64,
) -> Option<u64> {
    match reply {
        // These two replies neither prove a split brain nor rule it out.
        SurveyReply::OlderEpoch if older_rounds < OLDER_EPOCH_REPLIES_MAX => known,
        SurveyReply::Expired => known,
        SurveyReply::OlderEpoch | SurveyReply::NewerEpoch => known.or(Some(now_ms)),
        SurveyReply::Runs(_)
        | SurveyReply::Removed
        | SurveyReply::HandshakeFailed(_)
        | SurveyReply::Silent(_)
        | SurveyReply::Unreachable(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_split_is_reported_at_once_for_a_newer_epoch_and_after_repeated_replies_for_an_older_one() {
        let table = [
            (None, SurveyReply::NewerEpoch, 0, Some(9)),
            (Some(2), SurveyReply::NewerEpoch, 0, Some(2)),
            (None, SurveyReply::OlderEpoch, 1, None),
            (None, SurveyReply::OlderEpoch, OLDER_EPOCH_REPLIES_MAX, Some(9)),
            // A new leader counts the rounds again.
            (Some(2), SurveyReply::OlderEpoch, 1, Some(2)),
            (Some(2), SurveyReply::Silent("connection refused".to_owned()), 0, None),
        ];
        for (known, reply, older_rounds, expected) in table {
            assert_eq!(
                updated_split_brain_since_ms(known, &reply, older_rounds, 9),
                expected,
                "{reply:?} after {known:?}"
            );
        }
    }
}

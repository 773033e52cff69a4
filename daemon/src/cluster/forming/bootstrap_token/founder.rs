//! Completes a cluster after its founder was elected: lets the other nodes join, and waits for a majority of them. Each step can be repeated.

use super::state::BootstrapState;
use crate::cluster::origin::{BOOTSTRAP_TOKEN_CREATOR, Origin, OriginError};
use crate::cluster::token::{self, Purpose, Token};
use konsul_api::number::majority;
use konsul_api::time::millis;
use konsul_replication::raft::Consensus;
use konsul_replication::telemetry::chain;
use konsul_state::{CreateJoinToken, JoinRole};
use std::time::Duration;

/// How long the other nodes can join with the bootstrap token. It does not expire while the cluster is incomplete.
const BOOTSTRAP_TOKEN_TTL: Duration = Duration::from_secs(24 * 3600);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Pause after a failure, such as a lost leader or a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Records in the founder's cluster that this token has formed it. Each other node can then join with the token once.
pub async fn register(consensus: &Consensus, token: &Token, now_ms: u64) -> Result<(), OriginError> {
    let Purpose::Bootstrap { node_count } = token.purpose() else { return Ok(()) };
    let id = token.id().bytes();
    if Origin::read(&consensus.state().view()?)?.is_none() {
        let awaited_voters = majority(usize::try_from(node_count).expect("a token is for few nodes"));
        Origin { bootstrap_token_id: Some(id), awaited_voters }.write_if_unchanged(consensus, 0).await?;
    }
    if node_count == 1 || consensus.state().view()?.join_token(&id)?.is_some() {
        return Ok(());
    }
    let create = CreateJoinToken {
        id,
        public_key: token::public_key(token),
        role: JoinRole::Voter,
        apps: "",
        uses_max: node_count - 1,
        created_ms: now_ms,
        expires_ms: now_ms.saturating_add(millis(BOOTSTRAP_TOKEN_TTL)),
        requested_by: BOOTSTRAP_TOKEN_CREATOR,
        client_address: "",
    };
    consensus.propose(&create).await?;
    Ok(())
}

/// Waits until the cluster is complete. Until then, a write would be acknowledged by fewer disks than the token promises. Returns at once if the
/// cluster was formed in another way. `report` receives the reason for waiting.
pub async fn until_complete(consensus: &Consensus, state: &BootstrapState, report: impl Fn(String)) {
    loop {
        match try_complete(consensus).await {
            Ok(None) => break,
            Ok(Some(why)) => {
                report(why);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Err(error) => {
                tracing::warn!(error = chain(&error), "the cluster is not complete yet");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
    // Only the founder still has to record that its token is used.
    let Some(founding) = state.founding(consensus.identity().cluster_id) else { return };
    while let Err(error) = state.mark_used(founding.token.id()) {
        tracing::warn!(error = chain(&error), "cannot record that the cluster is complete");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Marks the cluster as complete if it has its voters. Returns the reason to wait, or `None` if there is nothing to wait for. Any member
/// does this, because each one waits for it.
async fn try_complete(consensus: &Consensus) -> Result<Option<String>, OriginError> {
    let Some((origin, index)) = Origin::read(&consensus.state().view()?)? else { return Ok(None) };
    if origin.awaited_voters == 0 {
        return Ok(None);
    }
    let voter_count = consensus.status().members.iter().filter(|member| member.is_voter).count();
    // With a recovery, an operator has decided to continue without the missing voters.
    let was_recovered = consensus.identity().epoch != 0;
    if voter_count < origin.awaited_voters && !was_recovered {
        let awaited = origin.awaited_voters;
        return Ok(Some(format!(
            "its new cluster serves clients when {awaited} nodes have joined, and has {voter_count}; `konsulctl cluster status` \
             on the others says why they wait. If they have since got another token, empty this node's data directory"
        )));
    }
    Origin { awaited_voters: 0, ..origin }.write_if_unchanged(consensus, index).await?;
    Ok(None)
}

//! The leader deletes expired data: access tokens and old rows of the audit.

use super::LeaderDeps;
use crate::acl::{token_label, without_secrets};
use crate::audit::{Event, Outcome, event};
use crate::cluster::clock_skew;
use konsul_api::time::millis;
use konsul_replication::raft::Consistency;
use konsul_replication::telemetry::chain;
use konsul_state::{AclWrite, PruneAudit, StateError, View};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// The kinds of expired data that were found.
#[derive(Debug)]
struct ExpiredData {
    /// Whether there are expired tokens, or old descriptions of deleted ones.
    has_tokens: bool,
    /// The names of the expired tokens for the audit, which has no rows about logins.
    token_labels: Vec<String>,
    has_audit_rows: bool,
}

/// Runs until `stop`, the end of the term.
pub(super) async fn run(deps: LeaderDeps, stop: CancellationToken) {
    while stop.run_until_cancelled(tokio::time::sleep(SWEEP_INTERVAL)).await.is_some() {
        if let Err(error) = delete_expired(&deps).await {
            tracing::warn!(error, "expired tokens and old rows of the audit were not deleted; the leader tries again");
        }
    }
}

async fn delete_expired(deps: &LeaderDeps) -> Result<(), String> {
    let now_ms = clock_skew::majority_time_ms(&deps.consensus, deps.clock).await;
    let now_ms = now_ms.ok_or("no majority of the voters has reported its time")?;
    let audit_cutoff_ms = deps.config.audit_retention.map_or(0, |keep| now_ms.saturating_sub(millis(keep)));
    let permit = deps.consensus.permit(Consistency::Leader).await.map_err(|error| chain(&error))?;
    let view = deps.consensus.view(&permit).map_err(|error| chain(&error))?;
    // Reading may block for long, because there may be very many tokens.
    let expired = tokio::task::spawn_blocking(move || find_expired(&view, now_ms, audit_cutoff_ms)).await;
    let expired = expired.map_err(|error| error.to_string())?.map_err(|error| chain(&error))?;
    let mut has_more_tokens = expired.has_tokens;
    while has_more_tokens {
        let committed = deps.consensus.propose(&AclWrite::DeleteExpiredTokens(now_ms)).await;
        has_more_tokens = committed.map_err(|error| chain(&error))?.outcome;
    }
    for label in &expired.token_labels {
        deps.audit.record(Event {
            kind: event::ACL_CHANGE,
            actor: deps.consensus.identity().name.clone(),
            client_address: String::new(),
            target: without_secrets(deps.consensus.state().view(), &format!("{label} expired")),
            outcome: Outcome::Done,
        });
    }
    if expired.has_audit_rows {
        deps.consensus.propose(&PruneAudit { before_ms: audit_cutoff_ms }).await.map_err(|error| chain(&error))?;
    }
    Ok(())
}

fn find_expired(view: &View, now_ms: u64, audit_cutoff_ms: u64) -> Result<ExpiredData, StateError> {
    let has_expired = |expires_ms| expires_ms != 0 && expires_ms <= now_ms;
    let mut tokens = view.acl_tokens()?;
    tokens.retain(|row| has_expired(row.value.expires_ms));
    let has_tokens = !tokens.is_empty() || view.has_outdated_token_descriptions(now_ms)?;
    let token_labels =
        tokens.iter().filter(|row| row.value.auth_method.is_empty()).map(|row| token_label(&row.value)).collect();
    let has_audit_rows =
        audit_cutoff_ms > 0 && view.audit_rows(None, usize::MAX)?.iter().any(|row| row.event.time_ms < audit_cutoff_ms);
    Ok(ExpiredData { has_tokens, token_labels, has_audit_rows })
}

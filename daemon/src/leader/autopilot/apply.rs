//! Applies the planned step: one change in each round. The next round plans a failed step again.

use super::super::LeaderDeps;
use super::plan::{Absence, RemovalReason, Step};
use crate::audit::{Event, Outcome, event};
use crate::cluster::replaced_servers::{Promotion, ReplacedServers};
use konsul_replication::raft::{Change, ChangeError, Consensus, ObservedMembership, ProposeError};
use konsul_replication::telemetry::{chain, events};
use konsul_state::StateError;

#[derive(Debug, thiserror::Error)]
enum RecordError {
    #[error("read the record")]
    Read(#[from] StateError),
    #[error("write the record")]
    Write(#[from] ProposeError),
}

/// Applies the change, and reports the result to the log and the metrics.
pub(super) async fn apply(deps: &LeaderDeps, seen: &ObservedMembership, step: &Step) {
    let change = match step {
        Step::HandOver { to } => {
            tracing::info!(to, "autopilot transfers leadership, because this node is about to lose its vote");
            if let Err(error) = deps.consensus.membership().step_down_to(*to).await {
                tracing::warn!(to, %error, "leadership was not transferred; autopilot tries again");
            }
            return;
        }
        Step::Flatten => Change::Flatten,
        Step::Promote { id, replaces, demotes } => {
            Change::Promote { id: *id, replaces: replaces.clone(), demotes: *demotes }
        }
        Step::Demote { id, .. } => Change::Demote { id: *id },
        Step::Remove { id, .. } => Change::Remove { id: *id },
    };
    // The change is needed even if the record cannot be written, as on a full disk.
    if let Err(error) = record_replacement(&deps.consensus, seen, step).await {
        tracing::warn!(%change, error = chain(&error), "cannot record whether this change replaces a server");
    }
    match deps.consensus.membership().apply_change(seen, &change).await {
        Ok(()) => report_step(deps, seen, step),
        Err(ChangeError::NotLeader | ChangeError::ConcurrentChange) => {
            tracing::info!(%change, "another client changed the membership at the same time; autopilot starts again");
        }
        Err(error) => {
            let cause = std::error::Error::source(&error).map(ToString::to_string);
            tracing::warn!(%change, %error, cause, "autopilot did not change the membership; it tries again");
        }
    }
}

/// Updates [`ReplacedServers`] for a step that is about to be applied, and drops former members from it. Writes only if it has changed.
async fn record_replacement(consensus: &Consensus, seen: &ObservedMembership, step: &Step) -> Result<(), RecordError> {
    let (before, index) = ReplacedServers::read(&consensus.state().view()?)?;
    let now_ms = consensus.state().cluster_clock().now().cluster_ms;
    let mut after = before.clone();
    after.retain_members(|id| seen.member(id).is_some());
    let voters: Vec<u64> = seen.members.iter().filter(|member| member.is_voter).map(|member| member.peer.id).collect();
    match step {
        Step::Demote { id, .. } => after.record_demotion(*id, &voters, now_ms),
        Step::Promote { id, replaces, demotes } if replaces.is_empty() => {
            after.record_promotion(Promotion { id: *id, demotes: *demotes }, &voters, now_ms);
        }
        // A promotion that replaces a member with the same name needs no record, because that member leaves in the same change.
        Step::Promote { .. } | Step::Flatten | Step::HandOver { .. } | Step::Remove { .. } => {}
    }
    if after != before {
        after.write_if_unchanged(consensus, index).await?;
    }
    Ok(())
}

fn record_in_audit(deps: &LeaderDeps, kind: &'static str, target: String) {
    let client_address = deps.consensus.identity().name.clone();
    deps.audit.record(Event { kind, actor: "autopilot".to_owned(), client_address, target, outcome: Outcome::Done });
}

/// Reports a step that was applied to the log, the metrics and the audit.
fn report_step(deps: &LeaderDeps, seen: &ObservedMembership, step: &Step) {
    let metrics = &deps.metrics.autopilot;
    match step {
        Step::Flatten | Step::HandOver { .. } => {}
        Step::Demote { id, why } => report_demotion(deps, seen, *id, *why),
        Step::Promote { id, replaces, demotes } => {
            let name = member_name(seen, *id);
            tracing::info!(node = id, %name, ?replaces, "a node became a voter");
            metrics.promotions.inc();
            let instead = if replaces.is_empty() { String::new() } else { format!(" in place of {replaces:?}") };
            record_in_audit(deps, event::MEMBER_PROMOTE, format!("{name} (node {id}){instead}"));
            if let Some(silent) = demotes {
                report_demotion(deps, seen, *silent, Absence::Silent);
            }
        }
        Step::Remove { id, why } => {
            let name = member_name(seen, *id);
            tracing::info!(message_id = events::MEMBER_REMOVED, node = id, %name, why = why.as_str(), "a node was removed");
            record_in_audit(deps, event::MEMBER_REMOVE, format!("{name} (node {id}): {}", why.as_str()));
            match why {
                RemovalReason::Dead => metrics.removals.dead.inc(),
                RemovalReason::Replaced => metrics.removals.replaced.inc(),
                RemovalReason::Retired => metrics.removals.retired.inc(),
            };
        }
    }
}

fn report_demotion(deps: &LeaderDeps, seen: &ObservedMembership, id: u64, why: Absence) {
    let name = member_name(seen, id);
    let why = match why {
        Absence::Silent => {
            deps.metrics.autopilot.demotions.inc();
            tracing::warn!(node = id, %name, "a node without contact to the leader lost its vote until it returns");
            "without contact to the leader"
        }
        Absence::Stopping => {
            tracing::info!(node = id, %name, "a node that shuts down gave up its vote until it returns");
            "shutting down"
        }
    };
    record_in_audit(deps, event::MEMBER_DEMOTE, format!("{name} (node {id}): {why}; it votes again when it returns"));
}

fn member_name(seen: &ObservedMembership, id: u64) -> String {
    seen.member(id).map(|member| member.peer.info.name.clone()).unwrap_or_default()
}

//! Keeps the notifiers of 1.1.0 and of this version from contradicting each other during a rolling upgrade.
//!
//! Each version knows some problems that the other does not. One would announce such a problem, and the other its end, again and again.

use super::debouncer::DueChanges;
use crate::client::Client;
use konsul_api::{problems::ProblemReason, upgrade::UpgradeStatus};

/// The newest cluster version of 1.1.0.
const FORMER_CLUSTER_VERSION: u32 = 7;
/// The reasons that 1.1.0 does not know.
const NEW_REASONS: [ProblemReason; 3] =
    [ProblemReason::BackupUnencrypted, ProblemReason::ClusterOpen, ProblemReason::TokenExpiring];
/// The beginnings of the ids of problems that only 1.1.0 finds.
const FORMER_ID_PREFIXES: [&str; 3] = ["backup-destination", "backup-outdated/", "receiver/"];

fn is_new(reason: Option<ProblemReason>) -> bool {
    reason.is_some_and(|reason| NEW_REASONS.contains(&reason))
}

fn is_former(id: &str) -> bool {
    FORMER_ID_PREFIXES.iter().any(|prefix| id.starts_with(prefix))
}

/// Postpones the changes on which the versions disagree, while a server runs 1.1.0.
pub(super) async fn postpone_disputed(due: &mut DueChanges<'_>, client: &Client) -> anyhow::Result<()> {
    let is_disputed = due.new_or_worse.iter().any(|new| is_new(new.problem.reason))
        || due.resolved.iter().any(|(id, _)| is_former(id));
    if !is_disputed {
        return Ok(());
    }
    let status: UpgradeStatus = client.get("/v1/cluster/upgrade").await?;
    if status.members.iter().any(|member| member.newest == Some(FORMER_CLUSTER_VERSION)) {
        due.new_or_worse.retain(|new| !is_new(new.problem.reason));
        due.resolved.retain(|(id, _)| !is_former(id));
    }
    Ok(())
}

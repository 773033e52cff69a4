//! Former members that continue the cluster separately, as the leader has recorded them after a recovery.

use super::wording::with_effect;
use crate::cluster::quorum_loss_recovery::QuorumLossRecovery;
use konsul_api::problems::{Explanation, Problem, ProblemReason, Severity};
use konsul_state::{StateError, View};

/// Returns one problem that names all former members which continue the cluster separately; `None`: there are none.
pub(super) fn find_problem(view: &View) -> Result<Option<Problem>, StateError> {
    let Some((QuorumLossRecovery { mut excluded_members, epoch, .. }, _)) = QuorumLossRecovery::read_record(view)?
    else {
        return Ok(None);
    };
    excluded_members.retain(|member| member.split_brain_since_ms.is_some());
    let Some(since_ms) = excluded_members.iter().filter_map(|member| member.split_brain_since_ms).min() else {
        return Ok(None);
    };
    let hosts: Vec<String> = excluded_members.into_iter().map(|member| member.name).collect();
    let text =
        with_effect(&format!("the cluster also continues on {}", hosts.join(", ")), "both sides may accept writes");
    let explanation = Explanation {
        cause: format!("this side has epoch {epoch} since its take-over, and the other side runs in another epoch"),
        ..Explanation::default()
    };
    let problem = Problem::new("split".to_owned(), ProblemReason::SplitBrain, Severity::Critical, text);
    Ok(Some(Problem { hosts, since: Some(since_ms), explanation, ..problem }))
}

//! Checks that a restore has reached all hosts.

use crate::{
    cluster::silent_agents,
    cmd::compare,
    context::Context,
    exit::{Exit, ExitError},
    host::interrupt::fail_on_ctrl_c,
};
use konsul_api::cluster::StateComparisonResponse;
use serde::Serialize;

/// The state of the hosts after a restore.
#[derive(Debug, Default, Serialize)]
pub(super) struct HostsAfterRestore {
    /// The agents that reach no server. Their clients may still get cached responses with replaced values.
    silent_agents: Option<Vec<String>>,
    comparison: Option<StateComparisonResponse>,
}

impl HostsAfterRestore {
    /// Asks for the agents, and compares the servers. A member stays `None` if its request fails.
    pub(super) async fn fetch(&mut self, context: &Context) -> anyhow::Result<()> {
        let requests = async {
            match silent_agents::fetch_names(context).await {
                Ok(silent) => self.silent_agents = Some(silent),
                Err(error) => context.output.warn(&format!("It is unknown whether all agents reach a server: {error}")),
            }
            compare::compare_states(context).await
        };
        // Since the restore, Ctrl-C no longer ends the process by itself.
        let compared = fail_on_ctrl_c(Box::pin(requests)).await.map_err(|error| {
            partly_done(&format!("the servers could not be compared: {error:#}. Run `konsulctl cluster compare`"))
        });
        require_same_state(self.comparison.insert(compared?))
    }

    /// Returns the lines for the user.
    pub(super) fn describe(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if let Some(silent) = &self.silent_agents
            && !silent.is_empty()
        {
            let names = silent.join(", ");
            lines.push(format!("Silent agents, which may serve earlier values until they reach a server: {names}"));
        }
        match &self.comparison {
            Some(all) if compare::all_states_match(all) => lines.push(compare::comparison_summary(all)),
            Some(comparison) => lines.push(compare::describe(comparison)),
            None => {}
        }
        lines
    }
}

fn require_same_state(comparison: &StateComparisonResponse) -> anyhow::Result<()> {
    if compare::all_states_match(comparison) {
        return Ok(());
    }
    if !comparison.same || comparison.members.iter().any(|member| member.fenced) {
        return Err(partly_done("the servers do not hold the same state; see runbooks/corrupted-storage.md"));
    }
    let silent = comparison.members.iter().filter(|member| member.digest.is_none());
    let silent: Vec<&str> = silent.map(|member| member.name.as_str()).collect();
    Err(partly_done(&format!(
        "not confirmed by {}. A server receives the state when it returns; then run `konsulctl cluster compare`",
        silent.join(", ")
    )))
}

fn partly_done(why: &str) -> anyhow::Error {
    ExitError::with_code(Exit::PartlyDone, format!("the archive was restored, but {why}"))
}

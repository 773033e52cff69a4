//! `konsulctl recover apply`: runs a plan on the host of its survivor.

use super::{
    node::{LocalNodeArgs, read_report},
    plan::describe,
};
use crate::{
    context::Context,
    exit::{Exit, precondition_error},
    terminal::prompt,
};
use konsul_api::recover::{RecoverPlan, RecoverResponse};
use std::path::PathBuf;

/// `konsulctl recover apply`.
#[derive(Debug, clap::Args)]
pub(crate) struct ApplyArgs {
    /// The output of `recover plan --json`
    #[arg(long, value_name = "FILE")]
    plan: PathBuf,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Print what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    node: LocalNodeArgs,
}

pub(super) fn run(apply: &ApplyArgs, context: &Context) -> anyhow::Result<Exit> {
    let plan: RecoverPlan = read_report(&apply.plan, "plan")?;
    if apply.dry_run {
        let here = apply.node.inspect(None)?;
        if (here.node_id, here.last) != (plan.survivor.node_id, plan.survivor.last) {
            return Err(precondition_error(format!(
                "the plan is for {} at index {}, this host holds {} at index {}",
                plan.survivor.name, plan.survivor.last.index, here.name, here.last.index
            )));
        }
        return context.output.print_result(&plan, || format!("{}\n\nNothing was changed", describe(&plan)));
    }
    if !apply.yes && !is_confirmed(&plan, context)? {
        anyhow::bail!("not confirmed; nothing was changed");
    }
    let done = apply.node.recover(&plan)?;
    context.output.print_result(&done, || {
        format!(
            "{}\n\nStart it:            systemctl start konsul\nOn each other host:  move the data directory away, then start it",
            describe_recovery(&done)
        )
    })
}

pub(super) fn describe_recovery(done: &RecoverResponse) -> String {
    let RecoverResponse { name, cluster_id, epoch, backup, .. } = done;
    format!(
        "{name} is now the only voter of cluster {cluster_id}, in epoch {epoch}. Copy of the previous data: {backup}"
    )
}

fn is_confirmed(plan: &RecoverPlan, context: &Context) -> anyhow::Result<bool> {
    let prompt = format!("{}\n\nAre all other nodes of this cluster off, or unreachable for clients?", describe(plan));
    let refusal = "this cannot be undone once the node has started; use --yes to confirm it";
    prompt::ask_confirmation(&prompt, refusal, context.output)
}

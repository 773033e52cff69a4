//! `konsulctl recover run`: the whole recovery on the host of the survivor, from the plan to a node that serves.

use super::{apply::recovered, node::Node, plan, service::Service};
use crate::{
    context::Context,
    exit::{Exit, is_unmet, unmet},
};
use konsul_api::recover::{RecoverPlan, StoppedNode};
use std::path::PathBuf;

/// `konsulctl recover run`.
#[derive(Debug, clap::Args)]
#[command(args_override_self = true)]
pub(crate) struct Run {
    /// Data of the nodes on other hosts: answers of `recover inspect --json`, or data directories
    #[arg(value_name = "SOURCE")]
    sources: Vec<PathBuf>,
    /// Lost voter that is off and stays off; repeat the option for each one. A lost voter that returns without contact to the survivor
    /// could continue by itself
    #[arg(long, value_name = "NODE")]
    dead: Vec<String>,
    /// The id of the cluster, as the plan prints it, to confirm that it is the right one
    #[arg(long, visible_alias = "yes-i-am", value_name = "ID", required_unless_present = "dry_run")]
    cluster: Option<String>,
    #[command(flatten)]
    service: Service,
    /// Print which node would continue and what would be lost, and change nothing. The node stops for a moment
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    node: Node,
}

pub(super) async fn run(run: &Run, context: &Context) -> anyhow::Result<Exit> {
    run.node.check_readable()?;
    let halted = run.service.halt(&run.node, context).await?;
    let plan = run.plan(&halted.data);
    if run.dry_run || plan.is_err() {
        run.service.resume(&halted, context.output)?;
    }
    let plan = plan?;
    context.output.step("plan", &plan, || plan::in_words(&plan))?;
    if run.dry_run {
        let start = &run.service.start_with;
        let text = format!("would make this node the only voter, after a copy of its data, and run: {start}");
        context.output.step("start", start, || text)?;
        return Ok(Exit::Done);
    }
    let done = match run.node.recover(&plan) {
        Ok(done) => done,
        Err(error) => {
            // Otherwise, the data may be half changed.
            if is_unmet(&error) {
                run.service.resume(&halted, context.output)?;
            }
            return Err(error);
        }
    };
    context.output.step("recover", &done, || recovered(&done))?;
    run.service.start("the cluster was recovered", context).await?;
    let text = "the node leads. On each other host: sudo konsulctl recover rejoin -    # with a token from here";
    context.output.step("ready", &done.name, || text.to_owned())?;
    Ok(Exit::Done)
}

impl Run {
    /// Decides which node continues. `here`: the data of the node on this host.
    fn plan(&self, here: &StoppedNode) -> anyhow::Result<RecoverPlan> {
        let mut all = vec![here.clone()];
        all.extend(self.node.read_all(&self.sources)?);
        let plan = plan::plan(all)?;
        self.check(here, &plan)?;
        Ok(plan)
    }

    /// Checks that the plan is about this node and the named cluster, and that the user has confirmed the loss of each lost voter.
    fn check(&self, here: &StoppedNode, plan: &RecoverPlan) -> anyhow::Result<()> {
        let (here, survivor) = (&here.name, &plan.survivor.name);
        if here != survivor {
            return Err(unmet(format!(
                "{survivor} has more of the log than {here}: run this on the host of {survivor}"
            )));
        }
        let Some(named) = self.cluster.as_ref().filter(|_| !self.dry_run) else { return Ok(()) };
        if *named != plan.cluster_id {
            return Err(unmet(format!("this is cluster {}, not {named}: nothing was changed", plan.cluster_id)));
        }
        let is_other =
            |name: &&String| plan.survivor.members.iter().any(|member| member.name == **name && name != &survivor);
        if let Some(name) = self.dead.iter().find(|name| !is_other(name)) {
            return Err(unmet(format!(
                "--dead {name}: the cluster has no other member with this name; nothing was changed"
            )));
        }
        match plan.missing.iter().find(|name| !self.dead.contains(name)) {
            Some(name) => Err(unmet(format!(
                "according to the plan, {name} is lost: make sure that it is off and stays off, then add --dead {name}"
            ))),
            None => Ok(()),
        }
    }
}

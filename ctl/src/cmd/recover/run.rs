//! `konsulctl recover run`: the whole recovery on the host of the survivor, from the plan to a node that serves.

use super::{
    node::LocalNodeArgs,
    plan,
    risks::{AcceptedRisks, last_position},
    running_node,
    service::{ServiceControlArgs, StoppedService, check_recovery_needed},
};
use crate::{
    context::Context,
    exit::{Exit, is_precondition_error, precondition_error},
    output::Output,
};
use konsul_api::{
    archive::ArchivedMember,
    recover::{PreRecoverySurvey, RecoverPlan, RecoverResponse, StoppedNode, SurveyReply},
};
use std::path::PathBuf;

/// `konsulctl recover run`.
#[derive(Debug, clap::Args)]
#[command(args_override_self = true)]
pub(crate) struct RecoverRunArgs {
    /// Data of the nodes on other hosts: reports of `recover inspect --json`, or data directories
    #[arg(value_name = "SOURCE")]
    sources: Vec<PathBuf>,
    /// Member that is off and stays off; repeat the option for each one. Lost voters that return without contact to the survivor
    /// could continue by themselves
    #[arg(long, value_name = "NODE")]
    dead: Vec<String>,
    /// The id of the cluster, as the plan prints it, to confirm that it is the right one
    #[arg(long, value_name = "ID", required_unless_present = "dry_run")]
    cluster: Option<String>,
    #[command(flatten)]
    service: ServiceControlArgs,
    /// Print which node would continue and what would be lost, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    node: LocalNodeArgs,
    #[command(flatten)]
    risks: AcceptedRisks,
}

/// The work that is left.
enum RemainingWork {
    BecomeOnlyVoter(Box<RecoverPlan>),
    /// An earlier run has made the node with this name the only voter.
    StartRecoveredNode(String),
}

/// Plans while the node still runs, so that a refusal does not stop it. Then stops the node, plans again with its data, and recovers it. A
/// node that was running is started again if the second plan is refused or interrupted.
pub(super) async fn run(run: &RecoverRunArgs, context: &Context) -> anyhow::Result<Exit> {
    let output = context.output;
    // The plan names the members that do not answer.
    context.has_printed_reachability.set(true);
    run.node.check_readable()?;
    let stopped_node = run.node.inspect_if_stopped()?;
    let is_running = stopped_node.is_none();
    let mut earlier_survey = None;
    if is_running {
        if !run.risks.allow_ending_majority {
            // The override is not named, because here it would end a cluster that works.
            check_recovery_needed(context, "").await?;
        }
        match running_node::inspect(&run.node, context).await? {
            Some((here, survey)) => {
                let work = run.plan_remaining_work(&here, || Ok(survey.clone()))?;
                if matches!(work, RemainingWork::BecomeOnlyVoter(_)) {
                    check_space(&survey)?;
                }
                if run.dry_run {
                    return run.show_plan(&work, output);
                }
                earlier_survey = Some(survey);
            }
            None if run.dry_run => {
                return Err(precondition_error(
                    "the node of this host runs, but did not report its status; name its address with --server, or stop it first",
                ));
            }
            None => {
                output.note("Note: the node of this host did not report its status, so it is stopped to read its data")
            }
        }
    }

    let mut halted = run.service.halt(is_running, output)?;
    let decided = halted.run_step(|| run.plan_for_stopped_node(stopped_node, earlier_survey, output)).await;
    // An interruption takes precedence over the decision.
    if let Err(interruption) = halted.check_signals().await {
        return Err(halted.restart_after_error(interruption));
    }
    let work = match decided {
        Ok(work) => work,
        Err(error) => return Err(halted.restart_after_error(error)),
    };
    if run.dry_run {
        return Ok(Exit::Done);
    }
    complete_recovery(work, &run.node, halted, context).await
}

/// Fails if the survey found too little space for the copy of the data. This check is for a dry run and for a node that still runs. A
/// stopped node tries the copy instead, because it takes no space on some file systems.
fn check_space(survey: &PreRecoverySurvey) -> anyhow::Result<()> {
    if survey.missing_bytes == 0 {
        return Ok(());
    }
    Err(precondition_error(format!(
        "a take-over first copies the log, and the disk of {} has no space for that; nothing was changed. Free at least \
         {} MiB there",
        survey.data_dir,
        survey.missing_bytes.div_ceil(1 << 20)
    )))
}

async fn complete_recovery(
    work: RemainingWork,
    node: &LocalNodeArgs,
    mut halted: StoppedService<'_>,
    context: &Context,
) -> anyhow::Result<Exit> {
    let name = match work {
        RemainingWork::StartRecoveredNode(name) => name,
        RemainingWork::BecomeOnlyVoter(plan) => match halted.run_step(|| node.recover(&plan)).await {
            Ok(done) => {
                context.output.print_step_result("recover", &done, || describe_recovery(&done))?;
                done.name
            }
            Err(error) if is_precondition_error(&error) => return Err(halted.restart_after_error(error)),
            // The data may be half changed.
            Err(error) => {
                return Err(error.context("the node is stopped; run this command again to complete the take-over"));
            }
        },
    };
    halted.start("the cluster was recovered", context).await?;
    let text = "the node leads. On each other host: sudo konsulctl recover rejoin -    # with a token from here";
    context.output.print_step_result("ready", &name, || text.to_owned())?;
    Ok(Exit::Done)
}

fn describe_recovery(done: &RecoverResponse) -> String {
    let RecoverResponse { name, cluster_id, epoch, backup, .. } = done;
    format!(
        "{name} is now the only voter of cluster {cluster_id}, in epoch {epoch}. Copy of the previous data: {backup}"
    )
}

impl RecoverRunArgs {
    /// Decides and prints the work. `inspected`: the data of the node, if it was stopped from the beginning.
    fn plan_for_stopped_node(
        &self,
        inspected: Option<StoppedNode>,
        earlier_survey: Option<PreRecoverySurvey>,
        output: Output,
    ) -> anyhow::Result<RemainingWork> {
        let here = match inspected {
            Some(here) => here,
            None => self.node.inspect(None)?,
        };
        let work = self.plan_remaining_work(&here, || self.survey_members(&here, earlier_survey))?;
        self.show_plan(&work, output)?;
        Ok(work)
    }

    /// Prints the plan, and in a dry run the steps that would follow.
    fn show_plan(&self, work: &RemainingWork, output: Output) -> anyhow::Result<Exit> {
        let start = &self.service.start_with;
        let text = match work {
            RemainingWork::BecomeOnlyVoter(plan) => {
                output.print_step_result("plan", plan, || plan::describe(plan))?;
                format!("would make this node the only voter, after a copy of its data, and run: {start}")
            }
            RemainingWork::StartRecoveredNode(name) => {
                output.note(&format!("{name} is the only voter already"));
                format!("would run: {start}")
            }
        };
        if self.dry_run {
            output.print_step_result("start", start, || text)?;
        }
        Ok(Exit::Done)
    }

    /// Asks the other members while this node is stopped. After an `earlier` survey, only those that answered are asked again.
    fn survey_members(
        &self,
        here: &StoppedNode,
        earlier: Option<PreRecoverySurvey>,
    ) -> anyhow::Result<PreRecoverySurvey> {
        let Some(mut survey) = earlier else { return self.node.survey_members(&here.members) };
        let answered: Vec<ArchivedMember> =
            here.members.iter().filter(|member| has_answered(&survey, &member.name)).cloned().collect();
        let again = self.node.survey_members(&answered)?;
        self.risks.check_still_reachable(&again)?;
        // The new replies replace those of the members that had answered.
        survey.members.retain(|member| last_position(member).is_none());
        survey.members.extend(again.members);
        Ok(survey)
    }

    /// Decides whether this node continues. `here`: the node on this host. `ask`: returns the replies of the other members.
    fn plan_remaining_work(
        &self,
        here: &StoppedNode,
        ask: impl FnOnce() -> anyhow::Result<PreRecoverySurvey>,
    ) -> anyhow::Result<RemainingWork> {
        // `--allow-two-clusters` accepts a node that its cluster has left behind.
        let left_behind = if self.risks.allow_two_clusters { None } else { here.left_behind.clone() };
        let here = &StoppedNode { left_behind, ..here.clone() };
        let is_alone = matches!(here.members.as_slice(), [only] if only.id == here.node_id);
        let is_usable = here.damage.is_none() && here.left_behind.is_none();
        let is_recovered_already = here.epoch > 0 && is_alone && is_usable;
        if is_recovered_already {
            self.check_cluster_id(&here.cluster_id)?;
            self.risks.check_resumed_recovery(here, &ask()?)?;
            return Ok(RemainingWork::StartRecoveredNode(here.name.clone()));
        }
        let mut all = vec![here.clone()];
        all.extend(self.node.inspect_sources(&self.sources)?);
        let plan = plan::plan(all)?;
        let name = &here.name;
        let survivor = &plan.survivor.name;
        if name != survivor {
            return Err(precondition_error(format!(
                "{survivor} has more of the log than {name}: run this on the host of {survivor}"
            )));
        }
        self.check_cluster_id(&plan.cluster_id)?;
        let survey = ask()?;
        self.risks.check(here, &survey)?;
        let plan = plan::with_member_replies(plan, &survey.members);
        if self.dry_run {
            check_space(&survey)?;
        } else {
            self.check_dead_are_confirmed(&plan, &survey)?;
            let is_accounted_for = |member: &str| {
                plan.nodes.iter().any(|node| node.name == member) || self.dead.iter().any(|dead| dead == member)
            };
            self.risks.check_no_member_stopped(&survey, is_accounted_for)?;
        }
        Ok(RemainingWork::BecomeOnlyVoter(Box::new(plan)))
    }

    fn check_cluster_id(&self, id: &str) -> anyhow::Result<()> {
        if !self.dry_run
            && let Some(named) = &self.cluster
            && named != id
        {
            return Err(precondition_error(format!("this is cluster {id}, not {named}: nothing was changed")));
        }
        Ok(())
    }

    /// Checks that the user has confirmed the loss of each lost voter.
    fn check_dead_are_confirmed(&self, plan: &RecoverPlan, survey: &PreRecoverySurvey) -> anyhow::Result<()> {
        let survivor = &plan.survivor;
        let others: Vec<&String> =
            survivor.members.iter().map(|member| &member.name).filter(|name| **name != survivor.name).collect();
        if let Some(name) = self.dead.iter().find(|name| !others.contains(name)) {
            return Err(precondition_error(format!(
                "--dead {name}: the cluster has no other member with this name; nothing was changed"
            )));
        }
        let unconfirmed: Vec<&String> = plan.missing.iter().filter(|name| !self.dead.contains(name)).collect();
        if let Some(name) = unconfirmed.iter().find(|name| is_silent(survey, name)) {
            return Err(precondition_error(format!(
                "according to the plan, {name} is lost, but its host may be up: start its node there with `sudo systemctl \
                 start konsul`. If it cannot run, make sure that it stays off, then add --dead {name}"
            )));
        }
        match unconfirmed.first() {
            Some(name) => Err(precondition_error(format!(
                "according to the plan, {name} is lost: make sure that it is off and stays off, then add --dead {name}"
            ))),
            None => Ok(()),
        }
    }
}

fn has_answered(survey: &PreRecoverySurvey, name: &str) -> bool {
    survey.members.iter().any(|member| member.name == name && last_position(member).is_some())
}

/// Returns whether the host of this member may be up, although its node does not answer.
fn is_silent(survey: &PreRecoverySurvey, name: &str) -> bool {
    survey.members.iter().any(|member| member.name == name && matches!(member.reply, SurveyReply::Silent(_)))
}

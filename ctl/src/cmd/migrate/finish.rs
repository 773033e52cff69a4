//! `konsulctl migrate finish`: ends the move for good. One conditional write decides that, and each host then finishes by itself.

use crate::{
    context::Context,
    exit::{Exit, precondition_error},
    migration::{
        finish::{FinishResponses, request_finish_phase, require_server},
        record::{self, ConsulDependents, FinishPhase, MigrationState, PROTOCOL_VERSION, Step, StoredMigrationState},
    },
    terminal::prompt,
};
use anyhow::ensure;
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

const DEPENDENCY_LIST_TIMEOUT: Duration = Duration::from_secs(20);
/// Servers may have to restart one after the other.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(90);

/// `konsulctl migrate finish`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it once, on any server, after the switch. It shows what still depends on Consul on each host, \
                  and asks for confirmation. Afterwards a rollback is no longer possible, and the files in Consul's \
                  directory have no effect.\n\n\
                  Each host copies the certificates and scripts that Konsul uses from Consul's directories, and then \
                  restarts Konsul when the cluster can spare it. It keeps the name of Consul's unit for the units that \
                  require it, and disables konsul-migrate.service. The tokens that were created for the migration are deleted. \
                  Consul itself is not removed.\n\n\
                  A host that is off finishes when it returns. The command can be repeated. Exit code 7 if a host has not \
                  finished.\n\n\
                  Examples:\n  sudo konsulctl migrate finish --dry-run\n  sudo konsulctl migrate finish"
)]
pub(crate) struct FinishArgs {
    /// Only show what depends on Consul
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

impl FinishResponses {
    /// Returns a paragraph in which equal lines of several hosts appear once.
    fn merged_paragraph(&self, heading: &str, list: impl Fn(&ConsulDependents) -> &BTreeSet<String>) -> String {
        let mut hosts = BTreeMap::<_, Vec<&str>>::new();
        for (name, dependencies) in &self.hosts {
            for line in list(dependencies) {
                hosts.entry(line).or_default().push(name);
            }
        }
        paragraph(heading, hosts.iter().map(|(line, names)| format!("on {}, {line}", names.join(", "))))
    }

    fn describe_remaining_work(&self, heading_of_missing: &str) -> String {
        self.merged_paragraph("Change these yourself before you remove Consul", |it| &it.remaining)
            + &paragraph(heading_of_missing, self.missing.iter().map(|(name, why)| format!("{name} {why}")))
    }

    fn describe_outcome(&self) -> String {
        self.describe_remaining_work("These hosts finish when possible")
            + "The migration is finished. Services are defined in /etc/konsul/services.d, and Consul can be removed"
            + if self.missing.is_empty() { "." } else { " from the other hosts." }
    }
}

fn paragraph(heading: &str, lines: impl Iterator<Item = String>) -> String {
    let lines: String = lines.map(|line| format!("  {line}\n")).collect();
    if lines.is_empty() { lines } else { format!("{heading}:\n{lines}\n") }
}

/// Shows what depends on Consul and records the decision to finish, unless an earlier run has decided. Then waits for the hosts, and
/// reports those that have not finished. A dry run also asks the hosts for their dependencies, but neither decides nor awaits the finish.
pub(super) async fn run(args: &FinishArgs, context: &Context) -> anyhow::Result<Exit> {
    let konsul = &context.client;
    // The first read only waits for a Konsul that is starting. The second one requires the state to exist.
    StoredMigrationState::read_with_retry(DEPENDENCY_LIST_TIMEOUT, konsul).await?;
    let mut record = StoredMigrationState::read(konsul).await?;
    require_server(konsul).await?;
    if !record.state.is_finished() {
        show_dependencies(&mut record, context).await?;
        if args.dry_run {
            return Ok(Exit::Done);
        }
        let refusal = "you cannot roll back to Consul afterwards; confirm that with --yes";
        let is_confirmed = args.yes || prompt::ask_confirmation("Finish the migration?", refusal, context.output)?;
        ensure!(is_confirmed, "not confirmed; nothing was changed");
        request_finish_phase(&mut record, FinishPhase::Decided, konsul).await?;
    }
    let timeout = if args.dry_run { Duration::ZERO } else { TAKEOVER_TIMEOUT };
    let responses = FinishResponses::wait_for_all(timeout, &record.state, context).await?;
    context.output.print_step_result("done", &responses, || responses.describe_outcome())?;
    Ok(if responses.missing.is_empty() { Exit::Done } else { Exit::PartlyDone })
}

/// Proposes the finish to all hosts, and prints what they report as still depending on Consul.
async fn show_dependencies(record: &mut StoredMigrationState, context: &Context) -> anyhow::Result<()> {
    let konsul = &context.client;
    if record.state.step != Step::Switched {
        return Err(precondition_error(format!(
            "the migration can be finished only after the switch; now: {}",
            record.state.step.describe()
        )));
    }
    let awaited = FinishResponses::read(&record.state, konsul).await?.awaited;
    let older: Vec<String> =
        awaited.into_iter().filter(|(_, host)| host.version < PROTOCOL_VERSION).map(|(name, _)| name).collect();
    if !older.is_empty() {
        return Err(precondition_error(format!(
            "these hosts have an older Konsul: {}. Upgrade it, and run `sudo systemctl enable --now konsul-migrate` there",
            older.join(", ")
        )));
    }
    request_finish_phase(record, FinishPhase::Proposed { round: record.index }, konsul).await?;
    let mut responses = FinishResponses::wait_for_all(DEPENDENCY_LIST_TIMEOUT, &record.state, context).await?;
    let left_out_hosts = &record.state.without - &record::joined_hosts(konsul).await?;
    for name in left_out_hosts {
        responses
            .missing
            .insert(name, "was left out; `migrate prepare` takes it over only until `migrate finish`".into());
    }
    context.output.print_step_result("dependencies", &responses, || {
        responses.merged_paragraph("Depends on Consul, and is taken over", |it| &it.taken_over)
            + &responses.describe_remaining_work("The dependencies of these hosts are unknown")
            + "Finishing disables konsul-migrate.service and deletes the tokens that the migration created. Afterwards, the \
               files in Consul's directory have no effect, and you cannot roll back."
    })
}

/// Replaces `migrate status` after the decision, with the same fields.
pub(super) async fn show_status(state: &MigrationState, context: &Context) -> anyhow::Result<Exit> {
    require_server(&context.client).await?;
    let responses = FinishResponses::read(state, &context.client).await?;
    let mut hosts = responses.missing.clone();
    hosts.extend(responses.hosts.keys().map(|name| (name.clone(), "finished".to_owned())));
    let status = json!({ "step": state.step, "finished": true, "hosts": hosts, "failure": null, "stays_behind": [],
        "differences": [], "unknown": null });
    context.output.print_result(&status, || responses.describe_outcome())
}

//! `konsulctl upgrade run`: installs a new binary on one node after the other, and the old one again where the new one fails.

use super::{
    agents::AgentVersions,
    checks,
    install_method::{InstallArgs, InstallMethod, TargetBinary},
    nodes::{Node, NodeQueryRunner},
    old_releases,
    plan::{NodeUpgrade, upgrade_order},
    progress_file::{self, ProgressFile},
    ssh_runner::{SshLoginArgs, SshRunner},
};
use crate::{
    context::Context,
    exit::{Exit, ExitError},
    format::duration,
    host::interrupt::StopSignals,
    terminal::prompt,
};
use konsul_api::{cluster::ClusterStatus, upgrade::UpgradeStatus};
use serde::Serialize;
use std::{
    path::PathBuf,
    time::{Duration, Instant},
};
use tokio::time::sleep;

/// Interval between health checks of a node.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which a healthy node may fail to answer before it counts as unhealthy.
const UNHEALTHY_THRESHOLD: Duration = Duration::from_secs(5);

/// `konsulctl upgrade run`.
#[derive(Debug, clap::Args)]
#[command(args_override_self = true)]
pub(crate) struct UpgradeRunArgs {
    #[command(flatten)]
    install: InstallArgs,
    /// With packages: host of any node, which is queried about the cluster [default: the servers of --server]
    #[arg(long, value_name = "HOST", requires = "package")]
    via: Option<String>,
    #[command(flatten)]
    login: SshLoginArgs,
    /// How long the first node is watched with its new version; the others are watched for a quarter of this time
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = duration::parse_seconds)]
    soak: Duration,
    /// How long a node may take to become healthy
    #[arg(long, value_name = "DURATION", default_value = "120s", value_parser = duration::parse_seconds)]
    gate: Duration,
    /// Maximum age of the last verified backup; 0: no backup is needed
    #[arg(long, value_name = "DURATION", default_value = "3600s", value_parser = duration::parse_seconds)]
    backup_age: Duration,
    /// File with the progress, for a run that continues this one [default: konsul-rolling-upgrade-CLUSTER in $XDG_STATE_HOME or
    /// ~/.local/state]
    #[arg(long, value_name = "FILE")]
    state: Option<PathBuf>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Check all preconditions, print the steps in their order, and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// The result of a step, for --json.
#[derive(Debug, Serialize)]
struct StepEvent<'a> {
    node: &'a str,
    detail: &'a str,
}

/// A running upgrade.
struct RollingUpgrade<'a> {
    install_method: InstallMethod,
    query_runner: NodeQueryRunner,
    progress: ProgressFile,
    ordered_nodes: Vec<NodeUpgrade>,
    health_timeout: Duration,
    context: &'a Context,
}

pub(super) async fn run(run: UpgradeRunArgs, context: &Context) -> anyhow::Result<Exit> {
    let yes = run.yes;
    let dry_run = run.dry_run;
    let mut upgrade = RollingUpgrade::prepare(run, context).await?;
    upgrade.show_plan(dry_run)?;
    upgrade.show_agents().await?;
    if dry_run {
        return Ok(Exit::Done);
    }
    let refusal = "an upgrade restarts every server; use --yes to confirm it";
    if !yes && !prompt::ask_confirmation("Upgrade these nodes?", refusal, context.output)? {
        anyhow::bail!("not confirmed; nothing was changed");
    }
    // Signals are handled only from here on. Before, a signal ends the program at once, also while it waits for a confirmation.
    let mut stop = StopSignals::listen()?;
    tokio::select! {
        done = Box::pin(upgrade.upgrade_all()) => done,
        // Returning closes the connections to the hosts.
        () = stop.recv() => {
            Err(ExitError::with_code(Exit::Interrupted, "interrupted; the same command continues where this run stopped"))
        }
    }
}

/// Says whether the upgrade has to be finalized. A rollback does not, and neither does a release with the same cluster version.
fn next_step(status: Option<&UpgradeStatus>) -> &'static str {
    match status {
        Some(status) if status.newest <= status.cluster_version => "There is nothing to finalize",
        Some(_) => {
            "When the new version has proved itself for some days, run konsulctl upgrade finalize. Older binaries cannot run afterwards"
        }
        None => "konsulctl upgrade status shows whether the upgrade has to be finalized",
    }
}

impl<'a> RollingUpgrade<'a> {
    /// Checks all preconditions, ordered so that each check can rely on the previous ones.
    async fn prepare(run: UpgradeRunArgs, context: &'a Context) -> anyhow::Result<Self> {
        let install_method = InstallMethod::from_args(run.install)?;
        let ssh = match install_method {
            InstallMethod::Packages { .. } => Some(SshRunner::new(run.login, run.via.as_deref())?),
            InstallMethod::ShellCommands { .. } => None,
        };
        if let (Some(ssh), Some(via)) = (&ssh, &run.via) {
            ssh.check_login(via, None).await?;
        }
        let servers: Vec<String> = context.client.servers().iter().map(ToString::to_string).collect();
        let query_runner = NodeQueryRunner { servers: servers.join(","), ssh, via_host: run.via };
        let cluster_id = checks::fetch_status_with_leader(&query_runner).await?.cluster_id;
        let path = match run.state {
            Some(path) => path,
            None => progress_file::default_path(&cluster_id)?,
        };
        let progress = ProgressFile::open(path, &cluster_id, &install_method.id()?)?;
        let members = checks::fetch_members(&query_runner).await?;
        let Some(ordered_nodes) = upgrade_order(&members, run.soak.as_secs(), |node| progress.is_done(node)) else {
            return Err(ExitError::with_code(Exit::Leaderless, "the cluster has no leader; see runbooks/no-leader.md"));
        };
        let all: Vec<&Node> = ordered_nodes.iter().map(|turn| &turn.node).collect();
        checks::require_reachable(&all, &install_method, &query_runner).await?;
        checks::require_healthy(&members, &query_runner).await?;
        checks::require_equal_states(all[0], &query_runner).await?;
        old_releases::require_none(&query_runner, context).await?;
        checks::require_recent_backup(run.backup_age, &query_runner).await?;
        Ok(Self { install_method, query_runner, progress, ordered_nodes, health_timeout: run.gate, context })
    }

    /// Upgrades every node that does not run the new binary yet.
    async fn upgrade_all(&mut self) -> anyhow::Result<Exit> {
        self.progress.record_start()?;
        for turn in self.ordered_nodes.clone().iter().filter(|turn| !turn.done) {
            self.upgrade_node(turn).await?;
        }
        self.progress.remove()?;
        self.show_agents().await?;
        let status = self.query_runner.query_cluster(&["--json", "upgrade", "status"]).await?.json();
        let text = || format!("all servers run the new version. {}", next_step(status.as_ref()));
        self.context.output.print_step_result("upgraded", &self.ordered_nodes, text)?;
        Ok(Exit::Done)
    }

    /// Prints the plan: as the result of a dry run, or as a note before a real one.
    fn show_plan(&self, dry_run: bool) -> anyhow::Result<()> {
        let output = self.context.output;
        if output.is_json() {
            return output.print_step_result("plan", &self.ordered_nodes, String::new);
        }
        for NodeUpgrade { node: Node { name, host, .. }, soak_s, done } in &self.ordered_nodes {
            match (done, dry_run) {
                (true, _) => output.print_line(format!("{name} already runs the new version"))?,
                (false, true) => {
                    output.print_line(format!("would upgrade {name} ({host}) and watch it for {soak_s} s"))?
                }
                (false, false) => output.note(&format!("Plan: upgrade {name} ({host}) and watch it for {soak_s} s")),
            }
        }
        Ok(())
    }

    /// Names the agents, because the operator has to upgrade them.
    async fn show_agents(&self) -> anyhow::Result<()> {
        let response = self.query_runner.query_cluster(&["--json", "nodes"]).await?;
        let agents = match response.json() {
            Some(hosts) => AgentVersions::from_hosts(hosts),
            None => AgentVersions::Unknown(response.one_line_text()),
        };
        let Some(versions) = agents.describe() else { return Ok(()) };
        let text = || format!("This command does not upgrade agents; install the package on their hosts:\n{versions}");
        self.context.output.print_step_result("agents", &agents, text)
    }

    fn report_step(&self, step: &str, node: &Node, detail: &str) -> anyhow::Result<()> {
        let event = StepEvent { node: &node.name, detail };
        self.context.output.print_step_result(step, &event, || format!("{}: {detail}", node.name))
    }

    /// Upgrades one node, and rolls it back if that fails. An error ends the whole upgrade, also after a successful rollback.
    async fn upgrade_node(&mut self, turn: &NodeUpgrade) -> anyhow::Result<()> {
        let node = &turn.node;
        self.report_step("turn", node, "upgrading")?;
        self.hand_over_leadership(node).await?;
        self.wait_until_restartable(node).await?;
        let soak = Duration::from_secs(turn.soak_s);
        let why = match self.install_and_soak(TargetBinary::New, node, soak).await {
            Ok(()) => return self.record_upgraded(node),
            Err(why) => why,
        };
        let name = &node.name;
        self.context.output.error(&format!("{name}: {why:#}; rolling it back"));
        if let Err(why) = self.install_and_soak(TargetBinary::Old, node, Duration::ZERO).await {
            let text = format!(
                "{name} is not healthy with the old version either ({why:#}); do not change another node, and see \
                 runbooks/rolling-upgrade.md"
            );
            return Err(ExitError::with_code(Exit::PartlyDone, text));
        }
        if !self.progress.is_any_done() {
            self.progress.remove()?;
        }
        let text = format!(
            "{name} runs the old version again and is healthy; no other node was changed. Find the cause before you \
             start again"
        );
        Err(ExitError::with_code(Exit::RolledBack, text))
    }

    fn record_upgraded(&mut self, node: &Node) -> anyhow::Result<()> {
        if let Err(error) = self.progress.mark_done(&node.name) {
            let text = format!(
                "{}: the progress could not be saved, so a later run would upgrade this node again: {error:#}",
                node.name
            );
            self.context.output.error(&text);
        }
        self.report_step("done", node, "runs the new version and is healthy")
    }

    /// Transfers leadership if this node is the leader. Tries each other node in turn, and aborts if none takes over.
    async fn hand_over_leadership(&self, node: &Node) -> anyhow::Result<()> {
        let mut others = self.ordered_nodes.iter().map(|turn| &turn.node.name).filter(|other| **other != node.name);
        // The role is checked before each try, because a transfer that has timed out may still succeed, or end in an election.
        while self.is_leader(node).await? {
            let Some(other) = others.next() else {
                return Err(self.abort_error(format!("{} did not transfer leadership; it was not changed", node.name)));
            };
            let response = self.query_runner.query(node, &["cluster", "transfer-leadership", "--to", other]).await?;
            if response.is_success() {
                return self.report_step("leadership", node, &response.one_line_text());
            }
            self.context.output.note(&response.one_line_text());
        }
        Ok(())
    }

    async fn is_leader(&self, node: &Node) -> anyhow::Result<bool> {
        let status: Option<ClusterStatus> =
            self.query_runner.query(node, &["--json", "cluster", "status"]).await?.json();
        Ok(status.and_then(|status| status.leader).is_some_and(|leader| leader.name == node.name))
    }

    async fn wait_until_restartable(&self, node: &Node) -> anyhow::Result<()> {
        let _busy =
            self.context.output.spinner(format!("{}: waiting until the cluster can continue without it", node.name));
        let wait = format!("{}s", self.health_timeout.as_secs());
        let response = self.query_runner.query(node, &["cluster", "can-restart", "--wait", &wait]).await?;
        if response.is_success() {
            return self.report_step("can-restart", node, &response.one_line_text());
        }
        let text = format!(
            "the cluster cannot continue without {}, which was not changed: {}",
            node.name,
            response.one_line_text()
        );
        Err(self.abort_error(text))
    }

    fn abort_error(&self, text: String) -> anyhow::Error {
        if self.progress.is_any_done() {
            let text =
                format!("{text}; some nodes run the new version: solve the problem, then run this command again");
            return ExitError::with_code(Exit::PartlyDone, text);
        }
        anyhow::Error::msg(text)
    }

    /// Installs a binary on the node, and checks that the node stays healthy for the time `soak`.
    async fn install_and_soak(&self, binary: TargetBinary, node: &Node, soak: Duration) -> anyhow::Result<()> {
        self.install_method.install(binary, node, &self.query_runner, self.context.output).await?;
        let busy = self.context.output.spinner(format!("{}: waiting until it is healthy", node.name));
        if !self.is_healthy_within(self.health_timeout, node).await? {
            let gate = self.health_timeout.as_secs();
            let why = self.reported_problems(node).await?;
            anyhow::bail!("it is not healthy after {gate} s: {why}");
        }
        busy.set_message(format!("{}: watching it for {soak:?}", node.name));
        let end = Instant::now() + soak;
        while Instant::now() < end {
            sleep(2 * POLL_INTERVAL).await;
            // A single missed response does not make the node unhealthy.
            if !self.is_healthy_within(UNHEALTHY_THRESHOLD, node).await? {
                anyhow::bail!("it was healthy, but no longer is: {}", self.reported_problems(node).await?);
            }
        }
        let response = self.query_runner.query(node, &["cluster", "compare"]).await?;
        anyhow::ensure!(
            response.is_success(),
            "it cannot confirm that the nodes hold the same state: {}",
            response.one_line_text()
        );
        Ok(())
    }

    async fn is_healthy_within(&self, timeout: Duration, node: &Node) -> anyhow::Result<bool> {
        let end = Instant::now() + timeout;
        while !self.query_runner.is_healthy(node).await? {
            if Instant::now() >= end {
                return Ok(false);
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(true)
    }

    /// Returns the problems that the node reports.
    async fn reported_problems(&self, node: &Node) -> anyhow::Result<String> {
        let ready = self.query_runner.query(node, &["health", "--ready"]).await?;
        let health = self.query_runner.query(node, &["autopilot", "health"]).await?;
        Ok(format!("{} {}", ready.one_line_text(), health.one_line_text()))
    }
}

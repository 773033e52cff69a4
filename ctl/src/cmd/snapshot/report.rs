//! `konsulctl snapshot report` and `status`.

use super::settings;
use crate::{
    backup::{
        recognition,
        report::{clear_failure, cluster_status, send_failure_cause},
    },
    backup_conf::BackupConf,
    cluster::{host_settings, problems::NO_OFF_HOST_BACKUP},
    context::Context,
    exit::Exit,
    format::duration::now_ms,
    output,
};
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use konsul_api::{
    archive::{
        BackupDestination, BackupFailure, BackupOperation, BackupSettings, BackupStatus, CompletedBackup,
        RestorablePeriod,
    },
    cluster::{ClusterStatus, Member, MemberState},
};

/// `konsulctl snapshot report`.
#[derive(Debug, clap::Args)]
pub(crate) struct ReportArgs {
    /// The job: the daily backup (saved), the weekly test (verified), the archived log, or the settings
    #[arg(value_parser = PossibleValuesParser::new(BackupOperation::ALL.map(BackupOperation::as_str)).try_map(parse_kind))]
    pub(crate) job: BackupOperation,
    /// Clear the failure of this job on this host, for example after you disabled it
    #[arg(long, required_unless_present = "service_result", conflicts_with = "service_result")]
    resolved: bool,
    /// For the end of a unit: report a failure unless this is "success", or the job has reported one itself
    #[arg(long, value_name = "RESULT", hide = true)]
    service_result: Option<String>,
}

impl ReportArgs {
    pub(super) fn is_about_failed_unit(&self) -> bool {
        self.service_result.as_deref().is_some_and(|result| result != "success")
    }
}

fn parse_kind(word: String) -> Result<BackupOperation, String> {
    BackupOperation::ALL.into_iter().find(|kind| kind.as_str() == word).ok_or(word)
}

pub(super) async fn run(report: &ReportArgs, context: &Context) -> anyhow::Result<Exit> {
    match report.service_result.as_deref() {
        // Without a result, the option is `--resolved`.
        None => {
            clear_failure(report.job, context).await?;
            if report.job == BackupOperation::Log {
                let switched_off =
                    BackupSettings { log: Some(BackupDestination::default()), ..BackupSettings::default() };
                host_settings::report(switched_off, context).await?;
            }
        }
        // No request is sent, because it would start a node that is being stopped.
        Some("success") => {}
        Some(result) => report_unit_failure(report.job, result, context).await?,
    }
    Ok(Exit::Done)
}

/// Reports a job that had no chance to do so itself: its options are wrong, it was killed, or it did not start.
async fn report_unit_failure(kind: BackupOperation, result: &str, context: &Context) -> anyhow::Result<()> {
    let status: ClusterStatus = context.client.get("/v1/cluster/status").await?;
    let is_known = |failure: &BackupFailure| failure.kind == kind && failure.node == status.node.name;
    if status.leader.is_none() || cluster_status(context).await?.failures.iter().any(is_known) {
        return Ok(());
    }
    // This includes the environment, because systemd may give no credentials to the command that ends a unit.
    let mistake = settings::find_mistakes(&BackupConf::read()).into_iter().next();
    let hint = mistake.unwrap_or_else(|| "its journal has the reason".to_owned());
    let cause = format!("the service has ended with the result {result}; {hint}");
    context.output.error(&cause);
    send_failure_cause(kind, &cause, context).await
}

pub(crate) fn describe_period(RestorablePeriod { from, until, .. }: &RestorablePeriod) -> String {
    if from == until { format!("the state of {until}") } else { format!("any point in time from {from} to {until}") }
}

fn describe_last_run(done: Option<&CompletedBackup>) -> String {
    let Some(CompletedBackup { time, index, bytes, node, destination, .. }) = done else {
        return "never reported".to_owned();
    };
    let text = format!("{}, index {index}, {bytes} bytes", output::with_age(time, now_ms()));
    match (node, destination) {
        (Some(node), Some(destination)) => format!("{text}, by {node} in {destination}"),
        _ => text,
    }
}

/// Describes the tested period of one destination. `failures` are those of the jobs that write there.
fn describe_restorable(tested: Option<&RestorablePeriod>, failures: &[&BackupFailure]) -> String {
    let has_failed = |job| failures.iter().any(|failure| failure.kind == job);
    match tested {
        _ if has_failed(BackupOperation::Verified) => "unknown, because the weekly test has failed".to_owned(),
        _ if has_failed(BackupOperation::Saved) || has_failed(BackupOperation::Log) => {
            "unknown while a job fails".to_owned()
        }
        Some(period) => format!("{}, as last tested", describe_period(period)),
        None => "not checked yet; the weekly restore test finds the point-in-time recovery range".to_owned(),
    }
}

/// Describes what the shared destination can restore, and what each server with its own backups can.
fn restorable_rows(status: &BackupStatus, members: &[Member]) -> Vec<String> {
    let mut rows = Vec::new();
    let is_on_each_server = status.copies.by_server.iter().any(|copy| !is_second_site(status, &copy.node));
    if !is_on_each_server {
        let failures: Vec<_> =
            status.failures.iter().filter(|failure| !is_second_site(status, &failure.node)).collect();
        rows.push(describe_restorable(status.restorable.as_ref(), &failures));
    }
    for copy in &status.copies.by_server {
        let is_down = members.iter().any(|member| member.name == copy.node && member.state == Some(MemberState::Down));
        let failures: Vec<_> = status.failures.iter().filter(|failure| failure.node == copy.node).collect();
        let text = if is_down {
            "unknown, because it does not answer".to_owned()
        } else {
            describe_restorable(copy.restorable.as_ref(), &failures)
        };
        rows.push(if members.len() == 1 { text } else { format!("on {}: {text}", copy.node) });
    }
    rows
}

fn is_second_site(status: &BackupStatus, node: &str) -> bool {
    status.settings_of(node).is_some_and(|settings| settings.own_copy)
}

fn describe(status: &BackupStatus, members: &[Member]) -> String {
    let mut rows = destination_rows(status);
    rows.push(("Saved", describe_last_run(status.saved.as_ref())));
    rows.push(("Verified", describe_last_run(status.verified.as_ref())));
    rows.extend(restorable_rows(status, members).into_iter().map(|text| ("Restorable", text)));
    if status.copies.only_on_servers {
        rows.push(("Backups", NO_OFF_HOST_BACKUP.to_owned()));
    }
    for BackupFailure { kind, node, since, cause } in &status.failures {
        let job = match kind {
            BackupOperation::Saved => "the backup",
            BackupOperation::Verified => "the weekly test",
            BackupOperation::Log => "archiving the log",
            BackupOperation::Settings => "reading the settings",
        };
        rows.push(("Failed", format!("{job} on {node}, since {}: {cause}", output::with_age(since, now_ms()))));
    }
    output::format_fields(&rows)
}

/// Describes the destination of the cluster, and those of the servers that have another one.
fn destination_rows(status: &BackupStatus) -> Vec<(&'static str, String)> {
    let mut rows = Vec::new();
    if let Some(destination) = &status.destination {
        rows.push(("Destination", destination.to_string()));
        if !destination.is_bucket() && status.servers.len() > 1 {
            let is_shared = recognition::is_shared_directory(status, &destination.location);
            let separate = "no: each server has only its own backups there, as far as the servers have seen";
            rows.push(("Shared", if is_shared { "yes" } else { separate }.to_owned()));
        }
    }
    for server in &status.servers {
        let Some(destination) = &server.settings.destination else { continue };
        let text = format!("{} has {destination}", server.node);
        if server.settings.own_copy {
            rows.push(("Own copy", text));
        }
    }
    rows
}

pub(super) async fn show_status(context: &Context) -> anyhow::Result<Exit> {
    let status = cluster_status(context).await?;
    let cluster: ClusterStatus = context.client.get("/v1/cluster/status").await?;
    context.output.print_result(&status, || describe(&status, &cluster.members))
}

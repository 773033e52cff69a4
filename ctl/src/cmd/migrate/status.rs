//! `konsulctl migrate status`: shows how far each host is, and where the two systems differ.

use crate::{
    client::Client,
    context::Context,
    exit::{Exit, precondition_error},
    import::discovery::mirror,
    migration::{
        effect_traits::PortTarget,
        host::ConsulInstallation,
        loss::Losses,
        record::{self, HostReport, MigrationState, PROTOCOL_VERSION, Step, StepProgress, StoredMigrationState},
    },
    output,
};
use konsul_api::catalog::NodeOverview;
use serde::{Serialize, Serializer};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

#[derive(Debug, Serialize)]
struct MigrationStatus {
    step: Step,
    /// The reason why the last attempt has failed.
    failure: Option<String>,
    hosts: BTreeMap<String, HostState>,
    /// Before the switch: what of the hosts would stay behind.
    stays_behind: Vec<String>,
    /// Before the switch: services and checks that clients would see differently.
    differences: Vec<String>,
    /// What could not be asked.
    unknown: Option<String>,
}

/// Returns this host, which must be a server.
pub(super) fn server_installation() -> anyhow::Result<ConsulInstallation> {
    let host = ConsulInstallation::load()?;
    if !host.is_server {
        return Err(precondition_error("this host is an agent; run this on a server"));
    }
    Ok(host)
}

/// Prints the state of each host. Before the switch, it adds the losses, and the hosts and differences that Consul shows.
pub(super) async fn run(context: &Context) -> anyhow::Result<Exit> {
    let host = server_installation()?;
    let konsul = &context.client;
    let StoredMigrationState { state, .. } = StoredMigrationState::read(konsul).await?;
    let reports = record::reports_of_current_hosts(konsul).await?;
    let nodes: Vec<NodeOverview> = konsul.get("/v1/cluster/nodes").await?;
    let mut host_names = record::joined_hosts(konsul).await?;
    let left_out_hosts = nodes.iter().map(|node| &node.name).filter(|name| state.without.contains(*name));
    host_names.extend(left_out_hosts.cloned());
    let step = state.step;
    let failure = state.failure.clone();
    let mut status = MigrationStatus {
        step,
        failure,
        hosts: BTreeMap::new(),
        stays_behind: Vec::new(),
        differences: Vec::new(),
        unknown: None,
    };
    let mut losses = Losses::default();
    if step == Step::Prepared {
        for (name, report) in &reports {
            losses.merge_host(name, &report.losses);
        }
        status.stays_behind = losses.lines();
        let prepared_hosts: BTreeSet<String> = reports.keys().cloned().collect();
        match Box::pin(compare_with_consul(&host, &state, &prepared_hosts, konsul)).await {
            Ok(Comparison { members, differences }) => {
                host_names.extend(members);
                status.differences = differences;
            }
            Err(error) => {
                status.unknown = Some(format!("the hosts of Consul and the differences are unknown: {error:#}"))
            }
        }
    }
    for name in host_names {
        let is_silent = nodes.iter().any(|node| node.name == name && node.silent);
        status.hosts.insert(name.clone(), HostState::from_report(reports.get(&name), is_silent, &state));
    }
    context.output.print_result(&status, || describe(&status, &losses))
}

struct Comparison {
    /// The hosts of Consul.
    members: BTreeSet<String>,
    differences: Vec<String>,
}

async fn compare_with_consul(
    host: &ConsulInstallation,
    state: &MigrationState,
    prepared_hosts: &BTreeSet<String>,
    konsul: &Client,
) -> anyhow::Result<Comparison> {
    let consul = host.consul_client(PortTarget::PortOwner, state.read_management_token(konsul).await?);
    let members = mirror::read_member_names(&consul).await?;
    let differences = mirror::catalog_differences(prepared_hosts, &consul, konsul).await?;
    Ok(Comparison { members, differences })
}

#[derive(Debug, PartialEq, Eq)]
enum HostState {
    NotPrepared,
    Silent,
    Failed(String),
    NeedsPrepareAgain,
    Prepared,
    WaitingForConsul,
    Switched,
    WaitingForRestart,
    StepDone,
    StepRunning,
}

impl HostState {
    fn from_report(report: Option<&HostReport>, is_silent: bool, state: &MigrationState) -> Self {
        let Some(report) = report else { return Self::NotPrepared };
        if is_silent {
            return Self::Silent;
        }
        match (report.progress_in(state), state.step) {
            (StepProgress::Failed(why), _) => Self::Failed(why.clone()),
            (StepProgress::Done, Step::Prepared) if report.is_outdated || report.version < PROTOCOL_VERSION => {
                Self::NeedsPrepareAgain
            }
            (StepProgress::Done, Step::Prepared) => Self::Prepared,
            (StepProgress::Working, Step::Prepared) => Self::WaitingForConsul,
            (StepProgress::Done, Step::Switched) => Self::Switched,
            (StepProgress::Working, Step::Switched) => Self::WaitingForRestart,
            (StepProgress::Done, _) => Self::StepDone,
            (StepProgress::Working, _) => Self::StepRunning,
        }
    }
}

/// These texts are also the values of `--json`.
impl fmt::Display for HostState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::NotPrepared => "not prepared",
            Self::Silent => "does not respond",
            Self::Failed(why) => return write!(formatter, "failed: {why}"),
            Self::NeedsPrepareAgain => "needs `migrate prepare` again",
            Self::Prepared => "prepared",
            Self::WaitingForConsul => "waits for Consul",
            Self::Switched => "switched",
            Self::WaitingForRestart => "waits for its turn to restart Konsul",
            Self::StepDone => "has taken this step",
            Self::StepRunning => "takes this step",
        })
    }
}

impl Serialize for HostState {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

fn describe(status: &MigrationStatus, losses: &Losses) -> String {
    let rows = status.hosts.iter().map(|(name, state)| output::row(&[name, &state.to_string()]));
    let mut parts = vec![format!("Now: {}", status.step.describe()), output::table(&["HOST", "STATE"], rows)];
    parts.extend(status.failure.iter().map(|why| format!("The last attempt has failed: {why}")));
    if !losses.is_empty() {
        parts.push(format!("Not carried over:\n{losses}"));
    }
    if !status.differences.is_empty() {
        parts.push(format!("Differs:\n  {}", status.differences.join("\n  ")));
    }
    parts.extend(status.unknown.clone());
    let are_all_prepared = status.hosts.values().all(|state| *state == HostState::Prepared);
    let are_systems_equal = status.differences.is_empty() && status.unknown.is_none();
    if are_all_prepared && are_systems_equal {
        let next = if losses.is_empty() { "Next" } else { "If no client needs what would be lost" };
        let option = if losses.is_empty() { String::new() } else { format!(" {}", losses.accept_losses_argument()) };
        parts.push(format!(
            "Both systems have the same services and checks. {next}: sudo konsulctl migrate switch{option}"
        ));
    }
    parts.join("\n\n")
}

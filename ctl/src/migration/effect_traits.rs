//! The effects that the protocol of the move has on a host and on the two clusters.
//!
//! The protocol reaches files, systemd and the network only through these traits. So its tests can interrupt it at each effect.

use super::{
    consul::raft::RaftStatus,
    loss::Losses,
    record::{ConsulDependents, FinishPhase, HostReport, MigrationState, ReportsByHost, StoredMigrationState},
};
use std::{collections::BTreeSet, time::Duration};

/// The process that receives the requests for a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortTarget {
    KonsulSidePort,
    ConsulSidePort,
    /// The one that has the port itself.
    PortOwner,
}

/// A fact that a file records, so that it survives a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Marker {
    /// Drop-in: Consul does not start while it is blocked.
    ConsulObeysBlock,
    /// Drop-in until the next boot: Consul starts on its side ports, even if it is blocked.
    ConsulOnSidePorts,
    /// Drop-in until the next boot: systemd does not restart a killed Consul, which would restart the units that require it.
    ConsulAutoRestartOff,
    /// Drop-ins: Konsul starts on its side ports.
    KonsulOnSidePorts,
    /// systemd may not have read the current drop-ins.
    DaemonReloadPending,
    /// Konsul serves clients although it runs on side ports.
    KonsulServesOnSidePorts,
    /// A start of Consul is incomplete.
    ConsulStarting,
    /// A restart of Konsul is incomplete.
    KonsulRestarting { is_on_side_ports: bool },
    /// Clients register in Konsul, so the registrations in Consul's data directory are outdated.
    RegistrationsHandedOver,
    /// The restarted Consul may lack the status of TTL checks.
    ConsulLacksTtlReports,
    /// The restarted Consul may lack the tags that clients have set in the catalog.
    ConsulLacksTags,
}

/// One change of a host. Each can be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    Set(Marker),
    Clear(Marker),
    /// Keeps Consul from starting, also after a reboot.
    BlockConsul {
        attempt: u64,
    },
    UnblockConsul,
    Systemd(UnitAction),
    Relay(RelayAction),
    /// Begins to measure how long clients wait.
    StartDowntimeProbe,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnitAction {
    DaemonReload,
    /// After any other signal Consul would leave its cluster, which deregisters its services and releases their locks.
    KillConsul,
    StopConsul,
    StartConsul,
    /// Enables Consul if it was enabled at `prepare`.
    EnableConsul,
    DisableConsul,
    StopKonsul,
    OpenKonsulSockets,
    StartKonsul,
    /// Enables and starts Konsul and its backups.
    EnableKonsul,
    /// The units that replace Consul's watches.
    StartWatches,
    StopWatches,
    /// The service that runs the protocol.
    EnableMigration,
    StopMigration,
}

/// The methods of the relay describe these actions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RelayAction {
    BindPorts,
    Forward(PortTarget),
    Pause,
    PauseHttpAndDisconnect,
    CloseTcpListeners,
    Close,
    Drain,
}

/// Work on the data of one host, which does not change who serves its clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HostTask {
    /// Fails if `prepare` would now give another result.
    CheckSetupUnchanged,
    /// Fails if this system could not start on its side ports.
    CheckSidePortStart(PortTarget),
    /// Fails if Consul would start with a token that Konsul does not have.
    CheckConfiguredTokens,
    CopyServiceFiles,
    CopyRegistrationsToKonsul,
    /// Finds what `back` would lose on this host, and changes nothing.
    PredictWriteBackLosses,
    CopyRegistrationsToConsul,
    /// Sends the same requests to both systems.
    CompareResponses,
    /// Lets the checks of the next Consul begin with the status that they have in Konsul.
    WriteInitialCheckStatus,
    RemoveInitialCheckStatus,
    SnapshotConsul,
    ResendTtlReports,
    RestoreTags,
    /// Lets the unit of the blocked Consul be active without a process, and pass reloads to Konsul.
    StartConsulPlaceholder,
    StopConsulPlaceholder,
    /// Removes the service that runs the protocol, with its files.
    RemoveMigrationService,
}

pub(crate) trait HostEffects {
    fn has_marker(&self, marker: Marker) -> bool;
    /// Returns the attempt that has blocked Consul; `None`: it may run.
    fn attempt_that_blocked_consul(&self) -> anyhow::Result<Option<u64>>;
    async fn apply(&mut self, effect: Effect) -> anyhow::Result<()>;
    /// Returns what stays behind, or differs.
    async fn run(&mut self, task: HostTask, state: &MigrationState) -> anyhow::Result<Losses>;
    /// Returns what depends on Consul. Takes it over if the end is decided.
    async fn run_finish_phase(&mut self, ending: FinishPhase) -> anyhow::Result<ConsulDependents>;
    /// Returns whether Consul responds there, and knows a leader.
    async fn has_consul_started(&mut self, target: PortTarget) -> anyhow::Result<bool>;
    /// Returns whether the cluster can spare this node for a restart, and reserves the turn for it.
    async fn try_reserve_konsul_restart(&mut self) -> bool;
    /// Returns whether the catalog is known to have all registrations that Konsul has acknowledged on this host.
    async fn are_registrations_synced(&mut self) -> bool;
    /// Returns whether `prepare` would give another result now.
    async fn is_setup_outdated(&mut self) -> anyhow::Result<bool>;
    /// Waits until a client is served, and returns the longest pause since [`Effect::StartDowntimeProbe`]; `None`: unknown.
    async fn end_downtime_probe(&mut self) -> Option<Duration>;
}

/// The two clusters, as one host reaches them.
pub(crate) trait ClusterEffects {
    fn own_name(&self) -> &str;
    fn warn(&self, text: &str);
    /// Reads the state. If it still has the index `seen`, waits for a change for at most `wait`.
    async fn read_record(&self, seen: u64, wait: Duration) -> anyhow::Result<StoredMigrationState>;
    /// Returns `false` if the stored state has changed since it was read.
    async fn write_record(&self, record: &StoredMigrationState) -> anyhow::Result<bool>;
    /// Returns the reports of all hosts that were ever prepared.
    async fn reports(&self) -> anyhow::Result<ReportsByHost>;
    /// Returns the reports of the hosts that still belong to the cluster.
    async fn reports_of_current_hosts(&self) -> anyhow::Result<ReportsByHost>;
    async fn write_report(&self, report: &HostReport) -> anyhow::Result<()>;
    /// Reads the state of this host's server of Consul.
    async fn consul_raft_status(&self, target: PortTarget, state: &MigrationState) -> anyhow::Result<RaftStatus>;
    /// Keeps the access control of Konsul equal to that of Consul. Returns only after a failure.
    async fn mirror_acl_continuously(&self, state: &MigrationState) -> anyhow::Result<()>;
    /// Deletes the tokens that `back` has given to hosts that are no longer in the cluster.
    async fn delete_tokens_of_removed_hosts(&self) -> anyhow::Result<()>;
    async fn copier_to_konsul(
        &self,
        state: MigrationState,
        hosts: BTreeSet<String>,
    ) -> anyhow::Result<impl ClusterCopier>;
    async fn copier_to_consul(
        &self,
        state: MigrationState,
        hosts: BTreeSet<String>,
    ) -> anyhow::Result<impl ClusterCopier>;
}

/// The copy of one attempt: everything but the registrations of the hosts. The methods are called in this order.
pub(crate) trait ClusterCopier {
    /// Gives the servers of the destination what its clients need to start.
    async fn admit_agents(&mut self) -> anyhow::Result<()> {
        Ok(())
    }
    /// Checks the preconditions, and finds the losses that copying does not.
    async fn check_preconditions(&mut self, reports: &ReportsByHost) -> anyhow::Result<Losses>;
    /// Copies while clients use the source, which finds every obstacle.
    async fn first_pass(&mut self) -> anyhow::Result<Losses>;
    /// Copies while clients wait.
    async fn last_pass(&mut self) -> anyhow::Result<Losses>;
    /// Takes the steps that have to wait until all losses are accepted.
    async fn finish_after_losses_accepted(&mut self) -> anyhow::Result<()>;
}

/// A step that only `prepare` takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SetupStep {
    /// Writes all files but Konsul's configuration, and checks that one.
    WriteFiles,
    WriteConfiguration,
    /// Waits until Konsul runs, and records that the files are complete.
    RecordInstallation,
    /// Forms or joins the cluster of Konsul, unless this host belongs to it.
    FormOrJoinCluster,
    /// On the first server: creates the state of the move, or renews its token.
    BeginMigration,
}

pub(crate) trait SetupEffects {
    /// Returns whether an earlier run has written the same files.
    fn is_installation_recorded(&self) -> bool;
    async fn run_step(&mut self, step: SetupStep) -> anyhow::Result<()>;
}

//! The commands, with one file per noun.

pub(crate) mod acl;
pub(crate) mod apply;
pub(crate) mod audit;
pub(crate) mod autopilot;
pub(crate) mod bench;
pub(crate) mod ca;
pub(crate) mod catalog;
pub(crate) mod check;
pub(crate) mod cluster;
pub(crate) mod compare;
pub(crate) mod docs;
pub(crate) mod doctor;
pub(crate) mod drain;
pub(crate) mod identity;
mod init_or_join;
mod konsuld;
pub(crate) mod kv;
pub(crate) mod link;
pub(crate) mod lock;
pub(crate) mod membership;
pub(crate) mod migrate;
pub(crate) mod node;
pub(crate) mod notify;
pub(crate) mod operator;
pub(crate) mod prometheus;
pub(crate) mod reboot;
pub(crate) mod recover;
pub(crate) mod restart;
pub(crate) mod sessions;
pub(crate) mod settings;
pub(crate) mod snapshot;
mod start_check;
pub(crate) mod tls;
pub(crate) mod token;
pub(crate) mod txn;
pub(crate) mod ui;
pub(crate) mod unit;
pub(crate) mod upgrade;
pub(crate) mod watch;

use crate::{context::Context, exit::Exit};
use clap::Subcommand;

/// Everything konsulctl does.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show whether the cluster works, and each problem with its cause, next step and runbook
    Status(node::StatusArgs),
    /// Read, write and watch keys
    #[command(subcommand)]
    Kv(kv::KvCommand),
    /// Show how the cluster differs from the configuration in a directory
    Diff(apply::DiffArgs),
    /// Apply the configuration in a directory to the cluster
    Apply(apply::ApplyArgs),
    /// Run a transaction: all operations or none
    Txn(txn::TxnArgs),
    /// Write many keys in one log entry
    Batch(txn::BatchArgs),
    /// List services, or the instances of one
    Services(catalog::services::ServicesArgs),
    /// Put a host or a service into maintenance mode, or take it out
    #[command(subcommand)]
    Maintenance(catalog::registration::MaintenanceCommand),
    /// List the hosts in the catalog, or show one
    Nodes(catalog::nodes::NodesArgs),
    /// List health checks
    Checks(catalog::checks::ChecksArgs),
    /// List events, or fire one
    Events(catalog::events::EventsArgs),
    /// Make a systemd unit a service in DNS, a standby pair, or a job that runs once
    #[command(subcommand)]
    Unit(unit::UnitCommand),
    /// Run a command whenever something changes
    Watch(watch::WatchArgs),
    /// Run a command while holding a lock
    Lock(lock::LockArgs),
    /// Inspect and end sessions, which hold locks
    Sessions(sessions::SessionsArgs),
    /// Inspect and change the cluster
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Inspect and replace the cluster's own certificate authority
    #[command(subcommand)]
    Ca(ca::CaCommand),
    /// Manage access control: tokens, policies, roles and logins
    #[command(subcommand)]
    Acl(acl::AclCommand),
    /// Manage tenants, which issue signed tokens to applications
    #[command(subcommand)]
    Tenant(identity::tenant::TenantCommand),
    /// Manage the applications that get a tenant's signed tokens
    #[command(subcommand)]
    Client(identity::client::ClientCommand),
    /// Show the audit log: who changed the cluster, from where, and with what result
    Audit(audit::AuditArgs),
    /// Inspect and configure autopilot
    #[command(subcommand)]
    Autopilot(autopilot::AutopilotCommand),
    /// Commands for compatibility with `consul operator`
    #[command(subcommand)]
    Operator(operator::OperatorCommand),
    /// Show and change where backups and notifications go, and the web proxy
    #[command(subcommand)]
    Settings(settings::SettingsCommand),
    /// Create, verify and restore backups
    #[command(
        subcommand,
        after_help = "Use `backup` before a risky change: it uses the destination and the encryption of \
                      the settings, and counts as the last backup of the cluster. Use `save` for a copy that \
                      you keep yourself, for Consul's format, or with --stale while there is no leader.\n\n\
                      Use `restore` to return to a backup or a point in time, to recover single policies, roles and \
                      tokens, or to rebuild a cluster after all hosts are lost. To restore only some keys from the \
                      backup destination, use `get --restore`."
    )]
    Snapshot(snapshot::SnapshotCommand),
    /// Recover a cluster that has permanently lost its quorum
    #[command(subcommand)]
    Recover(recover::RecoverCommand),
    /// Run and finalize a rolling upgrade
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    /// Delay the stop of a unit until its service has left DNS
    Drain(drain::DrainArgs),
    /// Reboot this host as soon as the cluster and its services can spare it
    Reboot(reboot::RebootArgs),
    /// Migrate from Consul in place, without changing its clients
    #[command(subcommand)]
    Migrate(migrate::MigrateCommand),
    /// Diagnose this host and its cluster, and suggest fixes
    Doctor(doctor::DoctorArgs),
    /// Send notifications when problems begin and end
    Notify(notify::NotifyArgs),
    /// Check whether the server is alive and ready
    Health(node::HealthArgs),
    /// Print the server's metrics in Prometheus' format
    Metrics,
    /// Print a configuration with which Prometheus finds and monitors the servers
    Prometheus(prometheus::PrometheusArgs),
    /// Show information about the server
    #[command(subcommand)]
    Agent(node::AgentCommand),
    /// Print the OpenAPI document of the server's API
    Openapi,
    /// Show how to open the web UI; with sudo on a server, also print a token for eight hours
    Ui,
    /// Create certificates for TLS between nodes
    #[command(subcommand)]
    Tls(tls::TlsCommand),
    /// Benchmark a cluster
    #[command(subcommand)]
    Bench(bench::BenchCommand),
    /// Print a completion script for a shell
    Completion(docs::CompletionArgs),
    /// Write the man pages into a directory
    Man(docs::ManArgs),
}

/// Runs the command. `whole` is the definition of the command line, for man pages.
pub(crate) async fn run(command: Command, whole: clap::Command, context: &Context) -> anyhow::Result<Exit> {
    match command {
        Command::Kv(kv) => kv::run(kv, context).await,
        Command::Diff(diff) => apply::run_diff(&diff, context).await,
        Command::Apply(apply) => apply::run(&apply, context).await,
        Command::Txn(txn) => txn::run(&txn, context).await,
        Command::Batch(batch) => txn::run_batch(&batch, context).await,
        Command::Maintenance(maintenance) => catalog::registration::run_maintenance(&maintenance, context).await,
        Command::Services(services) => catalog::services::run(&services, context).await,
        Command::Nodes(nodes) => catalog::nodes::run(&nodes, context).await,
        Command::Checks(checks) => catalog::checks::run(&checks, context).await,
        Command::Events(events) => catalog::events::run(&events, context).await,
        Command::Unit(unit) => Box::pin(unit::run(&unit, context)).await,
        Command::Watch(watch) => watch::run(&watch, context).await,
        Command::Lock(lock) => lock::run(&lock, context).await,
        Command::Sessions(sessions) => sessions::run(sessions, context).await,
        Command::Cluster(cluster) => cluster::run(cluster, context).await,
        Command::Ca(ca) => ca::run(&ca, context).await,
        Command::Acl(acl) => acl::run(acl, context).await,
        Command::Tenant(tenants) => identity::tenant::run(tenants, context).await,
        Command::Client(clients) => identity::client::run(clients, context).await,
        Command::Audit(audit) => audit::run(&audit, context).await,
        Command::Autopilot(autopilot) => autopilot::run(autopilot, context).await,
        Command::Operator(operator) => operator::run(operator, context).await,
        Command::Upgrade(upgrade) => upgrade::run(upgrade, context).await,
        Command::Migrate(migrate) => Box::pin(migrate::run(&migrate, context)).await,
        Command::Drain(drain) => drain::run(&drain, context).await,
        Command::Reboot(reboot) => reboot::run(&reboot, context).await,
        Command::Recover(recover) => recover::run(recover, context).await,
        Command::Settings(settings) => Box::pin(settings::run(settings, context)).await,
        Command::Snapshot(snapshot) => snapshot::run(snapshot, context).await,
        Command::Health(health) => node::run_health(&health, context).await,
        Command::Metrics => node::print_raw_response("/metrics", context).await,
        Command::Prometheus(args) => prometheus::run(&args, context).await,
        Command::Agent(agent) => node::run_agent(&agent, context).await,
        Command::Status(node::StatusArgs { subcommand: None }) => {
            cluster::run(cluster::ClusterCommand::Status, context).await
        }
        Command::Status(node::StatusArgs { subcommand: Some(address) }) => {
            node::show_raft_addresses(&address, context).await
        }
        Command::Openapi => node::print_raw_response("/v1/openapi.json", context).await,
        Command::Ui => ui::run(context).await,
        Command::Doctor(doctor) => doctor::run(&doctor, context).await,
        Command::Notify(notify) => notify::run(&notify, context).await,
        Command::Tls(tls) => tls::run(&tls, context),
        Command::Bench(bench) => bench::run(bench, context).await,
        Command::Completion(completion) => docs::run_completion(&completion, context),
        Command::Man(man) => docs::run_man(&man, whole, context),
    }
}

//! The commands that systemd and the package run on a prepared host.

use crate::{
    client::ApiRequest,
    context::Context,
    exit::{Exit, precondition_error},
    migration::{
        cluster::LiveCluster,
        host::{self, ConsulInstallation, LiveHostEffects},
        protocol, record,
    },
    output::journal,
};
use serde_json::json;

/// `konsulctl migrate follow`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  systemctl status konsul-migrate")]
pub(crate) struct FollowArgs {
    /// Only check that a restart of the service would disturb no attempt; exit code 3 if it would
    #[arg(long)]
    can_restart: bool,
}

/// Runs this host's part of the migration protocol, and serves reloads, until one of the two fails. With `--can-restart`, it only checks
/// that no attempt is running.
pub(super) async fn run(args: &FollowArgs, konsul: &Context) -> anyhow::Result<Exit> {
    if args.can_restart {
        let is_relaying = host::attempt_that_blocked_consul()?.is_some() && host::is_konsul_on_side_ports();
        if is_relaying || is_attempt_running(konsul).await {
            return Err(precondition_error("`konsulctl migrate switch` or `back` is running"));
        }
        return konsul.output.print_result(&json!({ "can_restart": true }), || "no attempt is running".to_owned());
    }
    journal::connect("migrate");
    let installation = ConsulInstallation::load()?;
    let host = LiveHostEffects::new(&installation, &konsul.client)?;
    let cluster = LiveCluster { installation: &installation, konsul };
    tokio::select! {
        biased;
        failed = Box::pin(host::serve_reloads(&installation)) => match failed? {},
        failed = Box::pin(protocol::run_host(host, &cluster, installation.base_report())) => match failed? {},
    }
}

async fn is_attempt_running(konsul: &Context) -> bool {
    record::state_if_reachable(&konsul.client).await.is_some_and(|state| state.step.is_transient())
}

pub(super) async fn reload_service_files(konsul: &Context) -> anyhow::Result<Exit> {
    ConsulInstallation::load()?;
    konsul.client.send_expecting_success(&ApiRequest::put("/v1/agent/reload")).await?;
    konsul
        .output
        .print_result(&json!({ "reloaded": true }), || "Konsul has read the service files of Consul".to_owned())
}

//! Checks that this host may give up the move, and takes it out of the cluster.

use super::{
    host::{self, ConsulInstallation, removal},
    record::{self, Step},
};
use crate::{
    client::{Client, server::ADMIN_SOCKET},
    exit::precondition_error,
    host::program,
};
use anyhow::ensure;

pub(crate) async fn check_preconditions(konsul: &Client) -> anyhow::Result<()> {
    let step = record::state_if_reachable(konsul).await.unwrap_or_default().step;
    let has_taken_consul_ports = ConsulInstallation::path().exists() && !host::is_konsul_on_side_ports();
    if step != Step::Prepared || has_taken_consul_ports || removal::is_consul_stopped()? {
        return Err(precondition_error(
            "the switch has begun or is over; nothing was changed. First run `sudo konsulctl migrate back` on a server",
        ));
    }
    Ok(())
}

/// Frees the name of this host in the cluster, if that has other hosts.
pub(crate) async fn leave_cluster(konsul: &Client) -> anyhow::Result<()> {
    ensure!(record::state_if_reachable(konsul).await.is_some(), "the cluster of Konsul does not respond");
    if record::joined_hosts(konsul).await.is_ok_and(|hosts| hosts.len() == 1) {
        return Ok(());
    }
    program::run_async("konsulctl", &["--server", &format!("unix://{ADMIN_SOCKET}"), "cluster", "leave", "--force"])
        .await
        .map(drop)
}

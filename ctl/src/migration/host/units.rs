//! Starts and stops the systemd units of Consul and Konsul on this host.

use super::{
    installation::{self, ConsulInstallation},
    ports::Protocol,
    system::{self, systemctl},
};
use crate::{
    client::{ApiRequest, Client, server::ADMIN_SOCKET},
    host::program,
    migration::effect_traits::{PortTarget, UnitAction},
};
use anyhow::{bail, ensure};
use konsul_api::{cluster::RestartPermit, operator::AutopilotHealth};
use std::{
    io::{self, ErrorKind},
    net::{TcpListener, UdpSocket},
    path::Path,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// The report of a host has a limited size.
const LOG_EXCERPT_CHARS_MAX: usize = 2000;
const LOG_EXCERPT_LINES: usize = 8;
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Returns whether the cluster can spare this node for a restart, and reserves the turn for it.
pub(super) async fn try_reserve_konsul_restart() -> bool {
    let server = format!("unix://{ADMIN_SOCKET}");
    program::run_async("konsulctl", &["--server", &server, "cluster", "can-restart", "--hand-over"]).await.is_ok()
        || may_restart_with_two_voters(&installation::konsul_admin_client()).await
}

/// A cluster of two voters can spare neither. They restart in turn while both are healthy, and requests wait, as with a single one.
async fn may_restart_with_two_voters(konsul: &Client) -> bool {
    let Ok(health) = konsul.get::<AutopilotHealth>("/v1/operator/autopilot/health").await else { return false };
    let voters: Vec<_> = health.servers.iter().flatten().filter(|server| server.voter).collect();
    if voters.len() != 2 || !voters.iter().all(|server| server.healthy) {
        return false;
    }
    konsul.send_for_json::<RestartPermit>(&ApiRequest::post("/v1/cluster/restart-turn")).await.is_ok()
}

/// Returns when systemd has noticed the end of the process. An earlier stop would run `ExecStop=`, which often is `consul leave`.
async fn kill(unit: &str) -> anyhow::Result<()> {
    let id = program::run_async("systemctl", &["show", "--value", "--property=MainPID", unit]).await?;
    // This fails if the unit does not run.
    systemctl(&["kill", "--signal=KILL", unit]).await.ok();
    let end = Instant::now() + KILL_TIMEOUT;
    while Path::new("/proc").join(id.trim()).exists() {
        ensure!(Instant::now() < end, "{unit} still runs {KILL_TIMEOUT:?} after SIGKILL");
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the last lines of Consul's log. After a panic in its last start, returns the first lines of that, which have the cause.
fn failure_excerpt(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    let last_start = lines.iter().rposition(|line| line.starts_with("==> Starting Consul")).unwrap_or(0);
    let panic = lines.iter().rposition(|line| line.starts_with("panic: ")).filter(|at| *at >= last_start);
    let first = panic.unwrap_or_else(|| lines.len().saturating_sub(LOG_EXCERPT_LINES));
    let excerpt: Vec<&str> = lines.into_iter().skip(first).take(LOG_EXCERPT_LINES).collect();
    excerpt.join("\n").chars().take(LOG_EXCERPT_CHARS_MAX).collect()
}

impl ConsulInstallation {
    /// Fails if this system cannot start on its side ports, so that the attempt ends before clients depend on them.
    pub(super) fn check_can_start_on_side_ports(&self, target: PortTarget) -> anyhow::Result<()> {
        let binary = &self.service.binary;
        ensure!(Path::new(binary).exists(), "{binary} no longer exists; install Consul again");
        for port in &self.ports {
            let address = port.address_of(target);
            // Other errors concern an address that this host no longer has.
            let is_in_use = |error: io::Error| error.kind() == ErrorKind::AddrInUse;
            let is_udp_taken = port.protocol == Protocol::Dns && UdpSocket::bind(address).is_err_and(is_in_use);
            let is_tcp_taken = TcpListener::bind(address).is_err_and(is_in_use);
            if is_udp_taken || is_tcp_taken {
                bail!("the migration needs the address {address}; `ss -lntup` shows the process that has it");
            }
        }
        Ok(())
    }

    /// Fails with the last messages of Consul if it has exited with an error.
    pub(super) async fn check_consul_has_not_failed(&self) -> anyhow::Result<()> {
        let unit = &self.service.unit;
        if systemctl(&["is-failed", unit]).await.is_err() {
            return Ok(());
        }
        let messages = program::run_async("journalctl", &["--output=cat", "--lines=500", "--unit", unit]).await?;
        bail!("Consul does not start:\n{}", failure_excerpt(&messages))
    }

    pub(super) async fn run_unit_action(&self, action: UnitAction) -> anyhow::Result<()> {
        let consul = self.service.unit.as_str();
        if matches!(action, UnitAction::StartConsul | UnitAction::DisableConsul) {
            // The signal has left the unit failed, and may count against its limit of starts. This fails if systemd has unloaded it.
            systemctl(&["reset-failed", consul]).await.ok();
        }
        let arguments: &[&str] = match action {
            UnitAction::DaemonReload => &["daemon-reload"],
            UnitAction::KillConsul => return kill(consul).await,
            // Applications with `Requires=` keep running. They also start later, because a unit whose condition fails counts as started.
            UnitAction::StopConsul => &["stop", "--job-mode=ignore-requirements", consul],
            UnitAction::StartConsul => &["start", "--no-block", consul],
            UnitAction::EnableConsul if !self.service.is_enabled => return Ok(()),
            UnitAction::EnableConsul => &["--no-reload", "enable", consul],
            // Its package may have been removed.
            UnitAction::DisableConsul if systemctl(&["is-enabled", consul]).await.is_err() => return Ok(()),
            UnitAction::DisableConsul => &["--no-reload", "disable", consul],
            UnitAction::StopKonsul => &["stop", "konsul.service", "konsul-*.socket"],
            UnitAction::OpenKonsulSockets => {
                &["start", "konsul-http.socket", "konsul-https.socket", "konsul-dns.socket", "konsul-admin.socket"]
            }
            UnitAction::StartKonsul => &["start", "--no-block", "konsul.service"],
            UnitAction::EnableKonsul => {
                &["enable", "--now", "--no-block", "konsul.service", "konsul-backup.timer", "konsul-verify.timer"]
            }
            UnitAction::StartWatches => return self.control_watch_units("enable").await,
            UnitAction::StopWatches => return self.control_watch_units("disable").await,
            UnitAction::EnableMigration => &["enable", "--now", "konsul-migrate.service"],
            UnitAction::StopMigration => &["stop", "konsul-migrate.service"],
        };
        systemctl(arguments).await?;
        // systemd does not sync the links that enable a unit.
        if arguments.contains(&"enable") { system::fsync_unit_links() } else { Ok(()) }
    }

    async fn control_watch_units(&self, verb: &str) -> anyhow::Result<()> {
        for unit in &self.watches {
            systemctl(&["--no-reload", "--no-block", verb, "--now", unit]).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_excerpt_of_a_failed_start_has_its_cause() {
        let crash = format!("==> Starting Consul agent...\npanic: damaged log\n{}", "frame\n".repeat(40));
        assert!(failure_excerpt(&crash).starts_with("panic: damaged log\nframe"));
        assert!(
            failure_excerpt(&format!("{crash}==> Starting Consul agent...\nport in use\n")).ends_with("port in use")
        );
    }
}

//! Distinguishes a stop from a restart, and lets an agent leave its cluster when its host is powered off (`cluster.leave_on_shutdown`).
//!
//! An upgrade stops the process with the same signal. So `ExecStop=` of the unit asks systemd for the reason, and leaves a mark in the
//! runtime directory, which systemd deletes after each stop. `ExecStartPost=` reads a mark of this process there.

use crate::config::Config;
use crate::upstream::{self, Upstream};
use hyper::Method;
use konsul_replication::telemetry::chain;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::timeout;

/// The longest delay of a shutdown.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the path that exists if this host has to leave when it stops.
pub(super) fn leave_marker_path(config: &Config) -> Option<PathBuf> {
    if !config.cluster.leaves_on_shutdown {
        return None;
    }
    let path = marker_path("power-off");
    if path.is_none() {
        tracing::warn!("cluster.leave_on_shutdown has no effect without konsul.service; use `konsulctl cluster leave`");
    }
    path
}

/// Returns whether systemd stops this process without starting another one. It may then close the sockets, too.
pub(super) fn is_stop_without_restart() -> bool {
    marker_path("no-restart").is_some_and(|mark| mark.exists())
}

/// Has the unit stop the socket for other nodes, which systemd has opened if this host was no agent at its boot.
#[expect(clippy::disallowed_methods, reason = "empty, and on tmpfs")]
pub(super) fn mark_as_agent() {
    if let Some(Err(error)) = marker_path("agent").map(|mark| std::fs::write(mark, "")) {
        tracing::warn!(%error, "the port for other nodes may stay open; run `systemctl stop konsul-rpc.socket`");
    }
}

fn marker_path(name: &str) -> Option<PathBuf> {
    let runtime_dirs = std::env::var_os("RUNTIME_DIRECTORY")?;
    let first_dir = std::env::split_paths(&runtime_dirs).next()?;
    Some(first_dir.join(name))
}

/// Returns whether the cluster has confirmed that this host has left.
pub(super) async fn leave(upstream: &Upstream) -> bool {
    let request =
        upstream::build_request(Method::POST, "/v1/internal/agent/leave", Vec::new()).expect("the path is valid");
    let upstream = upstream.with_server_wait_timeout(LEAVE_TIMEOUT);
    let error = match timeout(LEAVE_TIMEOUT, Box::pin(upstream.send_own_request(request))).await {
        Ok(Ok(response)) if response.status().is_success() => return true,
        Ok(Ok(response)) => String::from_utf8_lossy(response.body()).into_owned(),
        Ok(Err(error)) => chain(&error),
        Err(_elapsed) => "no server has responded".to_owned(),
    };
    tracing::warn!(error, "this host could not leave its cluster; if it stays off, use `konsulctl cluster remove`");
    false
}

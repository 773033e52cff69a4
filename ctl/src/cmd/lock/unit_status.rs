//! Reports to systemd whether this process holds its lock. The check of the unit reads that status.
//!
//! This process stands in for the command until the command starts. Afterwards, the command can send its own notifications if the unit
//! has `NotifyAccess=all`.

use crate::{
    context::Context,
    host::{
        own_unit::{is_supervised, report},
        program,
    },
    output::Output,
};
use anyhow::Context as _;
use konsul_api::catalog::{FAILED_START_MARK, STANDBY_MARK};
use sd_notify::NotifyState;
use std::{cell::Cell, convert::Infallible, env};

/// The unit whose main process this is, if any.
pub(super) struct Unit {
    is_ready_with_lock: bool,
    has_handed_over: Cell<bool>,
}

impl Unit {
    pub(super) fn new(is_standby: bool, context: &Context) -> Unit {
        if is_supervised() && env::var_os("PIDFILE").is_some() {
            context.output.warn(
                "if the unit has a PIDFile=, clear it, or systemd may take the command for the main process, and let it \
                 run on without the lock",
            );
        }
        // The environment does not show whether the unit accepts notifications of the command.
        let command_reports_readiness = is_supervised()
            && !is_standby
            && program::own_unit_property("NotifyAccess").map(|access| access == "all").unwrap_or_else(|error| {
                context.output.warn(&format!("{error:#}; the unit is ready as soon as it holds the lock"));
                false
            });
        Unit { is_ready_with_lock: !command_reports_readiness, has_handed_over: Cell::new(false) }
    }

    /// Serves `WatchdogSec=` until the command starts. From then on, a command that hangs has to be noticed.
    pub(super) async fn serve_watchdog(&self, context: &Context) -> Infallible {
        serve_watchdog(|| self.has_handed_over.get(), context.output).await
    }

    /// Reports that the lock is held, just before the command starts.
    pub(super) fn hand_over(&self, key: &str) -> anyhow::Result<()> {
        self.has_handed_over.set(true);
        if is_supervised() && sd_notify::watchdog_enabled().is_some() {
            // The command gets the whole timeout for its start.
            sd_notify::notify(&[NotifyState::Watchdog]).context("notify systemd")?;
        }
        report(&format!("holds the lock on {key}"), self.is_ready_with_lock)
    }
}

/// Serves `WatchdogSec=` until `is_done`, and never returns.
pub(super) async fn serve_watchdog(is_done: impl Fn() -> bool, output: Output) -> Infallible {
    if let Some(timeout) = sd_notify::watchdog_enabled().filter(|timeout| is_supervised() && !timeout.is_zero()) {
        while !is_done() {
            if let Err(error) = sd_notify::notify(&[NotifyState::Watchdog]) {
                output.warn(&format!("notify systemd's watchdog: {error}"));
            }
            tokio::time::sleep(timeout / 3).await;
        }
    }
    std::future::pending().await
}

/// Returns the status of a process that waits. `holder`: the result of `describe_holder`.
pub(super) fn waiting_status(key: &str, holder: &str, has_failed_to_start: bool) -> String {
    let failure = if has_failed_to_start { FAILED_START_MARK } else { "" };
    format!("{STANDBY_MARK} on {key}{}{holder}{failure}", if holder.is_empty() { "" } else { ", held" })
}

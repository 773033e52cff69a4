//! The processes that a stopped command leaves behind.
//!
//! A start script ends at once, while its application still saves its state. If `lock` ended too, systemd would kill that application.

use crate::host::process::signal_as_user_of;
use rustix::process::{
    Pid, Signal, WaitOptions, getpgid, getpid, kill_process, set_child_subreaper, test_kill_process,
    test_kill_process_group, waitpid,
};
use std::{collections::HashSet, fs, time::Duration};

/// Interval between checks for remaining processes.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The command's process group, and the descendants that have left it, as `timeout` and `su` do.
pub(super) struct Orphans {
    group: Pid,
    signalled: HashSet<Pid>,
}

impl Orphans {
    /// Makes this process the parent of every descendant whose parent ends from now on.
    pub(super) fn adopt(group: Pid) -> Orphans {
        // A sandbox that forbids this must not prevent the stop of the group.
        let _ = set_child_subreaper(Some(getpid()));
        Orphans { group, signalled: HashSet::new() }
    }

    /// Sends SIGTERM once to each adopted child outside the command's group. Returns when neither the group nor any child can be signalled
    /// any more. The command has to have ended. Cancel safe.
    pub(super) async fn stop(&mut self) {
        loop {
            for child in own_children() {
                let runs_outside_group = is_running(child) && getpgid(Some(child)) != Ok(self.group);
                if runs_outside_group && self.signalled.insert(child) {
                    // Without the permission, the service manager has to stop it.
                    let _ = signal_as_user_of(child, || kill_process(child, Signal::TERM));
                }
            }
            let can_signal_group = test_kill_process_group(self.group).is_ok();
            // The children are listed again, because one that has just ended may have left children of its own.
            if !can_signal_group && own_children().into_iter().all(|child| test_kill_process(child).is_err()) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Kills the adopted children until only those are left that this process may not signal. Returns whether none is left. The command has
    /// to have ended.
    pub(super) async fn kill(self) -> bool {
        loop {
            let children = own_children();
            let mut protected_count = 0;
            for &child in &children {
                if is_running(child) && signal_as_user_of(child, || kill_process(child, Signal::KILL)).is_err() {
                    protected_count += 1;
                }
            }
            // A child that ends passes its own children on to this process, so that needs another round.
            if protected_count == children.len() {
                return children.is_empty();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns whether a child still runs, and reaps it otherwise.
fn is_running(child: Pid) -> bool {
    matches!(waitpid(Some(child), WaitOptions::NOHANG), Ok(None))
}

/// The kernel gives orphans to the thread that has started the command.
fn own_children() -> Vec<Pid> {
    let listed = fs::read_to_string("/proc/thread-self/children").unwrap_or_default();
    listed.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)).collect()
}

//! The processes that this one has started, directly or through others, even if they have left its process group or session.

use crate::host::process::signal_as_user_of;
use anyhow::Context as _;
use rustix::process::{Pid, Signal, WaitOptions, getpgid, getpid, kill_process, set_child_subreaper, waitpid};
use std::{collections::HashSet, fs, time::Duration};

/// Interval between checks for remaining processes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Descendants {
    /// The children that a shell had when it replaced itself with this program. They are left alone.
    inherited: Vec<Pid>,
    /// The children that have got SIGTERM.
    terminated: HashSet<Pid>,
}

impl Descendants {
    /// Makes this process the parent of every descendant whose parent ends from now on.
    pub(super) fn adopt() -> anyhow::Result<Descendants> {
        fs::metadata("/proc/thread-self/children")
            .and_then(|_| Ok(set_child_subreaper(Some(getpid()))?))
            .context("keep track of the command's processes, which needs /proc and prctl(2)")?;
        Ok(Descendants { inherited: children_of(getpid()), terminated: HashSet::new() })
    }

    /// Returns the children that still run, and reaps the others. If there is none, no descendant is left.
    fn running_children(&self) -> Vec<Pid> {
        loop {
            let mut children = children_of(getpid());
            children.retain(|child| !self.inherited.contains(child));
            let listed_count = children.len();
            children.retain(|child| matches!(waitpid(Some(*child), WaitOptions::NOHANG), Ok(None)));
            // A child that has just ended may have passed on children of its own.
            if children.len() == listed_count {
                return children;
            }
        }
    }

    /// Returns whether a child still runs that has not become a daemon, which begins a session of its own.
    pub(super) fn has_background_job(&self) -> bool {
        self.running_children().into_iter().any(|child| session_of(&child.to_string()) == session_of("self"))
    }

    /// Sends SIGTERM once to each child outside `signalled_group`. Returns whether any descendant is left.
    pub(super) fn terminate(&mut self, signalled_group: Option<Pid>) -> bool {
        let children = self.running_children();
        for &child in &children {
            if getpgid(Some(child)).ok() != signalled_group && self.terminated.insert(child) {
                // `kill` reports a process that this one may not signal.
                let _ = send(child, Signal::TERM);
            }
        }
        !children.is_empty()
    }

    /// Kills the descendants until only those are left that this process may not signal. Returns whether none is left.
    pub(super) async fn kill(&self) -> bool {
        loop {
            let children = self.running_children();
            let mut below: Vec<Pid> = children.iter().copied().flat_map(children_of).collect();
            let protected_count = children.iter().filter(|child| send(**child, Signal::KILL).is_err()).count();
            while let Some(process) = below.pop() {
                below.extend(children_of(process));
                // If it survives, it is below a protected child, or becomes a child in a later round.
                let _ = send(process, Signal::KILL);
            }
            if protected_count == children.len() {
                return children.is_empty();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Reads `/proc`, because `getsid` has no result for a session whose leader is outside of a container.
fn session_of(process: &str) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // The state, the parent and the group follow the name, which may contain anything.
    stat.rsplit_once(')')?.1.split_whitespace().nth(3).map(str::to_owned)
}

fn send(process: Pid, signal: Signal) -> rustix::io::Result<()> {
    signal_as_user_of(process, || kill_process(process, signal))
}

/// Returns the children of all threads of a process, or none if it has ended.
fn children_of(process: Pid) -> Vec<Pid> {
    let mut children = Vec::new();
    for thread in fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero())).into_iter().flatten().flatten() {
        let listed = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        children.extend(listed.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)));
    }
    children
}

//! Inspects and signals other processes of this host.

use rustix::{
    fs::Uid,
    process::{Pid, geteuid},
    thread::set_thread_res_uid,
};
use std::{fs, thread};

/// Returns the numbers in a line of `/proc/PID/status`, such as `Uid:`, which begins with the real id.
pub(crate) fn ids_in_status(status: &str, name: &str) -> Vec<u32> {
    let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
    line.split_whitespace().filter_map(|id| id.parse().ok()).collect()
}

/// Runs `send` with the permission to signal a child that has changed its user.
///
/// A hardened unit, such as that of Debian's memcached, starts as root with `CAP_SETUID` but without `CAP_KILL`. A thread that takes the
/// child's user as its real one needs no capability.
pub(crate) fn signal_as_user_of(
    child: Pid,
    send: impl FnOnce() -> rustix::io::Result<()> + Send,
) -> rustix::io::Result<()> {
    let status = fs::read_to_string(format!("/proc/{}/status", child.as_raw_nonzero())).unwrap_or_default();
    let user = ids_in_status(&status, "Uid:").first().copied().map(Uid::from_raw);
    let Some(user) = user else { return send() };
    if !geteuid().is_root() || user.is_root() {
        return send();
    }
    let as_user = move || {
        // If this is refused, the result of `send` shows whether it was needed.
        let _ = set_thread_res_uid(user, None, None);
        send()
    };
    thread::scope(|scope| scope.spawn(as_user).join()).expect("sending a signal does not panic")
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::{
        process::{Signal, kill_process, test_kill_process},
        thread::{CapabilitySet, capabilities, set_capabilities},
    };
    use std::{
        os::unix::process::{CommandExt as _, ExitStatusExt as _},
        process::{Command, Stdio},
    };

    #[test]
    fn root_stops_a_child_of_another_user_without_the_capability_to_kill() {
        let is_root = geteuid().is_root();
        let user = if is_root { 65_534 } else { geteuid().as_raw() };
        let mut child = Command::new("/bin/cat").stdin(Stdio::piped()).uid(user).spawn().expect("a process");
        let pid = Pid::from_child(&child);
        let stop = move || {
            let mut sets = capabilities(None)?;
            sets.effective.remove(CapabilitySet::KILL);
            set_capabilities(None, sets)?;
            assert_eq!(test_kill_process(pid).is_err(), is_root);
            signal_as_user_of(pid, || kill_process(pid, Signal::KILL))
        };
        let sent = thread::spawn(stop).join();
        assert_eq!(child.wait().expect("it ends").signal(), Some(Signal::KILL.as_raw()), "{sent:?}");
    }
}

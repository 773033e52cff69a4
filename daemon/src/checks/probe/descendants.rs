//! Recognizes the programs of checks and all processes that they start, although they have the user of this process.
//!
//! The mark is a hard limit of zero file locks. Linux has not enforced this limit since version 2.4. Each process inherits it, also one that
//! leaves its parent and its session, and only root can raise it again.

use rlimit::Resource;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

static IS_RLIMIT_MARK_SET: AtomicBool = AtomicBool::new(false);

/// Marks this process, and so every program that it starts from now on.
pub(super) fn set_inherited_rlimit_mark() -> io::Result<()> {
    IS_RLIMIT_MARK_SET.store(true, Ordering::SeqCst);
    Resource::LOCKS.set(0, 0)
}

/// Returns whether a check may have started this process. `pid` is `None` for a process outside of this PID namespace.
pub(crate) fn may_descend_from_check(uid: u32, pid: Option<i32>) -> bool {
    let is_possible = IS_RLIMIT_MARK_SET.load(Ordering::SeqCst) && uid == rustix::process::geteuid().as_raw();
    // A process that has ended may have left its connection to a child.
    is_possible && pid.is_some_and(|pid| has_rlimit_mark(pid).unwrap_or(true))
}

/// Asks the kernel, because the sandbox of the service hides the processes of other units in `/proc`.
fn has_rlimit_mark(pid: i32) -> io::Result<bool> {
    let mut soft = 0;
    let mut hard = 0;
    rlimit::prlimit(pid, Resource::LOCKS, None, Some((&mut soft, &mut hard)))?;
    Ok(hard == 0)
}

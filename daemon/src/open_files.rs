//! Keeps clients from using up the file descriptors. A node that cannot open the next segment of its log has to stop.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::os::fd::AsRawFd;

/// The limit in the systemd unit.
const LIMIT_WANTED: u64 = 1 << 20;
/// The most descriptors that are reserved for the storage and for other members.
const RESERVE_MAX: usize = 512;

/// Raises the soft limit, which is often 1,024 outside of the unit, towards the hard one.
pub fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(LIMIT_WANTED, |maximum| maximum.min(LIMIT_WANTED));
    if current.is_some_and(|current| current < wanted)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum })
    {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

/// Returns the limit less this many reserves. It is read each time, because `prlimit` can change it.
fn limit_without(reserves: usize) -> usize {
    let limit = getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
    limit - reserves * (limit / 8).min(RESERVE_MAX)
}

/// Returns the most HTTP connections that the limit allows. A second reserve stands for the other open files, so that idle connections
/// are closed before new ones are refused.
pub(crate) fn connections_max() -> usize {
    limit_without(2)
}

/// Returns whether the connection of a client has a reserved descriptor, and has to be closed. The kernel assigns the lowest free number,
/// so all other descriptors are in use then.
pub(crate) fn is_reserved(connection: &impl AsRawFd) -> bool {
    usize::try_from(connection.as_raw_fd()).is_ok_and(|number| number >= limit_without(1))
}

//! Keeps clients from using up the file descriptors. A node that cannot open the next segment of its log has to stop.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::os::fd::AsRawFd;

/// The limit in the systemd unit.
const FD_LIMIT_TARGET: u64 = 1 << 20;
/// The most descriptors that are reserved for the storage and for other members.
const RESERVED_FDS_MAX: usize = 512;

/// Raises the soft limit, which is often 1,024 outside of the unit, towards the hard one.
pub fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(FD_LIMIT_TARGET, |maximum| maximum.min(FD_LIMIT_TARGET));
    if current.is_some_and(|current| current < wanted)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum })
    {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

/// Returns the limit less this many reserves. It is read each time, because `prlimit` can change it.
fn limit_minus_reserves(reserves: usize) -> usize {
    let limit = getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
    limit - reserves * (limit / 8).min(RESERVED_FDS_MAX)
}

/// Returns the most HTTP connections that the limit allows. A second reserve stands for the other open files, so that idle connections
/// are closed before new ones are refused.
pub(crate) fn connections_max() -> usize {
    limit_minus_reserves(2)
}

/// Returns whether the connection of a client has a reserved descriptor, and has to be closed. The kernel assigns the lowest free number,
/// so all other descriptors are in use then.
pub(crate) fn uses_reserved_fd(connection: &impl AsRawFd) -> bool {
    usize::try_from(connection.as_raw_fd()).is_ok_and(|number| number >= limit_minus_reserves(1))
}

//! Functions that wait for states instead of fixed times.

use std::io;
use std::time::{Duration, Instant};

/// Longer than any operation takes, even on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);

/// Calls `look` until it succeeds. Its error describes the observed state.
pub(crate) fn wait_until<T>(what: &str, look: impl FnMut() -> Result<T, String>) -> T {
    wait_beyond(Duration::ZERO, what, look)
}

/// Waits for a state that cannot begin before this time has passed.
pub(crate) fn wait_beyond<T>(beyond: Duration, what: &str, look: impl FnMut() -> Result<T, String>) -> T {
    wait_before(beyond + LIMIT, what, look)
}

/// Waits for a state, but gives up before a timer of the product would bring it about in another way.
pub(crate) fn wait_before<T>(limit: Duration, what: &str, mut look: impl FnMut() -> Result<T, String>) -> T {
    let began = Instant::now();
    loop {
        match look() {
            Ok(found) => return found,
            Err(seen) if began.elapsed() > limit => {
                panic!("waited {:.1} s for this: {what}; last seen: {seen}", began.elapsed().as_secs_f64())
            }
            Err(_) => std::thread::sleep(POLL),
        }
    }
}

/// Repeats a read that a signal has interrupted. A socket with a timeout does not do that by itself, and the end of a process of any test
/// can cause such a signal.
pub(crate) fn uninterrupted<T>(mut read: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match read() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// Returns `Ok` if the condition holds, otherwise the observed state as an error.
pub(crate) fn so(is: bool, seen: impl Into<String>) -> Result<(), String> {
    if is { Ok(()) } else { Err(seen.into()) }
}

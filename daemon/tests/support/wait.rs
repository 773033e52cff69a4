//! Functions that wait for states instead of fixed times.

use std::io;
use std::time::{Duration, Instant};

/// Longer than any operation takes, even on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `poll` until it succeeds. Its error describes the observed state.
pub(crate) fn wait_until<T>(what: &str, poll: impl FnMut() -> Result<T, String>) -> T {
    wait_with_extra(Duration::ZERO, what, poll)
}

/// Waits for a state that cannot begin before this time has passed.
pub(crate) fn wait_with_extra<T>(beyond: Duration, what: &str, poll: impl FnMut() -> Result<T, String>) -> T {
    wait_within(beyond + WAIT_TIMEOUT, what, poll)
}

/// Waits for a state, but gives up before a timer of the product would bring it about in another way.
pub(crate) fn wait_within<T>(limit: Duration, what: &str, mut poll: impl FnMut() -> Result<T, String>) -> T {
    let began = Instant::now();
    loop {
        match poll() {
            Ok(found) => return found,
            Err(seen) if began.elapsed() > limit => give_up(began.elapsed(), what, &seen),
            Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Fails the test with a timeout.
pub(crate) fn give_up(waited: Duration, what: &str, seen: &str) -> ! {
    panic!("waited {:.1} s for this: {what}; last seen: {seen}", waited.as_secs_f64())
}

/// Repeats a read that a signal has interrupted. A socket with a timeout does not do that by itself, and the end of a process of any test
/// can cause such a signal.
pub(crate) fn retry_on_eintr<T>(mut read: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match read() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// Returns `Ok` if the condition holds, otherwise the observed state as an error.
pub(crate) fn ensure(is: bool, seen: impl Into<String>) -> Result<(), String> {
    if is { Ok(()) } else { Err(seen.into()) }
}

//! A timer with the resolution of the kernel. Those of the runtime count in milliseconds, and a write takes about one.
//!
//! It costs a few system calls more, so it is only worth it for writes.

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use std::io;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::Instant;

#[expect(unsafe_code, reason = "the runtime watches the descriptor of the timer")]
pub(super) async fn sleep_precisely(until: Instant) -> io::Result<()> {
    let left = Timespec::try_from(until.saturating_duration_since(Instant::now())).map_err(io::Error::other)?;
    // Zero would stop the timer.
    let left = Timespec { tv_nsec: left.tv_nsec.max(1), ..left };
    let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
    let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value: left };
    timerfd_settime(&timer, TimerfdTimerFlags::empty(), &once)?;
    // SAFETY: the runtime owns the descriptor, which stays open until the runtime forgets it.
    let timer = unsafe { AsyncFd::register_with_interest(timer, Interest::READABLE)? };
    timer.readable().await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test]
    async fn the_timer_fires_and_never_early() {
        for wait in [Duration::ZERO, Duration::from_micros(300)] {
            let until = Instant::now() + wait;
            sleep_precisely(until).await.unwrap();
            assert!(Instant::now() >= until);
        }
    }
}

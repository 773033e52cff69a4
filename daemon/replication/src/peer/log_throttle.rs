//! Limits repeated log messages: a refused peer tries again many times a second, and this node
//! tries every second to reach one that is down.

use konsul_api::sync::lock;
use std::collections::HashMap;
use std::fmt::Display;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long the same message about the same peer is not repeated.
const THROTTLE_PERIOD: Duration = Duration::from_secs(30);
/// Number of messages that are remembered. When it is reached, all are forgotten, so further messages are logged: so many
/// different ones are news in themselves.
const REMEMBERED_MESSAGES_MAX: usize = 256;

/// The messages that were logged recently.
#[derive(Debug, Default)]
pub(super) struct LogThrottle {
    logged_at_by_message: Mutex<HashMap<String, Instant>>,
}

impl LogThrottle {
    /// Returns whether to log this message. If so, remembers it.
    pub(super) fn should_log(&self, peer: impl Display, text: &str, now: Instant) -> bool {
        let message = format!("{peer}: {text}");
        let mut logged_at = lock(&self.logged_at_by_message);
        if logged_at.get(&message).is_some_and(|at| now.duration_since(*at) < THROTTLE_PERIOD) {
            return false;
        }
        if logged_at.len() >= REMEMBERED_MESSAGES_MAX {
            logged_at.clear();
        }
        logged_at.insert(message, now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::IpAddr;

    #[test]
    fn a_repeated_refusal_is_logged_rarely_and_a_new_one_at_once() {
        let (quiet, now) = (LogThrottle::default(), Instant::now());
        let home = IpAddr::from([127, 0, 0, 1]);
        assert!(quiet.should_log(home, "a", now));
        assert!(!quiet.should_log(home, "a", now + THROTTLE_PERIOD / 2));
        assert!(quiet.should_log(home, "b", now));
        assert!(quiet.should_log(home, "a", now + THROTTLE_PERIOD));
    }
}

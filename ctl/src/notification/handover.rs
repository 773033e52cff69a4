//! Decides when this host may send the oldest message in place of another host.

use super::{
    delivery::SEND_TIMEOUT,
    record::{DeliveryAttempt, SharedNotifierState},
};
use std::time::{Duration, Instant};

/// If nothing has changed for this time since another host began to send a message, its attempt has ended. It takes less.
const OTHER_SENDER_TIMEOUT: Duration = SEND_TIMEOUT.saturating_add(Duration::from_secs(15));

/// The last attempt to send the oldest message, by any host.
#[derive(Default)]
pub(super) struct AttemptTracker(Option<SeenAttempt>);

struct SeenAttempt {
    attempt: DeliveryAttempt,
    attempt_seen_at: Instant,
    /// A new attempt does not change this time. Otherwise a host that fails and retries would keep the others waiting.
    message_seen_at: Instant,
}

impl AttemptTracker {
    /// Notes the current attempt, and returns whether the host of `node` may begin one now. It leaves a new message to the other hosts for
    /// `delay`.
    pub(super) fn may_send(&mut self, record: &SharedNotifierState, node: &str, delay: Duration, now: Instant) -> bool {
        let Some(attempt) = record.current_attempt() else { return false };
        let seen = match self.0.take() {
            Some(seen) if seen.attempt == attempt => seen,
            Some(seen) if seen.attempt.message_id == attempt.message_id => {
                SeenAttempt { attempt, attempt_seen_at: now, message_seen_at: seen.message_seen_at }
            }
            Some(_) | None => SeenAttempt { attempt, attempt_seen_at: now, message_seen_at: now },
        };
        let may_send = match seen.attempt.sender.as_deref() {
            Some(sender) if sender == node => true,
            Some(_) => now.duration_since(seen.attempt_seen_at) >= OTHER_SENDER_TIMEOUT,
            None => now.duration_since(seen.message_seen_at) >= delay,
        };
        self.0 = Some(seen);
        may_send
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::notification::message::Message;

    #[test]
    fn a_follower_sends_a_message_that_the_leader_has_failed_to_send_for_a_minute() {
        let mut follower = AttemptTracker::default();
        let began = Instant::now();
        let mut may_send = |record: &SharedNotifierState, at_s: u64| {
            follower.may_send(record, "n2", Duration::from_secs(60), began + Duration::from_secs(at_s))
        };
        let mut record = SharedNotifierState::default();
        record.enqueue(Message::for_delivery_test("dc1", 1));
        record.enqueue(Message::for_delivery_test("dc1", 2));
        for at_s in [0, 5, 15, 35] {
            record.begin_attempt("n1");
            record.fail_attempt("n1", "unknown CA".to_owned());
            assert!(!may_send(&record, at_s), "{at_s}");
        }
        assert!(may_send(&record, 60));

        record.begin_attempt("n1");
        assert!(!may_send(&record, 75), "the leader is sending");
        assert!(!may_send(&record, 149));
        assert!(may_send(&record, 150), "the leader has died while sending");
        record.complete_delivery();
        assert!(!may_send(&record, 155), "the next message is left to the leader again");
    }
}

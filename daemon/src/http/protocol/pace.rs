//! Finds out whether a client writes again as soon as it has a response.
//!
//! Only the host that has the client's own connection can see that, because an agent carries many clients on one. It marks the request
//! with a header, which agents and links pass on like any other. A client that sets the header itself only gives up being waited for.

use super::headers::name;
use hyper::Method;
use hyper::header::{HeaderMap, HeaderValue};
use konsul_api::sync::lock;
use konsul_replication::raft::ClientPace;
use std::sync::Mutex;
use tokio::time::Instant;

/// The pace of the client of one connection.
#[derive(Debug, Default)]
pub(crate) struct PaceMeter {
    /// When its last write was answered.
    answered_at: Mutex<Option<Instant>>,
}

impl PaceMeter {
    pub(crate) fn mark_request(&self, method: &Method, headers: &mut HeaderMap) {
        if method.is_safe() {
            return;
        }
        let pause = lock(&self.answered_at).map(|answered_at| answered_at.elapsed());
        if ClientPace::after_pause(pause) == ClientPace::Independent {
            headers.insert(name::INDEPENDENT_CLIENT, HeaderValue::from_static("1"));
        }
    }

    pub(crate) fn record_response(&self, method: &Method) {
        if !method.is_safe() {
            *lock(&self.answered_at) = Some(Instant::now());
        }
    }
}

/// Returns the pace with which a request was marked, on this host or on the one that has forwarded it.
pub(crate) fn marked_pace(headers: &HeaderMap) -> ClientPace {
    if headers.contains_key(name::INDEPENDENT_CLIENT) { ClientPace::Independent } else { ClientPace::Prompt }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn a_write_is_prompt_only_right_after_the_response_to_another_write() {
        let meter = PaceMeter::default();
        let request = |method: Method| {
            let mut headers = HeaderMap::new();
            meter.mark_request(&method, &mut headers);
            meter.record_response(&method);
            marked_pace(&headers)
        };
        assert_eq!(request(Method::PUT), ClientPace::Independent);
        assert_eq!(request(Method::DELETE), ClientPace::Prompt);
        tokio::time::advance(Duration::from_millis(10)).await;
        request(Method::GET);
        assert_eq!(request(Method::PUT), ClientPace::Independent);
    }
}

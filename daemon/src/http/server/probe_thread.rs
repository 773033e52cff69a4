//! The thread that answers health checks and metrics, even if the threads for other requests are busy.
//!
//! It accepts the connections and reads the first request of each. A connection with any other request moves to the other threads, together
//! with the bytes that were already read, and stays there. If a probe is not a plain read, because its client uses HTTP/1.0 or closes the
//! connection afterwards, the HTTP library answers it on this thread.

use crate::http::routes::probes;
use std::io;
use std::thread;
use tokio::runtime::{Builder, Handle};
use tokio_util::sync::{CancellationToken, DropGuard};

/// The thread. It ends when this handle is dropped.
pub(crate) struct ProbeThread {
    pub(crate) handle: Handle,
    _stop_on_drop: DropGuard,
}

impl ProbeThread {
    pub(crate) fn start() -> io::Result<ProbeThread> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let end = CancellationToken::new();
        let ended = end.clone();
        thread::Builder::new().name("probes".to_owned()).spawn(move || runtime.block_on(ended.cancelled()))?;
        Ok(ProbeThread { handle, _stop_on_drop: end.drop_guard() })
    }
}

/// Returns whether this thread answers the path, which may include a query.
pub(crate) fn is_probe(path: &str) -> bool {
    let path = path.split('?').next().unwrap_or_default();
    probes::ROUTES.iter().any(|route| route.pattern.match_suffix(path.as_bytes()).is_some())
}

/// Returns whether these first bytes of a connection request such a path.
pub(crate) fn begins_with_probe(bytes: &[u8]) -> bool {
    let mut words = bytes.split(|byte| *byte == b' ');
    let is_read = words.next() == Some(b"GET");
    let path = words.next().and_then(|path| std::str::from_utf8(path).ok());
    // More bytes must follow the path, because otherwise it may be incomplete.
    is_read && path.is_some_and(is_probe) && words.next().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_of_any_client_is_recognized_by_its_request_line() {
        let table = [
            ("GET /health/live HTTP/1.0\r\n\r\n", true),
            ("GET /metrics?x HTTP/1.1\r\nConnection: close\r\n\r\n", true),
            ("GET /health/live", false),
            ("PUT /health/live HTTP/1.1\r\n", false),
            ("GET /v1/kv/metrics HTTP/1.1\r\n", false),
            ("", false),
        ];
        for (bytes, expected) in table {
            assert_eq!(begins_with_probe(bytes.as_bytes()), expected, "{bytes:?}");
        }
    }
}

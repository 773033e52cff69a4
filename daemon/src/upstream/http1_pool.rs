//! Connections to a server before 0.5.0, which lacks HTTP/2. Each request in progress needs one of its own.

use super::connection::SendFailure;
use super::dialer::Dialer;
use super::{Body, CONNECT_TIMEOUT, time_since_boot};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::{Request, Response};
use konsul_api::sync::lock;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Connections that are kept for later requests.
const IDLE_CONNECTIONS_MAX: usize = 32;
/// An unused connection is closed after this time, because it counts towards the limit of the server.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Servers refuse more than 32 unfinished handshakes of one address.
const HANDSHAKES_MAX: usize = 12;

pub(super) struct Http1Pool {
    dialer: Dialer,
    /// Each connection with the time of its last use, the newest one last. Some of them still receive a response.
    idle_connections: Mutex<Vec<(SendRequest<Body>, Duration)>>,
    handshake_slots: Semaphore,
    /// Separate, so that blocking queries delay no other request.
    blocking_handshake_slots: Semaphore,
}

impl Http1Pool {
    pub(super) fn new(dialer: Dialer, first: SendRequest<Body>) -> Http1Pool {
        let [handshake_slots, blocking_handshake_slots] = [HANDSHAKES_MAX; 2].map(Semaphore::new);
        Http1Pool {
            dialer,
            idle_connections: Mutex::new(vec![(first, time_since_boot())]),
            handshake_slots,
            blocking_handshake_slots,
        }
    }

    pub(super) async fn send(
        &self,
        request: Request<Body>,
        is_blocking: bool,
    ) -> Result<Response<Incoming>, SendFailure> {
        let Some(mut connection) = self.take_or_connect(is_blocking).await else {
            return Err(SendFailure::Unsent(Box::new(request)));
        };
        let response = connection.try_send_request(request).await?;
        let mut idle = lock(&self.idle_connections);
        if idle.len() < IDLE_CONNECTIONS_MAX {
            idle.push((connection, time_since_boot()));
        }
        Ok(response)
    }

    pub(super) fn close_idle(&self, now: Duration) {
        lock(&self.idle_connections).retain(|(_, used)| now.saturating_sub(*used) < IDLE_TIMEOUT);
    }

    async fn take_or_connect(&self, is_blocking: bool) -> Option<SendRequest<Body>> {
        if let Some(idle) = self.take_idle() {
            return Some(idle);
        }
        let handshakes = if is_blocking { &self.blocking_handshake_slots } else { &self.handshake_slots };
        let _permit = handshakes.acquire().await.ok()?;
        if let Some(idle) = self.take_idle() {
            return Some(idle);
        }
        let connected = self.dialer.connect(CONNECT_TIMEOUT).await;
        // The requests behind this one need not wait for the same failure.
        connected.inspect_err(|_| handshakes.close()).ok().map(|connection| connection.requests)
    }

    /// Returns the ready connection that was used last, so that the others expire.
    fn take_idle(&self) -> Option<SendRequest<Body>> {
        let mut idle = lock(&self.idle_connections);
        idle.retain(|(connection, _)| !connection.is_closed());
        let at = idle.iter().rposition(|(connection, _)| connection.is_ready())?;
        Some(idle.remove(at).0)
    }
}

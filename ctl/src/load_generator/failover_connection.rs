//! The connection of a client. If it breaks, the client connects to the next server.

use super::{
    data::OperationFailure,
    wire::{HttpConnection, Reply},
};
use crate::client::server::ServerAddress;
use anyhow::bail;
use std::{sync::Arc, time::Duration};
use tokio::time;

/// Pause after a failed connection: a client that retries a dead port in a tight loop would only measure itself.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);
/// Enough attempts to outlast an election, or a node that catches up: some seconds.
const ATTEMPTS_MAX: u32 = 8;
const RETRY_BACKOFF: Duration = Duration::from_millis(250);

/// Sends requests to one of several servers.
pub(crate) struct FailoverConnection {
    servers: Arc<[ServerAddress]>,
    /// Position of the current server.
    server_index: usize,
    timeout: Duration,
    connection: Option<HttpConnection>,
}

impl FailoverConnection {
    /// Starts with the server `first`, modulo the number of servers.
    pub(crate) fn new(servers: Arc<[ServerAddress]>, first: usize, timeout: Duration) -> Self {
        let server_index = first % servers.len();
        Self { servers, server_index, timeout, connection: None }
    }

    /// Connects, unless there is a connection. After a failure, it pauses and selects the next server for the following call.
    pub(crate) async fn ensure_connected(&mut self) -> Result<(), OperationFailure> {
        if self.connection.is_some() {
            return Ok(());
        }
        match HttpConnection::connect(&self.servers[self.server_index], self.timeout).await {
            Ok(wire) => {
                self.connection = Some(wire);
                Ok(())
            }
            Err(e) => {
                self.server_index = (self.server_index + 1) % self.servers.len();
                time::sleep(RECONNECT_DELAY).await;
                Err(e)
            }
        }
    }

    /// Sends a request and waits for its reply.
    pub(crate) async fn exchange(&mut self, request: &[u8]) -> Result<Reply<'_>, OperationFailure> {
        self.send(request).await?;
        self.receive(Duration::ZERO).await
    }

    /// Sends a request that may be repeated. Retries after a failed exchange, a 5xx or a 429, for as long as an election may take. Returns
    /// the status and the body of any other response. The body of a 200 is returned empty.
    pub(crate) async fn send_with_retry(&mut self, request: &[u8]) -> anyhow::Result<(u16, String)> {
        let mut tries = 0;
        loop {
            tries += 1;
            let failure = match self.exchange(request).await {
                Ok(reply) if reply.status == 200 => return Ok((200, String::new())),
                Ok(Reply { status, body, .. }) => {
                    let text = String::from_utf8_lossy(body).trim().to_owned();
                    if status < 500 && status != 429 {
                        return Ok((status, text));
                    }
                    format!("status {status}: {text}")
                }
                Err(e) => e.to_string(),
            };
            if tries == ATTEMPTS_MAX {
                bail!("{failure}, after {ATTEMPTS_MAX} tries");
            }
            time::sleep(RETRY_BACKOFF * tries).await;
        }
    }

    pub(crate) async fn send(&mut self, request: &[u8]) -> Result<(), OperationFailure> {
        if self.connection.as_ref().is_some_and(|w| !w.is_reusable) {
            self.connection = None;
        }
        self.ensure_connected().await?;
        self.connection.as_mut().ok_or(OperationFailure::ConnectionClosed)?.send(request).await
    }

    pub(crate) async fn receive(&mut self, extra: Duration) -> Result<Reply<'_>, OperationFailure> {
        self.connection.as_mut().ok_or(OperationFailure::ConnectionClosed)?.receive(extra).await
    }
}

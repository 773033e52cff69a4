//! Reads acknowledged keys back from one server.

use super::{data::ReadConsistency, failover_connection::FailoverConnection};
use crate::client::server::ServerAddress;
use anyhow::{Context as _, bail};
use futures_util::future::try_join_all;
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

/// Returns the sorted positions in `keys` of the keys that this server does not have.
pub(crate) async fn find_missing_keys(
    server: &ServerAddress,
    keys: &[String],
    mode: ReadConsistency,
    clients: u32,
    timeout: Duration,
) -> anyhow::Result<Vec<usize>> {
    // The list has one server only, so that no other server answers in its place.
    let servers: Arc<[ServerAddress]> = Arc::from([server.clone()]);
    let next = AtomicUsize::new(0);
    let readers = (0..clients)
        .map(|_| find_missing_positions(FailoverConnection::new(servers.clone(), 0, timeout), keys, mode, &next));
    let mut missing = try_join_all(readers).await.with_context(|| format!("read from {server}"))?.concat();
    missing.sort_unstable();
    Ok(missing)
}

async fn find_missing_positions(
    mut link: FailoverConnection,
    keys: &[String],
    mode: ReadConsistency,
    next: &AtomicUsize,
) -> anyhow::Result<Vec<usize>> {
    let mut missing = Vec::new();
    loop {
        let at = next.fetch_add(1, Ordering::Relaxed);
        let Some(key) = keys.get(at) else { return Ok(missing) };
        let request = format!("GET /v1/kv/{key}{} HTTP/1.1\r\nHost: konsul\r\n\r\n", mode.query_string());
        match link.send_with_retry(request.as_bytes()).await? {
            (200, _) => {}
            (404, _) => missing.push(at),
            (status, text) => bail!("{key}: status {status}: {text}"),
        }
    }
}

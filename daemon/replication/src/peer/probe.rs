//! A connection for small requests about the health of a member.
//!
//! The shared connection would fail together with what is measured: a large write blocks it on a network path that drops large packets, and its task
//! runs beside the reads of clients, which may all wait for the disk.

use super::pool::Pool;
use super::protocol::{ConnectionPurpose, FrameKind};
use super::serial_connection::SerialConnection;
use crate::raft_types::NodeInfo;
use crate::telemetry::chain;
use bytes::Bytes;
use std::time::Duration;

/// A connection to one member. It is opened by the first request.
#[derive(Debug, Default)]
pub struct HealthProbeConnection(Option<SerialConnection>);

impl HealthProbeConnection {
    /// Sends a request that may arrive twice. Returns `None` if there is no response in time.
    pub async fn call(
        &mut self,
        pool: &Pool,
        (node_id, info): (u64, &NodeInfo),
        request: &[u8],
        limit: Duration,
    ) -> Option<Bytes> {
        self.0.take_if(|connection| !pool.is_connection_current(connection, node_id));
        let connection = self.0.get_or_insert_with(|| pool.new_connection(node_id, info, ConnectionPurpose::Forward));
        let response = connection.call(FrameKind::Forward, |out| out.extend_from_slice(request), limit).await;
        response.inspect_err(|error| tracing::debug!(node_id, error = chain(error), "a probe has failed")).ok()
    }
}

//! One client of a benchmark: it builds a request, reads the reply, checks it, and repeats.
//!
//! It uses only Consul's API, so that any server of this API can be measured.

use super::{
    data::{Dataset, OperationFailure, Random, ReadConsistency},
    discovery::{BenchService, run_session_lifecycle, send_expecting_ok},
    failover_connection::FailoverConnection,
};
use std::{
    io::Write as _,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

/// The kind of operation.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Op {
    Put,
    /// Write the keys in order, each once.
    PutEachKeyOnce,
    Get(ReadConsistency),
    Mixed {
        mode: ReadConsistency,
        write_percent: u64,
    },
    /// Read a key, then write it if it has not changed.
    Cas,
    /// Read all instances of the service with their checks.
    ReadHealth(ReadConsistency),
    /// Change the status of the check of one instance.
    SetCheckStatus,
    /// Create a session, renew it, and end it.
    SessionLifecycle,
}

/// The state of one client.
pub(crate) struct Worker {
    op: Op,
    data: Dataset,
    random: Random,
    value: Vec<u8>,
    request_buffer: Vec<u8>,
    /// The next key, shared by all clients of a run that writes each key once.
    next_key: Arc<AtomicU64>,
    /// The key of the last operation.
    key: u64,
    service: BenchService,
}

impl Worker {
    pub(crate) fn new(op: Op, data: Dataset, seed: u64) -> Self {
        let mut random = Random::new(seed);
        let value = data.random_value(&mut random);
        let service = BenchService::for_dataset(&data);
        Self { op, data, random, value, request_buffer: Vec::new(), next_key: Arc::default(), key: 0, service }
    }

    /// Shares the key counter with other clients.
    pub(crate) fn with_key_counter(self, next_key: Arc<AtomicU64>) -> Self {
        Self { next_key, ..self }
    }

    /// Returns the key of the last operation.
    pub(crate) fn key(&self) -> String {
        self.data.key(self.key)
    }

    /// Performs one operation.
    pub(crate) async fn run_operation(&mut self, link: &mut FailoverConnection) -> Result<(), OperationFailure> {
        let key = match self.op {
            Op::PutEachKeyOnce => self.next_key.fetch_add(1, Ordering::Relaxed),
            Op::Put | Op::Get(_) | Op::Mixed { .. } | Op::Cas => self.random.next() % self.data.key_count,
            Op::ReadHealth(_) | Op::SetCheckStatus | Op::SessionLifecycle => 0,
        };
        self.key = key;
        match self.op {
            Op::Put | Op::PutEachKeyOnce => self.put(link, key, None).await,
            Op::Get(mode) => self.get(link, key, mode).await.map(|_| ()),
            Op::Mixed { mode, write_percent } => {
                if self.random.next() % 100 < write_percent {
                    self.put(link, key, None).await
                } else {
                    self.get(link, key, mode).await.map(|_| ())
                }
            }
            Op::Cas => {
                let index = match self.get(link, key, ReadConsistency::Strong).await {
                    Ok(index) => index,
                    Err(OperationFailure::NotFound) => 0,
                    Err(e) => return Err(e),
                };
                self.put(link, key, Some(index)).await
            }
            Op::ReadHealth(mode) => {
                self.request_buffer.clear();
                let name = &self.service.name;
                let query = mode.query_string();
                // Writing to a Vec cannot fail.
                let _ = write!(
                    self.request_buffer,
                    "GET /v1/health/service/{name}{query} HTTP/1.1\r\nHost: konsul\r\n\r\n"
                );
                send_expecting_ok(link, &self.request_buffer).await.map(drop)
            }
            Op::SetCheckStatus => {
                let n = self.random.next() % self.service.instance_count;
                let status = if self.random.next().is_multiple_of(2) { "passing" } else { "warning" };
                send_expecting_ok(link, &self.service.set_status_request(n, status)).await.map(drop)
            }
            Op::SessionLifecycle => run_session_lifecycle(link).await,
        }
    }

    async fn put(&mut self, link: &mut FailoverConnection, key: u64, cas: Option<u64>) -> Result<(), OperationFailure> {
        // The value differs each time: writing the current value again changes nothing, and would not measure a real write.
        let fresh = self.random.next().to_le_bytes();
        let n = fresh.len().min(self.value.len());
        self.value[..n].copy_from_slice(&fresh[..n]);
        self.request_buffer.clear();
        let Dataset { prefix, .. } = &self.data;
        // Writing to a Vec cannot fail.
        let _ = match cas {
            None => write!(self.request_buffer, "PUT /v1/kv/{prefix}{key:08} HTTP/1.1\r\n"),
            Some(index) => write!(self.request_buffer, "PUT /v1/kv/{prefix}{key:08}?cas={index} HTTP/1.1\r\n"),
        };
        let _ = write!(self.request_buffer, "Host: konsul\r\nContent-Length: {}\r\n\r\n", self.value.len());
        self.request_buffer.extend_from_slice(&self.value);
        let reply = link.exchange(&self.request_buffer).await?;
        match (reply.status, reply.body.starts_with(b"true")) {
            (200, true) => Ok(()),
            (200, false) if cas.is_some() => Err(OperationFailure::CasConflict),
            (200, false) => Err(OperationFailure::WriteRefused),
            (status, _) => Err(OperationFailure::Status(status)),
        }
    }

    /// Reads a key and returns its modify index.
    async fn get(
        &mut self,
        link: &mut FailoverConnection,
        key: u64,
        mode: ReadConsistency,
    ) -> Result<u64, OperationFailure> {
        self.request_buffer.clear();
        let Dataset { prefix, .. } = &self.data;
        let query = mode.query_string();
        // Writing to a Vec cannot fail.
        let _ = write!(self.request_buffer, "GET /v1/kv/{prefix}{key:08}{query} HTTP/1.1\r\nHost: konsul\r\n\r\n");
        let reply = link.exchange(&self.request_buffer).await?;
        match reply.status {
            // For a query of a single key, the index in the header is that of the key.
            200 => Ok(reply.index.unwrap_or(0)),
            404 => Err(OperationFailure::NotFound),
            status => Err(OperationFailure::Status(status)),
        }
    }
}

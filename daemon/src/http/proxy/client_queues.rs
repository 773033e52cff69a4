//! Limits the requests that an agent forwards for each client, so that a flood waits here, and not in front of other requests at the server.
//!
//! Nearly all clients connect from loopback. So they are told apart by program, token, kind of request and datacenter. That also lets
//! the session renewals of a program pass its own reads and writes, and its local requests those that wait for a lost datacenter.

use super::forwarded_read::filter_params;
use crate::http::protocol::headers::name;
use crate::link::PERMISSIONS_HEADER;
use hyper::Request;
use hyper::header::{AUTHORIZATION, HeaderName, USER_AGENT};
use konsul_api::sync::lock;
use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// Requests of one client that are forwarded at the same time, except blocking queries.
pub(crate) const IN_FLIGHT_PER_CLIENT_MAX: usize = 120;
/// How long a further request waits for its turn.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(7);

#[derive(Default)]
pub(crate) struct ClientQueues {
    hasher: RandomState,
    slots_by_client_hash: Mutex<HashMap<u64, Arc<Semaphore>>>,
}

impl ClientQueues {
    /// Waits until the request may be forwarded. Returns `None` if that takes too long.
    pub(crate) fn acquire<B>(
        &self,
        request: &Request<B>,
    ) -> impl Future<Output = Option<OwnedSemaphorePermit>> + use<B> {
        // Requests count as those of one client if they have the same method, family of routes, datacenter and values of these headers.
        let names =
            [USER_AGENT, AUTHORIZATION, HeaderName::from_static("x-consul-token"), PERMISSIONS_HEADER, name::FOR_HOST];
        // For example `kv` or `session`.
        let family = request.uri().path().split('/').nth(2);
        let datacenter = filter_params(request.uri(), |name| matches!(name, b"dc" | b"datacenter"));
        let headers = names.map(|name| request.headers().get(name));
        let client = self.hasher.hash_one((headers, request.method(), family, datacenter));
        let mut queues = lock(&self.slots_by_client_hash);
        // Unused queues are removed before the map would grow.
        if queues.len() == queues.capacity() {
            queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        }
        let queue =
            Arc::clone(queues.entry(client).or_insert_with(|| Arc::new(Semaphore::new(IN_FLIGHT_PER_CLIENT_MAX))));
        async { timeout(QUEUE_TIMEOUT, queue.acquire_owned()).await.ok()?.ok() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use tokio::task::unconstrained;

    fn acquire(queues: &ClientQueues, program: &str, path: &str) -> Option<OwnedSemaphorePermit> {
        let request = Request::put(path).header(USER_AGENT, program).body(()).unwrap();
        unconstrained(queues.acquire(&request)).now_or_never().flatten()
    }

    #[tokio::test]
    async fn a_flood_delays_neither_other_applications_nor_session_renewals() {
        let queues = ClientQueues::default();
        let flood: Vec<_> = (0..500).map_while(|n| acquire(&queues, "flood", &format!("/v1/kv/{n}"))).collect();
        assert_eq!(flood.len(), IN_FLIGHT_PER_CLIENT_MAX);
        assert!(acquire(&queues, "flood", "/v1/session/renew/7").is_some());
        assert!((0..1_000).all(|program| acquire(&queues, &program.to_string(), "/v1/kv/a").is_some()));
        assert!(lock(&queues.slots_by_client_hash).len() < 20, "empty queues are removed");
        assert!(acquire(&queues, "flood", "/v1/kv/a").is_none());
    }
}

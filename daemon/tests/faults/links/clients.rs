//! Clients that use both datacenters at every host, and check each response.

use crate::support::agents::addresses;
use crate::support::datacenters::{Datacenter, ok};
use crate::support::{Http, Node, Reply, send_as};
use serde_json::json;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

/// Ends with the name of the datacenter.
pub(super) const REMOTE_READ: &str = "/v1/health/service/web?passing&dc=";
const PAUSE: Duration = Duration::from_millis(200);

/// Registers `web` and a service with the name of the datacenter, and stores a key that no link may read.
pub(super) fn prepare(datacenter: &Datacenter<'_>) {
    for service in ["web", datacenter.name] {
        datacenter.register(service, "192.0.2.1", "passing");
    }
    for service in ["dc1", "dc2"] {
        datacenter.create_query(service, &json!({ "NearestN": 1 }));
    }
    ok(&send_as(datacenter.server(), "", "PUT /v1/kv/private", "1"));
}

pub(super) struct Clients<'c> {
    pub(super) own: Datacenter<'c>,
    pub(super) other: &'static str,
    /// Whether local requests may fail.
    pub(super) is_disturbed: bool,
    /// Without a link, the names of the other datacenter do not exist.
    pub(super) stays_linked: bool,
}

fn request(host: &Node, method: &str, path: &str) -> Option<Reply> {
    Http::with_timeout(host.http, Duration::from_secs(30)).request(method, path, b"").ok()
}

impl Clients<'_> {
    fn use_own_datacenter(&self, event: &str, host: &Node) {
        let read = request(host, "GET", "/v1/health/service/web?consistent").map(|reply| reply.status);
        // Access control refuses the write as soon as it is enabled.
        let written = request(host, "PUT", "/v1/kv/local").map(|reply| reply.status);
        let found = addresses(host, &format!("{}.query.consul.", self.own.name));
        let works =
            read == Some(200) && matches!(written, Some(200 | 403)) && found.as_ref().is_ok_and(|it| it.len() == 1);
        assert!(works || self.is_disturbed, "{event}, at {}: {read:?}, {written:?}, {found:?}", host.name);
    }

    fn use_other_datacenter(&self, event: &str, host: &Node) {
        let Clients { other, stays_linked, .. } = self;
        let read = format!("{REMOTE_READ}{other}");
        let query = stays_linked.then(|| format!("/v1/query/{other}/execute"));
        for path in [format!("{read}&stale"), read].into_iter().chain(query) {
            let Some(reply) = request(host, "GET", &path).filter(|reply| matches!(reply.status, 200 | 404)) else {
                continue;
            };
            assert!(reply.text().contains("192.0.2.1"), "{event}: {path} at {}: {reply}", host.name);
        }
        for name in [format!("web.service.{other}.consul."), format!("{other}.query.consul.")] {
            let is_none = addresses(host, &name).is_ok_and(|found| found.is_empty());
            assert!(!is_none || !stays_linked, "{event}: {name} does not exist at {}", host.name);
        }
        for (method, mode) in [("GET", ""), ("GET", "&stale"), ("DELETE", "")] {
            let status = request(host, method, &format!("/v1/kv/private?dc={other}{mode}")).map(|reply| reply.status);
            assert!(!matches!(status, Some(200 | 404)), "{event}: {method} of a private key at {}", host.name);
        }
    }
}

/// Stops the clients, also if the event panics.
struct StopGuard<'s>(&'s AtomicBool);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

pub(super) fn run_during(event: &str, datacenters: &[Clients<'_>], happen: impl FnOnce()) {
    let is_over = &AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopGuard(is_over);
        for clients in datacenters {
            for host in clients.own.hosts() {
                for send_requests in [Clients::use_own_datacenter, Clients::use_other_datacenter] {
                    scope.spawn(move || {
                        while !is_over.load(Ordering::Relaxed) {
                            if host.is_running() {
                                send_requests(clients, event, host);
                            }
                            thread::sleep(PAUSE);
                        }
                    });
                }
            }
        }
        happen();
    });
}

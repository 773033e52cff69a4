//! The DNS interface: answers queries for hosts and services from this node's own copy of the state.
//!
//! `lookup` determines the content of an answer, as a pure function of the question and one version of the state. `message`
//! determines how much of it fits into a reply. `resolver` connects the two. For the sockets of this node, which `udp` and `tcp` handle,
//! `responder` caches answers until their service changes. One thread serves all their clients, so that DNS never uses more than one
//! processor. `agents` has the DNS interface of an agent, and the second thread of a server, which answers agents. `forwarding` has
//! what an agent shares with a server that asks a linked datacenter.
//!
//! This module does not depend on the Raft protocol or on HTTP.

mod agents;
mod cache;
mod config;
mod forwarding;
mod lookup;
mod message;
mod names;
mod record_data;
mod records;
mod recursor;
mod resolver;
mod responder;
mod selection;
mod tcp;
mod udp;
mod zone;

#[cfg(test)]
#[path = "../../tests/dns/recording.rs"]
mod recording;
#[cfg(test)]
mod tests;

pub use agents::forwarder;
pub use agents::server::{DnsForAgents, ForwardedResponse, RequestingAgent};
pub use config::{DnsConfig, DnsOverrides, RecordRules, Recursion, TcpLimits, UdpLimits};
pub use forwarding::subscription::decode_questions;
pub use resolver::{Protocol, QueryOrigin, StateUnavailable};

use crate::acl::AclResolver;
use crate::link::Links;
use crate::metrics::DnsMetrics;
use konsul_replication::raft::{Consensus, Consistency, LocalFaults};
use responder::Responder;
use std::future::Future;
use std::io;
use std::net::{TcpListener, UdpSocket};
use std::rc::Rc;
use std::thread;
use std::time::Duration;
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Queries that arrive during a restart wait in their socket for this time at most. Stub resolvers give up after five seconds.
const STARTUP_WAIT_MAX: Duration = Duration::from_secs(4);
/// After a restart, the node tries to catch up with its leader for this time. Then it answers from the state that it has, because some
/// resolvers give up after a second.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// Pause between two attempts to catch up.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(100);
/// Time limit for unfinished replies when the node stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Open sockets that are not read yet.
#[derive(Debug, Default)]
pub struct Sockets {
    pub udp: Vec<UdpSocket>,
    pub tcp: Vec<TcpListener>,
}

/// The parts of the DNS interface.
pub struct DnsResources {
    /// The access control of clients. Over DNS they never have a token.
    pub acl: AclResolver,
    pub links: Links,
    pub sockets: Sockets,
    pub config: DnsConfig,
    pub metrics: DnsMetrics,
    pub faults: LocalFaults,
    /// Whether this node was a member before it started. Its state can then answer queries without a leader.
    pub was_member: bool,
}

/// Starts the DNS thread, which serves until `stop` is cancelled. The returned future completes when the thread no longer uses the
/// state. Until `member` is received, queries get SERVFAIL.
pub fn start(
    parts: DnsResources,
    member: oneshot::Receiver<Consensus>,
    stop: CancellationToken,
) -> io::Result<impl Future<Output = ()> + Send> {
    spawn_runtime_thread("dns", "answer DNS queries", parts.faults.clone(), async move || {
        serve(parts, member, stop).await
    })
}

/// Starts a thread with this work. It has a runtime of its own, so that a query wakes no other thread. The returned future records a
/// fault while the thread hangs, and completes when the thread has ended.
fn spawn_runtime_thread(
    name: &'static str,
    purpose: &'static str,
    faults: LocalFaults,
    work: impl AsyncFnOnce() + Send + 'static,
) -> io::Result<impl Future<Output = ()> + Send> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let (end, ended) = oneshot::channel::<()>();
    thread::Builder::new().name(name.to_owned()).spawn(move || {
        LocalSet::new().block_on(&runtime, work());
        drop(end);
    })?;
    Ok(async move {
        tokio::select! {
            _sender_dropped = ended => {}
            () = faults.watch_thread(name, purpose, &handle) => {}
        }
    })
}

/// Waits a limited time for a recent state, serves the sockets until `stop`, and then lets the open replies finish.
async fn serve(parts: DnsResources, member: oneshot::Receiver<Consensus>, stop: CancellationToken) {
    let DnsResources { acl, links, sockets, config, metrics, faults, was_member } = parts;
    if sockets.udp.is_empty() && sockets.tcp.is_empty() {
        return;
    }
    let limits = config.tcp;
    let responder = Rc::new(Responder::new(config, acl, links, metrics, faults));
    let mut tasks = JoinSet::new();
    let mut providing_state = Box::pin(provide_state_when_recent(Rc::clone(&responder), member, was_member));
    // A new member has no state yet, so its clients get an error at once and can ask another server.
    let startup_wait = if was_member { STARTUP_WAIT_MAX } else { Duration::ZERO };
    match stop.run_until_cancelled(timeout(startup_wait, &mut providing_state)).await {
        None => return,
        Some(Ok(())) => {}
        Some(Err(_elapsed)) => {
            // The sockets are served without a state, and the wait continues in the background.
            let providing_state = stop.clone().run_until_cancelled_owned(providing_state);
            tasks.spawn_local(async { providing_state.await.unwrap_or(()) });
        }
    }
    for socket in sockets.udp {
        tasks.spawn_local(udp::serve(socket, Rc::clone(&responder), stop.clone()));
    }
    let connections = tcp::Connections::new(limits, stop.clone());
    for listener in sockets.tcp {
        tasks.spawn_local(tcp::serve(listener, Rc::clone(&responder), Rc::clone(&connections)));
    }
    stop.cancelled().await;
    // Replies that take longer are dropped with the thread's tasks.
    let drained = async {
        while tasks.join_next().await.is_some() {}
        connections.until_drained().await;
    };
    drop(timeout(DRAIN_TIMEOUT, drained).await);
}

/// Gives the state to the responder when it has caught up with the leader. An outdated state would report that existing services do not
/// exist, and resolvers would cache that. A node that was a member before its start waits for `CATCH_UP_TIMEOUT` at most.
async fn provide_state_when_recent(responder: Rc<Responder>, member: oneshot::Receiver<Consensus>, was_member: bool) {
    // If the sender is dropped, the node is stopping.
    let Ok(consensus) = member.await else { return };
    if was_member {
        drop(timeout(CATCH_UP_TIMEOUT, until_caught_up(&consensus)).await);
    } else {
        until_caught_up(&consensus).await;
    }
    responder.provide_state(consensus);
}

async fn until_caught_up(consensus: &Consensus) {
    while consensus.permit(Consistency::Leader).await.is_err() {
        sleep(CATCH_UP_INTERVAL).await;
    }
}

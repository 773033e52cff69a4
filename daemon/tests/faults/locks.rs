//! Locks while nodes are killed, paused, isolated and have wrong clocks. Clients that renew their sessions in time never hold a lock at the
//! same time. The fencing token stops a client that does not know yet that it lost the lock.

use crate::support::wait::{ensure, wait_with_extra};
use crate::support::{Cluster, Http, Node, Options, Timing, net, skip, wait_until, wrong_clock};
use konsul_api::session::{SessionCreated, SessionPage};
use konsul_api::txn::TxnResponse;
use serde_json::json;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const KEY: &str = "locks/one";
const CLIENTS: usize = 3;
/// The minimum TTL.
const TTL: Duration = Duration::from_secs(10);
/// Number of faults. `KONSUL_LOCK_ROUNDS` sets another one.
const ROUNDS: usize = 4;
/// The time within which a client must notice that it lost a lock.
const LOCK_DELAY: Duration = Duration::from_millis(500);

/// The resource that the lock protects. It rejects fencing tokens that are lower than the highest one it has seen.
#[derive(Default)]
struct Resource {
    token: u64,
    /// The session to which the token belongs.
    session: String,
    writes: u64,
    refused: u64,
    /// The session that may assume that it holds the lock, and until when.
    presumed_holder: Option<(String, Instant)>,
    /// Violations of the lock's guarantees.
    violations: Vec<String>,
}

impl Resource {
    /// Writes with a fencing token, and returns whether the write was accepted.
    fn write(&mut self, token: u64) -> bool {
        if token < self.token {
            self.refused += 1;
            return false;
        }
        self.token = token;
        self.writes += 1;
        true
    }

    /// Records that a client got the lock, and assumes until `until` that its session lives.
    fn record_acquire(&mut self, session: &str, token: u64, until: Instant) {
        // A client that failed to release its lock still holds it with the same token.
        if token < self.token || (token == self.token && session != self.session) {
            self.violations.push(format!("{session} got token {token} after {}", self.token));
        }
        (self.token, self.session) = (token, session.to_owned());
        if let Some((other, until)) = self.presumed_holder.take().filter(|(other, _)| other != session)
            && until > Instant::now()
        {
            self.violations
                .push(format!("{session} got the lock while {other} held it for another {:?}", until - Instant::now()));
        }
        self.presumed_holder = Some((session.to_owned(), until));
    }

    fn record_renewal(&mut self, session: &str, until: Instant) {
        if let Some((believer, old)) = &mut self.presumed_holder
            && believer == session
        {
            *old = until;
        }
    }

    fn record_release(&mut self, session: &str) {
        self.presumed_holder.take_if(|(believer, _)| believer == session);
    }
}

/// A client with one session at a time, which tries the next node after a failure.
struct Client {
    nodes: Vec<Http>,
    node_index: usize,
    session: String,
    /// The time when the last successful renewal was sent.
    renewed: Instant,
}

impl Client {
    fn new(nodes: &[SocketAddr], node_index: usize) -> Client {
        let nodes = nodes.iter().map(|node| Http::with_timeout(*node, Duration::from_secs(2))).collect();
        Client { nodes, node_index, session: String::new(), renewed: Instant::now() }
    }

    /// Sends a request, and returns status and body. After a failure, the next request goes to another node.
    fn send(&mut self, path: &str, body: &[u8]) -> Option<(u16, Vec<u8>)> {
        let at = self.node_index % self.nodes.len();
        match self.nodes[at].request("PUT", path, body) {
            Ok(reply) if reply.status != 500 && reply.status != 503 && reply.status != 504 => {
                Some((reply.status, reply.body))
            }
            Ok(_) | Err(_) => {
                self.node_index += 1;
                std::thread::sleep(Duration::from_millis(20));
                None
            }
        }
    }

    fn session_deadline(&self) -> Instant {
        self.renewed + TTL
    }

    /// Creates or renews the session if necessary, and returns whether it lives, as far as the client can know.
    fn is_alive(&mut self) -> bool {
        let sent = Instant::now();
        if self.session.is_empty() || sent > self.session_deadline() {
            let wanted = json!({ "TTL": "10s", "NodeChecks": [], "LockDelay": format!("{LOCK_DELAY:?}") });
            let Some((200, body)) = self.send("/v1/session/create", wanted.to_string().as_bytes()) else {
                return false;
            };
            self.session = serde_json::from_slice::<SessionCreated>(&body).unwrap().id;
            self.renewed = sent;
            return true;
        }
        if sent > self.renewed + TTL / 10 {
            match self.send(&format!("/v1/session/renew/{}", self.session), b"") {
                Some((200, _)) => self.renewed = sent,
                Some(_) => self.session.clear(),
                None => {}
            }
        }
        !self.session.is_empty() && Instant::now() < self.session_deadline()
    }

    /// Ends the session, and retries until that succeeds.
    fn end(&mut self, stop: &AtomicBool) {
        let path = format!("/v1/session/destroy/{}", self.session);
        while self.send(&path, b"").is_none() && !stop.load(Ordering::Relaxed) {}
        self.session.clear();
    }

    /// Tries to get the lock, and returns its fencing token.
    fn lock(&mut self) -> Option<u64> {
        let lock = json!([{ "KV": { "Verb": "lock", "Key": KEY, "Session": self.session } }]);
        let (status, body) = self.send("/v1/txn", lock.to_string().as_bytes())?;
        if status == 409 && String::from_utf8_lossy(&body).contains("invalid session") {
            self.session.clear();
        }
        let response: TxnResponse = serde_json::from_slice(&body).ok()?;
        Some(response.results?.first()?.kv.lock_index)
    }
}

/// Repeatedly locks, uses the resource and releases the lock.
fn use_lock(nodes: &[SocketAddr], number: usize, resource: &Mutex<Resource>, stop: &AtomicBool, turns: &AtomicU64) {
    let mut client = Client::new(nodes, number);
    while !stop.load(Ordering::Relaxed) {
        if !client.is_alive() {
            continue;
        }
        let Some(token) = client.lock() else {
            std::thread::sleep(Duration::from_millis(50));
            continue;
        };
        let session = client.session.clone();
        if Instant::now() >= client.session_deadline() {
            // The response came too late: the session may have expired.
            continue;
        }
        resource.lock().unwrap().record_acquire(&session, token, client.session_deadline());
        for _ in 0..5 {
            if !client.is_alive() || client.session != session {
                break;
            }
            let mut resource = resource.lock().unwrap();
            resource.record_renewal(&session, client.session_deadline());
            if !resource.write(token) {
                resource.violations.push(format!("{session} renews in time, and its token {token} is old"));
            }
            drop(resource);
            std::thread::sleep(Duration::from_millis(20));
        }
        // From here on, the client no longer assumes that it holds the lock, whatever the outcome of the request.
        resource.lock().unwrap().record_release(&session);
        if client.session == session && client.send(&format!("/v1/kv/{KEY}?release={session}"), b"").is_none() {
            // A delayed release could remove a later lock of the same session, so the session is ended.
            client.end(stop);
        }
        turns.fetch_add(1, Ordering::Relaxed);
    }
}

/// Gets the lock once and hangs until another client has it. Then it continues as if nothing had happened.
fn hang(nodes: &[SocketAddr], resource: &Mutex<Resource>, stop: &AtomicBool) -> bool {
    let mut client = Client::new(nodes, 0);
    let token = loop {
        if client.is_alive()
            && let Some(token) = client.lock()
        {
            break token;
        }
        if stop.load(Ordering::Relaxed) {
            return false;
        }
    };
    resource.lock().unwrap().record_acquire(&client.session, token, client.session_deadline());
    let began = Instant::now();
    wait_with_extra(TTL * 2, "another client gets the lock of one that hangs", || {
        let found = resource.lock().unwrap().token;
        ensure(found > token, format!("the last token is {found}, its own {token}"))
    });
    assert!(began.elapsed() >= TTL, "the session ended after {:?}", began.elapsed());
    !resource.lock().unwrap().write(token)
}

/// Causes one fault of the leader, and repairs it.
fn inject_fault(cluster: &Cluster, round: usize) {
    let leader = cluster.leader();
    let node = &cluster.nodes[leader];
    let others: Vec<&Node> = cluster.nodes.iter().filter(|other| other.name != node.name).collect();
    match round % 4 {
        0 => {
            node.kill9();
            cluster.leader_among(&others);
            node.start();
        }
        1 => {
            node.pause();
            cluster.leader_among(&others);
            node.resume();
        }
        2 => match wrong_clock::konsuld("+5h", &cluster.dir) {
            None => skip("the round with a wrong clock: no libfaketime"),
            Some(program) => {
                let other = others[0];
                other.kill9();
                other.install(&program);
                other.start();
                cluster.wait_healthy();
                // The node with the wrong clock may now be the leader, which assigns times to log entries.
                let to = json!({ "to": other.name }).to_string();
                node.client().request("PUT", "/v1/cluster/transfer-leadership", to.as_bytes()).unwrap();
            }
        },
        _ => {
            let Some(net) = &cluster.net else { return };
            net.isolate(&[leader + 1]);
            cluster.leader_among(&others);
            net.heal();
        }
    }
    cluster.wait_healthy();
}

#[test]
fn clients_that_renew_never_hold_one_lock_together_and_an_old_holder_is_fenced() {
    let net = net::skip_reason();
    if let Some(why) = &net {
        skip(&format!("the rounds with partitions: {why}"));
    }
    let rounds = std::env::var("KONSUL_LOCK_ROUNDS").map_or(ROUNDS, |rounds| rounds.parse().expect("a number"));
    let cluster = Cluster::with(Options { nodes: 3, net: net.is_none(), timing: Timing::Lan, ..Options::default() });
    let (resource, stop, turns) =
        (Arc::<Mutex<Resource>>::default(), Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
    let nodes = cluster.addresses();
    let spawn = |number: usize| {
        let (nodes, resource, stop, turns) = (nodes.clone(), resource.clone(), stop.clone(), turns.clone());
        std::thread::spawn(move || use_lock(&nodes, number, &resource, &stop, &turns))
    };
    let clients: Vec<JoinHandle<()>> = (0..CLIENTS).map(spawn).collect();
    let progress = |more: u64| {
        let before = turns.load(Ordering::Relaxed);
        wait_with_extra(TTL * 2, "the lock changes hands", || {
            let now = turns.load(Ordering::Relaxed) - before;
            ensure(now >= more, format!("{now} times"))
        });
    };
    progress(10);
    let hanging = {
        let (nodes, resource, stop) = (nodes.clone(), resource.clone(), stop.clone());
        std::thread::spawn(move || hang(&nodes, &resource, &stop))
    };
    for round in 0..rounds {
        inject_fault(&cluster, round);
        progress(5);
    }
    assert!(hanging.join().unwrap(), "the old token of a client that had hung was accepted");
    stop.store(true, Ordering::Relaxed);
    clients.into_iter().for_each(|client| client.join().unwrap());
    let resource = resource.lock().unwrap();
    println!(
        "{rounds} faults, {} writes, {} refused, last token {}",
        resource.writes, resource.refused, resource.token
    );
    assert!(resource.violations.is_empty(), "{}", resource.violations.join("\n"));
    cluster.assert_digests_equal();
}

#[test]
fn a_session_lasts_twice_its_ttl_and_a_leader_change_restarts_the_timer() {
    let cluster = Cluster::start(3);
    let mut client = Client::new(&cluster.addresses(), 0);
    wait_until("a session", || ensure(client.is_alive(), "none yet"));
    let created = client.renewed;
    let id = client.session.clone();
    let left = |node: &Node| {
        let reply = node.get(&format!("/v1/cluster/sessions?id={id}"));
        let page: SessionPage = reply.map_err(|e| e.to_string())?.json();
        let left = page.sessions.first().and_then(|session| session.expires_in_ms);
        left.map(Duration::from_millis).ok_or_else(|| format!("{page:?}"))
    };
    let first = wait_until("the time that is left", || left(&cluster.nodes[cluster.followers()[0]]));
    assert!(first > TTL && first <= TTL * 2, "{first:?}");
    std::thread::sleep(Duration::from_secs(2));
    let leader = cluster.leader();
    let killed = Instant::now();
    cluster.nodes[leader].kill9();
    let others: Vec<&Node> = cluster.running().collect();
    cluster.leader_among(&others);
    let again = wait_until("the time that is left at the new leader", || left(others[0]));
    // The new leader started after the old one was killed. One second allows for reading both clocks one after the other.
    assert!(again + killed.elapsed() + Duration::from_secs(1) > TTL * 2, "{again:?} are left");
    let ended = wait_with_extra(TTL * 2, "the session ends", || {
        let now = Instant::now();
        let reply = others[0].get(&format!("/v1/session/info/{id}")).map_err(|e| e.to_string())?;
        ensure(reply.status == 200 && reply.body == b"[]", reply.to_string())?;
        Ok(now)
    });
    assert!(ended - created > TTL * 2 + Duration::from_secs(2), "it ended {:?} after its creation", ended - created);
}

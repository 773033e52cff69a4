//! A CA that issues certificates for half a minute, tested for two and a half minutes under load. Runs in parallel with the other tests.

use crate::support::cluster::Formation;
use crate::support::konsulctl;
use crate::support::wait::ensure;
use crate::support::{Cluster, Http, Node, Options, wait_until};
use konsul_api::acl::Token;
use konsul_api::ca::{CaStage, CaStatus};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

const CERT_LIFETIME: &str = "30s";
/// The duration of the test, which is part of its claim: five lifetimes of a certificate.
const TEST_DURATION: Duration = Duration::from_secs(150);
/// Pause between two requests of a client. It leaves processor time to the other tests.
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks of the certificates: short enough to see each one.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Writes a key on one node and reads it back in every mode, without retries. Returns all failures.
fn client(node: SocketAddr, number: usize, stop: &AtomicBool, done: &AtomicU64) -> Vec<String> {
    let mut http = Http::new(node);
    let mut failures = Vec::new();
    for round in 0u64.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let (key, value) = (format!("soak/{number}"), round.to_string());
        let mut check = |what: &str, right: Result<bool, String>| match right {
            Ok(true) => drop(done.fetch_add(1, Ordering::Relaxed)),
            Ok(false) => failures.push(format!("{what} of round {round} at {node}: a wrong answer")),
            Err(seen) => failures.push(format!("{what} of round {round} at {node}: {seen}")),
        };
        let put = http.put(&key, "", value.as_bytes());
        check(
            "put",
            put.map_err(|e| e.to_string()).and_then(|reply| ensure(reply.is_true(), reply.to_string()).map(|()| true)),
        );
        for mode in ["", "&consistent"] {
            let read = http.get(&format!("/v1/kv/{key}?raw{mode}")).map_err(|e| e.to_string());
            let read = read.and_then(|reply| ensure(reply.status == 200, reply.to_string()).map(|()| reply.body));
            check("get", read.map(|body| body == value.as_bytes()));
        }
        std::thread::sleep(REQUEST_INTERVAL);
    }
    failures
}

/// The secret of an access token, which the cluster stores encrypted.
struct SealedToken {
    root: String,
    token: Token,
}

impl SealedToken {
    fn create(node: &Node) -> SealedToken {
        let root = konsulctl::enable_acl(node, "--watch");
        let header = format!("X-Consul-Token: {root}\r\n");
        let token = node.client().request_with("PUT", "/v1/acl/token", &header, b"{}").unwrap().json();
        SealedToken { root, token }
    }

    fn assert_opens_on(&self, node: &Node) {
        let path = format!("/v1/acl/token/{}?token={}", self.token.accessor_id, self.root);
        let shown: Token = node.client().get(&path).unwrap().json();
        assert_eq!(shown.secret_id, self.token.secret_id, "{}", node.name);
    }
}

fn ca_status(node: &Node) -> CaStatus {
    serde_json::from_str(&konsulctl::run_ok(node, "ca status --json")).unwrap()
}

/// Checks that each node has a valid certificate of this CA, and reports it in its status and metrics.
fn assert_certified(nodes: &[Node], ca: u64) {
    for node in nodes {
        let own = node.status().unwrap().node.certificate.expect("a certificate");
        assert_eq!(own.authority, Some(ca), "{}", node.name);
        assert!((1..=30).contains(&own.expires_in_s), "{}: {own:?}", node.name);
        assert!(node.metric("konsul_tls_cert_not_after_timestamp_seconds", "cert=\"node\"").unwrap() > 0.0);
    }
}

#[test]
fn certificate_renewals_and_a_ca_rotation_fail_no_request_over_five_certificate_lifetimes() {
    let cluster = Cluster::prepare(Options {
        nodes: 3,
        formation: Formation::Custom(format!("form = \"init\"\ncertificate_life = \"{CERT_LIFETIME}\"")),
        ..Options::default()
    });
    cluster.nodes.iter().for_each(|node| {
        node.start();
        node.wait_joinable();
    });
    konsulctl::form_and_join(&cluster.nodes);
    cluster.wait_healthy();
    assert_certified(&cluster.nodes, 1);
    let sealed = SealedToken::create(&cluster.nodes[0]);
    let began = Instant::now();
    let (stop, done): (Arc<AtomicBool>, Arc<AtomicU64>) = Default::default();
    let clients = (0..6).map(|number| {
        let (node, stop, done) = (cluster.nodes[number % 3].http, Arc::clone(&stop), Arc::clone(&done));
        std::thread::spawn(move || client(node, number, &stop, &done))
    });
    let clients: Vec<_> = clients.collect();
    let mut rotated = None;
    // The test makes a claim about this period, so it runs for all of it.
    while began.elapsed() < TEST_DURATION {
        std::thread::sleep(POLL_INTERVAL);
        assert_certified(&cluster.nodes, if rotated.is_some() { 2 } else { 1 });
        if rotated.is_none() && began.elapsed() > TEST_DURATION / 2 {
            konsulctl::run_ok(&cluster.nodes[1], "ca rotate");
            wait_until("the new CA is the only one", || {
                let ca = ca_status(&cluster.nodes[2]);
                let only = |ca: &CaStatus| ca.authorities.len() == 1 && ca.authorities[0].stage == CaStage::Active;
                ensure(!ca.rotating && only(&ca) && ca.authorities[0].number == 2, format!("{ca:?}"))
            });
            rotated = Some(began.elapsed());
        }
    }
    stop.store(true, Ordering::Relaxed);
    let failures: Vec<String> = clients.into_iter().flat_map(|client| client.join().unwrap()).collect();
    let renewals: Vec<f64> =
        cluster.nodes.iter().map(|node| node.metric("konsul_tls_renewals_total", "result=\"ok\"").unwrap()).collect();
    println!("{} requests; renewals {renewals:?}; rotated after {rotated:?}", done.load(Ordering::Relaxed));
    assert!(failures.is_empty(), "{} requests failed: {failures:#?}", failures.len());
    assert!(done.load(Ordering::Relaxed) > 1_500, "too little was done to prove anything");
    // A certificate is renewed when a third of its lifetime is left, so at least every 20 seconds.
    assert!(renewals.iter().all(|renewed| *renewed >= 6.0), "{renewals:?}");
    for node in &cluster.nodes {
        assert_eq!(node.metric("konsul_tls_renewals_total", "result=\"failed\"").unwrap(), 0.0, "{}", node.name);
        sealed.assert_opens_on(node);
    }
    cluster.assert_digests_equal();
}

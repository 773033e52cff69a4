//! Settings that change while a node runs: certificate files, limits, and the log level.

use crate::support::{Cluster, Node, Outcome, Writers, certs, check_writes, wait_until};
use std::fs;

fn count(node: &Node, of: &str, result: &str) -> Result<f64, String> {
    node.metric("konsul_reloads_total", &format!("of=\"{of}\",result=\"{result}\""))
}

fn wait_count(node: &Node, of: &str, result: &str, wanted: f64) {
    wait_until(&format!("{wanted} reloads of {of} {result}"), || {
        let now = count(node, of, result)?;
        if now == wanted { Ok(()) } else { Err(format!("{now}")) }
    });
}

#[test]
fn a_reload_is_atomic_applies_live_settings_and_names_those_that_need_a_restart() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let put = |bytes: usize| node.client().put("k", "", &vec![b'v'; bytes]).unwrap().status;
    assert_eq!(put(4096), 200);
    node.replace_in_config("[http]\n", "[http]\nvalue_bytes_max = \"1KiB\"\ndatacenter = \"dc9\"\n");
    node.replace_in_config("[log]\n", "[log]\nlevel = \"debug\"\n");
    node.sighup();
    wait_count(node, "configuration", "ok", 1.0);
    assert_eq!((put(1024), put(1025)), (200, 413));
    node.wait_log(&["configuration reloaded", "http.value_bytes_max log.level"]);
    node.wait_log(&["need a restart", "\"keys\":\"http.datacenter\""]);
    assert_eq!(node.get("/v1/kv/k?dc=dc1").unwrap().status, 200, "the datacenter is what it was");
    // An error in one key prevents the valid changes as well.
    node.replace_in_config("value_bytes_max = \"1KiB\"", "value_bytes_max = \"2KiB\"");
    node.replace_in_config("level = \"debug\"", "level = \"loud\"");
    node.sighup();
    wait_count(node, "configuration", "refused", 1.0);
    node.wait_log(&["the previous one stays in use", "`log.level`", "n1.toml:"]);
    assert_eq!((put(1024), put(1025)), (200, 413));
    node.replace_in_config("level = \"loud\"", "level = \"info\"");
    node.sighup();
    wait_count(node, "configuration", "ok", 2.0);
    assert_eq!((put(2048), put(2049)), (200, 413));
}

/// Returns the expiry of the certificate that the node presents to others.
fn cert_expiry(node: &Node) -> Result<String, String> {
    let certificate = node.status()?.node.certificate;
    certificate.map(|own| own.not_after).ok_or_else(|| "no certificate".to_owned())
}

fn wait_cert_expiry(node: &Node, year: &str) {
    wait_until(&format!("{} shows a certificate until {year}", node.name), || {
        let end = cert_expiry(node)?;
        if end.starts_with(year) { Ok(()) } else { Err(end) }
    });
}

#[test]
fn valid_new_certificate_files_are_loaded_and_broken_ones_ignored_without_a_failed_request() {
    let cluster = Cluster::start_static(3);
    let storm = Writers::start(&cluster.addresses(), 3, "w");
    storm.wait_progress(50);
    let node = &cluster.nodes[1];
    let (address, cert) = (node.http.ip(), cluster.dir.join("n2.pem"));
    assert!(cert_expiry(node).unwrap().starts_with("2090"));
    assert!(node.metric("konsul_tls_cert_not_after_timestamp_seconds", "cert=\"node\"").unwrap() > 3.7e9);
    assert!(node.metric("konsul_tls_cert_not_after_timestamp_seconds", "cert=\"authority\"").unwrap() > 3.7e9);

    // The node notices the change without a signal, and continues to use the old certificate.
    let good = fs::read_to_string(&cert).unwrap();
    fs::write(&cert, "-----BEGIN CERTIFICATE-----\nAAAA").unwrap();
    wait_count(node, "certificates", "refused", 1.0);
    node.wait_log(&["changed certificate files cannot be used", "n2.pem is not PEM"]);
    let health = node.get("/health/ready").unwrap();
    assert!(health.status == 200 && health.text().contains("n2.pem is not PEM"), "{health}");
    assert!(node.status().unwrap().node.warnings[0].contains("n2.pem is not PEM"));
    node.sighup();
    wait_count(node, "configuration", "refused", 1.0);
    node.wait_log(&["the previous one stays in use", "n2.pem is not PEM"]);
    storm.wait_progress(50);

    // With the original file, nothing changes, and the warning disappears.
    fs::write(&cert, good).unwrap();
    wait_count(node, "certificates", "ok", 1.0);
    assert_eq!(node.status().unwrap().node.warnings, Vec::<String>::new());

    // All nodes get new certificates: one notices by itself, the others after a signal and with other file paths.
    certs::issue(&cluster.dir, "n2", address, 2091);
    wait_cert_expiry(node, "2091");
    for (at, name) in [(0, "n1"), (2, "n3")] {
        let node = &cluster.nodes[at];
        let moved = cluster.dir.join("moved");
        fs::create_dir_all(&moved).unwrap();
        fs::copy(cluster.dir.join("ca.key"), moved.join("ca.key")).unwrap();
        certs::issue(&moved, name, node.http.ip(), 2092);
        for file in [format!("{name}.pem"), format!("{name}.key")] {
            node.replace_in_config(&format!("/{file}\""), &format!("/moved/{file}\""));
        }
        node.sighup();
        wait_cert_expiry(node, "2092");
    }
    // New connections use the new certificates. A restarted node connects to all others.
    cluster.nodes[2].terminate();
    cluster.nodes[2].start();
    cluster.wait_healthy();
    storm.wait_progress(50);
    let written = storm.finish();
    check_writes(&cluster.nodes.iter().collect::<Vec<_>>(), "w", &written);
    let failed = written.iter().filter(|w| w.outcome == Outcome::Unknown).count();
    assert_eq!(failed, 0, "{:?}", written.iter().find(|w| w.outcome == Outcome::Unknown));
}

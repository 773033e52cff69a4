//! The watchdog: notified while the node makes progress, and triggered after a thread that the node depends on has stalled.

use crate::support::own_address;
use crate::support::stopped_threads::StoppedThreads;
use crate::support::wait::retry_on_eintr;
use crate::support::{Http, mount, skip, wait_until};
use crate::systemd::launch::{Daemon, Manager, Service, threads};
use std::fs;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

/// Equal to the value in the unit.
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(10);

fn start_with_watchdog(manager: &Manager) -> Daemon {
    let environment = vec![("WATCHDOG_USEC", WATCHDOG_TIMEOUT.as_micros().to_string())];
    let args = manager.single_node_args(own_address());
    let daemon = manager.start(Service { args, environment, ..Service::default() });
    manager.messages_until(|message| message == "READY=1");
    daemon
}

#[test]
fn an_idle_node_feeds_the_watchdog() {
    let manager = Manager::new();
    let mut daemon = start_with_watchdog(&manager);
    for _ in 0..3 {
        let messages = manager.messages_until(|message| message == "WATCHDOG=1");
        assert!(!messages.contains(&"WATCHDOG=trigger".to_owned()), "{messages:?}");
    }
    daemon.stop();
}

#[test]
fn the_watchdog_detects_a_stalled_log_writer_on_an_idle_node() {
    assert_stall_detected("log-writer");
}

#[test]
fn the_watchdog_detects_a_stalled_apply_thread_on_an_idle_node() {
    assert_stall_detected("apply");
}

#[test]
fn the_watchdog_detects_a_stalled_raft_core() {
    assert_stall_detected("raft");
}

/// Checks that a stalled thread is detected after at most three notifications of the watchdog.
fn assert_stall_detected(name: &str) {
    let manager = Manager::new();
    let mut daemon = start_with_watchdog(&manager);
    let process = daemon.pid().as_raw_nonzero().get();
    let mut stopped = threads(daemon.pid(), name);
    assert!(!stopped.is_empty(), "no thread {name}");
    if name == "raft" {
        // The thread that runs `main` also does this work.
        stopped.push(process);
    }
    let frozen = StoppedThreads::stop(process, stopped);
    let began = Instant::now();
    let messages = manager.messages_until(|message| message == "WATCHDOG=trigger");
    println!("{name}: triggered after {:?}", began.elapsed());
    let fed = messages.iter().filter(|message| *message == "WATCHDOG=1").count();
    assert!(fed <= 3, "fed {fed} times after it had stalled");
    assert!(
        messages.iter().any(|message| message.starts_with("STATUS=") && message.contains("stalled: ")),
        "{messages:?}"
    );
    drop(frozen);
    daemon.kill();
}

#[test]
fn health_checks_are_served_while_the_api_threads_are_stalled() {
    let (manager, address) = (Manager::new(), own_address());
    let mut daemon = manager.start(Service { args: manager.single_node_args(address), ..Service::default() });
    manager.messages_until(|message| message == "READY=1");
    let busy = ["http", "large"].map(|name| threads(daemon.pid(), name)).concat();
    assert!(busy.len() >= 2, "{busy:?}");
    let frozen = StoppedThreads::stop(daemon.pid().as_raw_nonzero().get(), busy);
    for path in ["/health/live", "/health/ready", "/metrics"] {
        let reply = Http::new(address).get(path).unwrap_or_else(|error| panic!("{path}: {error}"));
        assert_eq!(reply.status, 200, "{path}: {reply}");
    }
    drop(frozen);
    daemon.stop();
}

/// The disk takes half a minute for a flush, and then continues. A restart would not make it faster.
#[test]
fn a_frozen_disk_is_reported_and_stops_neither_reads_nor_the_watchdog() {
    if let Some(why) = mount::skip_reason() {
        skip(&why);
        return;
    }
    let manager = Manager::new();
    let disk = manager.path("disk");
    fs::create_dir(&disk).unwrap();
    mount::ext4(&disk);
    let _mounted = Mounted { dir: disk.clone() };
    let address = own_address();
    let mut args = manager.single_node_args(address);
    args[1] = disk.join("data").to_str().unwrap().to_owned();
    let resolver = own_address();
    args.extend(["--set".to_owned(), format!("dns.listen=[\"{resolver}\"]")]);
    let environment = vec![("WATCHDOG_USEC", WATCHDOG_TIMEOUT.as_micros().to_string())];
    let mut daemon = manager.start(Service { args, environment, ..Service::default() });
    manager.messages_until(|message| message == "READY=1");
    let frozen = mount::freeze(&disk);
    let writer = std::thread::spawn(move || Http::with_timeout(address, LONG_TIMEOUT).put("a", "", b"1"));
    let began = Instant::now();
    let mut messages =
        manager.messages_until(|message| message.contains("slow disk: ") && message.contains(" has waited for"));
    while began.elapsed() < WATCHDOG_TIMEOUT * 2 {
        // The disk stays frozen until the loop ends, so a request that waits for it never succeeds.
        for (path, status) in [("/v1/kv/a?stale", 404), ("/v1/status/leader", 200), ("/metrics", 200)] {
            let reply = Http::new(address).get(path);
            let reply = reply.unwrap_or_else(|error| panic!("{path} after {:?}: {error}", began.elapsed()));
            assert_eq!(reply.status, status, "{path}: {reply}");
        }
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_read_timeout(Some(LONG_TIMEOUT)).unwrap();
        socket.send_to(SOA_OF_CONSUL, resolver).unwrap();
        retry_on_eintr(|| socket.recv(&mut [0; 512])).expect("DNS is answered");
        messages.push(manager.message());
    }
    assert!(!messages.contains(&"WATCHDOG=trigger".to_owned()), "{messages:?}");
    assert!(messages.iter().filter(|message| *message == "WATCHDOG=1").count() >= 3, "{messages:?}");
    drop(frozen);
    // The outcome of the write is unknown by then, but its client gets a response, and the next write succeeds.
    writer.join().unwrap().expect("answered");
    wait_until("a write is done again", || {
        let reply = Http::new(address).put("b", "", b"1").map_err(|error| error.to_string())?;
        if reply.is_true() { Ok(()) } else { Err(reply.to_string()) }
    });
    daemon.stop();
}

/// A query for the start of authority of `consul`.
const SOA_OF_CONSUL: &[u8] = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x06consul\x00\x00\x06\x00\x01";
/// Longer than the flush takes.
const LONG_TIMEOUT: Duration = Duration::from_secs(60);

/// A mount that is removed when this value is dropped.
struct Mounted {
    dir: PathBuf,
}

impl Drop for Mounted {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("--lazy").arg(&self.dir).status());
    }
}

//! The watchdog: notified while the node makes progress, and triggered after a thread that the node depends on has stalled.

use crate::launch::{Daemon, Manager, Service, threads};
use crate::support::own_address;
use crate::support::wait::uninterrupted;
use crate::support::{Http, mount, skip, wait_until};
use nix::libc::{self, c_int, c_long};
use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use std::fs;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Equal to the value in the unit.
const WATCHDOG: Duration = Duration::from_secs(10);

fn watched(manager: &Manager) -> Daemon {
    let environment = vec![("WATCHDOG_USEC", WATCHDOG.as_micros().to_string())];
    let args = manager.alone(own_address());
    let daemon = manager.start(Service { args, environment, ..Service::default() });
    manager.messages_until(|message| message == "READY=1");
    daemon
}

/// Single threads that are stopped with ptrace, because nothing in the program can stop them. They continue when this value is dropped: the
/// kernel releases traced threads when their tracer thread ends.
struct Frozen {
    release: Option<mpsc::Sender<()>>,
    tracer: Option<JoinHandle<()>>,
}

impl Frozen {
    /// Stops the threads at a moment when all of them wait for work. A thread that is stopped while it holds a lock would block others,
    /// possibly the one that reports to the service manager. That would end the node as well, but later.
    fn freeze(process: i32, threads: Vec<i32>) -> Frozen {
        let (release, released) = mpsc::channel::<()>();
        let (tell, told) = mpsc::channel();
        let tracer = std::thread::spawn(move || {
            for &thread in &threads {
                ptrace::seize(Pid::from_raw(thread), ptrace::Options::empty()).unwrap();
            }
            wait_until("all of them wait for work", || {
                for &thread in &threads {
                    ptrace::interrupt(Pid::from_raw(thread)).unwrap();
                    waitpid(Pid::from_raw(thread), Some(WaitPidFlag::__WALL)).unwrap();
                }
                let busy: Vec<i32> = threads.iter().copied().filter(|thread| !waits(process, *thread)).collect();
                if busy.is_empty() {
                    return Ok(());
                }
                for &thread in &threads {
                    ptrace::cont(Pid::from_raw(thread), None).unwrap();
                }
                Err(format!("{busy:?} do something"))
            });
            tell.send(()).unwrap();
            // The call fails when the other end is dropped.
            assert!(released.recv().is_err());
        });
        told.recv().expect("the threads can be stopped");
        Frozen { release: Some(release), tracer: Some(tracer) }
    }
}

/// Returns whether a stopped thread was interrupted while it waited for an event or another thread. A thread that wakes another one is in
/// the same system call, but holds the lock of their channel.
fn waits(process: i32, thread: i32) -> bool {
    const FOR_EVENTS: &[c_long] = &[
        libc::SYS_epoll_pwait,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_epoll_wait,
        // A wait with a timeout that was interrupted before.
        libc::SYS_restart_syscall,
    ];
    let call = fs::read_to_string(format!("/proc/{process}/task/{thread}/syscall")).unwrap();
    // The line contains the number of the system call, then its arguments in hexadecimal. A thread outside a system call has no number.
    let mut words = call.split_whitespace();
    let Some(number) = words.next().and_then(|number| number.parse::<c_long>().ok()) else { return false };
    let operation = words.nth(1).and_then(|word| c_int::from_str_radix(word.trim_start_matches("0x"), 16).ok());
    let for_another =
        |operation| matches!(operation & libc::FUTEX_CMD_MASK, libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET);
    FOR_EVENTS.contains(&number) || (number == libc::SYS_futex && operation.is_some_and(for_another))
}

impl Drop for Frozen {
    fn drop(&mut self) {
        self.release.take();
        if let Some(tracer) = self.tracer.take() {
            // A tracer that failed has already released its threads.
            drop(tracer.join());
        }
    }
}

#[test]
fn an_idle_node_feeds_the_watchdog() {
    let manager = Manager::new();
    let mut daemon = watched(&manager);
    for _ in 0..3 {
        let messages = manager.messages_until(|message| message == "WATCHDOG=1");
        assert!(!messages.contains(&"WATCHDOG=trigger".to_owned()), "{messages:?}");
    }
    daemon.stop();
}

#[test]
fn a_stalled_log_writer_is_noticed_without_any_load() {
    notices("log-writer");
}

#[test]
fn a_stalled_apply_thread_is_noticed_without_any_load() {
    notices("apply");
}

#[test]
fn a_stalled_raft_core_is_noticed() {
    notices("raft");
}

/// Checks that a stalled thread is detected after at most three notifications of the watchdog.
fn notices(name: &str) {
    let manager = Manager::new();
    let mut daemon = watched(&manager);
    let process = daemon.pid().as_raw_nonzero().get();
    let mut stopped = threads(daemon.pid(), name);
    assert!(!stopped.is_empty(), "no thread {name}");
    if name == "raft" {
        // The thread that runs `main` also does this work.
        stopped.push(process);
    }
    let frozen = Frozen::freeze(process, stopped);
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
fn health_checks_are_answered_while_the_threads_of_the_api_stand_still() {
    let (manager, address) = (Manager::new(), own_address());
    let mut daemon = manager.start(Service { args: manager.alone(address), ..Service::default() });
    manager.messages_until(|message| message == "READY=1");
    let busy = ["http", "large"].map(|name| threads(daemon.pid(), name)).concat();
    assert!(busy.len() >= 2, "{busy:?}");
    let frozen = Frozen::freeze(daemon.pid().as_raw_nonzero().get(), busy);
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
    if let Some(why) = mount::missing() {
        skip(&why);
        return;
    }
    let manager = Manager::new();
    let disk = manager.path("disk");
    fs::create_dir(&disk).unwrap();
    mount::ext4(&disk);
    let _mounted = Mounted { dir: disk.clone() };
    let address = own_address();
    let mut args = manager.alone(address);
    args[1] = disk.join("data").to_str().unwrap().to_owned();
    let resolver = own_address();
    args.extend(["--set".to_owned(), format!("dns.listen=[\"{resolver}\"]")]);
    let environment = vec![("WATCHDOG_USEC", WATCHDOG.as_micros().to_string())];
    let mut daemon = manager.start(Service { args, environment, ..Service::default() });
    manager.messages_until(|message| message == "READY=1");
    let frozen = mount::freeze(&disk);
    let writer = std::thread::spawn(move || Http::with_timeout(address, LONG).put("a", "", b"1"));
    let began = Instant::now();
    let mut messages =
        manager.messages_until(|message| message.contains("slow disk: ") && message.contains(" has waited for"));
    while began.elapsed() < WATCHDOG * 2 {
        for path in ["/v1/kv/a?stale", "/v1/status/leader", "/metrics"] {
            let reply = Http::with_timeout(address, SHORT).get(path);
            reply.unwrap_or_else(|error| panic!("{path} after {:?}: {error}", began.elapsed()));
        }
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_read_timeout(Some(SHORT)).unwrap();
        socket.send_to(SOA_OF_CONSUL, resolver).unwrap();
        uninterrupted(|| socket.recv(&mut [0; 512])).expect("DNS is answered");
        messages.push(manager.message());
    }
    assert!(!messages.contains(&"WATCHDOG=trigger".to_owned()), "{messages:?}");
    assert!(messages.iter().filter(|message| *message == "WATCHDOG=1").count() >= 3, "{messages:?}");
    drop(frozen);
    // The outcome of the write is unknown by then, but its client gets an answer, and the next write succeeds.
    writer.join().unwrap().expect("answered");
    wait_until("a write is done again", || {
        let reply = Http::new(address).put("b", "", b"1").map_err(|error| error.to_string())?;
        if reply.is_true() { Ok(()) } else { Err(reply.to_string()) }
    });
    daemon.stop();
}

/// A query for the start of authority of `consul`.
const SOA_OF_CONSUL: &[u8] = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x06consul\x00\x00\x06\x00\x01";
/// Much longer than an answer takes on a busy machine.
const SHORT: Duration = Duration::from_secs(2);
/// Longer than the flush takes.
const LONG: Duration = Duration::from_secs(60);

/// A mount that is removed when this value is dropped.
struct Mounted {
    dir: PathBuf,
}

impl Drop for Mounted {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("--lazy").arg(&self.dir).status());
    }
}

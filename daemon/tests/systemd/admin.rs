//! The admin socket: the same API for the administrators of this host, who are identified by their processes.

use crate::support::own_address;
use crate::support::{Http, wait_until};
use crate::systemd::launch::{Daemon, Manager, Service};
use rustix::process::{getgid, getuid};
use serde_json::Value;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

/// Sends a request, and returns status code and body.
pub(crate) fn send(socket: &Path, method: &str, path: &str) -> (u16, Value) {
    let mut stream = UnixStream::connect(socket).unwrap();
    let request =
        format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut reply = String::new();
    stream.read_to_string(&mut reply).unwrap();
    let (head, body) = reply.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{reply:?}"));
    let code = head.split(' ').nth(1).unwrap().parse().unwrap();
    (code, serde_json::from_str(body).unwrap_or_else(|_| Value::String(body.to_owned())))
}

pub(crate) fn node_args(manager: &Manager, more: &[&str]) -> Vec<String> {
    let mut args = manager.single_node_args(own_address());
    let rpc = own_address().to_string();
    args.extend(["--set", "cluster.form=init", "--rpc", &rpc].map(str::to_owned));
    args.extend(more.iter().map(|arg| (*arg).to_owned()));
    args
}

pub(crate) fn ready(socket: &Path) {
    wait_until("the node is ready", || match send(socket, "GET", "/health/ready") {
        (200, _) => Ok(()),
        (code, body) => Err(format!("{code} {body}")),
    });
}

fn stop(mut daemon: Daemon) {
    daemon.stop();
}

#[test]
fn local_administrators_form_a_cluster_and_the_audit_records_their_process() {
    let manager = Manager::new();
    let path = manager.path("admin.sock");
    let held = UnixListener::bind(&path).unwrap();
    let sockets = vec![("admin", held.try_clone().unwrap().into())];
    let daemon = manager.start(Service { args: node_args(&manager, &[]), sockets, ..Service::default() });
    manager.messages_until(|message| message == "READY=1");
    let (code, body) = send(&path, "POST", "/v1/cluster/init");
    assert_eq!(code, 200, "{body}");
    ready(&path);
    let (code, status) = send(&path, "GET", "/v1/cluster/status");
    assert_eq!(code, 200, "{status}");
    let listening = status["node"]["listening"].as_array().unwrap();
    let admin = listening.iter().find(|l| l["name"] == "admin").unwrap();
    assert_eq!(admin["held_by"], "service manager");
    assert_eq!(admin["address"], path.to_str().unwrap());

    let (code, token) = send(&path, "POST", "/v1/cluster/join-token");
    assert_eq!(code, 200, "{token}");
    // Only the admin socket may administer this cluster, so other programs of this host may not.
    let http = status["node"]["listening"].as_array().unwrap().iter().find(|l| l["name"] == "http").unwrap();
    let client = || Http::new(http["address"].as_str().unwrap().parse().unwrap()).without_sudo();
    for (method, path) in [("POST", "/v1/cluster/join-token"), ("GET", "/v1/snapshot")] {
        let refused = client().request(method, path, b"").unwrap();
        assert!(refused.status == 403 && refused.text().contains("only administrators of a node"), "{refused}");
    }
    assert!(client().put("a", "", b"1").unwrap().is_true());

    let (uid, gid) = (getuid().as_raw(), getgid().as_raw());
    let me = format!("uid {uid} gid {gid} pid {}", std::process::id());
    wait_until("the audit names the maker of the token", || {
        let (_, audit) = send(&path, "GET", "/v1/cluster/audit");
        let text = audit.to_string();
        if text.contains(&me) && text.contains("admin socket") { Ok(()) } else { Err(text) }
    });
    stop(daemon);
    assert!(path.exists(), "a socket that was passed is not ours to remove");
}

#[test]
fn without_a_service_manager_the_daemon_creates_and_removes_the_admin_socket() {
    let manager = Manager::new();
    let path = manager.path("admin.sock");
    // This socket was left behind by a killed process.
    drop(UnixListener::bind(&path).unwrap());
    let set = format!("http.admin_socket={}", path.display());
    let args = node_args(&manager, &["--set", &set]);
    let daemon = manager.start(Service { args: args.clone(), ..Service::default() });
    manager.messages_until(|message| message == "READY=1");
    let (code, _) = send(&path, "GET", "/health/live");
    assert_eq!(code, 200);
    let found = fs::metadata(&path).unwrap();
    assert!(found.file_type().is_socket());
    assert_eq!(found.permissions().mode() & 0o007, 0, "other users cannot connect");
    stop(daemon);
    assert!(!path.exists());

    fs::write(&path, "not a socket").unwrap();
    let mut daemon = manager.start(Service { args, ..Service::default() });
    assert_eq!(daemon.wait_exit().code(), Some(1));
    assert!(daemon.log_text().contains("exists and is not a socket"), "{}", daemon.log_text());
    assert_eq!(fs::read_to_string(&path).unwrap(), "not a socket");
}

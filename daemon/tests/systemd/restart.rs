//! Files and settings that a member needs for its next start.

use crate::systemd::admin::{node_args, ready, send};
use crate::systemd::launch::{Manager, Service};

#[test]
fn a_member_with_an_unreadable_join_token_file_starts_and_stops_without_an_error() {
    let manager = Manager::new();
    let socket = manager.path("admin.sock");
    // If a mount has disappeared, an empty directory remains in its place.
    let set = [
        format!("http.admin_socket={}", socket.display()),
        format!("cluster.join_token_file={}", manager.dir.path().display()),
    ];
    let args = node_args(&manager, &["--set", &set[0]]);
    let mut daemon = manager.start(Service { args: args.clone(), ..Service::default() });
    manager.messages_until(|message| message == "READY=1");
    let (code, body) = send(&socket, "POST", "/v1/cluster/init");
    assert_eq!(code, 200, "{body}");
    ready(&socket);
    daemon.stop();

    let args = [args, vec!["--set".to_owned(), set[1].clone()]].concat();
    let mut daemon = manager.start(Service { args, ..Service::default() });
    manager.messages_until(|message| message == "READY=1");
    ready(&socket);
    daemon.stop();
    let log = daemon.log_text();
    assert!(!log.contains("\"ERROR\"") && !log.contains("\"WARN\""), "{log}");
}

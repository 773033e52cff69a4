//! Messages of konsulctl if there is no leader, or if another program answers.

use super::{
    run::{assert_code, konsulctl, run, stderr, stdout},
    server::{Kind, Server},
};
use std::process::{Command, Output};

fn start_server(kind: Kind, is_leaderless: bool) -> Server {
    let server = Server::start();
    server.with(|s| (s.kind, s.is_leaderless) = (kind, is_leaderless));
    server.put("a", b"1");
    server
}

/// Runs the program with the server's address on the command line (`is_named`), or in Consul's variable.
fn run_against(server: &Server, is_named: bool, args: &[&str]) -> Output {
    let dir = tempfile::tempdir().expect("directory");
    let mut command = konsulctl(server, dir.path());
    command.env_remove("KONSUL_HTTP_ADDR");
    match is_named {
        true => command.args(["--server", &server.url()]),
        false => command.env("CONSUL_HTTP_ADDR", server.url()),
    };
    command.args(args).output().expect("run konsulctl")
}

#[test]
fn writes_to_a_consul_agent_are_refused_unless_its_address_is_on_the_command_line() {
    let server = start_server(Kind::Consul, false);
    let what = format!("{} is a Consul agent, not Konsul (address from CONSUL_HTTP_ADDR)", server.url());
    for write in [&["kv", "put", "b", "2"][..], &["kv", "delete", "a"], &["bench", "put", "--requests", "9"]] {
        let output = run_against(&server, false, write);
        assert_code(&output, 1);
        assert!(stderr(&output).contains(&what) && stderr(&output).contains("nothing was written"), "{write:?}");
    }
    assert_eq!(server.with(|s| s.entries.keys().cloned().collect::<Vec<_>>()), ["a"]);

    let read = run_against(&server, false, &["kv", "get", "a"]);
    assert_code(&read, 0);
    assert_eq!((stdout(&read).as_str(), stderr(&read)), ("1\n", format!("Note: {what}\n")));

    assert_code(&run_against(&server, true, &["kv", "put", "b", "2"]), 0);
    assert_eq!(server.with(|s| s.entries.len()), 2);
}

#[test]
fn commands_that_consul_does_not_support_report_that_the_server_is_consul() {
    let server = start_server(Kind::Consul, false);
    for is_named in [false, true] {
        for args in [&["cluster", "status"][..], &["health"], &["cluster", "tokens"], &["audit"]] {
            let output = run_against(&server, is_named, args);
            assert_code(&output, 1);
            assert!(stderr(&output).contains("is a Consul agent, not Konsul"), "{args:?}: {}", stderr(&output));
        }
    }
}

#[test]
fn every_command_that_needs_a_leader_exits_with_code_10_and_counts_the_reachable_nodes() {
    let (server, dir) = (start_server(Kind::Konsul, true), tempfile::tempdir().expect("directory"));
    server.with(|s| s.unready_reasons = vec!["no cluster leader: no contact for 900 ms".to_owned()]);
    for args in [
        &["kv", "get", "a"][..],
        &["kv", "put", "a", "1"],
        &["cluster", "leader"],
        &["status", "leader"],
        &["health"],
        &["bench", "put", "--clients", "1", "--requests", "2", "--warmup", "0s"],
    ] {
        let output = run(&server, dir.path(), args);
        assert_code(&output, 10);
        assert!(stderr(&output).contains("1 of 3 nodes reachable"), "{args:?}: {}", stderr(&output));
    }
    let stale = run(&server, dir.path(), &["kv", "get", "a", "--stale"]);
    assert_code(&stale, 0);
    assert!(stderr(&stale).contains("this may be outdated; no leader: 1 of 3 nodes reachable"), "{}", stderr(&stale));
}

#[test]
fn closing_the_pipe_of_the_help_is_not_an_error() {
    let script = "$KONSULCTL --help | head -n 1; $KONSULCTL cluster --help | true";
    let output = Command::new("sh").args(["-c", script]).env("KONSULCTL", env!("CARGO_BIN_EXE_konsulctl")).output();
    let output = output.expect("run sh");
    assert_eq!((stdout(&output).lines().count(), stderr(&output)), (1, String::new()));
}

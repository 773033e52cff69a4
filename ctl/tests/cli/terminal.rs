//! Output and questions at a terminal, and shell completion.

use super::{
    run::{konsulctl, stderr, stdout},
    server::Server,
};
use std::{path::Path, process::Command};

/// Runs a command at a terminal with this many columns, and returns the text that appears there.
fn run_at_terminal(server: &Server, columns: u32, environment: &[(&str, &str)], line: &str) -> String {
    let program = env!("CARGO_BIN_EXE_konsulctl");
    let line = format!("stty cols {columns} 2>/dev/null; {}", line.replace("konsulctl", program));
    let mut command = Command::new("script");
    command.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
    command.env_remove("CONSUL_HTTP_ADDR").env_remove("NO_COLOR").env("TERM", "xterm");
    command.env("KONSUL_HTTP_ADDR", server.url()).envs(environment.iter().copied());
    let output = command.output().expect("run script, of util-linux");
    stdout(&output).replace('\r', "")
}

#[test]
fn the_member_table_fits_the_terminal_width_and_colours_only_problems() {
    let server = Server::start();
    for columns in [80, 100] {
        let shown = run_at_terminal(&server, columns, &[], "konsulctl cluster status");
        let width = shown.lines().map(|line| line.chars().count()).max().unwrap_or(0);
        assert!(width <= columns as usize, "{width} of {columns}:\n{shown}");
        assert!(shown.contains("n1    ") && shown.contains("alive") && !shown.contains('\x1b'), "{shown}");
        assert!(shown.contains("STATE") && !shown.contains("  HTTP  "), "{shown}");
    }
    assert!(run_at_terminal(&server, 80, &[], "konsulctl cluster status --wide").contains("  HTTP  "));

    server.with(|s| s.is_leaderless = true);
    let shown = run_at_terminal(&server, 80, &[], "konsulctl cluster status");
    assert!(shown.contains("\x1b[") && shown.contains("1 of 3 nodes reachable"), "{shown}");
    let plain = run_at_terminal(&server, 80, &[("NO_COLOR", "1")], "konsulctl cluster status");
    assert!(!plain.contains('\x1b') && plain.contains("down"), "{plain}");
}

#[test]
fn a_command_asks_at_a_terminal_before_it_destroys_something_for_good() {
    let server = Server::start();
    server.put("app/color", b"blue");
    server.put("large", b"blue");
    let changes = || server.with(|s| s.requests.iter().filter(|request| !request.starts_with("GET")).count());
    for line in [
        "kv forget app/color",
        "kv forget --all",
        "kv delete app/color --forget",
        "kv delete app/ --recurse --forget",
        "tenant delete acme",
        "tenant rotate acme --compromised",
        "client delete web --tenant acme",
        "client secret web --tenant acme --delete-old",
    ] {
        let before = changes();
        let declined = run_at_terminal(&server, 80, &[], &format!("konsulctl {line}"));
        assert!(declined.contains("[y/N]") && changes() == before, "{line}: {declined}");
        let confirmed = run_at_terminal(&server, 80, &[], &format!("konsulctl {line} --yes"));
        assert!(!confirmed.contains("[y/N]") && changes() > before, "{line}: {confirmed}");
    }
    assert!(run_at_terminal(&server, 80, &[], "konsulctl kv cas large green --index 12").contains("[y/N]"));
    assert!(run_at_terminal(&server, 80, &[], "konsulctl kv delete large --yes").contains("deleted: large"));
}

#[test]
fn a_waiting_command_names_its_reason_at_a_terminal() {
    let server = Server::start();
    server.with(|s| (s.waits_for_leader, s.is_leaderless) = (true, true));
    let shown = run_at_terminal(&server, 80, &[], "konsulctl --timeout 4s kv put a 1");
    let lines: Vec<&str> = shown.lines().filter(|line| line.starts_with("waiting")).collect();
    assert_eq!(lines.len(), 1, "{shown}");
    assert!(lines[0].starts_with("waiting for a leader: 1 of 3 nodes reachable"), "{shown}");
    assert!(shown.contains("did not answer PUT") && shown.contains("no leader: 1 of 3"), "{shown}");
}

#[test]
fn rotating_the_ca_and_finalizing_ask_at_a_terminal_but_not_in_a_script() {
    for (command, route) in [("ca rotate", "/v1/cluster/ca/rotate"), ("upgrade finalize", "/v1/cluster/upgrade")] {
        let server = Server::start();
        let shown = run_at_terminal(&server, 80, &[], &format!("konsulctl {command}"));
        assert!(shown.contains("not confirmed; nothing was changed"), "{shown}");
        assert_eq!(server.count_requests(route), 0);
        run_at_terminal(&server, 80, &[], &format!("konsulctl {command} --yes"));
        run_at_terminal(&server, 80, &[], &format!("konsulctl {command} | cat"));
        assert_eq!(server.count_requests(route), 2, "{command}");
    }
}

/// Returns bash's completions of the last word.
fn completions(server: &Server, dir: &Path, words: &[&str]) -> Vec<String> {
    let script = "source <(\"$KONSULCTL\" completion bash)
        konsulctl() { \"$KONSULCTL\" \"$@\"; }
        COMP_WORDS=(\"$@\") COMP_CWORD=$(($# - 1)) COMP_TYPE=9
        _clap_complete_konsulctl konsulctl \"${!#}\"
        printf '%s\\n' \"${COMPREPLY[@]}\"";
    // The script calls the program by its name.
    let bin = dir.join("konsulctl");
    if !bin.exists() {
        std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_konsulctl"), &bin).expect("link");
    }
    let path = format!("{}:{}", dir.display(), std::env::var("PATH").expect("PATH"));
    let mut command = Command::new("bash");
    command.args(["-c", script, "bash"]).args(words).env("KONSULCTL", &bin).env("PATH", path);
    command.env_remove("CONSUL_HTTP_ADDR").env("KONSUL_HTTP_ADDR", server.url());
    let output = command.output().expect("run bash");
    assert_eq!(stderr(&output), "");
    stdout(&output).lines().filter(|line| !line.is_empty()).map(str::to_owned).collect()
}

#[test]
fn shell_completion_offers_commands_keys_and_nodes() {
    let (server, dir) = (Server::start(), tempfile::tempdir().expect("directory"));
    for key in ["app/color", "app/size", "app/db/host", "other"] {
        server.put(key, b"1");
    }
    let offered = |words: &[&str]| completions(&server, dir.path(), words);
    assert_eq!(offered(&["konsulctl", "kv", "ge"]), ["get"]);
    assert_eq!(offered(&["konsulctl", "kv", "get", "app/"]), ["app/color", "app/db/", "app/size"]);
    assert_eq!(offered(&["konsulctl", "cluster", "remove", "n"]), ["n1", "n2", "n3"]);
    assert_eq!(offered(&["konsulctl", "cluster", "transfer-leadership", "--to", "n2"]), ["n2"]);
    let nobody = ["konsulctl", "--server", "127.0.0.1:1", "kv", "get", "app/"];
    assert_eq!(offered(&nobody), Vec::<String>::new(), "completion is silent if no server is reachable");
}

#[test]
fn a_token_is_read_from_a_file_or_from_standard_input() {
    let (server, dir) = (Server::start(), tempfile::tempdir().expect("directory"));
    std::fs::write(dir.path().join("token"), "nonsense\n").expect("write");
    for line in ["konsulctl cluster join --token-file token", "konsulctl cluster join - <token"] {
        let script = line.replace("konsulctl", env!("CARGO_BIN_EXE_konsulctl"));
        let mut command = Command::new("sh");
        command.args(["-c", &script]).current_dir(dir.path()).env("KONSUL_HTTP_ADDR", server.url());
        let output = command.output().expect("run sh");
        assert!(stderr(&output).contains("token"), "{line}: {}", stderr(&output));
    }
    let both = konsulctl(&server, dir.path()).args(["cluster", "join", "x", "--token-file", "token"]).output();
    assert!(stderr(&both.expect("run konsulctl")).contains("cannot be used with"));
}

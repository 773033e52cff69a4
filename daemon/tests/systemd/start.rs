//! A daemon that is started manually, with an unusual pipe, directory or signal.

use crate::support::own_address;
use crate::support::{Http, wait_until};
use crate::systemd::launch::{Manager, Service};
use rustix::fs::{Mode, OFlags, open};
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

fn konsuld() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_konsuld"));
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command
}

/// Returns all paths below a directory.
fn tree(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries
        .flat_map(|path| if path.is_dir() { [vec![path.clone()], tree(&path)].concat() } else { vec![path] })
        .collect()
}

#[test]
fn files_of_a_node_are_private_regardless_of_the_umask() {
    let manager = Manager::new();
    let http = own_address();
    let mut daemon =
        manager.start(Service { args: manager.single_node_args(http), umask: Some("000"), ..Service::default() });
    manager.messages_until(|message| message == "READY=1");
    // A running node creates and renames temporary files, which could vanish from the list.
    daemon.stop();
    let mode = |path: &PathBuf| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    let data = manager.path("data");
    let shared: Vec<(PathBuf, u32)> =
        [vec![data.clone()], tree(&data)].concat().into_iter().map(|p| (p.clone(), mode(&p))).collect();
    assert!(shared.len() > 5 && shared.iter().all(|(_, mode)| mode & 0o077 == 0), "{shared:?}");
}

#[test]
fn check_config_warns_of_script_checks_that_are_off() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("db.hcl"), r#"check { name = "db" args = ["/bin/true"] interval = "1s" }"#).unwrap();
    for (mode, warns) in [("off", true), ("files", false)] {
        let settings = [format!("agent.services_dir={}", dir.path().display()), format!("agent.script_checks={mode}")];
        let mut command = konsuld();
        command.args(["--check-config", "--node-name", "n1", "--set", &settings[0], "--set", &settings[1]]);
        let output = command.stderr(Stdio::piped()).output().unwrap();
        let is_named = String::from_utf8_lossy(&output.stderr).contains("agent.script_checks");
        assert!(output.status.success() && is_named == warns, "{output:?}");
    }
}

#[test]
fn a_closed_output_pipe_changes_neither_the_effect_nor_the_exit_code_of_a_command() {
    let table: [(&[&str], i32); 7] = [
        (&["--print-default-config"], 0),
        (&["--print-config", "--node-name", "n1"], 0),
        (&["--check-config", "--node-name", "n1"], 0),
        (&["--help"], 0),
        (&["--check-config", "--http", "nowhere"], 2),
        (&["--http", "nowhere"], 2),
        (&["archive", "inspect", "/nonexistent"], 1),
    ];
    let closed = || std::io::pipe().unwrap().1;
    for (args, code) in table {
        let status = konsuld().env("KONSUL_UNKNOWN", "a warning").args(args).stdout(closed()).stderr(closed()).status();
        assert_eq!(status.unwrap().code(), Some(code), "{args:?}");
    }
}

#[test]
fn sighup_during_startup_reloads_and_does_not_end_the_process() {
    let manager = Manager::new();
    let pipe = manager.path("konsul.toml");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let http = own_address();
    let args = [manager.single_node_args(http), vec!["--config".to_owned(), pipe.display().to_string()]].concat();
    let mut daemon = manager.start(Service { args, ..Service::default() });
    // This call returns when the daemon has opened the pipe. The daemon then waits for the content.
    let mut config = File::options().write(true).open(&pipe).unwrap();
    daemon.signal(Signal::HUP);
    config.write_all(b"[http]\ndatacenter = \"first\"\n").unwrap();
    drop(config);
    manager.messages_until(|message| message == "READY=1");
    let again = wait_until("the configuration is read again", || {
        let opened = open(&pipe, OFlags::WRONLY | OFlags::NONBLOCK, Mode::empty());
        opened.map_err(|error| error.to_string())
    });
    File::from(again).write_all(b"[http]\ndatacenter = \"first\"\n").unwrap();
    assert!(Http::new(http).put("a", "dc=first", b"1").unwrap().is_true());
    daemon.stop();
}

#[test]
fn the_startup_error_names_an_unusable_path_and_the_remedy() {
    let manager = Manager::new();
    let file = manager.path("file");
    fs::write(&file, "").unwrap();
    let elsewhere = "192.0.2.9:8500".parse().unwrap();
    let of_file = ["--node-name", "n1", "--data-dir", file.to_str().unwrap()].map(str::to_owned).into();
    for (args, expected) in [
        (manager.single_node_args(elsewhere), "listen on 192.0.2.9:8500; this host does not have this address"),
        (of_file, "it is a file: use a directory with --data-dir"),
    ] {
        let mut daemon = manager.start(Service { args, ..Service::default() });
        assert_eq!(daemon.wait_exit().code(), Some(1));
        assert!(daemon.log_text().contains(expected), "{}", daemon.log_text());
    }
}

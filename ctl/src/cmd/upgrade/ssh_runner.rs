//! Runs commands as root on the hosts of nodes, over SSH.

use crate::{exit::precondition_error, file::private_dir_in, format::shell::quoted, precondition};
use anyhow::Context as _;
use konsul_api::sync::lock;
use std::{
    collections::HashMap,
    ffi::OsString,
    fs, io,
    net::IpAddr,
    path::PathBuf,
    process::{Command, ExitStatus, Output, Stdio},
    sync::Mutex,
};
use tempfile::TempDir;

const SSH_BINARY: &str = "ssh";
/// Options of ssh: it never prompts, a silent host counts as down, and the first connection to a host serves all later commands. That
/// connection also ends if this program was killed.
const SSH_OPTIONS: [&str; 5] =
    ["BatchMode=yes", "ConnectTimeout=10", "ServerAliveInterval=10", "ControlMaster=auto", "ControlPersist=120"];

/// How hosts are reached.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct SshLoginArgs {
    /// With packages: user for the login without a password: root, or a user who can run sudo without a password
    #[arg(long, value_name = "USER", default_value = "root")]
    user: String,
    /// With packages: configuration file for ssh instead of ~/.ssh/config
    #[arg(long, value_name = "FILE")]
    ssh_config: Option<PathBuf>,
    /// With packages: command to run instead of ssh; its arguments are options of OpenSSH, the host and a command
    #[arg(long, value_name = "COMMAND", default_value = SSH_BINARY)]
    ssh: String,
}

/// The hosts of a cluster.
#[derive(Debug)]
pub(super) struct SshRunner {
    login: SshLoginArgs,
    /// The directory with the control sockets of the open connections.
    control_socket_dir: TempDir,
    /// The domain of the host that the user has named.
    domain: Option<String>,
    /// For each address, the name under which ssh knows the key of its host.
    key_names: Mutex<HashMap<String, String>>,
}

impl SshRunner {
    /// `via`: the host that the user has named.
    pub(super) fn new(login: SshLoginArgs, via: Option<&str>) -> anyhow::Result<Self> {
        if login.ssh == SSH_BINARY {
            precondition::require_program(SSH_BINARY, "openssh-client", "reaches the hosts")?;
        }
        // This is not in $TMPDIR, because the path of a socket must be short.
        let control_socket_dir =
            private_dir_in("/tmp".as_ref()).map_err(|error| precondition_error(error.to_string()))?;
        let name = via.filter(|via| via.parse::<IpAddr>().is_err());
        let domain = name.and_then(|name| name.split_once('.')).map(|(_host, domain)| domain.to_owned());
        Ok(Self { login, control_socket_dir, domain, key_names: Mutex::default() })
    }

    /// Returns a command that runs as root on the host.
    pub(super) fn root_command(&self, host: &str, words: &[&str]) -> Command {
        // The configured SSH command may contain options, quoted for a shell.
        let mut command = Command::new("sh");
        command.args(["-c", &format!("exec {} \"$@\"", self.login.ssh), SSH_BINARY, "-o", "LogLevel=ERROR"]);
        if let Some(config) = &self.login.ssh_config {
            command.arg("-F").arg(config);
        }
        command.args(SSH_OPTIONS.iter().flat_map(|option| ["-o", option]));
        if let Some(name) = lock(&self.key_names).get(host) {
            command.args(["-o", &format!("HostKeyAlias={name}"), "-o", "StrictHostKeyChecking=yes"]);
        }
        let mut path = OsString::from("ControlPath=");
        path.push(self.control_socket_dir.path().join("%C"));
        command.arg("-o").arg(path);
        let is_root = self.login.user == "root";
        let prefix: &[&str] = if is_root { &[] } else { &["sudo", "-n"] };
        let line: Vec<String> = prefix.iter().chain(words).map(|word| quoted(word)).collect();
        command.arg(format!("{}@{host}", self.login.user)).arg(line.join(" ")).stdin(Stdio::null());
        command
    }

    /// Checks that commands can run on the host. The cluster knows its nodes by address, and ssh often by name. So the key that is stored
    /// for the name of the node is accepted, too.
    pub(super) async fn check_login(&self, host: &str, node: Option<&str>) -> anyhow::Result<()> {
        let Some(reason) = self.login_error(host).await? else { return Ok(()) };
        let mut key_names = Vec::new();
        if let Some(node) = node {
            if let Some(domain) = &self.domain {
                key_names.push(format!("{node}.{domain}"));
            }
            key_names.push(node.to_owned());
        }
        for name in key_names {
            lock(&self.key_names).insert(host.to_owned(), name);
            if self.login_error(host).await?.is_none() {
                return Ok(());
            }
        }
        let SshLoginArgs { user, .. } = &self.login;
        let sudo = if user == "root" { "" } else { " with sudo -n" };
        Err(precondition_error(format!(
            "no command can be run on {host} as {user}{sudo}: try ssh {user}@{host}, and specify another user with \
             --user, or a key with --ssh-config\n{reason}"
        )))
    }

    /// Tests the login by running `true` as root on the host. Returns the messages of ssh if that fails.
    async fn login_error(&self, host: &str) -> anyhow::Result<Option<String>> {
        // Not a pipe, which an ssh process that stays connected would keep open.
        let messages = tempfile::NamedTempFile::new_in(&self.control_socket_dir).context("create a temporary file")?;
        let mut command = self.root_command(host, &["true"]);
        command.stderr(messages.reopen()?);
        if run_for_status(command).await?.success() {
            return Ok(None);
        }
        Ok(Some(String::from_utf8_lossy(&fs::read(&messages)?).trim().to_owned()))
    }
}

impl Drop for SshRunner {
    /// Closes the ssh connections that are still open.
    fn drop(&mut self) {
        let Ok(sockets) = fs::read_dir(self.control_socket_dir.path()) else { return };
        for socket in sockets.flatten() {
            let mut path = OsString::from("ControlPath=");
            path.push(socket.path());
            let mut command = Command::new(SSH_BINARY);
            command.arg("-q").arg("-o").arg(path).args(["-O", "exit", "any"]);
            // A connection that cannot be closed here ends by itself.
            let _ = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
        }
    }
}

/// Runs a command to its end without blocking this program's other tasks, and returns its output.
pub(super) async fn run_for_output(command: Command) -> anyhow::Result<Output> {
    run_to_completion(command, Command::output).await
}

/// Like `run_for_output`, but the command keeps its own streams.
pub(super) async fn run_for_status(command: Command) -> anyhow::Result<ExitStatus> {
    run_to_completion(command, Command::status).await
}

async fn run_to_completion<T: Send + 'static>(
    mut command: Command,
    run: fn(&mut Command) -> io::Result<T>,
) -> anyhow::Result<T> {
    let name = command.get_program().to_string_lossy().into_owned();
    let ended = tokio::task::spawn_blocking(move || run(&mut command)).await.context("wait for a command")?;
    ended.with_context(|| format!("run {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_host_key_is_accepted_under_the_name_of_its_node() {
        let ssh = r#"sh -c 'case "$*" in *HostKeyAlias=n1\ * | *HostKeyAlias=n2.example.net\ *) ;; *) echo unknown key >&2; false;; esac'"#;
        let login = SshLoginArgs { user: "root".to_owned(), ssh_config: None, ssh: ssh.to_owned() };
        let hosts = SshRunner::new(login, Some("n5.example.net")).expect("hosts");
        for (address, node) in [("192.0.2.1", "n1"), ("192.0.2.2", "n2")] {
            hosts.check_login(address, Some(node)).await.expect("a login");
            assert!(run_for_status(hosts.root_command(address, &["true"])).await.expect("run").success());
        }
        let error = hosts.check_login("192.0.2.3", Some("n3")).await.expect_err("no key").to_string();
        assert!(error.ends_with("\nunknown key"), "{error}");
    }

    #[tokio::test]
    async fn arguments_of_an_ssh_command_pass_through_the_remote_shell_unchanged() {
        // The fake ssh prints the command line that the shell of the host would run.
        let login = SshLoginArgs {
            user: "admin".to_owned(),
            ssh_config: None,
            ssh: "sh -c 'for last; do :; done; eval \"$last\"'".to_owned(),
        };
        let hosts = SshRunner::new(login, None).expect("hosts");
        let mut command = hosts.root_command("n1", &["printf", "[%s]", "a b", "it's", "", "$HOME", "two\nlines"]);
        // The test runs without sudo, which may not be installed.
        let line = command.get_args().last().expect("a line").to_string_lossy().into_owned();
        assert!(line.starts_with("sudo -n printf "), "{line}");
        command = Command::new("sh");
        command.args(["-c", line.trim_start_matches("sudo -n ")]);
        let text = run_for_output(command).await.expect("run");
        assert_eq!(String::from_utf8_lossy(&text.stdout), "[a b][it's][][$HOME][two\nlines]");
    }
}

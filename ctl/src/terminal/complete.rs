//! Shell completion. Commands and options come from the parser, while keys, nodes and services come from the server.
//!
//! The script of `konsulctl completion SHELL` runs this program for each word. So it must be fast and print no errors, whether or not a
//! server answers.

use crate::client::{
    Client,
    path::Path,
    server::{self, ServerAddress},
};
use clap::{Arg, Command};
use clap_complete::{
    CompleteEnv, Shell,
    engine::{ArgValueCandidates, ArgValueCompleter, CompletionCandidate},
    env::Shells,
};
use konsul_api::{catalog::Node, cluster::Member};
use serde::de::IgnoredAny;
use std::{collections::BTreeMap, ffi::OsStr, io, time::Duration};

/// Set by the script to the name of its shell.
const SHELL_VARIABLE: &str = "KONSULCTL_COMPLETE";
/// Timeout of the request. The user is typing, so a later response is useless.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(400);
/// Maximum number of suggested keys. A longer list does not help.
const SUGGESTED_KEYS_MAX: usize = 200;
const SUGGESTED_NAMES_MAX: usize = 2_000;

/// Answers a completion request for the commands that `whole` returns. Returns `false` if this is not such a request.
pub(crate) fn complete_if_requested(whole: fn() -> Command) -> bool {
    let requested = CompleteEnv::with_factory(|| with_completers(whole())).var(SHELL_VARIABLE);
    let dir = std::env::current_dir().ok();
    // No error is reported, because a shell would show it in the middle of the line that the user is typing.
    requested.try_complete(std::env::args_os(), dir.as_deref()).unwrap_or(true)
}

/// Returns the script with which a shell requests completions.
pub(crate) fn shell_script(shell: Shell) -> io::Result<Vec<u8>> {
    const BINARY_NAME: &str = "konsulctl";
    let shells = Shells::builtins();
    let known = shells
        .completer(&shell.to_string())
        .ok_or_else(|| io::Error::other("completion is not supported for this shell"))?;
    let mut script = Vec::new();
    known.write_registration(SHELL_VARIABLE, BINARY_NAME, BINARY_NAME, BINARY_NAME, &mut script)?;
    if shell == Shell::Zsh {
        // If zsh finds the script in $fpath, the script itself is the function that is called for the first word.
        script.extend_from_slice(
            b"if [ \"$funcstack[1]\" = \"_konsulctl\" ]; then _clap_dynamic_completer_konsulctl \"$@\"; fi\n",
        );
    }
    Ok(script)
}

/// Adds completers to the arguments, selected by the value names in the help.
fn with_completers(command: Command) -> Command {
    let completed = |arg: Arg| match arg.get_value_names().and_then(|names| names.first()).map(|name| name.as_str()) {
        Some("KEY" | "PREFIX") => arg.add(ArgValueCompleter::new(complete_keys)),
        Some("NODE") => arg.add(ArgValueCandidates::new(complete_nodes)),
        Some("HOST") => arg.add(ArgValueCandidates::new(complete_hosts)),
        Some("SERVICE") => arg.add(ArgValueCandidates::new(complete_services)),
        _ => arg,
    };
    command.mut_args(completed).mut_subcommands(with_completers)
}

/// Returns the keys that begin with the typed text, cut at the next slash.
fn complete_keys(typed: &OsStr) -> Vec<CompletionCandidate> {
    let Some(typed) = typed.to_str() else { return Vec::new() };
    let path = Path::kv(typed).with_flag("keys", true).with_param("separator", "/").with_flag("stale", true);
    let found: Vec<String> = fetch(path).unwrap_or_default();
    found.into_iter().take(SUGGESTED_KEYS_MAX).map(CompletionCandidate::new).collect()
}

fn complete_nodes() -> Vec<CompletionCandidate> {
    let members: Vec<Member> = fetch(Path::new("/v1/cluster/peers")).unwrap_or_default();
    members.into_iter().map(|member| CompletionCandidate::new(member.name)).collect()
}

/// Returns the hosts of the catalog.
fn complete_hosts() -> Vec<CompletionCandidate> {
    let nodes: Vec<Node> = fetch(Path::new("/v1/catalog/nodes").with_flag("stale", true)).unwrap_or_default();
    nodes.into_iter().take(SUGGESTED_NAMES_MAX).map(|node| CompletionCandidate::new(node.node)).collect()
}

fn complete_services() -> Vec<CompletionCandidate> {
    let path = Path::new("/v1/catalog/services").with_flag("stale", true);
    let services: BTreeMap<String, IgnoredAny> = fetch(path).unwrap_or_default();
    services.into_keys().take(SUGGESTED_NAMES_MAX).map(CompletionCandidate::new).collect()
}

/// Returns the response of the server on the typed line, or of the default one.
fn fetch<T: serde::de::DeserializeOwned>(path: Path) -> Option<T> {
    let servers = servers_from_args(std::env::args())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    let client = Client::new(servers, REQUEST_TIMEOUT);
    let response = async { client.get(path).await };
    runtime.block_on(async { tokio::time::timeout(REQUEST_TIMEOUT, response).await }).ok()?.ok()
}

/// Returns the servers of `--server LIST` or `--server=LIST`, or the default servers without that option. Returns `None` if an address is
/// invalid.
fn servers_from_args(mut args: impl Iterator<Item = String>) -> Option<Vec<ServerAddress>> {
    while let Some(arg) = args.next() {
        let named = match arg.strip_prefix("--server") {
            Some("") => args.next(),
            Some(rest) => rest.strip_prefix('=').map(str::to_owned),
            None => None,
        };
        if let Some(named) = named {
            return named.split(',').map(|server| server.parse().ok()).collect();
        }
    }
    server::default_servers().ok().map(|(servers, _)| servers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completion_uses_the_server_on_the_command_line() {
        let named = |line: &str| {
            let servers = servers_from_args(line.split(' ').map(str::to_owned)).expect("servers");
            servers.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(named("konsulctl --server a,b:1 kv get"), ["http://a:8500", "http://b:1"]);
        assert_eq!(named("konsulctl kv get --server=a"), ["http://a:8500"]);
    }
}

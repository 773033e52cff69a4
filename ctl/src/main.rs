//! konsulctl: sends requests to Konsul over HTTP, prints the results, and exits with a code.
//!
//! `konsulctl` runs `konsuld` to read archives and data directories, because a second parser would not prove that the daemon can read them.
//!
//! A module may use only modules in lower layers:
//!
//! | layer | modules | responsibility |
//! |---|---|---|
//! | 10 | `main` | runs one command, and turns its error into a message and an exit code |
//! | 9 | `args` | the whole command line |
//! | 8 | `cmd` | one module for each command: arguments, prompts and the result |
//! | 7 | `migration` · `terminal` | the migration from Consul · common options, completion, hints and prompts |
//! | 6 | `apply` · `backup` · `import` · `load_generator` · `notification` · `units` | the work of the large commands |
//! | 5 | `acl` · `cluster` · `external_service` · `feed` · `keys` · `precondition` | objects, requests and checks that commands share |
//! | 4 | `context` | the client and the output of a command |
//! | 3 | `client` | requests to the HTTP API: addresses, connections, TLS and the caller's token |
//! | 2 | `file` | reading and writing files |
//! | 1 | `backup_conf` · `host` · `output` | settings of the services · child processes, signals, systemd · text, JSON, the journal |
//! | 0 | `exit` · `format` | exit codes · checksums, durations, HCL, JSON and shell words |
//!
//! Long jobs run here and not in the daemon, so that a slow bucket, webhook or handler never blocks a daemon thread.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests make files and tasks as they like"))]

mod acl;
mod apply;
mod args;
mod backup;
mod backup_conf;
mod client;
mod cluster;
#[allow(
    rustdoc::broken_intra_doc_links,
    rustdoc::invalid_html_tags,
    reason = "the comments of arguments are help texts"
)]
mod cmd;
mod context;
mod exit;
mod external_service;
mod feed;
mod file;
mod format;
mod host;
mod import;
mod keys;
mod load_generator;
#[cfg(test)]
#[path = "../../daemon/tests/mangled/mod.rs"]
mod mangled;
mod migration;
mod notification;
mod output;
mod precondition;
mod terminal;
mod units;

use crate::{
    args::Args,
    client::{Client, ClientError, bearer},
    cluster::leaderless,
    context::Context,
    exit::{Exit, ExitError},
    output::{Output, StdoutClosed},
    terminal::{complete, hint, waiting},
};
use konsul_api::cluster::ClusterStatus;
use std::process::ExitCode;

fn main() -> ExitCode {
    if let Some(exit) = cmd::lock::run_guard_if_requested() {
        return exit.into();
    }
    if complete::complete_if_requested(args::command) {
        return ExitCode::SUCCESS;
    }
    let args = match args::parse() {
        Ok(args) => args,
        Err(e) => return report_parse_error(e).into(),
    };
    let output = Output::new(args.global.json);
    if args.global.wide {
        output::show_all_columns();
    }
    // One thread is enough, and leaves the processors to servers on the same host, which may be under test or overloaded.
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(e) => {
            output.error(&format!("start the runtime: {e}"));
            return Exit::Failed.into();
        }
    };
    let exit = runtime.block_on(run(args, output));
    // The refresh of a known name may still wait for a silent name server.
    runtime.shutdown_timeout(std::time::Duration::from_secs(1));
    exit.into()
}

async fn run(args: Args, output: Output) -> Exit {
    let (servers, source) = match args.global.servers() {
        Ok(servers) => servers,
        Err(e) => {
            output.error(&e.to_string());
            return Exit::Usage;
        }
    };
    let is_emergency_stop = matches!(&args.command, cmd::Command::Lock(lock) if lock.is_fence());
    if !is_emergency_stop && let Err(wrong) = bearer::token() {
        output.error(&wrong);
        return Exit::Usage;
    }
    let client = Client::new(servers, args.global.timeout).with_address_origin(source).with_datacenter(args.datacenter);
    let context = Context::new(client, output);
    let done = tokio::select! {
        done = Box::pin(cmd::run(args.command, args::command(), &context)) => done,
        never = waiting::report_slow_request(&context) => match never {},
    };
    match done {
        Ok(exit) => {
            print_response_notes(&context).await;
            exit
        }
        Err(e) => report_failure(&e, &context).await,
    }
}

/// Prints notes about a successful response: a Consul agent sent it, or it may be outdated.
async fn print_response_notes(context: &Context) {
    if let Some(consul) = context.client.unexpected_consul_error() {
        context.output.note(&format!("Note: {consul}"));
    }
    if context.client.was_acl_filtered() {
        context.output.note("Note: the output omits what your token may not read");
    }
    if !context.has_printed_reachability.get()
        && context.client.saw_no_leader()
        && let Some(cause) = describe_missing_leader(&context.client).await
    {
        context.output.note(&format!("Note: this may be outdated; {cause}"));
    }
}

async fn describe_missing_leader(client: &Client) -> Option<String> {
    if let Some(datacenter) = client.datacenter() {
        return Some(format!("{datacenter} has no leader, or cannot be reached"));
    }
    let status = leaderless::fetch_status(client).await.filter(|status| !status.has_quorum)?;
    Some(leaderless::describe_missing_quorum(&status))
}

/// Prints the reason of a failure. If the cluster has no leader, that is the cause, and it comes first.
async fn report_failure(error: &anyhow::Error, context: &Context) -> Exit {
    if error.is::<StdoutClosed>() {
        return Exit::Done;
    }
    let mut exit = match error.downcast_ref::<ExitError>() {
        Some(stopped) => stopped.exit,
        None if client_errors(error).any(ClientError::is_leaderless) => Exit::Leaderless,
        None => Exit::Failed,
    };
    let mut text = format!("{error:#}");
    let is_leaderless = exit == Exit::Leaderless;
    let may_be_leaderless = exit == Exit::Failed && client_errors(error).any(ClientError::may_be_leaderless);
    // The status of this cluster would not explain the error of another one.
    if let Some(datacenter) = context.client.datacenter() {
        text = format!("in datacenter {datacenter}: {text}");
    } else if (is_leaderless || may_be_leaderless)
        && let Some(status) = leaderless::fetch_status(&context.client).await
        && (is_leaderless || !status.has_quorum)
    {
        exit = Exit::Leaderless;
        text = with_diagnosis(error, &status);
    }
    let names_consul = client_errors(error).any(|error| matches!(error, ClientError::ServerIsConsul { .. }));
    if !names_consul && let Some(consul) = context.client.unexpected_consul_error() {
        text = format!("{text}\n{consul}");
    }
    context.output.error(&text);
    exit
}

fn client_errors(error: &anyhow::Error) -> impl Iterator<Item = &ClientError> {
    error.chain().filter_map(|cause| cause.downcast_ref())
}

/// Describes a failure in a cluster without a leader, beginning with the nodes that are missing.
fn with_diagnosis(error: &anyhow::Error, status: &ClusterStatus) -> String {
    let diagnosis = leaderless::describe_missing_quorum(status);
    let can_read_stale = hint::has_unused_option("stale", &command_line(), &args::command());
    let stale = if can_read_stale { ", or read with `--stale`" } else { "" };
    // Any other error says more than the diagnosis, for example that the outcome of a write is unknown.
    let outermost = error.chain().next().and_then(|first| first.downcast_ref());
    if outermost.is_some_and(ClientError::only_says_no_leader) {
        format!("{diagnosis}{stale}")
    } else {
        format!("{diagnosis}{stale}\n{error:#}")
    }
}

fn command_line() -> Vec<String> {
    std::env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned()).collect()
}

/// Prints a result of the parser: help and version are successful, everything else is an error.
fn report_parse_error(error: clap::Error) -> Exit {
    let args = command_line();
    let mut error = hint::reject_accidental_help(error, &args);
    hint::add_suggestion(&mut error, &args, &args::command());
    if error.use_stderr() && args.iter().any(|arg| arg == "--json") {
        Output::new(true).error(error.render().to_string().trim());
    } else {
        match error.print() {
            Ok(()) => {}
            // For example with `konsulctl --help | head`.
            Err(e) if e.kind() == std::io::ErrorKind::BrokenPipe => {}
            Err(e) => Output::new(false).error(&format!("print the usage: {e}")),
        }
    }
    if error.use_stderr() { Exit::Usage } else { Exit::Done }
}

//! `konsulctl watch`: runs a command whenever something changes.
//!
//! The command receives the current state, not the change. It runs at the start, and again with the newest state after each change. A
//! change during a run is handled in the next run. If the command fails, it runs again for the same state.

mod command_line;
mod directory;
mod file_names;
mod files;
mod handler;
mod pair_rollout;
mod rollout_lock;
mod unit_status;

use super::catalog;
use crate::{
    client::{is_transient, path::Path},
    context::Context,
    exit::{Exit, usage_error},
    feed::{ChangeFeed, OptionalBody, decode_or_default},
    format::duration,
    host::interrupt::StopSignals,
    keys::prefix::check_prefix,
};
use anyhow::Context as _;
use files::{DirectoryArgs, FileUpdater};
use handler::{Handler, InputEncoder, Outcome};
use konsul_api::kv::KvEntry;
use std::{ffi::OsString, time::Duration};
use tokio::time::{sleep, timeout};

/// Pause before the command runs again for the same state after a failure.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// `konsulctl watch …`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command runs at the start and after each change, with the new state as JSON on its standard input, in the form of \
Consul's API. It finds the index of the state in KONSUL_INDEX and CONSUL_INDEX. One command runs at a time. If it \
fails, it runs again after 1 s, then after growing pauses of up to 1 minute. The watch continues when the leader \
changes and when servers are restarted.

Examples:
  konsulctl watch service web --passing -- /usr/local/bin/write-backends
  konsulctl watch key app/config --skip-first -- systemctl reload app
  konsulctl watch checks --state critical -- /usr/local/bin/notify
  konsulctl watch prefix app/ --once -- jq length
  konsulctl watch prefix web/ --directory /etc/web/settings --owner web --one-at-a-time web -- systemctl try-restart web
  konsulctl watch prefix hosts/ --directory /etc/dnsmasq.hosts --in-place --mode 644

To run a watch as a service, put these two lines into /etc/konsul/watch-NAME.conf, and run `systemctl enable --now konsul-watch@NAME`:
  WATCH=service web --passing
  COMMAND=/usr/local/bin/write-backends

If that line has an operator such as &&, | or >, /bin/sh runs it. A `unit` check of that service is critical while the \
watch cannot apply a change.")]
pub(crate) struct WatchArgs {
    #[command(subcommand)]
    target: WatchTarget,
}

/// The watched objects.
#[derive(Debug, clap::Subcommand)]
enum WatchTarget {
    /// A key; the command reads its entry, or null if the key does not exist
    Key {
        /// The key
        #[arg(value_name = "KEY")]
        key: String,
        #[command(flatten)]
        handler: HandlerArgs,
    },
    /// All keys that start with a prefix
    Prefix {
        /// The prefix; with --directory, it has to end with a slash
        #[arg(value_name = "PREFIX")]
        prefix: String,
        #[command(flatten)]
        files: DirectoryArgs,
        #[command(flatten)]
        handler: HandlerArgs,
    },
    /// The instances of a service, with their hosts and checks
    Service {
        /// The service
        #[arg(value_name = "SERVICE")]
        name: String,
        /// Only instances that pass all checks
        #[arg(long)]
        passing: bool,
        /// Only instances with this tag
        #[arg(long, value_name = "TAG")]
        tag: Option<String>,
        #[command(flatten)]
        handler: HandlerArgs,
    },
    /// The names of all services, with their tags
    Services(HandlerArgs),
    /// All hosts of the catalog
    Nodes(HandlerArgs),
    /// All checks, or those in one state
    Checks {
        /// Only checks in this state
        #[arg(long, value_name = "STATE", default_value = "any")]
        state: catalog::StatusFilter,
        #[command(flatten)]
        handler: HandlerArgs,
    },
}

/// The command, and the times when it runs.
#[derive(Debug, clap::Args)]
struct HandlerArgs {
    /// End after the first run, with the exit code of the command
    #[arg(long)]
    once: bool,
    /// Do not run the command at the start, but only after a change
    #[arg(long)]
    skip_first: bool,
    /// Omit entries that the token may not read, instead of ending with an error
    #[arg(long)]
    partial: bool,
    /// How long to wait for more changes before the command runs
    #[arg(long, value_name = "DURATION", default_value = "200ms", value_parser = duration::parse)]
    settle: Duration,
    /// The command and its arguments; optional with --directory
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl WatchTarget {
    fn query_and_handler(&self) -> (Path, InputEncoder, &HandlerArgs) {
        match self {
            WatchTarget::Key { key, handler } => (Path::kv(key), encode_single_entry, handler),
            WatchTarget::Prefix { prefix, handler, .. } => {
                (Path::kv(prefix).with_flag("recurse", true), encode_entries, handler)
            }
            WatchTarget::Service { name, passing, tag, handler } => {
                (catalog::instances_path(name, *passing, tag.as_deref()), encode_whole_body, handler)
            }
            WatchTarget::Services(handler) => (Path::new("/v1/catalog/services"), encode_whole_body, handler),
            WatchTarget::Nodes(handler) => (Path::new("/v1/catalog/nodes"), encode_whole_body, handler),
            WatchTarget::Checks { state, handler } => (state.path(), encode_whole_body, handler),
        }
    }
}

/// Returns the response as a line.
fn encode_whole_body(body: OptionalBody) -> anyhow::Result<Vec<u8>> {
    Ok([body.as_deref().unwrap_or(b"[]").trim_ascii_end(), b"\n"].concat())
}

/// Returns the entries as the handlers of Consul get them: the session of a free key is an empty text.
fn decode_entries(body: &OptionalBody) -> anyhow::Result<Vec<KvEntry>> {
    let mut entries: Vec<KvEntry> = decode_or_default(body)?;
    for entry in &mut entries {
        entry.session.get_or_insert_default();
    }
    Ok(entries)
}

fn encode_entries(body: OptionalBody) -> anyhow::Result<Vec<u8>> {
    encode_whole_body(Some(serde_json::to_vec(&decode_entries(&body)?).context("encode the entries")?))
}

/// Returns the only entry of a list.
fn encode_single_entry(body: OptionalBody) -> anyhow::Result<Vec<u8>> {
    encode_whole_body(Some(serde_json::to_vec(&decode_entries(&body)?.first()).context("encode the entry")?))
}

/// Reads the state at the start. A failure usually ends the watch, because an option is probably wrong and systemd restarts a service
/// anyway. During an outage, it retries instead if the host can work with the last state. A failed unit would stop all reboots for the
/// whole outage.
async fn read_first(
    feed: &mut ChangeFeed<'_>,
    updater: Option<&mut FileUpdater<'_>>,
    runs_once: bool,
    context: &Context,
) -> anyhow::Result<Vec<OptionalBody>> {
    let error = match feed.read().await {
        Err(error) if is_transient(&error) && !runs_once => error,
        result => return result,
    };
    let may_wait = match updater {
        Some(updater) => updater.has_applied_files(),
        None => watches_linked_datacenter(context).await,
    };
    if !may_wait {
        return Err(error);
    }
    unit_status::report_waiting("waiting for the current state; the last one stays in use", context);
    feed.read_with_retry().await
}

async fn watches_linked_datacenter(context: &Context) -> bool {
    let Some(name) = context.client.datacenter() else { return false };
    let known = context.client.get::<Vec<String>>("/v1/catalog/datacenters").await;
    // The own datacenter is the first one.
    known.is_ok_and(|names| names.iter().skip(1).any(|linked| linked == name))
}

pub(crate) async fn run(watch: &WatchArgs, context: &Context) -> anyhow::Result<Exit> {
    let (path, encode, handler_args) = watch.target.query_and_handler();
    let updater = match &watch.target {
        WatchTarget::Prefix { prefix, files, .. } => {
            match check_prefix(prefix) {
                Ok(()) => {}
                Err(error) if files.directory.is_some() => return Err(error),
                // Such a watch only reads. The files of existing watches have such prefixes, and `migrate` copies them from Consul.
                Err(_) => context.output.warn(&format!(
                    "'{prefix}' also matches keys such as '{prefix}-old/a'; write '{prefix}/' to leave them out"
                )),
            }
            Box::pin(FileUpdater::open(prefix, files, context)).await?
        }
        _ => None,
    };
    if updater.is_none() && handler_args.command.is_empty() {
        return Err(usage_error("the command is missing; write it after --, as in `konsulctl watch key app/a -- cat`"));
    }
    let line = std::env::var(command_line::VARIABLE).unwrap_or_default();
    let shell_command = command_line::shell_command(&line, &handler_args.command);
    if shell_command.is_some() {
        context.output.note("COMMAND has shell syntax, so /bin/sh runs it");
    }
    let handler = Handler {
        command: shell_command.as_ref().unwrap_or(&handler_args.command),
        encode,
        stop: StopSignals::listen()?,
    };
    let feed = ChangeFeed::new(vec![path], context);
    let feed = if handler_args.partial { feed } else { feed.require_unfiltered() };
    follow(feed, updater, handler, handler_args, context).await
}

/// Gives each state to the files or to the command, until the watch is asked to end. A state that has failed is retried with a growing
/// delay, unless a change comes first.
async fn follow(
    mut feed: ChangeFeed<'_>,
    mut updater: Option<FileUpdater<'_>>,
    mut handler: Handler<'_>,
    runs: &HandlerArgs,
    context: &Context,
) -> anyhow::Result<Exit> {
    let first = read_first(&mut feed, updater.as_mut(), runs.once, context);
    let Some(first) = handler.unless_stopped(Box::pin(first)).await else { return Ok(Exit::Done) };
    let mut body = first?.swap_remove(0);
    if runs.skip_first {
        unit_status::report_applied(context);
        let changed = read_other_than(&body, &mut feed, runs.settle);
        let Some(changed) = handler.unless_stopped(changed).await else { return Ok(Exit::Done) };
        body = changed?;
    }
    let mut last_handled: Option<OptionalBody> = None;
    let mut retry_delay = RETRY_DELAY_MIN;
    loop {
        let outcome = match &mut updater {
            Some(updater) => Box::pin(updater.update(body, &mut feed, &mut handler)).await?,
            None if last_handled.as_ref() == Some(&body) => Outcome::Handled,
            None => {
                last_handled = Some(body.clone());
                handler.run(body, feed.index()).await?
            }
        };
        let retry_after = match outcome {
            Outcome::Stopped => return Ok(Exit::Done),
            Outcome::Handled if runs.once => return Ok(Exit::Done),
            Outcome::Failed(code) if runs.once => return Ok(Exit::ChildCode(code)),
            Outcome::Refused(why) if runs.once => return Err(why),
            Outcome::Handled => {
                unit_status::report_applied(context);
                None
            }
            Outcome::Superseded => Some(Duration::ZERO),
            Outcome::Failed(code) => {
                let why = format!("{} ended with code {code}", handler.command[0].to_string_lossy());
                context.output.note(&format!("{why}; it runs again in {retry_delay:?}"));
                unit_status::report_unapplied(&why, context);
                Some(retry_delay)
            }
            Outcome::Refused(why) => {
                context.output.error(&format!("{why:#}; the directory stays as it is"));
                // The reason may name keys, and clients without the permission to read them see the check of the unit.
                unit_status::report_unapplied("the files cannot be written; the journal has the reason", context);
                Some(retry_delay)
            }
        };
        if retry_after.is_some() {
            // The same state has to be handled again.
            last_handled = None;
            retry_delay = (retry_delay * 2).min(RETRY_DELAY_MAX);
        } else {
            retry_delay = RETRY_DELAY_MIN;
        }
        let next = read_next(&mut feed, updater.as_mut(), retry_after, runs.settle);
        let Some(bodies) = handler.unless_stopped(next).await else { return Ok(Exit::Done) };
        body = bodies?.swap_remove(0);
    }
}

/// Waits until the state differs from `known`, and returns it.
async fn read_other_than(
    known: &OptionalBody,
    feed: &mut ChangeFeed<'_>,
    settle: Duration,
) -> anyhow::Result<OptionalBody> {
    loop {
        let body = read_next(feed, None, None, settle).await?.swap_remove(0);
        if body != *known {
            return Ok(body);
        }
    }
}

/// Waits for a change, but no longer than `pause` if there is one. Then waits for `settle`, and reads the state.
async fn read_next(
    feed: &mut ChangeFeed<'_>,
    updater: Option<&mut FileUpdater<'_>>,
    pause: Option<Duration>,
    settle: Duration,
) -> anyhow::Result<Vec<OptionalBody>> {
    match (pause, updater) {
        (None, _) => feed.changed().await?,
        (Some(pause), None) => timeout(pause, feed.changed()).await.unwrap_or(Ok(()))?,
        (Some(pause), Some(updater)) => timeout(pause, Box::pin(updater.changed(feed))).await.unwrap_or(Ok(()))?,
    }
    sleep(settle).await;
    feed.read_with_retry().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handler_receives_the_entry_of_a_key_or_null() {
        let listed = br#"[{"LockIndex":0,"Key":"a","Flags":0,"Value":"Yg==","CreateIndex":1,"ModifyIndex":2}]"#;
        let entry = String::from_utf8(encode_single_entry(Some(listed.to_vec())).unwrap()).unwrap();
        assert!(entry.starts_with(r#"{"LockIndex":0,"Key":"a""#), "{entry}");
        assert!(entry.contains(r#""Session":"""#) && entry.ends_with("}\n"), "{entry}");
        assert_eq!(encode_entries(Some(listed.to_vec())).unwrap(), format!("[{}]\n", entry.trim_end()).as_bytes());
        assert_eq!(encode_single_entry(None).unwrap(), b"null\n");
        assert_eq!(encode_entries(None).unwrap(), b"[]\n");
    }
}

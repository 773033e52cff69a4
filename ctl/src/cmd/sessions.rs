//! `konsulctl sessions`: lists and ends sessions, with their expiry and the locks that they hold.

use crate::{
    client::{ApiRequest, path::Path},
    context::Context,
    exit::Exit,
    output::{self, Cell},
};
use anyhow::bail;
use konsul_api::{
    session::{BlockedKey, HeldLock, SessionPage, SessionStatus},
    text::escape_single_line,
};
use std::time::Duration;

/// The maximum number of locks that the server lists per session.
const LISTED_LOCKS_MAX: usize = 100;

/// `konsulctl sessions`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Without a command, it lists all sessions.\n\nExamples:\n  konsulctl sessions")]
pub(crate) struct SessionsArgs {
    #[command(subcommand)]
    command: Option<SessionsCommand>,
}

/// `konsulctl sessions …`.
#[derive(Debug, clap::Subcommand)]
enum SessionsCommand {
    /// List sessions with their expiry and the locks that they hold
    #[command(
        after_help = "ENDS IN is the time until a session ends if its client does not renew it; twice its TTL at most. \
        A note names each blocked key, which waits for the release of its former holder.\n\n\
        Examples:\n  konsulctl sessions list\n  konsulctl sessions list --node n1 --json"
    )]
    List {
        /// Only sessions of this host
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Show the details of a session
    #[command(after_help = "Exit code 1 if there is no such session.\n\n\
        Examples:\n  konsulctl sessions info 8d2c9f0e-5f0b-4a6e-9d5c-1f2e3a4b5c6d")]
    Info(SessionIdArg),
    /// End a session: its keys are released or deleted
    #[command(
        after_help = "The client that created it loses its locks. Other clients can acquire them only after the \
                      session's lock delay, which gives that client time to notice. The keys of `konsulctl lock` are blocked \
                      until it has stopped its work and released them, or for twice the TTL.\n\n\
                      Examples:\n  konsulctl sessions end 8d2c9f0e-5f0b-4a6e-9d5c-1f2e3a4b5c6d"
    )]
    End(SessionIdArg),
    /// Free the keys that are blocked for a former holder, which you know has stopped
    #[command(
        after_help = "A key whose holder has lost it is blocked until that holder releases it, or for twice the TTL of its session. \
                      This command releases it in the holder's place. If the holder still works, two clients then work at once.\n\n\
                      Exit code 1 if no key is blocked for this session.\n\n\
                      Examples:\n  konsulctl sessions unblock 8d2c9f0e-5f0b-4a6e-9d5c-1f2e3a4b5c6d"
    )]
    Unblock(SessionIdArg),
}

/// The session of `konsulctl sessions info`, `end` and `unblock`.
#[derive(Debug, clap::Args)]
struct SessionIdArg {
    /// Id of the session, as `sessions list` shows it
    #[arg(value_name = "ID")]
    id: String,
}

pub(crate) async fn run(args: SessionsArgs, context: &Context) -> anyhow::Result<Exit> {
    match args.command.unwrap_or(SessionsCommand::List { node: None }) {
        SessionsCommand::List { node } => list(node.as_deref(), context).await,
        SessionsCommand::Info(SessionIdArg { id }) => show_session(&find_session(&id, context).await?, context),
        SessionsCommand::End(SessionIdArg { id }) => end_session(&find_session(&id, context).await?, context).await,
        SessionsCommand::Unblock(SessionIdArg { id }) => unblock(&id, context).await,
    }
}

async fn list(node: Option<&str>, context: &Context) -> anyhow::Result<Exit> {
    let mut all: Vec<SessionStatus> = Vec::new();
    let mut blocked = Vec::new();
    loop {
        let path = Path::new("/v1/cluster/sessions")
            .with_optional_param("node", node)
            .with_optional_param("after", all.last().map(|last| &last.id));
        let page: SessionPage = context.client.get(path).await?;
        all.extend(page.sessions);
        blocked.extend(page.blocked);
        if !page.more {
            break;
        }
    }
    let exit = context.output.print_list(&all, "no sessions", || {
        output::table(&["ID", "NAME", "NODE", "TTL", "ENDS IN", "HOLDS"], all.iter().map(session_row))
    })?;
    for BlockedKey { key, session, ends_in_ms } in &blocked {
        let key = escape_single_line(key.as_bytes());
        let left = format_seconds(*ends_in_ms);
        context.output.note(&format!("{key} is blocked for {left} more, unless session {session} releases it"));
    }
    Ok(exit)
}

/// Releases the blocked keys of a former holder. Keys that the session still holds stay locked.
async fn unblock(id: &str, context: &Context) -> anyhow::Result<Exit> {
    let page: SessionPage = context.client.get(Path::new("/v1/cluster/sessions").with_param("id", id)).await?;
    if page.blocked.is_empty() {
        bail!("no key is blocked for session {id}; see `konsulctl sessions list`");
    }
    for block in &page.blocked {
        let request = ApiRequest::put(Path::kv(&block.key).with_param("release", &block.session));
        let _was_held: bool = context.client.send_for_json(&request).await?;
    }
    context.output.print_result(&page.blocked, || {
        let lines = page.blocked.iter().map(|block| format!("unblocked: {}", escape_single_line(block.key.as_bytes())));
        lines.collect::<Vec<_>>().join("\n")
    })
}

fn session_row(session: &SessionStatus) -> Vec<Cell> {
    let or_dash = |text: &str| if text.is_empty() { "-".to_owned() } else { text.to_owned() };
    let keys: Vec<&str> = session.locks.iter().map(|lock| lock.key.as_str()).collect();
    let [name, ttl, holds] = [&session.name, &session.ttl, &keys.join(", ")].map(|text| or_dash(text));
    let ends_in = or_dash(&session.expires_in_ms.map(format_seconds).unwrap_or_default());
    output::row(&[&session.id, &name, &session.node, &ttl, &ends_in, &holds])
}

fn format_seconds(ms: u64) -> String {
    format!("{:?}", Duration::from_secs(ms / 1000))
}

async fn find_session(id: &str, context: &Context) -> anyhow::Result<SessionStatus> {
    let path = Path::new("/v1/cluster/sessions").with_param("id", id);
    let page: SessionPage = context.client.get(path).await?;
    let Some(session) = page.sessions.into_iter().next() else {
        bail!("no such session: {id}; see `konsulctl sessions list`");
    };
    Ok(session)
}

fn show_session(session: &SessionStatus, context: &Context) -> anyhow::Result<Exit> {
    let lock = |lock: &HeldLock| format!("{} (lock index {})", lock.key, lock.lock_index);
    let locks: Vec<String> = session.locks.iter().map(lock).collect();
    let ends = match (&session.expires_at, session.expires_in_ms) {
        (Some(at), Some(ms)) => format!("{at}, in {}, if it is not renewed", format_seconds(ms)),
        _ if session.ttl.is_empty() => "when its client, its host or a check ends it".to_owned(),
        _ => "unknown: the cluster has no leader".to_owned(),
    };
    context.output.print_result(session, || {
        output::format_fields(&[
            ("Id", session.id.clone()),
            ("Name", session.name.clone()),
            ("Node", session.node.clone()),
            ("TTL", session.ttl.clone()),
            ("Ends", ends),
            ("Checks", session.checks.join(", ")),
            ("Behavior", session.behavior.clone()),
            ("Lock delay", format!("{:?}", Duration::from_millis(session.lock_delay_ms))),
            ("Holds", locks.join(", ")),
        ])
    })
}

async fn end_session(session: &SessionStatus, context: &Context) -> anyhow::Result<Exit> {
    let request = ApiRequest::put(format!("/v1/session/destroy/{}", session.id));
    let _done: bool = context.client.send_for_json(&request).await?;
    context.output.print_result(session, || match session.locks.len() {
        0 => format!("ended: {}", session.id),
        1 => format!("ended: {}; it held {}", session.id, escape_single_line(session.locks[0].key.as_bytes())),
        keys if keys < LISTED_LOCKS_MAX => format!("ended: {}; it held {keys} keys", session.id),
        keys => format!("ended: {}; it held {keys} keys or more", session.id),
    })
}

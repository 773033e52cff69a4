//! `konsulctl diff` and `konsulctl apply`: the configuration of the cluster lies in a folder.

mod cluster;
mod folder;
mod plan;

use super::kv::{time, writer};
use crate::{
    client::ClientError,
    context::Context,
    difference::difference,
    exit::{Exit, Stopped, unmet, usage},
    output::{ReaderGone, counted, shortened},
    path::Path as ApiPath,
    prompt,
};
use anyhow::bail;
use folder::{Folder, Value};
use konsul_api::{
    acl::{Mode, ModeAnswer},
    history::{ChangeKind, KeyChange},
    kv::KvEntry,
    number::to_u64,
    text,
};
use plan::{Shown, Step};
use std::{
    collections::{HashMap, HashSet},
    path::PathBuf,
    time::Duration,
};
use tokio::time::{self as clock, Instant};

/// How long steps are tried again while the cluster has no leader.
const PATIENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(300);

/// `konsulctl diff`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The folder has keys as files like kv/app/color, policies like acl/policies/web.hcl, and roles like \
                  acl/roles/web.json.\n\n\
                  Exit codes: 0 no difference, 1 a difference, 2 the folder or the cluster cannot be read, 10 no leader\n\n\
                  Examples:\n  konsulctl diff config"
)]
pub(crate) struct Diff {
    /// The folder
    folder: PathBuf,
}

/// `konsulctl apply`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Prints the difference, asks, and writes it. A key that another client changes meanwhile is not overwritten: \
                  the command shows the new difference and asks again.\n\n\
                  Exit codes: 0 the cluster has what the folder has, 1 failed or not confirmed, 2 wrong usage, or most keys \
                  would be deleted without --prune=all, 3 with --yes: another client changed a key meanwhile, 10 no leader\n\n\
                  Examples:\n  konsulctl apply --init app/ config   # begin: write the keys below app/ into the folder\n  \
                  konsulctl apply config\n  konsulctl apply config --yes --prune"
)]
pub(crate) struct Apply {
    /// The folder
    folder: PathBuf,
    /// Write the keys with this prefix into the folder, and change nothing in the cluster
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["prune", "yes"])]
    init: Option<String>,
    /// Also delete keys that the folder does not have, from the folders that it has. `all`: even most of them
    #[arg(long, value_name = "all", num_args = 0..=1, require_equals = true, default_missing_value = "some")]
    prune: Option<Prune>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Prune {
    /// At most half of the keys of each folder
    Some,
    All,
}

pub(crate) async fn run_diff(diff: &Diff, context: &Context) -> anyhow::Result<Exit> {
    compare(diff, context).await.map_err(|error| {
        let has_own_code = error.is::<Stopped>() || error.is::<ReaderGone>();
        let is_leaderless = error.chain().filter_map(|cause| cause.downcast_ref()).any(ClientError::is_leaderless);
        // As with diff(1), code 1 is a difference.
        if has_own_code || is_leaderless { error } else { Stopped::because(Exit::Usage, format!("{error:#}")) }
    })
}

async fn compare(diff: &Diff, context: &Context) -> anyhow::Result<Exit> {
    let folder = read_folder(&diff.folder, context).await?;
    let cluster = cluster::read(&folder, context).await?;
    let steps = plan::plan(&folder, &cluster);
    match print(&steps, false, context).await {
        // A closed pipe does not change the exit code.
        Err(error) if error.is::<ReaderGone>() => {}
        printed => printed?,
    }
    if !steps.is_empty() || folder.left_out > 0 {
        return Ok(Exit::Failed);
    }
    context.output.note(&format!("no difference in {}", folder.scope()));
    Ok(Exit::Done)
}

/// What `apply` has shown and done so far.
#[derive(Debug, Default)]
struct Progress {
    shown: HashSet<Shown>,
    /// The number of changes that were made.
    made: usize,
    /// The number of differences that stay: keys that are locked, or would only be deleted with `--prune`, and rules without access
    /// control.
    left: usize,
}

impl Progress {
    fn in_words(&self) -> String {
        let made = counted(to_u64(self.made), "change");
        if self.made == 0 { "nothing was changed".to_owned() } else { format!("{made} made, the rest was not") }
    }
}

pub(crate) async fn run(apply: &Apply, context: &Context) -> anyhow::Result<Exit> {
    if let Some(prefix) = &apply.init {
        return init(prefix, apply, context).await;
    }
    let folder = read_folder(&apply.folder, context).await?;
    let mut progress = Progress::default();
    let mut deadline = None;
    loop {
        match attempt(apply, &folder, &mut progress, context).await {
            Ok(true) => break,
            Ok(false) => deadline = None,
            // Each step names the wanted state, so the next plan contains what is still missing.
            Err(error) if !progress.shown.is_empty() && is_temporary(&error) => {
                if Instant::now() > *deadline.get_or_insert_with(|| Instant::now() + PATIENCE) {
                    return Err(error.context(format!("{}; run this again to continue", progress.in_words())));
                }
                context.output.waiting("the cluster does not answer; trying again");
                clock::sleep(PAUSE).await;
            }
            Err(error) if progress.made > 0 => return Err(error.context(progress.in_words())),
            Err(error) => return Err(error),
        }
    }
    let Progress { made, left, .. } = progress;
    let done = serde_json::json!({ "changed": made > 0, "changes": made, "left": left });
    let same = "the cluster has what the folder has";
    context.output.step("apply", &done, || match left {
        0 => same.to_owned(),
        left => format!("{same}, except {} that `konsulctl diff` shows", counted(to_u64(left), "difference")),
    })?;
    Ok(Exit::Done)
}

/// Whether the same request may succeed soon. Servers refuse invalid rules with status 500, as Consul does.
fn is_temporary(error: &anyhow::Error) -> bool {
    let Some(error) = error.downcast_ref::<ClientError>() else { return false };
    error.is_silence() || error.is_leaderless() || matches!(error.status(), Some(429 | 501..))
}

/// Compares the folder with the cluster, asks about differences that were not shown before, and writes them. Returns `false` if another client changed
/// something meanwhile.
async fn attempt(apply: &Apply, folder: &Folder, progress: &mut Progress, context: &Context) -> anyhow::Result<bool> {
    let cluster = cluster::read(folder, context).await?;
    let all = plan::plan(folder, &cluster);
    let is_made =
        |step: &&Step| step.lock().is_none() && (apply.prune.is_some() || !matches!(step, Step::Delete { .. }));
    let steps: Vec<Step> = all.iter().filter(is_made).cloned().collect();
    progress.left = all.len() - steps.len() + folder.left_out;
    if steps.is_empty() {
        return Ok(true);
    }
    if let Some(prefix) = plan::mostly_deleted(folder, &cluster, &steps).filter(|_| apply.prune != Some(Prune::All)) {
        let prefix = text::shown_name(prefix);
        let why = format!("this would delete more than half of the keys below {prefix}; --prune=all confirms that");
        return Err(usage(why));
    }
    let new: Vec<Step> = steps.iter().filter(|step| !progress.shown.contains(&step.shown())).cloned().collect();
    if !new.is_empty() {
        let is_repeated = !progress.shown.is_empty();
        if apply.yes && is_repeated {
            let names: Vec<String> = new.iter().map(|step| text::shown_name(step.subject().1)).collect();
            let (made, names) = (progress.in_words(), names.join(", "));
            let why = format!("another client changed this meanwhile, so it was not overwritten: {names}; {made}");
            return Err(unmet(why));
        }
        match print(&new, true, context).await {
            // The changes are confirmed, whether somebody reads them or not.
            Err(error) if apply.yes && error.is::<ReaderGone>() => {}
            printed => printed?,
        }
        cluster::check_rights(&new, context).await?;
        let question = match (counted(to_u64(steps.len()), "change"), steps.len() - new.len()) {
            (all, 0) => format!("Make {all}?"),
            (all, before) => {
                format!("Other clients changed these meanwhile. Make {all}, {before} of them as shown before?")
            }
        };
        if !apply.yes && !prompt::is_confirmed(&question, "use --yes to confirm the changes", context.output)? {
            bail!(progress.in_words());
        }
        progress.shown.extend(new.iter().map(Step::shown));
    }
    let _busy = context.output.busy(format!("making {}", counted(to_u64(steps.len()), "change")));
    cluster::write(steps, &mut progress.made, context).await
}

async fn read_folder(dir: &std::path::Path, context: &Context) -> anyhow::Result<Folder> {
    let mut folder = Folder::read(dir)?;
    if !folder.skipped.is_empty() {
        let names: Vec<String> = folder.skipped.iter().map(|path| path.display().to_string()).collect();
        context
            .output
            .note(&format!("skipped, because they are links or their names begin with a dot: {}", names.join(", ")));
    }
    if !folder.rights.is_empty() && context.client.get::<ModeAnswer>("/v1/acl/mode").await?.mode == Mode::Off {
        context.output.note(
            "access control is off, so policies and roles are left out; `sudo konsulctl acl enable --watch` begins with it",
        );
        folder.left_out = folder.rights.len();
        folder.rights.clear();
    }
    Ok(folder)
}

async fn init(prefix: &str, apply: &Apply, context: &Context) -> anyhow::Result<Exit> {
    let name = prefix.trim_matches('/');
    let prefix = if name.is_empty() { String::new() } else { format!("{name}/") };
    let path = ApiPath::kv(&prefix).flag("recurse", true);
    let entries: Vec<KvEntry> = context.client.list(path).await?;
    if context.client.was_shortened() {
        bail!("the token may not read all keys below {prefix}");
    }
    let (locked, entries): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| entry.session.is_some());
    if entries.is_empty() && !locked.is_empty() {
        bail!("sessions hold all keys below {prefix} as locks, so there is nothing to write");
    }
    if entries.is_empty() {
        bail!("no key begins with {prefix}; to begin with a file, write {}/kv/{prefix}NAME", apply.folder.display());
    }
    if !locked.is_empty() {
        let count = counted(to_u64(locked.len()), "key");
        context.output.note(&format!("left out, because sessions hold them as locks: {count}"));
    }
    let keys =
        entries.into_iter().map(|entry| (entry.name().to_vec(), Value { flags: entry.flags, bytes: entry.value }));
    let keys = keys.collect();
    folder::write(&apply.folder, name, &keys)?;
    let count = to_u64(keys.len());
    let shown = format!("{} written to {}", counted(count, "key"), apply.folder.display());
    context.output.result(&serde_json::json!({ "keys": count }), || shown)
}

/// Prints what differs, and who made the difference.
async fn print(steps: &[Step], is_applied: bool, context: &Context) -> anyhow::Result<()> {
    if steps.is_empty() {
        return Ok(());
    }
    let changes = cluster::changes(steps, context).await?;
    if !context.output.is_json() {
        let lines: Vec<String> = steps.iter().map(|step| line(step, &changes, is_applied)).collect();
        return context.output.line(lines.join("\n"));
    }
    for step in steps {
        let (kind, name) = step.subject();
        let by = step.key().and_then(|key| changes.get(key)).map(|change| writer(&change.writer));
        let change = word(step);
        context.output.json_line(
            &serde_json::json!({ "kind": kind, "name": String::from_utf8_lossy(name), "change": change, "by": by,
                                 "locked": step.lock().is_some(), "text": line(step, &changes, is_applied) }),
        )?;
    }
    Ok(())
}

fn word(step: &Step) -> &'static str {
    match step {
        Step::Rights { before: None, .. } | Step::Put { before: None, .. } => "create",
        Step::Rights { .. } | Step::Put { .. } => "change",
        Step::Delete { .. } => "delete",
    }
}

/// Describes a step: `~ app/color  blue → red  (last change: anna, 2026-12-22T14:02:00.000Z)`.
fn line(step: &Step, changes: &HashMap<Vec<u8>, KeyChange>, is_applied: bool) -> String {
    let (kind, name) = step.subject();
    let mark = match word(step) {
        "create" => '+',
        "change" => '~',
        _ => '-',
    };
    let name = text::shown_name(name);
    let by = |name: &[u8]| {
        changes.get(name).map_or_else(String::new, |change| {
            let what = if change.kind == ChangeKind::Deleted { "deleted by" } else { "last change:" };
            format!("  ({what} {}, {})", writer(&change.writer), time(change.time))
        })
    };
    match step {
        Step::Rights { before, wanted, .. } => {
            let before = before.as_ref().map(|before| before.text.as_bytes());
            format!("{mark} {kind} {name}{}", indented(&difference(before, wanted.text.as_bytes())))
        }
        Step::Put { key, before, value } => {
            let now = before.as_ref().map(|before| before.value.as_slice());
            let is_short =
                |value: &[u8]| value.len() <= 60 && !value.contains(&b'\n') && std::str::from_utf8(value).is_ok();
            let shown = |value: &[u8]| shortened(&text::shown_name(value));
            let flags = before.as_ref().map_or(0, |before| before.flags);
            let flags =
                if flags == value.flags { String::new() } else { format!("  flags {flags} → {}", value.flags) };
            let by = format!("{flags}{}{}", locked(step), by(key));
            match now {
                Some(now) if now == value.bytes => format!("{mark} {name}{by}"),
                Some(now) if is_short(now) && is_short(&value.bytes) => {
                    format!("{mark} {name}  {} → {}{by}", shown(now), shown(&value.bytes))
                }
                None if is_short(&value.bytes) => format!("{mark} {name}  {}{by}", shown(&value.bytes)),
                _ => format!("{mark} {name}{by}{}", indented(&difference(now, &value.bytes))),
            }
        }
        Step::Delete { before } => {
            let note = if is_applied || before.session.is_some() { "" } else { "  (only with --prune)" };
            format!("{mark} {name}{note}{}{}", locked(step), by(before.name()))
        }
    }
}

fn locked(step: &Step) -> String {
    step.lock().map_or_else(String::new, |session| format!("  (stays: locked by the session {session})"))
}

fn indented(lines: &[String]) -> String {
    lines.iter().map(|line| format!("\n    {line}")).collect()
}

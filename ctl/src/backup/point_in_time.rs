//! Restores the state at an earlier point in time from a base archive and the log segments after it. The daemon's binary combines them, and
//! also decides whether the state at that point in time is certain.

use super::{
    archive::{
        age::{Identity, Readable},
        bundle,
        daemon::{self, Konsuld},
    },
    destination::{
        backup_index::{self, BackupIndex, Log, Wanted},
        listing::{self, Shelved},
        location::Location,
    },
    log::{Next, Position},
    predecessor::Predecessor,
    report, time_parser,
};
use crate::{
    context::Context,
    duration::now_ms,
    exit::{Exit, Stopped, unmet},
    file::Scratch,
    shell,
};
use anyhow::Context as _;
use konsul_api::{
    archive::{CompletedBackup, LOG_END_MESSAGE, ReplayResponse, SegmentInfo},
    cluster::{ClusterStatus, Member},
    number::to_u64,
    time::rfc3339,
};
use std::{cell::RefCell, fs, path::Path, time::Duration};

/// The point in time to restore.
#[derive(Debug, Clone, Default)]
pub(crate) struct Moment {
    pub(crate) to_time: Option<u64>,
    pub(crate) to_index: Option<u64>,
    pub(crate) of_cluster: Option<String>,
    pub(crate) of_epoch: Option<u32>,
}

/// The destinations to search for a point in time, and the means to read it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Source<'s> {
    pub(crate) place: &'s Location,
    pub(crate) identity: &'s Identity,
    pub(crate) konsuld: &'s Konsuld,
    /// Whether a node may be asked for log entries that the destination does not contain yet.
    pub(crate) has_node: bool,
    /// Whether the state is for another cluster than the one that it is from. That cluster may have its own archives in the destination
    /// already.
    pub(crate) is_moved: bool,
    /// The user's options that a suggested command repeats, each after a space.
    pub(crate) options: &'s str,
}

impl<'s> Source<'s> {
    /// Returns the source for states of the answering node's cluster.
    pub(crate) fn of(place: &'s Location, identity: &'s Identity, konsuld: &'s Konsuld) -> Self {
        Self { place, identity, konsuld, has_node: true, is_moved: false, options: "" }
    }
}

/// The state at that point in time as an archive. Its files are deleted when this value is dropped.
pub(crate) struct RestoredState {
    pub(crate) archive: Readable,
    pub(crate) answer: ReplayResponse,
    pub(crate) base: String,
    pub(crate) segments: usize,
    /// `None` also if the user has chosen the cluster.
    pub(crate) predecessor: Option<Predecessor>,
    _dir: tempfile::TempDir,
}

impl Moment {
    pub(crate) fn is_given(&self) -> bool {
        self.to_time.is_some() || self.to_index.is_some() || self.of_epoch.is_some()
    }

    fn wanted(&self) -> Wanted {
        match (self.to_time, self.to_index) {
            (Some(ms), _) => Wanted::Time(ms),
            (None, Some(index)) => Wanted::Index(index),
            (None, None) => Wanted::Everything,
        }
    }

    /// Builds the state at the point in time. If that state is not certain, returns an error before anything is changed.
    pub(crate) async fn make(&self, source: Source<'_>, context: &Context) -> anyhow::Result<RestoredState> {
        let wanted = self.wanted();
        if let Wanted::Time(ms) = wanted
            && ms > now_ms()
        {
            return Err(unmet(format!("{} is in the future; use a time in the past", rfc3339(ms))));
        }
        let present = if source.has_node { ClusterFacts::ask(context).await } else { None };
        // The directory does not exist on a host that was never the leader.
        let is_missing = source.place.path().is_some_and(|dir| !dir.exists());
        let all =
            if is_missing { (Vec::new(), Vec::new()) } else { listing::all(source.place, context.output).await? };
        if all.0.is_empty() {
            let saved = present.as_ref().and_then(|present| present.saved.as_ref());
            let newest = saved.map(|saved| {
                format!(". The cluster's newest reported backup was saved at {}, index {}", saved.time, saved.index)
            });
            let (newest, elsewhere) = (newest.unwrap_or_default(), elsewhere(source.place, present.as_ref()));
            return Err(unmet(format!("{} contains no archive{newest}{elsewhere}", source.place)));
        }
        let cluster = self.cluster(&all.0, present.as_ref(), source.is_moved)?;
        let is_chosen = self.of_cluster.is_some() || source.is_moved;
        let predecessor = Predecessor::of(&cluster, &all.0, source.place).filter(|_| !is_chosen);
        let mut kept = BackupIndex::of(all, &cluster, now_ms());
        if let Some(epoch) = self.of_epoch
            && !kept.keep_epoch(epoch)
        {
            return Err(unmet(format!("there is no archive of epoch {epoch}; see `konsulctl snapshot list`")));
        }
        kept.keep_one_history(wanted).map_err(|why| unmet(format!("{why}; choose one with --of-epoch")))?;
        let present = present.filter(|present| present.cluster_id == cluster);
        let search = Search { source, wanted, kept: &kept, present: present.as_ref(), context };
        let state = search.run().await?;
        let newer = present.as_ref().and_then(|present| present.saved.as_ref());
        if let Some(newer) = newer.filter(|it| wanted == Wanted::Everything && it.index > state.answer.archive.index) {
            let (place, elsewhere) = (source.place, elsewhere(source.place, present.as_ref()));
            context.output.note(&format!("Note: the newer backup of {} is not in {place}{elsewhere}", newer.time));
        }
        Ok(RestoredState { predecessor, ..state })
    }

    fn cluster(&self, archives: &[Shelved], present: Option<&ClusterFacts>, is_moved: bool) -> anyhow::Result<String> {
        let mut clusters = backup_index::clusters(archives);
        let unmet = |text: String| Err(unmet(text));
        if let Some(wanted) = &self.of_cluster {
            return match clusters.contains(&wanted.as_str()) {
                true => Ok(wanted.clone()),
                false => unmet(format!("there is no archive of cluster {wanted}, only of: {}", clusters.join(", "))),
            };
        }
        let asked = present.map(|present| present.cluster_id.as_str()).filter(|asked| clusters.contains(asked));
        if is_moved && clusters.len() > 1 {
            clusters.retain(|cluster| Some(*cluster) != asked);
        } else if let Some(asked) = asked {
            return Ok(asked.to_owned());
        }
        if let [only] = clusters.as_slice() {
            return Ok((*only).to_owned());
        }
        let newest = |cluster: &&str| archives.iter().find(|archive| archive.cluster_id == *cluster);
        let times = clusters.iter().filter_map(newest);
        let times = times.map(|archive| format!("{} (until {})", archive.cluster_id, rfc3339(archive.created_ms())));
        unmet(format!(
            "there are archives of several clusters; choose one with --of-cluster: {}",
            times.collect::<Vec<_>>().join(", ")
        ))
    }
}

/// The cluster of the node that was asked.
#[derive(Debug)]
pub(crate) struct ClusterFacts {
    pub(crate) cluster_id: String,
    /// The name of the node.
    pub(crate) node: String,
    /// The names of the other members. That of the leader says so.
    pub(crate) others: Vec<String>,
    /// The newest backup that was reported to the cluster.
    pub(crate) saved: Option<CompletedBackup>,
    /// The last log entry that the cluster has applied, or `None` if no leader confirms it.
    pub(crate) applied: Option<u64>,
}

impl ClusterFacts {
    /// Returns `None` if no node answers, or if the node is in no cluster.
    pub(crate) async fn ask(context: &Context) -> Option<Self> {
        let status = async || context.client.get::<ClusterStatus>("/v1/cluster/status").await.ok();
        let before = status().await?;
        if before.cluster_id.is_empty() {
            return None;
        }
        // Before a node answers this request, it applies everything that the leader has committed.
        let told = if before.leader.is_some() { report::told(context).await.ok() } else { None };
        let is_current = told.is_some();
        let after = status().await.filter(|after| after.node.id == before.node.id);
        let applied = after.filter(|_| is_current).map(|after| after.node.applied_index);
        let leader = before.leader.map(|leader| leader.id);
        let others = before.members.into_iter().filter(|member| member.id != before.node.id);
        let named = |member: Member| {
            if Some(member.id) == leader { format!("{} (the leader now)", member.name) } else { member.name }
        };
        Some(Self {
            others: others.map(named).collect(),
            saved: told.and_then(|told| told.on_shelf.or(told.saved)),
            applied,
            cluster_id: before.cluster_id,
            node: before.node.name,
        })
    }
}

/// The search for one point in time.
struct Search<'s> {
    source: Source<'s>,
    wanted: Wanted,
    kept: &'s BackupIndex,
    /// `None` if no node of this cluster answers.
    present: Option<&'s ClusterFacts>,
    context: &'s Context,
}

fn is_damaged(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Stopped>().is_some_and(|stopped| stopped.exit == Exit::Damaged)
}

/// If the error says that the newest archive is damaged, adds the command that restores an older one with the log after it.
pub(crate) async fn with_older_state(
    error: anyhow::Error,
    kept: &BackupIndex,
    source: Source<'_>,
    context: &Context,
) -> anyhow::Error {
    let mut bases = kept.bases(Wanted::Everything);
    let Some(newest) = bases.next().filter(|_| is_damaged(&error)) else { return error };
    let search = Search { source, wanted: Wanted::Everything, kept, present: None, context };
    for older in bases {
        if Box::pin(search.open(older)).await.is_err() {
            continue;
        }
        let log = kept.behind(older, Wanted::Index(u64::MAX));
        let last = log.segments.iter().max_by_key(|segment| segment.last);
        let index = last.map_or(older.index, |segment| segment.last);
        let time = rfc3339(last.map_or_else(|| older.created_ms(), |segment| segment.until_ms));
        let is_same_epoch = older.epoch == newest.epoch;
        let loss =
            if is_same_epoch && index >= newest.index { "" } else { ", which is older than the damaged archive" };
        let epoch = if is_same_epoch { String::new() } else { format!(" --of-epoch {}", older.epoch) };
        let moved = if source.is_moved { " --allow-cluster-change" } else { "" };
        let identity = if source.identity.is_given() { ", with your --identity" } else { "" };
        let text = format!(
            "{error:#}. An older archive and the log have the state of {time}{loss}: run `konsulctl snapshot restore {} \
             --to-index {index}{epoch}{moved}{}`{identity}",
            shell::quoted(&source.place.to_string()),
            source.options
        );
        return Stopped::because(Exit::Damaged, text);
    }
    error
}

impl Search<'_> {
    async fn run(&self) -> anyhow::Result<RestoredState> {
        let mut damage = None;
        for base in self.kept.bases(self.wanted) {
            match self.open(base).await {
                Ok(Some(archive)) => return self.replay(base, &archive).await.map_err(|error| self.refused(error)),
                // The name contains the time of another clock, and the archive turned out to be newer than the point in time.
                Ok(None) => {}
                // An older archive may lead to the same state.
                Err(error) if is_damaged(&error) && self.wanted != Wanted::Everything => {
                    self.context.output.note(&format!("{error:#}; trying an older archive"));
                    damage = Some(error);
                }
                Err(error) => return Err(with_older_state(error, self.kept, self.source, self.context).await),
            }
        }
        let nothing = || unmet("every archive is newer than that time");
        Err(self.refused(damage.unwrap_or_else(nothing)))
    }

    /// Returns the archive, unless its last entry is newer than the point in time.
    async fn open(&self, base: &Shelved) -> anyhow::Result<Option<Readable>> {
        let archive = base.place()?.fetch(self.context).await?.decrypted(self.source.identity)?;
        let facts = self.source.konsuld.inspect(&archive).map_err(|error| named(error, &base.file))?;
        let until_ms = time_parser::parse(&facts.until).unwrap_or(0);
        let is_late = matches!(self.wanted, Wanted::Time(ms) if until_ms > ms);
        Ok(if is_late { None } else { Some(archive) })
    }

    async fn replay(&self, base: &Shelved, archive: &Readable) -> anyhow::Result<RestoredState> {
        let dir = tempfile::tempdir().context("create a temporary directory")?;
        let log = self.kept.behind(base, self.wanted);
        let unread = self.fetch(&log, dir.path()).await?;
        let out = dir.path().join("then.kbs");
        let mut answer = self.replayed(archive, dir.path(), &out);
        if let Err(error) = &answer
            && is_damaged(error)
        {
            // This is reported even if the node can fill the gap, because the damaged file has to be replaced.
            self.context.output.note(&format!("{error:#}"));
        }
        // The node may still have entries that are missing or damaged in the destination.
        if let Some(last) = answer.as_ref().err().and_then(end_of_log)
            && self.wanted != Wanted::Everything
            && self.ask_node(Position { index: last, epoch: base.epoch, previous: String::new() }, dir.path()).await
        {
            answer = self.replayed(archive, dir.path(), &out);
        }
        let answer = answer?;
        let index = answer.archive.index;
        if let Some((_, why)) = unread.iter().find(|(last, _)| self.wanted == Wanted::Everything && *last > index) {
            let text = format!("the end of the log cannot be read: {why}. --to-index {index} is the state before it");
            return Err(Stopped::because(Exit::Damaged, text));
        }
        let place = self.source.place;
        let name = match self.wanted {
            Wanted::Time(ms) => format!("{place} as of {}", rfc3339(ms)),
            Wanted::Index(index) => format!("{place} as of log entry {index}"),
            Wanted::Everything => place.to_string(),
        };
        let archive = Readable::open(&out)?.called(name);
        let (base, segments) = (base.file.clone(), log.segments.len());
        Ok(RestoredState { answer, archive, base, segments, predecessor: None, _dir: dir })
    }

    /// Lets the daemon's binary decide whether the point in time is certain, and restore it.
    fn replayed(&self, archive: &Readable, dir: &Path, out: &Path) -> anyhow::Result<ReplayResponse> {
        let mut command = self.source.konsuld.archive("replay", archive)?;
        command.arg("--segments").arg(dir).arg("--out").arg(out);
        let (to_time_ms, to_index) = match self.wanted {
            Wanted::Time(ms) => (Some(ms), None),
            Wanted::Index(index) => (None, Some(index)),
            Wanted::Everything => (None, None),
        };
        let present = self.present.and_then(|present| present.applied);
        for (name, value) in [("--to-time-ms", to_time_ms), ("--to-index", to_index), ("--present", present)] {
            if let Some(value) = value {
                command.args([name, &value.to_string()]);
            }
        }
        daemon::answer(&mut command)
    }

    /// Copies the segments of the destination under their own names. Damaged ones are omitted, because the point in time may not need them.
    /// Returns the last index and the error of each of these.
    async fn fetch(&self, log: &Log<'_>, dir: &Path) -> anyhow::Result<Vec<(u64, String)>> {
        let unread = RefCell::new(Vec::new());
        let bar = self.context.output.progress(Some(to_u64(log.segments.len())));
        let names: Vec<&str> = log.segments.iter().map(|segment| segment.name.as_str()).collect();
        let keep = |number: usize, file: Readable| {
            let kept = if log.segments[number].is_bundle() {
                bundle::unpack(&file, dir, self.source.identity)
            } else {
                bundle::keep(file, names[number], dir, self.source.identity)
            };
            bar.inc(1);
            match kept {
                Err(error) if is_damaged(&error) => {
                    self.context.output.note(&format!("{error:#}"));
                    unread.borrow_mut().push((log.segments[number].last, format!("{error:#}")));
                    Ok(())
                }
                kept => kept,
            }
        };
        self.source.place.fetch_each(&names, self.context, keep).await?;
        bar.finish_and_clear();
        Ok(unread.into_inner())
    }

    /// Adds entries that the node still has after the archived log, until the point in time is certain. Returns whether the node had any.
    async fn ask_node(&self, mut at: Position, dir: &Path) -> bool {
        let Some(present) = self.present else { return false };
        let from = at.index;
        while present.applied.is_none_or(|applied| at.index < applied) {
            let added = match at.next(0, Duration::ZERO, self.context).await {
                Ok(Next::Segment(facts, file)) => replace(dir, from, &facts, &file).map(|()| facts),
                Ok(Next::Nothing | Next::Gone) => break,
                Err(error) => Err(error),
            };
            let facts = match added {
                Ok(facts) => facts,
                Err(error) => {
                    self.context.output.note(&format!("the log of {} cannot be read: {error:#}", present.node));
                    break;
                }
            };
            at = Position::behind(&facts);
            let is_enough = match self.wanted {
                Wanted::Everything => false,
                Wanted::Index(index) => at.index >= index,
                Wanted::Time(ms) => time_parser::parse(&facts.until).is_ok_and(|until_ms| until_ms > ms),
            };
            if is_enough {
                break;
            }
        }
        at.index > from
    }

    /// Adds to an error which points in time can be restored instead, and where else to look.
    fn refused(&self, error: anyhow::Error) -> anyhow::Error {
        let refusal = error.downcast_ref::<Stopped>();
        let Some(Stopped { exit: exit @ (Exit::Precondition | Exit::Damaged), text }) = refusal else { return error };
        let wanted = match self.wanted {
            Wanted::Everything => return error,
            Wanted::Index(index) => format!("after log entry {index}"),
            Wanted::Time(ms) => format!("of {}", rfc3339(ms)),
        };
        let mut said = format!("the state {wanted} is not available: {text}");
        if let Some(next) = self.kept.next(self.wanted) {
            let created = rfc3339(next.created_ms());
            said.push_str(&format!(". The next archive was created at {created} (--to-index {})", next.index));
        }
        said.push_str(&elsewhere(self.source.place, self.present));
        Stopped::because(*exit, said)
    }
}

/// Names the other destinations that may contain the point in time.
fn elsewhere(place: &Location, present: Option<&ClusterFacts>) -> String {
    let others = present.map(|present| present.others.join(", ")).unwrap_or_default();
    match (place.is_shared(), others.is_empty()) {
        (true, _) => String::new(),
        (false, false) => {
            format!(". Each host has the log of the time in which it led: try this on {others}, or use your bucket")
        }
        (false, true) => ". If another host led at that time, try this there, or use your bucket".to_owned(),
    }
}

/// Returns the last entry of a log that ends before the point in time.
fn end_of_log(error: &anyhow::Error) -> Option<u64> {
    let Stopped { text, .. } = error.downcast_ref::<Stopped>()?;
    let (_, rest) = text.split_once(LOG_END_MESSAGE)?;
    rest.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
}

/// Adds a segment of the node, and removes the unusable segments that end after `from`.
fn replace(dir: &Path, from: u64, facts: &SegmentInfo, file: &Scratch) -> anyhow::Result<()> {
    const NODE: &str = "node-";
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let last = name.split('-').nth(1).and_then(|last| last.parse::<u64>().ok());
        if !name.starts_with(NODE) && last.is_some_and(|last| last > from) {
            fs::remove_file(&path)?;
        }
    }
    let to = dir.join(format!("{NODE}{:020}-{:020}.kls", facts.first, facts.last));
    fs::copy(file.path(), to).map(drop).context("write a log segment")
}

/// Adds the name of the archive to the error, because the daemon's binary may have read a temporary file.
fn named(error: anyhow::Error, file: &str) -> anyhow::Error {
    match error.downcast::<Stopped>() {
        Ok(Stopped { exit, text }) => {
            let text =
                text.split_once(": ").filter(|(path, _)| path.starts_with('/')).map_or(text.as_str(), |(_, why)| why);
            Stopped::because(exit, format!("{file}: {text}"))
        }
        Err(error) => error,
    }
}

impl RestoredState {
    pub(crate) fn in_words(&self) -> String {
        let ReplayResponse { archive, time, beyond } = &self.answer;
        // The end of the archived log does not show that the cluster had no later entries.
        let omitted = if *beyond == 0 { String::new() } else { format!(" {beyond} later log entries are omitted.") };
        format!(
            "The state of {time}, index {}, from {} and {} log segments.{omitted}",
            archive.index, self.base, self.segments
        )
    }

    /// Returns the keys with this prefix, in the format of `konsulctl kv export`.
    pub(crate) fn keys(&self, prefix: &str, konsuld: &Konsuld) -> anyhow::Result<Vec<serde_json::Value>> {
        daemon::answer(konsuld.archive("keys", &self.archive)?.arg(prefix))
    }
}

//! Restores the state at an earlier point in time from a base archive and the log segments after it. The daemon's binary combines them, and
//! also decides whether the state at that point in time is certain.

pub(crate) use super::live_cluster::LiveClusterInfo;

use super::{
    archive::{
        age::{ArchiveFile, DecryptionKey},
        bundle,
        daemon::{self, KonsuldRunner},
    },
    destination::{
        cluster_backups::{self, ClusterBackups, RestoreTarget, SegmentChain},
        listing::{self, StoredArchive, StoredSegment},
        location::BackupLocation,
    },
    log::{FetchOutcome, LogCursor},
    predecessor::PredecessorCluster,
    recognition,
    time_parser::{self, GivenTime},
};
use crate::{
    context::Context,
    exit::{Exit, ExitError, precondition_error},
    file::{ScratchDir, ScratchFile, scratch_dir},
    format::{duration::now_ms, shell},
    output::count_with_noun,
};
use anyhow::Context as _;
use konsul_api::{
    archive::{LOG_END_MESSAGE_PREFIX, ReplayResponse, SegmentInfo},
    number::to_u64,
    time::rfc3339,
};
use std::{collections::HashSet, fs, path::Path, time::Duration};

/// Holds the log after the point in time, which shows the tokens that were revoked since.
const LATER_SEGMENTS_DIR: &str = "later";

/// The point in time to restore.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PointInTime {
    pub(crate) to_time: Option<GivenTime>,
    pub(crate) to_index: Option<u64>,
    pub(crate) cluster_id: Option<String>,
    pub(crate) epoch: Option<u32>,
}

/// The destinations to search for a point in time, and the means to read it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RestoreSource<'s> {
    pub(crate) destination: &'s BackupLocation,
    pub(crate) decryption_key: &'s DecryptionKey,
    pub(crate) konsuld: &'s KonsuldRunner,
    /// Whether a node may be asked for log entries that the destination does not contain yet.
    pub(crate) may_query_node: bool,
    /// Whether the state is for another cluster than the one that it is from. That cluster may have its own archives in the destination
    /// already.
    pub(crate) is_cross_cluster: bool,
    /// Whether tokens that the log revokes after the point in time are left out.
    pub(crate) keeps_revocations: bool,
    /// The user's options that a suggested command repeats, each after a space.
    pub(crate) options_for_hints: &'s str,
}

impl<'s> RestoreSource<'s> {
    /// Returns the source for states of the answering node's cluster.
    pub(crate) fn for_own_cluster(
        destination: &'s BackupLocation,
        decryption_key: &'s DecryptionKey,
        konsuld: &'s KonsuldRunner,
    ) -> Self {
        Self {
            destination,
            decryption_key,
            konsuld,
            may_query_node: true,
            is_cross_cluster: false,
            keeps_revocations: false,
            options_for_hints: "",
        }
    }
}

/// The state at that point in time as an archive.
pub(crate) struct RestoredState {
    pub(crate) archive: ArchiveFile,
    pub(crate) replay: ReplayResponse,
    pub(crate) base_archive: String,
    pub(crate) segment_count: usize,
    /// `None` also if the user has chosen the cluster.
    pub(crate) predecessor: Option<PredecessorCluster>,
    /// The options that choose exactly this state again, in addition to the cluster and the epoch that the user has named.
    pub(crate) selection: Vec<String>,
}

impl PointInTime {
    pub(crate) fn is_given(&self) -> bool {
        self.to_time.is_some() || self.to_index.is_some() || self.epoch.is_some()
    }

    fn target(&self) -> RestoreTarget {
        match (self.to_time, self.to_index) {
            (Some(time), _) => RestoreTarget::Time(time.ms),
            (None, Some(index)) => RestoreTarget::Index(index),
            (None, None) => RestoreTarget::Latest,
        }
    }

    /// Builds the state at the point in time. If that state is not certain, returns an error before anything is changed.
    pub(crate) async fn build_state(
        &self,
        source: RestoreSource<'_>,
        context: &Context,
    ) -> anyhow::Result<RestoredState> {
        let target = self.target();
        if let Some(text) = self.to_time.and_then(GivenTime::describe_if_local) {
            context.output.note(&text);
        }
        if let RestoreTarget::Time(ms) = target
            && ms > now_ms()
        {
            return Err(precondition_error(format!("{} is in the future; use a time in the past", rfc3339(ms))));
        }

        // Narrow the files of the destination to one cluster, and to one of its histories.
        let live_cluster = if source.may_query_node { LiveClusterInfo::fetch(context).await } else { None };
        let (archives, segments) = list_restorable_files(source.destination, live_cluster.as_ref(), context).await?;
        let cluster = Box::pin(self.choose_cluster_id(&archives, live_cluster.as_ref(), source, context)).await?;
        let is_chosen_by_user = self.cluster_id.is_some() || source.is_cross_cluster;
        let predecessor =
            if is_chosen_by_user { None } else { PredecessorCluster::find(&cluster, &archives, source.destination) };
        let has_other_clusters = cluster_backups::cluster_ids(&archives).len() > 1;
        let mut backups = ClusterBackups::for_cluster((archives, segments), &cluster, now_ms());
        let has_other_epochs = backups.has_several_epochs();
        // From here on, the running cluster matters only if the backups are its own.
        let live_cluster = live_cluster.filter(|live| live.cluster_id == cluster);
        self.retain_one_history(&mut backups, live_cluster.as_ref())?;
        if live_cluster.is_some() {
            recognition::warn_unless_recognized(source.destination, context).await;
        }

        let search =
            PointInTimeSearch { source, target, backups: &backups, live_cluster: live_cluster.as_ref(), context };
        let mut state = search.run().await?;

        // Add the options with which another command selects the same state.
        if has_other_clusters && self.cluster_id.is_none() {
            state.selection.extend(["--of-cluster".to_owned(), cluster]);
        }
        if has_other_epochs && self.epoch.is_none() {
            state.selection.extend(["--of-epoch".to_owned(), state.replay.archive.epoch.to_string()]);
        }
        if target == RestoreTarget::Latest {
            note_newer_backup(&state, source.destination, live_cluster.as_ref(), context);
        }
        Ok(RestoredState { predecessor, ..state })
    }

    /// Keeps the files of the epoch that the user has named, or else of the history of the running cluster.
    fn retain_one_history(
        &self,
        backups: &mut ClusterBackups,
        present: Option<&LiveClusterInfo>,
    ) -> anyhow::Result<()> {
        if let Some(epoch) = self.epoch {
            if !backups.retain_epoch(epoch) {
                return Err(precondition_error(format!(
                    "there is no archive of epoch {epoch}; see `konsulctl snapshot list`"
                )));
            }
        } else if let Some(running_epoch) = present.and_then(|present| present.epoch)
            && !backups.retain_history_of(running_epoch)
        {
            let text = format!(
                "all archives are of later epochs than this cluster's, {running_epoch}; choose one with --of-epoch"
            );
            return Err(precondition_error(text));
        }
        backups
            .retain_history_for(self.target())
            .map_err(|histories| precondition_error(format!("{histories}; choose one with --of-epoch")))
    }

    /// Returns the cluster to restore: the one that the user has named, or else the running one, or else the only one. A restore across
    /// clusters prefers any other cluster to the running one. If several remain, the error lists them.
    async fn choose_cluster_id(
        &self,
        archives: &[StoredArchive],
        present: Option<&LiveClusterInfo>,
        source: RestoreSource<'_>,
        context: &Context,
    ) -> anyhow::Result<String> {
        let mut clusters = cluster_backups::cluster_ids(archives);
        if let Some(wanted) = &self.cluster_id {
            if clusters.contains(&wanted.as_str()) {
                return Ok(wanted.clone());
            }
            return Err(precondition_error(format!(
                "there is no archive of cluster {wanted}, only of: {}",
                clusters.join(", ")
            )));
        }
        let running = present.map(|present| present.cluster_id.as_str());
        if source.is_cross_cluster && clusters.len() > 1 {
            clusters.retain(|cluster| Some(*cluster) != running);
        } else if let Some(running) = running
            && clusters.contains(&running)
        {
            return Ok(running.to_owned());
        }
        if let [only] = clusters.as_slice() {
            return Ok((*only).to_owned());
        }
        let newest = |cluster: &&str| archives.iter().find(|archive| archive.cluster_id == *cluster);
        let mut choices = Vec::new();
        for archive in clusters.iter().filter_map(newest) {
            let content = describe_content(archive, source, context).await;
            let content = content.unwrap_or_else(|error| format!("members unknown: {error:#}"));
            choices.push(format!("  {} (until {}), {content}", archive.cluster_id, rfc3339(archive.created_ms())));
        }
        Err(precondition_error(format!(
            "there are archives of several clusters; choose one with --of-cluster:\n{}",
            choices.join("\n")
        )))
    }
}

/// Lists the destination. Fails if it contains no archive.
async fn list_restorable_files(
    destination: &BackupLocation,
    present: Option<&LiveClusterInfo>,
    context: &Context,
) -> anyhow::Result<(Vec<StoredArchive>, Vec<StoredSegment>)> {
    // The directory does not exist on a host that was never the leader.
    let is_missing = destination.path().is_some_and(|dir| !dir.exists());
    if !is_missing {
        let (archives, segments) = listing::archives_and_segments(destination, context.output).await?;
        if !archives.is_empty() {
            return Ok((archives, segments));
        }
    }
    let newest = match present.and_then(|present| present.last_backup.as_ref()) {
        Some(saved) => {
            format!(". The cluster's newest reported backup was saved at {}, index {}", saved.time, saved.index)
        }
        None => String::new(),
    };
    let elsewhere = other_destinations_hint(destination, present);
    Err(precondition_error(format!("{destination} contains no archive{newest}{elsewhere}")))
}

/// Says if the cluster has a newer backup than the newest state of this destination.
fn note_newer_backup(
    state: &RestoredState,
    destination: &BackupLocation,
    present: Option<&LiveClusterInfo>,
    context: &Context,
) {
    let newest = present.and_then(|present| present.last_backup.as_ref());
    if let Some(newer) = newest.filter(|backup| backup.index > state.replay.archive.index) {
        let elsewhere = other_destinations_hint(destination, present);
        context.output.note(&format!("Note: the newer backup of {} is not in {destination}{elsewhere}", newer.time));
    }
}

/// Returns the facts by which an operator recognizes the cluster of an archive.
async fn describe_content(
    archive: &StoredArchive,
    source: RestoreSource<'_>,
    context: &Context,
) -> anyhow::Result<String> {
    let file = archive.location()?.fetch(context).await?.decrypted(source.decryption_key)?;
    let facts = source.konsuld.inspect(&file)?;
    let members: Vec<&str> = facts.members.iter().map(|member| member.name.as_str()).collect();
    Ok(format!("{} on {} in its newest archive", count_with_noun(facts.keys, "key"), members.join(", ")))
}

/// The search for one point in time.
struct PointInTimeSearch<'s> {
    source: RestoreSource<'s>,
    target: RestoreTarget,
    backups: &'s ClusterBackups,
    /// `None` if no node of this cluster answers.
    live_cluster: Option<&'s LiveClusterInfo>,
    context: &'s Context,
}

fn is_damaged(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ExitError>().is_some_and(|stopped| stopped.exit == Exit::DamagedArchive)
}

/// If the error says that the newest archive is damaged, adds the command that restores an older one with the log after it.
async fn suggest_older_archive(
    error: anyhow::Error,
    backups: &ClusterBackups,
    source: RestoreSource<'_>,
    context: &Context,
) -> anyhow::Error {
    if !is_damaged(&error) {
        return error;
    }
    let mut bases = backups.base_archives(RestoreTarget::Latest);
    let Some(newest) = bases.next() else { return error };
    let search = PointInTimeSearch { source, target: RestoreTarget::Latest, backups, live_cluster: None, context };
    for older in bases {
        if Box::pin(search.open_unless_too_new(older)).await.is_err() {
            continue;
        }
        let until_first_gap = RestoreTarget::Index(u64::MAX);
        let log = backups.log_after(older, until_first_gap);
        let (index, time_ms) = match log.segments.iter().max_by_key(|segment| segment.last) {
            Some(last_segment) => (last_segment.last, last_segment.until_ms),
            None => (older.index, older.created_ms()),
        };
        let time = rfc3339(time_ms);
        let is_same_epoch = older.epoch == newest.epoch;
        let loss =
            if is_same_epoch && index >= newest.index { "" } else { ", which is older than the damaged archive" };
        let epoch = if is_same_epoch { String::new() } else { format!(" --of-epoch {}", older.epoch) };
        let moved = if source.is_cross_cluster { " --allow-cluster-change" } else { "" };
        let identity = if source.decryption_key.is_given() { ", with your --identity" } else { "" };
        let text = format!(
            "{error:#}. An older archive and the log have the state of {time}{loss}: run `konsulctl snapshot restore {} \
             --at-index {index}{epoch}{moved}{}`{identity}",
            shell::quoted(&source.destination.to_string()),
            source.options_for_hints
        );
        return ExitError::with_code(Exit::DamagedArchive, text);
    }
    error
}

impl PointInTimeSearch<'_> {
    /// Replays the log on top of the first base archive that is usable for the target.
    async fn run(&self) -> anyhow::Result<RestoredState> {
        let mut damage = None;
        for base in self.backups.base_archives(self.target) {
            match self.open_unless_too_new(base).await {
                Ok(Some(archive)) => {
                    return self.replay(base, &archive).await.map_err(|error| self.suggest_alternatives(error));
                }
                // The name contains the time of another clock, and the archive turned out to be newer than the point in time.
                Ok(None) => {}
                // An older archive may lead to the same state.
                Err(error) if is_damaged(&error) && self.target != RestoreTarget::Latest => {
                    self.context.output.note(&format!("{error:#}; trying an older archive"));
                    damage = Some(error);
                }
                Err(error) => return Err(suggest_older_archive(error, self.backups, self.source, self.context).await),
            }
        }
        let error = damage.unwrap_or_else(|| precondition_error("every archive is newer than that time"));
        Err(self.suggest_alternatives(error))
    }

    /// Returns the archive, unless its last entry is newer than the point in time.
    async fn open_unless_too_new(&self, base: &StoredArchive) -> anyhow::Result<Option<ArchiveFile>> {
        let archive = base.location()?.fetch(self.context).await?.decrypted(self.source.decryption_key)?;
        let facts = self.source.konsuld.inspect(&archive).map_err(|error| with_file_name(error, &base.file))?;
        let until_ms = time_parser::parse(&facts.until).unwrap_or(0);
        let is_late = matches!(self.target, RestoreTarget::Time(ms) if until_ms > ms);
        Ok(if is_late { None } else { Some(archive) })
    }

    /// Replays the archived log on top of `archive`, the opened file of `base_archive`. If that log ends before the target, the replay is
    /// repeated with the entries that the node still has.
    async fn replay(&self, base_archive: &StoredArchive, archive: &ArchiveFile) -> anyhow::Result<RestoredState> {
        let dir = ScratchDir::create_in(scratch_dir())?;
        let log = self.backups.log_after(base_archive, self.target);
        let damaged_segments = self.fetch_segments(&log, dir.path()).await?;
        if self.source.keeps_revocations && self.target != RestoreTarget::Latest {
            let mut later = self.backups.log_after(base_archive, RestoreTarget::Latest);
            let fetched: HashSet<&str> = log.segments.iter().map(|segment| segment.name.as_str()).collect();
            later.segments.retain(|segment| !fetched.contains(segment.name.as_str()));
            let later_dir = dir.path().join(LATER_SEGMENTS_DIR);
            fs::create_dir(&later_dir).with_context(|| format!("create {}", later_dir.display()))?;
            Box::pin(self.fetch_segments(&later, &later_dir)).await?;
        }
        let out = dir.path().join("then.kbs");
        let mut reply = self.run_konsuld_replay(archive, dir.path(), &out);
        if let Err(error) = &reply
            && is_damaged(error)
        {
            // This is reported even if the node can fill the gap, because the damaged file has to be replaced.
            self.context.output.note(&format!("{error:#}"));
        }
        // The node may still have entries that are missing or damaged in the destination.
        if self.target != RestoreTarget::Latest
            && let Err(error) = &reply
            && let Some(index) = log_end_from_error(error)
        {
            let log_end = LogCursor { index, epoch: base_archive.epoch, previous_segment_id: String::new() };
            if self.fetch_from_node(log_end, dir.path()).await {
                reply = self.run_konsuld_replay(archive, dir.path(), &out);
            }
        }
        let reply = reply?;
        let index = reply.archive.index;
        if self.target == RestoreTarget::Latest
            && let Some((_, damage)) = damaged_segments.iter().find(|(last_index, _)| *last_index > index)
        {
            let text =
                format!("the end of the log cannot be read: {damage}. --at-index {index} is the state before it");
            return Err(ExitError::with_code(Exit::DamagedArchive, text));
        }
        let destination = self.source.destination;
        let name = match self.target {
            RestoreTarget::Time(ms) => format!("{destination} as of {}", rfc3339(ms)),
            RestoreTarget::Index(index) => format!("{destination} as of log entry {index}"),
            RestoreTarget::Latest => destination.to_string(),
        };
        // Only the open file outlives the directory, which is deleted on return, so that Ctrl-C at the prompt leaves no decrypted data.
        let file = fs::File::open(&out).with_context(|| format!("open {}", out.display()))?;
        let archive = ArchiveFile::from_scratch_file(name, ScratchFile::from_file(file));
        let base_archive = base_archive.file.clone();
        let segment_count = log.segments.len();
        let selection = vec!["--at-index".to_owned(), index.to_string()];
        Ok(RestoredState { replay: reply, archive, base_archive, segment_count, predecessor: None, selection })
    }

    /// Lets the daemon's binary decide whether the point in time is certain, and restore it.
    fn run_konsuld_replay(&self, archive: &ArchiveFile, dir: &Path, out: &Path) -> anyhow::Result<ReplayResponse> {
        let mut command = self.source.konsuld.archive_command("replay", archive)?;
        command.arg("--segments").arg(dir).arg("--out").arg(out);
        if dir.join(LATER_SEGMENTS_DIR).exists() {
            command.arg("--later-segments").arg(dir.join(LATER_SEGMENTS_DIR));
        }
        match self.target {
            RestoreTarget::Time(ms) => {
                command.arg("--to-time-ms").arg(ms.to_string());
            }
            RestoreTarget::Index(index) => {
                command.arg("--to-index").arg(index.to_string());
            }
            RestoreTarget::Latest => {}
        }
        if let Some(applied_index) = self.live_cluster.and_then(|present| present.applied_index) {
            command.arg("--present").arg(applied_index.to_string());
        }
        daemon::run_json(&mut command)
    }

    /// Copies the segments of the log into `dir`, under their own names. Damaged ones are omitted, because the point in time may not need
    /// them. Returns the last index and the error of each damaged segment.
    async fn fetch_segments(&self, log: &SegmentChain<'_>, dir: &Path) -> anyhow::Result<Vec<(u64, String)>> {
        let mut damaged_segments = Vec::new();
        let bar = self.context.output.progress_bar(Some(to_u64(log.segments.len())));
        let names: Vec<&str> = log.segments.iter().map(|segment| segment.name.as_str()).collect();
        let unpack = |number: usize, file: ArchiveFile| {
            let segment = log.segments[number];
            let outcome = self.unpack_unless_damaged(segment, file, dir);
            bar.inc(1);
            if let Some(damage) = outcome? {
                self.context.output.note(&damage);
                damaged_segments.push((segment.last, damage));
            }
            Ok(())
        };
        self.source.destination.fetch_each(&names, self.context, unpack).await?;
        bar.finish_and_clear();
        Ok(damaged_segments)
    }

    /// Puts a segment, or all segments of a bundle, into the directory. Returns the damage that prevents it, if any.
    fn unpack_unless_damaged(
        &self,
        segment: &StoredSegment,
        file: ArchiveFile,
        dir: &Path,
    ) -> anyhow::Result<Option<String>> {
        let unpacked = if segment.is_bundle() {
            bundle::unpack(&file, dir, self.source.decryption_key)
        } else {
            bundle::extract_segment(file, &segment.name, dir, self.source.decryption_key)
        };
        match unpacked {
            Ok(()) => Ok(None),
            Err(error) if is_damaged(&error) => Ok(Some(format!("{error:#}"))),
            Err(error) => Err(error),
        }
    }

    /// Adds entries that the node still has after the archived log, until the point in time is certain. Returns whether the node had any.
    async fn fetch_from_node(&self, mut at: LogCursor, dir: &Path) -> bool {
        let Some(present) = self.live_cluster else { return false };
        let from = at.index;
        while present.applied_index.is_none_or(|applied| at.index < applied) {
            let added = match at.fetch_next(0, Duration::ZERO, self.context).await {
                Ok(FetchOutcome::Segment(facts, file)) => replace_segments(dir, from, &facts, &file).map(|()| facts),
                Ok(FetchOutcome::UpToDate | FetchOutcome::EntriesGone) => break,
                Err(error) => Err(error),
            };
            let facts = match added {
                Ok(facts) => facts,
                Err(error) => {
                    self.context.output.note(&format!("the log of {} cannot be read: {error:#}", present.node_name));
                    break;
                }
            };
            at = LogCursor::after(&facts);
            let is_enough = match self.target {
                RestoreTarget::Latest => false,
                RestoreTarget::Index(index) => at.index >= index,
                RestoreTarget::Time(ms) => time_parser::parse(&facts.until).is_ok_and(|until_ms| until_ms > ms),
            };
            if is_enough {
                break;
            }
        }
        at.index > from
    }

    /// Adds to an error which points in time can be restored instead, and where else to look.
    fn suggest_alternatives(&self, error: anyhow::Error) -> anyhow::Error {
        let refusal = error.downcast_ref::<ExitError>();
        let Some(ExitError { exit: exit @ (Exit::UnmetPrecondition | Exit::DamagedArchive), text }) = refusal else {
            return error;
        };
        let wanted = match self.target {
            RestoreTarget::Latest => return error,
            RestoreTarget::Index(index) => format!("after log entry {index}"),
            RestoreTarget::Time(ms) => format!("of {}", rfc3339(ms)),
        };
        let mut message = format!("the state {wanted} is not available: {text}");
        if let Some(next) = self.backups.first_archive_after(self.target) {
            let created = rfc3339(next.created_ms());
            message.push_str(&format!(". The next archive was created at {created} (--at-index {})", next.index));
        }
        message.push_str(&other_destinations_hint(self.source.destination, self.live_cluster));
        ExitError::with_code(*exit, message)
    }
}

/// Names the other destinations that may contain the point in time.
fn other_destinations_hint(destination: &BackupLocation, present: Option<&LiveClusterInfo>) -> String {
    if destination.is_shared_by_nodes() {
        return String::new();
    }
    let others = present.map(|present| present.other_members.join(", ")).unwrap_or_default();
    if others.is_empty() {
        return ". If another server has backups of that time, try this there, or use your bucket".to_owned();
    }
    format!(". A server has backups only of the times in which it was running: try this on {others}")
}

/// Returns the last entry of a log that ends before the point in time.
fn log_end_from_error(error: &anyhow::Error) -> Option<u64> {
    let ExitError { text, .. } = error.downcast_ref::<ExitError>()?;
    let (_, rest) = text.split_once(LOG_END_MESSAGE_PREFIX)?;
    rest.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
}

/// Adds a segment of the node, and removes the unusable segments that end after `from`.
fn replace_segments(dir: &Path, from: u64, facts: &SegmentInfo, file: &ScratchFile) -> anyhow::Result<()> {
    const NODE_SEGMENT_PREFIX: &str = "node-";
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let is_from_destination = !name.starts_with(NODE_SEGMENT_PREFIX);
        // The name of a segment from the destination begins with FIRST-LAST.
        let last_index = name.split('-').nth(1).and_then(|last| last.parse::<u64>().ok());
        if is_from_destination && last_index.is_some_and(|last| last > from) {
            fs::remove_file(&path)?;
        }
    }
    let to = dir.join(format!("{NODE_SEGMENT_PREFIX}{:020}-{:020}.kls", facts.first, facts.last));
    fs::copy(file.path(), to).map(drop).context("write a log segment")
}

/// Begins the error with the name of the archive. That replaces a leading path, because the daemon's binary may have read a temporary file.
fn with_file_name(error: anyhow::Error, file: &str) -> anyhow::Error {
    match error.downcast::<ExitError>() {
        Ok(ExitError { exit, text }) => {
            let reason = match text.split_once(": ") {
                Some((path, reason)) if path.starts_with('/') => reason,
                Some(_) | None => &text,
            };
            ExitError::with_code(exit, format!("{file}: {reason}"))
        }
        Err(error) => error,
    }
}

impl RestoredState {
    pub(crate) fn describe(&self) -> String {
        let ReplayResponse { archive, time, beyond } = &self.replay;
        // The end of the archived log does not show that the cluster had no later entries.
        let omitted = if *beyond == 0 { String::new() } else { format!(" {beyond} later log entries are omitted.") };
        format!(
            "The state of {time}, index {}, from {} and {} log segments.{omitted}",
            archive.index, self.base_archive, self.segment_count
        )
    }
}

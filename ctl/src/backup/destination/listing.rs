//! A backup destination contains archives in a directory or a bucket: `<cluster>/e<epoch>/base/<index>-<time>-<id>.kbs[.age]`. Beside them
//! is the log: `log/<first>-<last>-<time>-<id>.kls[.age]`, with older segments combined in files `….kls.tgz`. The names are sufficient to
//! list and to prune. The id is followed by an [`IntegrityStamp`].
//!
//! The stamp holds the size and checksum, so the weekly verification requires no decryption key.

use super::{history::History, location::BackupLocation};
use crate::{
    backup::archive::{age, stamp::IntegrityStamp},
    exit::precondition_error,
    output::Output,
};
use anyhow::Context as _;
use chrono::{NaiveDate, NaiveDateTime};
use konsul_api::{
    archive::{ArchiveInfo, SegmentInfo},
    epoch::recovery_count,
};
use nix::unistd::geteuid;
use serde::Serialize;
use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fs::{self, DirBuilder},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, lchown},
    path::{Path, PathBuf},
};

const ARCHIVE_SUFFIX: &str = ".kbs";
const SEGMENT_SUFFIX: &str = ".kls";
/// Follows the id in the name of the archive that a restore saves first.
const ROLLBACK_MARKER: &str = "-before-rollback";
/// Follows the id in the name of a segment that continues another one. So a lost file differs from a time in which no log was archived.
const CONTINUATION_MARKER: &str = "-next";
/// The mode of new directories: archives contain all keys.
const DIRECTORY_MODE: u32 = 0o700;
/// Suffix of a file with many segments. Programs that do not support bundles ignore it.
const BUNDLE_SUFFIX: &str = ".kls.tgz";

/// A log segment in the destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct StoredSegment {
    file: String,
    /// The path below the destination.
    #[serde(skip)]
    pub(crate) name: String,
    pub(crate) cluster_id: String,
    pub(crate) epoch: u32,
    pub(crate) first: u64,
    pub(crate) last: u64,
    /// The time when the last command in the segment was accepted.
    #[serde(skip)]
    pub(crate) until_ms: u64,
    pub(crate) id: String,
    pub(crate) bytes: u64,
}

impl StoredSegment {
    /// Returns whether the file contains many segments.
    pub(crate) fn is_bundle(&self) -> bool {
        self.name.ends_with(BUNDLE_SUFFIX)
    }

    /// Returns the name of a bundle of all segments from this one to `last`.
    pub(crate) fn bundle_name(&self, last: &StoredSegment) -> Option<String> {
        let (dir, file) = self.name.rsplit_once('/')?;
        let (first, _) = file.split_once('-')?;
        let (_, last_file) = last.name.rsplit_once('/')?;
        let time = last_file.split('-').nth(2)?;
        let continues = if self.has_predecessor() { CONTINUATION_MARKER } else { "" };
        Some(format!("{dir}/{first}-{:020}-{time}-{}{continues}{BUNDLE_SUFFIX}", last.last, last.id))
    }

    /// Returns whether the destination had the preceding segment when this one was written.
    pub(crate) fn has_predecessor(&self) -> bool {
        // An earlier version gives a bundle the whole end of its last segment's name.
        let is_bundle_of_earlier_version = self.is_bundle() && IntegrityStamp::from_file_name(&self.name).is_some();
        self.name.contains(CONTINUATION_MARKER) && !is_bundle_of_earlier_version
    }
}

/// Returns the path of a segment below its destination.
pub(crate) fn segment_name(facts: &SegmentInfo, encrypted: bool) -> anyhow::Result<String> {
    let SegmentInfo { id, cluster_id, epoch, first, last, until, .. } = facts;
    let time = compact_time(until);
    let encrypted = if encrypted { age::ENCRYPTED_SUFFIX } else { "" };
    check_path_parts(&[("cluster id", cluster_id), ("time", &time), ("id", id)])?;
    Ok(format!("{cluster_id}/e{epoch}/log/{first:020}-{last:020}-{time}Z-{id}{SEGMENT_SUFFIX}{encrypted}"))
}

/// Converts a time from RFC 3339 to `20261129T204644`.
fn compact_time(time: &str) -> String {
    time.split('.').next().unwrap_or_default().trim_end_matches('Z').replace(['-', ':'], "")
}

/// Checks values that come from the server and become parts of a path.
fn check_path_parts(parts: &[(&str, &str)]) -> anyhow::Result<()> {
    for (what, part) in parts {
        let is_plain = part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        anyhow::ensure!(
            is_plain && !part.is_empty(),
            "the server announced an archive whose {what} is {part:?}; nothing was saved"
        );
    }
    Ok(())
}

/// Parses `20261129T204644Z`.
fn parse_time_ms(time: &str) -> Option<u64> {
    let time = NaiveDateTime::parse_from_str(time, "%Y%m%dT%H%M%SZ").ok()?;
    u64::try_from(time.and_utc().timestamp_millis()).ok()
}

/// An archive in the destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct StoredArchive {
    pub(crate) file: String,
    /// The path below the destination.
    #[serde(skip)]
    pub(crate) name: String,
    pub(crate) cluster_id: String,
    pub(crate) epoch: u32,
    pub(crate) index: u64,
    /// The time in the form `20261129T204644Z`.
    pub(crate) created: String,
    /// The first digits of the archive's id.
    id: String,
    pub(crate) bytes: u64,
    #[serde(skip)]
    pub(crate) day: NaiveDate,
}

/// Returns the path of an archive below its destination.
pub(crate) fn name(facts: &ArchiveInfo, encrypted: bool) -> anyhow::Result<String> {
    let time = compact_time(&facts.created);
    let id = facts.id.get(..8).context("the archive has no id")?;
    let cluster = &facts.cluster_id;
    let epoch = facts.epoch;
    let index = facts.index;
    let encrypted = if encrypted { age::ENCRYPTED_SUFFIX } else { "" };
    check_path_parts(&[("cluster id", cluster), ("time", &time), ("id", id)])?;
    Ok(format!("{cluster}/e{epoch}/base/{index:020}-{time}Z-{id}{ARCHIVE_SUFFIX}{encrypted}"))
}

/// Returns whether a restore has saved the archive with this path or address before it replaced the state.
pub(crate) fn is_before_rollback(file: &str) -> bool {
    file.rsplit('/').next().is_some_and(|name| name.contains(ROLLBACK_MARKER))
}

/// Marks this name as that of an archive which a restore saves first.
pub(crate) fn mark_before_rollback(name: &str) -> String {
    name.replacen(ARCHIVE_SUFFIX, &format!("{ROLLBACK_MARKER}{ARCHIVE_SUFFIX}"), 1)
}

/// Marks this name as that of a segment which continues another one.
pub(crate) fn name_with_continuation_marker(name: &str) -> String {
    name.replacen(SEGMENT_SUFFIX, &format!("{CONTINUATION_MARKER}{SEGMENT_SUFFIX}"), 1)
}

/// Adds the stamp to the name of an archive or a segment.
pub(crate) fn name_with_stamp(name: &str, stamp: &IntegrityStamp) -> String {
    let stamp_position = name.find(ROLLBACK_MARKER).or_else(|| name.find('.')).unwrap_or(name.len());
    let (start, end) = name.split_at(stamp_position);
    format!("{start}-{stamp}{end}")
}

/// Returns whether systemd deletes this directory when the service ends. `mounts` is the text of `/proc/self/mountinfo`.
fn is_private_tmp(dir: &Path, mounts: &str) -> bool {
    let innermost_mount = mounts
        .lines()
        .filter_map(mount_root_and_target)
        .filter(|(_, target)| dir.starts_with(target))
        .max_by_key(|(_, target)| target.len());
    let Some((root, _)) = innermost_mount else { return false };
    root.split_once("/systemd-private-").is_some_and(|(_, unit)| unit.contains("-konsul-"))
}

fn mount_root_and_target(mountinfo_line: &str) -> Option<(&str, &str)> {
    let mut fields = mountinfo_line.split(' ').skip(3);
    Some((fields.next()?, fields.next()?))
}

/// Returns the path for an archive with this name, and creates its directory. Other users get no access to it, whatever the umask is.
pub(crate) fn prepare_path(dir: &Path, name: &str) -> anyhow::Result<PathBuf> {
    if fs::read_to_string("/proc/self/mountinfo").is_ok_and(|mounts| is_private_tmp(dir, &mounts)) {
        return Err(precondition_error(format!(
            "{} is deleted when this service ends; name another directory in the setting backup.to",
            dir.display()
        )));
    }
    let file = dir.join(name);
    let parent = file.parent().unwrap_or(dir);
    DirBuilder::new()
        .recursive(true)
        .mode(DIRECTORY_MODE)
        .create(dir)
        .with_context(|| format!("make {}", dir.display()))?;
    create_dirs_below(dir, parent).with_context(|| format!("make {}", parent.display()))?;
    Ok(file)
}

/// Creates `dir` and its missing parents below `top`. If root creates a directory, it gets the owner of `top`.
fn create_dirs_below(top: &Path, dir: &Path) -> io::Result<()> {
    if dir == top || dir.is_dir() {
        return Ok(());
    }
    create_dirs_below(top, dir.parent().unwrap_or(top))?;
    match DirBuilder::new().mode(DIRECTORY_MODE).create(dir) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
        Err(error) => return Err(error),
    }
    if let Some((uid, gid)) = owner_to_inherit(top)? {
        lchown(dir, Some(uid), Some(gid))?;
    }
    Ok(())
}

/// Returns the user and the group that own a destination, if this program runs as root and they are others. The service of that user has to
/// be able to read and remove the files that root writes there.
pub(crate) fn owner_to_inherit(top: &Path) -> io::Result<Option<(u32, u32)>> {
    let metadata = fs::metadata(top)?;
    if geteuid().is_root() && metadata.uid() != 0 { Ok(Some((metadata.uid(), metadata.gid()))) } else { Ok(None) }
}

impl StoredArchive {
    /// Returns the time of creation.
    pub(crate) fn created_ms(&self) -> u64 {
        parse_time_ms(&self.created).unwrap_or(u64::MAX)
    }

    /// Returns whether the file is empty, or has another size than its name says. No job relies on such an archive.
    pub(crate) fn has_wrong_size(&self) -> bool {
        self.bytes == 0 || IntegrityStamp::from_file_name(&self.name).is_some_and(|stamp| stamp.bytes != self.bytes)
    }

    /// Returns the location of the archive itself.
    pub(crate) fn location(&self) -> anyhow::Result<BackupLocation> {
        self.file.parse().map_err(anyhow::Error::msg)
    }
}

/// Returns name and size of every file.
async fn file_sizes(destination: &BackupLocation, output: Output) -> anyhow::Result<Vec<(String, u64)>> {
    Ok(match destination {
        BackupLocation::Path(dir) => local_file_sizes(dir, output)?,
        BackupLocation::Bucket(address) => super::bucket::Bucket::open(address, output).await?.list().await?,
    })
}

/// Returns all files of a destination: the archives by cluster, the newest first, and the segments in the order of the log.
pub(crate) async fn archives_and_segments(
    destination: &BackupLocation,
    output: Output,
) -> anyhow::Result<(Vec<StoredArchive>, Vec<StoredSegment>)> {
    Ok(parse_and_sort(destination, file_sizes(destination, output).await?))
}

/// Parses the names of the files. Within each cluster, the archives are sorted newest first, and the segments in the order of the log.
pub(crate) fn parse_and_sort(
    destination: &BackupLocation,
    files: Vec<(String, u64)>,
) -> (Vec<StoredArchive>, Vec<StoredSegment>) {
    let mut archives = Vec::new();
    let mut segments = Vec::new();
    for (name, bytes) in files {
        archives.extend(parse_archive(destination, name.clone(), bytes));
        segments.extend(parse_segment(destination, name, bytes));
    }
    let until = newest_ms_by_epoch(&archives, &segments);
    // Of two take-overs, the one that has continued longer is the newer one.
    let rank =
        |cluster: &str, epoch: u32| (recovery_count(epoch), until.get(&(cluster.to_owned(), epoch)).copied(), epoch);
    // Sorted by log index, because the clocks of the hosts that made the archives may differ.
    archives.sort_by_cached_key(|archive| {
        let recency = (rank(&archive.cluster_id, archive.epoch), archive.index, archive.created.clone());
        (archive.cluster_id.clone(), Reverse(recency))
    });
    segments.sort_by_cached_key(|segment| {
        (segment.cluster_id.clone(), rank(&segment.cluster_id, segment.epoch), segment.first, segment.last)
    });
    (archives, segments)
}

/// Returns the time of the newest file, by cluster and epoch.
pub(crate) fn newest_ms_by_epoch(
    archives: &[StoredArchive],
    segments: &[StoredSegment],
) -> BTreeMap<(String, u32), u64> {
    let of_archives = archives.iter().map(|archive| (&archive.cluster_id, archive.epoch, archive.created_ms()));
    let of_segments = segments.iter().map(|segment| (&segment.cluster_id, segment.epoch, segment.until_ms));
    let mut times = BTreeMap::new();
    for (cluster, epoch, time_ms) in of_archives.chain(of_segments) {
        let last_ms = times.entry((cluster.clone(), epoch)).or_insert(time_ms);
        *last_ms = time_ms.max(*last_ms);
    }
    times
}

/// Returns the files of one history, in the order of [`archives_and_segments`].
pub(crate) async fn of_history(
    destination: &BackupLocation,
    history: &History,
    output: Output,
) -> anyhow::Result<(Vec<StoredArchive>, Vec<StoredSegment>)> {
    let (mut archives, mut segments) = archives_and_segments(destination, output).await?;
    archives.retain(|archive| history.contains(&archive.cluster_id, archive.epoch));
    segments.retain(|segment| history.contains(&segment.cluster_id, segment.epoch));
    Ok((archives, segments))
}

pub(crate) async fn segments(destination: &BackupLocation, output: Output) -> anyhow::Result<Vec<StoredSegment>> {
    let (_, segments) = archives_and_segments(destination, output).await?;
    Ok(segments)
}

pub(crate) async fn archives(destination: &BackupLocation, output: Output) -> anyhow::Result<Vec<StoredArchive>> {
    let (archives, _) = archives_and_segments(destination, output).await?;
    Ok(archives)
}

/// Returns the relative name and the size of every file in `CLUSTER/EPOCH/base` and `CLUSTER/EPOCH/log` below `dir`.
fn local_file_sizes(dir: &Path, output: Output) -> anyhow::Result<Vec<(String, u64)>> {
    let mut sizes = Vec::new();
    for cluster in list_directory(dir)?.into_iter().filter(|path| path.is_dir() && !path.ends_with("lost+found")) {
        // Root may have copied the backups of another cluster here. That must not stop those of this one.
        if fs::read_dir(&cluster).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
            output.warn(&format!("Note: {} is left out, because this user may not read it", cluster.display()));
            continue;
        }
        for epoch in list_directory(&cluster)? {
            for kind in ["base", "log"].map(|kind| epoch.join(kind)).into_iter().filter(|path| path.is_dir()) {
                for file in list_directory(&kind)? {
                    let bytes = match fs::metadata(&file) {
                        // Another job has renamed or removed it.
                        Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                        metadata => metadata.with_context(|| format!("read {}", file.display()))?.len(),
                    };
                    // `snapshot save` writes only names that are UTF-8.
                    if let Ok(relative) = file.strip_prefix(dir)
                        && let Some(name) = relative.to_str()
                    {
                        sizes.push((name.to_owned(), bytes));
                    }
                }
            }
        }
    }
    Ok(sizes)
}

fn list_directory(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let list = || format!("list {}", dir.display());
    fs::read_dir(dir).with_context(list)?.map(|entry| Ok(entry.with_context(list)?.path())).collect()
}

/// Parses a name that begins with `CLUSTER/eEPOCH/base/INDEX-CREATED-ID`. Returns `None` for a file that `save --to` did not write.
fn parse_archive(destination: &BackupLocation, name: String, bytes: u64) -> Option<StoredArchive> {
    let levels: Vec<&str> = name.split('/').collect();
    let [cluster, epoch, "base", file] = levels[..] else { return None };
    let mut parts = file.strip_suffix(age::ENCRYPTED_SUFFIX).unwrap_or(file).strip_suffix(ARCHIVE_SUFFIX)?.split('-');
    let index = parts.next()?.parse().ok()?;
    let created = parts.next()?.to_owned();
    let id = parts.next()?.to_owned();
    let day = NaiveDate::parse_from_str(created.get(..8)?, "%Y%m%d").ok()?;
    let cluster_id = cluster.to_owned();
    let epoch = epoch.strip_prefix('e')?.parse().ok()?;
    Some(StoredArchive {
        file: destination.display_file(&name),
        cluster_id,
        epoch,
        index,
        created,
        id,
        bytes,
        day,
        name,
    })
}

/// Parses a name that begins with `CLUSTER/eEPOCH/log/FIRST-LAST-UNTIL-ID`. Returns `None` unless the file is a segment or a bundle.
fn parse_segment(destination: &BackupLocation, name: String, bytes: u64) -> Option<StoredSegment> {
    let levels: Vec<&str> = name.split('/').collect();
    let [cluster, epoch, "log", file] = levels[..] else { return None };
    let stem = match file.strip_suffix(BUNDLE_SUFFIX) {
        Some(stem) => stem,
        None => file.strip_suffix(age::ENCRYPTED_SUFFIX).unwrap_or(file).strip_suffix(SEGMENT_SUFFIX)?,
    };
    let mut parts = stem.split('-');
    let first = parts.next()?.parse().ok()?;
    let last = parts.next()?.parse().ok()?;
    let until_ms = parse_time_ms(parts.next()?)?;
    let id = parts.next()?.to_owned();
    let cluster_id = cluster.to_owned();
    let epoch = epoch.strip_prefix('e')?.parse().ok()?;
    Some(StoredSegment {
        file: destination.display_file(&name),
        cluster_id,
        epoch,
        first,
        last,
        until_ms,
        id,
        bytes,
        name,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_in_the_private_tmp_of_a_systemd_service_is_recognized() {
        let mounts = "1 0 8:1 / / rw\n2 1 8:1 /var/tmp/systemd-private-1f-konsul-backup.service-x/tmp /var/tmp rw\n\
                      3 2 8:2 / /var/tmp/disk rw\n";
        let found = ["/var/tmp/b", "/var/tmp2", "/var/tmp/disk/b"].map(|dir| is_private_tmp(Path::new(dir), mounts));
        assert_eq!(found, [true, false, false]);
    }

    #[test]
    fn an_integrity_stamp_in_a_file_name_preserves_the_id_and_the_suffix() {
        let stamp = IntegrityStamp::from_file_name("9xab").expect("a stamp");
        let archive = name_with_stamp(&mark_before_rollback("c/e0/base/7-20261220T140000Z-1b.kbs.age"), &stamp);
        assert_eq!(archive, "c/e0/base/7-20261220T140000Z-1b-9xab-before-rollback.kbs.age");
        let segment = name_with_stamp(&name_with_continuation_marker("c/e0/log/8-9-20261220T140000Z-2c.kls"), &stamp);
        let (archives, segments) = parse_and_sort(&BackupLocation::Path("b".into()), vec![(archive, 9), (segment, 9)]);
        assert_eq!((archives[0].id.as_str(), segments[0].id.as_str()), ("1b", "2c"));
        assert_eq!(IntegrityStamp::from_file_name(&segments[0].name), Some(stamp));
        assert!(segments[0].bundle_name(&segments[0]).expect("a name").ends_with("9-20261220T140000Z-2c-next.kls.tgz"));
    }

    #[test]
    fn archive_metadata_that_would_cause_path_traversal_is_refused() {
        let facts = |cluster_id: &str, created: &str, id: &str| {
            let facts = serde_json::json!({
                "id": id, "sha256": "", "format": 1, "cluster_id": cluster_id, "epoch": 2, "index": 7, "term": 1,
                "created": created, "made_by": "n1", "version": "", "members": [], "keys": 0, "records": 0, "bytes": 0,
                "plain_bytes": 0, "digest": ""
            });
            serde_json::from_value::<ArchiveInfo>(facts).expect("facts")
        };
        const CLUSTER_ID: &str = "8d2c9f0e-0000-4000-8000-000000000000";
        let good = name(&facts(CLUSTER_ID, "2026-11-29T20:46:44.123Z", "1b2c3d4e5f"), true).expect("a name");
        assert_eq!(good, format!("{CLUSTER_ID}/e2/base/{:020}-20261129T204644Z-1b2c3d4e.kbs.age", 7));
        for (cluster_id, created, id) in [
            ("../../etc/cron.d", "2026-11-29T20:46:44.123Z", "1b2c3d4e5f"),
            ("", "2026-11-29T20:46:44.123Z", "1b2c3d4e5f"),
            (CLUSTER_ID, "../../x", "1b2c3d4e5f"),
            (CLUSTER_ID, "2026-11-29T20:46:44.123Z", "/../../x"),
        ] {
            let error =
                name(&facts(cluster_id, created, id), false).expect_err("it leaves the destination").to_string();
            assert!(error.contains("nothing was saved"), "{error}");
        }
    }
}

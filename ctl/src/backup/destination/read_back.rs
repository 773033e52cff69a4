//! Checks what a backup destination holds of one history, without the private key: sizes, checksums, and the chain of log segments.

use super::{
    cluster_backups::{ClusterBackups, RestorableSpan},
    history::History,
    listing::{self, StoredArchive, StoredSegment},
    location::BackupLocation,
};
use crate::{
    backup::archive::{age::ArchiveFile, stamp::IntegrityStamp},
    context::Context,
    exit::{Exit, ExitError},
    format::{checksum::Checksum, duration::now_ms},
};
use anyhow::Context as _;
use flate2::read::GzDecoder;
use konsul_api::{archive::RestorablePeriod, time::rfc3339};
use std::{fs, io};

/// Of files that are this much older than the newest archive, only the size is checked. Buckets often move them to cold storage after 30 days.
const READ_BACK_AGE_MS_MAX: u64 = 28 * 24 * 3600 * 1000;
const NEW_BACKUP_HINT: &str = "save a new backup with `sudo konsulctl snapshot backup`";

/// The files of one epoch of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EpochInventory {
    destination: BackupLocation,
    pub(crate) newest_archive: StoredArchive,
    /// From newest to oldest.
    archives: Vec<StoredArchive>,
    /// In the order of the log.
    segments: Vec<StoredSegment>,
}

/// The cluster's record of the log in the destination.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ExpectedLogRange {
    /// Gaps up to this entry were reported before.
    pub(crate) gaps_reported_until: u64,
    /// This entry was archived.
    pub(crate) last_index: u64,
}

fn damage_error(file: &str, why: &str) -> anyhow::Error {
    let advice = "remove it, then run `sudo konsulctl snapshot backup --allow-missing-backups`";
    ExitError::with_code(Exit::DamagedArchive, format!("{file} is damaged: {why}; {advice}"))
}

/// Compares a file with the stamp in its name, if it has one.
pub(crate) fn verify_integrity_stamp(file: &ArchiveFile) -> anyhow::Result<()> {
    let found = IntegrityStamp::from_checksum(Checksum::of_file(&file.path())?);
    if IntegrityStamp::from_file_name(file.name()).is_some_and(|written| written != found) {
        return Err(damage_error(file.name(), "its checksum has changed"));
    }
    Ok(())
}

/// Compares each segment of a bundle with its stamp.
fn check_bundle(bundle: &ArchiveFile) -> anyhow::Result<()> {
    let file = fs::File::open(bundle.path()).with_context(|| format!("read {}", bundle.name()))?;
    check_bundled_segments(file).map_err(|error| damage_error(bundle.name(), &error.to_string()))
}

fn check_bundled_segments(bundle: fs::File) -> io::Result<()> {
    let mut archive = tar::Archive::new(GzDecoder::new(io::BufReader::new(bundle)));
    for entry in archive.entries()? {
        let mut entry = entry?;
        let mut sum = Checksum::default();
        io::copy(&mut entry, &mut sum)?;
        if let Some(written) = IntegrityStamp::from_file_name(&entry.path()?.to_string_lossy())
            && written != IntegrityStamp::from_checksum(sum)
        {
            return Err(io::Error::other("the checksum of a segment has changed"));
        }
    }
    // The checksum of the compression is at the very end.
    io::copy(&mut archive.into_inner(), &mut io::sink()).map(drop)
}

impl EpochInventory {
    /// Returns `None` if the destination has no archive of the history.
    pub(crate) async fn list(
        destination: &BackupLocation,
        history: &History,
        context: &Context,
    ) -> anyhow::Result<Option<Self>> {
        if destination.path().is_some_and(|dir| dir.try_exists().is_ok_and(|exists| !exists)) {
            return Ok(None);
        }
        Ok(Self::from_listing(destination, listing::archives_and_segments(destination, context.output).await?, history))
    }

    /// Returns the present files, if they are others.
    pub(crate) async fn list_if_changed(&self, context: &Context) -> anyhow::Result<Option<Self>> {
        let history = History::new(&self.newest_archive.cluster_id, self.newest_archive.epoch);
        Ok(Self::list(&self.destination, &history, context).await?.filter(|now| now != self))
    }

    fn from_listing(
        destination: &BackupLocation,
        (mut archives, mut segments): (Vec<StoredArchive>, Vec<StoredSegment>),
        history: &History,
    ) -> Option<Self> {
        let newest_archive =
            archives.iter().find(|archive| history.contains(&archive.cluster_id, archive.epoch))?.clone();
        let history = History::new(&newest_archive.cluster_id, newest_archive.epoch);
        archives.retain(|archive| history.contains(&archive.cluster_id, archive.epoch));
        segments.retain(|segment| history.contains(&segment.cluster_id, segment.epoch));
        Some(Self { destination: destination.clone(), newest_archive, archives, segments })
    }

    /// Returns the period that can be restored as far as names and sizes show, or `None` if no log continues the newest archive.
    pub(crate) fn span_from_listing(&self) -> anyhow::Result<Option<RestorableSpan>> {
        self.check_sizes()?;
        self.check_segment_chain(ExpectedLogRange { gaps_reported_until: self.newest_archive.index, last_index: 0 })?;
        Ok(self.restorable_span())
    }

    fn restorable_span(&self) -> Option<RestorableSpan> {
        ClusterBackups::for_cluster(
            (self.archives.clone(), self.segments.clone()),
            &self.newest_archive.cluster_id,
            now_ms(),
        )
        .restorable_span()
    }

    fn check_sizes(&self) -> anyhow::Result<()> {
        for archive in &self.archives {
            self.check_size(&archive.name, archive.bytes, IntegrityStamp::from_file_name(&archive.name))?;
        }
        for segment in &self.segments {
            // A stamp in the name of a bundle is that of its last segment.
            let stamp = if segment.is_bundle() { None } else { IntegrityStamp::from_file_name(&segment.name) };
            self.check_size(&segment.name, segment.bytes, stamp)?;
        }
        Ok(())
    }

    fn check_size(&self, name: &str, bytes: u64, stamp: Option<IntegrityStamp>) -> anyhow::Result<()> {
        let damage = match stamp {
            Some(stamp) if stamp.bytes != bytes => format!("it has {bytes} bytes instead of {}", stamp.bytes),
            None if bytes == 0 => "it is empty".to_owned(),
            Some(_) | None => return Ok(()),
        };
        Err(damage_error(&self.destination.display_file(name), &damage))
    }

    /// Fails if the log has a gap after the newest archive, has an earlier gap that is not reported yet, or ends before the expected entry.
    fn check_segment_chain(&self, expected: ExpectedLogRange) -> anyhow::Result<()> {
        let base = self.newest_archive.index;
        // Old log is removed from its beginning, so nothing is expected before the first segment.
        let mut log_end = None;
        for segment in &self.segments {
            let preceding_index = segment.first.saturating_sub(1);
            let reached = log_end.unwrap_or(0).max(base);
            if preceding_index > reached {
                return Err(self.gap_error(reached, preceding_index));
            }
            // The newest archive covers this gap, but earlier points in time need the lost segment.
            if let Some(log_end) = log_end
                && preceding_index > log_end
                && preceding_index > expected.gaps_reported_until
                && segment.has_predecessor()
            {
                return Err(self.gap_error(log_end, preceding_index));
            }
            log_end = log_end.max(Some(segment.last));
        }
        let reached = log_end.unwrap_or(0).max(base);
        if expected.last_index > reached {
            return Err(self.gap_error(reached, expected.last_index));
        }
        Ok(())
    }

    fn gap_error(&self, last_present: u64, last_missing: u64) -> anyhow::Error {
        let text = format!(
            "the log entries {} to {last_missing} are missing in {}; {NEW_BACKUP_HINT}",
            last_present + 1,
            self.destination
        );
        ExitError::with_code(Exit::DamagedArchive, text)
    }

    /// Checks the sizes and the chain of all files, and the checksums of the recent ones. Returns the period that these can restore.
    pub(crate) async fn read_back(
        mut self,
        expected: ExpectedLogRange,
        context: &Context,
    ) -> anyhow::Result<RestorablePeriod> {
        self.check_sizes()?;
        self.check_segment_chain(expected)?;
        let newest_ms = self.newest_archive.created_ms();
        self.archives.retain(|archive| newest_ms.saturating_sub(archive.created_ms()) <= READ_BACK_AGE_MS_MAX);
        let oldest_index = self.archives.last().map_or(0, |oldest| oldest.index);
        self.segments.retain(|segment| segment.last > oldest_index);
        for archive in &self.archives {
            verify_integrity_stamp(&archive.location()?.fetch(context).await?)?;
        }
        let names: Vec<&str> = self.segments.iter().map(|segment| segment.name.as_str()).collect();
        let check = |number: usize, file: ArchiveFile| {
            if self.segments[number].is_bundle() { check_bundle(&file) } else { verify_integrity_stamp(&file) }
        };
        self.destination.fetch_each(&names, context, check).await?;
        let unstamped =
            self.archives.iter().filter(|archive| IntegrityStamp::from_file_name(&archive.name).is_none()).count();
        if unstamped > 0 {
            context
                .output
                .note(&format!("Note: archives of an earlier version, without a checksum in their names: {unstamped}"));
        }
        Ok(self.into_restorable_period(expected))
    }

    /// Returns the period that the files can restore. If they have no restorable span, the period is the moment of the newest archive.
    fn into_restorable_period(mut self, expected: ExpectedLogRange) -> RestorablePeriod {
        let log_end = self.segments.iter().map(|segment| segment.last).max().unwrap_or(0);
        let is_log_behind = log_end < self.newest_archive.index;
        let until_ms_min = if is_log_behind { 0 } else { self.newest_archive.created_ms() };
        if is_log_behind {
            // The log reaches the newest archive some seconds later. Until then, only the archives that it has reached count. So the period
            // keeps its beginning, from which the next test checks it.
            self.archives.retain(|archive| (expected.gaps_reported_until..=log_end).contains(&archive.index));
        }
        let Some(span) = self.restorable_span() else {
            // The name of the archive contains only whole seconds, so its time is rounded up.
            let time = rfc3339(self.newest_archive.created_ms() + 1000);
            return RestorablePeriod { from: time.clone(), from_index: self.newest_archive.index, until: time };
        };
        let until_ms = span.until_ms.max(until_ms_min);
        RestorablePeriod {
            from: rfc3339(span.from_ms.min(until_ms)),
            from_index: span.first_index,
            until: rfc3339(until_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::archive::bundle::BundleWriter;

    #[test]
    fn a_lost_segment_is_detected_but_a_period_without_archiving_is_accepted() {
        let destination = BackupLocation::Path("b".into());
        // The archives have the indexes 10 and 30. A plus marks a segment that continues another one.
        for (log, gaps_reported_until, last_index, expected) in [
            ("11-20 21-35+ 33-40+", 0, 40, None),
            ("21-35+", 0, 0, None),
            ("11-20 31-40", 0, 0, None),
            ("", 0, 30, None),
            ("11-15 21-35+", 0, 0, Some("16 to 20")),
            ("11-15 21-35+", 30, 0, None),
            ("36-40+", 30, 0, Some("31 to 35")),
            ("31-35 38-40", 30, 0, Some("36 to 37")),
            ("31-35", 0, 40, Some("36 to 40")),
        ] {
            let segment = |range: &str| {
                let name = format!("c/e0/log/{}-20261220T140000Z-1b.kls", range.trim_end_matches('+'));
                if range.ends_with('+') { listing::name_with_continuation_marker(&name) } else { name }
            };
            let archives = [10, 30].map(|index| format!("c/e0/base/{index}-20261220T140000Z-1b.kbs"));
            let files = log.split_whitespace().map(segment).chain(archives).map(|name| (name, 1)).collect();
            let inventory = EpochInventory::from_listing(
                &destination,
                listing::parse_and_sort(&destination, files),
                &History::new("c", 0),
            )
            .expect("archives");
            let found = inventory
                .check_segment_chain(ExpectedLogRange { gaps_reported_until, last_index })
                .err()
                .map(|error| error.to_string());
            assert_eq!(
                found,
                expected.map(|range| format!("the log entries {range} are missing in b; {NEW_BACKUP_HINT}")),
                "{log}"
            );
        }
    }

    #[test]
    fn the_restorable_period_keeps_its_start_while_the_log_is_behind_the_newest_archive() {
        let destination = BackupLocation::Path("b".into());
        let names =
            ["base/10-20261220T140000Z-1b.kbs", "log/11-28-20261220T150000Z-1b.kls", "base/30-20261220T150005Z-1b.kbs"];
        let files = names.map(|name| (format!("c/e0/{name}"), 1)).into();
        let inventory = EpochInventory::from_listing(
            &destination,
            listing::parse_and_sort(&destination, files),
            &History::new("c", 0),
        )
        .expect("archives");
        let [kept, renewed] = [10, 30].map(|gaps_reported_until| {
            inventory.clone().into_restorable_period(ExpectedLogRange { gaps_reported_until, last_index: 0 })
        });
        assert_eq!(kept.from_index, 10);
        assert!(kept.until.as_str() < "2026-12-20T15:00:05", "{kept:?}");
        assert_eq!((renewed.from_index, renewed.from.as_str()), (30, "2026-12-20T15:00:06.000Z"));
    }

    #[test]
    fn the_bundle_check_detects_a_truncated_bundle_and_a_damaged_segment_inside_it() {
        let dir = tempfile::tempdir().expect("directory");
        let file = |bytes: &[u8]| {
            fs::write(dir.path().join("file"), bytes).expect("write");
            ArchiveFile::from_seekable(&dir.path().join("file"))
        };
        let stamp = IntegrityStamp::from_checksum(Checksum::of_file(&file(b"log").path()).expect("a sum"));
        let bundled = |bytes: &[u8]| {
            let mut bundle = BundleWriter::new(Vec::new());
            bundle.add(&format!("1-2-3-{}-{stamp}.kls", "a".repeat(120)), &file(bytes)).expect("add");
            bundle.finish().expect("finish")
        };
        let whole = bundled(b"log");
        check_bundle(&file(&whole)).expect("it is whole");
        check_bundle(&file(&whole[..whole.len() - 1])).expect_err("it is truncated");
        check_bundle(&file(&bundled(b"lag"))).expect_err("a byte was changed");
    }
}

//! Reads the log in an LMDB environment, which nodes in clusters of version 2 had before 0.3.0.

use super::downgrade_guard;
use super::record::{RecordError, checked_record, membership_in, parse_record};
use super::sizes::LogSizes;
use super::summary::{LogSummary, committed_in_log};
use crate::durable;
use crate::metrics::{RecoveryProgress, StorageMetrics};
use crate::raft_types::{Entry, LogId, StoredMembership};
use crate::storage::codec;
use crate::storage::env::{self, EnvOptions};
use crate::storage::identity::Identity;
use crate::storage::open_error::{OpenError, damaged_log_error, file_error};
use heed::types::Bytes as RawBytes;
use heed::{CommitOrAbort, Database, Env, RoTxn, WithoutTls};
use konsul_api::number::to_u64;
use konsul_state::DecodeError;
use std::io;
use std::ops::{Bound, ControlFlow};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The file of the environment.
pub(super) const DATA_FILE: &str = "data.mdb";
const LOCK_FILE: &str = "lock.mdb";
/// Format of the data directory. A higher one is rejected.
const FORMAT: u8 = 1;
/// Address space for the log: more than it was ever allowed to hold.
const MAP_BYTES: usize = 64 << 30;

/// Keys of the metadata table.
mod meta {
    pub(super) const VOTE_KEY: &str = "vote";
    pub(super) const COMMITTED_KEY: &str = "committed";
    pub(super) const LAST_PURGED_KEY: &str = "last_purged";
    pub(super) const FORMAT: &str = "format";
    pub(super) const IDENTITY_KEY: &str = "identity";
}

#[derive(Debug, Clone, Copy)]
struct Tables {
    log: Database<'static, RawBytes, RawBytes>,
    meta: Database<'static, RawBytes, RawBytes>,
}

/// Reads the entries of the log.
pub(super) struct LmdbReader {
    env: Env<WithoutTls>,
    tables: Tables,
}

pub(super) fn exists(path: &Path) -> bool {
    path.join(DATA_FILE).exists() && !downgrade_guard::exists(&path.join(DATA_FILE))
}

pub(super) fn remove(path: &Path) -> Result<(), OpenError> {
    for name in [DATA_FILE, LOCK_FILE] {
        let file = path.join(name);
        durable::remove(&file).map_err(|error| file_error("remove", &file)(io::Error::other(error)))?;
    }
    Ok(())
}

/// Reads and checks the whole log. Returns `None` if nothing was ever written to it.
pub(super) fn open(
    path: &Path,
    metrics: Option<&StorageMetrics>,
) -> Result<Option<(LmdbReader, LogSummary)>, OpenError> {
    let options = EnvOptions { map_bytes_max: MAP_BYTES, readers_max: 256, syncs_each_commit: true };
    let env = env::open(path, &options).map_err(|source| OpenError::LmdbLogEnv { source })?;
    let found = open_tables(&env).map_err(|source| OpenError::LogOperation { op: "open the tables", source })?;
    let Some(tables) = found else { return Ok(None) };
    let progress = metrics.map(|metrics| metrics.begin_recovery(env::file_bytes(&env)));
    let opened = read_log(&env, tables, path, progress)?;
    Ok(Some((LmdbReader { env, tables }, opened)))
}

fn open_tables(env: &Env<WithoutTls>) -> heed::Result<Option<Tables>> {
    let opened = env.open_databases_and_commit(env.read_txn()?, |opener, txn| {
        let log = opener.open_database::<RawBytes, RawBytes>(txn, Some("log"))?;
        let meta = opener.open_database::<RawBytes, RawBytes>(txn, Some("meta"))?;
        Ok::<_, heed::Error>(CommitOrAbort::<_, ()>::Commit(log.zip(meta)))
    });
    Ok(opened?.unwrap_commit().map(|(log, meta)| Tables { log, meta }))
}

/// Reads the metadata of the log, and checks its format and all of its entries.
fn read_log(
    env: &Env<WithoutTls>,
    tables: Tables,
    path: &Path,
    progress: Option<RecoveryProgress>,
) -> Result<LogSummary, OpenError> {
    let txn = env.read_txn().map_err(|source| OpenError::LogOperation { op: "begin a read", source })?;
    let identity =
        read_meta(&txn, tables, meta::IDENTITY_KEY, Identity::decode).map_err(|why| damaged_log_error(path, why))?;
    let read_log_id = |key| read_meta(&txn, tables, key, |bytes| codec::decode_versioned(bytes, codec::read_log_id));
    let vote = read_meta(&txn, tables, meta::VOTE_KEY, |bytes| codec::decode_versioned(bytes, codec::read_vote));
    let format = tables.meta.get(&txn, meta::FORMAT.as_bytes());
    let format = format.map_err(|source| OpenError::LogOperation { op: "read the metadata", source })?;
    if let Some(&[found, ..]) = format.filter(|format| *format != [FORMAT]) {
        return Err(OpenError::UnsupportedFormat { found, supported: FORMAT });
    }
    let mut summary = LogSummary {
        vote: vote.map_err(|why| damaged_log_error(path, why))?,
        committed: read_log_id(meta::COMMITTED_KEY).map_err(|why| damaged_log_error(path, why))?,
        last_purged: read_log_id(meta::LAST_PURGED_KEY).map_err(|why| damaged_log_error(path, why))?,
        identity,
        ..LogSummary::default()
    };
    let scanned = scan(&txn, tables, summary.last_purged, progress).map_err(|why| damaged_log_error(path, why))?;
    summary.last = scanned.last;
    summary.sizes = scanned.sizes;
    summary.entry_count = scanned.entry_count;
    summary.membership = scanned.membership;
    // The commit index may have been written ahead of its entries, which a crash of the machine then lost.
    summary.committed = committed_in_log(summary.committed, summary.last_or_purged_id());
    Ok(summary)
}

/// The reason why a record of the metadata table cannot be read.
#[derive(Debug, thiserror::Error)]
enum MetaError {
    #[error("read {key}: {source}")]
    Read { key: &'static str, source: heed::Error },
    #[error("{key}: {source}")]
    Decode { key: &'static str, source: DecodeError },
}

fn read_meta<T>(
    txn: &RoTxn<'_, WithoutTls>,
    tables: Tables,
    key: &'static str,
    decode: impl FnOnce(&[u8]) -> Result<T, DecodeError>,
) -> Result<Option<T>, MetaError> {
    let found = tables.meta.get(txn, key.as_bytes()).map_err(|source| MetaError::Read { key, source })?;
    found.map(decode).transpose().map_err(|source| MetaError::Decode { key, source })
}

/// Reads the identity of the node while another process may write the log. Damage is not reported here, but when the storage is opened.
pub(super) fn peek_identity(path: &Path) -> Option<Identity> {
    let data = std::fs::metadata(path.join(DATA_FILE)).ok()?;
    // Opening the environment creates a missing lock file. If that file belonged to another user, the daemon could not open it.
    if !path.join(LOCK_FILE).exists() && data.uid() != rustix::process::geteuid().as_raw() {
        return None;
    }
    let options = EnvOptions { map_bytes_max: MAP_BYTES, readers_max: 256, syncs_each_commit: true };
    let env = env::open(path, &options).ok()?;
    let tables = open_tables(&env).ok()??;
    read_meta(&env.read_txn().ok()?, tables, meta::IDENTITY_KEY, Identity::decode).ok().flatten()
}

/// The reason why a log is damaged: a missing entry or an invalid record.
#[derive(Debug, thiserror::Error)]
enum ScanError {
    #[error("read: {0}")]
    Read(heed::Error),
    #[error("log key of {0} bytes, expected 8")]
    BadKeyLength(usize),
    #[error("{0}")]
    Record(#[from] RecordError),
    #[error("entry {after_index} is followed by {found_index}")]
    MissingEntries { after_index: u64, found_index: u64 },
}

/// The result of reading the whole log.
struct ScanSummary {
    last: Option<LogId>,
    membership: Option<StoredMembership>,
    entry_count: u64,
    sizes: LogSizes,
}

/// Reads the whole log and checks every record.
fn scan(
    txn: &RoTxn<'_, WithoutTls>,
    tables: Tables,
    purged: Option<LogId>,
    mut progress: Option<RecoveryProgress>,
) -> Result<ScanSummary, ScanError> {
    let purged = purged.map_or(0, |id| id.index);
    let mut last: Option<(u64, &[u8])> = None;
    let mut membership = None;
    let mut entry_count = 0;
    let mut sizes = LogSizes::default();
    for found in tables.log.iter(txn).map_err(ScanError::Read)? {
        let (key, record) = found.map_err(ScanError::Read)?;
        let index = u64::from_be_bytes(key.try_into().map_err(|_| ScanError::BadKeyLength(key.len()))?);
        checked_record(index, record)?;
        if index <= purged && purged > 0 {
            continue;
        }
        let after_index = last.map_or(purged, |(index, _)| index);
        // A log that was never purged may begin at 0.
        let is_start_of_log = last.is_none() && purged == 0 && index == 0;
        let is_consecutive = index == after_index + 1 || is_start_of_log;
        if !is_consecutive {
            return Err(ScanError::MissingEntries { after_index, found_index: index });
        }
        last = Some((index, record));
        membership = membership_in(index, record)?.or(membership);
        entry_count += 1;
        let bytes = to_u64(record.len());
        sizes.push(index, bytes);
        if let Some(progress) = &mut progress {
            progress.advance(bytes);
        }
    }
    let last = last.map(|(index, record)| parse_record(index, record)).transpose()?;
    Ok(ScanSummary { last: last.map(|entry| entry.log_id), membership, entry_count, sizes })
}

fn index_of(key: &[u8]) -> u64 {
    u64::from_be_bytes(key.try_into().expect("the scan at the start refuses other keys"))
}

impl LmdbReader {
    pub(super) fn read(&self, start: u64, end: u64, each: &mut dyn FnMut(Entry) -> ControlFlow<()>) -> io::Result<()> {
        let txn = self.env.read_txn().map_err(io::Error::other)?;
        let from = start.to_be_bytes();
        let to = end.to_be_bytes();
        let range = (Bound::Included(&from[..]), Bound::Excluded(&to[..]));
        for found in self.tables.log.range(&txn, &range).map_err(io::Error::other)? {
            let (key, record) = found.map_err(io::Error::other)?;
            if each(parse_record(index_of(key), record)?).is_break() {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn close(self) {
        self.env.prepare_for_closing().wait();
    }
}

#[cfg(test)]
pub(super) mod testing {
    use super::*;
    use crate::storage::log::record::put_record;

    /// Writes such a log. Without an identity, the node was in no cluster yet.
    pub(in super::super) fn write_test_log(path: &Path, log: &LogSummary, entries: &[Entry]) {
        std::fs::create_dir_all(path).unwrap();
        let options = EnvOptions { map_bytes_max: MAP_BYTES, readers_max: 8, syncs_each_commit: true };
        let env = env::open(path, &options).unwrap();
        let log_id = |id: LogId| codec::put_versioned(|out| codec::put_log_id(out, &id));
        let values = [
            (meta::FORMAT, Some(vec![FORMAT])),
            (meta::COMMITTED_KEY, log.committed.map(log_id)),
            (meta::LAST_PURGED_KEY, log.last_purged.map(log_id)),
            (meta::VOTE_KEY, log.vote.map(|vote| codec::put_versioned(|out| codec::put_vote(out, &vote)))),
            (meta::IDENTITY_KEY, log.identity.as_ref().map(Identity::encode)),
        ];
        let made = env.create_databases_and_commit(env.write_txn().unwrap(), |opener, txn| {
            let log = opener.create_database::<RawBytes, RawBytes>(txn, Some("log"))?;
            let meta = opener.create_database::<RawBytes, RawBytes>(txn, Some("meta"))?;
            for (key, value) in &values {
                value.iter().try_for_each(|value| meta.put(txn, key.as_bytes(), value))?;
            }
            for entry in entries {
                let mut record = Vec::new();
                put_record(&mut record, entry);
                log.put(txn, &entry.log_id.index.to_be_bytes(), &record)?;
            }
            Ok::<_, heed::Error>(CommitOrAbort::<_, ()>::Commit(()))
        });
        made.unwrap().unwrap_commit();
        env.prepare_for_closing().wait();
    }
}

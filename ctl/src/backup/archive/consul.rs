//! The archive of `GET /v1/snapshot`: a gzipped tar of `meta.json`, `state.bin` and the `SHA256SUMS` of both.
//!
//! This module does not interpret the bytes of the state.

use super::age::ArchiveFile;
use crate::{
    exit::{Exit, ExitError},
    format::checksum::Checksum,
};
use anyhow::Context as _;
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    fs,
    io::{self, Read, Write as _},
};

/// Larger than any `meta.json` or `SHA256SUMS`. The limit keeps a damaged archive from exhausting the memory.
const METADATA_BYTES_MAX: u64 = 1024 * 1024;

/// The files of an archive.
const FILE_NAMES: [&str; 3] = ["meta.json", "state.bin", "SHA256SUMS"];

/// The fields of `meta.json` that are printed.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SnapshotMetadata {
    #[serde(default)]
    version: u64,
    #[serde(rename = "ID")]
    id: String,
    index: u64,
    term: u64,
}

/// The properties of a verified archive.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub(crate) struct VerifiedArchive {
    pub(crate) id: String,
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) version: u64,
    /// Size of the unpacked state.
    pub(crate) state_bytes: u64,
    /// Size of the file.
    pub(crate) file_bytes: u64,
    /// SHA-256 of the state in hex.
    pub(crate) state_sha256: String,
}

/// Reads the whole archive and compares the checksums.
pub(crate) fn verify(archive: &ArchiveFile) -> anyhow::Result<VerifiedArchive> {
    let name = archive.name();
    let open = || format!("open {name}");
    let file = fs::File::open(archive.path()).with_context(open)?;
    let file_bytes = file.metadata().with_context(open)?.len();
    let damaged = |why: String| ExitError::with_code(Exit::DamagedArchive, format!("{name}{why}"));
    let members = read_entries(file).map_err(|e| damaged(format!(" is not a snapshot, or it is incomplete: {e}")))?;
    let meta = verified_entry(&members, "meta.json").map_err(damaged)?;
    let state = verified_entry(&members, "state.bin").map_err(damaged)?;
    let reported: SnapshotMetadata =
        serde_json::from_slice(&meta.content_if_small).map_err(|e| damaged(format!(": read meta.json: {e}")))?;
    Ok(VerifiedArchive {
        id: reported.id,
        index: reported.index,
        term: reported.term,
        version: reported.version,
        state_bytes: state.bytes,
        file_bytes,
        state_sha256: state.sha256.clone(),
    })
}

/// A file in the archive.
struct TarEntry {
    sha256: String,
    bytes: u64,
    /// The content, if the file is small.
    content_if_small: Vec<u8>,
}

/// Returns the size and checksum of each file in the archive, by name. Only the content of the small metadata files is kept.
fn read_entries(file: fs::File) -> io::Result<BTreeMap<String, TarEntry>> {
    let bad = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
    let mut tar = tar::Archive::new(flate2::read::GzDecoder::new(io::BufReader::new(file)));
    let mut members = BTreeMap::new();
    // Raw entries are used, because the library would otherwise unpack extension headers as a whole, and 1 MB of them can exceed the
    // memory.
    for entry in tar.entries()?.raw(true) {
        let mut entry = entry?;
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        if !entry.header().entry_type().is_file() || !FILE_NAMES.contains(&name.as_str()) {
            return Err(bad(format!("{name:?} is not part of a snapshot")));
        }
        let mut content_if_small = Vec::new();
        if name != "state.bin" {
            (&mut entry).take(METADATA_BYTES_MAX).read_to_end(&mut content_if_small)?;
        }
        let mut sum = Checksum::default();
        sum.write_all(&content_if_small)?;
        io::copy(&mut entry, &mut sum)?;
        let member = TarEntry { bytes: sum.bytes(), sha256: sum.into_hex(), content_if_small };
        if members.insert(name.clone(), member).is_some() {
            return Err(bad(format!("{name} appears twice")));
        }
    }
    // The checksum in the gzip trailer is compared only at the end of the stream, after tar's end marker and its padding.
    let padding = io::copy(&mut tar.into_inner().take(METADATA_BYTES_MAX + 1), &mut io::sink())?;
    if padding > METADATA_BYTES_MAX {
        return Err(bad("there is data after its files".to_owned()));
    }
    Ok(members)
}

/// Returns the entry `member` if its checksum matches its line in `SHA256SUMS`. The error is the rest of a sentence that begins with the
/// name of the archive.
fn verified_entry<'a>(members: &'a BTreeMap<String, TarEntry>, member: &str) -> Result<&'a TarEntry, String> {
    let missing = |member| format!(" is not a snapshot: it has no {member}");
    let entry = members.get(member).ok_or_else(|| missing(member))?;
    let sums = members.get("SHA256SUMS").ok_or_else(|| missing("SHA256SUMS"))?;
    let sums = String::from_utf8_lossy(&sums.content_if_small);
    let (expected, _) = sums
        .lines()
        .filter_map(|line| line.split_once(char::is_whitespace))
        .find(|(_, name)| name.trim().trim_start_matches('*') == member)
        .ok_or_else(|| missing("line for it in SHA256SUMS"))?;
    let actual = &entry.sha256;
    if !actual.eq_ignore_ascii_case(expected) {
        return Err(format!(" is damaged: the SHA-256 of {member} is {actual}, expected {expected}"));
    }
    Ok(entry)
}

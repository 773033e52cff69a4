//! Log segments as files of a directory, and bundles: many old segments in one compressed tar file.

use super::age::{ArchiveFile, DecryptionKey};
use crate::exit::{Exit, ExitError};
use anyhow::Context as _;
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use konsul_api::number::to_u64;
use std::{
    fs,
    io::{self, Write},
    path::Path,
};

/// Decrypts a segment, and puts it into the directory under its own name.
pub(crate) fn extract_segment(
    file: ArchiveFile,
    name: &str,
    dir: &Path,
    identity: &DecryptionKey,
) -> anyhow::Result<()> {
    let name = name.rsplit('/').next().unwrap_or(name);
    let to = dir.join(name.strip_suffix(super::age::ENCRYPTED_SUFFIX).unwrap_or(name));
    let file = file.decrypted(identity)?;
    fs::copy(file.path(), to).map(drop).context("write a log segment")
}

/// Unpacks all segments of a bundle into the directory.
pub(crate) fn unpack(bundle: &ArchiveFile, dir: &Path, identity: &DecryptionKey) -> anyhow::Result<()> {
    let damaged =
        |error: io::Error| ExitError::with_code(Exit::DamagedArchive, format!("{} is damaged: {error}", bundle.name()));
    let file = fs::File::open(bundle.path()).with_context(|| format!("read {}", bundle.name()))?;
    let mut archive = tar::Archive::new(GzDecoder::new(io::BufReader::new(file)));
    for entry in archive.entries().map_err(damaged)? {
        let mut entry = entry.map_err(damaged)?;
        // Only the last component of the name is used, so that a name cannot select another directory.
        let path = entry.path().map_err(damaged)?.into_owned();
        let Some(name) = path.file_name().and_then(|name| name.to_str()) else { continue };
        // Each entry goes into a temporary file, from which its segment is extracted. A flush of that file would only cost time.
        let packed = dir.join(format!("{name}.packed"));
        let mut out =
            fs::OpenOptions::new().write(true).create_new(true).open(&packed).context("write a log segment")?;
        io::copy(&mut entry, &mut out).map_err(damaged)?;
        extract_segment(ArchiveFile::from_seekable(&packed), name, dir, identity)?;
        fs::remove_file(&packed).context("write a log segment")?;
    }
    Ok(())
}

/// A bundle that is being written.
pub(crate) struct BundleWriter<W: Write>(tar::Builder<GzEncoder<W>>);

impl<W: Write> BundleWriter<W> {
    pub(crate) fn new(out: W) -> Self {
        Self(tar::Builder::new(GzEncoder::new(out, Compression::default())))
    }

    pub(crate) fn add(&mut self, name: &str, file: &ArchiveFile) -> anyhow::Result<()> {
        let bytes = fs::read(file.path()).with_context(|| format!("read {}", file.name()))?;
        let mut header = tar::Header::new_gnu();
        header.set_size(to_u64(bytes.len()));
        header.set_mode(0o600);
        let name = name.rsplit('/').next().unwrap_or(name);
        self.0.append_data(&mut header, name, bytes.as_slice()).context("write log segments into one file")
    }

    pub(crate) fn finish(self) -> anyhow::Result<W> {
        self.0.into_inner().and_then(GzEncoder::finish).context("write log segments into one file")
    }
}

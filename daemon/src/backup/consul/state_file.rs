//! `state.bin`, the main file of a snapshot archive: every entry in key order, and a trailer that proves that it is complete.
//!
//! Magic, version (u32), then records (tag 1; key and value with u32 lengths; flags, lock, create and modify index as
//! u64), then the trailer (tag 0; number of records as u64; SHA-256 of everything before). Little-endian.

use crate::backup::OwnedKvEntry;
use konsul_api::number::to_u64;
use konsul_state::{Entry, KEY_BYTES_MAX, StreamHash};
use std::io::{self, Read, Write};

const MAGIC: [u8; 8] = *b"KONSULKV";
const FORMAT_VERSION: u32 = 1;
const TAG_RECORD: u8 = 1;
const TAG_TRAILER: u8 = 0;

/// The errors of a state file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StateFileError {
    #[error("read state.bin")]
    Read {
        #[source]
        source: io::Error,
    },
    #[error(
        "state.bin was not written by Konsul: an archive of Consul itself cannot be restored; \
         use `consul kv export` there and `konsulctl kv import` here"
    )]
    BadMagic,
    #[error("state.bin has format {found}, this version reads format {FORMAT_VERSION}: upgrade this node")]
    UnsupportedVersion { found: u32 },
    #[error("state.bin is damaged at record {record}: {what}")]
    Damaged { record: u64, what: &'static str },
    #[error(
        "the value of record {record} has {bytes} bytes, `http.value_bytes_max` is {max}: raise it to restore this"
    )]
    ValueTooLong { record: u64, bytes: u64, max: u64 },
}

/// Returns the length of the state file with these entries.
pub(crate) fn file_bytes<'e, E>(entries: impl IntoIterator<Item = Result<Entry<'e>, E>>) -> Result<u64, E> {
    const HEAD_AND_TRAILER_BYTES: u64 = (8 + 4) + (1 + 8 + 32);
    const FIXED_BYTES_PER_RECORD: usize = 1 + 2 * 4 + 4 * 8;
    let mut bytes = HEAD_AND_TRAILER_BYTES;
    for entry in entries {
        let entry = entry?;
        bytes += to_u64(FIXED_BYTES_PER_RECORD + entry.key.len() + entry.value.len());
    }
    Ok(bytes)
}

/// Writes a state file and computes its hash.
pub(crate) struct StateWriter<W> {
    out: W,
    hash: StreamHash,
    bytes_written: u64,
    records_written: u64,
}

/// Length and hash of a finished state file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileSummary {
    pub(crate) bytes: u64,
    pub(crate) sha256: [u8; 32],
}

impl<W: Write> StateWriter<W> {
    pub(crate) fn start(out: W) -> io::Result<StateWriter<W>> {
        let mut writer = StateWriter { out, hash: StreamHash::default(), bytes_written: 0, records_written: 0 };
        writer.write_and_hash(&MAGIC)?;
        writer.write_and_hash(&FORMAT_VERSION.to_le_bytes())?;
        Ok(writer)
    }

    pub(crate) fn write_record(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        self.write_and_hash(&[TAG_RECORD])?;
        self.write_with_length(entry.key)?;
        self.write_with_length(entry.value)?;
        let numbers = [entry.flags, entry.lock_index, entry.create_index.get(), entry.modify_index.get()];
        self.write_and_hash(numbers.map(u64::to_le_bytes).as_flattened())?;
        self.records_written += 1;
        Ok(())
    }

    pub(crate) fn finish(mut self) -> io::Result<FileSummary> {
        self.write_and_hash(&[TAG_TRAILER])?;
        self.write_and_hash(&self.records_written.to_le_bytes())?;
        let content = self.hash.sum();
        self.write_and_hash(&content)?;
        Ok(FileSummary { bytes: self.bytes_written, sha256: self.hash.sum() })
    }

    fn write_with_length(&mut self, bytes: &[u8]) -> io::Result<()> {
        let length = u32::try_from(bytes.len()).map_err(|_| io::Error::other("a field of 4 GiB or more"))?;
        self.write_and_hash(&length.to_le_bytes())?;
        self.write_and_hash(bytes)
    }

    fn write_and_hash(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hash.update(bytes);
        self.bytes_written += to_u64(bytes.len());
        self.out.write_all(bytes)
    }
}

/// Reads a state file and verifies it at the same time. The end is only reached if the trailer is correct.
pub(crate) struct StateReader<R> {
    input: R,
    /// `None`: the caller verifies the bytes.
    hash: Option<StreamHash>,
    records_read: u64,
    last_key: Vec<u8>,
    value_bytes_max: u64,
    has_ended: bool,
}

impl<R: Read> StateReader<R> {
    pub(crate) fn start(input: R, value_bytes_max: u64) -> Result<StateReader<R>, StateFileError> {
        let mut reader = StateReader {
            input,
            hash: Some(StreamHash::default()),
            records_read: 0,
            last_key: Vec::new(),
            value_bytes_max,
            has_ended: false,
        };
        let mut magic = [0; MAGIC.len()];
        match reader.read_and_hash(&mut magic, "magic") {
            Ok(()) if magic == MAGIC => {}
            Ok(()) | Err(StateFileError::Damaged { .. }) => return Err(StateFileError::BadMagic),
            Err(error) => return Err(error),
        }
        let mut version = [0; 4];
        reader.read_and_hash(&mut version, "version")?;
        match u32::from_le_bytes(version) {
            FORMAT_VERSION => Ok(reader),
            found => Err(StateFileError::UnsupportedVersion { found }),
        }
    }

    /// Skips the SHA-256, for a caller that has verified it before and checks that the bytes are still the same.
    pub(super) fn without_hash(self) -> StateReader<R> {
        StateReader { hash: None, ..self }
    }

    /// Returns the next record. Returns `None` after the last one, when the trailer has proved that everything is correct.
    pub(crate) fn next(&mut self) -> Result<Option<OwnedKvEntry>, StateFileError> {
        if self.has_ended {
            return Ok(None);
        }
        let mut tag = [0];
        self.read_and_hash(&mut tag, "tag")?;
        match tag[0] {
            TAG_RECORD => self.read_record().map(Some),
            TAG_TRAILER => self.verify_trailer().map(|()| None),
            _ => Err(self.damage_error("unknown tag")),
        }
    }

    /// Verifies the remaining records. Returns the number of all records, and the SHA-256 of the whole file.
    pub(crate) fn verify_to_end(mut self) -> Result<(u64, [u8; 32]), StateFileError> {
        while self.next()?.is_some() {}
        Ok((self.records_read, self.hash.expect("a verification does not skip the hash").sum()))
    }

    fn read_record(&mut self) -> Result<OwnedKvEntry, StateFileError> {
        let key_bytes_max = to_u64(KEY_BYTES_MAX);
        let key_bytes = self.read_length()?;
        if key_bytes == 0 || key_bytes > key_bytes_max {
            return Err(self.damage_error("length of the key"));
        }
        let key = self.read_field(key_bytes, "key")?;
        // Keys must be in order and unique, as they were written, so that the number of staged entries equals the number of records.
        if key <= self.last_key {
            return Err(self.damage_error("order of the keys"));
        }
        self.last_key.clone_from(&key);
        let bytes = self.read_length()?;
        let max = self.value_bytes_max;
        if bytes > max {
            return Err(StateFileError::ValueTooLong { record: self.records_read, bytes, max });
        }
        let value = self.read_field(bytes, "value")?;
        let mut numbers = [[0; 8]; 4];
        self.read_and_hash(numbers.as_flattened_mut(), "number")?;
        let [flags, lock_index, create_index, _modify_index] = numbers.map(u64::from_le_bytes);
        self.records_read += 1;
        Ok(OwnedKvEntry { key, value, flags, lock_index, create_index })
    }

    fn verify_trailer(&mut self) -> Result<(), StateFileError> {
        if self.read_u64()? != self.records_read {
            return Err(self.damage_error("number of records"));
        }
        let expected = self.hash.as_ref().map(StreamHash::sum);
        let mut found = [0; 32];
        self.read_and_hash(&mut found, "hash")?;
        if expected.is_some_and(|expected| found != expected) {
            return Err(self.damage_error("hash"));
        }
        match self.input.read(&mut [0]).map_err(|source| StateFileError::Read { source })? {
            0 => {
                self.has_ended = true;
                Ok(())
            }
            _ => Err(self.damage_error("bytes behind the end")),
        }
    }

    fn read_length(&mut self) -> Result<u64, StateFileError> {
        let mut length = [0; 4];
        self.read_and_hash(&mut length, "length")?;
        Ok(u32::from_le_bytes(length).into())
    }

    fn read_u64(&mut self) -> Result<u64, StateFileError> {
        let mut number = [0; 8];
        self.read_and_hash(&mut number, "number")?;
        Ok(u64::from_le_bytes(number))
    }

    /// Reads a field. `bytes` must have been compared with a limit.
    fn read_field(&mut self, bytes: u64, what: &'static str) -> Result<Vec<u8>, StateFileError> {
        let mut field = vec![0; usize::try_from(bytes).expect("compared with a limit")];
        self.read_and_hash(&mut field, what)?;
        Ok(field)
    }

    fn read_and_hash(&mut self, bytes: &mut [u8], what: &'static str) -> Result<(), StateFileError> {
        match self.input.read_exact(bytes) {
            Ok(()) => {
                if let Some(hash) = &mut self.hash {
                    hash.update(&*bytes);
                }
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(self.damage_error(what)),
            Err(source) => Err(StateFileError::Read { source }),
        }
    }

    fn damage_error(&self, what: &'static str) -> StateFileError {
        StateFileError::Damaged { record: self.records_read, what }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mangled::fuzz;
    use konsul_state::Index;
    use sha2::{Digest as _, Sha256};

    pub(crate) fn state_file_with_keys(keys: &[&str]) -> (Vec<u8>, FileSummary) {
        let mut bytes = Vec::new();
        let mut writer = StateWriter::start(&mut bytes).unwrap();
        for key in keys {
            let entry = Entry {
                key: key.as_bytes(),
                value: b"value",
                flags: 4,
                lock_index: 3,
                session: None,
                create_index: Index::new(2),
                modify_index: Index::new(9),
            };
            writer.write_record(&entry).unwrap();
        }
        let written = writer.finish().unwrap();
        (bytes, written)
    }

    fn read_all_entries(bytes: &[u8]) -> Result<Vec<OwnedKvEntry>, StateFileError> {
        let mut reader = StateReader::start(bytes, 100)?;
        let mut records = Vec::new();
        while let Some(record) = reader.next()? {
            records.push(record);
        }
        assert!(reader.next()?.is_none(), "the end stays the end");
        assert_eq!(reader.records_read, u64::try_from(records.len()).unwrap());
        Ok(records)
    }

    #[test]
    fn state_file_records_round_trip() {
        let (bytes, written) = state_file_with_keys(&["a", "b/c"]);
        assert_eq!(written.bytes, u64::try_from(bytes.len()).unwrap());
        assert_eq!(written.sha256, <[u8; 32]>::from(Sha256::digest(&bytes)));
        let records = read_all_entries(&bytes).unwrap();
        let first =
            OwnedKvEntry { key: b"a".to_vec(), value: b"value".to_vec(), flags: 4, lock_index: 3, create_index: 2 };
        assert_eq!((records.len(), &records[0]), (2, &first));
    }

    #[test]
    fn any_changed_byte_or_truncation_of_a_state_file_is_detected() {
        let (bytes, _) = state_file_with_keys(&["a", "b"]);
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            read_all_entries(&changed).unwrap_err();
            read_all_entries(&bytes[..at]).unwrap_err();
        }
        read_all_entries(&[&bytes[..], b"x"].concat()).unwrap_err();
    }

    #[test]
    fn a_wrong_magic_and_a_newer_version_give_different_errors() {
        assert!(matches!(read_all_entries(b"\x82\xa9Timestamp").unwrap_err(), StateFileError::BadMagic));
        assert!(matches!(read_all_entries(b"x").unwrap_err(), StateFileError::BadMagic));
        let newer = [&MAGIC[..], &2u32.to_le_bytes()].concat();
        assert!(matches!(read_all_entries(&newer).unwrap_err(), StateFileError::UnsupportedVersion { found: 2 }));
    }

    #[test]
    fn keys_out_of_order_and_long_values_are_refused() {
        assert!(
            read_all_entries(&state_file_with_keys(&["b", "a"]).0)
                .unwrap_err()
                .to_string()
                .contains("order of the keys")
        );
        assert!(
            read_all_entries(&state_file_with_keys(&["a", "a"]).0)
                .unwrap_err()
                .to_string()
                .contains("order of the keys")
        );
        let (bytes, _) = state_file_with_keys(&["a"]);
        let error = StateReader::start(&bytes[..], 4).unwrap().next().unwrap_err();
        assert!(matches!(error, StateFileError::ValueTooLong { bytes: 5, max: 4, .. }));
    }

    #[test]
    fn a_mangled_file_is_refused_without_a_panic() {
        fuzz(&[state_file_with_keys(&["a", "b/c"]).0, state_file_with_keys(&[]).0], |bytes| {
            drop(read_all_entries(bytes))
        });
    }
}

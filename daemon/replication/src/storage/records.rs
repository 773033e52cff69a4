//! The records of the state as a stream of bytes, which snapshots and archives contain.
//!
//! A record is its table (one byte), then its key and its value, each preceded by its length as a varint. The stream has no end marker: the
//! enclosing format stores the number of records.

use konsul_api::number::to_u64;
use konsul_state::{Reader, Record, StreamHash, Writer};
use std::io::{self, Read, Write};

/// No valid record is longer. The bound keeps a damaged length from exhausting the memory.
const RECORD_BYTES_MAX: usize = 64 << 20;

/// Writes records, one after the other.
#[derive(Debug, Default)]
pub struct RecordWriter {
    scratch: Vec<u8>,
}

impl RecordWriter {
    /// Appends one record to `out`. Returns the number of bytes written.
    pub fn put(&mut self, record: &Record<'_>, out: &mut impl Write) -> io::Result<usize> {
        self.scratch.clear();
        let mut line = Writer::from_buffer(std::mem::take(&mut self.scratch));
        line.u8(record.table);
        line.bytes(record.key);
        line.usize(record.value.len());
        self.scratch = line.into_vec();
        out.write_all(&self.scratch)?;
        out.write_all(record.value)?;
        Ok(self.scratch.len() + record.value.len())
    }
}

/// Reads records back.
#[derive(Debug)]
pub struct RecordReader<R> {
    input: R,
    key: Vec<u8>,
    value: Vec<u8>,
}

impl<R: Read> RecordReader<R> {
    pub fn new(input: R) -> RecordReader<R> {
        RecordReader { input, key: Vec::new(), value: Vec::new() }
    }

    /// Reads the next record, which must exist. Damage is reported as [`io::ErrorKind::InvalidData`] or as an unexpected end.
    pub fn read(&mut self) -> io::Result<Record<'_>> {
        let mut table = [0];
        self.input.read_exact(&mut table)?;
        for part in [&mut self.key, &mut self.value] {
            let len = read_len(&mut self.input)?;
            if len > RECORD_BYTES_MAX {
                return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a record of {len} bytes")));
            }
            part.resize(len, 0);
            self.input.read_exact(part)?;
        }
        Ok(Record { table: table[0], key: &self.key, value: &self.value })
    }

    /// Whether no record follows. Reads to the end of the stream, so that the checksum of the stream is verified.
    pub fn is_at_end(&mut self) -> io::Result<bool> {
        Ok(io::copy(&mut self.input, &mut io::sink())? == 0)
    }
}

/// Passes writes through and hashes them.
#[derive(Debug)]
pub struct HashingWriter<W> {
    inner: W,
    hash: StreamHash,
    bytes: u64,
}

impl<W> HashingWriter<W> {
    pub fn new(inner: W) -> HashingWriter<W> {
        HashingWriter { inner, hash: StreamHash::default(), bytes: 0 }
    }

    /// Returns the SHA-256 of the bytes written so far.
    pub fn sha256(&self) -> [u8; 32] {
        self.hash.sum()
    }

    /// Returns the writer, and the SHA-256 and length of the written bytes.
    pub fn into_parts(self) -> (W, [u8; 32], u64) {
        (self.inner, self.hash.sum(), self.bytes)
    }
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        let n = self.inner.write(buf)?;
        self.hash.update(&buf[..n]);
        self.bytes += to_u64(n);
        Ok(n)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Reads a length that [`Writer::usize`] wrote from a stream.
fn read_len(from: &mut impl Read) -> io::Result<usize> {
    let mut bytes = [0; 10];
    for i in 0..bytes.len() {
        from.read_exact(&mut bytes[i..=i])?;
        if bytes[i] & 0x80 == 0 {
            return Reader::new(&bytes[..=i])
                .usize("length")
                .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e));
        }
    }
    Err(io::Error::new(io::ErrorKind::InvalidData, "a length of more than 10 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mangled::fuzz;

    #[test]
    fn records_survive_encoding_and_the_end_is_marked() {
        let (mut out, mut writer) = (Vec::new(), RecordWriter::default());
        let records = [(1, b"k".to_vec(), vec![7; 300]), (2, vec![0; 200], Vec::new())];
        let mut bytes = 0;
        for (table, key, value) in &records {
            bytes += writer.put(&Record { table: *table, key, value }, &mut out).unwrap();
        }
        assert_eq!(bytes, out.len());
        let mut reader = RecordReader::new(&out[..]);
        for (table, key, value) in &records {
            assert_eq!(reader.read().unwrap(), Record { table: *table, key, value });
        }
        assert!(reader.is_at_end().unwrap());
        assert!(!RecordReader::new(&out[..]).is_at_end().unwrap());
    }

    #[test]
    fn an_impossible_record_length_is_reported_as_damage_without_allocating_memory() {
        let huge = [&[1][..], &[0xff; 9], &[0x01]].concat();
        assert_eq!(RecordReader::new(&huge[..]).read().unwrap_err().kind(), io::ErrorKind::InvalidData);
        let long = [&[1][..], &[0xff; 11]].concat();
        assert_eq!(RecordReader::new(&long[..]).read().unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn mangled_records_end_with_an_error_without_a_panic() {
        let (mut out, mut writer) = (Vec::new(), RecordWriter::default());
        writer.put(&Record { table: 1, key: b"key", value: &[7; 40] }, &mut out).unwrap();
        writer.put(&Record { table: 2, key: b"", value: b"" }, &mut out).unwrap();
        fuzz(&[out], |bytes| {
            let mut reader = RecordReader::new(bytes);
            while reader.read().is_ok() {}
        });
    }
}

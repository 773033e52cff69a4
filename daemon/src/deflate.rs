//! Builds a gzip stream from pieces that are compressed independently, so that clients can share a piece, and threads can share the work.
//!
//! The pieces form a single gzip member, because some readers stop after the first one.

use flate2::{Compress, Compression, Crc, FlushCompress};
use konsul_api::number::to_u64;
use std::collections::VecDeque;
use std::io::{self, Write};
use std::num::NonZeroUsize;
use std::thread::{self, JoinHandle};

/// The method is deflate, and there is neither a name, a time nor an operating system (RFC 1952).
pub(crate) const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 255];
/// A final block without data (RFC 1951).
const LAST_BLOCK: [u8; 2] = [3, 0];
/// The end of the empty stored block with which a flush reaches the boundary of a byte (RFC 1951).
const FLUSH_MARKER: [u8; 4] = [0, 0, 0xff, 0xff];
/// The bytes that one thread of a [`ParallelGzipWriter`] compresses at a time.
const BYTES_PER_THREAD: usize = 1 << 20;
const THREADS_MAX: usize = 4;
/// Lets the threads that serve requests and replicate writes go first.
const THREAD_NICE_VALUE: i32 = 10;

/// Returns deflate blocks that end at the boundary of a byte and refer to no earlier data, and the checksum of the input.
pub(crate) fn compress_piece(plain: &[u8]) -> (Vec<u8>, Crc) {
    // The buffer has space for the longest code of each byte, so that one call compresses and flushes everything. `DeflateEncoder` is not
    // used, because its `flush` silently does not flush while output is pending.
    let mut blocks = Vec::with_capacity(2 * plain.len() + 1024);
    let mut deflate = Compress::new(Compression::fast(), false);
    deflate.compress_vec(plain, &mut blocks, FlushCompress::Sync).expect("any input can be compressed");
    assert!(deflate.total_in() == to_u64(plain.len()) && blocks.ends_with(&FLUSH_MARKER), "the piece is complete");
    blocks.shrink_to_fit();
    let mut crc = Crc::new();
    crc.update(plain);
    (blocks, crc)
}

/// Returns the end of a stream. `crc` combines the checksums of all its pieces.
pub(crate) fn gzip_trailer(crc: &Crc) -> Vec<u8> {
    [&LAST_BLOCK[..], &crc.sum().to_le_bytes(), &crc.amount().to_le_bytes()].concat()
}

/// Compresses a stream on several threads, while the caller produces more of it.
pub(crate) struct ParallelGzipWriter<W> {
    out: W,
    next_piece: Vec<u8>,
    /// One thread for each piece, in the order of the stream.
    threads: VecDeque<JoinHandle<(Vec<u8>, Crc)>>,
    threads_max: usize,
    crc: Crc,
}

impl<W: Write> ParallelGzipWriter<W> {
    pub(crate) fn start(mut out: W) -> io::Result<ParallelGzipWriter<W>> {
        out.write_all(&GZIP_HEADER)?;
        let threads_max = thread::available_parallelism().map_or(1, NonZeroUsize::get).min(THREADS_MAX);
        Ok(ParallelGzipWriter { out, next_piece: Vec::new(), threads: VecDeque::new(), threads_max, crc: Crc::new() })
    }

    pub(crate) fn finish(mut self) -> io::Result<W> {
        self.flush()?;
        self.out.write_all(&gzip_trailer(&self.crc))?;
        Ok(self.out)
    }

    /// Starts to compress the next piece, and writes earlier ones until at most `running_max` are left.
    fn submit(&mut self, running_max: usize) -> io::Result<()> {
        let plain = std::mem::replace(&mut self.next_piece, Vec::with_capacity(BYTES_PER_THREAD));
        self.threads.push_back(thread::Builder::new().name("gzip".to_owned()).spawn(move || {
            if let Err(error) = rustix::process::nice(THREAD_NICE_VALUE) {
                tracing::debug!(%error, "compression has the same priority as other work");
            }
            compress_piece(&plain)
        })?);
        while self.threads.len() > running_max
            && let Some(oldest) = self.threads.pop_front()
        {
            let (blocks, crc) = oldest.join().expect("the compression does not panic");
            self.crc.combine(&crc);
            self.out.write_all(&blocks)?;
        }
        Ok(())
    }
}

impl<W: Write> Write for ParallelGzipWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.next_piece.len() == BYTES_PER_THREAD {
            self.submit(self.threads_max)?;
        }
        let count = bytes.len().min(BYTES_PER_THREAD - self.next_piece.len());
        self.next_piece.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.submit(0)?;
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};
    use std::io::Read as _;

    /// Returns the length of the gzip stream, after checking that its first member has all of the input.
    fn round_trip(plain: &[u8]) -> usize {
        let mut writer = ParallelGzipWriter::start(Vec::new()).unwrap();
        writer.write_all(plain).unwrap();
        let packed = writer.finish().unwrap();
        let mut read = Vec::new();
        let outcome = flate2::read::GzDecoder::new(&packed[..]).read_to_end(&mut read);
        assert!(outcome.is_ok() && read == plain, "{} bytes: {outcome:?}", plain.len());
        packed.len()
    }

    #[test]
    fn the_pieces_form_one_gzip_member() {
        for length in [0, 1, BYTES_PER_THREAD, (THREADS_MAX + 2) * BYTES_PER_THREAD + 1] {
            let plain: Vec<u8> = (0..251).cycle().take(length).collect();
            assert!(round_trip(&plain) < 50 + length / 10, "{length}");
        }
    }

    #[test]
    fn a_piece_of_random_data_may_end_anywhere_in_a_block() {
        let mut rng = SmallRng::seed_from_u64(1);
        for byte_max in [63, u8::MAX] {
            let plain: Vec<u8> = (0..70_000).map(|_| rng.random_range(0..=byte_max)).collect();
            for length in (1..plain.len()).step_by(1_000) {
                assert!(round_trip(&plain[..length]) < 200 + length, "{length}");
            }
        }
    }
}

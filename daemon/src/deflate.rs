//! Builds a gzip stream from pieces that are compressed independently, so that clients can share a piece, and threads can share the work.
//!
//! The pieces form a single gzip member, because some readers, among them Konsul 0.6.0, stop after the first one.

use flate2::{Compression, Crc, write::DeflateEncoder};
use std::collections::VecDeque;
use std::io::{self, Write};
use std::num::NonZeroUsize;
use std::thread::{self, JoinHandle};

/// The method is deflate, and there is neither a name, a time nor an operating system (RFC 1952).
pub(crate) const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 255];
/// A final block without data (RFC 1951).
const LAST_BLOCK: [u8; 2] = [3, 0];
/// The bytes that one thread of a [`ParallelGzipWriter`] compresses at a time.
const BYTES_PER_THREAD: usize = 1 << 20;
const THREADS_MAX: usize = 4;
/// Lets the threads that serve requests and replicate writes go first.
const THREAD_NICE_VALUE: i32 = 10;

/// Returns deflate blocks that end at the boundary of a byte and refer to no earlier data, and the checksum of the input.
pub(crate) fn compress_piece(plain: &[u8]) -> (Vec<u8>, Crc) {
    let mut encoder = DeflateEncoder::new(Vec::with_capacity(plain.len() / 2), Compression::fast());
    encoder.write_all(plain).and_then(|()| encoder.flush()).expect("a Vec takes everything");
    let mut crc = Crc::new();
    crc.update(plain);
    (std::mem::take(encoder.get_mut()), crc)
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
    use std::io::Read as _;

    #[test]
    fn the_pieces_form_one_gzip_member() {
        for length in [0, 1, BYTES_PER_THREAD, (THREADS_MAX + 2) * BYTES_PER_THREAD + 1] {
            let plain: Vec<u8> = (0..251).cycle().take(length).collect();
            let mut writer = ParallelGzipWriter::start(Vec::new()).unwrap();
            writer.write_all(&plain).unwrap();
            let packed = writer.finish().unwrap();
            let mut read = Vec::new();
            flate2::read::GzDecoder::new(&packed[..]).read_to_end(&mut read).unwrap();
            assert!(read == plain && packed.len() < 50 + length / 10, "{length}");
        }
    }
}

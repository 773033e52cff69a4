//! Builds a gzip stream from pieces that are compressed independently, so that clients can share a piece, and threads can share the work.
//!
//! The pieces form a single gzip member, because some readers, among them Konsul 0.6.0, stop after the first one.

use flate2::{Compression, Crc, write::DeflateEncoder};
use std::io::{self, Write};
use std::num::NonZeroUsize;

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

/// Compresses a stream on several threads.
pub(crate) struct ParallelGzipWriter<W> {
    out: W,
    pending: Vec<u8>,
    pending_bytes_max: usize,
    crc: Crc,
}

impl<W: Write> ParallelGzipWriter<W> {
    pub(crate) fn start(mut out: W) -> io::Result<ParallelGzipWriter<W>> {
        out.write_all(&GZIP_HEADER)?;
        let threads = std::thread::available_parallelism().map_or(1, NonZeroUsize::get).min(THREADS_MAX);
        Ok(ParallelGzipWriter {
            out,
            pending: Vec::new(),
            pending_bytes_max: threads * BYTES_PER_THREAD,
            crc: Crc::new(),
        })
    }

    pub(crate) fn finish(mut self) -> io::Result<W> {
        self.write_pending()?;
        self.out.write_all(&gzip_trailer(&self.crc))?;
        Ok(self.out)
    }

    fn write_pending(&mut self) -> io::Result<()> {
        let compress = |plain: &[u8]| {
            // Without the lower priority, the result is the same.
            let _ = rustix::process::nice(THREAD_NICE_VALUE);
            compress_piece(plain)
        };
        std::thread::scope(|scope| {
            let spawn = |plain| std::thread::Builder::new().spawn_scoped(scope, move || compress(plain));
            let threads = self.pending.chunks(BYTES_PER_THREAD).map(spawn).collect::<io::Result<Vec<_>>>()?;
            threads.into_iter().try_for_each(|thread| {
                let (blocks, crc) = thread.join().expect("the compression does not panic");
                self.crc.combine(&crc);
                self.out.write_all(&blocks)
            })
        })?;
        self.pending.clear();
        Ok(())
    }
}

impl<W: Write> Write for ParallelGzipWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.pending.len() == self.pending_bytes_max {
            self.write_pending()?;
        }
        let count = bytes.len().min(self.pending_bytes_max - self.pending.len());
        self.pending.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.write_pending()?;
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read as _;

    #[test]
    fn the_pieces_form_one_gzip_member() {
        for length in [0, 1, BYTES_PER_THREAD, THREADS_MAX * BYTES_PER_THREAD + 1] {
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

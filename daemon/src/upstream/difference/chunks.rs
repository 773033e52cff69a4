//! Splits a body into chunks whose boundaries depend on the content, so that a change leaves the other chunks as they are.

use crate::deflate::{GZIP_HEADER, compress_piece, gzip_trailer};
use crate::metrics::Gauge;
use flate2::Crc;
use konsul_api::number::to_u64;
use konsul_api::sync::lock;
use konsul_state::StreamHash;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock, Weak};

/// The window of the rolling hash, and the shortest chunk but the last. It is longer than the text that all elements of a list have in
/// common. A boundary in that text would repeat in each element, and one removed element would then move all later boundaries.
pub(super) const CHUNK_BYTES_MIN: usize = 1 << WINDOW_BITS;
const WINDOW_BITS: u32 = 10;
const CHUNK_BYTES_MAX: usize = 64 << 10;
/// One of 4,096 positions has a hash that is at least this, so a chunk has 5 KiB on average.
const BOUNDARY_HASH_MIN: u64 = u64::MAX << 52;
/// The base of the rolling hash, which is a polynomial. Any odd number with mixed bits would do.
const HASH_BASE: u64 = 0x9e37_79b9_7f4a_7c15;
/// The factor of the byte that leaves the window.
const OLDEST_BYTE_FACTOR: u64 = HASH_BASE.wrapping_pow(1 << WINDOW_BITS);
/// The memory that a chunk or a body takes in addition to its content, with its entries in maps.
const OVERHEAD_BYTES: usize = 256;

/// SHA-256 of a chunk, or of the digests of all chunks of a body.
pub(super) type Digest = [u8; 32];

/// Stores each chunk once, however many bodies contain it, and counts the memory. Cheap to clone.
#[derive(Clone)]
pub(super) struct ChunkPool {
    chunks: Arc<Mutex<HashMap<Digest, Weak<Chunk>>>>,
    used_bytes: Gauge,
}

/// Memory that counts as used until this is dropped.
pub(super) struct Charge {
    used_bytes: Gauge,
    bytes: u64,
}

pub(super) struct Chunk {
    pub(super) bytes: Box<[u8]>,
    pub(super) digest: Digest,
    deflated: OnceLock<DeflatedChunk>,
    pool: ChunkPool,
    _charge: Charge,
}

struct DeflatedChunk {
    blocks: Vec<u8>,
    crc: Crc,
    _charge: Charge,
}

/// The body of a response.
pub(super) struct ChunkedBody {
    pub(super) chunks: Box<[Arc<Chunk>]>,
    pub(super) digest: Digest,
    pub(super) length: usize,
    _charge: Charge,
}

impl ChunkPool {
    pub(super) fn new(used_bytes: Gauge) -> ChunkPool {
        ChunkPool { chunks: Arc::default(), used_bytes }
    }

    /// Returns the memory of all chunks and charges that exist, also of those that only a request in progress still uses.
    pub(super) fn used_bytes(&self) -> u64 {
        self.used_bytes.get()
    }

    pub(super) fn charge(&self, bytes: usize) -> Charge {
        let bytes = to_u64(bytes + OVERHEAD_BYTES);
        self.used_bytes.inc_by(bytes);
        Charge { used_bytes: self.used_bytes.clone(), bytes }
    }

    /// Returns the chunk with this content.
    pub(super) fn chunk(&self, bytes: &[u8]) -> Arc<Chunk> {
        let mut hash = StreamHash::default();
        hash.update(bytes);
        let digest = hash.sum();
        let mut chunks = lock(&self.chunks);
        if let Some(known) = chunks.get(&digest).and_then(Weak::upgrade) {
            return known;
        }
        let chunk = Arc::new(Chunk {
            bytes: bytes.into(),
            digest,
            deflated: OnceLock::new(),
            pool: self.clone(),
            _charge: self.charge(bytes.len()),
        });
        chunks.insert(digest, Arc::downgrade(&chunk));
        chunk
    }

    /// Returns the body that consists of these chunks.
    pub(super) fn join(&self, chunks: Vec<Arc<Chunk>>) -> ChunkedBody {
        let mut hash = StreamHash::default();
        chunks.iter().for_each(|chunk| hash.update(chunk.digest));
        ChunkedBody {
            digest: hash.sum(),
            length: chunks.iter().map(|chunk| chunk.bytes.len()).sum(),
            _charge: self.charge(size_of_val(chunks.as_slice())),
            chunks: chunks.into(),
        }
    }

    /// Splits a body. The result does not depend on `similar`, but the chunks that both have are only compared, which is many times faster
    /// than finding and hashing them.
    pub(super) fn split(&self, mut bytes: &[u8], similar: Option<&ChunkedBody>) -> ChunkedBody {
        let positions = similar.map(ChunkedBody::positions).unwrap_or_default();
        // The last chunk of `similar` is not reused, because it ends with its body, which need not be at a boundary.
        let known = similar.and_then(|body| body.chunks.split_last()).map_or(&[][..], |(_last, others)| others);
        let mut chunks = Vec::new();
        // The position in `known` of the chunk that probably comes next.
        let mut expected = 0;
        while !bytes.is_empty() {
            let chunk = match known.get(expected).filter(|chunk| bytes.starts_with(&chunk.bytes)) {
                Some(unchanged) => {
                    expected += 1;
                    Arc::clone(unchanged)
                }
                None => {
                    let chunk = self.chunk(&bytes[..first_chunk_length(bytes)]);
                    // If `similar` has this chunk elsewhere, the comparison continues after it.
                    expected = positions.get(&chunk.digest).map_or(expected, |position| position + 1);
                    chunk
                }
            };
            bytes = &bytes[chunk.bytes.len()..];
            chunks.push(chunk);
        }
        self.join(chunks)
    }
}

/// Returns the position of the first boundary, which depends only on the bytes before it. A boundary is where the rolling hash of the last
/// [`CHUNK_BYTES_MIN`] bytes is at least [`BOUNDARY_HASH_MIN`]. Without one, the chunk is as long as possible.
fn first_chunk_length(bytes: &[u8]) -> usize {
    let length_max = bytes.len().min(CHUNK_BYTES_MAX);
    let mut hash = 0u64;
    let mut length = 0;
    while length < length_max && (length < CHUNK_BYTES_MIN || hash < BOUNDARY_HASH_MIN) {
        // One byte enters the window. Once the window is full, its oldest byte leaves.
        let oldest = if length < CHUNK_BYTES_MIN { 0 } else { u64::from(bytes[length - CHUNK_BYTES_MIN]) };
        let change = u64::from(bytes[length]).wrapping_sub(oldest.wrapping_mul(OLDEST_BYTE_FACTOR));
        hash = hash.wrapping_add(change).wrapping_mul(HASH_BASE);
        length += 1;
    }
    length
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.used_bytes.dec_by(self.bytes);
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        let mut chunks = lock(&self.pool.chunks);
        // Another thread may have created the same chunk again.
        if chunks.get(&self.digest).is_some_and(|known| known.strong_count() == 0) {
            chunks.remove(&self.digest);
        }
    }
}

impl ChunkedBody {
    /// Returns the position of each chunk. For a repeated one, that is the first.
    pub(super) fn positions(&self) -> HashMap<&Digest, usize> {
        self.chunks.iter().enumerate().rev().map(|(position, chunk)| (&chunk.digest, position)).collect()
    }

    pub(super) fn to_vec(&self) -> Vec<u8> {
        self.chunks.iter().map(|chunk| &*chunk.bytes).collect::<Vec<_>>().concat()
    }

    /// Returns the body as gzip. Each chunk is compressed only once, for all bodies that contain it.
    pub(super) fn to_gzip(&self) -> Vec<u8> {
        let mut pieces = vec![&GZIP_HEADER[..]];
        let mut crc = Crc::new();
        for chunk in &self.chunks {
            let deflated = chunk.deflated.get_or_init(|| {
                let (blocks, crc) = compress_piece(&chunk.bytes);
                DeflatedChunk { _charge: chunk.pool.charge(blocks.len()), blocks, crc }
            });
            crc.combine(&deflated.crc);
            pieces.push(&deflated.blocks);
        }
        let trailer = gzip_trailer(&crc);
        pieces.push(&trailer);
        pieces.concat()
    }
}

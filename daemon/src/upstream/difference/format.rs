//! The format of a difference. Nodes of different versions exchange it, so another format needs another name of the content coding.
//!
//! | field | content |
//! |---|---|
//! | digest | 32 bytes that identify the new body |
//! | has base | whether the steps refer to the body that the receiver has named. Otherwise the difference contains the whole body |
//! | steps | their number, and each one: a run of the base's chunks to copy, or the length of a new chunk |
//! | frame | the new chunks, compressed with zstd. Its prefix consists of the base's chunks that no step copies |
//!
//! A changed chunk is nearly equal to the one that it replaces, so the frame contains little more than the changed bytes.

use super::chunks::{CHUNK_BYTES_MIN, Chunk, ChunkPool, ChunkedBody, Digest};
use bytes::Bytes;
use konsul_state::{DecodeError, Reader, Writer};
use std::ops::Range;
use std::sync::Arc;
use zstd::zstd_safe::{self, CCtx, CParameter, DCtx, InBuffer, OutBuffer};

const COPY_TAG: u8 = 0;
const NEW_TAG: u8 = 1;
/// The window covers the largest prefix and body together; zstd reduces it to their actual size. The tables of the fast levels are too small
/// for a long prefix, which the search for long matches makes up for.
const ZSTD_PARAMETERS: [CParameter; 3] =
    [CParameter::CompressionLevel(1), CParameter::WindowLog(26), CParameter::EnableLongDistanceMatching(true)];

/// A difference does not yield the body of its sender.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DifferenceError {
    #[error("read the difference")]
    Decode(#[from] DecodeError),
    #[error("the difference refers to data that this node does not have")]
    UnknownChunk,
    #[error("the response is larger than this node has accepted")]
    TooLarge,
    #[error("decompress the difference: {why}")]
    Decompress { why: &'static str },
    #[error("the result of the difference has a wrong digest")]
    WrongDigest,
}

enum Step {
    /// Copies the chunks of the base at these positions.
    Copy(Range<usize>),
    /// Takes a chunk of this length from the frame.
    New(usize),
}

/// A received difference whose steps are within the base and the limits.
pub(crate) struct Difference {
    pub(super) digest: Digest,
    base: Option<Arc<ChunkedBody>>,
    steps: Vec<Step>,
    frame: Bytes,
    pub(super) encoded_bytes: usize,
    /// The length of the new body.
    pub(crate) body_bytes: usize,
}

/// Returns the difference that turns `base` into `body`. Of the base, it contains only positions.
pub(super) fn encode(base: Option<&ChunkedBody>, body: &ChunkedBody) -> Vec<u8> {
    let positions = base.map(ChunkedBody::positions).unwrap_or_default();
    let known = chunks_of(base);
    let mut steps = Vec::new();
    let mut new_bytes = Vec::new();
    for chunk in &body.chunks {
        if let Some(Step::Copy(run)) = steps.last_mut()
            && known.get(run.end).is_some_and(|next| next.digest == chunk.digest)
        {
            run.end += 1;
        } else if let Some(&position) = positions.get(&chunk.digest) {
            steps.push(Step::Copy(position..position + 1));
        } else {
            steps.push(Step::New(chunk.bytes.len()));
            new_bytes.extend_from_slice(&chunk.bytes);
        }
    }
    let mut out = Writer::new();
    out.raw(&body.digest);
    out.bool(base.is_some());
    out.usize(steps.len());
    for step in &steps {
        match step {
            Step::Copy(run) => {
                out.u8(COPY_TAG);
                out.usize(run.start);
                out.usize(run.len());
            }
            Step::New(length) => {
                out.u8(NEW_TAG);
                out.usize(*length);
            }
        }
    }
    out.raw(&compress(&new_bytes, &replaced_bytes(known, &steps)).expect("any input can be compressed"));
    out.into_vec()
}

fn chunks_of(base: Option<&ChunkedBody>) -> &[Arc<Chunk>] {
    base.map_or(&[], |base| &base.chunks)
}

/// Returns the chunks of the base that no step copies.
fn replaced_bytes(known: &[Arc<Chunk>], steps: &[Step]) -> Vec<u8> {
    let mut replaced: Vec<&[u8]> = known.iter().map(|chunk| &*chunk.bytes).collect();
    for step in steps {
        if let Step::Copy(run) = step {
            replaced[run.clone()].fill(&[]);
        }
    }
    replaced.concat()
}

fn compress(bytes: &[u8], prefix: &[u8]) -> Result<Vec<u8>, zstd_safe::ErrorCode> {
    let mut context = CCtx::create();
    for parameter in ZSTD_PARAMETERS {
        context.set_parameter(parameter)?;
    }
    context.ref_prefix(prefix)?;
    let mut frame = Vec::with_capacity(zstd_safe::compress_bound(bytes.len()));
    context.compress2(&mut frame, bytes)?;
    Ok(frame)
}

/// Fails if the result is longer than `bytes_max`.
fn decompress(frame: &[u8], prefix: &[u8], bytes_max: usize) -> Result<Vec<u8>, zstd_safe::ErrorCode> {
    let mut context = DCtx::create();
    context.ref_prefix(prefix)?;
    let mut bytes = Vec::with_capacity(bytes_max);
    context.decompress(&mut bytes, frame)?;
    Ok(bytes)
}

impl Difference {
    /// Reads the steps, and checks their cost before any work. `offered`: the body that the request has named.
    pub(super) fn parse(
        encoded: &Bytes,
        offered: Option<&Arc<ChunkedBody>>,
        body_bytes_max: usize,
    ) -> Result<Difference, DifferenceError> {
        let mut reader = Reader::new(encoded);
        let digest = reader.array("digest")?;
        let base = if reader.bool("has base")? { Some(offered.ok_or(DifferenceError::UnknownChunk)?) } else { None };
        let known = chunks_of(base.map(Arc::as_ref));
        let mut steps = Vec::new();
        let mut body_bytes = 0usize;
        let mut chunk_count = 0;
        for _ in 0..reader.usize("number of steps")? {
            let step = read_step(&mut reader)?;
            let (chunks, bytes) = match &step {
                Step::Copy(run) => {
                    let copied = known.get(run.clone()).filter(|copied| !copied.is_empty());
                    let copied = copied.ok_or(DifferenceError::UnknownChunk)?;
                    (copied.len(), copied.iter().map(|chunk| chunk.bytes.len()).sum())
                }
                Step::New(length) => (1, *length),
            };
            chunk_count += chunks;
            body_bytes = body_bytes.saturating_add(bytes);
            if body_bytes > body_bytes_max || chunk_count > body_bytes_max.div_ceil(CHUNK_BYTES_MIN) {
                return Err(DifferenceError::TooLarge);
            }
            steps.push(step);
        }
        let frame = encoded.slice_ref(reader.rest());
        Ok(Difference { digest, base: base.cloned(), steps, frame, encoded_bytes: encoded.len(), body_bytes })
    }

    pub(super) fn has_base(&self) -> bool {
        self.base.is_some()
    }

    /// Returns the new body, if it has the digest that the sender has computed.
    pub(super) fn apply(&self, pool: &ChunkPool) -> Result<ChunkedBody, DifferenceError> {
        let known = chunks_of(self.base.as_deref());
        let new_length = self.steps.iter().map(|step| if let Step::New(length) = step { *length } else { 0 }).sum();
        // The frame contains all new chunks in a row, compressed against the chunks of the base that they replace.
        let new_bytes = decompress(&self.frame, &replaced_bytes(known, &self.steps), new_length)
            .map_err(|code| DifferenceError::Decompress { why: zstd_safe::get_error_name(code) })?;
        let mut new_bytes = Reader::new(&new_bytes);
        let mut chunks = Vec::new();
        for step in &self.steps {
            match step {
                Step::Copy(run) => chunks.extend_from_slice(&known[run.clone()]),
                Step::New(length) => chunks.push(pool.chunk(new_bytes.raw(*length, "new chunk")?)),
            }
        }
        let body = pool.join(chunks);
        if body.digest == self.digest { Ok(body) } else { Err(DifferenceError::WrongDigest) }
    }
}

/// Decodes a difference without a base while it arrives. Its frame is the whole body. The result is not verified.
pub(crate) struct BodyDecoder {
    context: DCtx<'static>,
    /// The position of the next input in the difference.
    position: usize,
    remaining_bytes: usize,
}

impl BodyDecoder {
    pub(super) fn new(beginning: &Difference) -> BodyDecoder {
        let position = beginning.encoded_bytes - beginning.frame.len();
        BodyDecoder { context: DCtx::create(), position, remaining_bytes: beginning.body_bytes }
    }

    pub(crate) fn position(&self) -> usize {
        self.position
    }

    /// Returns the next piece of the body, which is empty if more of the difference is needed. `received`: all of it that has arrived.
    pub(crate) fn next_piece(&mut self, received: &[u8]) -> Result<Vec<u8>, DifferenceError> {
        let mut piece = Vec::with_capacity(DCtx::out_size());
        if self.remaining_bytes > 0 {
            let mut input = InBuffer::around(&received[self.position..]);
            let decoded = self.context.decompress_stream(&mut OutBuffer::around(&mut piece), &mut input);
            decoded.map_err(|code| DifferenceError::Decompress { why: zstd_safe::get_error_name(code) })?;
            self.position += input.pos();
            self.remaining_bytes = self.remaining_bytes.checked_sub(piece.len()).ok_or(DifferenceError::TooLarge)?;
        }
        Ok(piece)
    }
}

fn read_step(reader: &mut Reader<'_>) -> Result<Step, DecodeError> {
    match reader.u8("step")? {
        COPY_TAG => {
            let first = reader.usize("first chunk")?;
            Ok(Step::Copy(first..first.saturating_add(reader.usize("number of chunks")?)))
        }
        NEW_TAG => Ok(Step::New(reader.usize("length of a chunk")?)),
        _ => Err(DecodeError::Invalid { what: "step" }),
    }
}

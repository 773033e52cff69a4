//! Reads and writes frames on a byte stream. A received length is not trusted; header and payload are written in one buffer.

use super::protocol::{FRAME_BYTES_MAX, FrameKind};
use bytes::{Buf, Bytes, BytesMut};
use konsul_state::{Reader, Writer};
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt};

/// Memory that is allocated at most ahead of the bytes that have arrived.
const READ_AHEAD_BYTES: usize = 256 << 10;
const LENGTH_PREFIX_BYTES: usize = 4;

/// One frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) kind: FrameKind,
    pub(super) id: u64,
    /// The payload, which shares the buffer that the frame was read into.
    pub(super) payload: Bytes,
}

/// The reason why a frame could not be read. The stream can no longer be used.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    #[error("the connection broke")]
    Read(#[source] io::Error),
    #[error("the connection was closed")]
    Closed,
    #[error("the connection ended in the middle of a frame, {missing} bytes before its end")]
    Truncated { missing: usize },
    #[error("a frame of {bytes} bytes is longer than the {max} allowed here")]
    TooLong { bytes: usize, max: usize },
    #[error("a frame of {bytes} bytes is too short to be one")]
    TooShort { bytes: usize },
    #[error("a frame of the unknown kind {byte:#04x}; one of the nodes may have to be upgraded")]
    UnknownKind { byte: u8 },
}

/// The bytes read so far. Reading may be cancelled and continued.
#[derive(Debug)]
pub(super) struct FrameBuffer {
    bytes: BytesMut,
    frame_bytes_max: usize,
}

impl FrameBuffer {
    pub(super) fn new(frame_bytes_max: usize) -> FrameBuffer {
        FrameBuffer { bytes: BytesMut::new(), frame_bytes_max }
    }

    /// Sets the longest frame that is accepted from now on.
    pub(super) fn set_frame_bytes_max(&mut self, max: usize) {
        self.frame_bytes_max = max;
    }

    /// Returns the next frame. Cancel safe.
    pub(super) async fn next<R: AsyncRead + Unpin>(&mut self, from: &mut R) -> Result<Frame, FrameError> {
        loop {
            let missing = self.missing_bytes()?;
            if missing == 0 {
                return self.take_frame();
            }
            self.bytes.reserve(missing.min(READ_AHEAD_BYTES));
            let read = match from.read_buf(&mut self.bytes).await {
                // A killed process does not close its TLS session. The frame boundaries show whether data is missing.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => 0,
                read => read.map_err(FrameError::Read)?,
            };
            if read == 0 {
                let at_border = self.bytes.is_empty();
                return Err(if at_border { FrameError::Closed } else { FrameError::Truncated { missing } });
            }
        }
    }

    fn next_frame_length(&self) -> Option<usize> {
        let length = self.bytes.first_chunk::<LENGTH_PREFIX_BYTES>()?;
        Some(usize::try_from(u32::from_le_bytes(*length)).expect("usize has 32 bits at least"))
    }

    /// Returns how many bytes the frame still lacks, as far as that is known.
    fn missing_bytes(&self) -> Result<usize, FrameError> {
        let Some(bytes) = self.next_frame_length() else {
            return Ok(LENGTH_PREFIX_BYTES - self.bytes.len());
        };
        if bytes > self.frame_bytes_max {
            return Err(FrameError::TooLong { bytes, max: self.frame_bytes_max });
        }
        Ok((LENGTH_PREFIX_BYTES + bytes).saturating_sub(self.bytes.len()))
    }

    fn take_frame(&mut self) -> Result<Frame, FrameError> {
        let length = self.next_frame_length().expect("nothing is missing");
        self.bytes.advance(LENGTH_PREFIX_BYTES);
        let frame = self.bytes.split_to(length).freeze();
        let mut from = Reader::new(&frame);
        let short = |_| FrameError::TooShort { bytes: length };
        let byte = from.u8("kind").map_err(short)?;
        let id = from.u64("request id").map_err(short)?;
        let kind = FrameKind::from_byte(byte).ok_or(FrameError::UnknownKind { byte })?;
        Ok(Frame { kind, id, payload: frame.slice_ref(from.rest()) })
    }
}

/// The error for a message that is longer than a frame may be. Nothing was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a message of {bytes} bytes is longer than the {FRAME_BYTES_MAX} a frame takes")]
pub(super) struct MessageTooLong {
    pub(super) bytes: usize,
}

/// Appends a frame to `out`; `payload` appends its payload. On an error, `out` is unchanged.
pub(super) fn encode_into(
    out: &mut Vec<u8>,
    kind: FrameKind,
    id: u64,
    payload: impl FnOnce(&mut Vec<u8>),
) -> Result<(), MessageTooLong> {
    let start = out.len();
    out.extend_from_slice(&[0; LENGTH_PREFIX_BYTES]);
    with_writer(out, |out| {
        out.u8(kind.to_byte());
        out.u64(id);
    });
    payload(out);
    let bytes = out.len() - start - LENGTH_PREFIX_BYTES;
    match u32::try_from(bytes) {
        Ok(length) if bytes <= FRAME_BYTES_MAX => {
            out[start..start + LENGTH_PREFIX_BYTES].copy_from_slice(&length.to_le_bytes());
            Ok(())
        }
        Ok(_) | Err(_) => {
            out.truncate(start);
            Err(MessageTooLong { bytes })
        }
    }
}

/// Lets a `Writer` append to a byte vector.
pub(super) fn with_writer(out: &mut Vec<u8>, write: impl FnOnce(&mut Writer)) {
    let mut writer = Writer::from_buffer(std::mem::take(out));
    write(&mut writer);
    *out = writer.into_vec();
}

/// Empties a buffer for reuse, and frees the memory that a large message took.
pub(super) fn clear_and_shrink(out: &mut Vec<u8>) {
    const RETAINED_CAPACITY_BYTES: usize = 2 << 20;
    out.clear();
    out.shrink_to(RETAINED_CAPACITY_BYTES);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    async fn read_all(mut bytes: &[u8], max: usize) -> (Vec<Frame>, FrameError) {
        let mut buffer = FrameBuffer::new(max);
        let mut frames = Vec::new();
        loop {
            match buffer.next(&mut bytes).await {
                Ok(frame) => frames.push(frame),
                Err(error) => return (frames, error),
            }
        }
    }

    #[tokio::test]
    async fn frames_round_trip_and_share_their_buffer() {
        let mut out = Vec::new();
        encode_into(&mut out, FrameKind::Append, 300, |out| out.extend_from_slice(b"abc")).unwrap();
        encode_into(&mut out, FrameKind::Working, 0, |_| {}).unwrap();
        let (frames, end) = read_all(&out, FRAME_BYTES_MAX).await;
        let first = Frame { kind: FrameKind::Append, id: 300, payload: Bytes::from_static(b"abc") };
        assert_eq!(frames, [first, Frame { kind: FrameKind::Working, id: 0, payload: Bytes::new() }]);
        assert!(matches!(end, FrameError::Closed));
    }

    #[tokio::test]
    async fn an_oversized_frame_is_refused_before_its_body_is_read() {
        let (_, error) = read_all(&u32::MAX.to_le_bytes(), FRAME_BYTES_MAX).await;
        assert!(matches!(error, FrameError::TooLong { bytes: 0xffff_ffff, max: FRAME_BYTES_MAX }), "{error}");
    }

    #[tokio::test]
    async fn an_announced_length_allocates_no_more_than_the_read_ahead() {
        let (mut ours, theirs) = tokio::io::duplex(64);
        let mut bytes = u32::try_from(FRAME_BYTES_MAX).unwrap().to_le_bytes().to_vec();
        bytes.push(1);
        tokio::io::AsyncWriteExt::write_all(&mut ours, &bytes).await.unwrap();
        drop(ours);
        let mut theirs = theirs;
        let mut buffer = FrameBuffer::new(FRAME_BYTES_MAX);
        assert!(matches!(buffer.next(&mut theirs).await, Err(FrameError::Truncated { .. })));
        assert!(buffer.bytes.capacity() <= 2 * READ_AHEAD_BYTES, "{}", buffer.bytes.capacity());
    }

    #[tokio::test]
    async fn a_stream_that_ends_inside_a_frame_is_truncated_not_closed() {
        let mut out = Vec::new();
        encode_into(&mut out, FrameKind::Vote, 1, |out| out.extend_from_slice(b"abc")).unwrap();
        out.pop();
        assert!(matches!(read_all(&out, FRAME_BYTES_MAX).await.1, FrameError::Truncated { missing: 1 }));
    }

    #[test]
    fn encoding_a_message_too_long_for_a_frame_leaves_the_buffer_unchanged() {
        let mut out = b"before".to_vec();
        let error =
            encode_into(&mut out, FrameKind::Forward, 1, |out| out.resize(out.len() + FRAME_BYTES_MAX, 0)).unwrap_err();
        assert_eq!((error.bytes, out.as_slice()), (FRAME_BYTES_MAX + 2, b"before".as_slice()));
    }

    proptest! {
        #[test]
        fn random_bytes_are_an_error_never_a_panic(bytes: Vec<u8>) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let (_, _) = runtime.block_on(read_all(&bytes, FRAME_BYTES_MAX));
        }
    }
}

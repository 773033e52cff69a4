//! The body of a server's response, piece by piece.
//!
//! A link asks for gzip whatever its client accepts, because its line may be slow. That covers the responses that are no differences, such as
//! those that are too large for one. They are decompressed here, so that clients share them as any others.

use crate::http::protocol::headers::value;
use bytes::Bytes;
use flate2::write::GzDecoder;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{ACCEPT_ENCODING, CONTENT_ENCODING, HeaderMap};
use std::io::{self, Write as _};

/// The compressed bytes that are decoded at a time. They yield 1 MiB at most, whatever the other datacenter sends.
const INPUT_BYTES_MAX: usize = 1 << 10;

pub(super) struct ReceivedBody {
    incoming: Incoming,
    /// On the heap, so that a query stays small while it waits.
    decompressor: Option<Box<Decompressor>>,
}

struct Decompressor {
    decoder: GzDecoder<Vec<u8>>,
    /// Received, and not decoded yet.
    input: Bytes,
}

/// Makes gzip the first coding that a request accepts. Servers look for it only there.
pub(super) fn ask_for_gzip(request: &mut HeaderMap) {
    let offered = request.insert(ACCEPT_ENCODING, value::ENCODING_GZIP);
    if let Some(coding) = offered {
        request.append(ACCEPT_ENCODING, coding);
    }
}

impl ReceivedBody {
    pub(super) fn unchanged(incoming: Incoming) -> ReceivedBody {
        ReceivedBody { incoming, decompressor: None }
    }

    /// Decompresses the body if `headers` say that it needs that, and removes their coding.
    pub(super) fn decompressed(incoming: Incoming, headers: &mut HeaderMap) -> ReceivedBody {
        let is_compressed = headers.remove(CONTENT_ENCODING).is_some_and(|coding| coding == value::ENCODING_GZIP);
        if !is_compressed {
            return ReceivedBody::unchanged(incoming);
        }
        let decompressor = Decompressor { decoder: GzDecoder::new(Vec::new()), input: Bytes::new() };
        ReceivedBody { incoming, decompressor: Some(Box::new(decompressor)) }
    }

    /// Returns the next piece of the body, decompressed if necessary, or `None` at its end. No data is lost if the future is dropped.
    pub(super) async fn next_chunk(&mut self) -> Option<io::Result<Bytes>> {
        let Some(decompressor) = &mut self.decompressor else { return next_data(&mut self.incoming).await };
        loop {
            if decompressor.input.is_empty() {
                decompressor.input = match next_data(&mut self.incoming).await {
                    Some(Ok(input)) => input,
                    Some(Err(error)) => return Some(Err(error)),
                    // The input has ended. `finish` verifies the checksum and returns the last piece. The decompressor is taken, so this
                    // happens once.
                    None => return Some(self.decompressor.take()?.decoder.finish().map(Bytes::from)),
                };
            }
            let input = decompressor.input.split_to(decompressor.input.len().min(INPUT_BYTES_MAX));
            if let Err(error) = decompressor.decoder.write_all(&input) {
                return Some(Err(error));
            }
            let output = std::mem::take(decompressor.decoder.get_mut());
            if !output.is_empty() {
                return Some(Ok(output.into()));
            }
        }
    }
}

/// Returns the next piece as it was sent. Trailers are skipped.
async fn next_data(body: &mut Incoming) -> Option<io::Result<Bytes>> {
    loop {
        match body.frame().await?.map(|frame| frame.into_data()) {
            Ok(Ok(piece)) => return Some(Ok(piece)),
            Ok(Err(_trailers)) => {}
            Err(error) => return Some(Err(io::Error::other(error))),
        }
    }
}

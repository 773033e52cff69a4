//! Compresses responses for clients that accept gzip.

use crate::http::limits::MemoryFull;
use crate::http::protocol::body::Body;
use crate::http::protocol::error::ApiResult;
use crate::http::protocol::headers::{self, value};
use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use hyper::Response;
use hyper::header::{ACCEPT_ENCODING, CONTENT_ENCODING, HeaderMap};
use std::io::Write as _;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// Compressing a smaller body costs more than it saves.
const COMPRESSIBLE_BYTES_MIN: usize = 1024;

/// The compressed form of a body that several clients get. As an extension of their responses, it lets only the first one compress it.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedCompressedBody(pub(crate) Arc<OnceCell<Bytes>>);

/// Returns the body of a response that is worth compressing, if the client accepts gzip. Servers may have compressed a forwarded response.
pub(crate) fn compressible_body(request: &HeaderMap, response: &Response<Body>) -> Option<Bytes> {
    let (Body::Full(bytes) | Body::FullUnbudgeted(bytes)) = response.body() else { return None };
    let is_packed = response.headers().contains_key(CONTENT_ENCODING);
    (bytes.len() >= COMPRESSIBLE_BYTES_MIN && !is_packed && is_accepted_by(request)).then(|| bytes.clone())
}

pub(crate) fn compress(bytes: &[u8], effort: Compression) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::with_capacity(bytes.len() / 4), effort);
    encoder.write_all(bytes).expect("a Vec takes everything");
    encoder.finish().expect("a Vec takes everything")
}

/// Replaces the body by its compressed form.
pub(crate) fn replace_body(response: &mut Response<Body>, compressed: Bytes) {
    response.headers_mut().insert(CONTENT_ENCODING, value::ENCODING_GZIP);
    *response.body_mut() = Body::FullUnbudgeted(compressed);
}

/// Returns 200 with JSON that is sent while it is produced. `send` starts that, compressed or not.
pub(crate) fn streamed_json_response(
    request: &HeaderMap,
    send: impl FnOnce(bool) -> Result<Body, MemoryFull>,
) -> ApiResult {
    let compressed = is_accepted_by(request);
    let mut response = headers::ok_response(value::MIME_JSON, send(compressed)?);
    if compressed {
        response.headers_mut().insert(CONTENT_ENCODING, value::ENCODING_GZIP);
    }
    Ok(response)
}

/// Returns whether the client accepts gzip.
pub(crate) fn is_accepted_by(request: &HeaderMap) -> bool {
    let Some(accepted) = request.get(ACCEPT_ENCODING).and_then(|value| value.to_str().ok()) else {
        return false;
    };
    accepted.split(',').any(|part| {
        let (coding, quality) = part.split_once(';').unwrap_or((part, ""));
        let quality = quality.trim().strip_prefix("q=").unwrap_or("1");
        coding.trim().eq_ignore_ascii_case("gzip") && quality.parse::<f32>().is_ok_and(|quality| quality > 0.0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header::HeaderValue;

    #[test]
    fn only_long_responses_are_compressed_for_clients_that_accept_gzip() {
        let table = [
            ("gzip", true),
            ("deflate, gzip;q=0.5", true),
            ("GZIP ; q=1", true),
            ("gzip;q=0", false),
            ("identity", false),
            ("", false),
        ];
        for (accepted, expected) in table {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT_ENCODING, HeaderValue::from_static(accepted));
            assert_eq!(is_accepted_by(&headers), expected, "{accepted}");
            for length in [COMPRESSIBLE_BYTES_MIN - 1, COMPRESSIBLE_BYTES_MIN] {
                let response = headers::ok_response(value::MIME_JSON, Body::from(vec![b'1'; length]));
                assert_eq!(
                    compressible_body(&headers, &response).is_some(),
                    expected && length == COMPRESSIBLE_BYTES_MIN,
                    "{accepted} {length}"
                );
            }
        }
        assert!(!is_accepted_by(&HeaderMap::new()));
    }
}

//! The headers with which two nodes agree on a difference. A sender that does not know them responds as usual.

use super::chunks::Digest;
use hyper::header::{ACCEPT_ENCODING, CONTENT_ENCODING, HeaderMap, HeaderName, HeaderValue};
use konsul_api::text::{from_hex, hex};

/// The content coding of a difference.
const CODING: HeaderValue = HeaderValue::from_static("konsul-difference");
/// The digest of the body that the receiver has.
const BASE_HEADER: HeaderName = HeaderName::from_static("x-konsul-base");
/// The largest body that the receiver can rebuild. A request without this header contains no offer.
pub(crate) const BYTES_MAX_HEADER: HeaderName = HeaderName::from_static("x-konsul-bytes-max");

/// The statement of a receiver that it accepts a difference.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Offer {
    pub(super) base: Option<Digest>,
    pub(crate) body_bytes_max: usize,
}

impl Offer {
    pub(crate) fn from_headers(request: &HeaderMap) -> Option<Offer> {
        let body_bytes_max = request.get(BYTES_MAX_HEADER)?.to_str().ok()?.parse().ok()?;
        let base = request.get(BASE_HEADER).and_then(|digest| from_hex(digest.as_bytes()));
        request
            .get_all(ACCEPT_ENCODING)
            .iter()
            .any(|coding| *coding == CODING)
            .then_some(Offer { base, body_bytes_max })
    }

    /// Adds the offer to a request. The codings that the request already accepts stay valid for a response that is no difference.
    pub(super) fn write_headers(self, request: &mut HeaderMap) {
        request.append(ACCEPT_ENCODING, CODING);
        request.insert(BYTES_MAX_HEADER, HeaderValue::from(self.body_bytes_max));
        match self.base {
            Some(digest) => request.insert(BASE_HEADER, hex(&digest).parse().expect("digits are a header value")),
            None => request.remove(BASE_HEADER),
        };
    }
}

pub(crate) fn mark_as_difference(response: &mut HeaderMap) {
    response.insert(CONTENT_ENCODING, CODING);
}

pub(crate) fn is_difference(response: &HeaderMap) -> bool {
    response.get(CONTENT_ENCODING).is_some_and(|coding| *coding == CODING)
}

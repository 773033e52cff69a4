//! How long an agent may cache a response for an outage. Servers describe this in headers of each response that it may cache.

use crate::http::protocol::headers::name;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use konsul_api::time::millis;
use konsul_state::Index;
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CacheValidity {
    /// The index of the state from which the response was read. The client may have lost permissions after it.
    pub(crate) state_index: Index,
    /// How long the client's token is still valid; `None`: it does not expire.
    pub(crate) token_ttl: Option<Duration>,
}

impl CacheValidity {
    /// Adds the headers to a response.
    pub(crate) fn write_headers(self, headers: &mut HeaderMap) {
        headers.insert(name::STATE_INDEX, HeaderValue::from(self.state_index.get()));
        if let Some(left) = self.token_ttl {
            headers.insert(name::TOKEN_VALID_FOR_MS, HeaderValue::from(millis(left)));
        }
    }

    /// Reads the headers of a response. Returns `None` if the response must not be cached.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Option<CacheValidity> {
        let number = |name: HeaderName| headers.get(name)?.to_str().ok()?.parse::<u64>().ok();
        let state_index = Index::new(number(name::STATE_INDEX)?);
        Some(CacheValidity { state_index, token_ttl: number(name::TOKEN_VALID_FOR_MS).map(Duration::from_millis) })
    }

    /// Returns whether the client may still have the response. `revoked`: the index of the newest change that took permissions from
    /// clients.
    pub(crate) fn is_valid(self, revoked: Index, age: Duration) -> bool {
        self.state_index >= revoked && self.token_ttl.is_none_or(|left| age < left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_valid_until_permissions_are_revoked_or_its_token_expires() {
        let second = Duration::from_secs(1);
        for token_ttl in [None, Some(3 * second)] {
            let mut headers = HeaderMap::new();
            assert_eq!(CacheValidity::from_headers(&headers), None);
            CacheValidity { state_index: Index::new(5), token_ttl }.write_headers(&mut headers);
            let validity = CacheValidity::from_headers(&headers).unwrap();
            assert_eq!(validity, CacheValidity { state_index: Index::new(5), token_ttl });
            assert!(validity.is_valid(Index::new(5), 2 * second) && !validity.is_valid(Index::new(6), 2 * second));
            assert_eq!(validity.is_valid(Index::new(5), 3 * second), token_ttl.is_none());
        }
    }
}

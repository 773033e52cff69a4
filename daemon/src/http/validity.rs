//! How long an agent may cache a response for an outage. Servers describe this in headers of each response that it may cache.

use crate::http::protocol::headers::name;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use konsul_api::time::millis;
use konsul_state::Index;
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Validity {
    /// The index of the state from which the response was read. The client may have lost permissions after it.
    pub(crate) state: Index,
    /// How long the client's token is still valid; `None`: it does not expire.
    pub(crate) left: Option<Duration>,
}

impl Validity {
    /// Adds the headers to a response.
    pub(crate) fn put(self, headers: &mut HeaderMap) {
        headers.insert(name::STATE, HeaderValue::from(self.state.get()));
        if let Some(left) = self.left {
            headers.insert(name::VALID_FOR, HeaderValue::from(millis(left)));
        }
    }

    /// Reads the headers of a response. Returns `None` if the response must not be cached.
    pub(crate) fn of(headers: &HeaderMap) -> Option<Validity> {
        let number = |name: HeaderName| headers.get(name)?.to_str().ok()?.parse::<u64>().ok();
        let state = Index::new(number(name::STATE)?);
        Some(Validity { state, left: number(name::VALID_FOR).map(Duration::from_millis) })
    }

    /// Returns whether the client may still have the response. `revoked`: the index of the newest change that took permissions from
    /// clients.
    pub(crate) fn holds(self, revoked: Index, age: Duration) -> bool {
        self.state >= revoked && self.left.is_none_or(|left| age < left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_holds_until_clients_lose_rights_or_its_token_expires() {
        let second = Duration::from_secs(1);
        for left in [None, Some(3 * second)] {
            let mut headers = HeaderMap::new();
            assert_eq!(Validity::of(&headers), None);
            Validity { state: Index::new(5), left }.put(&mut headers);
            let validity = Validity::of(&headers).unwrap();
            assert_eq!(validity, Validity { state: Index::new(5), left });
            assert!(validity.holds(Index::new(5), 2 * second) && !validity.holds(Index::new(6), 2 * second));
            assert_eq!(validity.holds(Index::new(5), 3 * second), left.is_none());
        }
    }
}

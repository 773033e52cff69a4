//! Decides whether the last response of another datacenter may still be used while the link to it is down.
//!
//! A server adds a grant to each response that it has got over a link, and to each error that a link has caused. So an agent can tell an
//! outage from a loss of permissions, although it knows nothing about links.

use hyper::header::{HeaderMap, HeaderName};
use konsul_state::Index;

/// The permissions with which another datacenter has answered, or with which it would answer now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkGrant {
    /// The index of a state of that datacenter that has its policy for the link. It is zero until a server has reached that datacenter.
    pub policy_index: Index,
    /// Identifies the link and the rules of a DNS client. It is 0 over HTTP, where the revocations of this cluster cover both.
    pub rules_hash: u64,
}

impl LinkGrant {
    pub const HEADER: HeaderName = HeaderName::from_static("x-konsul-linked");

    pub fn of_policy(policy_index: Index) -> LinkGrant {
        LinkGrant { policy_index, rules_hash: 0 }
    }

    /// Returns whether a response with this grant may be used, if `current` is the grant of a later request.
    pub fn still_applies(self, current: LinkGrant) -> bool {
        self.rules_hash == current.rules_hash && self.policy_index >= current.policy_index
    }

    pub fn write_header(self, headers: &mut HeaderMap) {
        let text = format!("{}/{}", self.policy_index, self.rules_hash);
        headers.insert(LinkGrant::HEADER, text.try_into().expect("digits are a header value"));
    }

    /// Returns `None` if the response has not crossed a link.
    pub fn from_headers(headers: &HeaderMap) -> Option<LinkGrant> {
        let (index, hash) = headers.get(LinkGrant::HEADER)?.to_str().ok()?.split_once('/')?;
        Some(LinkGrant { policy_index: Index::new(index.parse().ok()?), rules_hash: hash.parse().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_is_read_as_it_was_written() {
        let mut headers = HeaderMap::new();
        assert_eq!(LinkGrant::from_headers(&headers), None);
        let grant = LinkGrant { policy_index: Index::new(7), rules_hash: u64::MAX };
        grant.write_header(&mut headers);
        assert_eq!(LinkGrant::from_headers(&headers), Some(grant));
    }
}

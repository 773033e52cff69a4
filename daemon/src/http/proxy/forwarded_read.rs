//! Recognizes equal reads on an agent.

use crate::http::protocol::headers::name;
use crate::http::protocol::path;
use crate::link::PERMISSIONS_HEADER;
use crate::upstream;
use http_body_util::{Either, Full};
use hyper::header::{ACCEPT_ENCODING, AUTHORIZATION, HOST, HeaderMap, HeaderName};
use hyper::{Request, Uri};
use konsul_api::number::to_u64;
use sha2::{Digest as _, Sha256};
use std::borrow::Cow;
use std::num::NonZeroU64;

/// The headers on which the response to a read depends. The host name counts, because that of a tenant only serves the tenant's routes.
const VARY_HEADERS: [HeaderName; 7] = [
    HOST,
    ACCEPT_ENCODING,
    AUTHORIZATION,
    HeaderName::from_static("x-consul-token"),
    PERMISSIONS_HEADER,
    name::NOT_LOCAL,
    name::FOR_HOST,
];

/// How long a read waits for the next response. After that, this host checks whether clients still repeat the read.
const REFRESH_WAIT: &str = "60s";

/// Identifies a read. It is a hash, because a read contains the token of its client and may be long.
pub(crate) type ReadDigest = [u8; 32];

/// A read with everything on which its response depends, and nothing else. So equal reads may have the same response.
#[derive(Debug, Clone)]
pub(crate) struct ForwardedRead {
    target: Uri,
    headers: HeaderMap,
}

impl ForwardedRead {
    pub(crate) fn from_request(uri: &Uri, headers: &HeaderMap) -> ForwardedRead {
        let mut vary_headers = HeaderMap::new();
        for name in VARY_HEADERS {
            for value in headers.get_all(&name) {
                vary_headers.append(name.clone(), value.clone());
            }
        }
        let target = uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
        ForwardedRead { target, headers: vary_headers }
    }

    pub(crate) fn is_blocking(&self) -> bool {
        !filter_params(&self.target, is_blocking_param).is_empty()
    }

    /// Returns the same read without waiting for a change.
    pub(crate) fn non_blocking(&self) -> ForwardedRead {
        ForwardedRead { target: without_params(&self.target, is_blocking_param), headers: self.headers.clone() }
    }

    /// Returns the read that waits for the response after the one with this index. `self` must not wait. `None`: it would be too long.
    pub(crate) fn blocking_after_index(&self, seen: NonZeroU64) -> Option<ForwardedRead> {
        self.with_params(&format!("index={seen}&wait={REFRESH_WAIT}"))
    }

    /// Returns the same read for a server without a leader. `None`: it would be too long.
    pub(crate) fn with_stale_param(&self) -> Option<ForwardedRead> {
        self.with_params("stale")
    }

    fn with_params(&self, parameters: &str) -> Option<ForwardedRead> {
        let separator = if self.target.query().is_some() { '&' } else { '?' };
        let target = format!("{}{separator}{parameters}", self.target);
        Some(ForwardedRead { target: target.parse().ok()?, headers: self.headers.clone() })
    }

    pub(crate) fn target(&self) -> &Uri {
        &self.target
    }

    pub(crate) fn digest(&self) -> ReadDigest {
        let mut hasher = Sha256::new();
        let mut add = |part: &[u8]| {
            hasher.update(to_u64(part.len()).to_le_bytes());
            hasher.update(part);
        };
        add(self.target.path().as_bytes());
        // Only the order of parameters with the same name can matter.
        let mut pairs: Vec<&str> = self.target.query().unwrap_or_default().split(['&', ';']).collect();
        pairs.sort_by_cached_key(|pair| param_name(pair));
        add(pairs.join("&").as_bytes());
        for name in VARY_HEADERS {
            for value in self.headers.get_all(&name) {
                add(name.as_str().as_bytes());
                add(value.as_bytes());
            }
        }
        hasher.finalize().into()
    }

    pub(crate) fn request(&self) -> Request<upstream::Body> {
        let mut request = Request::new(Either::Left(Full::default()));
        *request.uri_mut() = self.target.clone();
        *request.headers_mut() = self.headers.clone();
        request
    }
}

/// Returns whether the parameter with this name makes a read wait for a change.
pub(crate) fn is_blocking_param(name: &[u8]) -> bool {
    matches!(name, b"index" | b"wait")
}

/// Returns the parameters whose names `keeps` accepts, as they were sent.
pub(crate) fn filter_params(target: &Uri, keeps: impl Fn(&[u8]) -> bool) -> String {
    let pairs = target.query().unwrap_or_default().split(['&', ';']);
    let kept: Vec<&str> =
        pairs.filter(|pair| !pair.is_empty() && keeps(&param_name(pair).unwrap_or_default())).collect();
    kept.join("&")
}

/// Returns the path with the parameters whose names `drops` does not accept.
pub(crate) fn without_params(target: &Uri, drops: impl Fn(&[u8]) -> bool) -> Uri {
    let path = target.path();
    let rest = filter_params(target, |name| !drops(name));
    let target = if rest.is_empty() { path.to_owned() } else { format!("{path}?{rest}") };
    target.parse().expect("a part of a valid target is valid")
}

/// Returns the decoded name of a parameter.
fn param_name(pair: &str) -> Option<Cow<'_, [u8]>> {
    path::unescape(pair.split('=').next().unwrap_or_default().as_bytes(), true)
}

#[cfg(test)]
mod tests {
    use super::*;

    type HeaderPairs<'l> = &'l [(&'l str, &'l str)];

    fn read(uri: &str, lines: HeaderPairs<'_>) -> ForwardedRead {
        let headers = lines.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        ForwardedRead::from_request(&uri.parse().unwrap(), &headers)
    }

    #[test]
    fn reads_are_compared_only_by_what_affects_the_response() {
        let token = ("x-consul-token", "a");
        let first = read("/v1/kv/a?index=7", &[token, ("user-agent", "x")]);
        assert_eq!(first.digest(), read("/v1/kv/a?index=7", &[("user-agent", "y"), token]).digest());
        let others: [(&str, HeaderPairs<'_>); 7] = [
            ("/v1/kv/a?index=8", &[token]),
            ("/v1/kv/b?index=7", &[token]),
            ("/v1/kv/a?index=7", &[]),
            ("/v1/kv/a?index=7", &[("x-consul-token", "b")]),
            ("/v1/kv/a?index=7", &[("authorization", "a")]),
            ("/v1/kv/a?index=7", &[token, ("accept-encoding", "gzip")]),
            ("/v1/kv/a?index=7", &[token, ("host", "login.example.com")]),
        ];
        for (uri, lines) in others {
            assert_ne!(first.digest(), read(uri, lines).digest(), "{uri} {lines:?}");
        }
        let digest = |uri| read(uri, &[]).digest();
        assert_eq!(digest("/v1/health/service/a?stale&passing"), digest("/v1/health/service/a?passing&stale"));
        assert_ne!(digest("/v1/kv/a?dc=a&%64c=b"), digest("/v1/kv/a?%64c=b&dc=a"));
        assert_eq!(first.request().headers().len(), 1, "only what is compared is sent");
    }

    #[test]
    fn the_non_blocking_form_of_a_read_drops_only_the_index_and_wait_parameters() {
        for (uri, expected) in [
            ("/v1/kv/a", "/v1/kv/a"),
            ("/v1/kv/a?index=7&wait=5m", "/v1/kv/a"),
            ("/v1/kv/a?stale;%69ndex=7&&indexes=1&token=a%26wait", "/v1/kv/a?stale&indexes=1&token=a%26wait"),
        ] {
            let read = read(uri, &[("x-consul-token", "a")]).non_blocking();
            assert_eq!((read.target.to_string().as_str(), read.headers.len()), (expected, 1));
        }
    }

    #[test]
    fn a_follow_up_blocking_query_replaces_index_and_wait_and_keeps_the_other_parameters() {
        for (uri, expected) in [
            ("/v1/kv/a?index=7", "/v1/kv/a?index=9&wait=60s"),
            ("/v1/kv/a?stale&index=7&raw", "/v1/kv/a?stale&raw&index=9&wait=60s"),
        ] {
            let next = read(uri, &[("x-consul-token", "a")])
                .non_blocking()
                .blocking_after_index(NonZeroU64::new(9).unwrap())
                .unwrap();
            assert_eq!((next.target.to_string().as_str(), next.headers.len()), (expected, 1));
        }
        let longest = format!("/v1/kv/{}", "a".repeat(65_520));
        assert!(read(&longest, &[]).blocking_after_index(NonZeroU64::MAX).is_none());
    }
}

//! Headers of responses. Names and values are created once, not per request.

use crate::http::protocol::body::Body;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, PRAGMA};
use hyper::{Response, StatusCode};
use konsul_api::time::millis;
use konsul_replication::raft::{Consistency, LeaderContact};
use konsul_state::Index;

/// On the wire, the first letter of each word is in upper case, which is exactly Consul's spelling.
pub(crate) mod name {
    use hyper::header::HeaderName;

    pub(crate) const INDEX: HeaderName = HeaderName::from_static("x-consul-index");
    pub(crate) const KNOWN_LEADER: HeaderName = HeaderName::from_static("x-consul-knownleader");
    pub(crate) const LAST_CONTACT: HeaderName = HeaderName::from_static("x-consul-lastcontact");
    pub(crate) const EFFECTIVE_CONSISTENCY: HeaderName = HeaderName::from_static("x-consul-effective-consistency");
    pub(crate) const CACHE_STATUS: HeaderName = HeaderName::from_static("x-cache");
    pub(crate) const REASON: HeaderName = HeaderName::from_static("x-consul-reason");
    pub(crate) const CONTENT_HASH: HeaderName = HeaderName::from_static("x-consul-contenthash");
    pub(crate) const LEADER_REDIRECT: HeaderName = HeaderName::from_static("x-leader-redirect");
    pub(crate) const ARCHIVE_INFO: HeaderName = HeaderName::from_static("x-konsul-archive");
    pub(crate) const LOG_SEGMENT_INFO: HeaderName = HeaderName::from_static("x-konsul-segment");
    /// The permission that a client lacks.
    pub(crate) const MISSING_PERMISSION: HeaderName = HeaderName::from_static("x-konsul-missing");
    /// Why a request has failed, as a value for programs.
    pub(crate) const ERROR_REASON: HeaderName = HeaderName::from_static("x-konsul-reason");
    /// Marks a list from which elements are missing because the client lacks the permissions for them.
    pub(crate) const FILTERED_BY_ACLS: HeaderName = HeaderName::from_static("x-consul-results-filtered-by-acls");
    /// The number of refusals that are missing from a list.
    pub(crate) const DROPPED_REFUSAL_COUNT: HeaderName = HeaderName::from_static("x-konsul-forgotten");
    /// The members whose refusals are missing from a list.
    pub(crate) const UNREACHED_MEMBERS: HeaderName = HeaderName::from_static("x-konsul-unreached");
    /// The beginning of the period that a list of refusals covers.
    pub(crate) const REFUSALS_RECORDED_SINCE: HeaderName = HeaderName::from_static("x-konsul-recorded-since");
    pub(crate) const LEADER_NAME: HeaderName = HeaderName::from_static("x-leader");
    pub(crate) const LEADER_URL: HeaderName = HeaderName::from_static("x-leader-url");
    /// Identifies the rows of a host.
    pub(crate) const HOST_ROWS_HASH: HeaderName = HeaderName::from_static("x-konsul-hash");
    /// SHA-256 of the public key of the cluster's CA.
    pub(crate) const CA_PIN: HeaderName = HeaderName::from_static("x-konsul-pin");
    /// The addresses of all members, the leader first.
    pub(crate) const SERVER_ADDRESSES: HeaderName = HeaderName::from_static("x-konsul-servers");
    /// How many connections of one host a server accepts.
    pub(crate) const HOST_CONNECTIONS_MAX: HeaderName = HeaderName::from_static("x-konsul-connections");
    /// The index of the state from which a response was read.
    pub(crate) const STATE_INDEX: HeaderName = HeaderName::from_static("x-konsul-state");
    /// How long the client's token is still valid, in milliseconds.
    pub(crate) const TOKEN_VALID_FOR_MS: HeaderName = HeaderName::from_static("x-konsul-valid-for");
    /// An agent marks a request that acts for the applications of its host. The mark stays within the agent.
    pub(crate) const FOR_HOST: HeaderName = HeaderName::from_static("x-konsul-for-host");
    /// An agent marks a request that is not a lookup by a client on its own host.
    pub(crate) const NOT_LOCAL: HeaderName = HeaderName::from_static("x-konsul-not-local");
    /// The index of the newest change that took permissions from clients.
    pub(crate) const REVOCATION_INDEX: HeaderName = HeaderName::from_static("x-konsul-revoked");
    /// Identifies what an agent knows of the cluster.
    pub(crate) const CLUSTER_INFO_FINGERPRINT: HeaderName = HeaderName::from_static("x-konsul-contacts");
    /// Identifies the permissions on which DNS replies depend.
    pub(crate) const DNS_PERMISSIONS_ID: HeaderName = HeaderName::from_static("x-konsul-dns-rights");
    /// The name of the datacenter, for an agent.
    pub(crate) const DATACENTER: HeaderName = HeaderName::from_static("x-konsul-datacenter");
    /// Marks the response of another datacenter, which says nothing about the leader of this one, and the error of a link.
    pub(crate) const FROM_OTHER_DATACENTER: HeaderName = crate::upstream::LinkGrant::HEADER;
    /// All instances that a query of a linked datacenter has found are being drained.
    pub(crate) const ONLY_DRAINED: HeaderName = crate::link::ONLY_DRAINED_HEADER;
    /// The answering server did not begin the request of an agent, so another server may process it.
    pub(crate) const REQUEST_UNPROCESSED: HeaderName = HeaderName::from_static("x-konsul-unprocessed");
    /// Marks a write whose client has not sent it right after its last one.
    pub(crate) const INDEPENDENT_CLIENT: HeaderName = HeaderName::from_static("x-konsul-independent");
    /// Whether the row existed that a change concerns.
    pub(crate) const ROW_EXISTED: HeaderName = HeaderName::from_static("x-konsul-existed");
    /// Marks a change that waits on this host until a server answers.
    pub(crate) const CHANGE_QUEUED: HeaderName = HeaderName::from_static("x-konsul-pending");
}

pub(crate) mod value {
    use hyper::header::HeaderValue;

    pub(crate) const MIME_JSON: HeaderValue = HeaderValue::from_static("application/json");
    pub(crate) const MIME_TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
    /// For raw values. There is no charset, because it is unknown.
    pub(crate) const MIME_RAW_VALUE: HeaderValue = HeaderValue::from_static("text/plain");
    pub(crate) const MIME_HTML: HeaderValue = HeaderValue::from_static("text/html; charset=utf-8");
    pub(crate) const MIME_GZIP: HeaderValue = HeaderValue::from_static("application/x-gzip");
    pub(crate) const MIME_OCTET_STREAM: HeaderValue = HeaderValue::from_static("application/octet-stream");
    pub(crate) const MIME_OPENMETRICS: HeaderValue =
        HeaderValue::from_static("application/openmetrics-text; version=1.0.0; charset=utf-8");
    /// The older text format of Prometheus.
    pub(crate) const MIME_PROMETHEUS: HeaderValue =
        HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    pub(crate) const VARY_ACCEPT_ENCODING: HeaderValue = HeaderValue::from_static("Accept-Encoding");
    pub(crate) const ENCODING_GZIP: HeaderValue = HeaderValue::from_static("gzip");
    pub(crate) const NOSNIFF: HeaderValue = HeaderValue::from_static("nosniff");
    pub(crate) const CSP_SANDBOX: HeaderValue = HeaderValue::from_static("sandbox");
    pub(crate) const TRUE: HeaderValue = HeaderValue::from_static("true");
    pub(crate) const FALSE: HeaderValue = HeaderValue::from_static("false");
    pub(crate) const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");
    pub(crate) const NO_CACHE: HeaderValue = HeaderValue::from_static("no-cache");
    pub(crate) const CACHE_HIT: HeaderValue = HeaderValue::from_static("HIT");
    pub(crate) const CACHE_MISS: HeaderValue = HeaderValue::from_static("MISS");
    pub(crate) const ZERO: HeaderValue = HeaderValue::from_static("0");
}

/// Space for the headers of nearly every response, so that the map is allocated once.
const HEADER_CAPACITY: usize = 8;

/// Returns a response without headers.
pub(crate) fn response(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    *response.headers_mut() = HeaderMap::with_capacity(HEADER_CAPACITY);
    response
}

/// Returns 200 with an empty body.
pub(crate) fn empty_ok() -> Response<Body> {
    response(StatusCode::OK, Body::EMPTY)
}

/// Returns 200 with a body of this type.
pub(crate) fn ok_response(content_type: HeaderValue, body: Body) -> Response<Body> {
    let mut response = response(StatusCode::default(), body);
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// Adds the headers of every read. A client that misses one of them ignores the others.
pub(crate) fn add_query_meta(headers: &mut HeaderMap, query_index: Index, contact: LeaderContact) {
    index(headers, query_index);
    add_last_contact(headers, contact);
}

/// Adds the index of a response.
pub(crate) fn index(headers: &mut HeaderMap, index: Index) {
    // Never 0, because a client that sends 0 back would not wait at all.
    headers.insert(name::INDEX, HeaderValue::from(index.get().max(1)));
}

/// Marks a list that was shortened because the client lacks permissions, as Consul does.
pub(crate) fn mark_filtered(mut response: Response<Body>) -> Response<Body> {
    response.headers_mut().insert(name::FILTERED_BY_ACLS, value::TRUE);
    response
}

/// Returns Consul's name for the consistency of a read.
pub(crate) fn consistency_value(consistency: Consistency) -> HeaderValue {
    HeaderValue::from_static(match consistency {
        Consistency::Stale => "stale",
        Consistency::Leader => "leader",
        Consistency::Strong => "consistent",
    })
}

/// Adds whether this node knows a leader, and for how long the leader may have had a newer state.
pub(crate) fn add_last_contact(headers: &mut HeaderMap, contact: LeaderContact) {
    headers.insert(name::KNOWN_LEADER, if contact.is_leader_known { value::TRUE } else { value::FALSE });
    let last_contact_ms = millis(contact.staleness);
    let last_contact = if last_contact_ms == 0 { value::ZERO } else { HeaderValue::from(last_contact_ms) };
    headers.insert(name::LAST_CONTACT, last_contact);
}

/// Adds the name and the URL of the leader.
pub(crate) fn add_leader(headers: &mut HeaderMap, leader: &str, url: &str) {
    headers.insert(name::LEADER_NAME, text_value(leader));
    headers.insert(name::LEADER_URL, text_value(url));
}

/// Forbids caching of a response with secrets. `Pragma` is for HTTP/1.0 caches, as RFC 6749, section 5.1 requires.
pub(crate) fn forbid_caching(headers: &mut HeaderMap) {
    headers.insert(CACHE_CONTROL, value::NO_STORE);
    headers.insert(PRAGMA, value::NO_CACHE);
}

/// Converts a text to a header value, without the characters that a header cannot contain.
pub(crate) fn text_value(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).unwrap_or_else(|_| {
        let visible: String = text.chars().filter(|c| c.is_ascii_graphic() || *c == ' ').collect();
        HeaderValue::from_str(&visible).expect("visible ASCII is a header value")
    })
}

/// Returns whether the request has this header with this value.
pub(crate) fn has_value(headers: &HeaderMap, name: HeaderName, text: &str) -> bool {
    headers.get(name).is_some_and(|value| value.as_bytes() == text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn header_names_match_the_api_crate() {
        use konsul_api::headers as api;
        for (ours, published) in [
            (name::INDEX, api::INDEX),
            (name::KNOWN_LEADER, api::KNOWN_LEADER),
            (name::LAST_CONTACT, api::LAST_CONTACT),
            (name::LEADER_REDIRECT, api::LEADER_REDIRECT),
            (name::LEADER_NAME, api::LEADER_NAME),
            (name::LEADER_URL, api::LEADER_URL),
            (name::MISSING_PERMISSION, api::MISSING_PERMISSION),
            (name::ERROR_REASON, api::REASON),
            (name::FILTERED_BY_ACLS, api::FILTERED_BY_ACLS),
            (name::DROPPED_REFUSAL_COUNT, api::DROPPED_DENIAL_COUNT),
            (name::UNREACHED_MEMBERS, api::UNREACHED_SERVERS),
            (name::REFUSALS_RECORDED_SINCE, api::DENIALS_RECORDED_SINCE),
            (name::ARCHIVE_INFO, konsul_api::archive::ARCHIVE_INFO_HEADER),
            (name::LOG_SEGMENT_INFO, konsul_api::archive::SEGMENT_INFO_HEADER),
        ] {
            assert_eq!(ours.as_str(), published.to_ascii_lowercase());
        }
    }

    #[test]
    fn the_index_header_is_never_zero_and_last_contact_is_always_set() {
        let mut headers = HeaderMap::new();
        let contact = LeaderContact::default();
        add_query_meta(&mut headers, Index::ZERO, contact);
        assert_eq!(headers[name::INDEX], "1");
        assert_eq!(headers[name::KNOWN_LEADER], "false");
        assert_eq!(headers[name::LAST_CONTACT], "0");
        let contact = LeaderContact::with_staleness(false, Duration::from_millis(1500));
        add_query_meta(&mut headers, Index::new(7), contact);
        assert_eq!(headers[name::LAST_CONTACT], "1500");
    }
}

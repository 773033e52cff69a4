//! The parsed query string. Error texts are Consul's.
//!
//! If a parameter is repeated, the first value applies. The values of a repeated boolean have to agree.

pub(crate) use crate::go_format::{duration::parse_nanos, quoted};
use crate::http::protocol::error::ApiError;
use crate::http::protocol::path;
use hyper::header::{CACHE_CONTROL, HeaderMap};
use konsul_replication::raft::{Consistency, LeaderContact};
use std::borrow::Cow;
use std::time::Duration;

/// How long a blocking query waits by default.
const QUERY_WAIT_DEFAULT: Duration = Duration::from_secs(300);
/// The longest wait that a blocking query can request.
const QUERY_WAIT_MAX: Duration = Duration::from_secs(600);

/// The decoded parameters in their original order.
#[derive(Debug, Default)]
pub(crate) struct QueryString<'r> {
    pairs: Vec<(DecodedBytes<'r>, DecodedBytes<'r>)>,
}

type DecodedBytes<'r> = Cow<'r, [u8]>;

/// The consistency that a request asks for, and whether it waits for a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReadOptions {
    requested_consistency: RequestedConsistency,
    /// `?index=N`, N > 0: respond when the query's index is greater.
    pub(crate) seen_index: Option<u64>,
    /// How long to wait for a greater index, without the random addition.
    pub(crate) wait: Duration,
    /// The greatest age of a cached response that the client accepts while no server responds; `None`: any age.
    pub(crate) age_max: Option<Duration>,
}

impl Default for ReadOptions {
    fn default() -> ReadOptions {
        ReadOptions {
            requested_consistency: RequestedConsistency::Unspecified,
            seen_index: None,
            wait: QUERY_WAIT_DEFAULT,
            age_max: None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestedConsistency {
    /// The request names none, so the configured default applies.
    Unspecified,
    Exactly(Consistency),
    /// `?max_stale=D`: a stale read if the last contact with the leader is at most D ago, else a read through the leader.
    StaleWithin(Duration),
}

impl<'r> QueryString<'r> {
    /// Parses the query string. Consul returns 500 without a text for an invalid escape.
    pub(crate) fn parse(raw: Option<&'r str>) -> Result<QueryString<'r>, ApiError> {
        let mut query = QueryString::default();
        let Some(raw) = raw.filter(|raw| !raw.is_empty()) else {
            return Ok(query);
        };
        // `;` is a separator as well, as in the Go version that Consul 1.8 was built with.
        for pair in raw.as_bytes().split(|b| matches!(b, b'&' | b';')).filter(|pair| !pair.is_empty()) {
            let (name, value) = match pair.iter().position(|b| *b == b'=') {
                Some(at) => (&pair[..at], &pair[at + 1..]),
                None => (pair, &b""[..]),
            };
            let decode = |part| path::unescape(part, true).ok_or(ApiError::BadQuery);
            query.pairs.push((decode(name)?, decode(value)?));
        }
        Ok(query)
    }

    /// Returns the first value of the parameter, if it is present.
    pub(crate) fn first(&self, name: &str) -> Option<&[u8]> {
        self.all_values(name).next()
    }

    /// Returns the first value unless it is empty.
    pub(crate) fn non_empty(&self, name: &str) -> Option<&[u8]> {
        self.first(name).filter(|value| !value.is_empty())
    }

    /// Returns every value of the parameter.
    pub(crate) fn all_values(&self, name: &str) -> impl Iterator<Item = &[u8]> {
        self.pairs.iter().filter(move |(n, _)| &**n == name.as_bytes()).map(|(_, value)| &**value)
    }

    /// Returns every value of a parameter that may be repeated. Invalid UTF-8 becomes the replacement character.
    pub(crate) fn all_texts(&self, name: &str) -> impl Iterator<Item = String> {
        self.all_values(name).map(|value| String::from_utf8_lossy(value).into_owned())
    }

    /// Returns the first value of the parameter as text, or an empty text if it is absent.
    pub(crate) fn text(&self, name: &str) -> String {
        self.all_texts(name).next().unwrap_or_default()
    }

    /// Returns the datacenters that the request names. Newer versions of Consul know two parameters for it.
    pub(crate) fn datacenters(&self) -> impl Iterator<Item = &[u8]> {
        ["dc", "datacenter"].into_iter().filter_map(|name| self.non_empty(name))
    }

    /// Returns whether the parameter is present. A flag of the request's route is present only if it is true, because the pipeline removes
    /// the false ones.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.first(name).is_some()
    }

    /// Parses a parameter that is true or false, if it is present. Without a value it is true, which is how Consul's clients set a flag.
    pub(crate) fn boolean(&self, name: &str) -> Result<Option<bool>, ApiError> {
        let mut found = None;
        for text in self.all_values(name) {
            let value = if text.is_empty() { Some(true) } else { parse_bool(text) };
            let Some(value) = value else {
                return Err(ApiError::bad_request(format!("Invalid value for {name}: {}", quoted(text))));
            };
            if found.replace(value) == Some(!value) {
                return Err(ApiError::bad_request(format!("Invalid value for {name}: it is both true and false")));
            }
        }
        Ok(found)
    }

    /// Returns the parameter as an unsigned number. If it is present but not a number, returns an error with Go's text.
    pub(crate) fn uint(&self, name: &str) -> Result<Option<u64>, ApiError> {
        let Some(text) = self.first(name) else { return Ok(None) };
        parse_uint(text).map(Some).map_err(ApiError::refused_with_500)
    }

    /// Fails if more than one of these parameters is present. The error text contains the whole query, sorted and encoded again.
    pub(crate) fn check_exclusive(&self, names: &[&str]) -> Result<(), ApiError> {
        if names.iter().filter(|name| self.has(name)).count() < 2 {
            return Ok(());
        }
        let mut pairs: Vec<_> = self.pairs.iter().collect();
        pairs.sort_by_key(|(name, _value)| name);
        let mut text = "Conflicting flags: ".to_owned();
        for (n, (name, value)) in pairs.into_iter().enumerate() {
            if n > 0 {
                text.push('&');
            }
            path::escape_query(name, &mut text);
            text.push('=');
            path::escape_query(value, &mut text);
        }
        Err(ApiError::bad_request(text))
    }

    /// Returns the parameters for consistency and waiting, checked in Consul's order.
    pub(crate) fn read_options(&self, headers: &HeaderMap) -> Result<ReadOptions, ApiError> {
        let requested_consistency = self.requested_consistency()?;
        let age_max = cache_control_age_max(headers)?;
        let wait = match self.non_empty("wait") {
            None => 0,
            Some(text) => parse_nanos(text).ok_or_else(|| ApiError::bad_request("Invalid wait time"))?,
        };
        let seen = match self.non_empty("index") {
            None => 0,
            Some(text) => parse_uint(text).map_err(|_| ApiError::bad_request("Invalid index"))?,
        };
        Ok(ReadOptions {
            requested_consistency,
            seen_index: (seen > 0).then_some(seen),
            wait: clamp_wait(wait),
            age_max: if self.has("cached") { age_max } else { None },
        })
    }

    fn requested_consistency(&self) -> Result<RequestedConsistency, ApiError> {
        if self.pairs.is_empty() {
            return Ok(RequestedConsistency::Unspecified);
        }
        let named = self.parse_consistency_param()?;
        let stale_within = self.max_stale()?;
        let stale = self.has("stale") || stale_within.is_some() || named == Some(Consistency::Stale);
        let strong = self.has("consistent") || named == Some(Consistency::Strong);
        if stale && strong {
            return Err(ApiError::bad_request("Cannot specify ?stale with ?consistent, conflicting semantics."));
        }
        if strong && self.has("cached") {
            return Err(ApiError::bad_request("Cannot specify ?cached with ?consistent, conflicting semantics."));
        }
        Ok(match stale_within {
            Some(within) => RequestedConsistency::StaleWithin(within),
            None if stale => RequestedConsistency::Exactly(Consistency::Stale),
            None if strong => RequestedConsistency::Exactly(Consistency::Strong),
            None if self.has("leader") || named.is_some() => RequestedConsistency::Exactly(Consistency::Leader),
            None => RequestedConsistency::Unspecified,
        })
    }

    /// Parses `?consistency=`, which only Konsul has.
    fn parse_consistency_param(&self) -> Result<Option<Consistency>, ApiError> {
        Ok(Some(match self.first("consistency") {
            None => return Ok(None),
            Some(b"stale") => Consistency::Stale,
            Some(b"leader") => Consistency::Leader,
            Some(b"strong") => Consistency::Strong,
            Some(other) => {
                let text = format!("Invalid consistency value {}: use stale, leader or strong", quoted(other));
                return Err(ApiError::bad_request(text));
            }
        }))
    }

    fn max_stale(&self) -> Result<Option<Duration>, ApiError> {
        let Some(text) = self.non_empty("max_stale") else { return Ok(None) };
        let nanos = parse_nanos(text);
        let nanos = nanos.ok_or_else(|| ApiError::bad_request(format!("Invalid max_stale value {}", quoted(text))))?;
        Ok(u64::try_from(nanos).ok().filter(|nanos| *nanos > 0).map(Duration::from_nanos))
    }
}

impl ReadOptions {
    /// Returns the consistency to request from the gate.
    pub(crate) fn consistency(&self, default: Consistency, contact: impl FnOnce() -> LeaderContact) -> Consistency {
        match self.requested_consistency {
            RequestedConsistency::Unspecified => default,
            RequestedConsistency::Exactly(consistency) => consistency,
            RequestedConsistency::StaleWithin(max) => {
                if contact().is_fresh_within(max) {
                    Consistency::Stale
                } else {
                    Consistency::Strong
                }
            }
        }
    }
}

fn clamp_wait(nanos: i64) -> Duration {
    match u64::try_from(nanos) {
        Err(_) | Ok(0) => QUERY_WAIT_DEFAULT,
        Ok(nanos) => Duration::from_nanos(nanos).min(QUERY_WAIT_MAX),
    }
}

/// Returns the greatest age that `Cache-Control` allows during an outage: the greater of `max-age` and `stale-if-error`. `must-revalidate`
/// counts as `max-age=0`. Without `max-age` and `must-revalidate`, there is no limit and the result is `None`.
fn cache_control_age_max(headers: &HeaderMap) -> Result<Option<Duration>, ApiError> {
    let Some(text) = headers.get(CACHE_CONTROL) else {
        return Ok(None);
    };
    let text = text.to_str().unwrap_or_default().to_ascii_lowercase();
    let seconds = |value: &str| {
        let seconds: i64 = value.parse().map_err(|_| ApiError::bad_request("Invalid Cache-Control header."))?;
        Ok::<_, ApiError>(Duration::from_secs(u64::try_from(seconds).unwrap_or(0)))
    };
    let mut max_age = None;
    let mut stale_if_error = Duration::ZERO;
    for directive in text.split(',').map(str::trim) {
        match directive.split_once('=') {
            Some(("max-age", value)) => max_age = Some(seconds(value)?),
            Some(("stale-if-error", value)) => stale_if_error = seconds(value)?,
            None if directive == "must-revalidate" => max_age = Some(Duration::ZERO),
            Some(_) | None => {}
        }
    }
    Ok(max_age.map(|max_age| max_age.max(stale_if_error)))
}

/// Checks the name of a datacenter in a request that crosses no link.
pub(crate) fn check_datacenter(named: &[u8], ours: &str) -> Result<(), ApiError> {
    if named.is_empty() || named == ours.as_bytes() {
        Ok(())
    } else {
        Err(ApiError::refused_with_500("No path to datacenter"))
    }
}

/// Parses a number like Go's `strconv.ParseUint(text, 10, 64)`, with its error text.
pub(crate) fn parse_uint(text: &[u8]) -> Result<u64, String> {
    let refused = |why| format!("strconv.ParseUint: parsing {}: {why}", quoted(text));
    if text.is_empty() || !text.iter().all(u8::is_ascii_digit) {
        return Err(refused("invalid syntax"));
    }
    let digits = std::str::from_utf8(text).expect("digits are UTF-8");
    digits.parse().map_err(|_too_large| refused("value out of range"))
}

/// Parses a boolean like Go's `strconv.ParseBool`.
pub(crate) fn parse_bool(text: &[u8]) -> Option<bool> {
    match text {
        b"1" | b"t" | b"T" | b"TRUE" | b"true" | b"True" => Some(true),
        b"0" | b"f" | b"F" | b"FALSE" | b"false" | b"False" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::protocol::path;
    use crate::mangled::fuzz;
    use hyper::header::HeaderValue;

    fn query(raw: &str) -> QueryString<'_> {
        QueryString::parse(Some(raw)).unwrap()
    }

    fn options(raw: &str) -> Result<ReadOptions, String> {
        query(raw).read_options(&HeaderMap::new()).map_err(|error| error.to_string())
    }

    #[test]
    fn parameters_are_decoded_and_the_first_of_repeated_ones_is_used() {
        let query = query("a=1&a=2;b&&c=x%26+y&recurse");
        assert_eq!(query.first("a"), Some(&b"1"[..]));
        assert_eq!(query.first("b"), Some(&b""[..]));
        assert_eq!(query.first("c"), Some(&b"x& y"[..]));
        assert!(query.has("recurse") && !query.has("d"));
        assert!(QueryString::parse(Some("a=%zz")).is_err());
        assert!(!QueryString::parse(None).unwrap().has("a"));
    }

    #[test]
    fn a_boolean_is_true_false_absent_or_refused() {
        let parsed = |raw| query(raw).boolean("a").map_err(|error| error.to_string());
        for raw in ["a", "a=", "a=1", "a=true", "a=True", "a&a=t"] {
            assert_eq!(parsed(raw), Ok(Some(true)), "{raw}");
        }
        for raw in ["a=0", "a=false", "a=False", "%61=FALSE", "a=0&a=f"] {
            assert_eq!(parsed(raw), Ok(Some(false)), "{raw}");
        }
        assert_eq!(parsed("b=1"), Ok(None));
        assert_eq!(parsed("a=no").unwrap_err(), "Invalid value for a: \"no\"");
        assert_eq!(parsed("a=false&a").unwrap_err(), "Invalid value for a: it is both true and false");
    }

    #[test]
    fn invalid_numbers_have_the_error_text_of_go() {
        let table = [
            ("-1", "strconv.ParseUint: parsing \"-1\": invalid syntax"),
            ("", "strconv.ParseUint: parsing \"\": invalid syntax"),
            ("a\"b", "strconv.ParseUint: parsing \"a\\\"b\": invalid syntax"),
            ("18446744073709551616", "strconv.ParseUint: parsing \"18446744073709551616\": value out of range"),
        ];
        for (text, error) in table {
            assert_eq!(parse_uint(text.as_bytes()).unwrap_err(), error);
        }
        assert_eq!(parse_uint(b"18446744073709551615"), Ok(u64::MAX));
        assert_eq!(query("cas=x").uint("cas").unwrap_err().to_string(), parse_uint(b"x").unwrap_err());
        assert_eq!(query("cas=7").uint("cas").unwrap(), Some(7));
        assert_eq!(query("").uint("cas").unwrap(), None);
    }

    #[test]
    fn durations_are_parsed_like_go() {
        let table: [(&str, Option<i64>); 14] = [
            ("10s", Some(10_000_000_000)),
            ("1m30s", Some(90_000_000_000)),
            ("1.5h", Some(5_400_000_000_000)),
            (".5s", Some(500_000_000)),
            ("500ms", Some(500_000_000)),
            ("1µs", Some(1_000)),
            ("-2s", Some(-2_000_000_000)),
            ("0", Some(0)),
            ("10", None),
            ("abc", None),
            ("", None),
            ("1x", None),
            (".s", None),
            ("9999999999h", None),
        ];
        for (text, nanos) in table {
            assert_eq!(parse_nanos(text.as_bytes()), nanos, "{text:?}");
        }
    }

    #[test]
    fn the_wait_parameter_has_a_default_a_cap_and_exact_error_texts() {
        let options_of = |raw| options(raw).unwrap();
        assert_eq!(options_of("index=5").wait, Duration::from_secs(300));
        assert_eq!(options_of("index=5&wait=1h").wait, Duration::from_secs(600));
        assert_eq!(options_of("index=5&wait=-1s").wait, Duration::from_secs(300));
        assert_eq!(options_of("index=5&wait=2s").wait, Duration::from_secs(2));
        assert_eq!(options_of("index=5").seen_index, Some(5));
        assert_eq!(options_of("index=0").seen_index, None);
        assert_eq!(options_of("index=").seen_index, None);
        for (raw, error) in [
            ("index=abc", "Invalid index"),
            ("index=-1", "Invalid index"),
            ("index=1&wait=10", "Invalid wait time"),
            ("index=x&wait=x", "Invalid wait time"),
            ("max_stale=x", "Invalid max_stale value \"x\""),
            ("stale&consistent", "Cannot specify ?stale with ?consistent, conflicting semantics."),
            ("consistency=strong&stale", "Cannot specify ?stale with ?consistent, conflicting semantics."),
            ("cached&consistent", "Cannot specify ?cached with ?consistent, conflicting semantics."),
        ] {
            assert_eq!(options(raw).unwrap_err(), error, "{raw}");
        }
    }

    #[test]
    fn the_query_determines_the_consistency() {
        let heard = |ms| LeaderContact::with_staleness(true, Duration::from_millis(ms));
        let table = [
            ("", 0, Consistency::Strong),
            ("cached", 0, Consistency::Strong),
            ("leader", 0, Consistency::Leader),
            ("stale", 0, Consistency::Stale),
            ("consistent", 0, Consistency::Strong),
            ("consistency=leader", 0, Consistency::Leader),
            ("consistency=stale", 0, Consistency::Stale),
            ("max_stale=1s", 999, Consistency::Stale),
            ("max_stale=1s", 1001, Consistency::Strong),
        ];
        for (raw, ms, expected) in table {
            let found = options(raw).unwrap().consistency(Consistency::Strong, || heard(ms));
            assert_eq!(found, expected, "{raw}");
        }
    }

    #[test]
    fn a_bad_cache_control_is_refused() {
        let mut headers = HeaderMap::new();
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("max-age=x"));
        let error = query("").read_options(&headers).unwrap_err();
        assert_eq!(error.to_string(), "Invalid Cache-Control header.");
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, Max-Age=5"));
        query("").read_options(&headers).unwrap();
    }

    #[test]
    fn cache_control_limits_the_age_of_a_cached_response() {
        for (raw, header, expected_s) in [
            ("cached", "max-age=30", Some(30)),
            ("cached", "max-age=30, stale-if-error=600", Some(600)),
            ("cached", "must-revalidate", Some(0)),
            ("cached", "stale-if-error=600", None),
            ("stale", "max-age=0", None),
        ] {
            let headers = HeaderMap::from_iter([(CACHE_CONTROL, HeaderValue::from_static(header))]);
            let options = query(raw).read_options(&headers).unwrap();
            assert_eq!(options.age_max, expected_s.map(Duration::from_secs), "{raw} {header}");
        }
    }

    #[test]
    fn the_conflicting_flags_error_lists_the_query_parameters_in_sorted_order() {
        let error = |raw, names: &[&str]| query(raw).check_exclusive(names).unwrap_err().to_string();
        assert_eq!(error("recurse&cas=3", &["recurse", "cas"]), "Conflicting flags: cas=3&recurse=");
        let names = ["cas", "acquire", "release"];
        assert_eq!(error("cas=0&acquire=x&a b", &names), "Conflicting flags: a+b=&acquire=x&cas=0");
        query("cas=0").check_exclusive(&names).unwrap();
    }

    #[test]
    fn other_datacenters_are_refused() {
        check_datacenter(b"dc1", "dc1").unwrap();
        check_datacenter(b"", "dc1").unwrap();
        assert_eq!(check_datacenter(b"x", "dc1").unwrap_err().to_string(), "No path to datacenter");
    }

    #[test]
    fn a_mangled_query_or_path_is_refused_without_a_panic() {
        let samples =
            ["index=7&wait=10s&stale", "recurse&keys&separator=/&cas=18446744073709551615", "a=%c3%a9+b&near=_agent;x"];
        let samples = samples.map(|text| text.as_bytes().to_vec());
        fuzz(&samples, |bytes| {
            if let Ok(text) = std::str::from_utf8(bytes)
                && let Ok(query) = QueryString::parse(Some(text))
            {
                drop(query.read_options(&HeaderMap::new()));
                drop((query.uint("cas"), query.check_exclusive(&["stale", "consistent"])));
            }
            drop((parse_uint(bytes), quoted(bytes), parse_nanos(bytes)));
            if let Some(path) = path::unescape(bytes, false) {
                drop((path::is_printable(&path), path::clean_if_needed(&path), path::escape_path(&path)));
            }
        });
    }
}

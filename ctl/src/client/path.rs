//! Paths and query strings of the API, percent-encoded.

use konsul_api::kv::LITERAL_KEY_PARAMETER;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode, utf8_percent_encode};

/// The characters of a path that are not encoded: RFC 3986's unreserved ones, and the slash.
const PATH_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');
/// The characters of a query value that are not encoded.
const QUERY_ENCODE_SET: &AsciiSet = &PATH_ENCODE_SET.add(b'/');

/// A path with its query string.
#[derive(Debug, Clone)]
pub(crate) struct Path(String);

impl Path {
    /// Wraps a path of the API that is already encoded.
    pub(crate) fn new(path: &str) -> Self {
        Self(path.to_owned())
    }

    /// Returns the path of a key or a prefix, which may contain any bytes.
    pub(crate) fn kv(key: &(impl AsRef<[u8]> + ?Sized)) -> Self {
        Self::of_key("/v1/kv/", key.as_ref())
    }

    /// Returns the path of the history of a key, or of all keys under a prefix.
    pub(crate) fn history(key: &(impl AsRef<[u8]> + ?Sized)) -> Self {
        Self::of_key("/v1/cluster/history/", key.as_ref())
    }

    fn of_key(before: &str, key: &[u8]) -> Self {
        let is_plain = key.iter().all(|byte| (b' '..=b'~').contains(byte)) && normalized_key(key).is_none();
        let set = if is_plain { PATH_ENCODE_SET } else { QUERY_ENCODE_SET };
        Self::new(&format!("{before}{}", percent_encode(key, set))).with_flag(LITERAL_KEY_PARAMETER, !is_plain)
    }

    /// Returns the path of a named object, below a path of the API.
    pub(crate) fn of_object(path: &str, name: &str) -> Self {
        // A server would remove these segments from the path.
        let set = if [".", ".."].contains(&name) { NON_ALPHANUMERIC } else { QUERY_ENCODE_SET };
        Self::new(&format!("{path}{}", utf8_percent_encode(name, set)))
    }

    /// Adds a parameter without a value, if `present` is true.
    pub(crate) fn with_flag(self, name: &str, present: bool) -> Self {
        if present { self.push_param(name, None) } else { self }
    }

    /// Adds a parameter with a value.
    pub(crate) fn with_param(self, name: &str, value: &(impl ToString + ?Sized)) -> Self {
        self.push_param(name, Some(value.to_string().as_bytes()))
    }

    /// Adds a parameter if it has a value.
    pub(crate) fn with_optional_param(self, name: &str, value: Option<impl ToString>) -> Self {
        match value {
            Some(value) => self.with_param(name, &value),
            None => self,
        }
    }

    /// Adds a parameter whose value may contain any bytes.
    pub(crate) fn with_bytes_param(self, name: &str, value: &[u8]) -> Self {
        self.push_param(name, Some(value))
    }

    /// Returns the path for messages, without the query, which may be long.
    pub(crate) fn without_query(&self) -> &str {
        self.0.split_once('?').map_or(self.0.as_str(), |(path, _)| path)
    }

    /// Returns whether the query has this parameter.
    pub(crate) fn has_param(&self, name: &str) -> bool {
        let query = self.0.split_once('?').map_or("", |(_, query)| query);
        query.split('&').any(|pair| pair.split_once('=').map_or(pair, |(found, _)| found) == name)
    }

    /// Returns the text for the request line.
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    fn push_param(mut self, name: &str, value: Option<&[u8]>) -> Self {
        self.0.push(if self.0.contains('?') { '&' } else { '?' });
        self.0.push_str(name);
        if let Some(value) = value {
            self.0.push('=');
            self.0.extend(percent_encode(value, QUERY_ENCODE_SET));
        }
        self
    }
}

impl<T: AsRef<str>> From<T> for Path {
    fn from(path: T) -> Self {
        Self::new(path.as_ref())
    }
}

/// Returns a key without empty, `.` and `..` segments, which clients of Consul remove. Returns `None` if it has none of them.
pub(crate) fn normalized_key(key: &[u8]) -> Option<Vec<u8>> {
    let mut segments: Vec<&[u8]> = Vec::new();
    let last = key.split(|byte| *byte == b'/').count() - 1;
    for (n, segment) in key.split(|byte| *byte == b'/').enumerate() {
        match segment {
            // An empty segment is dropped, except for the last one, which stands for a trailing slash.
            b"" if n < last => {}
            b"." => {}
            b".." => {
                segments.pop();
            }
            name => segments.push(name),
        }
    }
    let clean = segments.join(&b'/');
    (clean != key).then_some(clean)
}

#[cfg(test)]
mod tests {
    use super::{Path, normalized_key};

    #[test]
    fn keys_and_query_values_are_percent_encoded() {
        let path =
            Path::kv("a b/ü?#%2F+&").with_flag("recurse", true).with_flag("stale", false).with_param("separator", "/&");
        assert_eq!(path.as_str(), "/v1/kv/a%20b%2F%C3%BC%3F%23%252F%2B%26?literal&recurse&separator=%2F%26");
        assert_eq!(path.without_query(), "/v1/kv/a%20b%2F%C3%BC%3F%23%252F%2B%26");
        assert!(path.has_param("recurse") && path.has_param("separator") && !path.has_param("stale"));
    }

    #[test]
    fn a_key_that_a_server_would_normalize_is_sent_with_the_literal_parameter() {
        /// A key, its path, and the key that Consul's clients would send.
        type KeyPathCase = (&'static [u8], &'static str, Option<&'static [u8]>);
        let table: [KeyPathCase; 11] = [
            (b"", "", None),
            (b"app/color", "app/color", None),
            (b"app/", "app/", None),
            (b"app/.hidden/a..b", "app/.hidden/a..b", None),
            (b"/app/color", "%2Fapp%2Fcolor?literal", Some(b"app/color")),
            (b"/", "%2F?literal", Some(b"")),
            (b"app//color", "app%2F%2Fcolor?literal", Some(b"app/color")),
            (b"app//", "app%2F%2F?literal", Some(b"app/")),
            (b"up/../down/.", "up%2F..%2Fdown%2F.?literal", Some(b"down")),
            (b"caf\xe9", "caf%E9?literal", None),
            (b"a\nb", "a%0Ab?literal", None),
        ];
        for (key, path, clean) in table {
            assert_eq!(Path::kv(key).as_str(), format!("/v1/kv/{path}"));
            assert_eq!(normalized_key(key).as_deref(), clean, "{path}");
        }
    }
}

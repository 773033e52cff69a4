//! Handles paths and escapes like Go's server: decodes once, refuses non-printable characters, and redirects if the path is not clean.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use std::borrow::Cow;

/// Returns the decoded bytes, or `None` if an escape is invalid. `plus_is_space` is for query strings.
pub(crate) fn unescape(raw: &[u8], plus_is_space: bool) -> Option<Cow<'_, [u8]>> {
    let special = |b: &u8| *b == b'%' || (plus_is_space && *b == b'+');
    if !raw.iter().any(special) {
        return Some(Cow::Borrowed(raw));
    }
    let mut out = Vec::with_capacity(raw.len());
    let mut rest = raw.iter();
    while let Some(&byte) = rest.next() {
        out.push(match byte {
            b'%' => hex_digit_value(*rest.next()?)? << 4 | hex_digit_value(*rest.next()?)?,
            b'+' if plus_is_space => b' ',
            other => other,
        });
    }
    Some(Cow::Owned(out))
}

fn hex_digit_value(digit: u8) -> Option<u8> {
    u8::try_from(char::from(digit).to_digit(16)?).ok()
}

/// Returns whether Go considers every character printable. Invalid UTF-8 counts as the replacement character, which is printable.
pub(crate) fn is_printable(path: &[u8]) -> bool {
    if path.iter().all(|b| (0x20..0x7f).contains(b)) {
        return true;
    }
    path.utf8_chunks().flat_map(|chunk| chunk.valid().chars()).all(konsul_state::is_printable)
}

/// Returns the path without empty, `.` and `..` segments; a final slash stays. Returns `None` if the path is already clean.
pub(crate) fn clean_if_needed(path: &[u8]) -> Option<Vec<u8>> {
    let suspicious = path.windows(2).any(|pair| pair == b"//" || pair == b"/.");
    if !suspicious && path.first() == Some(&b'/') {
        return None;
    }
    let mut segments: Vec<&[u8]> = Vec::new();
    for segment in path.split(|b| *b == b'/') {
        match segment {
            b"" | b"." => {}
            b".." => {
                segments.pop();
            }
            name => segments.push(name),
        }
    }
    let mut clean = Vec::with_capacity(path.len());
    for segment in segments {
        clean.push(b'/');
        clean.extend_from_slice(segment);
    }
    if clean.is_empty() || path.last() == Some(&b'/') {
        clean.push(b'/');
    }
    (clean != path).then_some(clean)
}

/// The characters that Go escapes in a query. It escapes fewer in a path.
const QUERY_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
const PATH_ESCAPES: &AsciiSet = &QUERY_ESCAPES
    .remove(b'$')
    .remove(b'&')
    .remove(b'+')
    .remove(b',')
    .remove(b'/')
    .remove(b':')
    .remove(b';')
    .remove(b'=')
    .remove(b'@');

/// Escapes a path like Go's `url.URL`.
pub(crate) fn escape_path(path: &[u8]) -> String {
    percent_encode(path, PATH_ESCAPES).to_string()
}

/// Escapes a text like Go's `url.QueryEscape`: a space becomes a plus.
pub(crate) fn escape_query(text: &[u8], out: &mut String) {
    out.push_str(&percent_encode(text, QUERY_ESCAPES).to_string().replace("%20", "+"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_are_decoded_once() {
        let table: [(&str, bool, Option<&[u8]>); 7] = [
            ("sp%20ace%2Fs%3Fq%25", false, Some(b"sp ace/s?q%")),
            ("plus+plus", false, Some(b"plus+plus")),
            ("plus+plus", true, Some(b"plus plus")),
            ("%2525", false, Some(b"%25")),
            ("%C3%a9", false, Some("é".as_bytes())),
            ("bad%2", false, None),
            ("bad%zz", false, None),
        ];
        for (raw, plus, decoded) in table {
            assert_eq!(unescape(raw.as_bytes(), plus).as_deref(), decoded, "{raw}");
        }
    }

    #[test]
    fn a_character_is_printable_as_in_go() {
        for text in ["/v1/kv/a b", "/é", "/日本", "/e\u{301}", "/हिंदी", "/ที่", "/\u{1f600}", "/~"]
        {
            assert!(is_printable(text.as_bytes()), "{text:?}");
        }
        for text in ["/\u{1}", "/\n", "/\u{7f}", "/\u{a0}", "/\u{200b}", "/\u{2028}", "/\u{feff}", "/\u{e000}"] {
            assert!(!is_printable(text.as_bytes()), "{text:?}");
        }
        assert!(is_printable(b"/\xff"), "broken UTF-8 is the replacement character, and that prints");
    }

    #[test]
    fn paths_are_cleaned_like_go() {
        let table = [
            ("/v1/kv/ckv//dbl", Some("/v1/kv/ckv/dbl")),
            ("/v1/kv/ckv/../ckv/a", Some("/v1/kv/ckv/a")),
            ("/v1/kv/a/./b/", Some("/v1/kv/a/b/")),
            ("/../..", Some("/")),
            ("//", Some("/")),
            ("/v1/kv/a/..", Some("/v1/kv")),
            ("/v1/kv/.hidden", None),
            ("/v1/kv/...", None),
            ("/v1/kv/a./b", None),
            ("/v1/kv/", None),
            ("/", None),
        ];
        for (path, clean) in table {
            assert_eq!(clean_if_needed(path.as_bytes()).as_deref(), clean.map(str::as_bytes), "{path}");
        }
    }

    #[test]
    fn urls_are_escaped_like_go() {
        assert_eq!(escape_path(b"/v1/kv/a b?c&d%\xc3"), "/v1/kv/a%20b%3Fc&d%25%C3");
        let mut out = String::new();
        escape_query(b"a b/&", &mut out);
        assert_eq!(out, "a+b%2F%26");
    }
}

//! Writes the JSON of the most frequent responses directly into one buffer. Escapes characters as Go does.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use konsul_state::Entry;

/// Writes a number in decimal digits.
pub(crate) fn write_number(out: &mut Vec<u8>, mut n: u64) {
    let mut digits = [0u8; 20];
    let mut at = digits.len();
    loop {
        at -= 1;
        digits[at] = b'0' + (n % 10).to_le_bytes()[0];
        n /= 10;
        if n == 0 {
            break;
        }
    }
    out.extend_from_slice(&digits[at..]);
}

/// Writes a quoted string. Invalid UTF-8 becomes the replacement character; `<`, `>` and `&` are escaped, as in Go.
pub(crate) fn write_string(out: &mut Vec<u8>, text: &[u8]) {
    out.push(b'"');
    if text.iter().all(|b| needs_no_escape(*b)) {
        out.extend_from_slice(text);
    } else {
        for chunk in text.utf8_chunks() {
            chunk.valid().chars().for_each(|c| write_escaped_char(out, c));
            for _ in chunk.invalid() {
                out.extend_from_slice(br"\ufffd");
            }
        }
    }
    out.push(b'"');
}

fn needs_no_escape(byte: u8) -> bool {
    (0x20..0x7f).contains(&byte) && !matches!(byte, b'"' | b'\\' | b'<' | b'>' | b'&')
}

fn write_escaped_char(out: &mut Vec<u8>, c: char) {
    match c {
        '"' => out.extend_from_slice(br#"\""#),
        '\\' => out.extend_from_slice(br"\\"),
        '\n' => out.extend_from_slice(br"\n"),
        '\r' => out.extend_from_slice(br"\r"),
        '\t' => out.extend_from_slice(br"\t"),
        '\u{0}'..='\u{1f}' | '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
            const HEX_DIGITS: &[u8; 16] = b"0123456789abcdef";
            out.extend_from_slice(br"\u");
            let [_, _, high, low] = u32::from(c).to_be_bytes();
            for byte in [high, low] {
                out.extend_from_slice(&[HEX_DIGITS[usize::from(byte >> 4)], HEX_DIGITS[usize::from(byte & 15)]]);
            }
        }
        c => out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
    }
}

/// Writes the elements as a JSON array, including its brackets.
pub(crate) fn write_comma_separated<T>(
    out: &mut Vec<u8>,
    elements: impl IntoIterator<Item = T>,
    mut write: impl FnMut(&mut Vec<u8>, T),
) {
    out.push(b'[');
    for (n, element) in elements.into_iter().enumerate() {
        if n > 0 {
            out.push(b',');
        }
        write(out, element);
    }
    out.push(b']');
}

/// Writes bytes as Consul does: in base64, or `null` if there are none.
pub(crate) fn write_base64_or_null(out: &mut Vec<u8>, bytes: &[u8]) {
    if bytes.is_empty() {
        out.extend_from_slice(b"null");
        return;
    }
    out.push(b'"');
    write_unquoted_base64(out, bytes);
    out.push(b'"');
}

/// Writes base64 without quotes. If a value is written in parts, each part except the last needs a multiple of three bytes.
pub(crate) fn write_unquoted_base64(out: &mut Vec<u8>, bytes: &[u8]) {
    let start = out.len();
    out.resize(start + bytes.len().div_ceil(3) * 4, 0);
    let written = STANDARD.encode_slice(bytes, &mut out[start..]).expect("four characters for three bytes");
    debug_assert_eq!(start + written, out.len());
}

/// Writes an entry with its fields in Consul's order. `Session` is only present while the key is locked. `KeyBase64` is Konsul's own, for
/// the rare key that is not UTF-8: JSON contains only text, so `Key` has replacement characters then, as in Consul.
pub(crate) fn write_kv_entry(out: &mut Vec<u8>, entry: &Entry<'_>) {
    write_entry_before_value(out, entry);
    write_base64_or_null(out, entry.value);
    write_entry_after_value(out, entry);
}

/// Writes an entry up to its value.
pub(crate) fn write_entry_before_value(out: &mut Vec<u8>, entry: &Entry<'_>) {
    out.extend_from_slice(b"{\"LockIndex\":");
    write_number(out, entry.lock_index);
    out.extend_from_slice(b",\"Key\":");
    write_string(out, entry.key);
    out.extend_from_slice(b",\"Flags\":");
    write_number(out, entry.flags);
    out.extend_from_slice(b",\"Value\":");
}

/// Writes the fields after the value.
pub(crate) fn write_entry_after_value(out: &mut Vec<u8>, entry: &Entry<'_>) {
    if let Some(session) = entry.session {
        out.extend_from_slice(b",\"Session\":\"");
        let mut text = [0; uuid::fmt::Hyphenated::LENGTH];
        out.extend_from_slice(uuid::Uuid::from_bytes(session).as_hyphenated().encode_lower(&mut text).as_bytes());
        out.push(b'"');
    }
    out.extend_from_slice(b",\"CreateIndex\":");
    write_number(out, entry.create_index.get());
    out.extend_from_slice(b",\"ModifyIndex\":");
    write_number(out, entry.modify_index.get());
    if std::str::from_utf8(entry.key).is_err() {
        out.extend_from_slice(b",\"KeyBase64\":");
        write_base64_or_null(out, entry.key);
    }
    out.push(b'}');
}

/// Formats compact JSON for `?pretty`: 4 spaces of indentation per level, and a final newline.
pub(crate) fn pretty_print(compact: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(compact.len() * 2);
    Indenter::default().write_indented(&mut out, compact);
    out.push(b'\n');
    out
}

/// Indents compact JSON that arrives in arbitrary pieces. The caller adds the final newline.
#[derive(Debug, Clone, Default)]
pub(crate) struct Indenter {
    depth: usize,
    in_string: bool,
    is_escaped: bool,
    /// The last byte opened an object or a list. If it is empty, it is closed on the same line.
    is_after_open_bracket: bool,
}

impl Indenter {
    /// Appends the next piece of compact JSON to `out`, with line breaks and indentation. A piece may end anywhere, even inside a string.
    pub(crate) fn write_indented(&mut self, out: &mut Vec<u8>, compact: &[u8]) {
        for &byte in compact {
            if self.in_string {
                out.push(byte);
                self.in_string = self.is_escaped || byte != b'"';
                self.is_escaped = !self.is_escaped && byte == b'\\';
                continue;
            }
            let closes = matches!(byte, b'}' | b']');
            // The line break after an opening bracket is delayed until here, so that `{}` and `[]` stay on one line.
            if self.is_after_open_bracket {
                self.is_after_open_bracket = false;
                if closes {
                    out.push(byte);
                    continue;
                }
                self.depth += 1;
                indented_newline(out, self.depth);
            }
            match byte {
                b'{' | b'[' => {
                    out.push(byte);
                    self.is_after_open_bracket = true;
                }
                b'}' | b']' => {
                    self.depth -= 1;
                    indented_newline(out, self.depth);
                    out.push(byte);
                }
                b',' => {
                    out.push(byte);
                    indented_newline(out, self.depth);
                }
                b':' => out.extend_from_slice(b": "),
                other => {
                    self.in_string = other == b'"';
                    out.push(other);
                }
            }
        }
    }
}

fn indented_newline(out: &mut Vec<u8>, depth: usize) {
    out.push(b'\n');
    out.extend(std::iter::repeat_n(b' ', depth * 4));
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_state::Index;

    fn quoted(text: &[u8]) -> String {
        let mut out = Vec::new();
        write_string(&mut out, text);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn strings_are_escaped_as_go_escapes_them() {
        assert_eq!(quoted(b"plain/key"), r#""plain/key""#);
        assert_eq!(quoted(b"a\"b\\c\n\x01<&>\x7f"), "\"a\\\"b\\\\c\\n\\u0001\\u003c\\u0026\\u003e\x7f\"");
        assert_eq!(quoted("é\u{2028}".as_bytes()), "\"é\\u2028\"");
        assert_eq!(quoted(b"x\xff\xfey"), r#""x\ufffd\ufffdy""#);
    }

    #[test]
    fn numbers_are_written_in_decimal_and_bytes_as_base64_or_null() {
        for n in [0, 9, 10, 12345, u64::MAX] {
            let mut out = Vec::new();
            write_number(&mut out, n);
            assert_eq!(out, n.to_string().as_bytes());
        }
        for (raw, encoded) in [(&b""[..], "null"), (b"h", "\"aA==\""), (b"hello", "\"aGVsbG8=\""), (b"abc", "\"YWJj\"")]
        {
            let mut out = Vec::new();
            write_base64_or_null(&mut out, raw);
            assert_eq!(out, encoded.as_bytes());
        }
    }

    #[test]
    fn a_non_utf8_key_gets_a_base64_field() {
        let written = |key: &[u8]| {
            let mut out = Vec::new();
            let (create_index, modify_index) = (Index::new(1), Index::new(1));
            let nothing = Entry { lock_index: 0, key, flags: 0, value: b"", session: None, create_index, modify_index };
            write_kv_entry(&mut out, &nothing);
            String::from_utf8(out).unwrap()
        };
        assert!(written(b"caf\xe9").contains(r#""Key":"caf\ufffd","#));
        assert!(written(b"caf\xe9").ends_with(r#""ModifyIndex":1,"KeyBase64":"Y2Fm6Q=="}"#));
        assert!(written("café".as_bytes()).ends_with(r#""ModifyIndex":1}"#));
    }

    #[test]
    fn pretty_json_is_indented_like_go_with_a_final_newline() {
        let compact = br#"[{"Key":"a:[,\"{","Tags":[],"Meta":{},"Value":null}]"#;
        let expected = "[\n    {\n        \"Key\": \"a:[,\\\"{\",\n        \"Tags\": [],\n        \"Meta\": {},\n        \"Value\": null\n    }\n]\n";
        assert_eq!(String::from_utf8(pretty_print(compact)).unwrap(), expected);
        let (mut indenter, mut pieces) = (Indenter::default(), Vec::new());
        compact.iter().for_each(|byte| indenter.write_indented(&mut pieces, &[*byte]));
        assert_eq!(String::from_utf8(pieces).unwrap() + "\n", expected);
        assert_eq!(pretty_print(b"true"), b"true\n");
        assert_eq!(pretty_print(b"[]"), b"[]\n");
    }
}

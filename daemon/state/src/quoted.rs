//! Quotes text like the verb `%q` of Go. Consul's clients compare such text.

use icu_properties::CodePointMapData;
use icu_properties::props::{GeneralCategory, GeneralCategoryGroup};
use std::fmt::Write;

/// Returns the quoted text.
pub fn quoted(key: &[u8]) -> String {
    let mut out = String::from("\"");
    for chunk in key.utf8_chunks() {
        chunk.valid().chars().for_each(|c| push_quoted(&mut out, c));
        for byte in chunk.invalid() {
            write!(out, "\\x{byte:02x}").expect("a String takes all");
        }
    }
    out.push('"');
    out
}

fn push_quoted(out: &mut String, c: char) {
    match c {
        '"' | '\\' => out.extend(['\\', c]),
        '\x07' => out.push_str("\\a"),
        '\x08' => out.push_str("\\b"),
        '\x0c' => out.push_str("\\f"),
        '\n' => out.push_str("\\n"),
        '\r' => out.push_str("\\r"),
        '\t' => out.push_str("\\t"),
        '\x0b' => out.push_str("\\v"),
        c if is_printable(c) => out.push(c),
        c if c < ' ' || c == '\x7f' => write!(out, "\\x{:02x}", u32::from(c)).expect("a String takes all"),
        c if u32::from(c) < 0x1_0000 => write!(out, "\\u{:04x}", u32::from(c)).expect("a String takes all"),
        c => write!(out, "\\U{:08x}", u32::from(c)).expect("a String takes all"),
    }
}

/// Returns whether a character is printable, like Go's `unicode.IsPrint`: a letter, mark, number, punctuation, symbol, or the ASCII space.
///
/// This decides which keys the API accepts. A newer Unicode only assigns more characters, so a stored key stays valid.
pub fn is_printable(c: char) -> bool {
    const UNPRINTABLE: GeneralCategoryGroup = GeneralCategoryGroup::Other.union(GeneralCategoryGroup::Separator);
    c == ' ' || !UNPRINTABLE.contains(CodePointMapData::<GeneralCategory>::new().get(c))
}

#[cfg(test)]
mod tests {
    use super::{is_printable, quoted};

    #[test]
    fn marks_and_invisible_letters_are_printable_but_controls_and_separators_are_not() {
        // A combining accent, vowel signs of Hindi and Thai, an enclosing mark, a variation selector, and the Hangul filler.
        for c in ['\u{301}', '\u{93f}', '\u{e31}', '\u{20e3}', '\u{fe0f}', '\u{3164}', ' ', '\'', '\\'] {
            assert!(is_printable(c), "{c:?}");
        }
        for c in ['\0', '\u{85}', '\u{a0}', '\u{ad}', '\u{200d}', '\u{2029}', '\u{e000}', '\u{ffff}'] {
            assert!(!is_printable(c), "{c:?}");
        }
    }

    #[test]
    fn keys_in_error_messages_are_quoted_like_go() {
        // Left: the key. Right: the output of `fmt.Sprintf("%q", key)`.
        let table: [(&[u8], &str); 8] = [
            (b"ct/a", r#""ct/a""#),
            (b"a \"b\"\\", r#""a \"b\"\\""#),
            (b"it's", r#""it's""#),
            (b"\x00\x07\n\x7f", r#""\x00\a\n\x7f""#),
            (b"\xff\xc3", r#""\xff\xc3""#),
            ("é\u{301}".as_bytes(), "\"é\u{301}\""),
            ("\u{a0}\u{feff}".as_bytes(), r#""\u00a0\ufeff""#),
            ("\u{e0001}".as_bytes(), r#""\U000e0001""#),
        ];
        for (key, expected) in table {
            assert_eq!(quoted(key), expected);
        }
    }
}

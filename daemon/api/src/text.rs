//! Text from other sources: decodes files that users edit, and escapes arbitrary bytes for a terminal.
//!
//! Editors and shells on Windows add a byte order mark, or write UTF-16. Line endings are not changed, because every reader of
//! lines accepts both kinds. This module does not know where the bytes come from.

use std::borrow::Cow;

/// The length of the longest byte order mark.
const BOM_BYTES_MAX: usize = 3;

/// The reason why bytes are not text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TextDecodeError {
    /// The bytes are neither UTF-8 nor marked as another encoding: they are text in an old code page, or not text at all.
    #[error("line {line} is not UTF-8 text; save the file as UTF-8")]
    InvalidUtf8 {
        /// The number of the line, counted from 1.
        line: usize,
    },
    /// The text ends with an incomplete character.
    #[error("the text is in UTF-16, and a character of it is incomplete; save the file as UTF-8")]
    TruncatedUtf16,
}

/// Formats bytes as hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Parses the output of [`hex`]; `None`: these are not `N` bytes as lower-case digits.
pub fn from_hex<const N: usize>(digits: &[u8]) -> Option<[u8; N]> {
    let value = |digit: u8| match digit {
        b'0'..=b'9' => Some(digit - b'0'),
        b'a'..=b'f' => Some(digit - b'a' + 10),
        _ => None,
    };
    let mut bytes = [0; N];
    if digits.len() != 2 * N {
        return None;
    }
    for (byte, pair) in bytes.iter_mut().zip(digits.chunks_exact(2)) {
        *byte = value(pair[0])? << 4 | value(pair[1])?;
    }
    Some(bytes)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Encoding {
    Utf8,
    Utf16Little,
    Utf16Big,
}

impl Encoding {
    /// Returns the encoding of a text that begins with `head`, and the length of its byte order mark.
    fn detect(head: &[u8]) -> (Encoding, usize) {
        match head {
            [0xef, 0xbb, 0xbf, ..] => (Encoding::Utf8, 3),
            [0xff, 0xfe, ..] => (Encoding::Utf16Little, 2),
            [0xfe, 0xff, ..] => (Encoding::Utf16Big, 2),
            // Every text that is read here begins with an ASCII character, and none contains a zero character.
            [first, 0, ..] if *first != 0 => (Encoding::Utf16Little, 0),
            [0, second, ..] if *second != 0 => (Encoding::Utf16Big, 0),
            _ => (Encoding::Utf8, 0),
        }
    }
}

/// Converts the bytes of a text file to UTF-8, piece by piece.
#[derive(Debug, Default)]
pub struct Decoder {
    /// The encoding; `None` until enough bytes have arrived to detect it.
    encoding: Option<Encoding>,
    /// The beginning of a byte order mark or of a character. The next piece completes it.
    incomplete_bytes: Vec<u8>,
}

impl Decoder {
    /// Returns the next piece as UTF-8. Text that is already UTF-8 is not validated.
    pub fn push<'p>(&mut self, piece: &'p [u8]) -> Result<Cow<'p, [u8]>, TextDecodeError> {
        let mut bytes = Cow::Borrowed(piece);
        if !self.incomplete_bytes.is_empty() {
            self.incomplete_bytes.extend_from_slice(piece);
            bytes = Cow::Owned(std::mem::take(&mut self.incomplete_bytes));
        }
        if self.encoding.is_none() && bytes.len() < BOM_BYTES_MAX {
            self.incomplete_bytes = bytes.into_owned();
            return Ok(Cow::Borrowed(&[]));
        }
        self.convert_to_utf8(bytes)
    }

    /// Returns the bytes that were still held back at the end of the text.
    pub fn finish(mut self) -> Result<Vec<u8>, TextDecodeError> {
        let held = std::mem::take(&mut self.incomplete_bytes);
        let last = self.convert_to_utf8(Cow::Owned(held))?.into_owned();
        if self.incomplete_bytes.is_empty() { Ok(last) } else { Err(TextDecodeError::TruncatedUtf16) }
    }

    /// Converts a piece. The first one determines the encoding, and loses its byte order mark. An incomplete character of UTF-16 at the
    /// end is held back for the next piece.
    fn convert_to_utf8<'p>(&mut self, bytes: Cow<'p, [u8]>) -> Result<Cow<'p, [u8]>, TextDecodeError> {
        let (encoding, bom_len) = match self.encoding {
            Some(known) => (known, 0),
            None => Encoding::detect(&bytes),
        };
        self.encoding = Some(encoding);
        let unit_from_bytes = match encoding {
            Encoding::Utf8 => {
                return Ok(match bytes {
                    Cow::Borrowed(bytes) => Cow::Borrowed(&bytes[bom_len..]),
                    Cow::Owned(mut bytes) => {
                        bytes.drain(..bom_len);
                        Cow::Owned(bytes)
                    }
                });
            }
            Encoding::Utf16Little => u16::from_le_bytes,
            Encoding::Utf16Big => u16::from_be_bytes,
        };
        let (pairs, odd) = bytes[bom_len..].as_chunks::<2>();
        let mut units: Vec<u16> = pairs.iter().map(|pair| unit_from_bytes(*pair)).collect();
        // A high surrogate is held back until the low surrogate arrives.
        let mut held_from = bytes.len() - odd.len();
        if units.last().is_some_and(|unit| (0xd800..0xdc00).contains(unit)) {
            units.pop();
            held_from -= 2;
        }
        self.incomplete_bytes = bytes[held_from..].to_vec();
        String::from_utf16(&units)
            .map(|text| Cow::Owned(text.into_bytes()))
            .map_err(|_half| TextDecodeError::TruncatedUtf16)
    }
}

/// Converts the bytes of a text file to UTF-8. The result is not validated, because a certificate may have comments in any encoding.
pub fn to_utf8(bytes: &[u8]) -> Result<Vec<u8>, TextDecodeError> {
    let mut decoder = Decoder::default();
    let mut all = decoder.push(bytes)?.into_owned();
    all.extend(decoder.finish()?);
    Ok(all)
}

/// Decodes the text of a file.
pub fn decode(bytes: &[u8]) -> Result<String, TextDecodeError> {
    String::from_utf8(to_utf8(bytes)?).map_err(|error| {
        let good = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        TextDecodeError::InvalidUtf8 { line: 1 + good.iter().filter(|byte| **byte == b'\n').count() }
    })
}

/// Decodes a PEM file, whose comments may have any encoding. A block begins on a line of its own afterwards, also if `cat` has joined
/// files that have a byte order mark or lack the last line break. Parsers would skip such a block without an error.
pub fn decode_pem_file(bytes: &[u8]) -> Result<Vec<u8>, TextDecodeError> {
    let text = String::from_utf8_lossy(&to_utf8(bytes)?).replace('\u{feff}', "");
    Ok(text.replace("----------BEGIN ", "-----\n-----BEGIN ").into_bytes())
}

/// Whether a character is invisible, but changes the order or the position of the characters around it.
pub fn is_invisible_format_char(c: char) -> bool {
    matches!(c, '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}')
}

/// Escapes control characters and bytes that are not text, as in `\x1b`, so that a terminal does not execute them.
fn escape_control_chars(bytes: &[u8], keep: &[char]) -> String {
    let mut shown = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                c if keep.contains(&c) => shown.push(c),
                c if c.is_ascii_control() && !matches!(c, '\n' | '\r' | '\t') => {
                    shown.push_str(&format!("\\x{:02x}", u32::from(c)));
                }
                c if c.is_control() || is_invisible_format_char(c) => shown.extend(c.escape_default()),
                c => shown.push(c),
            }
        }
        chunk.invalid().iter().for_each(|byte| shown.push_str(&format!("\\x{byte:02x}")));
    }
    shown
}

/// Escapes a name from another program or user for a terminal. The result is always one line.
pub fn escape_single_line(bytes: &[u8]) -> String {
    escape_control_chars(bytes, &[])
}

/// Escapes text from another program or user for a terminal, and keeps its lines.
pub fn escape_multiline(bytes: &[u8]) -> String {
    escape_control_chars(bytes, &['\n', '\t']).replace("\\r\n", "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode_as_utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn hex_encoding_round_trips() {
        let bytes = [0, 9, 0x0a, 0xf0, 0xff];
        assert_eq!(from_hex(hex(&bytes).as_bytes()), Some(bytes));
        for wrong in ["00090af0", "00090af0ff00", "00090AF0FF", "00090af0fg"] {
            assert_eq!(from_hex::<5>(wrong.as_bytes()), None, "{wrong}");
        }
    }

    #[test]
    fn decoded_text_is_independent_of_encoding_and_chunking() {
        for text in ["", "a", "ab", "key = 1\r\n", "{\"k\":\"é😀\"}\n"] {
            let marked = format!("\u{feff}{text}");
            let files = [
                text.as_bytes().to_vec(),
                marked.clone().into_bytes(),
                encode_as_utf16(&marked, u16::to_le_bytes),
                encode_as_utf16(&marked, u16::to_be_bytes),
                encode_as_utf16(text, u16::to_le_bytes),
                encode_as_utf16(text, u16::to_be_bytes),
            ];
            for file in files {
                assert_eq!(decode(&file).as_deref(), Ok(text), "{file:x?}");
                for step in 1..=file.len() {
                    let mut decoder = Decoder::default();
                    let mut found = Vec::new();
                    file.chunks(step).for_each(|piece| found.extend_from_slice(&decoder.push(piece).unwrap()));
                    found.extend(decoder.finish().unwrap());
                    assert_eq!(found, text.as_bytes(), "{file:x?} in steps of {step}");
                }
            }
        }
    }

    #[test]
    fn invalid_text_is_reported_with_its_cause() {
        assert_eq!(decode(b"a\nb\ncaf\xe9"), Err(TextDecodeError::InvalidUtf8 { line: 3 }));
        assert_eq!(decode(b"\xff\xfea\0b"), Err(TextDecodeError::TruncatedUtf16));
        assert_eq!(decode(b"\xff\xfe\x3d\xd8"), Err(TextDecodeError::TruncatedUtf16), "half of a pair at the end");
        assert_eq!(
            decode(b"\xff\xfe\x3d\xd8a\0"),
            Err(TextDecodeError::TruncatedUtf16),
            "half of a pair before something else"
        );
        assert_eq!(to_utf8(b"\xef\xbb\xbfcaf\xe9"), Ok(b"caf\xe9".to_vec()), "comments may be in any encoding");
    }

    #[test]
    fn blocks_of_joined_pem_files_begin_on_their_own_lines() {
        let block = "-----BEGIN X-----\nAAAA\n-----END X-----";
        for joint in ["", "\n", "\u{feff}", "\n\u{feff}"] {
            let joined = decode_pem_file(format!("{block}{joint}{block}").as_bytes());
            assert_eq!(joined, Ok(format!("{block}\n{block}").into_bytes()), "{joint:?}");
        }
    }

    #[test]
    fn terminal_control_characters_are_escaped() {
        let table: [(&[u8], &str, &str); 6] = [
            ("app/café 😀\\".as_bytes(), "app/café 😀\\", "app/café 😀\\"),
            (b"a\x1b[31mred\x07", "a\\x1b[31mred\\x07", "a\\x1b[31mred\\x07"),
            (b"two\r\nlines\tx\ry", "two\\r\\nlines\\tx\\ry", "two\nlines\tx\\ry"),
            ("\u{9b}31m".as_bytes(), "\\u{9b}31m", "\\u{9b}31m"),
            ("\u{feff}key\u{202e}".as_bytes(), "\\u{feff}key\\u{202e}", "\\u{feff}key\\u{202e}"),
            (b"caf\xe9", "caf\\xe9", "caf\\xe9"),
        ];
        for (bytes, name, text) in table {
            assert_eq!((escape_single_line(bytes).as_str(), escape_multiline(bytes).as_str()), (name, text));
        }
    }
}

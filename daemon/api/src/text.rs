//! Text from other sources: decodes files that users edit, and escapes arbitrary bytes for a terminal.
//!
//! Editors and shells on Windows add a byte order mark, or write UTF-16. Line endings are not changed, because every reader of
//! lines accepts both kinds. This module does not know where the bytes come from.

use encoding_rs::{DecoderResult, Encoding, UTF_8};

/// The bytes are text in an old code page, damaged, or not text at all.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not {} text; save the file as UTF-8", encoding.name())]
pub struct TextDecodeError {
    /// The number of the line, counted from 1.
    line: usize,
    encoding: &'static Encoding,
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
    for (byte, pair) in bytes.iter_mut().zip(digits.as_chunks::<2>().0) {
        *byte = value(pair[0])? << 4 | value(pair[1])?;
    }
    Some(bytes)
}

/// Decodes a text file piece by piece. It is UTF-8, unless a byte order mark names another encoding.
#[derive(Debug)]
pub struct Decoder {
    decoder: encoding_rs::Decoder,
    line: usize,
}

impl Default for Decoder {
    fn default() -> Decoder {
        Decoder { decoder: UTF_8.new_decoder(), line: 1 }
    }
}

impl Decoder {
    /// Returns the text of the next piece. An incomplete character at its end is held back.
    pub fn push(&mut self, piece: &[u8]) -> Result<String, TextDecodeError> {
        self.decode(piece, false)
    }

    /// Returns the text of the last piece, which may be empty.
    pub fn finish(mut self, piece: &[u8]) -> Result<String, TextDecodeError> {
        self.decode(piece, true)
    }

    fn decode(&mut self, piece: &[u8], is_last: bool) -> Result<String, TextDecodeError> {
        let bytes_max = self.decoder.max_utf8_buffer_length_without_replacement(piece.len());
        let mut text = String::with_capacity(bytes_max.expect("the piece fits into memory"));
        let (result, _read) = self.decoder.decode_to_string_without_replacement(piece, &mut text, is_last);
        self.line += text.matches('\n').count();
        match result {
            DecoderResult::InputEmpty => Ok(text),
            DecoderResult::Malformed(..) => Err(TextDecodeError { line: self.line, encoding: self.decoder.encoding() }),
            DecoderResult::OutputFull => unreachable!("the text has space for the longest result"),
        }
    }
}

/// Decodes the text of a file.
pub fn decode(bytes: &[u8]) -> Result<String, TextDecodeError> {
    Decoder::default().finish(bytes)
}

/// Converts the bytes of a file to UTF-8 without a byte order mark. UTF-8 is not validated, because a certificate may have comments in any
/// encoding.
pub fn to_utf8(bytes: &[u8]) -> Result<Vec<u8>, TextDecodeError> {
    match Encoding::for_bom(bytes) {
        None => Ok(bytes.to_vec()),
        Some((encoding, mark_bytes)) if encoding == UTF_8 => Ok(bytes[mark_bytes..].to_vec()),
        Some(_) => decode(bytes).map(String::into_bytes),
    }
}

/// Returns whether the bytes begin with a byte order mark.
pub fn has_byte_order_mark(bytes: &[u8]) -> bool {
    Encoding::for_bom(bytes).is_some()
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
            ];
            for file in files {
                assert_eq!(decode(&file).as_deref(), Ok(text), "{file:x?}");
                for step in 1..=file.len() {
                    let mut decoder = Decoder::default();
                    let mut found = String::new();
                    file.chunks(step).for_each(|piece| found.push_str(&decoder.push(piece).unwrap()));
                    found.push_str(&decoder.finish(&[]).unwrap());
                    assert_eq!(found, text, "{file:x?} in steps of {step}");
                }
            }
        }
    }

    #[test]
    fn invalid_text_is_reported_with_its_cause() {
        let table: [(&[u8], &str); 4] = [
            (b"a\nb\ncaf\xe9", "line 3 is not UTF-8 text"),
            (b"\xff\xfea\0\n\0b", "line 2 is not UTF-16LE text"),
            // Half of a surrogate pair, at the end and before something else.
            (b"\xfe\xff\xd8\x3d", "line 1 is not UTF-16BE text"),
            (b"\xff\xfe\x3d\xd8a\0", "line 1 is not UTF-16LE text"),
        ];
        for (bytes, cause) in table {
            assert_eq!(decode(bytes).unwrap_err().to_string(), format!("{cause}; save the file as UTF-8"));
        }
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

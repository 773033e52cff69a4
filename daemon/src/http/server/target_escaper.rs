//! Percent-encodes the characters of request targets that Consul accepts and the HTTP library refuses, as in `?filter=Service=="a"`.
//!
//! The library has no hook before it parses a target, so this module follows the requests in the bytes of a connection. After a length
//! that it does not understand, it changes nothing any more, so it never changes a body.

/// The part of a line that is kept. Usual lines with a length are shorter.
const LINE_BYTES_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct TargetEscaper {
    part: Part,
    /// The beginning of the current line, in lower case.
    line: Vec<u8>,
    /// The remaining bytes of a body or chunk, which precede `part`.
    data_left: usize,
}

/// The part of a request to which the next line belongs.
#[derive(Debug, Default, Clone, Copy)]
enum Part {
    #[default]
    Path,
    Query,
    Headers {
        body_bytes: usize,
    },
    HeadersBeforeChunks,
    ChunkSize,
    Trailers,
    Unknown,
}

impl TargetEscaper {
    /// Takes the next bytes of the connection. Returns their replacement, or `None` if they need none.
    pub(super) fn escaped(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        let mut copied = 0;
        let mut at = 0;
        loop {
            let skipped = self.data_left.min(bytes.len() - at);
            self.data_left -= skipped;
            at += skipped;
            let Some(&byte) = bytes.get(at) else { break };
            match (self.part, byte) {
                (Part::Unknown, _) => break,
                (Part::Path, b'?') => self.part = Part::Query,
                (Part::Path, b'<' | b'>' | b'`') | (Part::Query, b'<' | b'>' | b'"') => {
                    out.extend_from_slice(&bytes[copied..at]);
                    out.extend_from_slice(percent_encoding::percent_encode_byte(byte).as_bytes());
                    copied = at + 1;
                }
                (_, b'\n') => {
                    self.part = self.end_line().unwrap_or(Part::Unknown);
                    self.line.clear();
                }
                _ if self.line.len() < LINE_BYTES_MAX => self.line.push(byte.to_ascii_lowercase()),
                _ => {}
            }
            at += 1;
        }
        (copied > 0).then(|| [&out, &bytes[copied..]].concat())
    }

    /// Returns the part after the current line, if that is certain.
    fn end_line(&mut self) -> Option<Part> {
        let line = self.line.strip_suffix(b"\r").unwrap_or(&self.line);
        let is_whole = self.line.len() < LINE_BYTES_MAX;
        let number = |digits: &[u8], radix| {
            usize::from_str_radix(std::str::from_utf8(digits.trim_ascii()).ok()?, radix).ok().filter(|_| is_whole)
        };
        Some(match (self.part, line) {
            (Part::Unknown, _) | (Part::Path, b"pri * http/2.0") => return None,
            (Part::Path, b"") => Part::Path,
            (Part::Path | Part::Query, _) => Part::Headers { body_bytes: 0 },
            (Part::Headers { body_bytes }, b"") => {
                self.data_left = body_bytes;
                Part::Path
            }
            // The library closes the connection unless the last encoding is `chunked`.
            (Part::Headers { .. }, _) if line.starts_with(b"transfer-encoding:") => Part::HeadersBeforeChunks,
            (Part::Headers { .. }, _) => match line.strip_prefix(b"content-length:") {
                Some(digits) => Part::Headers { body_bytes: number(digits, 10)? },
                None => self.part,
            },
            (Part::HeadersBeforeChunks | Part::ChunkSize, b"") => Part::ChunkSize,
            (Part::HeadersBeforeChunks, _) => self.part,
            (Part::ChunkSize, _) => {
                self.data_left = number(line, 16)?;
                if self.data_left == 0 { Part::Trailers } else { Part::ChunkSize }
            }
            (Part::Trailers, b"") => Part::Path,
            (Part::Trailers, _) => self.part,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNESCAPED: &str = "GET /\"<a>`?b=\"<`>\" HTTP/1.1\r\nIf-Match: \"<?\"\r\n\r\n";
    const ESCAPED: &str = "GET /\"%3Ca%3E%60?b=%22%3C`%3E%22 HTTP/1.1\r\nIf-Match: \"<?\"\r\n\r\n";

    #[test]
    fn only_targets_are_escaped_however_the_bytes_arrive() {
        let length = UNESCAPED.len();
        let chunked = "PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\nContent-Length: 1\r\n\r\n";
        let table = [
            ("\r\n".to_owned(), ESCAPED),
            (format!("PUT / HTTP/1.1\r\nCONTENT-length: {length} \r\nA: b\r\n\r\n{UNESCAPED}"), ESCAPED),
            (format!("PUT / HTTP/1.1\nContent-Length:{length}\n\n{UNESCAPED}"), ESCAPED),
            (format!("{chunked}{length:X}\r\n{UNESCAPED}\r\n1\r\n<\r\n0\r\nContent-Length: 9\r\n\r\n"), ESCAPED),
            (format!("{chunked}{length:x};extension\r\n{UNESCAPED}\r\n0\r\n\r\n"), UNESCAPED),
            (format!("PUT / HTTP/1.1\r\nContent-Length: {length:070}\r\n\r\n{UNESCAPED}"), UNESCAPED),
            ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_owned(), UNESCAPED),
        ];
        for (between, last) in table {
            let sent = format!("{UNESCAPED}{between}{UNESCAPED}");
            for size in 1..=sent.len() {
                let mut escaper = TargetEscaper::default();
                let pieces = sent.as_bytes().chunks(size);
                let read = pieces.flat_map(|piece| escaper.escaped(piece).unwrap_or_else(|| piece.to_vec()));
                assert_eq!(String::from_utf8(read.collect()).unwrap(), format!("{ESCAPED}{between}{last}"), "{size}");
            }
        }
    }
}

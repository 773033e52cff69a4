//! Percent-encodes the characters of request targets that Consul accepts and the HTTP library refuses, as in `?filter=Service=="a"`.
//!
//! The library has no hook before it parses a target, so this module follows the requests in the bytes of a connection. After a length
//! that it does not understand, it changes nothing any more, so it never changes a body.

/// The part of a line that is kept. Usual lines with a length are shorter.
const LINE_BYTES_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct RequestTargetEscaper {
    current_part: RequestPart,
    /// The beginning of the current line, in lower case.
    line_prefix: Vec<u8>,
    /// The remaining bytes of a body or chunk, which precede `current_part`.
    body_bytes_left: usize,
}

/// The part of a request to which the next line belongs.
#[derive(Debug, Default, Clone, Copy)]
enum RequestPart {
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

impl RequestTargetEscaper {
    /// Takes the next bytes of the connection. Returns their replacement, or `None` if they need none.
    pub(super) fn escape_next(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        // `bytes[..copied]` is in `out`, escaped. It stays 0 until a byte needs escaping.
        let mut copied = 0;
        let mut at = 0;
        loop {
            let skipped = self.body_bytes_left.min(bytes.len() - at);
            self.body_bytes_left -= skipped;
            at += skipped;
            let Some(&byte) = bytes.get(at) else { break };
            match (self.current_part, byte) {
                (RequestPart::Unknown, _) => break,
                (RequestPart::Path, b'?') => self.current_part = RequestPart::Query,
                (RequestPart::Path, b'<' | b'>' | b'`') | (RequestPart::Query, b'<' | b'>' | b'"') => {
                    out.extend_from_slice(&bytes[copied..at]);
                    out.extend_from_slice(percent_encoding::percent_encode_byte(byte).as_bytes());
                    copied = at + 1;
                }
                (_, b'\n') => {
                    self.current_part = self.end_line().unwrap_or(RequestPart::Unknown);
                    self.line_prefix.clear();
                }
                _ if self.line_prefix.len() < LINE_BYTES_MAX => self.line_prefix.push(byte.to_ascii_lowercase()),
                _ => {}
            }
            at += 1;
        }
        if copied == 0 {
            return None;
        }
        out.extend_from_slice(&bytes[copied..]);
        Some(out)
    }

    /// Parses a number in the current line. Returns `None` if the line was cut, because digits may be missing then.
    fn parse_length(&self, digits: &[u8], radix: u32) -> Option<usize> {
        if self.line_prefix.len() >= LINE_BYTES_MAX {
            return None;
        }
        let digits = std::str::from_utf8(digits.trim_ascii()).ok()?;
        usize::from_str_radix(digits, radix).ok()
    }

    /// Returns the part after the current line, if that is certain. If a body or a chunk follows, sets `body_bytes_left` to skip it.
    fn end_line(&mut self) -> Option<RequestPart> {
        let line = self.line_prefix.strip_suffix(b"\r").unwrap_or(&self.line_prefix);

        Some(match (self.current_part, line) {
            (RequestPart::Unknown, _) | (RequestPart::Path, b"pri * http/2.0") => return None,
            (RequestPart::Path, b"") => RequestPart::Path,
            (RequestPart::Path | RequestPart::Query, _) => RequestPart::Headers { body_bytes: 0 },
            (RequestPart::Headers { body_bytes }, b"") => {
                self.body_bytes_left = body_bytes;
                RequestPart::Path
            }
            // The library closes the connection unless the last encoding is `chunked`.
            (RequestPart::Headers { .. }, _) if line.starts_with(b"transfer-encoding:") => {
                RequestPart::HeadersBeforeChunks
            }
            (RequestPart::Headers { .. }, _) => match line.strip_prefix(b"content-length:") {
                Some(digits) => RequestPart::Headers { body_bytes: self.parse_length(digits, 10)? },
                None => self.current_part,
            },
            (RequestPart::HeadersBeforeChunks | RequestPart::ChunkSize, b"") => RequestPart::ChunkSize,
            (RequestPart::HeadersBeforeChunks, _) => self.current_part,
            (RequestPart::ChunkSize, _) => {
                self.body_bytes_left = self.parse_length(line, 16)?;
                if self.body_bytes_left == 0 { RequestPart::Trailers } else { RequestPart::ChunkSize }
            }
            (RequestPart::Trailers, b"") => RequestPart::Path,
            (RequestPart::Trailers, _) => self.current_part,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNESCAPED: &str = "GET /\"<a>`?b=\"<`>\" HTTP/1.1\r\nIf-Match: \"<?\"\r\n\r\n";
    const ESCAPED: &str = "GET /\"%3Ca%3E%60?b=%22%3C`%3E%22 HTTP/1.1\r\nIf-Match: \"<?\"\r\n\r\n";

    #[test]
    fn only_request_targets_are_escaped_however_the_input_is_split() {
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
                let mut escaper = RequestTargetEscaper::default();
                let pieces = sent.as_bytes().chunks(size);
                let read = pieces.flat_map(|piece| escaper.escape_next(piece).unwrap_or_else(|| piece.to_vec()));
                assert_eq!(String::from_utf8(read.collect()).unwrap(), format!("{ESCAPED}{between}{last}"), "{size}");
            }
        }
    }
}

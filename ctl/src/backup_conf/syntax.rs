//! The syntax of systemd's `EnvironmentFile=`, which differs from that of a shell: see systemd.exec(5).

use std::{iter::Peekable, slice::Iter};

/// A line of the file, together with the lines that continue it.
#[derive(Default)]
pub(super) struct LogicalLine {
    /// The number of its first line, from 1.
    pub(super) number: usize,
    pub(super) name: Vec<u8>,
    /// `None`: the line has no `=`.
    pub(super) value: Option<Vec<u8>>,
    /// A warning if systemd reads the line differently than its author probably expects.
    pub(super) warning: Option<&'static str>,
}

struct EnvFileReader<'b> {
    bytes: Peekable<Iter<'b, u8>>,
    line_number: usize,
}

fn is_line_break(byte: u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t')
}

/// Returns all lines except for empty ones and plain comments.
pub(super) fn parse_lines(bytes: &[u8]) -> Vec<LogicalLine> {
    let mut reader = EnvFileReader { bytes: bytes.iter().peekable(), line_number: 1 };
    let mut lines = Vec::new();
    loop {
        reader.take_while(|byte| is_blank(byte) || is_line_break(byte));
        let mut line = LogicalLine { number: reader.line_number, ..LogicalLine::default() };
        match reader.bytes.peek() {
            None => return lines,
            Some(b'#' | b';') => {
                line.warning = reader.skip_comment();
                if line.warning.is_some() {
                    lines.push(line);
                }
            }
            Some(_) => {
                line.name = reader.take_while(|byte| byte != b'=' && !is_line_break(byte)).trim_ascii_end().to_vec();
                if reader.next_if(|byte| byte == b'=').is_some() {
                    line.value = Some(reader.read_value(&mut line.warning));
                }
                lines.push(line);
            }
        }
    }
}

/// Returns the names and values that the file assigns, in its order.
pub(crate) fn assignments(bytes: &[u8]) -> impl Iterator<Item = (String, String)> {
    parse_lines(bytes).into_iter().filter_map(|line| decode_assignment(line.name, line.value?))
}

/// Returns `None` unless both parts are in UTF-8.
pub(super) fn decode_assignment(name: Vec<u8>, value: Vec<u8>) -> Option<(String, String)> {
    Some((String::from_utf8(name).ok()?, String::from_utf8(value).ok()?))
}

impl EnvFileReader<'_> {
    fn next_if(&mut self, is_wanted: impl Fn(u8) -> bool) -> Option<u8> {
        let byte = *self.bytes.next_if(|byte| is_wanted(**byte))?;
        self.line_number += usize::from(byte == b'\n');
        Some(byte)
    }

    fn next_byte(&mut self) -> Option<u8> {
        self.next_if(|_| true)
    }

    fn take_while(&mut self, is_wanted: impl Fn(u8) -> bool) -> Vec<u8> {
        std::iter::from_fn(|| self.next_if(&is_wanted)).collect()
    }

    /// Skips a comment. Returns a warning if a backslash at its end hides a setting, as it does before systemd 254.
    fn skip_comment(&mut self) -> Option<&'static str> {
        let text = self.take_while(|byte| !is_line_break(byte));
        let trailing_backslashes = text.iter().rev().take_while(|byte| **byte == b'\\').count();
        if trailing_backslashes % 2 == 0 {
            return None;
        }
        self.next_if(|byte| byte == b'\n')?;
        let is_next_line_setting = self.bytes.peek().is_some_and(|byte| byte.is_ascii_alphabetic());
        is_next_line_setting.then_some("the backslash at its end lets some versions of systemd ignore the next line")
    }

    /// Reads a value: any number of quoted parts, and then the rest of the line, in which quotes have no meaning.
    fn read_value(&mut self, warning: &mut Option<&'static str>) -> Vec<u8> {
        const TRAILING_COMMENT_WARNING: &str =
            "a comment behind a value becomes a part of it; move the comment to a line of its own";
        let mut value = Vec::new();
        let mut follows_blank = !self.take_while(is_blank).is_empty();
        while let Some(quote) = self.next_if(|byte| matches!(byte, b'\'' | b'"')) {
            if !self.read_quoted(quote, &mut value) {
                *warning = Some("a quote is not closed, so the rest of the file becomes a part of the value");
            }
            follows_blank = !self.take_while(is_blank).is_empty();
        }
        let mut length_without_trailing_blanks = value.len();
        while let Some(byte) = self.next_if(|byte| !is_line_break(byte)) {
            match byte {
                // A backslash keeps the next byte as it is, or continues the value on the next line.
                b'\\' => value.extend(self.next_byte().filter(|escaped| !is_line_break(*escaped))),
                _ => value.push(byte),
            }
            if byte == b'#' && follows_blank {
                *warning = Some(TRAILING_COMMENT_WARNING);
            }
            follows_blank = is_blank(byte);
            if !follows_blank {
                length_without_trailing_blanks = value.len();
            }
        }
        value.truncate(length_without_trailing_blanks);
        value
    }

    /// Appends the text up to the closing quote, and returns whether there is one. As in a shell, a backslash escapes only within double
    /// quotes.
    fn read_quoted(&mut self, quote: u8, value: &mut Vec<u8>) -> bool {
        while let Some(byte) = self.next_byte() {
            match byte {
                _ if byte == quote => return true,
                b'\\' if quote == b'"' => match self.next_byte() {
                    None | Some(b'\n') => {}
                    Some(escaped @ (b'"' | b'\\' | b'`' | b'$')) => value.push(escaped),
                    Some(other) => value.extend([byte, other]),
                },
                _ => value.push(byte),
            }
        }
        false
    }
}

/// Splits a value into the arguments that `$NAME` becomes in the command line of a unit.
pub(crate) fn split_arguments(value: &str) -> Vec<String> {
    let mut words = Vec::new();
    // `None` between words. An empty pair of quotes is a word, too.
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut characters = value.chars();
    while let Some(character) = characters.next() {
        match (character, quote) {
            ('\\', _) => word.get_or_insert_default().extend(characters.next()),
            (_, Some(open)) if character == open => quote = None,
            ('\'' | '"', None) => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            (' ' | '\t' | '\n' | '\r', None) => words.extend(word.take()),
            _ => word.get_or_insert_default().push(character),
        }
    }
    words.extend(word);
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_those_that_systemd_passes_to_a_service() {
        let table: [(&[u8], &str); 12] = [
            (b"A=x", "x"),
            (b"  A = x y \t\r\n", "x y"),
            (b"# f\xfcr\n; too\nA=x\n", "x"),
            (b"A='x \\ \"y\"'\n", "x \\ \"y\""),
            (b"A=\"x \\\" \\$ \\n\\\ny\"\n", "x \" $ \\ny"),
            (b"A=\"x\" 'y' z\"w\"\n", "xyz\"w\""),
            (b"A=x \\\n  y\n", "x   y"),
            (b"A=x\\ \n", "x "),
            (b"A=$HOME/x#y\n", "$HOME/x#y"),
            (b"A=/mnt # the NAS\n", "/mnt # the NAS"),
            (b"A=\n", ""),
            (b"A=\"x\nB=y\n", "x\nB=y\n"),
        ];
        for (file, expected) in table {
            let found: Vec<_> = parse_lines(file).into_iter().map(|line| (line.name, line.value)).collect();
            assert_eq!(found, [(b"A".to_vec(), Some(expected.into()))], "{}", file.escape_ascii());
        }
    }

    #[test]
    fn options_are_split_at_blanks_outside_of_quotes() {
        let found = split_arguments(r#" --recipient "ssh-ed25519 AAAA"  --a='b c' d\ e '' "#);
        assert_eq!(found, ["--recipient", "ssh-ed25519 AAAA", "--a=b c", "d e", ""]);
    }
}

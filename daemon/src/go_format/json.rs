//! Reads JSON like Go's `encoding/json`. Messages about its syntax are Go's.
//!
//! The syntax of the whole value is checked before it is read. Therefore a syntax error anywhere takes precedence over a wrong
//! type, as in Go.

use std::borrow::Cow;

/// Parses the first value of `text`, and ignores the rest. The error is Go's message.
pub(crate) fn parse(text: &[u8]) -> Result<Value<'_>, String> {
    let mut checker = SyntaxChecker { text, offset: 0 };
    checker.skip_blanks();
    if checker.offset == text.len() {
        return Err("EOF".to_owned());
    }
    let start = checker.offset;
    checker.check_value()?;
    Ok(Value { text: &text[start..checker.offset] })
}

/// A value whose syntax is valid.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Value<'j> {
    text: &'j [u8],
}

/// The type of a value, with Go's names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Object,
    Array,
    String,
    Number,
    Bool,
    Null,
}

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Object => "object",
            Kind::Array => "array",
            Kind::String => "string",
            Kind::Number => "number",
            Kind::Bool => "bool",
            Kind::Null => "null",
        }
    }
}

impl<'j> Value<'j> {
    pub(crate) fn kind(self) -> Kind {
        match self.text[0] {
            b'{' => Kind::Object,
            b'[' => Kind::Array,
            b'"' => Kind::String,
            b't' | b'f' => Kind::Bool,
            b'n' => Kind::Null,
            _ => Kind::Number,
        }
    }

    /// Returns the source text of the value.
    pub(crate) fn text(self) -> &'j [u8] {
        self.text
    }

    pub(crate) fn is_null(self) -> bool {
        self.kind() == Kind::Null
    }

    /// Returns the elements of an array, or none for `null`. `None`: the value has another type.
    pub(crate) fn elements(self) -> Option<ChildCursor<'j>> {
        self.children(Kind::Array)
    }

    /// Returns the fields of an object, or none for `null`.
    pub(crate) fn fields(self) -> Option<ChildCursor<'j>> {
        self.children(Kind::Object)
    }

    fn children(self, kind: Kind) -> Option<ChildCursor<'j>> {
        match self.kind() {
            Kind::Null => Some(ChildCursor { rest: b"" }),
            found if found == kind => Some(ChildCursor { rest: self.inner_text() }),
            _other => None,
        }
    }

    /// Returns the text between the brackets or the quotes.
    fn inner_text(self) -> &'j [u8] {
        &self.text[1..self.text.len() - 1]
    }

    /// Returns a string, which is empty for `null`.
    pub(crate) fn string(self) -> Option<Cow<'j, [u8]>> {
        match self.kind() {
            Kind::Null => Some(Cow::Borrowed(b"")),
            Kind::String => Some(unescape_string(self.inner_text())),
            Kind::Object | Kind::Array | Kind::Number | Kind::Bool => None,
        }
    }

    /// Returns a boolean, which is `false` for `null`.
    pub(crate) fn bool(self) -> Option<bool> {
        match self.kind() {
            Kind::Null | Kind::Bool => Some(self.text == b"true"),
            Kind::Object | Kind::Array | Kind::String | Kind::Number => None,
        }
    }

    /// Returns the text of a number, which is 0 for `null`.
    pub(crate) fn number(self) -> Option<&'j str> {
        match self.kind() {
            Kind::Null => Some("0"),
            Kind::Number => Some(std::str::from_utf8(self.text).expect("a checked number is ASCII")),
            Kind::Object | Kind::Array | Kind::String | Kind::Bool => None,
        }
    }
}

/// The remaining elements or fields of a value.
#[derive(Debug)]
pub(crate) struct ChildCursor<'j> {
    rest: &'j [u8],
}

impl<'j> ChildCursor<'j> {
    /// Returns the next element of an array.
    pub(crate) fn next_element(&mut self) -> Option<Value<'j>> {
        let mut checker = SyntaxChecker { text: self.rest, offset: 0 };
        checker.skip_separators();
        if checker.offset == self.rest.len() {
            return None;
        }
        let start = checker.offset;
        checker.check_value().expect("checked before");
        let value = Value { text: &self.rest[start..checker.offset] };
        self.rest = &self.rest[checker.offset..];
        Some(value)
    }

    /// Returns the next name and value of an object.
    pub(crate) fn next_field(&mut self) -> Option<(Cow<'j, [u8]>, Value<'j>)> {
        let name = self.next_element()?.string().expect("a checked name is a string");
        Some((name, self.next_element().expect("a checked member has a value")))
    }
}

/// Decodes the content of a valid string. Invalid UTF-8 is replaced by the replacement character.
fn unescape_string(inner: &[u8]) -> Cow<'_, [u8]> {
    if !inner.contains(&b'\\') {
        return match String::from_utf8_lossy(inner) {
            Cow::Borrowed(_) => Cow::Borrowed(inner),
            Cow::Owned(text) => Cow::Owned(text.into_bytes()),
        };
    }
    let mut out = Vec::with_capacity(inner.len());
    let mut rest = inner;
    while let Some(at) = rest.iter().position(|b| *b == b'\\') {
        out.extend_from_slice(&rest[..at]);
        let escape = rest[at + 1];
        rest = &rest[at + 2..];
        match escape {
            b'u' => {
                let (c, used) = decode_unicode_escape(rest);
                out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                rest = &rest[used..];
            }
            b'b' => out.push(8),
            b'f' => out.push(12),
            b'n' => out.push(b'\n'),
            b'r' => out.push(b'\r'),
            b't' => out.push(b'\t'),
            plain => out.push(plain),
        }
    }
    out.extend_from_slice(rest);
    Cow::Owned(match String::from_utf8_lossy(&out) {
        Cow::Borrowed(_) => out,
        Cow::Owned(text) => text.into_bytes(),
    })
}

/// Decodes the character after `\u`. Returns it with the number of bytes read: 4 for `XXXX`, or 10 for the surrogate pair `XXXX\uXXXX`. A
/// surrogate without its partner becomes the replacement character.
fn decode_unicode_escape(rest: &[u8]) -> (char, usize) {
    let first = code_unit(rest).expect("checked: four hexadecimal digits");
    let is_high_surrogate = (0xd800..0xdc00).contains(&first);
    if is_high_surrogate
        && let Some(second) = rest[4..].strip_prefix(b"\\u").and_then(code_unit)
        && let Some(Ok(pair)) = char::decode_utf16([first, second]).next()
    {
        return (pair, 10);
    }
    (char::from_u32(u32::from(first)).unwrap_or(char::REPLACEMENT_CHARACTER), 4)
}

/// Reads the four hexadecimal digits at the beginning of the text.
fn code_unit(text: &[u8]) -> Option<u16> {
    let digits = std::str::from_utf8(text.get(..4)?).ok()?;
    u16::from_str_radix(digits, 16).ok()
}

/// Checks the syntax of one value. Errors have Go's messages.
struct SyntaxChecker<'j> {
    text: &'j [u8],
    offset: usize,
}

impl SyntaxChecker<'_> {
    fn skip_blanks(&mut self) {
        while matches!(self.text.get(self.offset), Some(b' ' | b'\t' | b'\r' | b'\n')) {
            self.offset += 1;
        }
    }

    /// Skips blanks, commas and colons between parts whose syntax is valid.
    fn skip_separators(&mut self) {
        while matches!(self.text.get(self.offset), Some(b' ' | b'\t' | b'\r' | b'\n' | b',' | b':')) {
            self.offset += 1;
        }
    }

    fn peek(&self) -> Result<u8, String> {
        self.text.get(self.offset).copied().ok_or_else(|| "unexpected EOF".to_owned())
    }

    fn invalid_char_error(&self, context: &str) -> String {
        format!("invalid character {} {context}", quoted_char(self.text[self.offset]))
    }

    /// Checks one value. Nested values are handled without recursion, so each level costs one byte and not a stack frame.
    fn check_value(&mut self) -> Result<(), String> {
        // The brackets that are not closed yet, with the innermost last. Each round begins at the start of a value.
        let mut open: Vec<u8> = Vec::new();
        loop {
            self.skip_blanks();
            let first_byte = self.peek()?;
            if matches!(first_byte, b'{' | b'[') {
                self.offset += 1;
                self.skip_blanks();
                open.push(first_byte);
                let is_empty = self.try_close_bracket(&mut open)?;
                if !is_empty {
                    self.check_key_if_in_object(&open)?;
                    continue;
                }
            } else {
                self.check_scalar()?;
            }
            self.advance_to_next_value(&mut open)?;
            if open.is_empty() {
                return Ok(());
            }
        }
    }

    /// After a complete value, closes all brackets that end here. If one stays open, moves to the beginning of its next value.
    fn advance_to_next_value(&mut self, open: &mut Vec<u8>) -> Result<(), String> {
        while let Some(bracket) = open.last().copied() {
            self.skip_blanks();
            if self.peek()? == b',' {
                self.offset += 1;
                self.skip_blanks();
                return self.check_key_if_in_object(open);
            }
            if !self.try_close_bracket(open)? {
                let context = if bracket == b'{' { "after object key:value pair" } else { "after array element" };
                return Err(self.invalid_char_error(context));
            }
        }
        Ok(())
    }

    /// Closes the innermost bracket if the next character ends it. Returns whether it did.
    fn try_close_bracket(&mut self, open: &mut Vec<u8>) -> Result<bool, String> {
        let wanted = if open.last() == Some(&b'{') { b'}' } else { b']' };
        let closes = self.peek()? == wanted;
        if closes {
            self.offset += 1;
            open.pop();
        }
        Ok(closes)
    }

    fn check_key_if_in_object(&mut self, open: &[u8]) -> Result<(), String> {
        if open.last() != Some(&b'{') {
            return Ok(());
        }
        self.skip_blanks();
        if self.peek()? != b'"' {
            return Err(self.invalid_char_error("looking for beginning of object key string"));
        }
        self.check_string()?;
        self.skip_blanks();
        if self.peek()? != b':' {
            return Err(self.invalid_char_error("after object key"));
        }
        self.offset += 1;
        Ok(())
    }

    fn check_scalar(&mut self) -> Result<(), String> {
        match self.peek()? {
            b'"' => self.check_string(),
            b't' => self.check_literal("true"),
            b'f' => self.check_literal("false"),
            b'n' => self.check_literal("null"),
            b'-' | b'0'..=b'9' => self.check_number(),
            _ => Err(self.invalid_char_error("looking for beginning of value")),
        }
    }

    fn check_literal(&mut self, word: &str) -> Result<(), String> {
        for expected in word.bytes() {
            if self.peek()? != expected {
                let expected = char::from(expected);
                return Err(self.invalid_char_error(&format!("in literal {word} (expecting '{expected}')")));
            }
            self.offset += 1;
        }
        Ok(())
    }

    /// Checks the string whose opening quote is at the offset, and moves behind its closing quote.
    fn check_string(&mut self) -> Result<(), String> {
        self.offset += 1;
        loop {
            match self.peek()? {
                b'"' => break,
                b'\\' => {
                    self.offset += 1;
                    self.check_escape()?;
                }
                0..=0x1f => return Err(self.invalid_char_error("in string literal")),
                _ => {}
            }
            self.offset += 1;
        }
        self.offset += 1;
        Ok(())
    }

    /// Checks the characters after a backslash, and stops at the last one.
    fn check_escape(&mut self) -> Result<(), String> {
        match self.peek()? {
            b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't' => Ok(()),
            b'u' => {
                for _ in 0..4 {
                    self.offset += 1;
                    if !self.peek()?.is_ascii_hexdigit() {
                        return Err(self.invalid_char_error("in \\u hexadecimal character escape"));
                    }
                }
                Ok(())
            }
            _ => Err(self.invalid_char_error("in string escape code")),
        }
    }

    fn check_number(&mut self) -> Result<(), String> {
        if self.peek()? == b'-' {
            self.offset += 1;
        }
        match self.peek()? {
            b'0' => self.offset += 1,
            b'1'..=b'9' => self.skip_digits(),
            _ => return Err(self.invalid_char_error("in numeric literal")),
        }
        if self.text.get(self.offset) == Some(&b'.') {
            self.offset += 1;
            self.expect_digit("after decimal point in numeric literal")?;
        }
        if matches!(self.text.get(self.offset), Some(b'e' | b'E')) {
            self.offset += 1;
            if matches!(self.peek()?, b'+' | b'-') {
                self.offset += 1;
            }
            self.expect_digit("in exponent of numeric literal")?;
        }
        Ok(())
    }

    fn expect_digit(&mut self, context: &str) -> Result<(), String> {
        if !self.peek()?.is_ascii_digit() {
            return Err(self.invalid_char_error(context));
        }
        self.skip_digits();
        Ok(())
    }

    fn skip_digits(&mut self) {
        while self.text.get(self.offset).is_some_and(u8::is_ascii_digit) {
            self.offset += 1;
        }
    }
}

/// Quotes an invalid character as Go does.
fn quoted_char(byte: u8) -> String {
    match byte {
        b'\'' => "'\\''".to_owned(),
        b'\n' => "'\\n'".to_owned(),
        b'\r' => "'\\r'".to_owned(),
        b'\t' => "'\\t'".to_owned(),
        b'\\' => "'\\\\'".to_owned(),
        0..=0x1f | 0x7f => format!("'\\x{byte:02x}'"),
        other => format!("'{}'", char::from(other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syntax_errors_have_the_messages_of_go() {
        let table = [
            ("", "EOF"),
            ("  ", "EOF"),
            ("[", "unexpected EOF"),
            ("[{\"a\":", "unexpected EOF"),
            ("\"abc", "unexpected EOF"),
            ("not json", "invalid character 'o' in literal null (expecting 'u')"),
            ("x", "invalid character 'x' looking for beginning of value"),
            ("[1 2]", "invalid character '2' after array element"),
            ("{\"a\":1 \"b\"}", "invalid character '\"' after object key:value pair"),
            ("{a:1}", "invalid character 'a' looking for beginning of object key string"),
            ("{\"a\":1,}", "invalid character '}' looking for beginning of object key string"),
            ("{\"a\" 1}", "invalid character '1' after object key"),
            ("[1,]", "invalid character ']' looking for beginning of value"),
            ("\"\\x\"", "invalid character 'x' in string escape code"),
            ("\"\\u12g4\"", "invalid character 'g' in \\u hexadecimal character escape"),
            ("\"a\nb\"", "invalid character '\\n' in string literal"),
            ("-x", "invalid character 'x' in numeric literal"),
            ("1.x", "invalid character 'x' after decimal point in numeric literal"),
            ("1ex", "invalid character 'x' in exponent of numeric literal"),
        ];
        for (text, error) in table {
            assert_eq!(parse(text.as_bytes()).unwrap_err(), error, "{text:?}");
        }
    }

    #[test]
    fn deeply_nested_json_does_not_overflow_the_stack() {
        let text = "[".repeat(1_000_000);
        assert_eq!(parse(text.as_bytes()).unwrap_err(), "unexpected EOF");
        let text = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
        assert_eq!(parse(text.as_bytes()).unwrap().kind(), Kind::Array);
    }

    #[test]
    fn arrays_and_objects_can_be_iterated() {
        let text = br#" [ {"Key" : "a\n\u00e9\ud83d\ude00\ud800/\/", "N":18446744073709551615, "E":{}, "L":[], "Z":null}, 7 ] tail"#;
        let mut elements = parse(text).unwrap().elements().unwrap();
        let mut members = elements.next_element().unwrap().fields().unwrap();
        let (name, value) = members.next_field().unwrap();
        assert_eq!(&*name, b"Key");
        assert_eq!(&*value.string().unwrap(), "a\né😀\u{fffd}//".as_bytes());
        assert_eq!(members.next_field().unwrap().1.number(), Some("18446744073709551615"));
        assert!(members.next_field().unwrap().1.fields().unwrap().next_field().is_none());
        assert!(members.next_field().unwrap().1.elements().unwrap().next_element().is_none());
        let null = members.next_field().unwrap().1;
        assert!(members.next_field().is_none());
        assert!(null.is_null() && null.string().unwrap().is_empty() && null.number() == Some("0"));
        let seven = elements.next_element().unwrap();
        assert!(seven.number() == Some("7") && seven.string().is_none() && seven.bool().is_none());
        assert!(elements.next_element().is_none());
    }

    #[test]
    fn mangled_json_is_refused_or_can_be_read_completely() {
        fn read_recursively(value: Value<'_>) {
            drop((value.string(), value.bool(), value.number()));
            if let Some(mut parts) = value.elements() {
                std::iter::from_fn(|| parts.next_element()).for_each(read_recursively);
            }
            if let Some(mut parts) = value.fields() {
                std::iter::from_fn(|| parts.next_field()).for_each(|(_, value)| read_recursively(value));
            }
        }
        let sample = r#"{"a\n": [1, -2.5e+3, true, null, {}], "ä": {"b": "\ud83d\ude00\u00e4\\\""}}"#;
        crate::mangled::fuzz(&[sample.into()], |bytes| drop(parse(bytes).map(read_recursively)));
    }
}

//! Parses the text of a policy as operators write it for Consul: HCL or JSON, with several blocks on one line, and with or without commas.
//!
//! This is not `konsul_api::hcl`, because it runs in the state machine: all versions have to accept and refuse exactly the same texts, or
//! the states of the servers would differ. A change of this parser needs a new cluster version.

/// The maximum nesting depth. Real policies are less deep; the bound protects against malicious text.
const NESTING_DEPTH_MAX: usize = 8;

/// The value of a field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Value {
    Text(String),
    /// The fields in their order. A name may occur twice.
    Object(Vec<Field>),
    List(Vec<Value>),
    /// A number, or a word without quotes. No rule contains one.
    NumberOrBareWord,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Field {
    pub(super) name: String,
    pub(super) value: Value,
    /// The line of the field, counted from 1.
    pub(super) line: usize,
}

/// Parses all fields of the text. The error names the line.
pub(super) fn parse(text: &str) -> Result<Vec<Field>, String> {
    let mut parser = Parser { text: text.trim_start_matches('\u{feff}'), offset: 0, lines_counted_offset: 0, line: 1 };
    parser.skip_trivia()?;
    let is_json = parser.eat(b'{');
    let fields = parser.fields(is_json, 0)?;
    parser.skip_trivia()?;
    if parser.offset < parser.text.len() { Err(parser.error("there is text after the end")) } else { Ok(fields) }
}

struct Parser<'t> {
    text: &'t str,
    offset: usize,
    /// The position up to which lines were counted, and its line.
    lines_counted_offset: usize,
    line: usize,
}

impl Parser<'_> {
    fn line(&self) -> usize {
        self.line
            + self.text.as_bytes()[self.lines_counted_offset..self.offset].iter().filter(|byte| **byte == b'\n').count()
    }

    /// Returns the current line, and continues counting from here. Counting from the beginning for each field would take quadratic time.
    fn count_lines(&mut self) -> usize {
        self.line = self.line();
        self.lines_counted_offset = self.offset;
        self.line
    }

    fn error(&self, what: &str) -> String {
        format!("line {}: {what}", self.line())
    }

    fn rest(&self) -> &str {
        &self.text[self.offset..]
    }

    fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.offset).copied()
    }

    fn eat(&mut self, byte: u8) -> bool {
        let is_next = self.peek() == Some(byte);
        self.offset += usize::from(is_next);
        is_next
    }

    /// Skips white space, commas and comments between two fields.
    fn skip_trivia(&mut self) -> Result<(), String> {
        loop {
            let rest = self.rest();
            if rest.starts_with('#') || rest.starts_with("//") {
                self.offset += rest.find('\n').unwrap_or(rest.len());
            } else if rest.starts_with("/*") {
                self.offset += 2 + rest.find("*/").ok_or_else(|| self.error("a comment is not closed"))?;
            } else if let Some(first) = rest.chars().next().filter(|first| first.is_whitespace() || *first == ',') {
                self.offset += first.len_utf8();
            } else {
                return Ok(());
            }
        }
    }

    /// Parses fields up to the closing brace if `is_in_braces`, and else up to the end of the text.
    fn fields(&mut self, is_in_braces: bool, depth: usize) -> Result<Vec<Field>, String> {
        let mut members = Vec::new();
        loop {
            self.skip_trivia()?;
            if is_in_braces && self.eat(b'}') {
                return Ok(members);
            }
            if self.peek().is_none() {
                return if is_in_braces { Err(self.error("a block is not closed: } is missing")) } else { Ok(members) };
            }
            members.push(self.field(depth)?);
        }
    }

    /// Parses `name = value`, `"name": value`, `name { … }` or `name "label" { … }`.
    fn field(&mut self, depth: usize) -> Result<Field, String> {
        let line = self.count_lines();
        if depth > NESTING_DEPTH_MAX {
            return Err(self.error("blocks are nested too deeply"));
        }
        let name = self.name()?;
        self.skip_trivia()?;
        let value = if self.eat(b'=') || self.eat(b':') {
            self.skip_trivia()?;
            self.value(depth)?
        } else if self.eat(b'{') {
            Value::Object(self.fields(true, depth + 1)?)
        } else {
            // A label follows. It is parsed as the name of the only field of an object.
            Value::Object(vec![self.field(depth + 1)?])
        };
        Ok(Field { name, value, line })
    }

    /// Parses a string, an object, a number or bare word, or a list.
    fn value(&mut self, depth: usize) -> Result<Value, String> {
        if self.peek() == Some(b'"') {
            return self.string().map(Value::Text);
        }
        if self.eat(b'{') {
            return self.fields(true, depth + 1).map(Value::Object);
        }
        if !self.eat(b'[') {
            return self.name().map(|_word| Value::NumberOrBareWord);
        }
        if depth > NESTING_DEPTH_MAX {
            return Err(self.error("lists are nested too deeply"));
        }
        let mut values = Vec::new();
        loop {
            self.skip_trivia()?;
            if self.eat(b']') {
                return Ok(Value::List(values));
            }
            values.push(self.value(depth + 1)?);
        }
    }

    fn name(&mut self) -> Result<String, String> {
        if self.peek() == Some(b'"') {
            return self.string();
        }
        let is_part = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
        let rest = self.rest();
        let length = rest.find(|c| !is_part(c)).unwrap_or(rest.len());
        if length == 0 {
            return Err(self.error("a name is expected"));
        }
        let name = rest[..length].to_owned();
        self.offset += length;
        Ok(name)
    }

    /// Parses a quoted string. The next byte must be its opening quote.
    fn string(&mut self) -> Result<String, String> {
        self.offset += 1;
        let mut text = String::new();
        loop {
            let rest = self.rest();
            let Some(end) = rest.find(['"', '\\', '\n']) else {
                return Err(self.error("a text is not closed: \" is missing"));
            };
            text.push_str(&rest[..end]);
            let found = rest.as_bytes()[end];
            self.offset += end + 1;
            match found {
                b'"' => return Ok(text),
                b'\n' => return Err(self.error("a text is not closed: \" is missing in the previous line")),
                _ => text.push(self.escape_sequence()?),
            }
        }
    }

    /// Parses what follows a backslash.
    fn escape_sequence(&mut self) -> Result<char, String> {
        let rest = self.rest();
        let (character, length) = match rest.as_bytes().first() {
            Some(b'n') => ('\n', 1),
            Some(b't') => ('\t', 1),
            Some(b'r') => ('\r', 1),
            Some(byte @ (b'"' | b'\\' | b'/')) => (char::from(*byte), 1),
            Some(b'u') => {
                let digits = rest.get(1..5).and_then(|digits| u32::from_str_radix(digits, 16).ok());
                (digits.and_then(char::from_u32).ok_or_else(|| self.error("\\u needs four digits"))?, 5)
            }
            _ => return Err(self.error("an unknown escape")),
        };
        self.offset += length;
        Ok(character)
    }
}

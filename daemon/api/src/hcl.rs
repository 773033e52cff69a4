//! Reads HCL version 1 as Consul does: a line may hold several settings, commas between them are optional, and strings are not
//! interpolated. This parser accepts every name. Its errors never quote the text, which may have secrets.

/// The maximum nesting depth, which bounds the recursion.
const DEPTH_MAX: usize = 32;

/// The forms that a caller accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// Definitions of services and checks, in which a word without quotes, or a label of an outermost block, is a mistake.
    StrictDefinitions,
    /// Configuration and policies that Consul has validated: also labels, JSON, words without quotes, and any use of commas.
    LenientConfig,
}

/// A value with its position.
#[derive(Debug, Clone, PartialEq)]
pub struct Value {
    /// The offset in the text.
    pub offset: usize,
    /// The content.
    pub kind: ValueKind,
}

/// The content of a value.
#[derive(Debug, Clone, PartialEq)]
pub enum ValueKind {
    /// `null`.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A whole number in any notation.
    Integer(i64),
    /// Any other finite number.
    Float(f64),
    /// A string or a heredoc.
    Text(String),
    /// The elements in their order.
    List(Vec<Value>),
    /// The fields in their order. A name may occur twice. A label becomes an object with one field.
    Object(Vec<(String, Value)>),
}

/// A syntax error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyntaxError {
    /// The offset in the text.
    pub offset: usize,
    /// What is wrong there.
    pub reason: &'static str,
}

/// Parses the whole text and returns its fields.
pub fn parse(text: &str, dialect: Dialect) -> Result<Vec<(String, Value)>, SyntaxError> {
    let is_lenient = dialect == Dialect::LenientConfig;
    let mistake = match (Parser { text, offset: 0, is_lenient, has_templates: true }).parse_document() {
        Err(mistake) if is_lenient => mistake,
        parsed => return parsed,
    };
    // Releases have accepted a `${` that is not closed.
    Parser { text, offset: 0, is_lenient, has_templates: false }.parse_document().map_err(|_second_mistake| mistake)
}

struct Parser<'t> {
    text: &'t str,
    offset: usize,
    /// Whether the dialect is [`Dialect::LenientConfig`].
    is_lenient: bool,
    /// Whether `${…}` protects the quotes and backslashes inside it. In JSON it does not.
    has_templates: bool,
}

impl Parser<'_> {
    fn parse_document(mut self) -> Result<Vec<(String, Value)>, SyntaxError> {
        self.skip_trivia()?;
        let at = self.offset;
        let is_json = self.is_lenient && self.eat("{");
        if is_json {
            self.has_templates = false;
        }
        let fields = self.parse_fields(is_json.then_some(at), 0)?;
        self.skip_trivia()?;
        if self.rest().is_empty() { Ok(fields) } else { self.error("there is text after the end") }
    }

    fn error<T>(&self, reason: &'static str) -> Result<T, SyntaxError> {
        Err(SyntaxError { offset: self.offset, reason })
    }

    fn rest(&self) -> &str {
        &self.text[self.offset..]
    }

    fn eat(&mut self, token: &str) -> bool {
        let is_next = self.rest().starts_with(token);
        if is_next {
            self.offset += token.len();
        }
        is_next
    }

    /// Skips white space and comments, and in the lenient dialect also commas.
    fn skip_trivia(&mut self) -> Result<(), SyntaxError> {
        loop {
            let rest = self.rest();
            if rest.starts_with('#') || rest.starts_with("//") {
                self.offset += rest.find('\n').unwrap_or(rest.len());
            } else if let Some(inside) = rest.strip_prefix("/*") {
                // Without a later `*/`, the text `/*/` counts as a whole comment.
                let closer_at = inside.find("*/").map(|at| "/*".len() + at).or_else(|| rest.find("*/"));
                let Some(closer_at) = closer_at else { return self.error("a comment is not closed") };
                self.offset += closer_at + "*/".len();
            } else if self.is_lenient && rest.starts_with(',') {
                self.offset += 1;
            } else if let Some(first) = rest.chars().next().filter(|first| first.is_whitespace()) {
                self.offset += first.len_utf8();
            } else {
                return Ok(());
            }
        }
    }

    /// Reads fields until the closing brace, or until the end of the text if there was no opening brace.
    fn parse_fields(&mut self, opened_at: Option<usize>, depth: usize) -> Result<Vec<(String, Value)>, SyntaxError> {
        let mut members = Vec::new();
        loop {
            self.skip_trivia()?;
            if self.eat(",") && !members.is_empty() {
                self.skip_trivia()?;
            }
            match opened_at {
                Some(_) if self.eat("}") => return Ok(members),
                Some(offset) if self.rest().is_empty() => {
                    return Err(SyntaxError { offset, reason: "a block is not closed: } is missing" });
                }
                None if self.rest().is_empty() => return Ok(members),
                Some(_) | None => members.push(self.parse_field(depth)?),
            }
        }
    }

    /// Reads `name = value`, `name { … }` or `name "label" { … }`.
    fn parse_field(&mut self, depth: usize) -> Result<(String, Value), SyntaxError> {
        if depth > DEPTH_MAX {
            return self.error("blocks are nested too deeply");
        }
        let is_quoted = self.rest().starts_with('"');
        let name = if is_quoted { self.parse_quoted_string()? } else { self.read_word().to_owned() };
        if name.is_empty() && !(is_quoted && self.is_lenient) {
            return self.error("a name is expected");
        }
        self.skip_trivia()?;
        if self.eat("=") || self.eat(":") || self.rest().starts_with('{') {
            self.skip_trivia()?;
            return Ok((name, self.parse_value(depth)?));
        }
        let has_label = self.rest().starts_with('"');
        if self.is_lenient || (depth > 0 && has_label) {
            // `name "label" { … }` is read as `name { "label" { … } }`.
            let offset = self.offset;
            let labeled = self.parse_field(depth + 1)?;
            return Ok((name, Value { offset, kind: ValueKind::Object(vec![labeled]) }));
        }
        if has_label {
            return self.error("this block has no label; write the name as `name = …`");
        }
        self.error("`=` or a block is expected after a name")
    }

    fn parse_value(&mut self, depth: usize) -> Result<Value, SyntaxError> {
        if depth > DEPTH_MAX {
            return self.error("blocks are nested too deeply");
        }
        let offset = self.offset;
        let kind = if self.eat("{") {
            ValueKind::Object(self.parse_fields(Some(offset), depth + 1)?)
        } else if self.eat("[") {
            ValueKind::List(self.parse_list_elements(offset, depth + 1)?)
        } else if self.rest().starts_with('"') {
            ValueKind::Text(self.parse_quoted_string()?)
        } else if self.rest().starts_with("<<") {
            ValueKind::Text(self.parse_heredoc()?)
        } else {
            self.parse_scalar()?
        };
        Ok(Value { offset, kind })
    }

    fn parse_list_elements(&mut self, opened_at: usize, depth: usize) -> Result<Vec<Value>, SyntaxError> {
        let mut elements = Vec::new();
        loop {
            self.skip_trivia()?;
            if self.eat("]") {
                return Ok(elements);
            }
            if self.rest().is_empty() {
                return Err(SyntaxError { offset: opened_at, reason: "a list is not closed: ] is missing" });
            }
            elements.push(self.parse_value(depth)?);
            self.skip_trivia()?;
            // The lenient dialect has skipped its commas as trivia. The next round handles the end of the list or of the text.
            if self.is_lenient || self.rest().starts_with(']') || self.rest().is_empty() {
                continue;
            }
            if !self.eat(",") {
                return self.error("a comma is expected between the elements of a list");
            }
        }
    }

    /// Reads the letters, digits and signs that names and numbers consist of.
    fn read_word(&mut self) -> &str {
        let is_part = |c: char| c.is_alphanumeric() || matches!(c, '_' | '-' | '.' | '+');
        let rest = &self.text[self.offset..];
        let word = &rest[..rest.find(|c| !is_part(c)).unwrap_or(rest.len())];
        self.offset += word.len();
        word
    }

    fn parse_scalar(&mut self) -> Result<ValueKind, SyntaxError> {
        let offset = self.offset;
        let word = self.read_word().to_owned();
        match word.as_str() {
            "true" => return Ok(ValueKind::Bool(true)),
            "false" => return Ok(ValueKind::Bool(false)),
            "null" => return Ok(ValueKind::Null),
            _ => {}
        }
        let is_number = word.trim_start_matches(['-', '+']).starts_with(|c: char| c.is_ascii_digit());
        if is_number && let Some(number) = parse_number(&word) {
            return Ok(number);
        }
        if self.is_lenient && !word.is_empty() {
            return Ok(ValueKind::Text(word));
        }
        Err(SyntaxError { offset, reason: "expressions are not supported; write the value itself" })
    }

    /// Reads a quoted string. `${…}` stays as it is, with the quotes inside it, because scripts use it.
    fn parse_quoted_string(&mut self) -> Result<String, SyntaxError> {
        let begin = self.offset;
        let endless = || SyntaxError { offset: begin, reason: "a text is not closed: \" is missing" };
        self.offset += 1;
        let mut text = String::new();
        loop {
            if self.has_templates && self.rest().starts_with("${") {
                let length = template_len(self.rest()).ok_or_else(endless)?;
                text.push_str(&self.rest()[..length]);
                self.offset += length;
                continue;
            }
            let next = self.rest().chars().next().filter(|next| *next != '\n').ok_or_else(endless)?;
            self.offset += next.len_utf8();
            match next {
                '"' => return Ok(text),
                '\\' => match self.parse_escaped_bytes() {
                    Some(decoded) => text.push_str(&decoded),
                    None => text.push(self.parse_escape()?),
                },
                next => text.push(next),
            }
        }
    }

    /// Reads one character whose bytes in UTF-8 are written as escapes, such as `\xc3\xa4`. It begins after the first backslash.
    fn parse_escaped_bytes(&mut self) -> Option<String> {
        let mut bytes = Vec::new();
        let mut rest = self.rest();
        loop {
            let (escape, after) = rest.split_at_checked(3)?;
            let (digits, radix) = match escape.strip_prefix('x') {
                Some(hex_digits) => (hex_digits, 16),
                None => (escape, 8),
            };
            bytes.push(u8::from_str_radix(digits, radix).ok().filter(|byte| !byte.is_ascii())?);
            match str::from_utf8(&bytes) {
                Ok(character) => {
                    self.offset = self.text.len() - after.len();
                    return Some(character.to_owned());
                }
                // The character is incomplete, so another escape has to follow.
                Err(e) if e.error_len().is_none() => rest = after.strip_prefix('\\')?,
                Err(_) => return None,
            }
        }
    }

    /// Reads one escape: a surrogate pair, a single character, or a code in hexadecimal or octal. It begins after the backslash.
    fn parse_escape(&mut self) -> Result<char, SyntaxError> {
        if let Some(character) = parse_surrogate_pair(self.rest()) {
            self.offset += r"ud83d\ude00".len();
            return Ok(character);
        }
        let first = self.rest().chars().next().unwrap_or('\n');
        if let Some(character) = single_character_escape(first) {
            self.offset += 1;
            return Ok(character);
        }
        let (radix, digit_range) = match first {
            'x' => (16, 1..3),
            'u' => (16, 1..5),
            'U' => (16, 1..9),
            '0'..='7' => (8, 0..3),
            _ => return self.error("an unknown escape; write \\\\ for a backslash"),
        };
        let end = digit_range.end;
        let code = self.rest().get(digit_range).and_then(|digits| u32::from_str_radix(digits, radix).ok());
        let Some(character) = code.and_then(char::from_u32) else { return self.error("an escape without its digits") };
        self.offset += end;
        Ok(character)
    }

    /// Reads a heredoc: the lines up to the one that consists of the name after `<<`. `<<-` removes the common indentation.
    fn parse_heredoc(&mut self) -> Result<String, SyntaxError> {
        let begin = self.offset;
        self.offset += 2;
        let is_indented = self.eat("-");
        let name = if self.is_lenient {
            self.rest().lines().next().unwrap_or_default().trim().trim_start_matches('-').to_owned()
        } else {
            self.read_word().to_owned()
        };
        let line_end = self.rest().find('\n').unwrap_or_else(|| self.rest().len());
        let mut lines: Vec<&str> = Vec::new();
        let mut at = self.offset + line_end + 1;
        while let Some(rest) = self.text.get(at..).filter(|rest| !rest.is_empty()) {
            let line = rest.split_inclusive('\n').next().unwrap_or_default();
            let is_closing_line = (self.is_lenient || !name.is_empty()) && line.trim() == name;
            if is_closing_line {
                // The line break after the closing name separates the heredoc from what follows.
                self.offset = at + line.trim_end().len();
                return Ok(if is_indented { join_without_common_indent(&lines) } else { lines.concat() });
            }
            lines.push(line);
            at += line.len();
        }
        Err(SyntaxError {
            offset: begin,
            reason: "a text is not closed: a line with only the name after << is missing",
        })
    }
}

fn join_without_common_indent(lines: &[&str]) -> String {
    let indent = |line: &&str| line.len() - line.trim_start_matches([' ', '\t']).len();
    let common = lines.iter().filter(|line| !line.trim().is_empty()).map(indent).min().unwrap_or(0);
    lines.iter().map(|line| line.get(common..).filter(|rest| !rest.is_empty()).unwrap_or("\n")).collect()
}

/// Returns what a backslash and this character stand for, if they are a whole escape.
fn single_character_escape(character: char) -> Option<char> {
    match character {
        'a' => Some('\u{7}'),
        'b' => Some('\u{8}'),
        'f' => Some('\u{c}'),
        'n' => Some('\n'),
        'r' => Some('\r'),
        't' => Some('\t'),
        'v' => Some('\u{b}'),
        '\\' | '"' | '/' => Some(character),
        _ => None,
    }
}

/// Reads a character that JSON writes as two escapes. The text begins after the first backslash.
fn parse_surrogate_pair(text: &str) -> Option<char> {
    let (high, low) = text.strip_prefix('u')?.get(..10)?.split_once("\\u")?;
    let units = [u16::from_str_radix(high, 16).ok()?, u16::from_str_radix(low, 16).ok()?];
    char::decode_utf16(units).next()?.ok().filter(|character| character.len_utf16() == 2)
}

/// Returns the length of `${…}` with its content, or `None` if it is not closed.
fn template_len(text: &str) -> Option<usize> {
    let mut depth = 0_usize;
    for (at, byte) in text.bytes().enumerate().skip(1) {
        match byte {
            b'{' => depth += 1,
            b'}' if depth == 1 => return Some(at + 1),
            b'}' => depth -= 1,
            _ => {}
        }
    }
    None
}

/// Reads decimal, hexadecimal and octal numbers. A whole number may be written as `80.0` or `8e1`.
fn parse_number(word: &str) -> Option<ValueKind> {
    let (sign, digits) = match word.strip_prefix('-') {
        Some(digits) => (-1, digits),
        None => (1, word),
    };
    let of_radix = |digits, radix| i64::from_str_radix(digits, radix).ok()?.checked_mul(sign).map(ValueKind::Integer);
    if let Some(digits) = digits.strip_prefix("0x").or_else(|| digits.strip_prefix("0X")) {
        return of_radix(digits, 16);
    }
    if digits.len() > 1 && digits.starts_with('0') && digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return of_radix(digits, 8);
    }
    if let Some(integer) = of_radix(digits, 10) {
        return Some(integer);
    }
    let number = word.parse::<f64>().ok().filter(|number| number.is_finite())?;
    // A whole `f64` is printed without a fraction, so its text parses as an integer if it fits into one.
    match number.to_string().parse() {
        Ok(whole) => Some(ValueKind::Integer(whole)),
        Err(_has_fraction) => Some(ValueKind::Float(number)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Converts a value to JSON.
    fn to_json(value: &Value) -> serde_json::Value {
        match &value.kind {
            ValueKind::Null => serde_json::Value::Null,
            ValueKind::Bool(flag) => (*flag).into(),
            ValueKind::Integer(number) => (*number).into(),
            ValueKind::Float(number) => (*number).into(),
            ValueKind::Text(text) => text.clone().into(),
            ValueKind::List(elements) => elements.iter().map(to_json).collect(),
            ValueKind::Object(fields) => fields.iter().map(|(name, value)| (name.clone(), to_json(value))).collect(),
        }
    }

    #[test]
    fn values_are_parsed_like_consul() {
        let table = [
            (r#""${p}" "#, r#""${p}""#),
            (r#""%{http_code} $${p} %%{x} $p""#, r#""%{http_code} $${p} %%{x} $p""#),
            (r#""${a "b" {c}}""#, r#""${a \"b\" {c}}""#),
            (r#""\t\n\"\\\u00e4\x41\101""#, r#""\t\n\"\\äAA""#),
            (r#""\ud83d\ude00\u0041\u0042""#, r#""\ud83d\ude00AB""#),
            (r#""\xc3\xa4\303\244\xe2\x82\xac \xe4\xe4""#, r#""ää€ ää""#),
            (r#"{ a "b" { c = 1 } }"#, r#"{"a": {"b": {"c": 1}}}"#),
            ("0x51", "81"),
            ("0121", "81"),
            ("81.0", "81"),
            ("81e0", "81"),
            ("-1", "-1"),
            ("1.5", "1.5"),
            ("[1, \"a\", true,]", "[1, \"a\", true]"),
            ("<<EOF\nx\n  y\nEOF\n", "\"x\\n  y\\n\""),
            ("<<-EOF\n    x\n\n      y\n    EOF\n", "\"x\\n\\n  y\\n\""),
            ("<<-EOF\n\tx\n\n\ty\n\tEOF\n", "\"x\\n\\ny\\n\""),
            ("{ a = 1, \"b c\" = 2 d: 3 }", r#"{"a": 1, "b c": 2, "d": 3}"#),
        ];
        for (hcl, json) in table {
            for dialect in [Dialect::StrictDefinitions, Dialect::LenientConfig] {
                let fields = parse(&format!("v = {hcl}"), dialect).unwrap();
                assert_eq!(to_json(&fields[0].1), serde_json::from_str::<serde_json::Value>(json).unwrap(), "{hcl}");
            }
        }
    }

    #[test]
    fn a_syntax_error_is_reported_with_its_offset() {
        let table = [
            ("a {", 2, "} is missing"),
            ("a = [1 2]", 7, "a comma is expected"),
            ("a = \"x\ny\"", 4, "a text is not closed"),
            ("a = var.b", 4, "expressions are not supported"),
            ("a \"b\" {}", 2, "has no label"),
            ("a = --9223372036854775808", 4, "expressions are not supported"),
            ("a }", 2, "`=` or a block"),
            ("a = 1 }", 6, "a name is expected"),
            ("a = <<EOF\nx", 4, "a line with only"),
            ("a = \"\\", 6, "an unknown escape"),
        ];
        for (text, at, why) in table {
            let mistake = parse(text, Dialect::StrictDefinitions).unwrap_err();
            assert!(mistake.offset == at && mistake.reason.contains(why), "{text}: {mistake:?}");
        }
        assert!(parse(&"a {".repeat(1000), Dialect::StrictDefinitions).unwrap_err().reason.contains("too deeply"));
    }

    #[test]
    fn the_configuration_dialect_accepts_labels_and_json() {
        for (text, json) in [
            (r#"key_prefix "" b { c = d }"#, r#"{"key_prefix":{"":{"b":{"c":"d"}}}}"#),
            (r#"/*/ c */ {"a": "${\"}", "b": "${"}"#, r#"{"a":"${\"}","b":"${"}"#),
            (r#"a { b = "${" }"#, r#"{"a":{"b":"${"}}"#),
            (",,a = [1 2,,] b = 10s", r#"{"a":[1,2],"b":"10s"}"#),
            ("a = << THE END\nx\nTHE END", r#"{"a":"x\n"}"#),
        ] {
            let kind = ValueKind::Object(parse(text, Dialect::LenientConfig).unwrap());
            assert_eq!(to_json(&Value { offset: 0, kind }).to_string(), json);
        }
    }
}

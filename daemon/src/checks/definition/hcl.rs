//! Reads HCL version 1 as Consul does: a line may hold several settings, commas between them are optional, and strings are not
//! interpolated. This parser accepts every name.

/// The maximum nesting depth. No definition is this deep; the limit protects against hostile input.
const DEPTH_MAX: usize = 16;

/// A value with its offset in the text.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Value {
    pub(super) at: usize,
    pub(super) kind: Kind,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Kind {
    Null,
    Flag(bool),
    Integer(i64),
    Float(f64),
    Text(String),
    List(Vec<Value>),
    /// The members in their order. A name may occur twice.
    Object(Vec<(String, Value)>),
}

/// A syntax error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Mistake {
    pub(super) at: usize,
    pub(super) why: String,
}

/// Parses the whole text and returns its members.
pub(super) fn parse(text: &str) -> Result<Vec<(String, Value)>, Mistake> {
    let mut parser = Parser { text, at: 0 };
    let members = parser.members(None, 0)?;
    debug_assert_eq!(parser.at, text.len(), "the parser ends with the text");
    Ok(members)
}

struct Parser<'t> {
    text: &'t str,
    at: usize,
}

impl Parser<'_> {
    fn wrong<T>(&self, why: impl Into<String>) -> Result<T, Mistake> {
        Err(Mistake { at: self.at, why: why.into() })
    }

    fn rest(&self) -> &str {
        &self.text[self.at..]
    }

    fn takes(&mut self, token: &str) -> bool {
        let is_next = self.rest().starts_with(token);
        self.at += if is_next { token.len() } else { 0 };
        is_next
    }

    /// Skips white space and comments.
    fn skip(&mut self) -> Result<(), Mistake> {
        loop {
            let rest = self.rest();
            if rest.starts_with('#') || rest.starts_with("//") {
                self.at += rest.find('\n').unwrap_or(rest.len());
            } else if rest.starts_with("/*") {
                let Some(end) = rest.find("*/") else { return self.wrong("a comment is not closed") };
                self.at += end + 2;
            } else if let Some(first) = rest.chars().next().filter(|first| first.is_whitespace()) {
                self.at += first.len_utf8();
            } else {
                return Ok(());
            }
        }
    }

    /// Reads members until the closing brace, or until the end of the text if there was no opening brace.
    fn members(&mut self, opened_at: Option<usize>, depth: usize) -> Result<Vec<(String, Value)>, Mistake> {
        let mut members = Vec::new();
        loop {
            self.skip()?;
            if self.takes(",") && !members.is_empty() {
                self.skip()?;
            }
            match opened_at {
                Some(_) if self.takes("}") => return Ok(members),
                Some(at) if self.rest().is_empty() => {
                    return Err(Mistake { at, why: "a block is not closed: } is missing".to_owned() });
                }
                None if self.rest().is_empty() => return Ok(members),
                Some(_) | None => members.push(self.member(depth)?),
            }
        }
    }

    /// Reads `name = value` or `name { … }`.
    fn member(&mut self, depth: usize) -> Result<(String, Value), Mistake> {
        let name = if self.rest().starts_with('"') { self.text()? } else { self.word().to_owned() };
        if name.is_empty() {
            return self.wrong("a name is expected");
        }
        self.skip()?;
        if self.takes("=") || self.takes(":") {
            self.skip()?;
            return Ok((name, self.value(depth)?));
        }
        if self.rest().starts_with('{') {
            return Ok((name, self.value(depth)?));
        }
        if self.rest().starts_with('"') {
            return self.wrong(format!("a block `{name}` has no label; write the name as `name = …`"));
        }
        self.wrong(format!("`=` or a block is expected after `{name}`"))
    }

    fn value(&mut self, depth: usize) -> Result<Value, Mistake> {
        if depth > DEPTH_MAX {
            return self.wrong("blocks are nested too deeply");
        }
        let at = self.at;
        let kind = if self.takes("{") {
            Kind::Object(self.members(Some(at), depth + 1)?)
        } else if self.takes("[") {
            Kind::List(self.elements(at, depth + 1)?)
        } else if self.rest().starts_with('"') {
            Kind::Text(self.text()?)
        } else if self.rest().starts_with("<<") {
            Kind::Text(self.heredoc()?)
        } else {
            self.scalar()?
        };
        Ok(Value { at, kind })
    }

    fn elements(&mut self, opened_at: usize, depth: usize) -> Result<Vec<Value>, Mistake> {
        let mut elements = Vec::new();
        loop {
            self.skip()?;
            if self.takes("]") {
                return Ok(elements);
            }
            if self.rest().is_empty() {
                return Err(Mistake { at: opened_at, why: "a list is not closed: ] is missing".to_owned() });
            }
            elements.push(self.value(depth)?);
            self.skip()?;
            if !self.takes(",") && !self.rest().starts_with(']') && !self.rest().is_empty() {
                return self.wrong("a comma is expected between the elements of a list");
            }
        }
    }

    /// Reads the letters, digits and signs that names and numbers consist of.
    fn word(&mut self) -> &str {
        let is_part = |c: char| c.is_alphanumeric() || matches!(c, '_' | '-' | '.' | '+');
        let rest = &self.text[self.at..];
        let word = &rest[..rest.find(|c| !is_part(c)).unwrap_or(rest.len())];
        self.at += word.len();
        word
    }

    fn scalar(&mut self) -> Result<Kind, Mistake> {
        let at = self.at;
        let word = self.word().to_owned();
        match word.as_str() {
            "true" => return Ok(Kind::Flag(true)),
            "false" => return Ok(Kind::Flag(false)),
            "null" => return Ok(Kind::Null),
            _ => {}
        }
        let is_number = word.trim_start_matches(['-', '+']).starts_with(|c: char| c.is_ascii_digit());
        let number = if is_number { number(&word) } else { None };
        let why = "expressions are not supported; write the value itself";
        number.ok_or_else(|| Mistake { at, why: why.to_owned() })
    }

    /// Reads a quoted string. `${…}` stays as it is, with the quotes inside it, because scripts use it.
    fn text(&mut self) -> Result<String, Mistake> {
        let begin = self.at;
        let endless = || Mistake { at: begin, why: "a text is not closed: \" is missing".to_owned() };
        self.at += 1;
        let mut text = String::new();
        loop {
            if self.rest().starts_with("${") {
                let length = enclosed(self.rest()).ok_or_else(endless)?;
                text.push_str(&self.rest()[..length]);
                self.at += length;
                continue;
            }
            let next = self.rest().chars().next().filter(|next| *next != '\n').ok_or_else(endless)?;
            self.at += next.len_utf8();
            match next {
                '"' => return Ok(text),
                '\\' => text.push(self.escaped()?),
                next => text.push(next),
            }
        }
    }

    fn escaped(&mut self) -> Result<char, Mistake> {
        let first = self.rest().chars().next().unwrap_or('\n');
        let (radix, digits) = match first {
            'x' => (16, 1..3),
            'u' => (16, 1..5),
            'U' => (16, 1..9),
            '0'..='7' => (8, 0..3),
            _ => {
                let plain = match first {
                    'a' => '\u{7}',
                    'b' => '\u{8}',
                    'f' => '\u{c}',
                    'n' => '\n',
                    'r' => '\r',
                    't' => '\t',
                    'v' => '\u{b}',
                    '\\' | '"' | '/' => first,
                    _ => return self.wrong("an unknown escape; write \\\\ for a backslash"),
                };
                self.at += 1;
                return Ok(plain);
            }
        };
        let end = digits.end;
        let code = self.rest().get(digits).and_then(|digits| u32::from_str_radix(digits, radix).ok());
        let Some(character) = code.and_then(char::from_u32) else { return self.wrong("an escape without its digits") };
        self.at += end;
        Ok(character)
    }

    /// Reads a heredoc: the lines up to the one that consists of the name after `<<`. `<<-` removes the common indentation.
    fn heredoc(&mut self) -> Result<String, Mistake> {
        let begin = self.at;
        self.at += 2;
        let is_indented = self.takes("-");
        let name = self.word().to_owned();
        let line_end = self.rest().find('\n').unwrap_or_else(|| self.rest().len());
        let mut lines: Vec<&str> = Vec::new();
        let mut at = self.at + line_end + 1;
        while let Some(rest) = self.text.get(at..).filter(|rest| !rest.is_empty()) {
            let line = rest.split_inclusive('\n').next().unwrap_or_default();
            if !name.is_empty() && line.trim() == name {
                let indent = |line: &&str| line.len() - line.trim_start_matches([' ', '\t']).len();
                let common = lines.iter().filter(|line| !line.trim().is_empty()).map(indent).min().unwrap_or(0);
                let cut = if is_indented { common } else { 0 };
                // The line break after the closing name separates the heredoc from what follows.
                self.at = at + line.trim_end().len();
                return Ok(lines.into_iter().map(|line| line.get(cut..).unwrap_or("\n")).collect());
            }
            lines.push(line);
            at += line.len();
        }
        Err(Mistake { at: begin, why: format!("a text is not closed: a line with only {name:?} is missing") })
    }
}

/// Returns the length of `${…}` with its content, or `None` if it is not closed.
fn enclosed(text: &str) -> Option<usize> {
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
fn number(word: &str) -> Option<Kind> {
    let (sign, digits) = word.strip_prefix('-').map_or((1, word), |digits| (-1, digits));
    let of_radix = |digits, radix| i64::from_str_radix(digits, radix).ok().map(|number| Kind::Integer(sign * number));
    if let Some(digits) = digits.strip_prefix("0x").or_else(|| digits.strip_prefix("0X")) {
        return of_radix(digits, 16);
    }
    if digits.len() > 1 && digits.starts_with('0') && digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return of_radix(digits, 8);
    }
    let whole = |number: f64| format!("{number}").parse().ok().map(Kind::Integer);
    of_radix(digits, 10).or_else(|| {
        let number = word.parse::<f64>().ok().filter(|number| number.is_finite())?;
        whole(number).or(Some(Kind::Float(number)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Converts a value to JSON.
    fn plain(value: &Value) -> serde_json::Value {
        match &value.kind {
            Kind::Null => serde_json::Value::Null,
            Kind::Flag(flag) => (*flag).into(),
            Kind::Integer(number) => (*number).into(),
            Kind::Float(number) => (*number).into(),
            Kind::Text(text) => text.clone().into(),
            Kind::List(elements) => elements.iter().map(plain).collect(),
            Kind::Object(members) => members.iter().map(|(name, value)| (name.clone(), plain(value))).collect(),
        }
    }

    #[test]
    fn values_are_those_that_consul_reads() {
        let table = [
            (r#""${p}" "#, r#""${p}""#),
            (r#""%{http_code} $${p} %%{x} $p""#, r#""%{http_code} $${p} %%{x} $p""#),
            (r#""${a "b" {c}}""#, r#""${a \"b\" {c}}""#),
            (r#""\t\n\"\\\u00e4\x41\101""#, r#""\t\n\"\\äAA""#),
            ("0x51", "81"),
            ("0121", "81"),
            ("81.0", "81"),
            ("81e0", "81"),
            ("-1", "-1"),
            ("1.5", "1.5"),
            ("[1, \"a\", true,]", "[1, \"a\", true]"),
            ("<<EOF\nx\n  y\nEOF\n", "\"x\\n  y\\n\""),
            ("<<-EOF\n    x\n\n      y\n    EOF\n", "\"x\\n\\n  y\\n\""),
            ("{ a = 1, \"b c\" = 2 d: 3 }", r#"{"a": 1, "b c": 2, "d": 3}"#),
        ];
        for (hcl, json) in table {
            let members = parse(&format!("v = {hcl}")).unwrap();
            assert_eq!(plain(&members[0].1), serde_json::from_str::<serde_json::Value>(json).unwrap(), "{hcl}");
        }
    }

    #[test]
    fn a_syntax_error_is_reported_with_its_place() {
        let table = [
            ("a {", 2, "} is missing"),
            ("a = [1 2]", 7, "a comma is expected"),
            ("a = \"x\ny\"", 4, "a text is not closed"),
            ("a = var.b", 4, "expressions are not supported"),
            ("a \"b\" {}", 2, "has no label"),
            ("a }", 2, "`=` or a block"),
            ("a = 1 }", 6, "a name is expected"),
            ("a = <<EOF\nx", 4, "a line with only"),
            ("a = \"\\", 6, "an unknown escape"),
        ];
        for (text, at, why) in table {
            let mistake = parse(text).unwrap_err();
            assert!(mistake.at == at && mistake.why.contains(why), "{text}: {mistake:?}");
        }
        assert!(parse(&"a {".repeat(1000)).unwrap_err().why.contains("too deeply"));
    }
}

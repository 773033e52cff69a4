//! Parses HCL 1 and JSON as Consul accepts them in its configuration and in policies. Errors never quote the text, which may have secrets.

use anyhow::{anyhow, bail};
use serde_json::{Map, Value as Json};

/// The maximum nesting depth, which bounds the recursion.
const DEPTH_MAX: usize = 32;

/// The members of an object in their order. A name may occur twice.
pub(crate) type Members = Vec<(String, Value)>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Value {
    Text(String),
    /// A number, or a word such as `true`.
    Word(String),
    List(Vec<Value>),
    Object(Members),
}

impl Value {
    /// Returns a text or a word.
    pub(crate) fn as_str(&self) -> Option<&str> {
        match self {
            Self::Text(text) | Self::Word(text) => Some(text),
            Self::List(_) | Self::Object(_) => None,
        }
    }

    pub(crate) fn is(&self, wanted: &str) -> bool {
        self.as_str() == Some(wanted)
    }

    /// Returns this text or word, or those of this list.
    pub(crate) fn texts(&self) -> Vec<&str> {
        match self {
            Self::List(values) => values.iter().filter_map(Self::as_str).collect(),
            Self::Text(_) | Self::Word(_) | Self::Object(_) => self.as_str().into_iter().collect(),
        }
    }

    /// Converts the value to JSON. Blocks of the same name become one object.
    pub(crate) fn json(&self) -> Json {
        match self {
            Self::Text(text) => text.as_str().into(),
            Self::Word(word) => word.parse().unwrap_or_else(|_| word.as_str().into()),
            Self::List(values) if self.objects().is_empty() => values.iter().map(Self::json).collect(),
            Self::List(_) | Self::Object(_) => {
                let mut object = Map::new();
                for (name, value) in self.objects().into_iter().flatten() {
                    match (object.get_mut(name), value.json()) {
                        (Some(Json::Object(known)), Json::Object(more)) => known.extend(more),
                        (_, value) => _ = object.insert(name.clone(), value),
                    }
                }
                Json::Object(object)
            }
        }
    }

    /// Returns this object, or those of this list. Consul accepts both for a block.
    pub(crate) fn objects(&self) -> Vec<&Members> {
        match self {
            Self::Text(_) | Self::Word(_) => Vec::new(),
            Self::List(values) => values.iter().flat_map(Self::objects).collect(),
            Self::Object(members) => vec![members],
        }
    }
}

/// Returns a member. Consul ignores the case of its own names.
pub(crate) fn member<'m>(members: &'m Members, name: &str) -> Option<&'m Value> {
    members.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

/// Returns the text of a member.
pub(crate) fn scalar<'m>(members: &'m Members, name: &str) -> Option<&'m str> {
    member(members, name)?.as_str()
}

/// Converts a file whose lines end with a carriage return alone. Its first comment would otherwise hide the rest.
///
/// Consul ignores that rest, so this is not for texts that a migration takes from Consul.
pub(crate) fn with_line_feeds(text: String) -> String {
    if text.trim_end().contains('\n') || !text.trim_end().contains('\r') { text } else { text.replace('\r', "\n") }
}

pub(crate) fn parse(text: &str) -> anyhow::Result<Members> {
    let mut parser = Parser { rest: text };
    parser.document().map_err(|error| {
        let line = text[..text.len() - parser.rest.len()].matches('\n').count() + 1;
        anyhow!("line {line}: {error}")
    })
}

struct Parser<'t> {
    rest: &'t str,
}

impl Parser<'_> {
    fn document(&mut self) -> anyhow::Result<Members> {
        let is_json = self.takes("{");
        let members = self.members(is_json, 0)?;
        self.skip();
        if !self.rest.is_empty() {
            bail!("there is text after the end");
        }
        Ok(members)
    }

    /// Skips white space, commas and comments.
    fn skip(&mut self) {
        loop {
            self.rest = self.rest.trim_start_matches(|next: char| next.is_whitespace() || next == ',');
            if self.rest.starts_with('#') || self.rest.starts_with("//") {
                self.rest = self.rest.split_once('\n').map_or("", |(_, after)| after);
            } else if let Some((_, after)) = self.rest.strip_prefix("/*").and_then(|inside| inside.split_once("*/")) {
                self.rest = after;
            } else {
                return;
            }
        }
    }

    fn takes(&mut self, token: &str) -> bool {
        self.skip();
        let after = self.rest.strip_prefix(token);
        self.rest = after.unwrap_or(self.rest);
        after.is_some()
    }

    fn members(&mut self, is_closed: bool, depth: usize) -> anyhow::Result<Members> {
        let mut members = Vec::new();
        loop {
            self.skip();
            let is_end = if is_closed { self.takes("}") } else { self.rest.is_empty() };
            if is_end {
                return Ok(members);
            }
            members.push(self.member(depth)?);
        }
    }

    /// Parses `name = value`, `"name": value`, `name { … }` or `name "label" { … }`.
    fn member(&mut self, depth: usize) -> anyhow::Result<(String, Value)> {
        if depth > DEPTH_MAX {
            bail!("blocks are nested too deeply");
        }
        let name = if self.takes("\"") { self.quoted()? } else { self.word()? };
        let value = if self.takes("=") || self.takes(":") || self.rest.starts_with('{') {
            self.value(depth)?
        } else {
            Value::Object(vec![self.member(depth + 1)?])
        };
        Ok((name, value))
    }

    fn value(&mut self, depth: usize) -> anyhow::Result<Value> {
        if depth > DEPTH_MAX {
            bail!("lists are nested too deeply");
        }
        if self.takes("{") {
            return self.members(true, depth + 1).map(Value::Object);
        }
        if self.takes("<<") {
            return self.heredoc().map(Value::Text);
        }
        if self.takes("\"") {
            return self.quoted().map(Value::Text);
        }
        if !self.takes("[") {
            return self.word().map(Value::Word);
        }
        let mut values = Vec::new();
        while !self.takes("]") {
            values.push(self.value(depth + 1)?);
        }
        Ok(Value::List(values))
    }

    fn heredoc(&mut self) -> anyhow::Result<String> {
        let (marker, body) = self.rest.split_once('\n').unwrap_or((self.rest, ""));
        let marker = marker.trim().trim_start_matches('-');
        let mut length = 0;
        for line in body.split_inclusive('\n') {
            if line.trim() == marker {
                self.rest = &body[length + line.len()..];
                return Ok(body[..length].to_owned());
            }
            length += line.len();
        }
        bail!("a text that begins with << is not closed")
    }

    fn word(&mut self) -> anyhow::Result<String> {
        let is_part = |next: char| next.is_alphanumeric() || matches!(next, '_' | '-' | '+' | '.');
        let (word, after) = self.rest.split_at(self.rest.find(|next| !is_part(next)).unwrap_or(self.rest.len()));
        if word.is_empty() {
            bail!("a name or a value is expected");
        }
        self.rest = after;
        Ok(word.to_owned())
    }

    fn quoted(&mut self) -> anyhow::Result<String> {
        let mut characters = self.rest.char_indices();
        while let Some((at, next)) = characters.next() {
            match next {
                '"' => {
                    let quoted = format!("\"{}\"", self.rest[..at].replace('\t', "\\t"));
                    self.rest = &self.rest[at + 1..];
                    return serde_json::from_str(&quoted).map_err(|_| anyhow!("a text has an unknown escape"));
                }
                '\\' => _ = characters.next(),
                '\n' => break,
                _ => {}
            }
        }
        bail!("a text is not closed")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hcl_and_json_give_the_same_members() {
        let json = parse(r#"{"a": {"b": {"c": [-1, "x\"y", true]}}, "d": "two\n"}"#).unwrap();
        let hcl =
            parse("# one\na \"b\" { /* two */ c = [-1, \"x\\\"y\", true,] }, // three\n\"d\" = \"two\\n\"").unwrap();
        assert_eq!(json, hcl);
        assert_eq!(scalar(&parse("a = <<-END\n x }\n  END\nb = 1").unwrap(), "a"), Some(" x }\n"));
        assert_eq!(parse(" ").unwrap(), []);
    }

    #[test]
    fn json_keeps_the_types_and_the_case_of_names_and_merges_blocks() {
        let text = r#"port = 80 id = "80" meta = [{ Rack = "a\"b" }] header "A" { x = true } header "B" { y = [] }"#;
        let expected = r#"{"header":{"A":{"x":true},"B":{"y":[]}},"id":"80","meta":{"Rack":"a\"b"},"port":80}"#;
        assert_eq!(Value::Object(parse(text).unwrap()).json(), expected.parse::<Json>().unwrap());
    }

    #[test]
    fn an_error_names_the_line_and_not_the_text() {
        for (text, expected) in [
            ("a = 1\nb = \"secret", "line 2: a text is not closed"),
            ("a {\n b = [1", "line 2: a name or a value is expected"),
            ("{}\n}", "line 2: there is text after the end"),
            (&"a ".repeat(10_000), "line 1: blocks are nested too deeply"),
            (&format!("a = {}", "[".repeat(10_000)), "line 1: lists are nested too deeply"),
        ] {
            assert_eq!(parse(text).unwrap_err().to_string(), expected);
        }
    }
}

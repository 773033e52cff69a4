//! Reads the values of Consul's configuration and policies, in HCL 1 or JSON. Errors never quote the text, which may have secrets.

use anyhow::anyhow;
use konsul_api::hcl::{self, Dialect, SyntaxError, ValueKind};
use serde_json::{Map, Value as Json};

/// The fields of an object in their order. A name may occur twice.
pub(crate) type Fields = Vec<(String, Value)>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Value {
    Text(String),
    /// A number, or a word such as `true`.
    Unquoted(String),
    List(Vec<Value>),
    Object(Fields),
}

impl Value {
    /// Returns a text or a word.
    pub(crate) fn as_str(&self) -> Option<&str> {
        match self {
            Self::Text(text) | Self::Unquoted(text) => Some(text),
            Self::List(_) | Self::Object(_) => None,
        }
    }

    pub(crate) fn equals_str(&self, wanted: &str) -> bool {
        self.as_str() == Some(wanted)
    }

    /// Returns this text or word, or those of this list.
    pub(crate) fn string_list(&self) -> Vec<&str> {
        match self {
            Self::List(values) => values.iter().filter_map(Self::as_str).collect(),
            Self::Text(_) | Self::Unquoted(_) | Self::Object(_) => self.as_str().into_iter().collect(),
        }
    }

    /// Converts the value to JSON. Blocks of the same name become one object.
    pub(crate) fn to_json(&self) -> Json {
        match self {
            Self::Text(text) => text.as_str().into(),
            Self::Unquoted(word) => word.parse().unwrap_or_else(|_| word.as_str().into()),
            Self::List(values) if self.objects().is_empty() => values.iter().map(Self::to_json).collect(),
            Self::List(_) | Self::Object(_) => {
                let mut object = Map::new();
                for (name, value) in self.objects().into_iter().flatten() {
                    match (object.get_mut(name), value.to_json()) {
                        (Some(Json::Object(known)), Json::Object(more)) => known.extend(more),
                        (_, value) => {
                            object.insert(name.clone(), value);
                        }
                    }
                }
                Json::Object(object)
            }
        }
    }

    /// Returns this object, or those of this list. Consul accepts both for a block.
    pub(crate) fn objects(&self) -> Vec<&Fields> {
        match self {
            Self::Text(_) | Self::Unquoted(_) => Vec::new(),
            Self::List(values) => values.iter().flat_map(Self::objects).collect(),
            Self::Object(fields) => vec![fields],
        }
    }

    pub(crate) fn objects_mut(&mut self) -> Vec<&mut Fields> {
        match self {
            Self::Text(_) | Self::Unquoted(_) => Vec::new(),
            Self::List(values) => values.iter_mut().flat_map(Self::objects_mut).collect(),
            Self::Object(fields) => vec![fields],
        }
    }

    fn serialize(&self, format: Format) -> String {
        match self {
            Self::Text(text) => quote_string(text),
            Self::Unquoted(word) => word.clone(),
            Self::List(values) => {
                format!("[{}]", values.iter().map(|value| value.serialize(format)).collect::<Vec<_>>().join(", "))
            }
            Self::Object(fields) if format == Format::Hcl => format!("{{{}}}", serialize(fields, format)),
            Self::Object(fields) => serialize(fields, format),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Hcl,
    Json,
}

/// Returns a file from which Consul reads these fields. Unlike [`Value::to_json`], this keeps repeated blocks and lists of blocks.
pub(crate) fn serialize(fields: &Fields, format: Format) -> String {
    // HCL has no null, which means the same as an absent field.
    let fields = fields.iter().filter(|(_, value)| !matches!(value, Value::Unquoted(word) if word == "null"));
    let sign = if format == Format::Hcl { " =" } else { ":" };
    let lines: Vec<String> =
        fields.map(|(name, value)| format!("{}{sign} {}", quote_string(name), value.serialize(format))).collect();
    if format == Format::Hcl { lines.join("\n") } else { format!("{{{}}}", lines.join(",\n")) }
}

/// HCL does not read escapes inside `${…}`, so the dollar sign becomes one itself.
pub(crate) fn quote_string(text: &str) -> String {
    Json::from(text).to_string().replace('$', r"\u0024")
}

/// Returns a field. Consul ignores the case of its own names.
pub(crate) fn find_field<'m>(fields: &'m Fields, name: &str) -> Option<&'m Value> {
    fields.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

/// Returns the text of a field.
pub(crate) fn field_text<'m>(fields: &'m Fields, name: &str) -> Option<&'m str> {
    find_field(fields, name)?.as_str()
}

/// Converts a file whose lines end with a carriage return alone. Its first comment would otherwise hide the rest.
///
/// Consul ignores that rest, so this is not for texts that a migration takes from Consul.
pub(crate) fn convert_cr_line_ends(text: String) -> String {
    let content = text.trim_end();
    if content.contains('\r') && !content.contains('\n') { text.replace('\r', "\n") } else { text }
}

pub(crate) fn parse(text: &str) -> anyhow::Result<Fields> {
    let fields = hcl::parse(text, Dialect::LenientConfig).map(without_positions);
    fields.map_err(|SyntaxError { offset, reason }| {
        anyhow!("line {}: {reason}", text[..offset].matches('\n').count() + 1)
    })
}

fn without_positions(fields: Vec<(String, hcl::Value)>) -> Fields {
    fields.into_iter().map(|(name, value)| (name, value.into())).collect()
}

impl From<hcl::Value> for Value {
    fn from(value: hcl::Value) -> Self {
        match value.kind {
            ValueKind::Null => Self::Unquoted("null".to_owned()),
            ValueKind::Bool(flag) => Self::Unquoted(flag.to_string()),
            ValueKind::Integer(number) => Self::Unquoted(number.to_string()),
            ValueKind::Float(number) => Self::Unquoted(number.to_string()),
            ValueKind::Text(text) => Self::Text(text),
            ValueKind::List(values) => Self::List(values.into_iter().map(Self::from).collect()),
            ValueKind::Object(fields) => Self::Object(without_positions(fields)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hcl_and_json_give_the_same_fields() {
        let json = parse(r#"{"a": {"b": {"c": [-1, "x\"y", true]}}, "d": "two\n"}"#).unwrap();
        let hcl =
            parse("# one\na \"b\" { /* two */ c = [-1, \"x\\\"y\", true,] }, // three\n\"d\" = \"two\\n\"").unwrap();
        assert_eq!(json, hcl);
        assert_eq!(field_text(&parse("a = <<-END\n x }\n  END\nb = 1").unwrap(), "a"), Some("x }\n"));
        assert_eq!(parse(" ").unwrap(), []);
    }

    #[test]
    fn json_keeps_the_types_and_the_case_of_names_and_merges_blocks() {
        let text = r#"port = 80 id = "80" meta = [{ Rack = "a\"b" }] header "A" { x = true } header "B" { y = [] }"#;
        let expected = r#"{"header":{"A":{"x":true},"B":{"y":[]}},"id":"80","meta":{"Rack":"a\"b"},"port":80}"#;
        assert_eq!(Value::Object(parse(text).unwrap()).to_json(), expected.parse::<Json>().unwrap());
    }

    #[test]
    fn a_syntax_error_gives_the_line_number_without_quoting_the_input() {
        for (text, expected) in [
            ("a = 1\nb = \"secret", "line 2: a text is not closed: \" is missing"),
            ("a {\n b = [1", "line 2: a list is not closed: ] is missing"),
            ("{}\n}", "line 2: there is text after the end"),
            (&"a ".repeat(10_000), "line 1: blocks are nested too deeply"),
            (&format!("a = {}", "[".repeat(10_000)), "line 1: blocks are nested too deeply"),
        ] {
            assert_eq!(parse(text).unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn quotes_in_a_variable_do_not_split_an_argument() {
        let watch = parse(r#"args = ["-c", "cat >${OUT:-"a"}", "\033\x01"]"#).unwrap();
        assert_eq!(watch[0].1.string_list(), ["-c", r#"cat >${OUT:-"a"}"#, "\u{1b}\u{1}"]);
    }

    #[test]
    fn mangled_configuration_causes_no_panic() {
        let samples = [
            "# ä\na \"b\" { /* c */ d = [-0x1f, 017, 1e3, \"${e \"f\"}\\x41\\101\"] }\ng = <<-END\n  ä\n  END\n",
            r#"{"a": [{"b": null}], "c": "\ud83d\ude00 ${"}"#,
        ];
        crate::mangled::fuzz(&samples.map(Vec::from), |bytes| {
            drop(parse(&String::from_utf8_lossy(bytes)).map(|fields| Value::Object(fields).to_json()));
        });
    }

    #[test]
    fn serialized_fields_parse_back_unchanged() {
        let fields = parse(r#"a "b" { c = [{ d = 1 }, {}] } a { e = "${f "g"}\n\x01" h = [true, 1.5] }"#).unwrap();
        for format in [Format::Hcl, Format::Json] {
            assert_eq!(parse(&serialize(&fields, format)).unwrap(), fields);
        }
    }
}

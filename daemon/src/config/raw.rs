//! TOML values with their lines, before they are interpreted.

use toml::Spanned;
use toml::de::DeValue;

/// A value with its line.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct LocatedValue {
    pub(super) line: usize,
    pub(super) raw: RawValue,
}

/// A TOML value, before it is interpreted for a key.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum RawValue {
    Text(String),
    Number(u64),
    /// The number in its original notation.
    Fraction(String),
    Flag(bool),
    List(Vec<LocatedValue>),
    Table(Vec<(String, LocatedValue)>),
    /// A value that no key accepts, such as a date or a negative number.
    Unsupported {
        description: String,
    },
}

impl RawValue {
    pub(super) fn describe(&self) -> String {
        match self {
            // Escaped, so that the message stays on one line.
            RawValue::Text(text) => format!("{text:?}"),
            RawValue::Number(number) => number.to_string(),
            RawValue::Fraction(text) => text.clone(),
            RawValue::Flag(flag) => flag.to_string(),
            RawValue::List(_) => "a list".into(),
            RawValue::Table(_) => "a table".into(),
            RawValue::Unsupported { description } => description.clone(),
        }
    }
}

/// Parses a single TOML value in a variable or a flag.
pub(super) fn parse_toml_value(text: &str) -> Result<RawValue, String> {
    let parsed =
        DeValue::parse(text).map_err(|error| format!("is not valid TOML: {}", error.message().replace('\n', "; ")))?;
    Ok(LineLocator(text).locate_value(&parsed).raw)
}

/// Converts byte offsets to line numbers.
pub(super) struct LineLocator<'t>(pub(super) &'t str);

impl LineLocator<'_> {
    pub(super) fn line_at_offset(&self, offset: usize) -> usize {
        1 + self.0.bytes().take(offset).filter(|byte| *byte == b'\n').count()
    }

    pub(super) fn locate_value(&self, value: &Spanned<DeValue<'_>>) -> LocatedValue {
        let raw = match value.get_ref() {
            DeValue::String(text) => RawValue::Text(text.clone().into_owned()),
            DeValue::Integer(number) => match u64::from_str_radix(number.as_str(), number.radix()) {
                Ok(number) => RawValue::Number(number),
                Err(_) => RawValue::Unsupported { description: number.to_string() },
            },
            DeValue::Array(items) => RawValue::List(items.iter().map(|item| self.locate_value(item)).collect()),
            DeValue::Table(entries) => RawValue::Table(
                entries
                    .iter()
                    .map(|(key, value)| (key.get_ref().clone().into_owned(), self.locate_value(value)))
                    .collect(),
            ),
            DeValue::Boolean(flag) => RawValue::Flag(*flag),
            DeValue::Float(number) => RawValue::Fraction(number.to_string()),
            DeValue::Datetime(date) => RawValue::Unsupported { description: date.to_string() },
        };
        LocatedValue { line: self.line_at_offset(value.span().start), raw }
    }
}

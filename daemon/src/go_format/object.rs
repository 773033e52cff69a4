//! Reads structs from JSON objects, and describes them for the OpenAPI document.
//!
//! [`Object::members`] is the only list of the fields of an object. The parser, its errors and the schema follow from it.

mod values;

pub(crate) use values::{Nanos, nanos_or_empty};

use super::json::{Kind, Value, parse};
use super::quoted;
use serde_json::{Map, Value as Schema, json};
use std::borrow::Cow;

/// A struct that is read from a JSON object.
pub(crate) trait Object<'j>: Default {
    /// Go's name for the struct, in errors about its fields. Some have none.
    const NAME: &'static str = "";
    /// Whether fields that are not in the list are ignored. Otherwise, they are errors.
    const IGNORES_UNKNOWN: bool = false;

    /// Passes every field to `list`.
    fn members(&mut self, list: &mut Members<'j>);
}

/// A type that a field can have.
pub(crate) trait JsonType<'j>: Sized {
    /// Whether `null` replaces the default of a field, as it does for lists in Go. Otherwise, `null` is the same as no field.
    const NULL_REPLACES: bool = false;

    fn read(value: Value<'j>, place: Place) -> Result<Self, Wrong>;
    fn schema() -> Schema;
}

/// How the names of fields are compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Names {
    /// In any case, as in Go.
    AnyCase,
    /// Also with underscores: clients write definitions with `TLSSkipVerify` or `tls_skip_verify`.
    Definition,
    /// The same. Definitions in files may have more fields than those in requests.
    File,
}

impl Names {
    pub(crate) fn are_same(self, known: &str, given: &[u8]) -> bool {
        match self {
            Names::AnyCase => known.as_bytes().eq_ignore_ascii_case(given),
            Names::Definition | Names::File => {
                let plain = given.iter().filter(|byte| **byte != b'_').map(u8::to_ascii_lowercase);
                plain.eq(known.bytes().map(|byte| byte.to_ascii_lowercase()))
            }
        }
    }
}

/// The field to which a value belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Place {
    object: &'static str,
    /// Empty for the whole body.
    pub(crate) name: &'static str,
    names: Names,
}

impl Place {
    /// The context of a whole body.
    pub(crate) const fn body(names: Names) -> Place {
        Place { object: "", name: "", names }
    }

    /// Returns the error for a value that is not a `T`.
    pub(crate) fn mismatch<'j, T: JsonType<'j>>(self, value: Value<'_>) -> Wrong {
        let wanted = go_type(&T::schema());
        let mut found = value.kind().name().to_owned();
        if value.kind() == Kind::Number && wanted.contains("int") {
            found = format!("number {}", String::from_utf8_lossy(value.text()));
        }
        Wrong::new(value, Why::Type { place: self, found, wanted })
    }

    /// Reads a whole number.
    fn number<'j, T: JsonType<'j>>(self, value: Value<'_>) -> Result<i128, Wrong> {
        let text = value.number().unwrap_or_default();
        // In definitions, Consul reads `80.0` as a whole number.
        let whole = if self.names == Names::AnyCase { text } else { text.strip_suffix(".0").unwrap_or(text) };
        whole.parse().map_err(|_| self.mismatch::<T>(value))
    }
}

/// The reason why a value cannot be read, in Go's words.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct Wrong {
    /// The address of the value in memory, from which its offset in the document follows.
    address: usize,
    why: Why,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum Why {
    /// The JSON or a duration has a syntax error.
    #[error("{0}")]
    Syntax(String),
    #[error("json: unknown field {}", quoted(.name.as_bytes()))]
    Unknown { object: &'static str, name: String },
    #[error("json: cannot unmarshal {found} into Go {} of type {wanted}", go_place(.place))]
    Type { place: Place, found: String, wanted: String },
    /// The value is well-formed but invalid.
    #[error("{0}")]
    Invalid(String),
}

fn go_place(place: &Place) -> String {
    if place.name.is_empty() { "value".to_owned() } else { format!("struct field {}.{}", place.object, place.name) }
}

/// Returns Go's name for the type of values with this schema.
fn go_type(schema: &Schema) -> String {
    match schema["type"].as_str() {
        Some("integer") => if schema["minimum"] == 0 { "uint64" } else { "int" }.to_owned(),
        Some("boolean") => "bool".to_owned(),
        Some("array") => format!("[]{}", go_type(&schema["items"])),
        Some("object") if schema["additionalProperties"].is_object() => {
            format!("map[string]{}", go_type(&schema["additionalProperties"]))
        }
        other => other.unwrap_or("object").to_owned(),
    }
}

/// Describes a Go type to readers who do not know Go.
fn in_words(go_type: &str) -> &str {
    match go_type {
        "string" => "a text",
        "bool" => "true or false",
        "array" => "a list",
        "[]string" => "a list of texts",
        "[]object" => "a list of tables",
        "map[string]string" => "a table of texts",
        other if other == "object" || other.starts_with("map") => "a table",
        other => other.strip_prefix("number ").unwrap_or("a number"),
    }
}

impl Wrong {
    fn new(value: Value<'_>, why: Why) -> Wrong {
        Wrong { address: value.text().as_ptr().addr(), why }
    }

    /// Returns the error for a value that is well-formed but invalid.
    pub(crate) fn invalid(value: Value<'_>, text: impl Into<String>) -> Wrong {
        Wrong::new(value, Why::Invalid(text.into()))
    }

    /// Returns where the value stands in the document that was read.
    pub(crate) fn offset(&self, document: &[u8]) -> usize {
        self.address.saturating_sub(document.as_ptr().addr())
    }

    /// Returns whether the object with this name has a field that it does not know.
    pub(crate) fn is_unknown_member_of(&self, name: &str) -> bool {
        matches!(self.why, Why::Unknown { object, .. } if object == name)
    }

    /// Returns the message for clients that register services and checks.
    pub fn for_clients(&self) -> String {
        match &self.why {
            Why::Invalid(text) => text.clone(),
            Why::Syntax(_) | Why::Unknown { .. } | Why::Type { .. } => format!("Request decode failed: {self}"),
        }
    }

    /// Returns the message for people who edit a file.
    pub(crate) fn in_words(&self) -> String {
        match &self.why {
            Why::Syntax(text) | Why::Invalid(text) => text.clone(),
            Why::Unknown { name, .. } => format!("unknown field `{name}`"),
            Why::Type { place, found, wanted } => {
                let name = if place.name.is_empty() { "the document".to_owned() } else { format!("`{}`", place.name) };
                format!("{name} is {}, and takes {}", in_words(found), in_words(wanted))
            }
        }
    }
}

/// Receives the fields of an [`Object`], either to read one of them or to describe them all.
#[derive(Debug)]
pub(crate) struct Members<'j> {
    place: Place,
    /// A field of the body. `None`: the fields are described.
    given: Option<(Cow<'j, [u8]>, Value<'j>)>,
    /// The result of reading it. `None`: no field of the object has its name.
    read: Option<Result<(), Wrong>>,
    properties: Vec<(&'static str, Schema)>,
    required: Vec<&'static str>,
}

impl<'j> Members<'j> {
    fn new(place: Place, given: Option<(Cow<'j, [u8]>, Value<'j>)>) -> Members<'j> {
        Members { place, given, read: None, properties: Vec::new(), required: Vec::new() }
    }

    /// A field: its name, the place for its value, and a description.
    pub(crate) fn member<T: JsonType<'j>>(&mut self, name: &'static str, to: &mut T, about: &str) {
        self.member_as::<T, T>(name, to, T::read, about);
    }

    /// A field that is described as a `D`, and read by `read`.
    pub(crate) fn member_as<D: JsonType<'j>, T>(
        &mut self,
        name: &'static str,
        to: &mut T,
        read: impl FnOnce(Value<'j>, Place) -> Result<T, Wrong>,
        about: &str,
    ) {
        let Some((given, value)) = &self.given else {
            let mut schema = D::schema();
            if !about.is_empty() {
                schema["description"] = about.into();
            }
            self.properties.push((name, schema));
            return;
        };
        if self.read.is_none() && self.place.names.are_same(name, given) {
            let is_absent = value.is_null() && !D::NULL_REPLACES;
            let place = Place { name, ..self.place };
            self.read = Some(if is_absent { Ok(()) } else { read(*value, place).map(|value| *to = value) });
        }
    }

    /// A text that is one of `choices`. The caller checks this, because each route has its own error.
    pub(crate) fn one_of<T: JsonType<'j>>(
        &mut self,
        name: &'static str,
        to: &mut T,
        choices: &[&'static str],
        about: &str,
    ) {
        self.member(name, to, about);
        self.choices(choices);
    }

    /// One of several words, each with its value.
    pub(crate) fn choice<T: Copy>(&mut self, name: &'static str, to: &mut T, words: &[(&'static str, T)], about: &str) {
        let known: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
        let read = |value: Value<'j>, place| {
            let text = String::read(value, place)?;
            let found = words.iter().find(|(word, _)| *word == text).map(|(_, value)| *value);
            found.ok_or_else(|| Wrong::invalid(value, format!("`{name}` is {text:?}; use {}", known.join(" or "))))
        };
        self.member_as::<String, T>(name, to, read, about);
        self.choices(&known);
    }

    /// Adds the values of the last field to its schema.
    fn choices(&mut self, words: &[&str]) {
        if let Some((_, schema)) = self.properties.last_mut() {
            schema["enum"] = words.into();
        }
    }

    /// Another name for a field, which only files may use.
    pub(crate) fn in_files<T: JsonType<'j>>(&mut self, name: &'static str, to: &mut T) {
        if self.place.names == Names::File {
            self.member(name, to, "");
        }
    }

    /// Fields without an effect. Clients send them because Consul has them, or because they were in a response.
    pub(crate) fn ignored<T: JsonType<'j> + Default>(&mut self, names: &[&'static str]) {
        names.iter().for_each(|name| self.member(name, &mut T::default(), "Has no effect."));
    }

    /// Fields of newer releases or of Consul Enterprise. Only values that mean nothing are accepted.
    pub(crate) fn unsupported(&mut self, names: &[&'static str]) {
        names.iter().for_each(|name| self.member_as::<(), ()>(name, &mut (), refuse, "Not supported; leave it out."));
    }

    /// The fields that select a part of Consul Enterprise. There is only one of each.
    pub(crate) fn scope(&mut self) {
        for name in ["Namespace", "Partition"] {
            self.member_as::<String, _>(name, &mut String::new(), only_default, "There is only `default`.");
        }
    }

    /// Fields that a request must have. Only [`read_own`] checks this, because each route of Consul has its own error.
    pub(crate) fn require(&mut self, names: &[&'static str]) {
        self.required.extend(names);
    }
}

/// Reads the name of a namespace or partition.
pub(crate) fn only_default(value: Value<'_>, place: Place) -> Result<String, Wrong> {
    let part = String::read(value, place)?;
    if matches!(part.as_str(), "" | "default") {
        return Ok(part);
    }
    let (kind, part) = (place.name.to_ascii_lowercase(), quoted(part.as_bytes()));
    Err(Wrong::invalid(value, format!("unknown {kind} {part}; there is only \"default\"")))
}

/// Refuses every value but those that mean nothing: the zero values, the defaults, and objects of such values.
fn refuse(value: Value<'_>, place: Place) -> Result<(), Wrong> {
    let refused = || Wrong::invalid(value, format!("{} is not supported; leave it out", place.name));
    let is_nothing = serde_json::from_slice(value.text()).is_ok_and(|value| means_nothing(&value));
    is_nothing.then_some(()).ok_or_else(refused)
}

fn means_nothing(value: &serde_json::Value) -> bool {
    match value {
        serde_json::Value::Null => true,
        serde_json::Value::Bool(is_set) => !is_set,
        serde_json::Value::Number(number) => number.as_u64() == Some(0),
        serde_json::Value::String(text) => matches!(text.as_str(), "" | "default" | "0s"),
        serde_json::Value::Array(all) => all.is_empty(),
        serde_json::Value::Object(members) => members.values().all(means_nothing),
    }
}

/// Reads the body of a request as Go does.
pub(crate) fn read<'j, T: JsonType<'j>>(text: &'j [u8]) -> Result<T, Wrong> {
    read_as(text, Names::AnyCase)
}

pub(crate) fn read_as<'j, T: JsonType<'j>>(text: &'j [u8], names: Names) -> Result<T, Wrong> {
    T::read(parsed(text)?, Place::body(names))
}

/// Reads the body of a request of Konsul's own API. An empty body has no fields. The error is for people.
pub(crate) fn read_own<'j, T: Object<'j>>(text: &'j [u8]) -> Result<T, String> {
    let text: &[u8] = if text.trim_ascii().is_empty() { b"{}" } else { text };
    let object = read(text).map_err(|wrong: Wrong| wrong.in_words())?;
    let given: Map<String, Schema> = serde_json::from_slice(text).unwrap_or_default();
    let schema = T::schema();
    let mut required = schema["required"].as_array().into_iter().flatten().filter_map(Schema::as_str);
    let is_given =
        |name: &&str| given.iter().any(|(given, value)| given.eq_ignore_ascii_case(name) && !value.is_null());
    match required.find(|name| !is_given(name)) {
        Some(name) => Err(format!("`{name}` is missing")),
        None => Ok(object),
    }
}

fn parsed(text: &[u8]) -> Result<Value<'_>, Wrong> {
    parse(text).map_err(|why| Wrong { address: text.as_ptr().addr(), why: Why::Syntax(why) })
}

impl<'j, T: Object<'j>> JsonType<'j> for T {
    fn read(value: Value<'j>, place: Place) -> Result<T, Wrong> {
        let mut members = value.members().ok_or_else(|| place.mismatch::<T>(value))?;
        let mut object = T::default();
        let place = Place { object: T::NAME, ..place };
        while let Some((name, value)) = members.entry() {
            let mut list = Members::new(place, Some((name, value)));
            object.members(&mut list);
            match (list.read, list.given) {
                (Some(read), _) => read?,
                (None, Some((name, _))) if !T::IGNORES_UNKNOWN && !value.is_null() => {
                    let name = String::from_utf8_lossy(&name).into_owned();
                    return Err(Wrong::new(value, Why::Unknown { object: T::NAME, name }));
                }
                (None, _) => {}
            }
        }
        Ok(object)
    }

    fn schema() -> Schema {
        let mut list = Members::new(Place::body(Names::AnyCase), None);
        T::default().members(&mut list);
        let properties: Map<_, _> = list.properties.into_iter().map(|(name, it)| (name.to_owned(), it)).collect();
        let mut schema =
            json!({ "type": "object", "properties": properties, "additionalProperties": T::IGNORES_UNKNOWN });
        if !list.required.is_empty() {
            schema["required"] = list.required.into();
        }
        schema
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[derive(Debug, Default, PartialEq, Eq)]
    struct Service {
        name: String,
        port: u16,
        tags: Option<Vec<String>>,
        meta: BTreeMap<String, String>,
        every: Nanos,
        checks: Vec<Check>,
    }

    #[derive(Debug, Default, PartialEq, Eq)]
    struct Check {
        id: String,
        flags: u64,
    }

    impl Object<'_> for Service {
        const NAME: &'static str = "Service";

        fn members(&mut self, list: &mut Members<'_>) {
            list.member("Name", &mut self.name, "Its name.");
            list.member("Port", &mut self.port, "Its port.");
            list.member("Tags", &mut self.tags, "Labels.");
            list.member("Meta", &mut self.meta, "Pairs.");
            list.member("CheckEvery", &mut self.every, "A pause.");
            list.member("Checks", &mut self.checks, "Checks.");
            list.ignored::<u64>(&["CreateIndex"]);
            list.unsupported(&["Proxy"]);
            list.scope();
            list.require(&["Name"]);
        }
    }

    impl Object<'_> for Check {
        const NAME: &'static str = "Check";
        const IGNORES_UNKNOWN: bool = true;

        fn members(&mut self, list: &mut Members<'_>) {
            list.one_of("ID", &mut self.id, &["a", "b"], "Its id.");
            list.in_files("CheckID", &mut self.id);
            list.member("Flags", &mut self.flags, "A number.");
        }
    }

    #[test]
    fn members_are_read_in_any_case_and_null_is_the_same_as_none() {
        let text =
            br#"{"name":"web","PORT":80,"Tags":null,"meta":{"a":"1"},"checkevery":"1m30s","Proxy":{},"Partition":"",
            "Bogus":null,"checks":[{"id":"a","Bogus":1},null]}"#;
        let expected = Service {
            name: "web".to_owned(),
            port: 80,
            tags: None,
            meta: BTreeMap::from([("a".to_owned(), "1".to_owned())]),
            every: Nanos(90_000_000_000),
            checks: vec![Check { id: "a".to_owned(), flags: 0 }, Check::default()],
        };
        assert_eq!(read::<Service>(text), Ok(expected));
    }

    #[test]
    fn definitions_may_have_underscores_and_files_more_members() {
        let definition = br#"{"check_every":5000000000,"port":80.0,"checks":{"id":"a"}}"#;
        let service: Service = read_as(definition, Names::Definition).unwrap();
        assert_eq!((service.every, service.port, service.checks.len()), (Nanos(5_000_000_000), 80, 1));
        assert!(read::<Service>(definition).is_err());
        let id = |names| read_as::<Check>(br#"{"check_id":"b"}"#, names).unwrap().id;
        assert_eq!((id(Names::Definition).as_str(), id(Names::File).as_str()), ("", "b"));
    }

    #[test]
    fn errors_have_gos_texts_and_texts_for_people() {
        let table = [
            ("", "EOF", "EOF"),
            (
                "[]",
                "json: cannot unmarshal array into Go value of type object",
                "the document is a list, and takes a table",
            ),
            (r#"{"Bogus":1}"#, "json: unknown field \"Bogus\"", "unknown field `Bogus`"),
            (
                r#"{"Name":1}"#,
                "json: cannot unmarshal number into Go struct field Service.Name of type string",
                "`Name` is a number, and takes a text",
            ),
            (
                r#"{"Port":1.5}"#,
                "json: cannot unmarshal number 1.5 into Go struct field Service.Port of type uint64",
                "`Port` is 1.5, and takes a number",
            ),
            (
                r#"{"Tags":"a"}"#,
                "json: cannot unmarshal string into Go struct field Service.Tags of type []string",
                "`Tags` is a text, and takes a list of texts",
            ),
            (r#"{"Port":70000}"#, "Invalid port 70000; use 0 to 65535", "Invalid port 70000; use 0 to 65535"),
            (r#"{"Proxy":{"a":1}}"#, "Proxy is not supported; leave it out", "Proxy is not supported; leave it out"),
            (
                r#"{"Namespace":"team"}"#,
                "unknown namespace \"team\"; there is only \"default\"",
                "unknown namespace \"team\"; there is only \"default\"",
            ),
        ];
        for (text, go, words) in table {
            let wrong = read::<Service>(text.as_bytes()).unwrap_err();
            assert_eq!((wrong.to_string().as_str(), wrong.in_words().as_str()), (go, words), "{text}");
        }
        let text = br#"{"Name":"a", "Port":"b"}"#;
        assert_eq!(read::<Service>(text).unwrap_err().offset(text), 20);
    }

    #[test]
    fn the_schema_has_every_member_with_its_type() {
        let schema = Service::schema();
        assert_eq!(schema["required"], json!(["Name"]));
        let property = |name: &str| schema["properties"][name].clone();
        assert_eq!(property("Name"), json!({ "type": "string", "description": "Its name." }));
        assert_eq!(property("Port")["maximum"], 65_535);
        assert_eq!(property("Meta")["additionalProperties"]["type"], "string");
        let check = &property("Checks")["items"]["properties"];
        assert_eq!(check["ID"]["enum"], json!(["a", "b"]));
        assert_eq!(check["CheckID"], Schema::Null, "only files have it");
        assert_eq!(property("CreateIndex")["type"], "integer");
    }
}

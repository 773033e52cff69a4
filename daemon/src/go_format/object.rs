//! Reads structs from JSON objects, and describes them for the OpenAPI document.
//!
//! [`Object::visit_fields`] is the only list of the fields of an object. The parser, its errors and the schema follow from it.

mod values;

pub(crate) use values::{Nanos, parse_nanos_or_empty};

use super::json::{Kind, Value, parse};
use super::quoted;
use serde_json::{Map, Value as Schema, json};
use std::borrow::Cow;

/// A struct that is read from a JSON object.
pub(crate) trait Object<'j>: Default {
    /// Go's name for the struct, in errors about its fields. Some have none.
    const GO_NAME: &'static str = "";
    /// Whether fields that are not in the list are ignored. Otherwise, they are errors.
    const IGNORES_UNKNOWN: bool = false;

    /// Passes every field to `list`.
    fn visit_fields(&mut self, list: &mut FieldVisitor<'j>);
}

/// A type that a field can have.
pub(crate) trait JsonType<'j>: Sized {
    /// Whether `null` replaces the default of a field, as it does for lists in Go. Otherwise, `null` is the same as no field.
    const NULL_REPLACES_DEFAULT: bool = false;

    fn read(value: Value<'j>, context: FieldContext) -> Result<Self, JsonError>;
    fn schema() -> Schema;
}

/// How the names of fields are compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NameMatching {
    /// In any case, as in Go.
    AnyCase,
    /// Also with underscores: clients write definitions with `TLSSkipVerify` or `tls_skip_verify`.
    DefinitionInRequest,
    /// The same. Definitions in files may have more fields than those in requests.
    DefinitionInFile,
}

impl NameMatching {
    pub(crate) fn are_same(self, known: &str, given: &[u8]) -> bool {
        match self {
            NameMatching::AnyCase => known.as_bytes().eq_ignore_ascii_case(given),
            NameMatching::DefinitionInRequest | NameMatching::DefinitionInFile => {
                let plain = given.iter().filter(|byte| **byte != b'_').map(u8::to_ascii_lowercase);
                plain.eq(known.bytes().map(|byte| byte.to_ascii_lowercase()))
            }
        }
    }
}

/// The field to which a value belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FieldContext {
    go_struct_name: &'static str,
    /// Empty for the whole body.
    pub(crate) name: &'static str,
    name_matching: NameMatching,
}

impl FieldContext {
    /// The context of a whole body.
    pub(crate) const fn for_whole_body(name_matching: NameMatching) -> FieldContext {
        FieldContext { go_struct_name: "", name: "", name_matching }
    }

    /// Returns the error for a value that is not a `T`.
    pub(crate) fn type_mismatch<'j, T: JsonType<'j>>(self, value: Value<'_>) -> JsonError {
        let wanted = go_type(&T::schema());
        let mut found = value.kind().name().to_owned();
        if value.kind() == Kind::Number && wanted.contains("int") {
            found = format!("number {}", String::from_utf8_lossy(value.text()));
        }
        JsonError::new(value, JsonErrorKind::TypeMismatch { context: self, found, wanted })
    }

    /// Reads a whole number.
    fn number<'j, T: JsonType<'j>>(self, value: Value<'_>) -> Result<i128, JsonError> {
        let text = value.number().unwrap_or_default();
        // In definitions, Consul reads `80.0` as a whole number.
        let whole =
            if self.name_matching == NameMatching::AnyCase { text } else { text.strip_suffix(".0").unwrap_or(text) };
        whole.parse().map_err(|_| self.type_mismatch::<T>(value))
    }
}

/// The reason why a value cannot be read, in Go's words.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{kind}")]
pub struct JsonError {
    /// The address of the value in memory, from which its offset in the document follows.
    value_memory_address: usize,
    kind: JsonErrorKind,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum JsonErrorKind {
    /// The JSON or a duration has a syntax error.
    #[error("{0}")]
    Syntax(String),
    #[error("json: unknown field {}", quoted(.name.as_bytes()))]
    UnknownField { object: &'static str, name: String },
    #[error("json: cannot unmarshal {found} into Go {} of type {wanted}", go_field_name(.context))]
    TypeMismatch { context: FieldContext, found: String, wanted: String },
    /// The value is well-formed but invalid.
    #[error("{0}")]
    InvalidValue(String),
}

fn go_field_name(context: &FieldContext) -> String {
    if context.name.is_empty() {
        "value".to_owned()
    } else {
        format!("struct field {}.{}", context.go_struct_name, context.name)
    }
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

/// Describes a Go type, or the kind of a value that was found, to readers who do not know Go.
fn describe_type(go_type: &str) -> &str {
    match go_type {
        "string" => "a text",
        "bool" => "true or false",
        "array" => "a list",
        "[]string" => "a list of texts",
        "[]object" => "a list of tables",
        "map[string]string" => "a table of texts",
        other if other == "object" || other.starts_with("map") => "a table",
        // A value such as `number 1.5` is shown as its digits. The remaining types are numeric.
        other => other.strip_prefix("number ").unwrap_or("a number"),
    }
}

impl JsonError {
    fn new(value: Value<'_>, kind: JsonErrorKind) -> JsonError {
        JsonError { value_memory_address: value.text().as_ptr().addr(), kind }
    }

    /// Returns the error for a value that is well-formed but invalid.
    pub(crate) fn invalid(value: Value<'_>, text: impl Into<String>) -> JsonError {
        JsonError::new(value, JsonErrorKind::InvalidValue(text.into()))
    }

    /// Returns where the value stands in the document that was read.
    pub(crate) fn offset(&self, document: &[u8]) -> usize {
        self.value_memory_address.saturating_sub(document.as_ptr().addr())
    }

    /// Returns whether the object with this name has a field that it does not know.
    pub(crate) fn is_unknown_field_of(&self, name: &str) -> bool {
        matches!(self.kind, JsonErrorKind::UnknownField { object, .. } if object == name)
    }

    /// Returns the message for clients that register services and checks.
    pub fn client_message(&self) -> String {
        match &self.kind {
            JsonErrorKind::InvalidValue(text) => text.clone(),
            JsonErrorKind::Syntax(_) | JsonErrorKind::UnknownField { .. } | JsonErrorKind::TypeMismatch { .. } => {
                format!("Request decode failed: {self}")
            }
        }
    }

    /// Returns the message for people who edit a file.
    pub(crate) fn human_readable_message(&self) -> String {
        match &self.kind {
            JsonErrorKind::Syntax(text) | JsonErrorKind::InvalidValue(text) => text.clone(),
            JsonErrorKind::UnknownField { name, .. } => format!("unknown field `{name}`"),
            JsonErrorKind::TypeMismatch { context, found, wanted } => {
                let name =
                    if context.name.is_empty() { "the document".to_owned() } else { format!("`{}`", context.name) };
                format!("{name} is {}, and takes {}", describe_type(found), describe_type(wanted))
            }
        }
    }
}

/// Receives the fields of an [`Object`], either to read one of them or to describe them all.
#[derive(Debug)]
pub(crate) struct FieldVisitor<'j> {
    context: FieldContext,
    /// A field of the body. `None`: the fields are described.
    input_field: Option<(Cow<'j, [u8]>, Value<'j>)>,
    /// The result of reading it. `None`: no field of the object has its name.
    read_result: Option<Result<(), JsonError>>,
    schema_properties: Vec<(&'static str, Schema)>,
    required_names: Vec<&'static str>,
}

impl<'j> FieldVisitor<'j> {
    fn new(context: FieldContext, input_field: Option<(Cow<'j, [u8]>, Value<'j>)>) -> FieldVisitor<'j> {
        FieldVisitor {
            context,
            input_field,
            read_result: None,
            schema_properties: Vec::new(),
            required_names: Vec::new(),
        }
    }

    /// A field: its name, the place for its value, and a description.
    pub(crate) fn field<T: JsonType<'j>>(&mut self, name: &'static str, to: &mut T, about: &str) {
        self.field_with_reader::<T, T>(name, to, T::read, about);
    }

    /// A field that may also have the zero value of another type, such as `[]` for a map, which means no field. Stored service files have that.
    pub(crate) fn field_with_any_zero<T: JsonType<'j> + Default>(
        &mut self,
        name: &'static str,
        to: &mut T,
        about: &str,
    ) {
        let read = |value, context| {
            T::read(value, context).or_else(|error| if is_zero_text(value) { Ok(T::default()) } else { Err(error) })
        };
        self.field_with_reader::<T, T>(name, to, read, about);
    }

    /// A field that is described as a `D`, and read by `read`. Without an input field, adds its schema. With one, reads the value into `to`
    /// if this is the first field that matches its name.
    pub(crate) fn field_with_reader<D: JsonType<'j>, T>(
        &mut self,
        name: &'static str,
        to: &mut T,
        read: impl FnOnce(Value<'j>, FieldContext) -> Result<T, JsonError>,
        about: &str,
    ) {
        let Some((given, value)) = &self.input_field else {
            let mut schema = D::schema();
            if !about.is_empty() {
                schema["description"] = about.into();
            }
            self.schema_properties.push((name, schema));
            return;
        };
        if self.read_result.is_some() || !self.context.name_matching.are_same(name, given) {
            return;
        }
        if value.is_null() && !D::NULL_REPLACES_DEFAULT {
            self.read_result = Some(Ok(()));
            return;
        }
        self.read_result = match read(*value, FieldContext { name, ..self.context }) {
            Ok(value) => {
                *to = value;
                Some(Ok(()))
            }
            Err(error) => Some(Err(error)),
        };
    }

    /// A text that is one of `choices`. The caller checks this, because each route has its own error.
    pub(crate) fn schema_only_enum_field<T: JsonType<'j>>(
        &mut self,
        name: &'static str,
        to: &mut T,
        choices: &[&'static str],
        about: &str,
    ) {
        self.field(name, to, about);
        self.add_enum_to_schema(choices);
    }

    /// One of several words, each with its value.
    pub(crate) fn enum_field<T: Copy>(
        &mut self,
        name: &'static str,
        to: &mut T,
        words: &[(&'static str, T)],
        about: &str,
    ) {
        let known: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
        let read = |value: Value<'j>, context| {
            let text = String::read(value, context)?;
            let found = words.iter().find(|(word, _)| *word == text).map(|(_, value)| *value);
            found.ok_or_else(|| JsonError::invalid(value, format!("`{name}` is {text:?}; use {}", known.join(" or "))))
        };
        self.field_with_reader::<String, T>(name, to, read, about);
        self.add_enum_to_schema(&known);
    }

    /// Adds the values of the last field to its schema.
    fn add_enum_to_schema(&mut self, words: &[&str]) {
        if let Some((_, schema)) = self.schema_properties.last_mut() {
            schema["enum"] = words.into();
        }
    }

    /// Another name for a field, which only files may use.
    pub(crate) fn file_only_alias<T: JsonType<'j>>(&mut self, name: &'static str, to: &mut T) {
        if self.context.name_matching == NameMatching::DefinitionInFile {
            self.field(name, to, "");
        }
    }

    /// Fields without an effect. Clients send them because Consul has them, or because they were in a response.
    pub(crate) fn ignored_fields<T: JsonType<'j> + Default>(&mut self, names: &[&'static str]) {
        names.iter().for_each(|name| self.field(name, &mut T::default(), "Has no effect."));
    }

    /// Fields of newer releases or of Consul Enterprise. Only values that mean nothing are accepted.
    pub(crate) fn unsupported_fields(&mut self, names: &[&'static str]) {
        for name in names {
            self.field_with_reader::<(), ()>(name, &mut (), refuse_unless_zero_value, "Not supported; leave it out.");
        }
    }

    /// The fields that select a part of Consul Enterprise. There is only one of each.
    pub(crate) fn enterprise_scope_fields(&mut self) {
        for name in ["Namespace", "Partition"] {
            self.field_with_reader::<String, _>(
                name,
                &mut String::new(),
                read_default_scope_name,
                "There is only `default`.",
            );
        }
    }

    /// Fields that a request must have. Only [`parse_konsul_body`] checks this, because each route of Consul has its own error.
    pub(crate) fn require(&mut self, names: &[&'static str]) {
        self.required_names.extend(names);
    }
}

/// Reads the name of a namespace or partition.
pub(crate) fn read_default_scope_name(value: Value<'_>, context: FieldContext) -> Result<String, JsonError> {
    let part = String::read(value, context)?;
    if matches!(part.as_str(), "" | "default") {
        return Ok(part);
    }
    let kind = context.name.to_ascii_lowercase();
    let part = quoted(part.as_bytes());
    Err(JsonError::invalid(value, format!("unknown {kind} {part}; there is only \"default\"")))
}

/// Refuses every value but those that mean nothing: the zero values, the defaults, and objects of such values.
pub(crate) fn refuse_unless_zero_value(value: Value<'_>, context: FieldContext) -> Result<(), JsonError> {
    if is_zero_text(value) {
        return Ok(());
    }
    Err(JsonError::invalid(value, format!("{} is not supported; leave it out", context.name)))
}

fn is_zero_text(value: Value<'_>) -> bool {
    serde_json::from_slice(value.text()).is_ok_and(|value| is_zero_value(&value))
}

pub(crate) fn is_zero_value(value: &serde_json::Value) -> bool {
    match value {
        serde_json::Value::Null => true,
        serde_json::Value::Bool(is_set) => !is_set,
        serde_json::Value::Number(number) => number.as_u64() == Some(0),
        serde_json::Value::String(text) => matches!(text.as_str(), "" | "default" | "0s"),
        serde_json::Value::Array(all) => all.is_empty(),
        serde_json::Value::Object(members) => members.values().all(is_zero_value),
    }
}

/// Reads the body of a request as Go does.
pub(crate) fn parse_body<'j, T: JsonType<'j>>(text: &'j [u8]) -> Result<T, JsonError> {
    parse_with_matching(text, NameMatching::AnyCase)
}

pub(crate) fn parse_with_matching<'j, T: JsonType<'j>>(text: &'j [u8], names: NameMatching) -> Result<T, JsonError> {
    T::read(parse_value(text)?, FieldContext::for_whole_body(names))
}

/// Reads the body of a request of Konsul's own API. An empty body has no fields. The error is for people.
pub(crate) fn parse_konsul_body<'j, T: Object<'j>>(text: &'j [u8]) -> Result<T, String> {
    let text: &[u8] = if text.trim_ascii().is_empty() { b"{}" } else { text };
    let object = parse_body(text).map_err(|error: JsonError| error.human_readable_message())?;
    // The text is parsed again, because `object` does not show whether a required field was given or has its default.
    let given: Map<String, Schema> = serde_json::from_slice(text).unwrap_or_default();
    let schema = T::schema();
    for required in schema["required"].as_array().into_iter().flatten().filter_map(Schema::as_str) {
        if !given.iter().any(|(name, value)| name.eq_ignore_ascii_case(required) && !value.is_null()) {
            return Err(format!("`{required}` is missing"));
        }
    }
    Ok(object)
}

fn parse_value(text: &[u8]) -> Result<Value<'_>, JsonError> {
    parse(text)
        .map_err(|why| JsonError { value_memory_address: text.as_ptr().addr(), kind: JsonErrorKind::Syntax(why) })
}

impl<'j, T: Object<'j>> JsonType<'j> for T {
    /// Reads an object, by offering each member of the JSON to all fields of `T`. A member that matches no field is an error, unless it is
    /// `null` or `T` ignores unknown fields.
    fn read(value: Value<'j>, context: FieldContext) -> Result<T, JsonError> {
        let mut members = value.fields().ok_or_else(|| context.type_mismatch::<T>(value))?;
        let mut object = T::default();
        let context = FieldContext { go_struct_name: T::GO_NAME, ..context };
        while let Some((name, value)) = members.next_field() {
            let mut visitor = FieldVisitor::new(context, Some((name, value)));
            object.visit_fields(&mut visitor);
            if let Some(read_result) = visitor.read_result {
                read_result?;
            } else if !T::IGNORES_UNKNOWN
                && !value.is_null()
                && let Some((name, _)) = visitor.input_field
            {
                let name = String::from_utf8_lossy(&name).into_owned();
                return Err(JsonError::new(value, JsonErrorKind::UnknownField { object: T::GO_NAME, name }));
            }
        }
        Ok(object)
    }

    fn schema() -> Schema {
        let mut list = FieldVisitor::new(FieldContext::for_whole_body(NameMatching::AnyCase), None);
        T::default().visit_fields(&mut list);
        let properties: Map<_, _> =
            list.schema_properties.into_iter().map(|(name, schema)| (name.to_owned(), schema)).collect();
        let mut schema =
            json!({ "type": "object", "properties": properties, "additionalProperties": T::IGNORES_UNKNOWN });
        if !list.required_names.is_empty() {
            schema["required"] = list.required_names.into();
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
        interval: Nanos,
        checks: Vec<Check>,
    }

    #[derive(Debug, Default, PartialEq, Eq)]
    struct Check {
        id: String,
        flags: u64,
    }

    impl Object<'_> for Service {
        const GO_NAME: &'static str = "Service";

        fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
            list.field("Name", &mut self.name, "Its name.");
            list.field("Port", &mut self.port, "Its port.");
            list.field("Tags", &mut self.tags, "Labels.");
            list.field("Meta", &mut self.meta, "Pairs.");
            list.field("CheckEvery", &mut self.interval, "A pause.");
            list.field("Checks", &mut self.checks, "Checks.");
            list.ignored_fields::<u64>(&["CreateIndex"]);
            list.unsupported_fields(&["Proxy"]);
            list.enterprise_scope_fields();
            list.require(&["Name"]);
        }
    }

    impl Object<'_> for Check {
        const GO_NAME: &'static str = "Check";
        const IGNORES_UNKNOWN: bool = true;

        fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
            list.schema_only_enum_field("ID", &mut self.id, &["a", "b"], "Its id.");
            list.file_only_alias("CheckID", &mut self.id);
            list.field("Flags", &mut self.flags, "A number.");
        }
    }

    #[test]
    fn fields_match_in_any_case_and_null_means_absent() {
        let text =
            br#"{"name":"web","PORT":80,"Tags":null,"meta":{"a":"1"},"checkevery":"1m30s","Proxy":{},"Partition":"",
            "Bogus":null,"checks":[{"id":"a","Bogus":1},null]}"#;
        let expected = Service {
            name: "web".to_owned(),
            port: 80,
            tags: None,
            meta: BTreeMap::from([("a".to_owned(), "1".to_owned())]),
            interval: Nanos(90_000_000_000),
            checks: vec![Check { id: "a".to_owned(), flags: 0 }, Check::default()],
        };
        assert_eq!(parse_body::<Service>(text), Ok(expected));
    }

    #[test]
    fn definitions_accept_snake_case_field_names_and_definition_files_accept_extra_fields() {
        let definition = br#"{"check_every":5000000000,"port":80.0,"checks":{"id":"a"}}"#;
        let service: Service = parse_with_matching(definition, NameMatching::DefinitionInRequest).unwrap();
        assert_eq!((service.interval, service.port, service.checks.len()), (Nanos(5_000_000_000), 80, 1));
        assert!(parse_body::<Service>(definition).is_err());
        let id = |names| parse_with_matching::<Check>(br#"{"check_id":"b"}"#, names).unwrap().id;
        assert_eq!(
            (id(NameMatching::DefinitionInRequest).as_str(), id(NameMatching::DefinitionInFile).as_str()),
            ("", "b")
        );
    }

    #[test]
    fn errors_have_a_go_message_and_a_plain_one() {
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
            let wrong = parse_body::<Service>(text.as_bytes()).unwrap_err();
            assert_eq!((wrong.to_string().as_str(), wrong.human_readable_message().as_str()), (go, words), "{text}");
        }
        let text = br#"{"Name":"a", "Port":"b"}"#;
        assert_eq!(parse_body::<Service>(text).unwrap_err().offset(text), 20);
    }

    #[test]
    fn the_schema_has_every_field_with_its_type() {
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

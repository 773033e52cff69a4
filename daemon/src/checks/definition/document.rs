//! Files with definitions, in JSON, TOML or HCL. Each is converted to one JSON document that remembers where its values stand in
//! the file.

use super::check::StandaloneCheck;
use super::service::ServiceFields;
use super::{
    CheckDefinition, DefinedIn, FieldsWithSource, JsonError, ServiceDefinition, invalid_field_error, repeated_members,
};
use crate::go_format::object::{self, FieldVisitor, NameMatching, Object};
use konsul_api::hcl;
use std::collections::BTreeMap;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// Everything that one file defines.
#[derive(Debug, Default)]
pub(crate) struct DefinitionFile {
    /// Services with their checks.
    pub(crate) services: Vec<InFile<ServiceDefinition>>,
    /// Checks of the host, or of services that are defined elsewhere.
    pub(crate) checks: Vec<InFile<CheckDefinition>>,
    /// A member such as `service` that the file has twice. Only the definitions in the last one are read.
    pub(crate) repeated_member: Option<DefinitionFileError>,
}

/// A service or a check in a file.
#[derive(Debug)]
pub(crate) struct InFile<T> {
    pub(crate) definition: T,
    /// The line of a service's `id`, or of a check's `service_id`. Without that field, the first line of the definition.
    pub(crate) line: usize,
    /// The reason why it would not work as written. Such a mistake does not affect the other definitions of the file.
    pub(crate) mistake: Option<DefinitionFileError>,
}

/// A mistake in a file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub(crate) struct DefinitionFileError {
    /// The line of the mistake, counted from 1.
    pub(crate) line: usize,
    pub(crate) why: String,
}

impl DefinitionFile {
    /// Parses a file by its extension: `json`, `toml` or `hcl`. Returns `None` for any other extension.
    pub(crate) fn parse(extension: &str, text: &str) -> Option<Result<DefinitionFile, DefinitionFileError>> {
        // A comment would otherwise continue to the end of a file whose lines end with a carriage return alone.
        let text = if text.contains('\n') { text } else { &text.replace('\r', "\n") };
        let converted = match extension.to_ascii_lowercase().as_str() {
            "json" | "toml" | "hcl" if text.trim().is_empty() => return Some(Ok(DefinitionFile::default())),
            "json" => from_json(text),
            "toml" => from_toml(text),
            // Programs that write HCL often write JSON, which Consul accepts in these files as well.
            "hcl" if text.trim_start().starts_with('{') => from_json(text),
            "hcl" => from_hcl(text),
            _other => return None,
        };
        Some(converted.and_then(|converted| converted.parse_definitions(text)))
    }
}

/// The fields of a file.
#[derive(Debug, Default)]
struct FileFields<'j> {
    services: [Vec<FieldsWithSource<'j, ServiceFields<'j>>>; 2],
    checks: [Vec<FieldsWithSource<'j, StandaloneCheck>>; 2],
}

impl<'j> Object<'j> for FileFields<'j> {
    const GO_NAME: &'static str = "File";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'j>) {
        let FileFields { services: [service, services], checks: [check, checks] } = self;
        list.field("Service", service, "A service.");
        list.field("Services", services, "Several services.");
        list.field("Check", check, "A check.");
        list.field("Checks", checks, "Several checks.");
    }
}

/// Explains an unknown field: settings of the node do not belong in these files.
const SETTINGS_HINT: &str =
    "this file can only define services and checks; settings of the node belong into konsul.toml";

/// `locate` converts an error into a mistake with its line.
fn parse_json_document(
    json: &[u8],
    locate: impl Fn(JsonError) -> DefinitionFileError,
) -> Result<DefinitionFile, JsonError> {
    let FieldsWithSource { fields, source_object }: FieldsWithSource<'_, FileFields<'_>> =
        object::parse_with_matching(json, NameMatching::DefinitionInFile)?;
    let line_of_field = |source, name| locate(invalid_field_error(source, name, "")).line;
    let repeated_member = repeated_members::refuse_at_top(source_object).err().map(&locate);
    let mut file = DefinitionFile { repeated_member, ..DefinitionFile::default() };
    for written in fields.services.into_iter().flatten() {
        let source = written.source_object;
        let definition = ServiceDefinition::validated(written, DefinedIn::File)?;
        let mistake = definition.require_usable(source, DefinedIn::File).err().map(&locate);
        file.services.push(InFile { definition, line: line_of_field(source, "ID"), mistake });
    }
    for written in fields.checks.into_iter().flatten() {
        let source = written.source_object;
        let definition = CheckDefinition::validate_standalone(written, DefinedIn::File)?;
        let mistake = repeated_members::refuse(source).err().map(&locate);
        file.checks.push(InFile { definition, line: line_of_field(source, "ServiceID"), mistake });
    }
    Ok(file)
}

/// Returns the message for a mistake in a file.
fn error_message(error: &JsonError) -> String {
    let message = error.human_readable_message();
    // Files for Consul may also contain settings of its agent.
    if error.is_unknown_field_of(FileFields::GO_NAME) { format!("{message}; {SETTINGS_HINT}") } else { message }
}

/// A file that was converted to JSON.
#[derive(Debug, Default)]
struct ConvertedJson {
    json: Vec<u8>,
    /// Pairs of (offset in the JSON, offset in the file), one for each value. The offsets in the JSON ascend.
    json_to_source_offsets: Vec<(usize, usize)>,
}

impl ConvertedJson {
    /// `text`: the file from which the JSON was converted, for the line of a mistake.
    fn parse_definitions(&self, text: &str) -> Result<DefinitionFile, DefinitionFileError> {
        let line_ends: Vec<usize> = text.match_indices('\n').map(|(at, _)| at).collect();
        let locate = |error: JsonError| {
            let offset = self.source_offset_at(error.offset(&self.json));
            DefinitionFileError { line: 1 + line_ends.partition_point(|end| *end < offset), why: error_message(&error) }
        };
        parse_json_document(&self.json, locate).map_err(locate)
    }

    /// Returns the offset in the file from which this part of the JSON comes.
    fn source_offset_at(&self, at: usize) -> usize {
        let values_before = self.json_to_source_offsets.partition_point(|(json_offset, _)| *json_offset <= at);
        self.json_to_source_offsets[..values_before].last().map_or(0, |(_, source_offset)| *source_offset)
    }

    fn record_offset(&mut self, source_offset: usize) {
        self.json_to_source_offsets.push((self.json.len(), source_offset));
    }

    fn write_scalar(&mut self, value: &(impl serde::Serialize + ?Sized)) {
        serde_json::to_writer(&mut self.json, value).expect("a Vec takes everything");
    }

    /// Writes items in brackets: `[…]` or `{…}`.
    fn write_bracketed<T>(
        &mut self,
        brackets: [u8; 2],
        items: impl IntoIterator<Item = T>,
        write: impl FnMut(&mut ConvertedJson, T) -> Result<(), DefinitionFileError>,
    ) -> Result<(), DefinitionFileError> {
        self.json.push(brackets[0]);
        self.write_separated(items, write)?;
        self.json.push(brackets[1]);
        Ok(())
    }

    /// Writes items with commas between them.
    fn write_separated<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        mut write: impl FnMut(&mut ConvertedJson, T) -> Result<(), DefinitionFileError>,
    ) -> Result<(), DefinitionFileError> {
        for (at, item) in items.into_iter().enumerate() {
            if at > 0 {
                self.json.push(b',');
            }
            write(self, item)?;
        }
        Ok(())
    }

    fn name(&mut self, name: &str) {
        self.write_scalar(name);
        self.json.push(b':');
    }
}

fn line_of(text: &str, offset: usize) -> usize {
    1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count()
}

/// Checks the syntax of a JSON file. The text needs no conversion, so the start of each line maps to itself.
fn from_json(text: &str) -> Result<ConvertedJson, DefinitionFileError> {
    // The syntax is checked with serde_json, because its errors name a line and Go's messages do not.
    if let Err(error) = serde_json::from_str::<serde::de::IgnoredAny>(text) {
        let why = error.to_string();
        let why = why.split(" at line ").next().unwrap_or_default();
        return Err(DefinitionFileError { line: error.line().max(1), why: format!("not valid JSON: {why}") });
    }
    let line_starts = text.bytes().enumerate().filter(|(_, byte)| *byte == b'\n').map(|(at, _)| at + 1);
    let json_to_source_offsets = std::iter::once(0).chain(line_starts).map(|at| (at, at)).collect();
    Ok(ConvertedJson { json: text.as_bytes().to_vec(), json_to_source_offsets })
}

fn from_toml(text: &str) -> Result<ConvertedJson, DefinitionFileError> {
    let document = DeTable::parse(text).map_err(|error| DefinitionFileError {
        line: line_of(text, error.span().map_or(0, |span| span.start)),
        why: format!("not valid TOML: {}", error.message().replace('\n', "; ")),
    })?;
    let mut converted = ConvertedJson::default();
    convert_toml_table(&mut converted, document.get_ref())?;
    Ok(converted)
}

fn convert_toml_table(converted: &mut ConvertedJson, table: &DeTable<'_>) -> Result<(), DefinitionFileError> {
    converted.write_bracketed(*b"{}", table, |converted, (name, value)| {
        converted.name(name.get_ref());
        convert_toml_value(converted, value)
    })
}

fn convert_toml_value(converted: &mut ConvertedJson, value: &Spanned<DeValue<'_>>) -> Result<(), DefinitionFileError> {
    converted.record_offset(value.span().start);
    match value.get_ref() {
        DeValue::String(text) => converted.write_scalar(text.as_ref()),
        DeValue::Boolean(flag) => converted.write_scalar(flag),
        // A number that does not fit into 64 bits stays a string, which numeric fields reject.
        DeValue::Integer(number) => match i64::from_str_radix(number.as_str(), number.radix()) {
            Ok(number) => converted.write_scalar(&number),
            Err(_too_large) => converted.write_scalar(&number.to_string()),
        },
        DeValue::Float(number) => converted.write_scalar(&number.to_string()),
        DeValue::Datetime(date) => converted.write_scalar(&date.to_string()),
        DeValue::Array(items) => return converted.write_bracketed(*b"[]", items.iter(), convert_toml_value),
        DeValue::Table(table) => return convert_toml_table(converted, table),
    }
    Ok(())
}

fn from_hcl(text: &str) -> Result<ConvertedJson, DefinitionFileError> {
    let fields = hcl::parse(text, hcl::Dialect::StrictDefinitions).map_err(|hcl::SyntaxError { offset, reason }| {
        DefinitionFileError { line: line_of(text, offset), why: format!("not valid HCL: {reason}") }
    })?;
    let mut converted = ConvertedJson::default();
    convert_hcl_object(&mut converted, &fields)?;
    Ok(converted)
}

/// Writes an object. Blocks and lists with the same name are joined into one list. Other values keep their repeated name.
fn convert_hcl_object(
    converted: &mut ConvertedJson,
    fields: &[(String, hcl::Value)],
) -> Result<(), DefinitionFileError> {
    let mut values_by_name: BTreeMap<&str, Vec<&hcl::Value>> = BTreeMap::new();
    for (name, value) in fields {
        values_by_name.entry(name).or_default().push(value);
    }
    converted.write_bracketed(*b"{}", values_by_name, |converted, (name, values)| {
        // `None` if any of the values is neither a block nor a list.
        let lists: Option<Vec<_>> = values.iter().copied().map(hcl_elements).collect();
        if let Some(lists) = lists
            && lists.len() > 1
        {
            converted.name(name);
            return converted.write_bracketed(*b"[]", lists.into_iter().flatten(), convert_hcl_value);
        }
        converted.write_separated(values, |converted, value| {
            converted.name(name);
            convert_hcl_value(converted, value)
        })
    })
}

/// Returns what a block or a list adds to a joined list; `None`: the value is neither.
fn hcl_elements(value: &hcl::Value) -> Option<&[hcl::Value]> {
    match &value.kind {
        hcl::ValueKind::List(elements) => Some(elements),
        hcl::ValueKind::Object(_) => Some(std::slice::from_ref(value)),
        hcl::ValueKind::Null
        | hcl::ValueKind::Bool(_)
        | hcl::ValueKind::Integer(_)
        | hcl::ValueKind::Float(_)
        | hcl::ValueKind::Text(_) => None,
    }
}

fn convert_hcl_value(converted: &mut ConvertedJson, value: &hcl::Value) -> Result<(), DefinitionFileError> {
    converted.record_offset(value.offset);
    match &value.kind {
        hcl::ValueKind::Null => converted.json.extend_from_slice(b"null"),
        hcl::ValueKind::Bool(flag) => converted.write_scalar(flag),
        hcl::ValueKind::Integer(number) => converted.write_scalar(number),
        hcl::ValueKind::Float(number) => converted.write_scalar(number),
        hcl::ValueKind::Text(text) => converted.write_scalar(text),
        hcl::ValueKind::List(elements) => return converted.write_bracketed(*b"[]", elements, convert_hcl_value),
        hcl::ValueKind::Object(fields) => return convert_hcl_object(converted, fields),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::Weights;

    const SAMPLE_JSON: &str = r#"{
        "service": {"name": "web", "port": 80, "tags": ["a"], "check": {"http": "http://127.0.0.1/", "interval": "10s"}},
        "checks": [{"id": "disk", "name": "disk", "ttl": "1m"}]
    }"#;
    const SAMPLE_TOML: &str = "[service]\nname = \"web\"\nport = 80\ntags = [\"a\"]\n[service.check]\nhttp = \"http://127.0.0.1/\"\n\
                        interval = \"10s\"\n[[checks]]\nid = \"disk\"\nname = \"disk\"\nttl = \"1m\"\n";
    const SAMPLE_HCL: &str = "service {\n  name = \"web\"\n  port = 80\n  tags = [\"a\"]\n  check {\n    http = \"http://127.0.0.1/\"\n    \
                       interval = \"10s\"\n  }\n}\n# The disk.\ncheck {\n  id = \"disk\"\n  name = \"disk\"\n  ttl = \"1m\"\n}\n";

    #[derive(Debug, Default, PartialEq, Eq)]
    struct Parsed {
        services: Vec<ServiceDefinition>,
        checks: Vec<CheckDefinition>,
    }

    /// Returns the definitions, or the first mistake.
    fn parse(extension: &str, text: &str) -> Result<Parsed, String> {
        fn usable<T>(all: Vec<InFile<T>>) -> Result<Vec<T>, DefinitionFileError> {
            all.into_iter().map(|one| one.mistake.map_or(Ok(one.definition), Err)).collect()
        }
        let parsed = DefinitionFile::parse(extension, text).expect("a known format").and_then(|file| {
            file.repeated_member.map_or(Ok(()), Err)?;
            Ok(Parsed { services: usable(file.services)?, checks: usable(file.checks)? })
        });
        parsed.map_err(|error| format!("{}: {error}", error.line))
    }

    #[test]
    fn a_repeated_member_is_refused_with_its_line_in_every_place() {
        for (extension, text, name) in [
            ("json", "{\"service\": {\"name\": \"a\"},\n\"service\": {\"name\": \"b\"}}", "service"),
            ("hcl", "service { name = \"a\" port = 1\nport = 2 }", "port"),
            ("hcl", "service { name = \"a\" meta { b = \"1\" B = \"1\"\nb = \"2\" } }", "b"),
            ("hcl", "service { name = \"a\" checks = [{ ttl = \"1s\"\nttl = \"2s\" }] }", "ttl"),
            ("hcl", "check { name = \"a\" ttl = \"1s\" ServiceID = \"b\"\nservice_id = \"c\" }", "service_id"),
        ] {
            let error = parse(extension, text).unwrap_err();
            assert!(error.starts_with(&format!("2: `{name}` is given twice")), "{text}: {error}");
        }
    }

    #[test]
    fn json_toml_and_hcl_yield_the_same_definitions() {
        let expected = parse("json", SAMPLE_JSON).unwrap();
        assert_eq!((expected.services.len(), expected.checks.len()), (1, 1));
        assert_eq!(expected.services[0].checks[0].id, "service:web");
        assert_eq!(parse("toml", SAMPLE_TOML).as_ref(), Ok(&expected));
        assert_eq!(parse("hcl", SAMPLE_HCL).as_ref(), Ok(&expected));
        assert!(DefinitionFile::parse("json~", SAMPLE_JSON).is_none());
    }

    #[test]
    fn several_services_are_a_list_or_several_blocks() {
        let names = |extension, text| -> Vec<String> {
            parse(extension, text).unwrap().services.into_iter().map(|service| service.name).collect()
        };
        assert_eq!(names("json", r#"{"services":[{"name":"a"},{"name":"b"}]}"#), ["a", "b"]);
        assert_eq!(names("hcl", "service {\n name = \"a\"\n}\nservice {\n name = \"b\"\n}\n"), ["a", "b"]);
        let lists =
            r#"services = [{ name = "a" }] services { name = "b" } services = [{ name = "c" }, { name = "d" }]"#;
        assert_eq!(names("hcl", lists), ["a", "b", "c", "d"]);
        assert_eq!(names("toml", "[[services]]\nname = \"a\"\n[[services]]\nname = \"b\"\n"), ["a", "b"]);
    }

    #[test]
    fn consul_definition_files_are_interpreted_as_consul_interprets_them() {
        let service = |extension: &str, text: &str| parse(extension, text).unwrap().services.remove(0);
        let plain = service("hcl", "service {\n  name = \"a\"\n  port = 81\n  tags = [\"t\"]\n}\n");
        for same in [
            "service { name = \"a\" port = 81 tags = [\"t\"] }",
            "service { name = \"a\", port = 81, tags = [\"t\",], }",
            "\"service\" { \"name\" = \"a\" \"port\" = 0x51 \"tags\" = [\"t\"] }",
            "service = { name = \"a\" port = 81.0 tags = [\"t\"] }",
            " {\"service\": {\"name\": \"a\", \"port\": 81, \"tags\": [\"t\"]}}",
        ] {
            assert_eq!(service("hcl", same), plain, "{same}");
        }
        let labels = r#"tagged_addresses "lan" { address = "h" } tagged_addresses "wan" { port = 1 }"#;
        assert_eq!(service("hcl", &format!("service {{ name = \"a\" {labels} }}")).tagged_addresses.len(), 2);
        let weights = |text: &str| service("hcl", &format!("service {{ name = \"a\" weights {{ {text} }} }}")).weights;
        let pairs = ["", "passing = 7", "warning = 7", "passing = 7 warning = 0"].map(|text| {
            let Weights { passing, warning } = weights(text);
            (passing, warning)
        });
        assert_eq!(pairs, [(1, 1), (7, 1), (1, 7), (7, 0)]);
        for (extension, empty) in [("json", ""), ("json", "null"), ("toml", "\n"), ("hcl", ""), ("hcl", "# nothing\n")]
        {
            assert_eq!(parse(extension, empty), Ok(Parsed::default()), "{extension}: {empty:?}");
        }
    }

    #[test]
    fn an_unknown_initial_status_is_accepted_in_a_file() {
        let check = r#"{"name":"c","ttl":"1m","status":"failing"}"#;
        let file = parse("json", &format!(r#"{{"service":{{"name":"a","check":{check}}},"check":{check}}}"#)).unwrap();
        assert_eq!([file.services[0].checks[0].status, file.checks[0].status], [None, None]);
    }

    #[test]
    fn an_error_names_its_line() {
        let table = [
            ("json", "{\n\"service\": {\n\"name\": \"a\",\n\"prot\": 80}}", "4: unknown field `prot`"),
            ("json", "{\n\"service\": {,}}", "2: not valid JSON: key must be a string"),
            (
                "json",
                "{\n\"datacenter\": \"dc1\"}",
                "2: unknown field `datacenter`; this file can only define services and checks; settings of the node \
                 belong into konsul.toml",
            ),
            ("toml", "[service]\nname = \"a\"\nport = \"80\"\n", "3: `Port` is a text, and takes a number"),
            (
                "hcl",
                "service {\n  name = \"a\"\n  check {\n    ttl = \"5\"\n  }\n}\n",
                "4: time: missing unit in duration \"5\"",
            ),
            (
                "hcl",
                "service {\n  name = var.name\n}\n",
                "2: not valid HCL: expressions are not supported; write the value itself",
            ),
            (
                "hcl",
                "service \"web\" {\n}\n",
                "1: not valid HCL: this block has no label; write the name as `name = …`",
            ),
            (
                "hcl",
                "check {\n  name = \"a\"\n  tcp = \"h:1\"\n}\n",
                "1: Invalid check: Interval must be > 0 for Script, HTTP, or TCP checks",
            ),
        ];
        for (extension, text, error) in table {
            assert_eq!(parse(extension, text).unwrap_err(), error, "{text}");
        }
        assert!(parse("toml", "a = 1\nb = \n").unwrap_err().starts_with("2: not valid TOML: "));
        assert!(parse("hcl", "service {\n  name\n}\n").unwrap_err().contains(": not valid HCL: "));
    }

    #[test]
    fn the_check_of_a_service_may_have_a_token_and_a_service_id() {
        let text = r#"service { name = "a" check { ttl = "1m" token = "t" service_id = "a" } }"#;
        assert_eq!(parse("hcl", text).unwrap().services[0].checks[0].service_id, "a");
    }

    #[test]
    fn a_duration_without_a_unit_is_refused_unless_it_can_only_be_nanoseconds() {
        let ttl = |number: &str| parse("hcl", &format!("check {{\n name = \"a\"\n ttl = {number}\n}}"));
        for number in ["30", "30000", "-1"] {
            let expected = format!("3: `TTL` is {number} without a unit; write a duration such as \"10s\"");
            assert_eq!(ttl(number).unwrap_err(), expected);
        }
        assert_eq!(ttl("30000000000").unwrap(), ttl("\"30s\"").unwrap());
    }

    #[test]
    fn neither_the_case_of_the_extension_nor_the_line_ends_matter() {
        assert_eq!(parse("JSON", SAMPLE_JSON).unwrap(), parse("json", SAMPLE_JSON).unwrap());
        assert_eq!(parse("hcl", "# web\rservice {\r name = \"a\"\r}\r").unwrap().services.len(), 1);
    }

    #[test]
    fn an_empty_sidecar_service_is_ignored_and_one_with_settings_is_refused() {
        let plain = parse("hcl", r#"service { name = "a" }"#).unwrap();
        assert_eq!(parse("hcl", r#"service { name = "a" connect { sidecar_service {} } }"#).unwrap(), plain);
        assert_eq!(parse("json", r#"{"service":{"name":"a","connect":{"sidecar_service":{}}}}"#).unwrap(), plain);
        let requested = ServiceDefinition::parse(br#"{"Name":"a","Connect":{"SidecarService":{}}}"#).unwrap();
        assert_eq!(plain.services, [requested]);
        let refused = parse("hcl", r#"service { name = "a" connect { sidecar_service { port = 1 } } }"#).unwrap_err();
        assert_eq!(refused, "1: Connect is not supported; leave it out");
    }

    #[test]
    fn a_mangled_file_causes_no_panic() {
        for (extension, sample) in [("hcl", SAMPLE_HCL), ("json", SAMPLE_JSON)] {
            crate::mangled::fuzz(&[sample.into()], |bytes| drop(parse(extension, &String::from_utf8_lossy(bytes))));
        }
    }
}

//! Reads objects of the API whose fields differ between versions of Consul.

use serde_json::Value;

/// Returns the text of a field, which is empty if the object lacks it.
pub(crate) fn str_field<'v>(object: &'v Value, field: &str) -> &'v str {
    object[field].as_str().unwrap_or_default()
}

/// Returns the elements of a field, which Go writes as `null` or omits if there are none.
pub(crate) fn array_field<'v>(object: &'v Value, field: &str) -> &'v [Value] {
    object[field].as_array().map_or(&[], Vec::as_slice)
}

/// Returns only the given fields of an object.
pub(crate) fn select_fields(object: &Value, fields: &[&str]) -> Value {
    Value::Object(fields.iter().filter_map(|name| Some(((*name).to_owned(), object.get(name)?.clone()))).collect())
}

/// Returns the fields of an object that are not known, and have another value than the default.
pub(crate) fn unknown_fields(object: &Value, is_known: impl Fn(&str) -> bool) -> Vec<&str> {
    let is_set = |value: &Value| without_empty_fields(value).is_some() && *value != "default";
    let fields = object.as_object().into_iter().flatten();
    fields.filter(|(name, value)| is_set(value) && !is_known(name)).map(|(name, _)| name.as_str()).collect()
}

/// Returns the value without its empty fields, or `None` if nothing is left. Versions differ in which empty fields they write.
pub(crate) fn without_empty_fields(value: &Value) -> Option<Value> {
    let is_empty = match value {
        Value::Object(fields) => {
            let fields = fields.iter().filter_map(|(name, value)| Some((name.clone(), without_empty_fields(value)?)));
            let fields: serde_json::Map<_, _> = fields.collect();
            return if fields.is_empty() { None } else { Some(Value::Object(fields)) };
        }
        Value::Array(elements) => elements.is_empty(),
        Value::String(text) => text.is_empty(),
        Value::Number(number) => number.as_u64() == Some(0),
        Value::Bool(is_set) => !is_set,
        Value::Null => true,
    };
    if is_empty { None } else { Some(value.clone()) }
}

/// Returns the unknown fields of a row of Consul's catalog, given the known ones as words. Consul sets the indexes itself.
pub(crate) fn unknown_row_fields(row: &Value, known: &str) -> Vec<String> {
    let is_known = |name: &str| known.split(' ').chain(["CreateIndex", "ModifyIndex"]).any(|word| word == name);
    unknown_fields(row, is_known).into_iter().map(str::to_owned).collect()
}

/// Explains why a changed object with these unknown fields is not written to Consul.
pub(crate) fn unknown_fields_message(fields: &[String]) -> String {
    format!("Consul keeps its own version, because Konsul lacks its {}", fields.join(", "))
}

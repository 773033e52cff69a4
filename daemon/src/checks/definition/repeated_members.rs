//! Refuses an object that has one member twice. Its reader takes the last value, so a service would silently lose its first check.

use super::{JsonError, object_fields};
use crate::go_format::json::{Kind, Value};
use std::collections::HashMap;

/// The levels of a definition: a service, its list of checks, a check, and its headers.
const DEFINITION_LEVELS: usize = 4;
/// The members whose content has names that the author chooses, so that case and underscores matter.
const MAPS: [&[u8]; 3] = [b"meta", b"header", b"taggedaddresses"];

/// Refuses a repeated member anywhere in a service or a check.
pub(super) fn refuse(definition: Value<'_>) -> Result<(), JsonError> {
    refuse_within(definition, DEFINITION_LEVELS, field_name)
}

/// Refuses a repeated member of this object itself.
pub(super) fn refuse_at_top(object: Value<'_>) -> Result<(), JsonError> {
    refuse_within(object, 1, field_name)
}

/// Returns the name of a field in the form in which definitions compare it.
fn field_name(given: &[u8]) -> Vec<u8> {
    given.iter().filter(|byte| **byte != b'_').map(u8::to_ascii_lowercase).collect()
}

/// A repetition that loses nothing is accepted, because some clients send a field under two spellings.
fn refuse_within(value: Value<'_>, levels: usize, normalize: fn(&[u8]) -> Vec<u8>) -> Result<(), JsonError> {
    let Some(levels_below) = levels.checked_sub(1) else { return Ok(()) };
    if value.kind() == Kind::Array {
        let mut elements = value.elements();
        return std::iter::from_fn(|| elements.as_mut()?.next_element())
            .try_for_each(|element| refuse_within(element, levels_below, normalize));
    }
    let mut text_by_name = HashMap::new();
    for (given, member) in object_fields(value).filter(|(_, member)| !member.is_null()) {
        let name = normalize(&given);
        let is_map = MAPS.contains(&name.as_slice());
        if text_by_name.insert(name, member.text()).is_some_and(|earlier| earlier != member.text()) {
            let given = String::from_utf8_lossy(&given);
            let why = format!("`{given}` is given twice; remove one, or use a list such as `checks`");
            return Err(JsonError::invalid(member, why));
        }
        refuse_within(member, levels_below, if is_map { <[u8]>::to_vec } else { field_name })?;
    }
    Ok(())
}

//! Parses and formats session ids.

use uuid::Uuid;

/// No session has this id.
const NO_SESSION: [u8; 16] = [0; 16];

/// Parses an id, or returns Consul's error text. As in Consul, hyphens may be anywhere, and a text with too many digits
/// is the id of no session.
pub(crate) fn parse(text: &[u8]) -> Result<[u8; 16], String> {
    if text.len() != uuid::fmt::Hyphenated::LENGTH {
        return Err("failed session lookup: index error: UUID must be 36 characters".to_owned());
    }
    let digits: String = text.iter().filter(|byte| **byte != b'-').map(|byte| char::from(*byte)).collect();
    if !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return Err("failed session lookup: index error: Invalid UUID".to_owned());
    }
    Ok(Uuid::try_parse(&digits).map_or(NO_SESSION, Uuid::into_bytes))
}

/// Parses the id in a path. An invalid id is that of no session.
pub(super) fn parse_in_path(text: &[u8]) -> [u8; 16] {
    parse(text).unwrap_or(NO_SESSION)
}

/// Returns whether the text has further characters around an id, such as the quotes of a JSON string.
pub(super) fn has_surrounding_text(text: &[u8]) -> bool {
    let length = uuid::fmt::Hyphenated::LENGTH;
    text.len() > length && text.windows(length).any(|part| Uuid::try_parse_ascii(part).is_ok())
}

/// Returns the session that acquires or releases a lock.
pub(crate) fn parse_for_lock(text: &[u8], acquire: bool) -> Result<[u8; 16], String> {
    if text.is_empty() {
        return Err("missing session".to_owned());
    }
    match parse(text) {
        // An invalid session holds no lock, so releasing it changes nothing, and is not an error.
        Err(_) if !acquire => Ok(NO_SESSION),
        parsed => parsed,
    }
}

/// Formats an id as clients read it.
pub(crate) fn to_text(id: [u8; 16]) -> String {
    Uuid::from_bytes(id).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_id_that_is_not_a_uuid_gets_consuls_error_message() {
        let id = "00000000-0000-4000-8000-0000000000ab";
        assert_eq!(parse(id.as_bytes()).map(to_text), Ok(id.to_owned()));
        assert!(parse(b"not-a-uuid").unwrap_err().ends_with("index error: UUID must be 36 characters"));
        assert_eq!(parse(&[b'1'; 36]), Ok(NO_SESSION));
        assert!(parse(&[b'x'; 36]).unwrap_err().ends_with("index error: Invalid UUID"));
        assert_eq!(parse_for_lock(b"", false), Err("missing session".to_owned()));
        assert_eq!(parse_for_lock(b"x", false), Ok(NO_SESSION));
        assert!(parse_for_lock(b"x", true).is_err());
    }

    #[test]
    fn an_id_with_quotes_or_a_line_end_is_recognized() {
        let id = "00000000-0000-4000-8000-0000000000ab";
        let texts = [format!("\"{id}\""), format!("{id}\r"), id.to_owned(), "null".to_owned()];
        assert_eq!(texts.map(|text| has_surrounding_text(text.as_bytes())), [true, true, false, false]);
    }
}

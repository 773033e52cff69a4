//! Finds the secrets of tokens in texts from clients. Accessors and secrets are both UUIDs, so people send one in place of the other.

use konsul_state::{StateError, View};
use sha2::{Digest as _, Sha256};
use uuid::Uuid;
use uuid::fmt::Hyphenated;

/// Replaces a secret in a text.
const PLACEHOLDER: &str = "<hidden>";
/// A shorter secret from an import may be an ordinary word. The text around its placeholder would reveal it.
const WORD_BYTES_MIN: usize = 16;

/// Returns the accessor of the token that has this text as its secret, also in another spelling of the same UUID.
pub(crate) fn accessor_of_secret(view: &View, text: &[u8]) -> Result<Option<[u8; 16]>, StateError> {
    let find = |secret: &[u8]| view.acl_accessor_of_secret(&Sha256::digest(secret).into());
    let usual =
        Uuid::try_parse_ascii(text).map_or_else(|_| text.to_ascii_lowercase(), |id| id.to_string().into_bytes());
    find(text)?.map_or_else(|| find(&usual), |accessor| Ok(Some(accessor)))
}

/// Returns a text for the log or the audit, without the secrets of tokens. If the state cannot be read, every UUID counts as one.
pub(crate) fn without_secrets(view: Result<View, StateError>, text: &str) -> String {
    let Ok(view) = view else { return without_uuids(text) };
    let words = text.split(|c: char| c.is_whitespace() || "\"'`/:,;()".contains(c));
    let candidates = uuids_in(text).chain(words.filter(|word| word.len() >= WORD_BYTES_MIN));
    hide(text, candidates.filter(|word| !matches!(accessor_of_secret(&view, word.as_bytes()), Ok(None))))
}

/// Returns a text for the log without any UUID, for a host that does not know which of them are secrets.
pub(crate) fn without_uuids(text: &str) -> String {
    hide(text, uuids_in(text))
}

fn uuids_in(text: &str) -> impl Iterator<Item = &str> {
    (0..text.len()).filter_map(|at| text.get(at..at + Hyphenated::LENGTH)).filter(|part| Uuid::try_parse(part).is_ok())
}

fn hide<'t>(text: &str, secrets: impl Iterator<Item = &'t str>) -> String {
    secrets.fold(text.to_owned(), |text, secret| text.replace(secret, PLACEHOLDER))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uuid_is_hidden_wherever_it_stands() {
        let id = "40E4A748-2192-161a-0510-9bf59fe950b5";
        assert_eq!(without_uuids(&format!("é{id} web-{id}x")), "é<hidden> web-<hidden>x");
        assert_eq!(without_uuids("web-1"), "web-1");
    }
}

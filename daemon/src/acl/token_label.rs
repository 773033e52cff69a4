//! The name of a token for operators.

use konsul_api::text::escape_single_line;
use konsul_state::AclToken;
use uuid::Uuid;

/// Returns `token ACCESSOR (DESCRIPTION)`. The description still names the holder after the token is deleted.
pub(crate) fn token_label(token: &AclToken<'_>) -> String {
    let accessor = Uuid::from_bytes(token.accessor);
    match token.short_description() {
        "" => format!("token {accessor}"),
        description => format!("token {accessor} ({})", escape_single_line(description.as_bytes())),
    }
}

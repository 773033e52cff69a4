//! The rule for prefixes in all commands: a prefix ends with a slash, or is empty and stands for all keys.
//!
//! The HTTP API matches any beginning of a key, so `app` would include `apple/`. Adding the slash silently would surprise a user who means
//! exactly that, and leave the keys that were to be deleted or exported where they are.

use crate::exit::usage_error;
use konsul_api::text::escape_single_line;

/// Returns a usage error unless this is a valid prefix.
pub(crate) fn check_prefix(prefix: impl AsRef<[u8]>) -> anyhow::Result<()> {
    let prefix = prefix.as_ref();
    if prefix.is_empty() || prefix.ends_with(b"/") {
        return Ok(());
    }
    let prefix = escape_single_line(prefix);
    Err(usage_error(format!(
        "a prefix has to end with a slash: write '{prefix}/', because '{prefix}' would also match '{prefix}-old/'"
    )))
}

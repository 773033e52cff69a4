//! The names that imported keys get.

use anyhow::{bail, ensure};
use konsul_api::text::escape_single_line;

/// Replaces the beginning of each key.
#[derive(Debug, Clone)]
pub(crate) struct Renaming {
    /// The prefix that each key of the file has to have.
    pub(crate) stripped: String,
    /// The prefix that takes its place.
    pub(crate) added: String,
}

impl Renaming {
    pub(super) fn apply(&self, key: &[u8]) -> anyhow::Result<Vec<u8>> {
        let Some(rest) = key.strip_prefix(self.stripped.as_bytes()) else {
            bail!("the key '{}' does not begin with '{}'", escape_single_line(key), self.stripped);
        };
        let renamed = [self.added.as_bytes(), rest].concat();
        ensure!(
            !renamed.is_empty() || key.is_empty(),
            "nothing is left of the key '{}'; remove its entry from the file, or add --prefix",
            self.stripped
        );
        Ok(renamed)
    }
}

//! The release of an agent, which it reports in the metadata of its host.

use konsul_api::catalog::VERSION_META_KEY;
use konsul_api::upgrade::is_supported_release;
use konsul_state::{StateError, View};

/// Returns the release that the agent of this host has reported last.
pub fn reported(view: &View, host: &str) -> Result<Option<String>, StateError> {
    let Some(row) = view.node(host)? else { return Ok(None) };
    let mut meta = row.value.meta.iter().flatten();
    Ok(meta.find(|(name, _)| *name == VERSION_META_KEY).map(|(_, version)| (*version).to_owned()))
}

/// Returns whether that is a release to which the servers do not talk.
pub fn is_too_old(view: &View, host: &str) -> Result<bool, StateError> {
    Ok(reported(view, host)?.is_some_and(|release| !is_supported_release(&release)))
}

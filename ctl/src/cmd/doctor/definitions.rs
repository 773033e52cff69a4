//! Asks the node which files with services and checks it could not use. Only the node knows, because it reads them as its own user.

use super::finding::{Finding, problem};
use crate::{context::Context, path::Path};
use konsul_api::catalog::{Check, DEFINITIONS_CHECK};
use std::collections::BTreeMap;

/// Returns a problem if the node found a mistake when it last read the files.
pub(super) async fn look(context: &Context) -> Option<Finding> {
    // Other findings report a node that does not answer, and a user without the permission.
    let checks: BTreeMap<String, Check> = context.client.get(Path::new("/v1/agent/checks")).await.ok()?;
    let Check { output, notes, .. } = checks.get(DEFINITIONS_CHECK)?;
    Some(problem("service definitions", output, notes))
}

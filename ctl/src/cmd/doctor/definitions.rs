//! Asks the node which files with services and checks it could not use. Only the node knows, because it reads them as its own user.

use super::finding::{Finding, problem};
use crate::{client::path::Path, context::Context};
use konsul_api::catalog::{Check, DEFINITION_ERRORS_CHECK_ID};
use konsul_api::problems::Problems;
use std::collections::BTreeMap;

/// Returns a problem if the node found a mistake when it last read its service definitions. The cluster's list of problems, `failures`, has
/// the same mistake, so this removes it from there.
pub(super) async fn check(context: &Context, failures: Option<&mut Problems>) -> Option<Finding> {
    // Other findings report a node that does not answer, and a user without the permission.
    let checks: BTreeMap<String, Check> = context.client.get(Path::new("/v1/agent/checks")).await.ok()?;
    let Check { node, output, notes, .. } = checks.get(DEFINITION_ERRORS_CHECK_ID)?;
    if let Some(failures) = failures {
        let id = format!("{DEFINITION_ERRORS_CHECK_ID}/{node}");
        failures.problems.retain(|problem| !problem.id.eq_ignore_ascii_case(&id));
    }
    Some(problem("service definitions", output, notes))
}

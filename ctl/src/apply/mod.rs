//! Compares the configuration in a directory with the cluster, and writes the differences.

pub(crate) mod cluster;
pub(crate) mod directory;
pub(crate) mod init;
mod permissions;
pub(crate) mod plan;
mod scope;
pub(crate) mod secrets;
mod validate;

use crate::{
    client::{ApiRequest, ClientError, path::Path},
    context::Context,
    exit::usage_error,
    external_service::{ExternalService, StoredRows},
};
use directory::{ConfigDirectory, UnappliableFile};
use hyper::StatusCode;
use konsul_api::{
    acl::{Mode, ModeResponse},
    catalog::has_masked_password,
};
use plan::ApplyStep;
use validate::validate;

/// Maximum number of stray files that are named.
const LISTED_IGNORED_FILES_MAX: usize = 10;
const VALIDATION_PATH: &str = "/v1/internal/validate/registration";

pub(crate) struct Differences {
    pub(crate) steps: Vec<ApplyStep>,
    pub(crate) unappliable_files: Vec<UnappliableFile>,
}

/// Returns all differences, in the order in which they are removed. Fails if the server would refuse one of the files.
pub(crate) async fn find_differences(directory: &ConfigDirectory, context: &Context) -> anyhow::Result<Differences> {
    let mut steps = Box::pin(permissions::plan(directory, context)).await?;
    for wanted in &directory.external_services {
        steps.extend(plan_external_service(wanted, context).await?);
    }
    validate::check_longest_key(directory, context).await?;
    let entries = cluster::read_entries(directory, context).await?;
    steps.extend(plan::plan(directory, &entries));
    validate::check_largest_value(&steps, context).await?;
    Ok(Differences { steps, unappliable_files: cluster::unappliable_files(directory, &entries, context).await? })
}

/// Returns the step that registers a service, unless the catalog has it.
async fn plan_external_service(wanted: &ExternalService, context: &Context) -> anyhow::Result<Option<ApplyStep>> {
    let rows = wanted.read_stored(&context.client).await?;
    // The description of the registered service, for the diff.
    let mut stored = None;
    if let Some(mut definition) = rows.definition() {
        // The settings of the check are compared only if the manifest names some.
        if wanted.check.is_none() {
            definition.check = None;
        }
        let mut description = definition.describe();
        if description == wanted.describe() {
            if has_stored_password(wanted, &rows, context).await? {
                return Ok(None);
            }
            description.push_str("\n# the URL has another password");
        }
        stored = Some(description);
    }
    let request = ApiRequest::post(VALIDATION_PATH).json(&wanted.registration(&rows)?)?;
    validate::<bool>(&request, format!("{}: {}", scope::MANIFEST_FILE, wanted.label()), context).await?;
    Ok(Some(ApplyStep::Register { label: wanted.label(), stored, wanted: Box::new(wanted.clone()) }))
}

/// Returns whether the stored URL has the wanted password, or both have none. Responses mask a password, so the server has to compare such
/// URLs. If the client may not request that comparison, this prints a note and returns `true`.
async fn has_stored_password(wanted: &ExternalService, rows: &StoredRows, context: &Context) -> anyhow::Result<bool> {
    let stored = rows.definition().and_then(|stored| stored.http);
    let is_masked = stored.as_deref().is_some_and(has_masked_password);
    if !is_masked {
        return Ok(stored == wanted.http);
    }
    let path = Path::new(VALIDATION_PATH).with_flag("compare-urls", true);
    let request = ApiRequest::post(path).json(&wanted.registration(rows)?)?;
    let response = context.client.send_allowing_status(&request, StatusCode::FORBIDDEN).await?;
    if response.status == StatusCode::FORBIDDEN {
        context
            .output
            .note(&format!("{}: the password is not compared, because that needs node:write", wanted.label()));
        return Ok(true);
    }
    Ok(response.json().await?)
}

/// Whether the same request may succeed soon. Servers refuse invalid rules with status 500, as Consul does.
pub(crate) fn is_retryable(error: &anyhow::Error) -> bool {
    let Some(error) = error.downcast_ref::<ClientError>() else { return false };
    error.is_unresponsive() || error.is_leaderless() || matches!(error.status(), Some(429 | 501..))
}

/// Reads the directory, and prints a note about skipped files. While access control is off, policies and roles count as unappliable.
pub(crate) async fn read_directory(
    dir: &std::path::Path,
    is_literal: bool,
    context: &Context,
) -> anyhow::Result<ConfigDirectory> {
    let mut directory =
        ConfigDirectory::read_with_mode(dir, is_literal).map_err(|error| usage_error(format!("{error:#}")))?;
    if !directory.ignored_files.is_empty() {
        let mut names: Vec<String> = directory
            .ignored_files
            .iter()
            .take(LISTED_IGNORED_FILES_MAX)
            .map(|path| path.display().to_string())
            .collect();
        if directory.ignored_files.len() > LISTED_IGNORED_FILES_MAX {
            names.push(format!("and {} more", directory.ignored_files.len() - LISTED_IGNORED_FILES_MAX));
        }
        context.output.note(&format!("skipped, because such names do not stand for keys: {}", names.join(", ")));
    }
    if directory.is_empty() && directory.unappliable_files.is_empty() {
        return Err(usage_error(format!(
            "{} has nothing to compare: keys are files like kv/app/color, policies like acl/policies/web.hcl, and roles like \
             acl/roles/web.json",
            dir.display()
        )));
    }
    if !directory.acl_files.is_empty() && context.client.get::<ModeResponse>("/v1/acl/mode").await?.mode == Mode::Off {
        context.output.note(
            "access control is off, so policies and roles are left out; `sudo konsulctl acl enable --watch` begins with it",
        );
        let files = std::mem::take(&mut directory.acl_files).into_values();
        directory
            .unappliable_files
            .extend(files.map(|file| UnappliableFile { path: file.path, reason: "access control is off" }));
    }
    Ok(directory)
}

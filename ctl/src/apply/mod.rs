//! Compares the configuration in a directory with the cluster, and writes the differences.

pub(crate) mod cluster;
pub(crate) mod directory;
pub(crate) mod init;
mod permissions;
pub(crate) mod plan;
mod scope;
pub(crate) mod validate;

use crate::{client::ClientError, context::Context, exit::usage};
use directory::{Directory, LeftOutFile};
use konsul_api::acl::{Mode, ModeResponse};
use plan::Step;
use validate::Validator;

/// Maximum number of stray files that are named.
const LISTED_STRAYS_MAX: usize = 10;

pub(crate) struct Differences {
    pub(crate) steps: Vec<Step>,
    pub(crate) left_out: Vec<LeftOutFile>,
}

/// Returns all differences, in the order in which they are removed. Fails if the server would refuse one of the files.
pub(crate) async fn differences(
    directory: &Directory,
    validator: &Validator<'_>,
    context: &Context,
) -> anyhow::Result<Differences> {
    let mut steps = Box::pin(permissions::plan(directory, validator, context)).await?;
    validator.check_names(directory).await?;
    let entries = cluster::read_entries(directory, context).await?;
    steps.extend(plan::plan(directory, &entries));
    validator.check_values(&steps).await?;
    Ok(Differences { steps, left_out: cluster::left_out_files(directory, &entries, context).await? })
}

/// Whether the same request may succeed soon. Servers refuse invalid rules with status 500, as Consul does.
pub(crate) fn is_temporary(error: &anyhow::Error) -> bool {
    let Some(error) = error.downcast_ref::<ClientError>() else { return false };
    error.is_unresponsive() || error.is_leaderless() || matches!(error.status(), Some(429 | 501..))
}

pub(crate) async fn read_directory(
    dir: &std::path::Path,
    is_literal: bool,
    context: &Context,
) -> anyhow::Result<Directory> {
    let mut directory = Directory::read_as(dir, is_literal).map_err(|error| usage(format!("{error:#}")))?;
    if !directory.stray_files.is_empty() {
        let mut names: Vec<String> =
            directory.stray_files.iter().take(LISTED_STRAYS_MAX).map(|path| path.display().to_string()).collect();
        names.extend(
            (directory.stray_files.len() > LISTED_STRAYS_MAX)
                .then(|| format!("and {} more", directory.stray_files.len() - LISTED_STRAYS_MAX)),
        );
        context.output.note(&format!("skipped, because such names do not stand for keys: {}", names.join(", ")));
    }
    if directory.is_empty() && directory.left_out.is_empty() {
        return Err(usage(format!(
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
        directory.left_out.extend(files.map(|file| LeftOutFile { path: file.path, why: "access control is off" }));
    }
    Ok(directory)
}

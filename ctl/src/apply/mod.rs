//! Compares the configuration in a directory with the cluster, and writes the differences.

pub(crate) mod cluster;
pub(crate) mod directory;
pub(crate) mod init;
mod permissions;
pub(crate) mod plan;
mod scope;
pub(crate) mod validate;

use crate::{client::ClientError, context::Context, exit::usage};
use directory::{Folder, LeftOut};
use konsul_api::acl::{Mode, ModeResponse};
use plan::Step;
use validate::Validator;

/// Maximum number of stray files that are named.
const STRAYS_MAX: usize = 10;

pub(crate) struct Differences {
    pub(crate) steps: Vec<Step>,
    pub(crate) left_out: Vec<LeftOut>,
}

/// Returns all differences, in the order in which they are removed. Fails if the server would refuse one of the files.
pub(crate) async fn differences(
    folder: &Folder,
    validator: &Validator<'_>,
    context: &Context,
) -> anyhow::Result<Differences> {
    let mut steps = Box::pin(permissions::plan(folder, validator, context)).await?;
    validator.check_names(folder).await?;
    let entries = cluster::read(folder, context).await?;
    steps.extend(plan::plan(folder, &entries));
    validator.check_values(&steps).await?;
    Ok(Differences { steps, left_out: cluster::left_out(folder, &entries, context).await? })
}

/// Whether the same request may succeed soon. Servers refuse invalid rules with status 500, as Consul does.
pub(crate) fn is_temporary(error: &anyhow::Error) -> bool {
    let Some(error) = error.downcast_ref::<ClientError>() else { return false };
    error.is_silence() || error.is_leaderless() || matches!(error.status(), Some(429 | 501..))
}

pub(crate) async fn read_folder(dir: &std::path::Path, is_literal: bool, context: &Context) -> anyhow::Result<Folder> {
    let mut folder = Folder::read_as(dir, is_literal).map_err(|error| usage(format!("{error:#}")))?;
    if !folder.strays.is_empty() {
        let mut names: Vec<String> =
            folder.strays.iter().take(STRAYS_MAX).map(|path| path.display().to_string()).collect();
        names.extend(
            (folder.strays.len() > STRAYS_MAX).then(|| format!("and {} more", folder.strays.len() - STRAYS_MAX)),
        );
        context.output.note(&format!("skipped, because such names do not stand for keys: {}", names.join(", ")));
    }
    if folder.is_empty() && folder.left_out.is_empty() {
        return Err(usage(format!(
            "{} has nothing to compare: keys are files like kv/app/color, policies like acl/policies/web.hcl, and roles like \
             acl/roles/web.json",
            dir.display()
        )));
    }
    if !folder.rights.is_empty() && context.client.get::<ModeResponse>("/v1/acl/mode").await?.mode == Mode::Off {
        context.output.note(
            "access control is off, so policies and roles are left out; `sudo konsulctl acl enable --watch` begins with it",
        );
        let files = std::mem::take(&mut folder.rights).into_values();
        folder.left_out.extend(files.map(|file| LeftOut { path: file.path, why: "access control is off" }));
    }
    Ok(folder)
}

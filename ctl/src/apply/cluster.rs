//! Reads the keys of the cluster, and applies the steps of a plan.

use super::{
    directory::{Directory, LeftOutFile},
    permissions,
    plan::{Entries, Step},
};
use crate::{
    client::{ApiRequest, ClientError},
    context::Context,
    keys::writes::{BATCH_WRITES_MAX, Write, batches, send},
    path::Path,
};
use anyhow::bail;
use futures_util::future::try_join_all;
use konsul_api::{
    acl::{Mode, ModeResponse, PermissionCheck},
    history::{ChangeKind, History, KeyChange},
    kv::KvEntry,
    text,
};
use std::collections::HashMap;

/// Maximum number of permissions in one request.
const PERMISSIONS_PER_REQUEST_MAX: usize = 512;
/// Maximum number of differences of which the authors are shown.
const AUTHORS_MAX: usize = 100;

/// Reads the keys that the directory covers. Fails if the client may not read one that has a file. Other keys that it may not read, such as
/// secrets, are in no plan, so they are never changed.
pub(crate) async fn read_entries(directory: &Directory, context: &Context) -> anyhow::Result<Entries> {
    let mut entries = Entries::new();
    let prefixes = directory.scope.prefixes().iter().map(|prefix| Path::kv(prefix).flag("recurse", true));
    for path in prefixes.chain(directory.unscoped_keys().map(Path::kv)) {
        let listed: Vec<KvEntry> = context.client.list(path).await?;
        entries.extend(listed.into_iter().map(|entry| (entry.name().to_vec(), entry)));
    }
    if context.client.was_acl_filtered() {
        let unseen = directory.keys.keys().filter(|key| !entries.contains_key(*key));
        require_permissions(&unseen.map(|key| permission("key", "read", key)).collect::<Vec<_>>(), context).await?;
    }
    Ok(entries)
}

/// Returns the files that count as differences, but are not written. `entries`: the result of [`read_entries`].
pub(crate) async fn left_out_files(
    directory: &Directory,
    entries: &Entries,
    context: &Context,
) -> anyhow::Result<Vec<LeftOutFile>> {
    let mut outside = Entries::new();
    // A directory of 0.3.0 has no manifest, and its stray files may be the only ones of their prefix.
    for key in directory
        .literal_names
        .keys()
        .filter(|key| !directory.has_manifest && directory.scope.owning_prefix(key).is_none())
    {
        let listed: Result<Vec<KvEntry>, ClientError> = context.client.list(Path::kv(key).flag("recurse", true)).await;
        match listed {
            Ok(listed) => outside.extend(listed.into_iter().map(|entry| (entry.name().to_vec(), entry))),
            Err(error) if error.status() == Some(403) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let strays = entries.iter().chain(&outside).filter_map(|(key, entry)| directory.differing_stray(key, &entry.value));
    Ok(directory.left_out.iter().cloned().chain(strays).collect())
}

/// Returns who made the first of these differences: the change that wrote or deleted each key, as far as the history has it.
pub(crate) async fn last_changes(steps: &[Step], context: &Context) -> anyhow::Result<HashMap<Vec<u8>, KeyChange>> {
    let keys = steps.iter().filter_map(|step| Some((step.key()?, step.index() > 0)));
    let newest = keys.take(AUTHORS_MAX).map(async |(key, exists)| {
        let history: History = context.client.get(Path::history(key)).await?;
        let newest = history.changes.into_iter().next();
        let newest = newest.filter(|change| change.time.is_some() && exists != (change.kind == ChangeKind::Deleted));
        Ok::<_, ClientError>(newest.map(|change| (key.to_vec(), change)))
    });
    Ok(try_join_all(newest).await?.into_iter().flatten().collect())
}

/// Fails if the client lacks a permission for one of these steps, before the first of them is applied.
pub(crate) async fn check_permissions(steps: &[Step], context: &Context) -> anyhow::Result<()> {
    // Otherwise, the server refuses nothing for lack of a permission.
    if context.client.get::<ModeResponse>("/v1/acl/mode").await?.mode != Mode::On {
        return Ok(());
    }
    let needed_for = |step: &Step| match step.key() {
        Some(key) => permission("key", "write", key),
        None => permission("acl", "write", b""),
    };
    require_permissions(&steps.iter().map(needed_for).collect::<Vec<_>>(), context).await
}

fn permission(resource: &str, access: &str, name: &[u8]) -> PermissionCheck {
    let segment = String::from_utf8_lossy(name).into_owned();
    PermissionCheck { resource: resource.to_owned(), access: access.to_owned(), segment, allow: false }
}

/// Fails if the client lacks one of these permissions.
async fn require_permissions(permissions: &[PermissionCheck], context: &Context) -> anyhow::Result<()> {
    for chunk in permissions.chunks(PERMISSIONS_PER_REQUEST_MAX) {
        let request = ApiRequest::post("/v1/internal/acl/authorize").json(&chunk)?;
        let decisions: Vec<PermissionCheck> = context.client.json(&request).await?;
        if let Some(missing) = decisions.iter().find(|decision| !decision.allow) {
            let name = text::escape_name(missing.segment.as_bytes());
            bail!("the token lacks the permission {}:{} {name}", missing.resource, missing.access);
        }
    }
    Ok(())
}

/// Applies all steps, and counts them. Returns `false` if something was changed since it was read. The steps before it are applied then.
pub(crate) async fn apply_steps(steps: Vec<Step>, made: &mut usize, context: &Context) -> anyhow::Result<bool> {
    let mut puts = Vec::new();
    let mut deletions = Vec::new();
    for step in steps {
        let is_written = match step {
            Step::Acl { subject: (kind, _), before, wanted } => {
                permissions::write(kind, before, &wanted.body, context).await?
            }
            Step::Put { key, before, value } => {
                let index = Some(before.map_or(0, |before| before.modify_index));
                puts.push(Write { key, value: Some((value.bytes, value.flags)), index });
                continue;
            }
            Step::Delete { before, .. } => {
                deletions.push(Write { key: before.name().to_vec(), value: None, index: Some(before.modify_index) });
                continue;
            }
        };
        if !is_written {
            return Ok(false);
        }
        *made += 1;
    }
    // A server that cannot check sizes in advance refuses the largest value before any key is written.
    puts.sort_by_key(|write| std::cmp::Reverse(write.size_bytes()));
    for batch in batches(puts.into_iter().chain(deletions).map(Ok), BATCH_WRITES_MAX) {
        let batch = batch?;
        let count = batch.len();
        if send(batch, true, context).await? < count {
            return Ok(false);
        }
        *made += count;
    }
    Ok(true)
}

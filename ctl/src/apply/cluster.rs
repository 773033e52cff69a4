//! Reads the keys of the cluster, and applies the steps of a plan.

use super::{
    directory::{ConfigDirectory, UnappliableFile},
    permissions,
    plan::{ApplyStep, ClusterKvEntries},
};
use crate::{
    client::{ApiRequest, ClientError, path::Path},
    context::Context,
    keys::writes::{BATCH_WRITES_MAX, KeyWrite, send, split_into_batches},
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
const AUTHOR_LOOKUPS_MAX: usize = 100;

/// Reads the keys that the directory covers. Fails if the client may not read one that has a file. Other keys that it may not read, such as
/// secrets, are in no plan, so they are never changed.
pub(crate) async fn read_entries(directory: &ConfigDirectory, context: &Context) -> anyhow::Result<ClusterKvEntries> {
    let mut entries = ClusterKvEntries::new();
    let prefixes = directory.scope.prefixes().iter().map(|prefix| Path::kv(prefix).with_flag("recurse", true));
    for path in prefixes.chain(directory.unscoped_keys().map(Path::kv)) {
        let listed: Vec<KvEntry> = context.client.list(path).await?;
        entries.extend(listed.into_iter().map(|entry| (entry.name().to_vec(), entry)));
    }
    if context.client.was_acl_filtered() {
        // A key that was not listed is either missing in the cluster or hidden from this client.
        let unlisted_keys = directory.keys.keys().filter(|key| !entries.contains_key(*key));
        let read_permissions: Vec<_> = unlisted_keys.map(|key| permission_query("key", "read", key)).collect();
        require_permissions(&read_permissions, context).await?;
    }
    Ok(entries)
}

/// Returns the files that count as differences, but are not written: those that the directory lists as such, and the stray files whose key
/// has another value in the cluster. `entries`: the result of [`read_entries`].
pub(crate) async fn unappliable_files(
    directory: &ConfigDirectory,
    entries: &ClusterKvEntries,
    context: &Context,
) -> anyhow::Result<Vec<UnappliableFile>> {
    let mut entries_outside_scope = ClusterKvEntries::new();
    // A directory of 0.3.0 has no manifest, and its stray files may be the only ones of their prefix. `entries` lacks their keys, so they
    // are read here.
    let is_outside_scope = |key: &&Vec<u8>| !directory.has_manifest && directory.scope.owning_prefix(key).is_none();
    for key in directory.ignored_paths_by_key.keys().filter(is_outside_scope) {
        let listed: Result<Vec<KvEntry>, ClientError> =
            context.client.list(Path::kv(key).with_flag("recurse", true)).await;
        match listed {
            Ok(listed) => entries_outside_scope.extend(listed.into_iter().map(|entry| (entry.name().to_vec(), entry))),
            Err(error) if error.status() == Some(403) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let all_entries = entries.iter().chain(&entries_outside_scope);
    let strays = all_entries.filter_map(|(key, entry)| directory.differing_ignored_file(key, &entry.value));
    Ok(directory.unappliable_files.iter().cloned().chain(strays).collect())
}

/// Returns who made the first of these differences: the change that wrote or deleted each key, as far as the history has it.
pub(crate) async fn last_changes(
    steps: &[ApplyStep],
    context: &Context,
) -> anyhow::Result<HashMap<Vec<u8>, KeyChange>> {
    let keys = steps.iter().filter_map(|step| Some((step.key()?, step.index() > 0)));
    let newest = keys.take(AUTHOR_LOOKUPS_MAX).map(|(key, exists)| last_change(key, exists, context));
    Ok(try_join_all(newest).await?.into_iter().flatten().collect())
}

/// Returns the key with its newest change, if that has a time and explains whether the key `exists`.
async fn last_change(key: &[u8], exists: bool, context: &Context) -> Result<Option<(Vec<u8>, KeyChange)>, ClientError> {
    let history: History = context.client.get(Path::history(key)).await?;
    let Some(newest) = history.changes.into_iter().next() else { return Ok(None) };
    let exists_after_change = newest.kind != ChangeKind::Deleted;
    if newest.time.is_some() && exists_after_change == exists { Ok(Some((key.to_vec(), newest))) } else { Ok(None) }
}

/// Fails if the client lacks a permission for one of these steps, before the first of them is applied.
pub(crate) async fn check_permissions(steps: &[ApplyStep], context: &Context) -> anyhow::Result<()> {
    // Otherwise, the server refuses nothing for lack of a permission.
    if context.client.get::<ModeResponse>("/v1/acl/mode").await?.mode != Mode::On {
        return Ok(());
    }
    let needed: Vec<PermissionCheck> = steps.iter().flat_map(permissions_for).collect();
    require_permissions(&needed, context).await
}

fn permissions_for(step: &ApplyStep) -> Vec<PermissionCheck> {
    match step {
        ApplyStep::Put { key, .. } => vec![permission_query("key", "write", key)],
        ApplyStep::Delete { stored, .. } => vec![permission_query("key", "write", stored.name())],
        ApplyStep::WriteAcl { .. } => vec![permission_query("acl", "write", b"")],
        ApplyStep::Register { wanted, .. } => vec![
            permission_query("node", "write", wanted.host.as_bytes()),
            permission_query("service", "write", wanted.name.as_bytes()),
        ],
    }
}

fn permission_query(resource: &str, access: &str, name: &[u8]) -> PermissionCheck {
    let segment = String::from_utf8_lossy(name).into_owned();
    PermissionCheck { resource: resource.to_owned(), access: access.to_owned(), segment, allow: false }
}

/// Fails if the client lacks one of these permissions.
async fn require_permissions(permissions: &[PermissionCheck], context: &Context) -> anyhow::Result<()> {
    for chunk in permissions.chunks(PERMISSIONS_PER_REQUEST_MAX) {
        let request = ApiRequest::post("/v1/internal/acl/authorize").json(&chunk)?;
        let decisions: Vec<PermissionCheck> = context.client.send_for_json(&request).await?;
        if let Some(missing) = decisions.iter().find(|decision| !decision.allow) {
            let name = text::escape_single_line(missing.segment.as_bytes());
            bail!("the token lacks the permission {}:{} {name}", missing.resource, missing.access);
        }
    }
    Ok(())
}

/// Applies policies, roles and services one by one, and then the keys in batches. Adds each applied step to `applied_count`. Stops and
/// returns `false` if another client has changed an object since it was read; the earlier steps stay applied.
pub(crate) async fn apply_steps(
    steps: Vec<ApplyStep>,
    applied_count: &mut usize,
    context: &Context,
) -> anyhow::Result<bool> {
    let mut puts = Vec::new();
    let mut deletions = Vec::new();
    for step in steps {
        match step {
            ApplyStep::WriteAcl { subject: (kind, _), stored, wanted } => {
                if !permissions::write_if_unchanged(kind, stored, &wanted.request_body, context).await? {
                    return Ok(false);
                }
                *applied_count += 1;
            }
            ApplyStep::Register { wanted, .. } => {
                wanted.register(context).await?;
                *applied_count += 1;
            }
            ApplyStep::Put { key, stored, value } => {
                let index = Some(stored.map_or(0, |stored| stored.modify_index));
                puts.push(KeyWrite { key, value_and_flags: Some((value.bytes, value.flags)), index });
            }
            ApplyStep::Delete { stored, .. } => {
                let index = Some(stored.modify_index);
                deletions.push(KeyWrite { key: stored.name().to_vec(), value_and_flags: None, index });
            }
        }
    }
    // A server that cannot check sizes in advance refuses the largest value before any key is written.
    puts.sort_by_key(|write| std::cmp::Reverse(write.size_bytes()));
    for batch in split_into_batches(puts.into_iter().chain(deletions).map(Ok), BATCH_WRITES_MAX) {
        let batch = batch?;
        let count = batch.len();
        let is_atomic = true;
        if send(batch, is_atomic, context).await? < count {
            return Ok(false);
        }
        *applied_count += count;
    }
    Ok(true)
}

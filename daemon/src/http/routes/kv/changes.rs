//! Changes of keys as JSON, one by one or in groups: what one client changed within a minute in one top-level prefix, or deleted at once. An
//! import would otherwise fill a list, and a deleted prefix could only be put back key by key.

use crate::acl::AclGuard;
use konsul_api::history::{
    AuthorKind, ChangeAuthor, ChangeCursor, ChangeGroup, ChangeKind as Kind, KeyChange, OldValue,
};
use konsul_api::kv::NOTIFICATIONS_KEY;
use konsul_api::number::to_u64;
use konsul_state::{Author, ChangeKind, ChangeMark, StateError, View, WriteInfo};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use uuid::Uuid;

/// The time between the first and the last change of a group.
const GROUP_WINDOW_MS: u64 = 60_000;
/// The number of keys that a group names.
const LISTED_KEYS_MAX: usize = 6;
/// Number of groups of changes in the overview.
const OVERVIEW_GROUPS_MAX: usize = 5;
/// Number of changes among which those are searched that the client may read. An import may have made as many.
const SCANNED_CHANGES_MAX: usize = 10_000;

/// The newest groups of changes.
pub(crate) struct NewestChangeGroups<'v> {
    items: Vec<GroupedChanges<'v>>,
    count_max: usize,
}

struct GroupedChanges<'v> {
    newest: konsul_state::KeyChange<'v>,
    oldest: konsul_state::KeyChange<'v>,
    keys: BTreeSet<&'v [u8]>,
    created: BTreeSet<&'v [u8]>,
}

impl<'v> NewestChangeGroups<'v> {
    pub(crate) fn new(count_max: usize) -> NewestChangeGroups<'v> {
        NewestChangeGroups { items: Vec::new(), count_max }
    }

    /// Adds a change to the last group, or begins a new group with it. The caller adds changes from the newest to the oldest. Returns
    /// `Break` if the change needs a new group and there are already `count_max`.
    pub(crate) fn add(&mut self, change: konsul_state::KeyChange<'v>) -> ControlFlow<()> {
        if let Some(group) = self.items.last_mut()
            && group.should_include(&change)
        {
            group.include(change);
            return ControlFlow::Continue(());
        }
        if self.items.len() == self.count_max {
            return ControlFlow::Break(());
        }
        let mut group =
            GroupedChanges { newest: change, oldest: change, keys: BTreeSet::new(), created: BTreeSet::new() };
        group.include(change);
        self.items.push(group);
        ControlFlow::Continue(())
    }

    /// Returns the newest change of each group, without old values.
    pub(crate) fn to_api(&self, view: &View) -> Result<Vec<KeyChange>, StateError> {
        let mut changes = Vec::with_capacity(self.items.len());
        for group in &self.items {
            let newest = to_api(view, &group.newest, 0)?;
            let kind = if group.is_mixed() { Kind::Changed } else { newest.kind };
            changes.push(KeyChange { kind, old: None, group: Some(group.summary()), ..newest });
        }
        Ok(changes)
    }
}

impl<'v> GroupedChanges<'v> {
    fn include(&mut self, change: konsul_state::KeyChange<'v>) {
        self.keys.insert(change.key);
        if change.kind == ChangeKind::Created {
            self.created.insert(change.key);
        }
        self.oldest = change;
    }

    /// Returns whether some keys were created, and others overwritten.
    fn is_mixed(&self) -> bool {
        !self.created.is_empty() && self.created.len() < self.keys.len()
    }

    /// Returns whether an older change belongs to this group. It needs the same known author, and deletions are never mixed with other
    /// changes. Deletions by one command belong together. Any other change has to be close in time, and under the same top-level prefix.
    fn should_include(&self, change: &konsul_state::KeyChange<'_>) -> bool {
        let newest = &self.newest.write_info;
        let older = &change.write_info;
        if newest.author != older.author || newest.author == Author::Unknown {
            return false;
        }
        let is_deletion = change.kind == ChangeKind::Deleted;
        let is_group_of_deletions = self.newest.kind == ChangeKind::Deleted;
        if is_deletion != is_group_of_deletions {
            return false;
        }
        if is_deletion && newest.index == older.index {
            return true;
        }
        let Some(newest_ms) = newest.time_ms else { return false };
        let Some(older_ms) = older.time_ms else { return false };
        newest_ms.abs_diff(older_ms) < GROUP_WINDOW_MS
            && top_level_prefix(self.newest.key) == top_level_prefix(change.key)
    }

    fn summary(&self) -> ChangeGroup {
        let text = |key: &[u8]| String::from_utf8_lossy(key).into_owned();
        let key = self.oldest.key;
        ChangeGroup {
            keys: u64::try_from(self.keys.len()).expect("usize is at most 64 bits"),
            created: self.is_mixed().then(|| to_u64(self.created.len())),
            names: self.keys.iter().take(LISTED_KEYS_MAX).map(|key| text(key)).collect(),
            folder: text(self.common_prefix()),
            oldest: ChangeCursor {
                index: self.oldest.write_info.index.get(),
                key: text(key),
                key_base64: if std::str::from_utf8(key).is_ok() { Vec::new() } else { key.to_vec() },
            },
        }
    }

    /// Returns the longest prefix that contains all keys.
    fn common_prefix(&self) -> &[u8] {
        // The keys are in order, so what the first and the last one share is the beginning of all.
        let Some(first) = self.keys.first() else { return b"" };
        let Some(last) = self.keys.last() else { return b"" };
        let shared = first.iter().zip(*last).take_while(|(first, last)| first == last).count();
        let end = first[..shared].iter().rposition(|byte| *byte == b'/');
        &first[..end.map_or(0, |slash| slash + 1)]
    }
}

/// Returns the key up to its first slash; empty: the key is in no prefix.
fn top_level_prefix(key: &[u8]) -> &[u8] {
    key.iter().position(|byte| *byte == b'/').map_or(b"", |slash| &key[..=slash])
}

/// Returns the newest changes of all keys that the client may read, without old values. Konsul's own record of notifications would fill the
/// list while something fails, and so would the heartbeats of applications all the time, so both are left out.
pub(crate) fn newest_visible_changes(
    view: &View,
    guard: &AclGuard,
    omits_locks: bool,
) -> Result<Vec<KeyChange>, StateError> {
    let mut groups = NewestChangeGroups::new(OVERVIEW_GROUPS_MAX);
    for change in view.kv_changes(None)?.take(SCANNED_CHANGES_MAX) {
        let change = change?;
        let is_omitted =
            change.mark == ChangeMark::ContinuesSeries || (omits_locks && was_ever_locked(view, change.key)?);
        let is_listed = !is_omitted && change.key != NOTIFICATIONS_KEY.as_bytes() && guard.may_see_key(change.key);
        if is_listed && groups.add(change).is_break() {
            break;
        }
    }
    groups.to_api(view)
}

fn was_ever_locked(view: &View, key: &[u8]) -> Result<bool, StateError> {
    let (entry, _) = view.kv_get(key)?;
    Ok(entry.is_some_and(|entry| entry.lock_index > 0))
}

/// Converts a change to JSON. Only values below `value_bytes_max` are included.
pub(crate) fn to_api(
    view: &View,
    change: &konsul_state::KeyChange<'_>,
    value_bytes_max: usize,
) -> Result<KeyChange, StateError> {
    let old = match change.old {
        Some(old) => Some(OldValue {
            index: old.write_info.index.get(),
            time: old.write_info.time_ms,
            writer: describe_writer(view, &old.write_info)?,
            flags: old.flags,
            size: u64::try_from(old.value.len()).expect("usize is at most 64 bits"),
            value: (value_bytes_max > 0 && old.value.len() <= value_bytes_max).then(|| old.value.to_vec()),
        }),
        None => None,
    };
    Ok(KeyChange {
        key: String::from_utf8_lossy(change.key).into_owned(),
        key_base64: if std::str::from_utf8(change.key).is_ok() { Vec::new() } else { change.key.to_vec() },
        index: change.write_info.index.get(),
        time: change.write_info.time_ms,
        writer: describe_writer(view, &change.write_info)?,
        kind: match change.kind {
            ChangeKind::Created => Kind::Created,
            ChangeKind::Changed => Kind::Changed,
            ChangeKind::Deleted => Kind::Deleted,
        },
        merged: change.is_merged,
        undo: change.mark == ChangeMark::Undo,
        old,
        group: None,
    })
}

/// Describes the client that wrote something.
pub(crate) fn describe_writer(view: &View, written: &WriteInfo<'_>) -> Result<ChangeAuthor, StateError> {
    Ok(match written.author {
        Author::Unknown => ChangeAuthor { kind: AuthorKind::Unknown, id: String::new(), name: String::new() },
        Author::Restore => ChangeAuthor { kind: AuthorKind::Restore, id: String::new(), name: String::new() },
        Author::Token(accessor) => {
            let name = view.acl_token_description(&accessor)?.unwrap_or_default().to_owned();
            ChangeAuthor { kind: AuthorKind::Token, id: Uuid::from_bytes(accessor).to_string(), name }
        }
        Author::UnixUser(id) => {
            let name = if id == 0 { "root" } else { "" };
            ChangeAuthor { kind: AuthorKind::User, id: id.to_string(), name: name.to_owned() }
        }
        Author::Person { name, accessor: None, .. } => {
            ChangeAuthor { kind: AuthorKind::User, id: "0".to_owned(), name: name.to_owned() }
        }
        Author::Person { name, accessor: Some(accessor), .. } => {
            let token = describe_writer(view, &WriteInfo { author: Author::Token(accessor), ..*written })?;
            let label = if token.name.is_empty() { format!("token {}", token.id) } else { token.name.clone() };
            ChangeAuthor { name: format!("{name} ({label})"), ..token }
        }
        Author::AnonymousViaNode(name) => {
            ChangeAuthor { kind: AuthorKind::Node, id: name.to_owned(), name: name.to_owned() }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_state::Index;

    const DEPLOY_AUTHOR: Author<'_> = Author::UnixUser(7);
    const OTHER_AUTHOR: Author<'_> = Author::UnixUser(8);

    fn change<'k>(key: &'k str, kind: ChangeKind, index: u64, author: Author<'k>) -> konsul_state::KeyChange<'k> {
        let write_info = WriteInfo { index: Index::new(index), time_ms: Some(index * 1_000), author };
        konsul_state::KeyChange {
            key: key.as_bytes(),
            kind,
            mark: ChangeMark::None,
            is_merged: false,
            write_info,
            old: None,
        }
    }

    #[test]
    fn changes_are_grouped_by_client_prefix_and_minute_or_by_deletion() {
        use ChangeKind::{Changed, Created, Deleted};
        let newest_first = [
            change("web/b", Deleted, 200, OTHER_AUTHOR),
            change("app/shop/a", Deleted, 200, OTHER_AUTHOR),
            change("deploy/x/2", Created, 190, DEPLOY_AUTHOR),
            change("deploy/x/1", Changed, 140, DEPLOY_AUTHOR),
            change("deploy/x/0", Changed, 130, DEPLOY_AUTHOR),
            change("app/pool", Changed, 129, DEPLOY_AUTHOR),
            change("app/pool", Changed, 128, OTHER_AUTHOR),
            change("top", Changed, 1, OTHER_AUTHOR),
        ];
        let mut groups = NewestChangeGroups::new(5);
        let taken = newest_first.iter().take_while(|change| groups.add(**change).is_continue()).count();
        assert_eq!(taken, 7);
        let about: Vec<ChangeGroup> = groups.items.iter().map(GroupedChanges::summary).collect();
        let shown: Vec<(u64, &str, u64)> =
            about.iter().map(|group| (group.keys, group.folder.as_str(), group.oldest.index)).collect();
        assert_eq!(
            shown,
            [(2, "", 200), (2, "deploy/x/", 140), (1, "deploy/x/", 130), (1, "app/", 129), (1, "app/", 128)]
        );
        assert_eq!(about[1].names, ["deploy/x/1", "deploy/x/2"]);
    }
}

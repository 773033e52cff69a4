//! Plans the changes that make the cluster match the directory. A pure function.

use super::directory::{AclKindAndName, ConfigDirectory, KvValue, is_lock_key};
use crate::external_service::ExternalService;
use konsul_api::kv::{KvEntry, NOTIFICATIONS_KEY, RESTART_TURN_PREFIX};
use std::collections::{BTreeMap, HashMap};

/// The keys of the cluster that a directory is about.
pub(crate) type ClusterKvEntries = BTreeMap<Vec<u8>, KvEntry>;

/// A policy or a role of the cluster.
#[derive(Debug, Clone)]
pub(crate) struct StoredAclObject {
    pub(crate) id: String,
    pub(crate) modify_index: u64,
    /// As in [`DesiredAclObject`].
    pub(crate) text: String,
}

/// A policy or a role, as it is to be written.
#[derive(Debug, Clone)]
pub(crate) struct DesiredAclObject {
    /// The rules, or the role in JSON.
    pub(crate) text: String,
    /// The object for the server. Everything in it is either in `text`, or unchanged.
    pub(crate) request_body: serde_json::Value,
}

/// One change of the cluster.
#[derive(Debug, Clone)]
pub(crate) enum ApplyStep {
    WriteAcl {
        subject: AclKindAndName,
        stored: Option<StoredAclObject>,
        wanted: DesiredAclObject,
    },
    Register {
        /// The host and the id.
        label: String,
        /// The description of the service that is replaced.
        stored: Option<String>,
        wanted: Box<ExternalService>,
    },
    Put {
        key: Vec<u8>,
        stored: Option<KvEntry>,
        value: KvValue,
    },
    Delete {
        stored: KvEntry,
        /// Whether the plan deletes more than half of the keys below the prefix of this key.
        is_mass_deletion: bool,
    },
}

/// Identifies a step, and what it replaces.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct StepId {
    kind: &'static str,
    name: Vec<u8>,
    index: u64,
}

impl ApplyStep {
    /// The kind and the name of what it changes.
    pub(crate) fn kind_and_name(&self) -> (&'static str, &[u8]) {
        match self {
            Self::WriteAcl { subject: (kind, name), .. } => (kind, name.as_bytes()),
            Self::Register { label, .. } => ("service", label.as_bytes()),
            Self::Put { key, .. } => ("key", key),
            Self::Delete { stored, .. } => ("key", stored.name()),
        }
    }

    /// The lock or semaphore that has the name of a file. Such a key belongs to its clients, and is never changed.
    pub(crate) fn conflicting_lock(&self) -> Option<&KvEntry> {
        match self {
            Self::Put { stored, .. } => stored.as_ref().filter(|stored| is_lock(stored)),
            Self::Delete { .. } | Self::WriteAcl { .. } | Self::Register { .. } => None,
        }
    }

    /// The key that it changes, if it changes one.
    pub(crate) fn key(&self) -> Option<&[u8]> {
        let (kind, name) = self.kind_and_name();
        (kind == "key").then_some(name)
    }

    /// The index of the last change before this one; 0: what it changes does not exist.
    pub(crate) fn index(&self) -> u64 {
        match self {
            Self::WriteAcl { stored, .. } => stored.as_ref().map_or(0, |stored| stored.modify_index),
            Self::Put { stored, .. } => stored.as_ref().map_or(0, |stored| stored.modify_index),
            Self::Delete { stored, .. } => stored.modify_index,
            // The catalog is not written with an index.
            Self::Register { stored, .. } => stored.is_some().into(),
        }
    }

    pub(crate) fn id(&self) -> StepId {
        let (kind, name) = self.kind_and_name();
        StepId { kind, name: name.to_vec(), index: self.index() }
    }
}

pub(crate) fn is_lock(entry: &KvEntry) -> bool {
    entry.session.is_some() || is_lock_key(entry.name(), entry.flags)
}

/// Whether applications coordinate through this key, so that it is not configuration. This includes a lock that is between two holders.
pub(crate) fn is_coordination_key(entry: &KvEntry) -> bool {
    is_lock(entry)
        || entry.lock_index > 0
        || entry.key == NOTIFICATIONS_KEY
        || entry.key.starts_with(RESTART_TURN_PREFIX)
}

/// Returns the steps for keys: first the writes, then the deletions.
pub(crate) fn plan(directory: &ConfigDirectory, entries: &ClusterKvEntries) -> Vec<ApplyStep> {
    let mut steps = Vec::new();
    for (key, value) in &directory.keys {
        let stored = entries.get(key);
        // A key also matches its file if it has the unconverted text, as `--literal` writes it.
        let matches_file =
            |bytes: &Vec<u8>| *bytes == value.bytes || directory.literal_values_by_key.get(key) == Some(bytes);
        let is_current = stored.is_some_and(|stored| matches_file(&stored.value) && stored.flags == value.flags);
        if !is_current {
            steps.push(ApplyStep::Put { key: key.clone(), stored: stored.cloned(), value: value.clone() });
        }
    }
    steps.extend(plan_deletions(directory, entries));
    steps
}

/// Returns a deletion for each key below a managed prefix that the directory lacks, except for coordination keys and skipped keys. If
/// a prefix loses more keys than it keeps, its deletions are marked as a mass deletion.
fn plan_deletions(directory: &ConfigDirectory, entries: &ClusterKvEntries) -> Vec<ApplyStep> {
    let mut deleted = Vec::new();
    let mut deleted_minus_kept: HashMap<&str, i64> = HashMap::new();
    for (key, entry) in entries {
        let Some(prefix) = directory.scope.owning_prefix(key) else { continue };
        if directory.keys.contains_key(key) {
            *deleted_minus_kept.entry(prefix).or_default() -= 1;
        } else if !is_coordination_key(entry) && !directory.skips(key) {
            *deleted_minus_kept.entry(prefix).or_default() += 1;
            deleted.push((prefix, entry));
        }
    }
    let mut steps = Vec::new();
    for (prefix, entry) in deleted {
        steps.push(ApplyStep::Delete { stored: entry.clone(), is_mass_deletion: deleted_minus_kept[prefix] > 0 });
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::{super::scope::ManagedKeyScope, *};

    fn entry(key: &str, value: &str, modify_index: u64) -> KvEntry {
        KvEntry {
            lock_index: 0,
            key: key.to_owned(),
            flags: 0,
            value: value.into(),
            session: None,
            create_index: 1,
            modify_index,
            key_bytes: Vec::new(),
        }
    }

    fn planned_steps(prefixes: &[&str], keys: &[(&str, &str)], entries: Vec<KvEntry>) -> Vec<String> {
        let keys = keys.iter().map(|(key, value)| ((*key).into(), KvValue { bytes: (*value).into(), flags: 0 }));
        let scope = ManagedKeyScope::from_prefixes(prefixes.iter().map(|prefix| (*prefix).to_owned()).collect());
        let directory = ConfigDirectory { scope, keys: keys.collect(), ..ConfigDirectory::default() };
        let described = |step: &ApplyStep| {
            let does = match step {
                ApplyStep::Delete { is_mass_deletion: true, .. } => "delete with most",
                ApplyStep::Delete { .. } => "delete",
                _ if step.conflicting_lock().is_some() => "keep",
                _ => "write",
            };
            format!("{does} {} at {}", String::from_utf8_lossy(step.kind_and_name().1), step.index())
        };
        let entries = entries.into_iter().map(|entry| (entry.name().to_vec(), entry)).collect();
        plan(&directory, &entries).iter().map(described).collect()
    }

    #[test]
    fn the_plan_has_steps_only_for_differing_keys_and_deletions_come_last() {
        let entries =
            vec![entry("app/a", "1", 5), entry("app/b", "old", 6), entry("app/old", "x", 7), entry("other", "x", 8)];
        let steps = planned_steps(&["app/"], &[("app/a", "1"), ("app/b", "new"), ("app/c", "3")], entries);
        assert_eq!(steps, ["write app/b at 6", "write app/c at 0", "delete app/old at 7"]);
    }

    #[test]
    fn the_plan_flags_each_prefix_in_which_most_keys_would_be_deleted() {
        let entries = vec![entry("a/1", "", 5), entry("a/2", "", 6), entry("b/1", "", 7)];
        let steps = planned_steps(&["a/", "b/"], &[("a/1", ""), ("b/new", "")], entries);
        assert_eq!(steps, ["write b/new at 0", "delete a/2 at 6", "delete with most b/1 at 7"]);
    }

    #[test]
    fn locks_and_semaphores_are_neither_deleted_nor_overwritten() {
        let held = |key| KvEntry { session: Some("s".to_owned()), ..entry(key, "", 5) };
        let entries = vec![
            held("app/held"),
            held("app/file"),
            KvEntry { lock_index: 3, ..entry("app/released", "", 5) },
            KvEntry { flags: 16_210_313_421_097_356_768, ..entry("app/convert/contender", "", 5) },
            entry("app/convert/.lock", "", 5),
            entry(NOTIFICATIONS_KEY, "", 5),
        ];
        assert_eq!(planned_steps(&[""], &[("app/file", "x")], entries), ["keep app/file at 5"]);
    }
}

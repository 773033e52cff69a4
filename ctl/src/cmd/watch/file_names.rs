//! Converts the keys below a prefix to the names of files.

use crate::apply::directory::is_lock_key;
use anyhow::{anyhow, bail, ensure};
use konsul_api::{kv::KvEntry, text::escape_single_line};
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

/// The longest name of a file on Linux.
const NAME_BYTES_MAX: usize = 255;

/// The content of files, by relative path. No path leaves the directory, and none is below another one.
pub(super) type Files = BTreeMap<PathBuf, Vec<u8>>;

/// The files for the keys of a prefix.
pub(super) struct PrefixFiles {
    pub(super) all: Files,
    /// Those of locks. A lock changes whenever its holder is restarted, so a command for it would cause the next restart.
    pub(super) lock_paths: BTreeSet<PathBuf>,
}

/// Returns one file for each key, or an error that names the first key that cannot become a file. A lock key causes no error: it is left
/// out if its name is invalid or collides with another file.
pub(super) fn files_of(prefix: &str, entries: Vec<KvEntry>) -> anyhow::Result<PrefixFiles> {
    let (locks, others): (Vec<_>, Vec<_>) =
        entries.into_iter().partition(|entry| is_lock_key(entry.name(), entry.flags));
    let mut all = checked_files(prefix, others)?;
    let mut lock_paths = BTreeSet::new();
    let lock_files = locks.into_iter().flat_map(|lock| checked_files(prefix, vec![lock]).unwrap_or_default());
    for (path, value) in lock_files {
        if !collides(&path, &all) {
            lock_paths.insert(path.clone());
            all.insert(path, value);
        }
    }
    Ok(PrefixFiles { all, lock_paths })
}

/// Returns whether this path is one of the files, is above one, or is below one.
fn collides(path: &Path, files: &Files) -> bool {
    let is_above = files.range(path.to_owned()..).next().is_some_and(|(next, _)| next.starts_with(path));
    is_above || path.ancestors().any(|ancestor| files.contains_key(ancestor))
}

fn checked_files(prefix: &str, entries: Vec<KvEntry>) -> anyhow::Result<Files> {
    let mut files = Files::new();
    for entry in entries {
        let Some(name) = entry.name().strip_prefix(prefix.as_bytes()) else {
            bail!("{} is not below {prefix}", entry.key)
        };
        // Consul's web page creates such keys for its folders.
        if entry.value.is_empty() && name.last().is_none_or(|last| *last == b'/') {
            continue;
        }
        let path = PathBuf::from(OsStr::from_bytes(name));
        for part in name.split(|byte| *byte == b'/') {
            check_name(part).map_err(|reason| unusable_key_error(prefix, &path, &reason.to_string()))?;
        }
        files.insert(path, entry.value);
    }
    for path in files.keys() {
        if let Some(file) = path.ancestors().skip(1).find(|ancestor| files.contains_key(*ancestor)) {
            return Err(unusable_key_error(prefix, file, "it is also the prefix of other keys"));
        }
    }
    Ok(files)
}

fn unusable_key_error(prefix: &str, path: &Path, reason: &str) -> anyhow::Error {
    let name = escape_single_line(path.as_os_str().as_bytes());
    anyhow!("the key {prefix}{name} cannot be a file, because {reason}; rename or delete it")
}

fn check_name(name: &[u8]) -> anyhow::Result<()> {
    ensure!(!matches!(name, b"" | b"." | b".."), "a part of its name is empty, `.` or `..`");
    ensure!(name.len() <= NAME_BYTES_MAX, "a part of its name is longer than {NAME_BYTES_MAX} bytes");
    ensure!(!name.contains(&0), "its name contains a null byte");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn names_of(keys: &[(&str, &str)]) -> Result<Vec<PathBuf>, String> {
        let entry = |(key, value): &(&str, &str)| KvEntry {
            value: value.as_bytes().to_vec(),
            ..serde_json::from_value(json!({ "Key": format!("app/{key}") })).unwrap()
        };
        let files = files_of("app/", keys.iter().map(entry).collect());
        files.map(|files| files.all.into_keys().collect()).map_err(|error| error.to_string())
    }

    #[test]
    fn keys_become_files_and_empty_folders_are_skipped() {
        let keys = [("", ""), ("db/", ""), ("db/password", "x"), (".hidden", ""), ("a..b", "x")];
        assert_eq!(names_of(&keys), Ok([".hidden", "a..b", "db/password"].map(PathBuf::from).to_vec()));
    }

    #[test]
    fn a_lock_is_a_file_unless_it_cannot_be_one() {
        let keys =
            [("a", "x"), ("a/.lock", ""), ("b/.lock", "n1"), ("c/.lock", ""), ("c/.lock/d", ""), ("../.lock", "")];
        assert_eq!(names_of(&keys), Ok(["a", "b/.lock", "c/.lock/d"].map(PathBuf::from).to_vec()));
    }

    #[test]
    fn a_key_that_cannot_be_a_file_in_the_directory_is_named() {
        let long = "x".repeat(NAME_BYTES_MAX + 1);
        for key in ["..", "../etc/passwd", "a/../../b", "/etc/passwd", "a//b", "./a", "a/", "", "a\0b", &long] {
            let error = names_of(&[("good", "x"), (key, "x")]).unwrap_err();
            assert!(
                error.starts_with(&format!("the key app/{} cannot be a file", escape_single_line(key.as_bytes()))),
                "{error}"
            );
        }
        let error = names_of(&[("db", "x"), ("db-2", "x"), ("db/a/b", "x")]).unwrap_err();
        assert!(error.starts_with("the key app/db cannot be a file, because it is also the prefix"), "{error}");
    }
}

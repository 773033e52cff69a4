//! Converts the keys below a prefix to the names of files.

use crate::apply::directory::is_lock_key;
use anyhow::{anyhow, bail, ensure};
use konsul_api::{kv::KvEntry, text::escape_single_line};
use std::{
    collections::BTreeMap,
    ffi::OsStr,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

/// The longest name of a file on Linux.
const NAME_BYTES_MAX: usize = 255;

/// The content of files, by relative path. No path leaves the directory, and none is below another one.
pub(super) type Files = BTreeMap<PathBuf, Vec<u8>>;

/// Returns one file for each key that is not a lock, or an error that names the first key that cannot be one.
pub(super) fn files_of(prefix: &str, entries: Vec<KvEntry>) -> anyhow::Result<Files> {
    let wrong = |path: &Path, why: &dyn std::fmt::Display| {
        anyhow!(
            "the key {prefix}{} cannot be a file, because {why}; rename or delete it",
            escape_single_line(path.as_os_str().as_bytes())
        )
    };
    let mut files = Files::new();
    // A lock changes whenever its holder is restarted, so as a file it would cause the next restart.
    for entry in entries.into_iter().filter(|entry| !is_lock_key(entry.name(), entry.flags)) {
        let Some(name) = entry.name().strip_prefix(prefix.as_bytes()) else {
            bail!("{} is not below {prefix}", entry.key)
        };
        // Consul's web page creates such keys for its folders.
        if entry.value.is_empty() && name.last().is_none_or(|last| *last == b'/') {
            continue;
        }
        let path = PathBuf::from(OsStr::from_bytes(name));
        name.split(|byte| *byte == b'/').try_for_each(check_name).map_err(|why| wrong(&path, &why))?;
        files.insert(path, entry.value);
    }
    for path in files.keys() {
        if let Some(file) = path.ancestors().skip(1).find(|ancestor| files.contains_key(*ancestor)) {
            return Err(wrong(file, &"it is also the prefix of other keys"));
        }
    }
    Ok(files)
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
        files.map(|files| files.into_keys().collect()).map_err(|error| error.to_string())
    }

    #[test]
    fn keys_become_files_and_empty_folders_are_skipped() {
        let keys = [("", ""), ("db/", ""), ("db/password", "x"), (".hidden", ""), ("a..b", "x")];
        assert_eq!(names_of(&keys), Ok([".hidden", "a..b", "db/password"].map(PathBuf::from).to_vec()));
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

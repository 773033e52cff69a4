//! `konsulctl apply --init`: writes keys of the cluster into a directory.

use super::{
    directory::{
        ConfigDirectory, EXTRA_KEYS_FILE, KvValue, is_ignored_name, read_ndjson_keys, value_from_file_content,
    },
    plan::is_coordination_key,
    scope::{EMPTY_MANIFEST, MANIFEST_FILE, ManagedKeyScope, extend_manifest, read_manifest},
    secrets::{is_prefix_of_secrets, secret_part},
};
use crate::{
    client::path::Path as ApiPath,
    context::Context,
    file,
    keys::{entries::ExportedEntry, prefix::check_prefix},
    output::count_with_noun,
};
use anyhow::{Context as _, bail, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use glob::Pattern;
use konsul_api::{kv::KvEntry, number::to_u64};
use rustix::process::geteuid;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    env, fs,
    io::{self, Write as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, lchown},
    path::{self, Path},
};

/// Most file systems have no longer names.
const FILE_NAME_BYTES_MAX: usize = 255;

type ValuesByKey = BTreeMap<Vec<u8>, KvValue>;

/// Writes the cluster's keys below `prefix` into `dir`, except for locks, secrets and ignored keys. Returns the number of written
/// keys.
pub(crate) async fn run(dir: &Path, prefix: &str, ignore: &[String], context: &Context) -> anyhow::Result<u64> {
    check_prefix(prefix)?;
    let name = prefix.trim_matches('/');
    let prefix = key_prefix_for_dir(name);
    if is_prefix_of_secrets(&prefix) {
        bail!(
            "the name {prefix} suggests secrets, which do not belong in Git, so nothing was written; to manage such a key anyway, write \
             {}/kv/{prefix}NAME yourself",
            dir.display()
        );
    }
    let manifest = manifest_with_prefix(dir, name, ignore)?;
    let scope = ManagedKeyScope::parse(&manifest, dir)?;
    let mut entries: Vec<KvEntry> = context.client.list(ApiPath::kv(&prefix).with_flag("recurse", true)).await?;
    // A token with more permissions would later prune the keys that this one cannot see.
    if context.client.was_acl_filtered() {
        bail!("the token may not read all keys below {prefix}");
    }
    if entries.is_empty() {
        bail!("no key begins with {prefix}; to begin with a file, write {}/kv/{prefix}NAME", dir.display());
    }
    check_ignore_patterns(ignore, &entries, dir)?;
    let listed_count = entries.len();
    entries.retain(|entry| !is_coordination_key(entry) && !scope.ignores(entry.name()));
    let secrets = patterns_for_secrets(&prefix, &entries);
    let manifest = extend_manifest(&manifest, &[], &secrets)?;
    let scope = ManagedKeyScope::parse(&manifest, dir)?;
    entries.retain(|entry| !scope.ignores(entry.name()));
    if entries.is_empty() {
        bail!("all keys below {prefix} are locks, secrets or ignored, so there is nothing to write");
    }
    if entries.len() < listed_count {
        let count = count_with_noun(to_u64(listed_count - entries.len()), "key");
        context.output.note(&format!("left out, because they are locks, secrets or ignored: {count}"));
    }
    let keys =
        entries.into_iter().map(|entry| (entry.name().to_vec(), KvValue { flags: entry.flags, bytes: entry.value }));
    let keys: ValuesByKey = keys.collect();
    let owner = sudo_user_who_owns(dir);
    write_keys_and_manifest(dir, name, &keys, &manifest)?;
    if let Some(owner) = owner {
        give_files_to(owner, dir).with_context(|| format!("change the owner of {}", dir.display()))?;
    }
    if let Some(first) = secrets.first() {
        let others = if secrets.len() > 1 { format!(" and {} more", secrets.len() - 1) } else { String::new() };
        context.output.note(&format!(
            "{first:?}{others} may be secret, so {MANIFEST_FILE} ignores that. To manage such a key, write its file, and remove it from \
             `ignore`"
        ));
    }
    Ok(to_u64(keys.len()))
}

/// Returns the patterns that ignore the keys whose names below `prefix` suggest a secret.
fn patterns_for_secrets(prefix: &str, entries: &[KvEntry]) -> Vec<String> {
    let pattern = |entry: &KvEntry| {
        let key = String::from_utf8_lossy(entry.name());
        Some(Pattern::escape(&format!("{prefix}{}", secret_part(key.strip_prefix(prefix)?)?)))
    };
    entries.iter().filter_map(pattern).collect::<BTreeSet<_>>().into_iter().collect()
}

#[derive(Clone, Copy)]
struct Owner {
    uid: u32,
    gid: u32,
}

/// Returns the user of sudo, if that user owns the directory or the place where it will be created. Git refuses the files of another user.
fn sudo_user_who_owns(dir: &Path) -> Option<Owner> {
    let id = |variable| env::var(variable).ok()?.parse().ok();
    let owner = Owner { uid: id("SUDO_UID")?, gid: id("SUDO_GID")? };
    let existing = path::absolute(dir).ok()?.ancestors().find_map(|dir| dir.metadata().ok())?;
    (geteuid().is_root() && existing.uid() == owner.uid).then_some(owner)
}

/// Changes the owner of what this command writes, without following links.
fn give_files_to(owner: Owner, dir: &Path) -> io::Result<()> {
    let mut paths = vec![dir.join("kv"), dir.join(MANIFEST_FILE)];
    while let Some(path) = paths.pop() {
        if path.symlink_metadata()?.is_dir() {
            for entry in fs::read_dir(&path)? {
                paths.push(entry?.path());
            }
        }
        give_to(owner, &path)?;
    }
    give_to(owner, dir)
}

fn give_to(owner: Owner, path: &Path) -> io::Result<()> {
    if path.symlink_metadata()?.uid() == 0 { lchown(path, Some(owner.uid), Some(owner.gid)) } else { Ok(()) }
}

/// Refuses a pattern that matches no key. With a typing error in it, the secret that it was meant for would be written into the directory.
fn check_ignore_patterns(ignore: &[String], entries: &[KvEntry], dir: &Path) -> anyhow::Result<()> {
    for pattern in ignore {
        // Build a scope that ignores only this pattern. Its one prefix is empty, and so contains every key.
        let manifest = extend_manifest(EMPTY_MANIFEST, &[String::new()], std::slice::from_ref(pattern))?;
        let scope = ManagedKeyScope::parse(&manifest, dir)?;
        ensure!(
            entries.iter().any(|entry| scope.ignores(entry.name())),
            "--ignore {pattern} matches no key, so nothing was written; for a key that does not exist yet, add the \
             pattern to {MANIFEST_FILE} afterwards"
        );
    }
    Ok(())
}

fn key_prefix_for_dir(name: &str) -> String {
    if name.is_empty() { String::new() } else { format!("{name}/") }
}

/// Returns the manifest of the directory with a further prefix. A directory without a manifest keeps the prefixes that its files imply.
fn manifest_with_prefix(dir: &Path, name: &str, ignore: &[String]) -> anyhow::Result<String> {
    let mut prefixes = vec![key_prefix_for_dir(name)];
    let before = read_manifest(dir)?;
    if before.is_none() && dir.exists() {
        prefixes.extend_from_slice(ConfigDirectory::read(dir)?.scope.prefixes());
    }
    extend_manifest(before.as_deref().unwrap_or(EMPTY_MANIFEST), &prefixes, ignore)
}

/// Writes the keys below `name` into a directory that has none of them yet. They appear there together, and before the manifest names their
/// prefix, so that an interrupted command leaves no directory that owns keys which it lacks.
fn write_keys_and_manifest(dir: &Path, name: &str, keys: &ValuesByKey, manifest: &str) -> anyhow::Result<()> {
    let root = dir.join("kv");
    let staging = dir.join(".apply-init");
    // `None`: `name` cannot be a directory, so all of its keys become lines in the file of extra keys.
    let key_dir =
        if name.is_empty() || file_path_for_key(name.as_bytes()).is_some() { Some(root.join(name)) } else { None };
    if let Some(key_dir) = &key_dir
        && key_dir.exists()
    {
        bail!("{} exists already; to replace it by the keys of the cluster, remove it first", key_dir.display());
    }
    remove_staging_dir(&staging)?;
    let staged_root = staging.join("kv");
    write_files(&staged_root, keys, &root.join(EXTRA_KEYS_FILE))?;
    write_file(&staging.join(MANIFEST_FILE), manifest.as_bytes())?;
    // With an empty name, the file of extra keys is inside `key_dir`, and moves with it.
    if !name.is_empty() {
        move_if_present(&staged_root.join(EXTRA_KEYS_FILE), &root.join(EXTRA_KEYS_FILE))?;
    }
    if let Some(key_dir) = key_dir {
        move_if_present(&staged_root.join(name), &key_dir)?;
    }
    move_if_present(&staging.join(MANIFEST_FILE), &dir.join(MANIFEST_FILE))?;
    remove_staging_dir(&staging)
}

fn remove_staging_dir(staging: &Path) -> anyhow::Result<()> {
    if !staging.exists() {
        return Ok(());
    }
    fs::remove_dir_all(staging).with_context(|| format!("write {}", staging.display()))
}

fn move_if_present(from: &Path, to: &Path) -> anyhow::Result<()> {
    if !from.exists() {
        return Ok(());
    }
    let moved = fs::create_dir_all(file::parent_dir(to)).and_then(|()| fs::rename(from, to));
    moved.with_context(|| format!("write {}", to.display()))
}

/// Writes each key below `root`: as a file if possible, or else as a line in the file of extra keys. That file begins with the lines of
/// `old_extra_file`.
fn write_files(root: &Path, keys: &ValuesByKey, old_extra_file: &Path) -> anyhow::Result<()> {
    let mut lines = Vec::new();
    let mut old_extra_keys = ValuesByKey::new();
    if old_extra_file.exists() {
        old_extra_keys.extend(read_ndjson_keys(old_extra_file)?);
        let text = file::read_any_encoding(old_extra_file);
        lines = text.with_context(|| format!("read {}", old_extra_file.display()))?.into_bytes();
    }
    if lines.last().is_some_and(|last| *last != b'\n') {
        lines.push(b'\n');
    }
    let mut spellings = HashMap::new();
    for (key, value) in keys {
        if let Some(old_value) = old_extra_keys.get(key) {
            let key = String::from_utf8_lossy(key);
            ensure!(
                old_value == value,
                "{} has another value of {key} already; remove that line first",
                old_extra_file.display()
            );
            continue;
        }
        let below = [key.as_slice(), b"/"].concat();
        // A file cannot have the name of a directory.
        let is_prefix = keys.range(below.clone()..).next().is_some_and(|(next, _)| next.starts_with(&below));
        if value.flags == 0
            && !is_prefix
            && let Some(name) = file_path_for_key(key)
            && let Some(content) = file_content_for_value(&value.bytes)
            && record_unless_case_clash(&mut spellings, name)
        {
            write_file(&root.join(name), &content)?;
        } else {
            serde_json::to_writer(&mut lines, &ExportedEntry::new(key, &STANDARD.encode(&value.bytes), value.flags))?;
            lines.push(b'\n');
        }
    }
    if lines.is_empty() { Ok(()) } else { write_file(&root.join(EXTRA_KEYS_FILE), &lines) }
}

/// Writes a file that only its owner can read, because other users of this host may not read the keys. It is not synced, because the
/// cluster still has them.
fn write_file(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    let create = |()| fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let written =
        fs::create_dir_all(file::parent_dir(path)).and_then(create).and_then(|mut file| file.write_all(content));
    written.with_context(|| format!("write {}", path.display()))
}

/// Records the spelling of a path and of its directories. Returns `false` if one of them differs only in case from an earlier one, because
/// macOS and Windows would treat both as the same.
fn record_unless_case_clash<'p>(spellings: &mut HashMap<String, &'p str>, path: &'p str) -> bool {
    for part in path.match_indices('/').map(|(at, _)| &path[..at]).chain([path]) {
        let first_spelling = *spellings.entry(part.to_lowercase()).or_insert(part);
        if first_spelling != part {
            return false;
        }
    }
    true
}

/// Returns the path of the file for a key, if it can have one.
fn file_path_for_key(key: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(key).ok()?;
    let is_reserved = text.split('/').next() == Some(EXTRA_KEYS_FILE);
    if !is_reserved && text.split('/').all(is_usable_file_name) { Some(text) } else { None }
}

fn is_usable_file_name(name: &str) -> bool {
    // Git refuses this name, which stands for `.git` on Windows.
    let is_git_alias = name.eq_ignore_ascii_case("git~1");
    !name.is_empty()
        && !is_ignored_name(name)
        && name != MANIFEST_FILE
        && !is_git_alias
        && name.len() <= FILE_NAME_BYTES_MAX
        && !name.chars().any(char::is_control)
}

/// Returns the content of a file that stands for this value, if there is one.
fn file_content_for_value(value: &[u8]) -> Option<Vec<u8>> {
    let end: &[u8] = if value.is_empty() { b"" } else { b"\n" };
    let contents = [[value, end].concat(), value.to_vec()];
    contents.into_iter().find(|content| value_from_file_content(content.clone()) == value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn init(dir: &Path, name: &str, keys: &ValuesByKey) -> anyhow::Result<()> {
        write_keys_and_manifest(dir, name, keys, &manifest_with_prefix(dir, name, &[])?)
    }

    fn value(bytes: &[u8], flags: u64) -> KvValue {
        KvValue { bytes: bytes.to_vec(), flags }
    }

    #[test]
    fn every_key_can_be_read_back_from_the_directory() {
        let keys: [(&[u8], &[u8], u64); 24] = [
            (b"app/blue", b"blue", 0),
            (b"app/empty", b"", 0),
            (b"app/end", b"blue\n", 0),
            (b"app/return", b"blue\r", 0),
            (b"app/lines", b"a\nb\n", 0),
            (b"app/binary", b"\xff\0\n", 0),
            (b"app/flags", b"x", 42),
            (b"app/a", b"beside a folder", 0),
            (b"app/a/b", b"x", 0),
            (b"app/a.b", b"sorted before a/b", 0),
            (b"app//b", b"x", 0),
            (b"app/", b"x", 0),
            (b"app/../up", b"x", 0),
            (b"app/.hidden", b"x", 0),
            (b"app/caf\xe9", b"x", 0),
            (b"app/line\nbreak", b"x", 0),
            (b"app/Color", b"the same file on some systems", 0),
            (b"app/COLOR/size", b"x", 0),
            (b"app/git~1", b"x", 0),
            (b"app/README.md", b"x", 0),
            (b"app/mark", b"\xef\xbb\xbfx", 0),
            (b"app/utf16", b"\xff\xfex\0", 0),
            (b"more.ndjson", b"x", 0),
            (b"more.ndjson/x", b"x", 0),
        ];
        let keys: BTreeMap<Vec<u8>, KvValue> =
            keys.map(|(key, bytes, flags)| (key.to_vec(), value(bytes, flags))).into();
        let dir = tempfile::tempdir().expect("directory");
        init(dir.path(), "", &keys).expect("written");
        let read = ConfigDirectory::read(dir.path()).expect("read");
        assert_eq!(read.keys, keys);
        assert_eq!(read.scope.prefixes(), [""]);
        assert!(["app/Color", "app/git~1"].iter().all(|name| !dir.path().join("kv").join(name).exists()));
        assert_eq!(fs::read(dir.path().join("kv/app/blue")).expect("a file"), b"blue\n");
    }

    #[test]
    fn init_writes_keys_below_their_prefix_and_refuses_to_write_them_again() {
        let dir = tempfile::tempdir().expect("directory");
        let keys = [(b"a/b/c".to_vec(), value(b"1", 0)), (b"a/b/".to_vec(), value(b"", 0))].into();
        init(dir.path(), "a/b", &keys).expect("written");
        assert_eq!(ConfigDirectory::read(dir.path()).expect("read").keys, keys);
        assert_eq!(fs::read_dir(dir.path()).expect("a folder").count(), 2, "only kv and the manifest");
        let error = init(dir.path(), "a/b", &keys).expect_err("again").to_string();
        assert!(error.contains("exists already"), "{error}");
    }

    #[test]
    fn init_adds_further_prefixes_without_touching_other_directories_or_existing_values() {
        let dir = tempfile::tempdir().expect("directory");
        fs::create_dir(dir.path().join("up")).expect("a folder of the user");
        let mut all = BTreeMap::new();
        for (name, key) in [("a", "a/.x"), ("b", "b/.x"), ("c", "c/x"), ("../up", "../up/x"), (".d", ".d/x")] {
            let keys = [(key.as_bytes().to_vec(), value(b"1", 0))].into();
            init(dir.path(), name, &keys).expect("written");
            all.extend(keys);
        }
        assert_eq!(ConfigDirectory::read(dir.path()).expect("read").keys, all);
        assert!(dir.path().join("up").is_dir());
        let changed = [(b".d/x".to_vec(), value(b"2", 0))].into();
        let error = init(dir.path(), ".d", &changed).expect_err("another value").to_string();
        assert!(error.contains("has another value of .d/x already"), "{error}");
    }

    #[test]
    fn the_first_manifest_keeps_the_prefixes_of_existing_files() {
        let dir = tempfile::tempdir().expect("directory");
        write_file(&dir.path().join("kv/old/web/color"), b"red").expect("a file");
        init(dir.path(), "new", &[(b"new/db/host".to_vec(), value(b"1", 0))].into()).expect("written");
        assert_eq!(ConfigDirectory::read(dir.path()).expect("read").scope.prefixes(), ["new/", "old/web/"]);
    }
}

//! The directory of `konsulctl diff` and `apply`: its files stand for keys, policies and roles.
//!
//! `kv/app/color` is the key `app/color`. Keys that cannot be the name of a file, or have flags, are lines in `kv/more.ndjson`.

use super::scope::{MANIFEST_FILE, ManagedKeyScope, parse_external_services, read_manifest};
use crate::{
    exit::usage_error, external_service::ExternalService, file, keys::entries::ExportedEntry, output::count_with_noun,
};
use anyhow::{Context as _, anyhow, bail, ensure};
use konsul_api::{number::to_u64, text};
use std::{
    collections::{BTreeMap, HashSet},
    fs,
    io::{self, Read as _},
    path::{Path, PathBuf},
};

/// The file below `kv` with the keys that cannot be files.
pub(crate) const EXTRA_KEYS_FILE: &str = "more.ndjson";
/// The highest possible value of `http.value_bytes_max`. A larger file is refused before it is read.
const FILE_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of prefixes that are named as compared.
const LISTED_PREFIXES_MAX: usize = 5;
/// Names and endings of files that editors, Git and operating systems leave behind, or that describe a repository. In lower case.
const IGNORED_FILE_NAMES: [&str; 7] =
    ["readme", "readme.md", "readme.rst", "readme.txt", "codeowners", "thumbs.db", "desktop.ini"];
const IGNORED_FILE_SUFFIXES: [&str; 7] = ["~", ".bak", ".orig", ".rej", ".swo", ".swp", ":zone.identifier"];

/// The value of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KvValue {
    pub(crate) bytes: Vec<u8>,
    pub(crate) flags: u64,
}

/// The kind of an ACL object, `policy` or `role`, and its name. Policies come first.
pub(crate) type AclKindAndName = (&'static str, String);

/// The file of a policy or a role.
#[derive(Debug, Clone)]
pub(crate) struct AclFile {
    pub(crate) path: PathBuf,
    pub(crate) text: String,
}

/// A file that is meant for the cluster, but cannot be compared with it. It counts as a difference.
#[derive(Debug, Clone)]
pub(crate) struct UnappliableFile {
    pub(crate) path: PathBuf,
    pub(crate) reason: &'static str,
}

/// The content of a directory.
#[derive(Debug, Default)]
pub(crate) struct ConfigDirectory {
    /// The prefixes in its manifest. Without one, the topmost directories that contain a key.
    pub(crate) scope: ManagedKeyScope,
    pub(crate) keys: BTreeMap<Vec<u8>, KvValue>,
    pub(crate) acl_files: BTreeMap<AclKindAndName, AclFile>,
    pub(crate) external_services: Vec<ExternalService>,
    /// Files that stand for nothing.
    pub(crate) ignored_files: Vec<PathBuf>,
    pub(crate) unappliable_files: Vec<UnappliableFile>,
    /// The keys and prefixes for which stray files and links could stand.
    pub(crate) skipped_keys: HashSet<Vec<u8>>,
    /// The stray files and directories that are keys with `--literal`, as they were in 0.3.0, by key.
    pub(crate) ignored_paths_by_key: BTreeMap<Vec<u8>, PathBuf>,
    /// The values with `--literal`, for the files whose text was converted. A key with such a value does not differ.
    pub(crate) literal_values_by_key: BTreeMap<Vec<u8>, Vec<u8>>,
    pub(crate) is_literal_mode: bool,
    pub(crate) has_manifest: bool,
}

/// A regular file or a directory.
struct DirItem {
    path: PathBuf,
    name: String,
    is_dir: bool,
}

impl ConfigDirectory {
    pub(crate) fn read(dir: &Path) -> anyhow::Result<Self> {
        Self::read_with_mode(dir, false)
    }

    /// Reads the manifest, the keys in `kv`, and the policies and roles in `acl`. `is_literal_mode` is the option `--literal`.
    pub(crate) fn read_with_mode(dir: &Path, is_literal_mode: bool) -> anyhow::Result<Self> {
        if !dir.is_dir() {
            return Err(usage_error(format!("the directory {} does not exist", dir.display())));
        }
        let manifest = read_manifest(dir)?;
        let mut directory = Self { is_literal_mode, has_manifest: manifest.is_some(), ..Self::default() };
        check_top_level_names(dir, manifest.is_some())?;
        if let Some(text) = &manifest {
            directory.scope = ManagedKeyScope::parse(text, dir)?;
            directory.external_services = parse_external_services(text, dir)?;
        }
        let prefixes_with_files = directory.read_keys(&dir.join("kv"), "")?;
        if manifest.is_none() {
            directory.scope = ManagedKeyScope::from_prefixes(prefixes_with_files);
        }
        for DirItem { path, name, is_dir } in directory.list_relevant_items(&dir.join("acl"), None)? {
            match name.as_str() {
                "policies" if is_dir => directory.read_acl_files(&path, "policy", &[".hcl", ".json"])?,
                "roles" if is_dir => directory.read_acl_files(&path, "role", &[".json"])?,
                _ => bail!("{}: only the directories policies and roles belong here", path.display()),
            }
        }
        Ok(directory)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty()
            && self.acl_files.is_empty()
            && self.external_services.is_empty()
            && self.scope.prefixes().is_empty()
    }

    /// Returns the keys that are below none of the prefixes. Each stands only for itself.
    pub(crate) fn unscoped_keys(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.keys.keys().filter(|key| self.scope.owning_prefix(key).is_none())
    }

    /// Describes what is compared.
    pub(crate) fn describe_scope(&self) -> String {
        let single = self.unscoped_keys().count();
        let shown = |prefix: &String| match prefix.as_bytes() {
            [] => "all keys".to_owned(),
            prefix => text::escape_single_line(prefix),
        };
        let mut parts: Vec<String> = self.scope.prefixes().iter().take(LISTED_PREFIXES_MAX).map(shown).collect();
        let others = self.scope.prefixes().len() - parts.len();
        if others > 0 {
            parts.push(format!("and {others} more"));
        }
        if single > 0 {
            parts.push(count_with_noun(to_u64(single), "single key"));
        }
        if !self.acl_files.is_empty() {
            parts.push("policies and roles".to_owned());
        }
        if !self.external_services.is_empty() {
            parts.push("external services".to_owned());
        }
        parts.join(", ")
    }

    /// Whether the manifest ignores this key, or a skipped file or directory could stand for it.
    pub(crate) fn skips(&self, key: &[u8]) -> bool {
        self.scope.ignores(key)
            || (!self.skipped_keys.is_empty() && segment_ends(key).any(|end| self.skipped_keys.contains(&key[..end])))
    }

    /// Returns the stray file with the name of this key of the cluster, if it has another value. The user may have edited it to change the key.
    pub(crate) fn differing_ignored_file(&self, key: &[u8], value: &[u8]) -> Option<UnappliableFile> {
        // The stray item is the key's own file, or a directory above it.
        let end = segment_ends(key).find(|end| self.ignored_paths_by_key.contains_key(&key[..*end]))?;
        let (ignored_key, rest) = key.split_at(end);
        let mut path = self.ignored_paths_by_key[ignored_key].clone();
        if self.keys.contains_key(key) || self.scope.ignores(key) {
            return None;
        }
        // Descend from a stray directory to the key's file. `rest` is empty or begins with a slash.
        for name in str::from_utf8(rest).ok()?.split('/').skip(1) {
            path.push(name);
            if name.is_empty() || name.starts_with('.') || path.is_symlink() {
                return None;
            }
        }
        if !path.is_file() {
            return None;
        }
        let has_same_value = read_file(&path).is_ok_and(|content| without_line_end(content) == value);
        if has_same_value {
            return None;
        }
        Some(UnappliableFile { path, reason: "its key has another value, but only --literal writes such a file" })
    }

    /// Reads the files below `dir`, whose keys begin with `prefix`. Returns the prefixes of the directories with a key in them.
    fn read_keys(&mut self, dir: &Path, prefix: &str) -> anyhow::Result<Vec<String>> {
        let entries = self.list_relevant_items(dir, Some(prefix))?;
        let mut prefixes_with_files = Vec::new();
        let has_files = entries.iter().any(|entry| !entry.is_dir);
        if has_files && !prefix.is_empty() {
            prefixes_with_files.push(prefix.to_owned());
        }
        for DirItem { path, name, is_dir } in entries {
            if is_dir {
                prefixes_with_files.extend(self.read_keys(&path, &format!("{prefix}{name}/"))?);
            } else if name == MANIFEST_FILE {
                // As a key it would protect nothing, and the keys that it ignores would be pruned.
                bail!("{}: this file belongs beside the directory kv; move it there", path.display());
            } else if prefix.is_empty() && name == EXTRA_KEYS_FILE {
                for (key, value) in read_ndjson_keys(&path)? {
                    self.add_key(key, value, &path)?;
                }
            } else {
                self.read_key_file(format!("{prefix}{name}").into_bytes(), &path)?;
            }
        }
        Ok(prefixes_with_files)
    }

    /// Adds a key with the content of its file. Text with a byte order mark is converted to plain UTF-8, except with `--literal`.
    fn read_key_file(&mut self, key: Vec<u8>, path: &Path) -> anyhow::Result<()> {
        let mut content = read_file(path).with_context(|| format!("read {}", path.display()))?;
        if !self.is_literal_mode
            && let Some(converted) = decode_bom_text(&content)
        {
            self.literal_values_by_key.insert(key.clone(), without_line_end(content));
            content = converted;
        }
        self.add_key(key, KvValue { bytes: without_line_end(content), flags: 0 }, path)
    }

    /// Adds a key from the file `path`, unless the manifest ignores the key or it belongs to a lock. A duplicate is an error.
    fn add_key(&mut self, key: Vec<u8>, value: KvValue, path: &Path) -> anyhow::Result<()> {
        if self.keys.contains_key(&key) {
            bail!("{}: the directory has the key {} twice", path.display(), String::from_utf8_lossy(&key));
        }
        // Earlier versions wrote the holders of semaphores into the directory.
        if !self.scope.ignores(&key) && !is_lock_key(&key, value.flags) {
            self.keys.insert(key, value);
        }
        Ok(())
    }

    /// Reads the policies or roles in `dir`, whose names have one of these endings.
    fn read_acl_files(&mut self, dir: &Path, kind: &'static str, endings: &[&str]) -> anyhow::Result<()> {
        for DirItem { path, name, is_dir } in self.list_relevant_items(dir, None)? {
            let lower = name.to_ascii_lowercase();
            let stem = endings.iter().find_map(|ending| lower.strip_suffix(ending));
            let name = match stem {
                // The stem has the same length in the original case.
                Some(stem) if !is_dir => &name[..stem.len()],
                Some(_) | None => {
                    bail!("{}: only files like NAME{} belong here", path.display(), endings.join(" or NAME"))
                }
            };
            let text = file::read_any_encoding(&path).with_context(|| format!("read {}", path.display()))?;
            if let Some(other) = self.acl_files.insert((kind, name.to_owned()), AclFile { path, text }) {
                bail!("{}: the directory has the {kind} {name} twice", other.path.display());
            }
        }
        Ok(())
    }

    /// Returns the files and directories in `dir` that stand for something, in the order of their names. Nothing if it does not exist.
    /// Records the stray files and links that it skips. `prefix`: the beginning of their keys, if they stand for keys.
    fn list_relevant_items(&mut self, dir: &Path, prefix: Option<&str>) -> anyhow::Result<Vec<DirItem>> {
        let mut entries: Vec<fs::DirEntry> = match fs::read_dir(dir).and_then(Iterator::collect) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error).with_context(|| format!("read the directory {}", dir.display())),
        };
        entries.sort_by_cached_key(fs::DirEntry::file_name);
        let mut found = Vec::new();
        for entry in entries {
            let path = entry.path();
            let kind = entry.file_type().with_context(|| format!("read {}", path.display()))?;
            let Ok(name) = entry.file_name().into_string() else {
                bail!("{}: the name is not UTF-8 text; write the key into kv/{EXTRA_KEYS_FILE}", path.display());
            };
            let key = prefix.map(|prefix| format!("{prefix}{name}").into_bytes());
            let is_extra_keys_file = key.as_deref() == Some(EXTRA_KEYS_FILE.as_bytes());
            if !is_extra_keys_file && key.as_ref().is_some_and(|key| self.scope.ignores(key)) {
                continue;
            }
            let is_regular = kind.is_file() || kind.is_dir();
            // With --literal, even a file with an ignored name stands for this key.
            let literal_key = if is_regular && !name.starts_with('.') { key.as_ref() } else { None };
            let is_literal_key = self.is_literal_mode && literal_key.is_some();
            let is_stray = is_ignored_name(&name) && !is_literal_key;
            if is_regular && !is_stray {
                found.push(DirItem { path, name, is_dir: kind.is_dir() });
                continue;
            }
            // The item is skipped. Its key is recorded, so that the key is not pruned.
            if is_stray {
                if let Some(key) = literal_key {
                    self.ignored_paths_by_key.insert(key.clone(), path.clone());
                }
                self.ignored_files.push(path);
            } else if is_extra_keys_file {
                // If it were left out, all of its keys would be pruned.
                bail!("{}: this must be a regular file", path.display());
            } else {
                // A link in a pull request could copy any file of the CI host into a key.
                self.unappliable_files.push(UnappliableFile { path, reason: "it is a link or a special file" });
            }
            self.skipped_keys.extend(key);
        }
        Ok(found)
    }
}

/// Returns the position of each slash in a key, and then its length.
fn segment_ends(key: &[u8]) -> impl Iterator<Item = usize> {
    (0..key.len()).filter(|at| key[*at] == b'/').chain([key.len()])
}

/// Refuses names like `konsul-apply.toml.txt` and `KV`. They would not be read, and the keys that they protect would be pruned.
fn check_top_level_names(dir: &Path, has_manifest: bool) -> anyhow::Result<()> {
    for entry in fs::read_dir(dir).with_context(|| format!("read the directory {}", dir.display()))? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let normalized = name.to_ascii_lowercase().replace('_', "-");
        let is_misspelt_directory = normalized != name && (normalized == "kv" || normalized == "acl");
        let is_misspelt_manifest = !has_manifest && normalized.contains(MANIFEST_FILE);
        if is_misspelt_directory || is_misspelt_manifest {
            let meant = if is_misspelt_directory { normalized.as_str() } else { MANIFEST_FILE };
            bail!("{}: this name has no effect; rename it to {meant}", path.display());
        }
    }
    Ok(())
}

/// Whether a file or directory with this name stands for nothing.
pub(crate) fn is_ignored_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let is_autosave = name.starts_with('#') && name.ends_with('#');
    name.starts_with('.')
        || is_autosave
        || IGNORED_FILE_NAMES.contains(&name.as_str())
        || IGNORED_FILE_SUFFIXES.iter().any(|ending| name.ends_with(ending))
}

/// Whether a key is part of a lock or a semaphore of Consul's clients. No session holds `.lock`, which lists the holders of a semaphore.
pub(crate) fn is_lock_key(key: &[u8], flags: u64) -> bool {
    const LOCK_FLAGS: u64 = 0x2ddc_cbc0_58a5_0c18;
    const SEMAPHORE_FLAGS: u64 = 0xe0f6_9a2b_aa41_4de0;
    matches!(flags, LOCK_FLAGS | SEMAPHORE_FLAGS) || key.ends_with(b"/.lock")
}

fn read_file(path: &Path) -> anyhow::Result<Vec<u8>> {
    let file = fs::File::open(path)?;
    let bytes = file.metadata()?.len();
    ensure!(bytes <= FILE_BYTES_MAX, "it has {bytes} bytes, and no server accepts such a value");
    let mut content = Vec::with_capacity(usize::try_from(bytes)? + 1);
    file.take(FILE_BYTES_MAX).read_to_end(&mut content)?;
    Ok(content)
}

/// Returns the keys of a file with one entry on each line.
pub(crate) fn read_ndjson_keys(path: &Path) -> anyhow::Result<Vec<(Vec<u8>, KvValue)>> {
    let content = file::read_any_encoding(path).with_context(|| format!("read {}", path.display()))?;
    let lines = content.lines().zip(1_u64..).filter(|(line, _)| !line.trim().is_empty());
    lines
        .map(|(line, number)| parse_ndjson_line(line).with_context(|| format!("{}, line {number}", path.display())))
        .collect()
}

fn parse_ndjson_line(line: &str) -> anyhow::Result<(Vec<u8>, KvValue)> {
    // The error of the parser may quote a value, which can be a secret.
    let invalid =
        |error: serde_json::Error| anyhow!("it is not an entry of `kv export`, see column {}", error.column());
    let entry: ExportedEntry<'_> = serde_json::from_str(line).map_err(invalid)?;
    let key = entry.name()?.into_owned();
    ensure!(!key.is_empty(), "the key is empty");
    Ok((key, KvValue { bytes: entry.decode_value()?, flags: entry.flags }))
}

/// Returns the value that a file stands for: its bytes, but without the end of an only line, which editors add. Text with a byte order mark
/// becomes UTF-8 without one.
pub(crate) fn value_from_file_content(content: Vec<u8>) -> Vec<u8> {
    without_line_end(decode_bom_text(&content).unwrap_or(content))
}

/// Converts text with a byte order mark. Returns `None` for all other content.
fn decode_bom_text(content: &[u8]) -> Option<Vec<u8>> {
    if !text::has_byte_order_mark(content) {
        return None;
    }
    let text = text::decode(content).ok()?;
    // A binary value may begin with the same bytes.
    let is_binary = text.contains(|c: char| c.is_control() && !c.is_ascii_whitespace());
    if is_binary { None } else { Some(text.into_bytes()) }
}

/// Removes the final LF or CRLF from UTF-8 text of one line. Text of several lines and binary content stay unchanged.
fn without_line_end(mut content: Vec<u8>) -> Vec<u8> {
    let first_end = content.iter().position(|byte| *byte == b'\n');
    let is_one_terminated_line = first_end.is_some_and(|at| at + 1 == content.len());
    if is_one_terminated_line && std::str::from_utf8(&content).is_ok() {
        content.pop();
        if content.last() == Some(&b'\r') {
            content.pop();
        }
    }
    content
}

#[cfg(test)]
mod tests {
    use super::{super::scope::MANIFEST_FILE, *};

    fn directory_with(files: &[(&str, &str)]) -> anyhow::Result<ConfigDirectory> {
        let dir = tempfile::tempdir().expect("directory");
        for (name, content) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("a folder");
            fs::write(path, content).expect("a file");
        }
        ConfigDirectory::read(dir.path())
    }

    fn key_names(directory: &ConfigDirectory) -> Vec<String> {
        directory.keys.keys().map(|key| text::escape_single_line(key)).collect()
    }

    #[test]
    fn a_single_final_line_end_is_not_part_of_a_value() {
        for (content, value) in
            [("blue", "blue"), ("blue\n", "blue"), ("blue\r\n", "blue"), ("a\nb\n", "a\nb\n"), ("", ""), ("\n", "")]
        {
            assert_eq!(value_from_file_content(content.as_bytes().to_vec()), value.as_bytes(), "{content:?}");
        }
    }

    #[test]
    fn windows_text_files_are_converted() {
        for content in [&b"\xef\xbb\xbfred\r\n"[..], b"\xff\xfer\0e\0d\0\r\0\n\0", b"\xfe\xff\0r\0e\0d"] {
            assert_eq!(value_from_file_content(content.to_vec()), b"red", "{content:x?}");
        }
        for binary in [&b"\xff\xfe\x01\0\0\0"[..], b"\xff\xfe\x3d\xd8", b"r\0e\0"] {
            assert_eq!(value_from_file_content(binary.to_vec()), binary);
        }
    }

    #[test]
    fn ndjson_may_have_a_bom_and_empty_values_but_no_missing_value() {
        let lines = "\u{feff}{\"key\":\"a/\",\"value\":null,\"flags\":0}\r\n\r\n";
        assert_eq!(key_names(&directory_with(&[("kv/more.ndjson", lines)]).expect("read")), ["a/"]);
        let error =
            directory_with(&[("kv/more.ndjson", "\n{\"key\":\"a\",\"valeu\":\"eA==\"}")]).expect_err("misspelt");
        assert!(format!("{error:#}").contains("line 2: the member value is missing"), "{error:#}");
    }

    #[test]
    fn without_a_manifest_the_scope_is_the_topmost_prefixes_with_keys() {
        let keys = ["kv/top", "kv/team/a/x", "kv/team/a/deep/y", "kv/team/b/z/w"];
        let strays = ["kv/.git/config", "kv/team/README.md", "kv/team/b/Thumbs.db", "kv/team/a/x~", "kv/team/x.orig"];
        let of_permissions = ["acl/README.md", "acl/policies/web.hcl~", "acl/policies/web.JSON"];
        let files: Vec<_> = keys.into_iter().chain(strays).chain(of_permissions).map(|name| (name, "1\n")).collect();
        let read = directory_with(&files).expect("read");
        assert_eq!(read.scope.prefixes(), ["team/a/", "team/b/z/"]);
        assert_eq!((read.keys.len(), read.ignored_files.len(), read.acl_files.len()), (4, 7, 1));
        assert!(read.skips(b".git") && read.skips(b".git/x") && !read.skips(b".github") && !read.skips(b"team/a/x"));
    }

    #[test]
    fn a_manifest_inside_the_kv_directory_is_refused() {
        let error = directory_with(&[("kv/konsul-apply.toml", "ignore = ['a']")]).expect_err("misplaced");
        assert!(error.to_string().contains("belongs beside the directory kv"), "{error:#}");
    }

    #[test]
    fn with_a_manifest_key_files_add_no_prefix_to_the_scope() {
        let manifest = "prefixes = ['team/a/', 'team/gone/']\nignore = ['team/a/password']";
        let files = [(MANIFEST_FILE, manifest), ("kv/team/notes", ""), ("kv/team/a/x", ""), ("kv/team/a/password", "")];
        let read = directory_with(&files).expect("read");
        assert_eq!(read.describe_scope(), "team/a/, team/gone/, 1 single key");
        assert_eq!(key_names(&read), ["team/a/x", "team/notes"]);
    }
}

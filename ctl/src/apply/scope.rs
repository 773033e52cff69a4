//! The keys that a directory owns, and the file `konsul-apply.toml` that names them.

use crate::keys::prefix::check_prefix;
use crate::{exit::usage_error, external_service::ExternalService, file};
use anyhow::Context as _;
use glob::Pattern;
use konsul_api::catalog::mask_password;
use serde::Deserialize;
use std::{fs, io, path::Path};
use toml::Spanned;

/// The name of the file.
pub(crate) const MANIFEST_FILE: &str = "konsul-apply.toml";

/// The file before `--init` adds its first prefix.
pub(crate) const EMPTY_MANIFEST: &str = "\
# `konsulctl apply --prune` deletes the keys below these prefixes that have no file.
prefixes = []

# Keys that `diff` and `apply` leave alone, with all keys below them, such as \"app/db/password\" or \"*/secrets\".
ignore = []
";

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Manifest {
    prefixes: Spanned<Vec<String>>,
    ignore: Option<Spanned<Vec<String>>>,
    #[serde(default)]
    external_services: Vec<ExternalService>,
}

impl Manifest {
    /// The error quotes a line, which may contain the URL of a check.
    fn parse(text: &str) -> Result<Manifest, String> {
        toml::from_str(text).map_err(|error| mask_password(&error.to_string()))
    }
}

/// The keys that a directory is responsible for.
#[derive(Debug, Default)]
pub(crate) struct ManagedKeyScope {
    /// Sorted, and none begins with another one.
    prefixes: Vec<String>,
    ignore_patterns: Vec<Pattern>,
}

impl ManagedKeyScope {
    pub(crate) fn from_prefixes(mut prefixes: Vec<String>) -> Self {
        prefixes.sort();
        prefixes.dedup_by(|inner, outer| inner.starts_with(outer.as_str()));
        Self { prefixes, ignore_patterns: Vec::new() }
    }

    /// Parses the manifest of the directory `dir`.
    pub(crate) fn parse(text: &str, dir: &Path) -> anyhow::Result<Self> {
        let wrong = |why: String| usage_error(format!("{}: {why}", dir.join(MANIFEST_FILE).display()));
        let Manifest { prefixes, ignore, .. } = Manifest::parse(text).map_err(wrong)?;
        let prefixes = prefixes.into_inner();
        prefixes.iter().try_for_each(check_prefix).map_err(|error| wrong(error.to_string()))?;
        let mut scope = Self::from_prefixes(prefixes);
        for entry in ignore.map(Spanned::into_inner).unwrap_or_default() {
            let name = entry.trim_end_matches('/');
            // An entry without effect would not protect the key that its author meant.
            if !scope.can_be_ignored(name, dir) {
                let why = format!("{entry:?} in `ignore` is below none of the prefixes; write the whole key");
                return Err(wrong(why));
            }
            for pattern in [name.to_owned(), format!("{name}/*")] {
                let pattern = Pattern::new(&pattern);
                scope
                    .ignore_patterns
                    .push(pattern.map_err(|error| wrong(format!("{entry:?} in `ignore`: {}", error.msg)))?);
            }
        }
        Ok(scope)
    }

    /// Returns whether this pattern can match a key below one of the prefixes, or names a file.
    fn can_be_ignored(&self, pattern: &str, dir: &Path) -> bool {
        if pattern.is_empty() {
            return false;
        }
        let fixed_start = pattern.split(['*', '?', '[']).next().unwrap_or_default();
        let overlaps_prefix = self
            .prefixes
            .iter()
            .any(|prefix| prefix.starts_with(fixed_start) || fixed_start.starts_with(prefix.as_str()));
        if overlaps_prefix {
            return true;
        }
        !pattern.starts_with('/') && fs::symlink_metadata(dir.join("kv").join(pattern)).is_ok()
    }

    pub(crate) fn prefixes(&self) -> &[String] {
        &self.prefixes
    }

    /// Returns the prefix that this key is below.
    pub(crate) fn owning_prefix(&self, key: &[u8]) -> Option<&str> {
        let after = self.prefixes.partition_point(|prefix| prefix.as_bytes() <= key);
        self.prefixes[..after].last().map(String::as_str).filter(|prefix| key.starts_with(prefix.as_bytes()))
    }

    pub(crate) fn ignores(&self, key: &[u8]) -> bool {
        self.ignore_patterns.iter().any(|pattern| pattern.matches(&String::from_utf8_lossy(key)))
    }
}

/// Returns the services of external hosts in the manifest of the directory `dir`.
pub(crate) fn parse_external_services(text: &str, dir: &Path) -> anyhow::Result<Vec<ExternalService>> {
    let wrong = |why: String| usage_error(format!("{}: {why}", dir.join(MANIFEST_FILE).display()));
    let services = Manifest::parse(text).map_err(wrong)?.external_services;
    for (at, service) in services.iter().enumerate() {
        for other in services[..at].iter().filter(|other| other.host.eq_ignore_ascii_case(&service.host)) {
            if other.id().eq_ignore_ascii_case(service.id()) {
                return Err(wrong(format!("{} is defined twice", service.label())));
            }
            if other.address != service.address {
                return Err(wrong(format!("the host {} has two addresses", service.host)));
            }
        }
    }
    Ok(services)
}

/// Returns the text of the manifest of a directory, if it has one.
pub(crate) fn read_manifest(dir: &Path) -> anyhow::Result<Option<String>> {
    let path = dir.join(MANIFEST_FILE);
    match file::read_any_encoding(&path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound && !path.is_symlink() => Ok(None),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

/// Adds prefixes and ignored keys to the text of a manifest, and keeps its comments.
pub(crate) fn extend_manifest(text: &str, prefixes: &[String], ignore: &[String]) -> anyhow::Result<String> {
    let parse =
        |text: &str| Manifest::parse(text).map_err(anyhow::Error::msg).with_context(|| format!("read {MANIFEST_FILE}"));
    let mut text = text.to_owned();
    // Each edit moves the positions of the lists, so the text is parsed again before the next one.
    let listed_prefixes = parse(&text)?.prefixes;
    prepend_missing(&mut text, &listed_prefixes, prefixes);
    let manifest = parse(&text)?;
    if manifest.ignore.is_none() && !ignore.is_empty() {
        // At the end, the line could belong to the table of a service.
        let position = if manifest.external_services.is_empty() { text.len() } else { 0 };
        text.insert_str(position, "\nignore = []\n");
    }
    if let Some(list) = parse(&text)?.ignore {
        prepend_missing(&mut text, &list, ignore);
    }
    Ok(text)
}

/// Inserts the entries that a list lacks at its beginning.
fn prepend_missing(text: &mut String, list: &Spanned<Vec<String>>, entries: &[String]) {
    let new = entries.iter().filter(|entry| !list.get_ref().contains(entry));
    let mut quoted: Vec<String> = new.map(|entry| toml::Value::from(entry.as_str()).to_string()).collect();
    if !list.get_ref().is_empty() {
        quoted.push(String::new());
    }
    text.insert_str(list.span().start + 1, &quoted.join(", "));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_scope(text: &str) -> anyhow::Result<ManagedKeyScope> {
        ManagedKeyScope::parse(text, Path::new("config"))
    }

    #[test]
    fn a_key_belongs_to_the_topmost_prefix() {
        let scope = parse_scope(r#"prefixes = ["b/", "a/x/", "a/", "a-b/"]"#).expect("valid");
        let owners = ["a/x/1", "a/z", "a-b/c", "a", "b/", "c/d", ""].map(|key| scope.owning_prefix(key.as_bytes()));
        assert_eq!(owners, [Some("a/"), Some("a/"), Some("a-b/"), None, Some("b/"), None, None]);
        assert_eq!(parse_scope(r#"prefixes = ["a/", ""]"#).expect("valid").owning_prefix(b"z"), Some(""));
    }

    #[test]
    fn an_ignored_key_includes_the_keys_below_it() {
        let scope = parse_scope("prefixes = ['app/']\nignore = ['app/db', 'app/tls/', '*/password']").expect("valid");
        for key in ["app/db", "app/db/host", "app/tls/a/key", "app/x/y/password", "app/password/old"] {
            assert!(scope.ignores(key.as_bytes()), "{key}");
        }
        assert!(!scope.ignores(b"app/db2") && !scope.ignores(b"app/passwords"));
    }

    #[test]
    fn an_invalid_or_ineffective_manifest_setting_is_refused() {
        for (text, why) in [
            ("prefixes = ['app']", "has to end with a slash"),
            ("prefixes = ['app/']\nignored = []", "unknown field"),
            ("ignore = []", "missing field"),
            ("prefixes = ['app/']\nignore = ['password']", "write the whole key"),
            ("prefixes = ['app/']\nignore = ['/app/password']", "write the whole key"),
            ("prefixes = ['app/']\nignore = ['kv/app/password']", "write the whole key"),
            ("prefixes = ['app/']\nignore = ['app/[a']", "in `ignore`: invalid range"),
        ] {
            let error = parse_scope(text).expect_err(text).to_string();
            assert!(error.contains(why) && error.contains(MANIFEST_FILE), "{error}");
        }
    }

    #[test]
    fn an_extended_manifest_keeps_its_comments() {
        let text =
            extend_manifest("# Ours.\nprefixes = [\"a/\"] # web\n", &["a/".into(), "b/".into()], &["b/key".into()]);
        assert_eq!(text.expect("valid"), "# Ours.\nprefixes = [\"b/\", \"a/\"] # web\n\nignore = [\"b/key\"]\n");
    }
}

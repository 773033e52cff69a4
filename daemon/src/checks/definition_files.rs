//! Reads the definitions in files, by which the administrator of this host registers services and checks.

use super::definition::{CheckDefinition, DefinitionFile, Probe, ServiceDefinition};
use crate::text_file;
use std::collections::{BTreeMap, HashSet};
use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

/// Everything that the files of a directory define. A file with a mistake defines nothing, but does not affect other files.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Definitions {
    /// Services, by id.
    pub(super) services: BTreeMap<String, ServiceDefinition>,
    /// Checks that do not belong to a service of a file, by id.
    pub(super) checks: BTreeMap<String, CheckDefinition>,
    pub errors: Vec<DefinitionError>,
    /// Services and checks by type and id, and the programs that checks run. Each file is compared with the files before it.
    defined_ids: HashSet<String>,
    script_commands: HashSet<Vec<String>>,
}

/// A mistake in a file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}:{line}: {why}", .path.display())]
pub struct DefinitionError {
    pub path: PathBuf,
    /// The line, counted from 1.
    pub line: usize,
    /// The reason, and how to correct it.
    pub why: String,
    kind: DefinitionErrorKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DefinitionErrorKind {
    /// The file or the directory cannot be read, so the reason contains nothing of its content.
    Unreadable,
    /// The content has a mistake, which the reason may quote.
    Invalid,
}

impl DefinitionError {
    /// Describes the mistake for clients of the cluster. The reason is left out if it may quote the file, which may contain secrets.
    pub(super) fn redacted_message(&self) -> String {
        let DefinitionError { path, line, why, kind } = self;
        match kind {
            DefinitionErrorKind::Unreadable => format!("{}: cannot {why}", path.display()),
            DefinitionErrorKind::Invalid => format!("{}:{line}: the definition is not valid", path.display()),
        }
    }
}

impl Definitions {
    /// Reads every `*.json`, `*.hcl` and `*.toml` file of the directory. Backup files of editors have other extensions. A directory
    /// that does not exist defines nothing.
    pub fn read(dir: &Path) -> Definitions {
        let mut definitions = Definitions::default();
        match list_files_sorted(dir) {
            Ok(files) => files.iter().for_each(|path| definitions.add_file(path)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => definitions.add_read_error(dir, format!("read the directory: {error}")),
        }
        definitions
    }

    /// Returns whether a check runs a script.
    pub fn has_scripts(&self) -> bool {
        !self.script_commands.is_empty()
    }

    fn add_error(&mut self, path: &Path, line: usize, why: String) {
        self.errors.push(DefinitionError { path: path.to_owned(), line, why, kind: DefinitionErrorKind::Invalid });
    }

    fn add_read_error(&mut self, path: &Path, why: String) {
        self.errors.push(DefinitionError {
            path: path.to_owned(),
            line: 1,
            why,
            kind: DefinitionErrorKind::Unreadable,
        });
    }

    fn add_file(&mut self, path: &Path) {
        let Some(extension) = path.extension().and_then(|extension| extension.to_str()) else { return };
        // Opening it would wait for a writer.
        if path.metadata().is_ok_and(|file| file.file_type().is_fifo()) {
            return self.add_read_error(path, "read the file: it is a named pipe".to_owned());
        }
        let text = match text_file::read(path) {
            Ok(text) => text,
            Err(error) => return self.add_read_error(path, format!("read the file: {error}")),
        };
        match DefinitionFile::parse(extension, &text) {
            None => {}
            Some(Err(error)) => self.add_error(path, error.line, error.why),
            Some(Ok(document)) => self.add(path, document),
        }
    }

    /// Adds either everything that the file defines, or nothing.
    fn add(&mut self, path: &Path, document: DefinitionFile) {
        let services = document.services.iter().flat_map(service_and_check_ids);
        let checks = document.checks.iter().map(|check| format!("check {}", lowercase_id(&check.id)));
        let mut ids_in_file = HashSet::new();
        for id in services.chain(checks) {
            if RESERVED_IDS.contains(&id.as_str()) {
                let why = format!("the id {id} is reserved for this host as a member of the cluster; use another `id`");
                return self.add_error(path, 1, why);
            }
            if self.defined_ids.contains(&id) || ids_in_file.contains(&id) {
                let why = format!("the id of the {id} is defined twice; change one of them");
                return self.add_error(path, 1, why);
            }
            ids_in_file.insert(id);
        }
        self.defined_ids.extend(ids_in_file);
        let checks = document.services.iter().flat_map(|service| &service.checks).chain(&document.checks);
        for check in checks {
            if let Probe::Script { args } = &check.job.probe {
                self.script_commands.insert(args.clone());
            }
        }
        self.services.extend(document.services.into_iter().map(|service| (lowercase_id(&service.id), service)));
        self.checks.extend(document.checks.into_iter().map(|check| (lowercase_id(&check.id), check)));
    }

    /// Returns the checks of the services, and the separate ones.
    pub(super) fn all_checks(&self) -> impl Iterator<Item = &CheckDefinition> {
        self.services.values().flat_map(|service| &service.checks).chain(self.checks.values())
    }

    /// Returns whether a file defines a check that runs this program.
    pub(super) fn has_script(&self, args: &[String]) -> bool {
        self.script_commands.contains(args)
    }
}

/// The rows that the leader registers for each member. Files cannot define them.
const RESERVED_IDS: [&str; 2] = ["service consul", "check serfhealth"];

/// Returns an id in lower case. Ids that differ only in case are equal.
pub(super) fn lowercase_id(id: &str) -> String {
    id.to_ascii_lowercase()
}

fn service_and_check_ids(service: &ServiceDefinition) -> Vec<String> {
    let checks = service.checks.iter().map(|check| format!("check {}", lowercase_id(&check.id)));
    std::iter::once(format!("service {}", lowercase_id(&service.id))).chain(checks).collect()
}

/// Returns the files, sorted by name so that each start reads them in the same order.
fn list_files_sorted(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        let is_known =
            path.extension().is_some_and(|extension| ["json", "hcl", "toml"].iter().any(|known| extension == *known));
        if is_known && !is_hidden && !path.is_dir() {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_definition_file_is_reported_and_the_other_files_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &[u8]| std::fs::write(dir.path().join(name), text).unwrap();
        write("a.json", b"\xef\xbb\xbf{\"service\": {\r\n\"name\": \"a\"}}\r\n");
        let utf16: Vec<u8> = "\u{feff}[service]\nname = \"b\"\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        write("b.toml", &utf16);
        write("c.hcl", b"service {\n  name = \"c\"\n  prot = 80\n}\n");
        write("d.json", b"{\"service\": {\"id\": \"A\", \"name\": \"other\"}}");
        write("e.json", b"{\"check\": {\"id\": \"serfHealth\", \"name\": \"mine\", \"ttl\": \"1m\"}}");
        for left_behind in ["a.json~", ".a.json.swp", ".#a.json", "a.json.dpkg-old", "README"] {
            write(left_behind, b"{");
        }
        let definitions = Definitions::read(dir.path());
        assert_eq!(definitions.services.keys().collect::<Vec<_>>(), ["a", "b"]);
        let mistakes: Vec<String> = definitions.errors.iter().map(ToString::to_string).collect();
        let place = dir.path().display();
        let expected = [
            format!("{place}/c.hcl:3: unknown field `prot`"),
            format!("{place}/d.json:1: the id of the service a is defined twice; change one of them"),
            format!(
                "{place}/e.json:1: the id check serfhealth is reserved for this host as a member of the cluster; use another `id`"
            ),
        ];
        assert_eq!(mistakes, expected);
    }

    #[test]
    fn a_missing_directory_yields_no_definitions() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Definitions::read(&dir.path().join("none")), Definitions::default());
    }
}

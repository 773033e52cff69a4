//! Reads the definitions in files, by which the administrator of this host registers services and checks.
//!
//! An invalid file is skipped as a whole. A definition that cannot work, such as one with a port in its address or with
//! a repeated member, is skipped alone, and keeps the form that it has in the catalog. So are both definitions if two
//! files use one id, because either file may be the copy. A check whose `service_id` no service has waits until an
//! application registers that service.

use super::definition::{CheckDefinition, DefinitionFile, DefinitionFileError, InFile, Probe, ServiceDefinition};
use super::skipped_files::looks_like_definitions;
use konsul_replication::text_file;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

/// Everything that the files of a directory define. An invalid file defines nothing, but does not affect other files. A valid definition
/// that would not work is left out alone.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Definitions {
    /// Services, by id.
    pub(super) services: BTreeMap<String, ServiceDefinition>,
    /// Checks that are defined outside of a service, by id.
    pub(super) checks: BTreeMap<String, CheckDefinition>,
    pub errors: Vec<DefinitionError>,
    /// The file and the line of each of `checks`.
    place_by_check: HashMap<String, (PathBuf, usize)>,
    /// Files that seem to have definitions, but are not read because of their names.
    skipped_paths: Vec<PathBuf>,
    /// The first file that defines each service and check, by type and id.
    path_by_id: HashMap<String, PathBuf>,
    /// The programs that checks run.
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
        definitions.refuse_checks_of_service_names();
        definitions
    }

    /// Reads the content of one file by the same rules. Returns `None` if the format is unknown.
    pub(crate) fn parse(format: &str, text: &str) -> Option<Definitions> {
        let mut definitions = Definitions::default();
        definitions.add(Path::new(""), DefinitionFile::parse(format, text)?);
        definitions.refuse_checks_of_service_names();
        Some(definitions)
    }

    /// Returns the services, and the checks that are defined outside of them.
    pub(crate) fn into_services_and_checks(self) -> (Vec<ServiceDefinition>, Vec<CheckDefinition>) {
        (self.services.into_values().collect(), self.checks.into_values().collect())
    }

    /// Describes each file that was not read because of its name.
    pub fn skipped_files(&self) -> impl Iterator<Item = String> {
        let describe =
            |path: &PathBuf| format!("{}: skipped, because only .json, .hcl and .toml are read", path.display());
        self.skipped_paths.iter().map(describe)
    }

    /// Describes one of `checks` whose service is not registered.
    pub(super) fn missing_service_message(&self, check: &CheckDefinition) -> String {
        let CheckDefinition { id, service_id, .. } = check;
        let (path, line) = &self.place_by_check[&lowercase_id(id)];
        format!(
            "{}:{line}: the check {id:?} does not run, because no service has the id {service_id:?}",
            path.display()
        )
    }

    /// Returns whether a check runs a script.
    pub fn has_scripts(&self) -> bool {
        !self.script_commands.is_empty()
    }

    fn add_error(&mut self, path: &Path, DefinitionFileError { line, why }: DefinitionFileError) {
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
        let extension = path.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
        if !EXTENSIONS.contains(&extension) {
            if looks_like_definitions(path, &EXTENSIONS) {
                self.skipped_paths.push(path.to_owned());
            }
            return;
        }
        // Opening it would wait for a writer.
        if path.metadata().is_ok_and(|file| file.file_type().is_fifo()) {
            return self.add_read_error(path, "read the file: it is a named pipe".to_owned());
        }
        let text = match text_file::read(path) {
            Ok(text) => text,
            Err(error) => return self.add_read_error(path, format!("read the file: {error}")),
        };
        if let Some(parsed) = DefinitionFile::parse(extension, &text) {
            self.add(path, parsed);
        }
    }

    fn add(&mut self, path: &Path, parsed: Result<DefinitionFile, DefinitionFileError>) {
        let file = match parsed.and_then(|file| check_ids(&file).map(|()| file)) {
            Ok(file) => file,
            Err(error) => return self.add_error(path, error),
        };
        // The scripts of a refused definition stay allowed, because the catalog keeps its checks until the file is corrected.
        let of_services = file.services.iter().flat_map(|service| &service.definition.checks);
        for check in of_services.chain(file.checks.iter().map(|check| &check.definition)) {
            if let Probe::Script { args } = &check.job.probe {
                self.script_commands.insert(args.clone());
            }
        }
        if let Some(error) = file.repeated_member {
            self.add_error(path, error);
        }
        for InFile { definition, line, mistake } in file.services {
            match self.claim_ids(service_and_check_ids(&definition), path, line).or(mistake) {
                Some(error) => self.add_error(path, error),
                None => drop(self.services.insert(lowercase_id(&definition.id), definition)),
            }
        }
        for InFile { definition, line, mistake } in file.checks {
            if let Some(error) = self.claim_ids(vec![check_id(&definition)], path, line).or(mistake) {
                self.add_error(path, error);
                continue;
            }
            self.place_by_check.insert(lowercase_id(&definition.id), (path.to_owned(), line));
            self.checks.insert(lowercase_id(&definition.id), definition);
        }
    }

    /// Records the ids of a definition. If an earlier file has one of them, withdraws its definition, and returns the mistake.
    fn claim_ids(&mut self, ids: Vec<String>, path: &Path, line: usize) -> Option<DefinitionFileError> {
        let mut mistake = None;
        for id in ids {
            let Some(other) = self.path_by_id.get(&id) else {
                self.path_by_id.insert(id, path.to_owned());
                continue;
            };
            let why = format!("the id of the {id} is defined twice, also in {}; change one of them", other.display());
            mistake.get_or_insert(DefinitionFileError { line, why });
            self.services.retain(|_, service| !service_and_check_ids(service).contains(&id));
            self.checks.retain(|_, check| check_id(check) != id);
        }
        mistake
    }

    /// Refuses each check whose `service_id` is only the name of a service. It would wait forever, while that service counts as healthy.
    fn refuse_checks_of_service_names(&mut self) {
        let id_by_name: HashMap<String, String> =
            self.services.values().map(|service| (lowercase_id(&service.name), service.id.clone())).collect();
        for (id, check) in std::mem::take(&mut self.checks) {
            let service_id = lowercase_id(&check.service_id);
            match id_by_name.get(&service_id) {
                Some(meant) if !self.path_by_id.contains_key(&format!("service {service_id}")) => {
                    let (path, line) = self.place_by_check[&id].clone();
                    let why = format!(
                        "{:?} is the name of a service; `service_id` takes its id, {meant:?}",
                        check.service_id
                    );
                    self.add_error(&path, DefinitionFileError { line, why });
                }
                Some(_) | None => drop(self.checks.insert(id, check)),
            }
        }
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

const EXTENSIONS: [&str; 3] = ["json", "hcl", "toml"];

/// The rows that the leader registers for each member. Files cannot define them.
const RESERVED_IDS: [&str; 2] = ["service consul", "check serfhealth"];

/// Returns an id in lower case. Ids that differ only in case are equal.
pub(super) fn lowercase_id(id: &str) -> String {
    id.to_ascii_lowercase()
}

/// Refuses a file that uses a reserved id, or one id twice.
fn check_ids(file: &DefinitionFile) -> Result<(), DefinitionFileError> {
    let services = file.services.iter().map(|service| (service.line, service_and_check_ids(&service.definition)));
    let checks = file.checks.iter().map(|check| (check.line, vec![check_id(&check.definition)]));
    let mut ids_in_file = HashSet::new();
    for (line, ids) in services.chain(checks) {
        for id in ids {
            if RESERVED_IDS.contains(&id.as_str()) {
                let why = format!("the id {id} is reserved for this host as a member of the cluster; use another `id`");
                return Err(DefinitionFileError { line, why });
            }
            if let Some(id) = ids_in_file.replace(id) {
                let why = format!("the id of the {id} is defined twice; change one of them");
                return Err(DefinitionFileError { line, why });
            }
        }
    }
    Ok(())
}

fn check_id(check: &CheckDefinition) -> String {
    format!("check {}", lowercase_id(&check.id))
}

fn service_and_check_ids(service: &ServiceDefinition) -> Vec<String> {
    let checks = service.checks.iter().map(check_id);
    std::iter::once(format!("service {}", lowercase_id(&service.id))).chain(checks).collect()
}

/// Returns the files that are not hidden, sorted by name so that each start reads them in the same order.
fn list_files_sorted(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        if !is_hidden && !path.is_dir() {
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
        assert_eq!(definitions.services.keys().collect::<Vec<_>>(), ["b"], "two files define the id a");
        let mistakes: Vec<String> = definitions.errors.iter().map(ToString::to_string).collect();
        let place = dir.path().display();
        let expected = [
            format!("{place}/c.hcl:3: unknown field `prot`"),
            format!(
                "{place}/d.json:1: the id of the service a is defined twice, also in {place}/a.json; change one of them"
            ),
            format!(
                "{place}/e.json:1: the id check serfhealth is reserved for this host as a member of the cluster; use another `id`"
            ),
        ];
        assert_eq!(mistakes, expected);
    }

    #[test]
    fn a_definition_that_cannot_work_is_refused_with_its_line_and_the_rest_of_its_file_is_used() {
        let dir = tempfile::tempdir().unwrap();
        let text = r#"service { name = "web" id = "web1" }
            service { name = "db"
                address = "10.0.0.7:5432"
                check { args = ["/bin/true"] interval = "1s" } }
            check { name = "by-name" ttl = "1m"
                service_id = "web" }
            check { name = "by-id" ttl = "1m" service_id = "web1" }
            check { name = "of-application" ttl = "1m" service_id = "shop" }"#;
        std::fs::write(dir.path().join("all.hcl"), text).unwrap();
        let definitions = Definitions::read(dir.path());
        assert_eq!(definitions.services.keys().collect::<Vec<_>>(), ["web1"]);
        assert_eq!(definitions.checks.keys().collect::<Vec<_>>(), ["by-id", "of-application"]);
        assert_eq!(definitions.errors.iter().map(|error| error.line).collect::<Vec<_>>(), [3, 6]);
        assert_eq!(definitions.errors[1].why, r#""web" is the name of a service; `service_id` takes its id, "web1""#);
        assert!(definitions.has_script(&["/bin/true".to_owned()]), "the check that the catalog has keeps running");
    }

    #[test]
    fn a_file_with_another_extension_is_reported_only_if_it_was_meant_to_be_read() {
        let dir = tempfile::tempdir().unwrap();
        let service = "# The shop.\nservice {\n  name = \"shop\"\n}\n";
        let skipped = [("a", service), ("b.JSON", "{\n \"checks\": []}"), ("c.conf", "x"), ("d.tml", "[[services]]")];
        let others = [
            ("web.hcl.example", service),
            ("web.hcl~", service),
            ("web.conf.bak", service),
            ("web.disabled", service),
            ("README", "services are defined here"),
            ("check.sh", "#!/bin/sh\nservice=web\n"),
        ];
        for (name, text) in skipped.iter().chain(&others) {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        let definitions = Definitions::read(dir.path());
        assert_eq!(definitions.skipped_paths, skipped.map(|(name, _)| dir.path().join(name)));
        assert!(definitions.errors.is_empty() && definitions.services.is_empty());
    }

    #[test]
    fn a_missing_directory_yields_no_definitions() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Definitions::read(&dir.path().join("none")), Definitions::default());
    }
}

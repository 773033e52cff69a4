//! Layers of settings: defaults, file, environment and flags. Later layers override earlier ones, and each value knows its source.

use super::keys::{KEYS, Key, TypedKey, unknown_key_error};
use super::raw::RawValue;
use super::removed;
use super::value::{BadValue, SettingType, Value};
use crate::checks::DefinitionError;
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

/// The location where a value was set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Origin {
    Default,
    File { path: PathBuf, line: usize },
    EnvVariable { name: String },
    Flag { name: String },
}

/// A problem: its location, its description, and how to solve it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    location: String,
    /// The line in a file; 0 in other locations.
    pub(super) line: usize,
    text: String,
}

/// A setting of one layer.
#[derive(Debug)]
pub(super) struct Assignment {
    pub(super) key: &'static Key,
    pub(super) raw: RawValue,
    pub(super) origin: Origin,
}

/// The content of one source of settings: the file, the environment or the flags.
#[derive(Debug, Default)]
pub(super) struct Layer {
    pub(super) assignments: Vec<Assignment>,
    /// The problems that are found without interpreting values.
    pub(super) problems: Vec<Problem>,
    /// Ignored settings.
    pub(super) warnings: Vec<Problem>,
}

impl Layer {
    /// Reports a `section.key` that does not exist.
    pub(super) fn report_unknown_key(&mut self, path: &str, origin: &Origin) {
        match removed::warning_for_key(path) {
            Some(warning) => self.warnings.push(Problem::at(origin, warning)),
            None => self.problems.push(Problem::at(origin, unknown_key_error(path))),
        }
    }
}

/// The values of all keys that have one.
#[derive(Debug, Clone)]
pub(super) struct Settings {
    values: BTreeMap<&'static str, (Value, Origin)>,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => f.write_str("default"),
            Origin::File { path, line } => write!(f, "{}:{line}", path.display()),
            Origin::EnvVariable { name } => write!(f, "environment variable {name}"),
            Origin::Flag { name } => write!(f, "flag {name}"),
        }
    }
}

impl Problem {
    pub(super) fn at(origin: &Origin, text: impl Into<String>) -> Problem {
        let line = if let Origin::File { line, .. } = origin { *line } else { 0 };
        Problem { location: origin.to_string(), line, text: text.into() }
    }

    /// Returns a problem with the value of this key, which may be its default.
    pub(super) fn for_key(key: &Key, origin: &Origin, text: impl Into<String>) -> Problem {
        match origin {
            Origin::Default => Problem { location: format!("default of {}", key.path), line: 0, text: text.into() },
            Origin::File { .. } | Origin::EnvVariable { .. } | Origin::Flag { .. } => Problem::at(origin, text),
        }
    }

    /// Returns a mistake in a file that defines services.
    pub(crate) fn in_service_file(mistake: DefinitionError) -> Problem {
        let DefinitionError { path, line, why, .. } = mistake;
        Problem::at(&Origin::File { path, line }, why)
    }

    /// Returns a problem with the files that a section names.
    pub(crate) fn in_section(section: &str, text: String) -> Problem {
        Problem { location: format!("[{section}]"), line: 0, text }
    }

    /// Returns a problem that arises only because some of the new settings are pending until a restart.
    pub(super) fn with_pending_restart_note(self, pending: &[&'static str]) -> Problem {
        let text = format!("{} (as long as {} does not change, until a restart)", self.text, pending.join(" and "));
        Problem { text, ..self }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.location, self.text)
    }
}

impl Settings {
    pub(super) fn defaults() -> Settings {
        let mut values = BTreeMap::new();
        for key in KEYS.iter().filter(|key| key.has_default) {
            let raw = super::raw::parse_toml_value(key.default_or_example).expect("each default in the table is TOML");
            let value = key.kind.parse_value(&raw).expect("each default in the table fits its kind");
            values.insert(key.path, (value, Origin::Default));
        }
        Settings { values }
    }

    /// Adds the files that the service manager provides, as defaults.
    pub(super) fn put_credentials(&mut self, files: &[(&Key, PathBuf)]) {
        for (key, file) in files {
            self.values.insert(key.path, (Value::Path(file.clone()), Origin::Default));
        }
    }

    /// Adds a layer. A value that is invalid for its key is reported, and the value of the layer below stays, so that the rules
    /// between keys can still be checked.
    pub(super) fn apply_layer(&mut self, layer: Vec<Assignment>) -> Vec<Problem> {
        let mut problems = Vec::new();
        let mut set_here: BTreeMap<&'static str, Assignment> = BTreeMap::new();
        for given in layer {
            if let Some(before) = set_here.get(given.key.path).filter(|before| before.raw != given.raw) {
                let text = format!(
                    "sets `{}`, but {} sets it to another value; remove one of them",
                    given.key.path, before.origin
                );
                problems.push(Problem::at(&given.origin, text));
                continue;
            }
            match given.key.kind.parse_value(&given.raw) {
                Ok(value) => {
                    self.values.insert(given.key.path, (value, given.origin.clone()));
                }
                Err(bad) => problems.push(bad_value_problem(&given, bad)),
            }
            set_here.insert(given.key.path, given);
        }
        problems
    }

    /// Returns the keys whose values differ.
    pub(super) fn differing_keys(&self, other: &Settings) -> Vec<&'static Key> {
        KEYS.iter().filter(|key| self.value(key) != other.value(key)).collect()
    }

    /// Copies the value of a key from the other settings.
    pub(super) fn copy_value_from(&mut self, key: &Key, other: &Settings) {
        match other.values.get(key.path) {
            Some(found) => self.values.insert(key.path, found.clone()),
            None => self.values.remove(key.path),
        };
    }

    pub(super) fn origin(&self, key: &Key) -> Origin {
        self.values.get(key.path).map_or(Origin::Default, |(_, origin)| origin.clone())
    }

    pub(super) fn value(&self, key: &Key) -> Option<&Value> {
        self.values.get(key.path).map(|(value, _)| value)
    }

    pub(super) fn get<T: SettingType>(&self, key: &TypedKey<T>) -> T {
        // A test builds the defaults and the examples, and thereby reads every key.
        T::of(self.value(key)).expect("the kind of each key has values of its type")
    }
}

fn bad_value_problem(given: &Assignment, bad: BadValue) -> Problem {
    let origin = match (&given.origin, bad.line) {
        (Origin::File { path, .. }, Some(line)) => Origin::File { path: path.clone(), line },
        (origin, _) => origin.clone(),
    };
    Problem::at(&origin, format!("`{}` {}", given.key.path, bad.message))
}

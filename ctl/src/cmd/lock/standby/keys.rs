//! The keys that this host locks for its service.
//!
//! The service names the key. A host also locks each key that it has used before, until all hosts have the new one, so that neither a
//! rename nor an upgrade leaves two hosts without a common key.
//!
//! A host records each key before it uses it, and locks all recorded keys in one transaction. It drops the old keys when the upgrade is
//! finalized and every host reports the new key. The new key's fencing token continues that of the former key.
//!
//! A new host has no former key. So a holder takes no lock while the catalog shows a live host that runs the service under other keys only.
//! This check can miss a host, because the catalog lags.

use crate::{file::AtomicFile, output::Output};
use anyhow::Context as _;
use std::{fs, io::ErrorKind, path::PathBuf};

/// Followed by the name of a service, the key of its pair.
const KEY_PREFIX: &str = "konsul/locks/";
/// It is not the unit's `StateDirectory=`, because a full disk would then keep the emergency stop from starting.
const STATE_DIRECTORY: &str = "/var/lib/konsul-lock";

/// Returns the key of a service. The catalog ignores the case of a name.
pub(super) fn key_of(service: &str) -> String {
    format!("{KEY_PREFIX}{}", service.to_ascii_lowercase())
}

/// Returns the service that may have named this key.
pub(super) fn service_of(key: &str) -> Option<&str> {
    key.strip_prefix(KEY_PREFIX)
}

/// The keys that this host has used, with the newest last. The file has one on each line.
pub(super) struct Keys {
    pub(super) path: PathBuf,
    all: Vec<String>,
    output: Output,
}

impl Keys {
    pub(super) fn read(unit: &str, output: Output) -> anyhow::Result<Keys> {
        let path = PathBuf::from(format!("{STATE_DIRECTORY}/{unit}.keys"));
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            read => read.with_context(|| format!("read {}", path.display()))?,
        };
        let mut keys = Keys { path, all: Vec::new(), output };
        for key in text.lines().filter(|line| !line.is_empty()) {
            keys.put_last(key);
        }
        Ok(keys)
    }

    pub(super) fn all(&self) -> &[String] {
        &self.all
    }

    /// Returns the key that has the record, and that the holder reports.
    pub(super) fn current(&self) -> Option<&str> {
        self.all.last().map(String::as_str)
    }

    pub(super) fn former(&self) -> &[String] {
        self.all.split_last().map_or(&[], |(_, former)| former)
    }

    pub(super) fn adopt(&mut self, key: &str) {
        self.put_last(key);
        self.save();
    }

    pub(super) fn forget_former(&mut self) {
        self.output
            .note(&format!("all hosts have the new key, so this one no longer locks {}", self.former().join(", ")));
        self.all.drain(..self.former().len());
        self.save();
    }

    fn put_last(&mut self, key: &str) {
        self.all.retain(|known| known != key);
        self.all.push(key.to_owned());
    }

    /// A full disk must not keep the service from running.
    fn save(&self) {
        let text = self.all.join("\n") + "\n";
        let created = fs::create_dir_all(STATE_DIRECTORY).with_context(|| format!("create {STATE_DIRECTORY}"));
        if let Err(error) = created.and_then(|()| AtomicFile::save(self.path.clone(), text.as_bytes())) {
            self.output.warn(&format!("{error:#}"));
        }
    }
}

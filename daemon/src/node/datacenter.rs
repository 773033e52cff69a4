//! Stores the name of the datacenter that a server learned when it joined, or with which it formed its cluster.

use super::NodeError;
use crate::cluster::datacenter::ReportedDatacenter;
use crate::config::Config;
use konsul_replication::durable::{self, DurableError};
use std::io::ErrorKind;
use std::path::Path;

/// The file with the name in the data directory.
const DATACENTER_FILE: &str = "datacenter";

/// Stores the name, if there is one.
pub(super) fn store_name(config: &Config, reported: &ReportedDatacenter) -> Result<(), DurableError> {
    store_name_in(&config.storage.data_dir, reported)
}

/// Stores the name in this data directory.
pub(super) fn store_name_in(data_dir: &Path, reported: &ReportedDatacenter) -> Result<(), DurableError> {
    let Some(name) = &reported.0 else { return Ok(()) };
    durable::write(&data_dir.join(DATACENTER_FILE), name.as_bytes())
}

/// Returns the stored name, unless the configuration has one.
pub(super) fn load_unless_configured(config: &Config) -> Result<Option<String>, NodeError> {
    if config.cluster.datacenter.is_some() {
        return Ok(None);
    }
    let path = config.storage.data_dir.join(DATACENTER_FILE);
    match std::fs::read_to_string(&path) {
        Ok(name) => Ok(Some(name.trim_end().to_owned())),
        // A directory that this process cannot use is reported, with advice, when the storage is opened there.
        Err(error) if error.kind() == ErrorKind::NotFound || !path.exists() => Ok(None),
        Err(source) => Err(NodeError::ReadDatacenterFile { path, source }),
    }
}

/// Returns the stored name if this process has started with another one. Only a new process can use it.
pub(super) fn load_if_changed(config: &Config) -> Result<Option<String>, NodeError> {
    Ok(load_unless_configured(config)?.filter(|name| *name != config.http.datacenter))
}

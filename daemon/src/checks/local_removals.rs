//! Remembers which services of files this host has removed from the catalog itself, for its clients or because they stayed critical.
//! As in Consul, they stay away until the files are read again. The host restores those that it has lost in another way.

use super::definition_files::{Definitions, lowercase_id};
use konsul_api::sync::lock;
use konsul_state::CatalogWrite;
use std::collections::HashSet;
use std::sync::{Arc, Mutex};

/// The ids of the services, in lower case. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct LocalRemovals(Arc<Mutex<HashSet<String>>>);

impl LocalRemovals {
    /// Records the service of a file that this write removes. Called before the write, so that its effect never looks like a loss.
    pub(super) fn record(&self, write: &CatalogWrite<'_>, definitions: &Definitions) {
        let CatalogWrite::Deregister(deregistration) = write else { return };
        let service_id = lowercase_id(deregistration.service_id);
        if definitions.services.contains_key(&service_id) {
            lock(&self.0).insert(service_id);
        }
    }

    pub(super) fn has_service(&self, id: &str) -> bool {
        lock(&self.0).contains(id)
    }

    /// Forgets a service that a client has registered again.
    pub(super) fn forget_service(&self, id: &str) {
        lock(&self.0).remove(id);
    }

    pub(super) fn clear(&self) {
        lock(&self.0).clear();
    }
}

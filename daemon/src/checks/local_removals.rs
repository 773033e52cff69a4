//! Remembers which definitions of files this host has removed from the catalog itself, for its clients or because they stayed critical.
//! As in Consul, they stay away until the files are read again. The host restores what others remove.

use super::definition_files::{Definitions, lowercase_id};
use konsul_api::sync::lock;
use konsul_state::CatalogWrite;
use std::collections::HashSet;
use std::sync::{Arc, Mutex};

/// Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct LocalRemovals(Arc<Mutex<RemovedIds>>);

/// In lower case.
#[derive(Default)]
struct RemovedIds {
    services: HashSet<String>,
    checks: HashSet<String>,
}

impl LocalRemovals {
    /// Records which definitions of files this write removes: the checks that a registration replaces, or the check or service that is
    /// deregistered. Called before the write, so that its effect never looks like that of another client.
    pub(super) fn record(&self, write: &CatalogWrite<'_>, definitions: &Definitions) {
        let mut removed = lock(&self.0);
        if let CatalogWrite::Register(registration) = write
            && registration.replace_checks
            && let Some(service) = &registration.service
        {
            let replaced = definitions.all_checks().filter(|check| check.service_id.eq_ignore_ascii_case(service.id));
            removed.checks.extend(replaced.map(|check| lowercase_id(&check.id)));
        }
        if let CatalogWrite::Deregister(deregistration) = write {
            if definitions.all_checks().any(|check| check.id.eq_ignore_ascii_case(deregistration.check_id)) {
                removed.checks.insert(lowercase_id(deregistration.check_id));
            }
            let service_id = lowercase_id(deregistration.service_id);
            if definitions.services.contains_key(&service_id) {
                removed.services.insert(service_id);
            }
        }
    }

    pub(super) fn has_service(&self, id: &str) -> bool {
        lock(&self.0).services.contains(id)
    }

    pub(super) fn has_check(&self, id: &str) -> bool {
        lock(&self.0).checks.contains(id)
    }

    /// Forgets a service that a client has registered again.
    pub(super) fn forget_service(&self, id: &str) {
        lock(&self.0).services.remove(id);
    }

    /// Forgets a check that returns with its service.
    pub(super) fn forget_check(&self, id: &str) {
        lock(&self.0).checks.remove(id);
    }

    pub(super) fn clear(&self) {
        *lock(&self.0) = RemovedIds::default();
    }
}

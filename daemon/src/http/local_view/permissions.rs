//! The permissions that a client needs to change services and checks of this host.

use crate::acl::AclGuard;
use crate::checks::{CheckDefinition, Probe, ServiceDefinition};
use crate::http::agent_api::HostChange;
use crate::http::change::RequestedChange;
use crate::http::protocol::error::ApiError;
use crate::http::routes::catalog::permissions::{self, RegisteredRows};
use konsul_state::{Level, Resource};

/// Checks whether a client may change services and checks of this host.
pub(crate) struct PermissionChecker<'c, R> {
    pub(crate) guard: AclGuard,
    /// What is registered on this host.
    pub(crate) host_registrations: R,
    pub(crate) host: &'c str,
}

impl<R: RegisteredRows> PermissionChecker<'_, R> {
    pub(crate) fn check(&self, changes: &[HostChange<'_>]) -> Result<(), ApiError> {
        changes.iter().try_for_each(|change| self.authorize_change(*change))
    }

    fn authorize_change(&self, change: HostChange<'_>) -> Result<(), ApiError> {
        let HostChange::ServiceOrCheck(change) = change else {
            return Ok(self.guard.require(Resource::Node, self.host.as_bytes(), Level::Write)?);
        };
        match change {
            RequestedChange::RegisterService { service, .. } => self.authorize_service(service),
            RequestedChange::DeregisterService(id) => self.authorize_existing_service(id),
            RequestedChange::RegisterCheck(check) => self.authorize_check(check),
            RequestedChange::DeregisterCheck(id) | RequestedChange::Report { check_id: id, .. } => {
                self.refuse_guessed_check(id)?;
                self.authorize_existing_check(id)
            }
        }
    }

    /// Checks the permission to change the service with this id. An unknown id passes, unless that would let a client that may change no
    /// service find hidden ones by guessing their ids.
    fn authorize_existing_service(&self, id: &str) -> Result<(), ApiError> {
        let guard = &self.guard;
        let name = self.host_registrations.service_name(self.host, id)?;
        let must_hide_existence =
            guard.hides_id(Resource::Service, name) && !guard.allows_writing_any(Resource::Service);
        if must_hide_existence {
            // The refusal names the id, so it is the same whether a hidden service exists or not.
            guard.require(Resource::Service, id.as_bytes(), Level::Write)?;
        } else if let Some(name) = name {
            guard.require(Resource::Service, name.as_bytes(), Level::Write)?;
        }
        Ok(())
    }

    /// Keeps a client from finding hidden checks by guessing their ids. If the client may not see whether this check exists, it needs the
    /// permission to write the host or at least one service.
    fn refuse_guessed_check(&self, id: &str) -> Result<(), ApiError> {
        let PermissionChecker { guard, host_registrations: rows, host } = self;
        let is_hidden = match rows.service_of_check(host, id)? {
            // The check belongs to the host.
            Some("") => guard.hides(Resource::Node, host),
            Some(service_id) => guard.hides_id(Resource::Service, rows.service_name(host, service_id)?),
            // There is no such check. The id could belong to the host or to any service.
            None => guard.hides(Resource::Node, host) || guard.hides_id(Resource::Service, None),
        };
        if is_hidden && !guard.allows_writing_any(Resource::Service) {
            guard.require(Resource::Node, host.as_bytes(), Level::Write)?;
        }
        Ok(())
    }

    /// Checks the permission to change the check with this id, if it exists.
    fn authorize_existing_check(&self, id: &str) -> Result<(), ApiError> {
        permissions::authorize_existing_check(&self.guard, &self.host_registrations, self.host, id)
    }

    fn authorize_service(&self, wanted: &ServiceDefinition) -> Result<(), ApiError> {
        permissions::authorize_service(&self.guard, &self.host_registrations, self.host, &wanted.id, &wanted.name)?;
        wanted.checks.iter().try_for_each(|check| {
            self.authorize_alias(check)?;
            self.authorize_existing_check(&check.id)
        })
    }

    /// Checks the permissions for an alias check. It copies the status of other checks, so the client must be allowed to read those.
    fn authorize_alias(&self, wanted: &CheckDefinition) -> Result<(), ApiError> {
        let Probe::Alias { node, service_id } = &wanted.job.probe else { return Ok(()) };
        let node = if node.is_empty() { self.host } else { node.as_str() };
        self.guard.require(Resource::Node, node.as_bytes(), Level::Read)?;
        if service_id.is_empty() {
            return Ok(());
        }
        // A service that is not registered yet will most likely have its id as its name.
        let name = self.host_registrations.service_name(node, service_id)?.unwrap_or(service_id);
        if self.guard.hides(Resource::Service, name) {
            // The refusal is the same as for an id that does not exist.
            self.guard.require(Resource::Service, service_id.as_bytes(), Level::Read)?;
        }
        Ok(self.guard.require(Resource::Service, name.as_bytes(), Level::Read)?)
    }

    fn authorize_check(&self, wanted: &CheckDefinition) -> Result<(), ApiError> {
        self.authorize_alias(wanted)?;
        permissions::authorize_check(&self.guard, &self.host_registrations, self.host, &wanted.id, &wanted.service_id)
    }
}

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
    /// Returns an error that names the missing permission, as Consul's agents do.
    pub(crate) fn check(&self, changes: &[HostChange<'_>]) -> Result<(), ApiError> {
        changes.iter().try_for_each(|change| self.authorize_change(*change)).map_err(|error| match error {
            ApiError::Denied { denied, .. } => ApiError::Denied { denied, text_names_permission: true },
            other => other,
        })
    }

    fn authorize_change(&self, change: HostChange<'_>) -> Result<(), ApiError> {
        let HostChange::ServiceOrCheck(change) = change else {
            return Ok(self.guard.require(Resource::Node, self.host.as_bytes(), Level::Write)?);
        };
        match change {
            RequestedChange::RegisterService { service, .. } => self.authorize_service(service),
            RequestedChange::DeregisterService(id) => match self.host_registrations.service_name(self.host, id)? {
                Some(name) => {
                    permissions::authorize_service(&self.guard, &self.host_registrations, self.host, id, name)
                }
                None => Ok(()),
            },
            RequestedChange::RegisterCheck(check) => self.authorize_check(check),
            RequestedChange::DeregisterCheck(id) | RequestedChange::Report { check_id: id, .. } => {
                self.authorize_existing_check(id)
            }
        }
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

    /// Checks the permissions for an alias check. It copies the status and output of other checks, so the client must be allowed to read
    /// those.
    fn authorize_alias(&self, wanted: &CheckDefinition) -> Result<(), ApiError> {
        let Probe::Alias { node, service_id } = &wanted.job.probe else { return Ok(()) };
        let node = if node.is_empty() { self.host } else { node.as_str() };
        self.guard.require(Resource::Node, node.as_bytes(), Level::Read)?;
        if service_id.is_empty() {
            return Ok(());
        }
        // A service that is not registered yet will most likely have its id as its name.
        let name = self.host_registrations.service_name(node, service_id)?.unwrap_or(service_id);
        Ok(self.guard.require(Resource::Service, name.as_bytes(), Level::Read)?)
    }

    fn authorize_check(&self, wanted: &CheckDefinition) -> Result<(), ApiError> {
        self.authorize_alias(wanted)?;
        permissions::authorize_check(&self.guard, &self.host_registrations, self.host, (&wanted.id, &wanted.service_id))
    }
}

//! Selects the instances of a service that DNS clients may use, and gives each its weight.

use super::config::RecordRules;
use crate::acl::AclGuard;
use crate::checks::{checks_with_host, without_drain_marks};
use crate::prepared_query::selects_instance;
use konsul_api::prepared_query::PreparedQuery;
use konsul_state::{Check, CheckStatus, Instance, Row, Service, StateError, View};

/// An instance that clients may use.
pub(super) struct UsableInstance<'v> {
    pub(super) instance: Instance<'v>,
    pub(super) weight: u16,
}

impl<'v> UsableInstance<'v> {
    fn new(instance: Instance<'v>, weight: u32) -> UsableInstance<'v> {
        UsableInstance { instance, weight: u16::try_from(weight).unwrap_or(u16::MAX) }
    }
}

/// The instances of a service that clients may use, sorted by the name of their host.
pub(super) struct Selection<'v> {
    pub(super) usable: Vec<UsableInstance<'v>>,
    /// Instances that are being drained are selected only if there are no others.
    pub(super) has_only_drained: bool,
}

impl<'v> Selection<'v> {
    /// Selects the instances with this tag that have no critical check.
    pub(super) fn for_service(
        view: &'v View,
        guard: &AclGuard,
        rules: &RecordRules,
        name: &str,
        tag: Option<&str>,
    ) -> Result<Selection<'v>, StateError> {
        Selection::by_weight(view, name, |instance, checks| {
            let service = &instance.service.value;
            if let Some(tag) = tag
                && !has_tag(service, tag)
            {
                return None;
            }
            if !guard.may_see_instance(instance) {
                return None;
            }
            match worst_status(checks) {
                CheckStatus::Passing => Some(service.weight_passing),
                CheckStatus::Warning if !rules.only_passing => Some(service.weight_warning),
                CheckStatus::Warning | CheckStatus::Critical => None,
            }
        })
    }

    /// Selects the instances in this datacenter that a prepared query asks for.
    pub(super) fn for_query(
        view: &'v View,
        guard: &AclGuard,
        query: &PreparedQuery,
    ) -> Result<Selection<'v>, StateError> {
        Selection::by_weight(view, &query.service.service, |instance, checks| {
            if !guard.may_see_instance(instance) || !selects_instance(&query.service, instance, checks) {
                return None;
            }
            match worst_status(checks) {
                CheckStatus::Passing => Some(instance.service.value.weight_passing),
                CheckStatus::Warning | CheckStatus::Critical => Some(instance.service.value.weight_warning),
            }
        })
    }

    /// Selects the instances to which `weigh` gives a weight. `weigh` receives the checks of an instance and of its host. If it accepts no
    /// instance, selects those that it rejects only because they are being drained.
    fn by_weight(
        view: &'v View,
        name: &str,
        weigh: impl Fn(&Instance<'_>, &[Row<Check<'_>>]) -> Option<u32>,
    ) -> Result<Selection<'v>, StateError> {
        let mut usable = Vec::new();
        let mut drained = Vec::new();
        for instance in view.instances(name)? {
            let checks = checks_with_host(view, instance.node.value.name, instance.service.value.id)?;
            if let Some(weight) = weigh(&instance, &checks) {
                usable.push(UsableInstance::new(instance, weight));
            } else if let Some(other_checks) = without_drain_marks(&checks)
                && let Some(weight) = weigh(&instance, &other_checks)
            {
                drained.push(UsableInstance::new(instance, weight));
            }
        }
        let has_only_drained = usable.is_empty() && !drained.is_empty();
        Ok(Selection { usable: if has_only_drained { drained } else { usable }, has_only_drained })
    }
}

fn has_tag(service: &Service<'_>, wanted: &str) -> bool {
    service.tags.iter().flatten().any(|tag| tag.eq_ignore_ascii_case(wanted))
}

pub(super) fn worst_status(checks: &[Row<Check<'_>>]) -> CheckStatus {
    checks.iter().map(|check| check.value.status).max().unwrap_or(CheckStatus::Passing)
}

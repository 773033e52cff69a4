//! What the reboot of a host does to its services, and whether they work again afterwards. Only reads the catalog.

use crate::checks::is_ready_standby;
use konsul_api::number::to_u64;
use konsul_state::{CheckStatus, RegistrationOrigin, Row, StateError, View, fields};
use std::collections::BTreeMap;

/// The services that lose their best instances with a host.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RebootImpact {
    /// These have instances on no other host, so waiting does not help.
    pub only_here: Vec<String>,
    /// These have instances on other hosts, but all of those have a worse status.
    pub failing_elsewhere: Vec<String>,
}

/// What worked on a host before its reboot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HealthBaseline {
    services: Vec<ServiceBaseline>,
    /// The checks of the host itself that passed.
    check_ids: Vec<String>,
}

fields!(HealthBaseline { services, check_ids });

/// Instances are counted, because many applications register with a new id at each start.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ServiceBaseline {
    name: String,
    /// The best status on the host. An instance counts if its status is at least as good.
    status: CheckStatus,
    host_count: u64,
    cluster_count: u64,
}

fields!(ServiceBaseline { name, status, host_count, cluster_count });

/// The statuses of the instances of one service on a host.
struct LocalService<'v> {
    name: &'v str,
    statuses: Vec<CheckStatus>,
}

impl LocalService<'_> {
    /// Returns the best status; `None`: no instance works.
    fn working_status(&self) -> Option<CheckStatus> {
        self.statuses.iter().copied().min().filter(|best| *best != CheckStatus::Critical)
    }

    fn count_as_good_as(&self, status: CheckStatus) -> u64 {
        to_u64(self.statuses.iter().filter(|own| **own <= status).count())
    }
}

/// A standby counts as passing: it takes over from a host that reboots, and that host returns as one.
fn instance_status(view: &View, host: &str, id: &str) -> Result<CheckStatus, StateError> {
    if is_ready_standby(view, host, id)? {
        return Ok(CheckStatus::Passing);
    }
    let checks = view.checks_of_instance(host, id)?.into_iter().chain(view.checks_of_instance(host, "")?);
    Ok(checks.map(|row| row.value.status).max().unwrap_or(CheckStatus::Passing))
}

/// Returns the services of a host by their names in lower case. The rule of the majority covers the service of the servers.
fn local_services<'v>(view: &'v View, host: &str) -> Result<BTreeMap<String, LocalService<'v>>, StateError> {
    let mut services = BTreeMap::new();
    for Row { value: service, .. } in view.services_of_node(host)? {
        if service.origin != RegistrationOrigin::Cluster {
            let new = || LocalService { name: service.name, statuses: Vec::new() };
            let local = services.entry(service.name.to_ascii_lowercase()).or_insert_with(new);
            local.statuses.push(instance_status(view, host, service.id)?);
        }
    }
    Ok(services)
}

fn count_in_cluster(view: &View, service: &str, status: CheckStatus) -> Result<u64, StateError> {
    let mut count = 0;
    for instance in view.instances(service)? {
        count += u64::from(instance_status(view, instance.node.value.name, instance.service.value.id)? <= status);
    }
    Ok(count)
}

impl RebootImpact {
    pub fn of_host(view: &View, host: &str) -> Result<RebootImpact, StateError> {
        let mut impact = RebootImpact::default();
        'services: for service in local_services(view, host)?.into_values() {
            let Some(status) = service.working_status() else { continue };
            let mut others = view.instances(service.name)?;
            others.retain(|instance| !instance.node.value.name.eq_ignore_ascii_case(host));
            for other in &others {
                if instance_status(view, other.node.value.name, other.service.value.id)? <= status {
                    continue 'services;
                }
            }
            let list = if others.is_empty() { &mut impact.only_here } else { &mut impact.failing_elsewhere };
            list.push(service.name.to_owned());
        }
        Ok(impact)
    }
}

impl HealthBaseline {
    pub(super) fn of_host(view: &View, host: &str) -> Result<HealthBaseline, StateError> {
        let mut baseline = HealthBaseline::default();
        for service in local_services(view, host)?.into_values() {
            let Some(status) = service.working_status() else { continue };
            baseline.services.push(ServiceBaseline {
                name: service.name.to_owned(),
                status,
                host_count: service.count_as_good_as(status),
                cluster_count: count_in_cluster(view, service.name, status)?,
            });
        }
        let checks = view.checks_of_instance(host, "")?.into_iter().map(|row| row.value);
        let passing = checks.filter(|check| check.status == CheckStatus::Passing);
        baseline.check_ids = passing.map(|check| check.id.to_owned()).collect();
        Ok(baseline)
    }

    /// Names the checks of the host, or else its services, that do not work as before.
    pub fn regressions(&self, view: &View, host: &str) -> Result<Vec<String>, StateError> {
        let mut found = Vec::new();
        for id in &self.check_ids {
            if view.check(host, id)?.is_some_and(|row| row.value.status != CheckStatus::Passing) {
                found.push(format!("the check {id}"));
            }
        }
        if !found.is_empty() {
            return Ok(found);
        }
        let services = local_services(view, host)?;
        for before in &self.services {
            let local = services.get(&before.name.to_ascii_lowercase());
            let working = local.map_or(0, |local| local.count_as_good_as(before.status));
            if working >= before.host_count {
                continue;
            }
            // A scheduler, such as Nomad, may have moved the instances to other hosts.
            let is_gone = local.is_none_or(|local| to_u64(local.statuses.len()) == working);
            if !is_gone || count_in_cluster(view, &before.name, before.status)? < before.cluster_count {
                found.push(format!("the service {}", before.name));
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::ScratchState;
    use CheckStatus::{Critical, Passing, Warning};
    use konsul_state::{
        CatalogWrite, Check, Command, CommandTimes, FormCluster, Index, Node, Registration, Service, VERSION_MAX,
        prepend_times,
    };

    /// The host, the id and the status of each instance of the service `web`.
    type Instances<'a> = &'a [(&'a str, &'a str, CheckStatus)];

    fn state_with(instances: Instances<'_>) -> ScratchState {
        let scratch = ScratchState::create(&std::env::temp_dir()).unwrap();
        let mut commands = vec![Command::Form(FormCluster { cluster_id: [7; 16], version: VERSION_MAX })];
        commands.extend(instances.iter().map(|&(name, id, status)| {
            Command::Catalog(CatalogWrite::Register(Registration {
                node: Node { name, address: "10.0.0.1", ..Node::default() },
                service: Some(Service { id, name: "web", ..Service::default() }),
                checks: vec![Check { id, service_id: id, status, ..Check::default() }],
                ..Registration::default()
            }))
        }));
        let mut batch = scratch.store().batch().unwrap();
        for (index, command) in (1..).zip(commands) {
            let mut bytes = Vec::new();
            command.encode(&mut bytes);
            batch.apply(Index::new(index), &prepend_times(CommandTimes::default(), &bytes)).unwrap();
        }
        batch.commit().unwrap();
        scratch
    }

    #[test]
    fn a_reboot_waits_only_for_a_service_whose_other_instances_are_worse() {
        // Columns: the instances, whether the reboot of host `a` interrupts the service, whether it has to wait.
        let table: [(Instances<'_>, bool, bool); 9] = [
            (&[("a", "1", Passing), ("b", "1", Passing)], false, false),
            (&[("a", "1", Passing), ("b", "1", Critical), ("c", "1", Passing)], false, false),
            (&[("a", "1", Passing), ("b", "1", Critical)], false, true),
            (&[("a", "1", Passing), ("b", "1", Warning)], false, true),
            (&[("a", "1", Warning), ("b", "1", Warning)], false, false),
            (&[("a", "1", Warning), ("b", "1", Critical)], false, true),
            (&[("a", "1", Critical), ("b", "1", Critical)], false, false),
            (&[("a", "1", Passing)], true, false),
            (&[("a", "1", Passing), ("a", "2", Critical)], true, false),
        ];
        for (instances, interrupts, waits) in table {
            let impact = RebootImpact::of_host(&state_with(instances).store().view().unwrap(), "A").unwrap();
            let found = [impact.only_here, impact.failing_elsewhere].map(|services| services == ["web"]);
            assert_eq!(found, [interrupts, waits], "{instances:?}");
        }
    }

    #[test]
    fn a_host_has_recovered_when_as_many_instances_work_as_before() {
        let before: Instances<'_> = &[("a", "1", Passing), ("a", "2", Critical), ("b", "1", Passing)];
        let baseline = HealthBaseline::of_host(&state_with(before).store().view().unwrap(), "a").unwrap();
        let table: [(&str, Instances<'_>, bool); 7] = [
            ("as before", before, true),
            ("with a new id", &[("a", "3", Passing)], true),
            ("moved to another host", &[("b", "1", Passing), ("c", "1", Passing)], true),
            ("critical", &[("a", "1", Critical), ("b", "1", Passing)], false),
            (
                "critical, with a further instance",
                &[("a", "1", Critical), ("b", "1", Passing), ("c", "1", Passing)],
                false,
            ),
            ("warning", &[("a", "1", Warning), ("b", "1", Passing)], false),
            ("not registered again", &[("b", "1", Passing)], false),
        ];
        for (about, after, has_recovered) in table {
            let found = baseline.regressions(&state_with(after).store().view().unwrap(), "a").unwrap();
            assert_eq!(found.is_empty(), has_recovered, "{about}: {found:?}");
        }
    }
}

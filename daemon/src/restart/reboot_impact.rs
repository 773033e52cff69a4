//! What the reboot of a host does to its services, and whether they work again afterwards. Reads the facts from the state, and leaves the
//! decisions to [`konsul_api::availability`].

use crate::checks::{awaits_rare_report, checks_with_host, instance_state, is_maintenance};
use konsul_api::availability::{Baseline, InstanceFacts, InstanceState, Obstacle, Rollout, Stop};
use konsul_api::kv::{JobRun, RESTART_TURN_PREFIX, RolloutRecord};
use konsul_api::number::to_u64;
use konsul_api::restart_impact::ServiceImpact;
use konsul_api::unit_report::{UnitState, holder_of};
use konsul_state::{Check, CheckStatus, RegistrationOrigin, Row, StateError, View, fields};
use std::collections::BTreeMap;

/// What stands against the reboot of a host, apart from the reboot lock and the quorum.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RebootImpact {
    pub obstacle: Option<String>,
    /// The services and tags that no other host serves.
    pub interruptions: Vec<String>,
    /// The holder units whose services have to move first.
    pub active_holders: Vec<String>,
    /// The holder units whose services work on no other host.
    pub uncovered_holders: Vec<String>,
}

/// What worked on a host before its reboot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HealthBaseline {
    services: Vec<ServiceBaseline>,
    /// The checks of the host itself that passed.
    check_ids: Vec<String>,
}

fields!(HealthBaseline { services, check_ids });

/// The stored form of a [`Baseline`].
#[derive(Debug, Clone, PartialEq, Eq)]
struct ServiceBaseline {
    name: String,
    /// Critical for a standby. Records from before 1.0.0 have passing instead.
    status: CheckStatus,
    host_count: u64,
    cluster_count: u64,
}

fields!(ServiceBaseline { name, status, host_count, cluster_count });

/// Returns the names of a host's services, by their lower case. The quorum covers the service of the servers.
fn local_services<'v>(view: &'v View, host: &str) -> Result<BTreeMap<String, &'v str>, StateError> {
    let services = view.services_of_node(host)?.into_iter().map(|row| row.value);
    let own = services.filter(|service| service.origin != RegistrationOrigin::Cluster);
    Ok(own.map(|service| (service.name.to_ascii_lowercase(), service.name)).collect())
}

/// Returns all instances of a service, each in the state that its checks indicate, except the ignored ones.
fn read_instances<'v>(
    view: &'v View,
    service: &str,
    is_ignored: fn(&Check<'_>) -> bool,
) -> Result<Vec<InstanceFacts<'v>>, StateError> {
    let mut instances = Vec::new();
    for instance in view.instances(service)? {
        let host = instance.node.value.name;
        let checks = checks_with_host(view, host, instance.service.value.id)?;
        let state = instance_state(checks.iter().map(|row| &row.value).filter(|check| !is_ignored(check)));
        instances.push(InstanceFacts { host, tags: instance.service.value.tags.unwrap_or_default(), state });
    }
    Ok(instances)
}

/// The holder unit of a pair.
struct Holder<'v> {
    unit: &'v str,
    is_active: bool,
}

fn local_holder<'v>(view: &'v View, host: &str, service: &str) -> Result<Option<Holder<'v>>, StateError> {
    for instance in view.services_of_node(host)?.iter().filter(|row| row.value.name.eq_ignore_ascii_case(service)) {
        // The host signals the unit that the output names, so a check whose output a client may write does not count.
        for check in view.checks_of_instance(host, instance.value.id)?.iter().filter(|row| row.value.kind == "unit") {
            if let Some(unit) = holder_of(check.value.output) {
                return Ok(Some(Holder {
                    unit,
                    is_active: UnitState::of(check.value.output) == Some(UnitState::Active),
                }));
            }
        }
    }
    Ok(None)
}

/// Returns the rollout locks, by the name of their service in lower case.
fn rollouts(view: &View) -> Result<BTreeMap<String, Rollout>, StateError> {
    let mut rollouts = BTreeMap::new();
    for entry in view.kv_entries_after(RESTART_TURN_PREFIX.as_bytes(), None)? {
        let entry = entry?;
        let key = String::from_utf8_lossy(entry.key).into_owned();
        // Any other value is no lock: no watch would ever release it.
        if let Ok(RolloutRecord { host, .. }) = serde_json::from_slice(entry.value) {
            rollouts.insert(key[RESTART_TURN_PREFIX.len()..].to_ascii_lowercase(), Rollout { key, host });
        }
    }
    Ok(rollouts)
}

/// Returns the key of a `konsulctl lock --once-per` that runs on this host. No host would repeat that job in its period.
fn running_job(view: &View, host: &str) -> Result<Option<String>, StateError> {
    for session in view.sessions_of_node(host)? {
        // The session of a job holds no other key.
        if let Some(entry) = view.keys_of_session(session.value.id, 1)?.first()
            && serde_json::from_slice::<JobRun>(entry.value).is_ok_and(|run| run.exit_code.is_none())
        {
            return Ok(Some(konsul_api::text::escape_single_line(entry.key)));
        }
    }
    Ok(None)
}

/// Returns the effect of a reboot on each service of a host.
pub fn service_impacts(view: &View, host: &str) -> Result<Vec<ServiceImpact>, StateError> {
    let stop = Stop { host, is_automatic: false, rebooting_host: None };
    let mut impacts = Vec::new();
    for name in local_services(view, host)?.into_values() {
        let instances = read_instances(view, name, |_| false)?;
        let others = instances.iter().filter(|instance| !instance.is_on(host) && instance.state.works()).count();
        let interrupted = stop.interruptions(name, &instances);
        impacts.push(ServiceImpact { name: name.to_owned(), others: to_u64(others), interrupted });
    }
    Ok(impacts)
}

impl RebootImpact {
    /// Reports one obstacle, in this order: a maintenance (only if the timer asks, which is `is_automatic`), the first obstacle of a
    /// service with all services that have the same one, or a running job.
    pub fn of_host(view: &View, host: &str, is_automatic: bool) -> Result<RebootImpact, StateError> {
        // The holder of the reboot lock is an obstacle for all other hosts, whatever their services.
        let stop = Stop { host, is_automatic, rebooting_host: None };
        let rollouts = rollouts(view)?;
        let mut interruptions = Vec::new();
        let mut active_holders = Vec::new();
        let mut uncovered_holders = Vec::new();
        let mut blocked: Vec<(Obstacle, &str)> = Vec::new();
        for (lowercase, name) in local_services(view, host)? {
            let instances = read_instances(view, name, |_| false)?;
            interruptions.extend(stop.interruptions(name, &instances));
            let mut obstacle = stop.obstacle(&instances, rollouts.get(&lowercase));
            if let Some(holder) = local_holder(view, host, name)? {
                obstacle = obstacle.or_else(|| stop.obstacle_of_pair(&instances, holder.is_active));
                let has_standby =
                    instances.iter().any(|other| !other.is_on(host) && other.state == InstanceState::Standby);
                if holder.is_active && (has_standby || obstacle.is_some()) {
                    active_holders.push(holder.unit.to_owned());
                }
                if !instances.iter().any(|other| !other.is_on(host) && other.state.is_active()) {
                    uncovered_holders.push(holder.unit.to_owned());
                }
            }
            if let Some(obstacle) = obstacle {
                blocked.push((obstacle, name));
            }
        }
        let obstacle = if is_automatic && view.checks_of_node(host)?.iter().any(|row| is_maintenance(&row.value)) {
            Some(format!("{host} or one of its services is in maintenance"))
        } else if let Some((first, _)) = blocked.first() {
            let names: Vec<&str> = blocked.iter().filter(|(other, _)| other == first).map(|(_, name)| *name).collect();
            Some(first.describe(&names.join(", ")))
        } else {
            running_job(view, host)?.map(|key| format!("the job {key} is running on {host}"))
        };
        Ok(RebootImpact { obstacle, interruptions, active_holders, uncovered_holders })
    }
}

impl HealthBaseline {
    pub(super) fn of_host(view: &View, host: &str) -> Result<HealthBaseline, StateError> {
        let mut baseline = HealthBaseline::default();
        for name in local_services(view, host)?.into_values() {
            let Some(before) = Baseline::of(host, &read_instances(view, name, |_| false)?) else { continue };
            baseline.services.push(ServiceBaseline {
                name: name.to_owned(),
                status: match before.state {
                    InstanceState::Passing => CheckStatus::Passing,
                    InstanceState::Warning => CheckStatus::Warning,
                    InstanceState::Standby
                    | InstanceState::Failing
                    | InstanceState::FailedStandby
                    | InstanceState::Stopped
                    | InstanceState::ShuttingDown
                    | InstanceState::Maintenance => CheckStatus::Critical,
                },
                host_count: before.host_count,
                cluster_count: before.cluster_count.unwrap_or(u64::MAX),
            });
        }
        let checks = view.checks_of_instance(host, "")?.into_iter().map(|row| row.value);
        let passing = checks.filter(|check| check.status == CheckStatus::Passing);
        baseline.check_ids = passing.map(|check| check.id.to_owned()).collect();
        Ok(baseline)
    }

    /// Names the checks of the host, or else its services, that do not work as before. A boot makes each check critical until its next
    /// result.
    pub fn regressions(&self, view: &View, host: &str) -> Result<Vec<String>, StateError> {
        let is_failing =
            |row: Row<Check<'_>>| row.value.status != CheckStatus::Passing && !awaits_rare_report(&row.value);
        let mut regressions = Vec::new();
        for id in &self.check_ids {
            if view.check(host, id)?.is_some_and(is_failing) {
                regressions.push(format!("the check {id}"));
            }
        }
        if !regressions.is_empty() {
            return Ok(regressions);
        }
        for ServiceBaseline { name, status, host_count, cluster_count } in &self.services {
            let state = match status {
                CheckStatus::Passing => InstanceState::Passing,
                CheckStatus::Warning => InstanceState::Warning,
                CheckStatus::Critical => InstanceState::Standby,
            };
            let before = Baseline { state, host_count: *host_count, cluster_count: Some(*cluster_count) };
            let instances = read_instances(view, name, awaits_rare_report)?;
            if !before.is_met(host, &instances) || !before.is_served(&instances) {
                regressions.push(format!("the service {name}"));
            }
        }
        Ok(regressions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::CheckDefinition;
    use konsul_api::catalog::OUTPUT_AFTER_REBOOT;
    use konsul_replication::storage::ScratchState;
    use konsul_state::{
        CatalogWrite, Command, CommandTimes, FormCluster, Index, Node, Registration, Service, VERSION_MAX,
        prepend_times,
    };

    /// Returns a state in which host `a` has an instance with a TTL check, and a check of its own with the same result.
    fn state_with(ttl: &str, status: CheckStatus, output: &str) -> ScratchState {
        let definition = CheckDefinition::parse(format!(r#"{{"Name": "c", "TTL": "{ttl}"}}"#).as_bytes()).unwrap();
        let agent_run_spec = &definition.job.encode();
        let of_host = Check { id: "own", status, output, agent_run_spec, ..Check::default() };
        let registration = Registration {
            node: Node { name: "a", address: "10.0.0.1", ..Node::default() },
            service: Some(Service { id: "report", name: "report", ..Service::default() }),
            checks: vec![Check { id: "report", service_id: "report", ..of_host.clone() }, of_host],
            ..Registration::default()
        };
        state_of(vec![registration])
    }

    fn state_of(registrations: Vec<Registration<'_>>) -> ScratchState {
        let registrations = registrations.into_iter().map(|rows| Command::Catalog(CatalogWrite::Register(rows)));
        let form = Command::Form(FormCluster { cluster_id: [7; 16], version: VERSION_MAX });
        let scratch = ScratchState::create(&std::env::temp_dir()).unwrap();
        let mut batch = scratch.store().batch().unwrap();
        for (index, command) in (1..).zip(std::iter::once(form).chain(registrations)) {
            let mut bytes = Vec::new();
            command.encode(&mut bytes);
            batch.apply(Index::new(index), &prepend_times(CommandTimes::default(), &bytes)).unwrap();
        }
        batch.commit().unwrap();
        scratch
    }

    #[test]
    fn a_reboot_waits_for_the_next_report_of_a_ttl_check_unless_that_may_take_hours() {
        let before = state_with("30s", CheckStatus::Passing, "");
        let baseline = HealthBaseline::of_host(&before.store().view().unwrap(), "a").unwrap();
        for (ttl, output, has_recovered) in
            [("30s", OUTPUT_AFTER_REBOOT, false), ("25h", OUTPUT_AFTER_REBOOT, true), ("25h", "failed", false)]
        {
            let after = state_with(ttl, CheckStatus::Critical, output);
            let found = baseline.regressions(&after.store().view().unwrap(), "a").unwrap();
            assert_eq!(found.is_empty(), has_recovered, "{ttl}, {output}: {found:?}");
        }
    }

    #[test]
    fn a_pair_that_has_failed_on_both_hosts_is_no_obstacle_but_has_not_moved() {
        const HOLDER: &str = "konsul-failover@web.service";
        let failed = format!("standby [state=failed unit={HOLDER}]");
        let active = format!("running [state=active unit={HOLDER}]");
        let instance = |name, status, output| Registration {
            node: Node { name, address: "10.0.0.1", ..Node::default() },
            service: Some(Service { id: "web", name: "web", ..Service::default() }),
            checks: vec![Check { id: "holder", service_id: "web", kind: "unit", status, output, ..Check::default() }],
            ..Registration::default()
        };
        for (status, output, uncovered) in
            [(CheckStatus::Critical, &failed, &[HOLDER][..]), (CheckStatus::Passing, &active, &[])]
        {
            let state = state_of(vec![
                instance("a", CheckStatus::Critical, failed.as_str()),
                instance("b", status, output.as_str()),
            ]);
            let impact = RebootImpact::of_host(&state.store().view().unwrap(), "a", false).unwrap();
            assert_eq!(impact.obstacle, None);
            assert_eq!(impact.uncovered_holders, uncovered);
        }
    }
}

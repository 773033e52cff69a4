//! Reads from the catalog what a holder knows about the instances of its service.

use super::policy::{Health, Successor};
use crate::client::{Client, path::Path};
use konsul_api::{
    availability::InstanceState,
    catalog::{Check, Instance, OUTPUT_AFTER_REBOOT, is_maintenance_check},
    unit_report::{UnitReport, UnitState, key_word, text_of},
};
use std::collections::BTreeMap;

/// The longest part of a check's output that becomes the cause of a failure.
const OUTPUT_CHARS_MAX: usize = 150;

/// The instances of one service. It is empty if that is not registered on this host, or if the token hides it.
#[derive(Default)]
pub(super) struct Pair {
    /// The check of the holder unit, which names the host and the service.
    pub(super) own: Option<Check>,
    /// The checks of the instance on this host, and those of the host.
    own_checks: Vec<Check>,
    /// The instances on other hosts.
    pub(super) others: Vec<Instance>,
    /// Whether the service may be registered all the same: only the first result of a check shows its unit, and takes up to a second.
    pub(super) is_pending: bool,
}

impl Pair {
    /// Reads the service that has a check of this holder unit on this host. Of several, the first name counts.
    pub(super) async fn read(holder: &str, client: &Client) -> anyhow::Result<Pair> {
        let local_checks: BTreeMap<String, Check> = client.get("/v1/agent/checks").await?;
        let is_pending = local_checks.values().any(is_unprobed_unit);
        let of_holder = local_checks.into_values().filter(|check| check.holder() == Some(holder));
        let Some(own) = of_holder.min_by_key(|check| check.service_name.to_ascii_lowercase()) else {
            return Ok(Pair { is_pending, ..Pair::default() });
        };
        let mut pair = Pair::default();
        for instance in instances(&own.service_name, client).await? {
            if !instance.node.node.eq_ignore_ascii_case(&own.node) {
                pair.others.push(instance);
            } else if instance.checks.iter().any(|check| check.check_id == own.check_id) {
                pair.own_checks = instance.checks;
            }
        }
        Ok(Pair { own: Some(own), ..pair })
    }

    /// Returns the health of the instance while this host runs the service.
    pub(super) fn health(&self) -> Health {
        self.health_by(self.own_checks.iter())
    }

    /// Returns its health without the checks that depend on the service running.
    pub(super) fn health_as_standby(&self) -> Health {
        let is_independent = |check: &&Check| check.service_id.is_empty() || is_maintenance_check(&check.check_id);
        self.health_by(self.own_checks.iter().filter(is_independent))
    }

    fn health_by<'c>(&self, checks: impl Iterator<Item = &'c Check>) -> Health {
        if self.own_checks.is_empty() {
            return Health::Unknown;
        }
        let (state, cause) = InstanceState::with_cause(checks);
        match state {
            InstanceState::Passing | InstanceState::Warning => Health::Passing,
            InstanceState::Failing if cause.is_some_and(|check| check.is_of_host) => Health::HostCritical,
            // The last three are reports from before the lock was taken.
            InstanceState::Failing | InstanceState::Standby | InstanceState::FailedStandby | InstanceState::Stopped => {
                Health::Critical
            }
            InstanceState::ShuttingDown => Health::ShuttingDown,
            InstanceState::Maintenance => Health::Maintenance,
        }
    }

    /// Describes why the instance on this host does not pass.
    pub(super) fn describe_failure(&self) -> Option<String> {
        let (state, check) = InstanceState::with_cause(&self.own_checks);
        if state == InstanceState::Maintenance {
            return Some("the instance is in maintenance".to_owned());
        }
        let check = check?;
        let line = text_of(check.output).lines().next().unwrap_or_default();
        // The status would show only the part after this word.
        let line = line.replacen(" Output:", ":", 1);
        let output: String = line.trim_end_matches([':', ' ']).chars().take(OUTPUT_CHARS_MAX).collect();
        // The token may not be allowed to read the output.
        let separator = if output.is_empty() { "" } else { ": " };
        Some(format!("the check {} was critical{separator}{output}", check.id))
    }

    pub(super) fn successor(&self) -> Successor {
        let of_instance = |instance: &Instance| {
            let state = InstanceState::of(&instance.checks);
            if state == InstanceState::Standby {
                return Successor::Ready;
            }
            // A holder that cannot take the lock at all reports no key.
            let contends = state == InstanceState::FailedStandby && !reported_keys(instance).is_empty();
            if contends { Successor::Doubtful } else { Successor::None }
        };
        self.others.iter().map(of_instance).max().unwrap_or(Successor::None)
    }

    /// Returns a live host that runs the service without any of these keys.
    pub(super) fn unguarded_host(&self, keys: &[String]) -> Option<&str> {
        let mut live = self.others.iter().filter(|instance| !instance.is_silent());
        live.find(|instance| may_run(instance) && !reports_one_of(instance, keys)).map(|it| it.node.node.as_str())
    }

    /// Returns whether the holder on that host locks one of these keys.
    pub(super) fn is_guarded(&self, host: &str, keys: &[String]) -> bool {
        self.others.iter().any(|instance| instance.node.node == host && reports_one_of(instance, keys))
    }
}

pub(super) async fn instances(service: &str, client: &Client) -> anyhow::Result<Vec<Instance>> {
    Ok(client.get(Path::of_object("/v1/health/service/", service)).await?)
}

pub(super) fn reports_as_newest(instance: &Instance, key: &str) -> bool {
    reported_keys(instance).last() == Some(&key_word(key).as_str())
}

fn reports_one_of(instance: &Instance, keys: &[String]) -> bool {
    let reported = reported_keys(instance);
    keys.iter().any(|key| reported.contains(&key_word(key).as_str()))
}

/// Returns the oldest and the newest key of the holder of an instance, or its only one.
fn reported_keys(instance: &Instance) -> Vec<&str> {
    let report = instance.holder_check().and_then(|check| UnitReport::parse(&check.output));
    report.into_iter().flat_map(|report| [report.key, report.new_key]).filter(|key| !key.is_empty()).collect()
}

fn may_run(instance: &Instance) -> bool {
    if let Some(holder) = instance.holder_check() {
        return matches!(UnitState::of(&holder.output), Some(UnitState::Active | UnitState::Unguarded));
    }
    // It is registered as a plain service. It may run even if one of its checks fails.
    let checks: Vec<&Check> = instance.checks.iter().filter(|check| !check.service_id.is_empty()).collect();
    let is_pending = checks.iter().any(|check| is_unprobed_unit(check));
    !is_pending && (checks.is_empty() || checks.iter().any(|check| check.status != "critical"))
}

fn is_unprobed_unit(check: &Check) -> bool {
    check.kind == "unit" && ["", OUTPUT_AFTER_REBOOT].contains(&check.output.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_api::catalog::{LIVENESS_CHECK_ID, Node};

    fn check(status: &str, output: &str) -> Check {
        let [service_id, kind, status, output] = ["a", "unit", status, output].map(str::to_owned);
        Check { service_id, kind, status, output, ..Check::default() }
    }

    fn holder(values: &str) -> Check {
        let (state, key) = values.split_once(' ').unwrap_or((values, ""));
        let status = if state == "active" { "passing" } else { "critical" };
        check(status, &format!("text [state={state} unit=konsul-failover@other.service {key}]"))
    }

    fn pair_with(checks: Vec<Check>) -> Pair {
        let node = Node { node: "n2".to_owned(), ..Node::default() };
        Pair { others: vec![Instance { node, checks, ..Instance::default() }], ..Pair::default() }
    }

    #[test]
    fn a_live_host_that_runs_the_service_without_a_common_key_is_found() {
        let silent =
            Check { check_id: LIVENESS_CHECK_ID.to_owned(), service_id: String::new(), ..check("critical", "x") };
        for (checks, expected) in [
            (vec![holder("active key=new")], false),
            (vec![holder("active key=former")], false),
            (vec![holder("active key=former new-key=other")], false),
            (vec![holder("active key=other new-key=new")], false),
            (vec![holder("active key=other")], true),
            (vec![holder("standby key=other")], false),
            (vec![holder("stopped"), check("passing", "disk")], false),
            (vec![holder("unguarded")], true),
            (vec![holder("unguarded"), silent], false),
            (vec![], true),
            (vec![check("passing", "a.service: active"), check("critical", "hangs")], true),
            (vec![check("critical", "a.service: inactive")], false),
        ] {
            let keys = ["former", "new"].map(str::to_owned);
            assert_eq!(pair_with(checks.clone()).unguarded_host(&keys).is_some(), expected, "{checks:?}");
        }
    }

    #[test]
    fn a_host_that_cannot_take_the_lock_is_no_successor() {
        for (values, expected) in [
            ("standby", Successor::Ready),
            ("failed key=k", Successor::Doubtful),
            ("failed", Successor::None),
            ("stopped", Successor::None),
        ] {
            assert_eq!(pair_with(vec![holder(values)]).successor(), expected, "{values}");
        }
    }
}

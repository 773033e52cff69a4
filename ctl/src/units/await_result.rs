//! Waits until systemd and the catalog show that an application works, or explains why they do not.

use super::{
    preconditions::loopback_only_reason,
    recipe::{job_holder, pair_holder, watch_unit},
    request::Host,
    systemd::{Unit, journal_of},
};
use crate::{
    client::{is_transient, path::Path},
    cluster::availability::{fetch_host_name, is_critical_on_host},
};
use anyhow::bail;
use konsul_api::{
    availability::InstanceState,
    catalog::{Check, DEFINITION_ERRORS_CHECK_ID, Instance},
    unit_report::{APPLIED_TEXT, UnitState, text_of},
};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long an instance has to work after a change. Longer than the interval of its checks, whose status may be from before the change.
const STEADY_TIME: Duration = Duration::from_secs(3);
/// A shorter wait is not worth a message.
const NOTICE_DELAY: Duration = Duration::from_secs(5);

/// A state to wait for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    /// The watch of this application has applied its keys.
    Settings { name: String },
    /// The daemon has registered the service with this id.
    Registered { id: String },
    /// The daemon has deregistered it.
    Deregistered { id: String },
    /// The instance is in DNS, or is the standby of one that is.
    Instance { name: String, stem: String, is_pair: bool, has_changed: bool },
    /// The timer will start the holder of its job.
    Timer { name: String, stem: String },
}

/// The result of one look.
enum Observation {
    Reached(String),
    Pending(String),
    /// Waiting longer would not help.
    Failed(String),
}

impl Goal {
    /// Returns a sentence about the state that was reached.
    pub(super) async fn reach(&self, host: &Host) -> anyhow::Result<String> {
        let steady_time =
            if matches!(self, Goal::Instance { has_changed: true, .. }) { STEADY_TIME } else { Duration::ZERO };
        let began = Instant::now();
        let mut reached_at = None;
        let mut noted = String::new();
        loop {
            let observation = match self.observe(host).await {
                Err(error) if is_transient(&error) => Observation::Pending(format!("{error:#}")),
                observed => observed?,
            };
            match observation {
                Observation::Reached(state) if reached_at.get_or_insert_with(Instant::now).elapsed() >= steady_time => {
                    return Ok(state);
                }
                Observation::Reached(_) => {}
                Observation::Failed(why) => bail!("{why}{}", self.journals()),
                Observation::Pending(why) if began.elapsed() >= host.wait => {
                    bail!("after {:?}, {why}{}", host.wait, self.journals())
                }
                Observation::Pending(why) => {
                    reached_at = None;
                    if began.elapsed() >= NOTICE_DELAY && why != noted {
                        host.output.note(&format!("waiting: {why}"));
                        noted = why;
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn observe(&self, host: &Host) -> anyhow::Result<Observation> {
        match self {
            Goal::Settings { name } => Ok(observe_watch(name, &Unit::show(&watch_unit(name))?)),
            Goal::Registered { id } => observe_registration(id, host).await,
            Goal::Deregistered { id } => Ok(match is_critical_on_host(&host.client, id, None).await? {
                Some(_) => Observation::Pending(format!("{id} is still registered")),
                None => Observation::Reached(format!("{id} has left the catalog")),
            }),
            Goal::Instance { name, stem, is_pair, .. } => {
                let unit = Unit::show(&format!("{stem}.service"))?;
                // A holder starts its service again, and its check has the cause.
                if !is_pair && unit.has_failed() {
                    return Ok(Observation::Failed(format!("{} has failed ({})", unit.id(), unit.get("Result"))));
                }
                if !unit.get("Job").is_empty() && !is_pair {
                    return Ok(Observation::Pending(format!("{} is still starting", unit.id())));
                }
                observe_instance(name, host).await
            }
            Goal::Timer { name, stem } => Ok(observe_timer(name, &Unit::show(&format!("{stem}.timer"))?)),
        }
    }

    fn journals(&self) -> String {
        match self {
            Goal::Settings { name } => journal_of(&watch_unit(name)),
            Goal::Registered { .. } | Goal::Deregistered { .. } => String::new(),
            Goal::Instance { stem, is_pair: false, .. } => journal_of(&format!("{stem}.service")),
            Goal::Instance { stem, is_pair: true, .. } => {
                journal_of(&pair_holder(stem)) + &journal_of(&format!("{stem}.service"))
            }
            Goal::Timer { stem, .. } => journal_of(&format!("{stem}.timer")),
        }
    }
}

fn observe_watch(name: &str, watch: &Unit) -> Observation {
    let status = watch.get("StatusText");
    if watch.has_failed() {
        Observation::Failed(format!("the watch of {name}/ has failed"))
    } else if UnitState::of(status) == Some(UnitState::Unapplied) {
        Observation::Failed(format!("the watch of {name}/ reports that {}", text_of(status)))
    } else if watch.is_active() && status == APPLIED_TEXT {
        Observation::Reached(format!("the keys below {name}/ are files"))
    } else if status.is_empty() {
        Observation::Pending(format!("the watch has not applied the keys below {name}/"))
    } else {
        Observation::Pending(text_of(status).to_owned())
    }
}

fn observe_timer(name: &str, timer: &Unit) -> Observation {
    let id = timer.id();
    if timer.get("Unit") != job_holder(timer.stem()) {
        return Observation::Failed(format!("{id} starts {} without its lock", timer.get("Unit")));
    }
    let next = match (timer.get("SubState"), timer.get("NextElapseUSecRealtime")) {
        ("running", _) => "it is due now".to_owned(),
        ("waiting", "") | ("elapsed", _) => {
            return Observation::Failed(format!("OnCalendar= of {id} has no future time"));
        }
        ("waiting", time) => format!("this host tries next at {time}"),
        (state, _) => return Observation::Failed(format!("{id} is {state}; `systemctl status {id}` shows why")),
    };
    Observation::Reached(format!("{name} runs on one host in each period; {next}"))
}

async fn own_checks(host: &Host) -> anyhow::Result<BTreeMap<String, Check>> {
    Ok(host.client.get(Path::new("/v1/agent/checks")).await?)
}

async fn observe_registration(id: &str, host: &Host) -> anyhow::Result<Observation> {
    if is_critical_on_host(&host.client, id, None).await?.is_some() {
        return Ok(Observation::Reached(format!("{id} is registered")));
    }
    Ok(match own_checks(host).await?.get(DEFINITION_ERRORS_CHECK_ID) {
        Some(errors) if errors.output.contains(id) => {
            Observation::Failed(format!("{id} is not registered: {}", errors.output))
        }
        Some(_) | None => Observation::Pending(format!("{id} is not registered; `journalctl --unit konsul` shows why")),
    })
}

async fn observe_instance(name: &str, host: &Host) -> anyhow::Result<Observation> {
    let host_name = fetch_host_name(&host.client).await?;
    let instances: Vec<Instance> = host.client.get(Path::of_object("/v1/health/service/", name)).await?;
    let is_own = |it: &&Instance| it.node.node.eq_ignore_ascii_case(&host_name) && it.service.id == name;
    let Some(own) = instances.iter().find(is_own) else {
        return Ok(Observation::Pending(format!("the catalog has no instance of {name} on this host")));
    };
    // The host has newer outputs than the catalog, and shows them without a grant.
    let mut newest = own_checks(host).await?;
    let checks: Vec<Check> =
        own.checks.iter().map(|check| with_output(check, newest.remove(&check.check_id))).collect();
    let (state, cause) = InstanceState::with_cause(&checks);
    // The output of that check asks for the restart that is under way.
    if cause.is_some_and(|check| UnitState::of(check.output) == Some(UnitState::Unguarded)) {
        return Ok(Observation::Pending(format!("{name} has not been restarted under its lock")));
    }
    let active = instances.iter().find(|it| InstanceState::of(&it.checks).is_active());
    Ok(match (state, active) {
        (InstanceState::Passing | InstanceState::Warning, _) => observe_active(own).await,
        (InstanceState::Standby, Some(active)) => {
            Observation::Reached(format!("this host is a standby of {name}, which runs on {}", active.node.node))
        }
        (InstanceState::Standby, None) => {
            Observation::Pending(format!("{name} works on no host; this one is a standby"))
        }
        (InstanceState::Maintenance, _) => Observation::Reached(format!("{name} is in maintenance, and so not in DNS")),
        (
            InstanceState::Failing
            | InstanceState::FailedStandby
            | InstanceState::Stopped
            | InstanceState::ShuttingDown,
            _,
        ) => {
            let output = cause.map(|check| text_of(check.output)).unwrap_or_default();
            let why = output.lines().next().unwrap_or("a check has no result yet");
            Observation::Pending(format!("{name} does not pass its checks: {why}"))
        }
    })
}

fn with_output(recorded: &Check, newest: Option<Check>) -> Check {
    match newest {
        Some(newest) if newest.status == recorded.status => Check { output: newest.output, ..recorded.clone() },
        Some(_) | None => recorded.clone(),
    }
}

async fn observe_active(own: &Instance) -> Observation {
    let service = &own.service;
    let name = &service.service;
    let port = service.port;
    let address = if service.address.is_empty() { &own.node.address } else { &service.address };
    if port == 0 {
        return Observation::Reached(format!("{name} is in DNS with {address}"));
    }
    match loopback_only_reason(name, address, port).await {
        Some(why) => Observation::Failed(why),
        None => Observation::Reached(format!("{name} is in DNS with {address}, port {port}")),
    }
}

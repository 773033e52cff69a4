//! Runs the protocol on simulated hosts with a paused clock, once for each of its effects and each kind of fault.
//!
//! At no time may both systems accept writes, or an acknowledged write be missing. Afterwards one system has to serve all hosts without
//! any help, and the repeated command has to succeed.
//!
//! The faults are errors, lost responses, process kills and power cuts.

mod effects;
mod world;

use crate::migration::{
    effect_traits::{Effect, Marker},
    loss::LossKind,
    record::{AcceptedLosses, HostReport, MigrationState, PROTOCOL_VERSION, Step, StepProgress},
};
use effects::{Event, Fault, SimulatedHostEffects, Simulation};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use world::{System, World};

/// As in the unit of the service.
const RESTART_DELAY: Duration = Duration::from_millis(500);
/// A host that has lost power returns before or after the others give up on it.
const SHORT_OUTAGE_TIME: Duration = Duration::from_secs(1);
const LONG_OUTAGE_TIME: Duration = Duration::from_secs(20);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(200);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const FAULTS: [(Fault, Duration); 6] = [
    (Fault::Error, Duration::ZERO),
    (Fault::LostResponse, Duration::ZERO),
    (Fault::Kill, Duration::ZERO),
    (Fault::PowerCut, SHORT_OUTAGE_TIME),
    (Fault::PowerCut, LONG_OUTAGE_TIME),
    (Fault::PowerCutOnAllHosts, SHORT_OUTAGE_TIME),
];

type InvariantResult<T = ()> = Result<T, &'static str>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Command {
    Prepare,
    Switch,
    Back,
}

#[derive(Debug, Clone, Copy)]
struct Scenario {
    server_count: usize,
    /// The command that gets the fault.
    command: Command,
    /// Whether it is refused at its end, so that faults also meet the return of the hosts.
    is_refused_at_end: bool,
    omitted_effects: Option<fn(Event) -> bool>,
}

impl Simulation {
    fn new(world: World) -> Self {
        Self { world: world.into(), ..Self::default() }
    }

    /// Runs the hosts until the operator is done.
    fn run<T>(&self, outage: Duration, operator: impl Future<Output = T>) -> T {
        let count = self.world.borrow().hosts.len();
        let mut hosts: FuturesUnordered<_> = (0..count).map(|id| self.run_host(id, outage)).collect();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            tokio::select! {
                biased;
                done = operator => done,
                _ = hosts.next() => unreachable!("hosts run for ever"),
            }
        })
    }

    /// Prepares the host after the one before it, and keeps its service running.
    async fn run_host(&self, id: usize, outage: Duration) {
        let node = SimulatedHostEffects { simulation: self, id, name: self.world.borrow().hosts[id].name.clone() };
        let is_server = self.world.borrow().hosts[id].is_server;
        let report = HostReport { is_server, version: PROTOCOL_VERSION, ..HostReport::default() };
        let is_prepared = |id: usize| self.world.borrow().hosts[id].disk.is_migration_enabled;
        loop {
            let process = async {
                if is_prepared(id) {
                    super::run_host(node.clone(), &node, report.clone()).await.ok();
                } else if (0..id).all(is_prepared) {
                    super::prepare(&mut node.clone(), &mut node.clone(), &node, &report).await.ok();
                }
            };
            tokio::select! {
                biased;
                () = self.crash_signals[id].notified() => {}
                () = Box::pin(process) => {}
            }
            self.world.borrow_mut().hosts[id].end_relay();
            sleep(RESTART_DELAY).await;
            if self.world.borrow().hosts[id].is_powered_off {
                sleep(outage).await;
                self.world.borrow_mut().hosts[id].boot();
                self.world.borrow_mut().step_and_check_invariants();
            }
        }
    }

    /// Waits until all hosts have completed a lasting step, and returns it.
    async fn wait_until_settled(&self) -> InvariantResult<Step> {
        let end = Instant::now() + RECOVERY_TIMEOUT;
        while Instant::now() < end {
            sleep(POLL_INTERVAL).await;
            let world = self.world.borrow();
            world.violation.map_or(Ok(()), Err)?;
            let state = &world.record.state;
            let done = world.reports.values().filter(|report| *report.progress_in(state) == StepProgress::Done);
            let system = if state.step == Step::Switched { System::Konsul } else { System::Consul };
            if !state.step.is_transient() && done.count() == world.hosts.len() && world.is_served_by(system) {
                return Ok(state.step);
            }
        }
        Err("no system serves all hosts")
    }

    /// Requests an attempt towards `goal`, unless the move is there. Returns the step afterwards.
    async fn request_attempt(&self, goal: Step, accepted: &[LossKind]) -> InvariantResult<Step> {
        if self.world.borrow().record.state.step != goal {
            let world = &mut *self.world.borrow_mut();
            let first = if goal == Step::Switched { Step::Copying } else { Step::StartingConsul };
            world.record.state = MigrationState {
                has_one_server: world.servers(System::Consul).count() == 1,
                consent: AcceptedLosses {
                    accepts_losses: false,
                    accepted_kinds: accepted.iter().copied().collect(),
                    switched_index: None,
                },
                ..world.record.state.next_attempt(first, &world.hosts[world.consul_leader].name)
            };
            world.record.index += 1;
            self.record_change_signal.notify_waiters();
        }
        self.wait_until_settled().await
    }

    /// Returns the hosts as the commands before that of the scenario leave them.
    fn initial_world_for(scenario: Scenario) -> World {
        let simulation = Self::new(World::new(scenario.server_count));
        simulation.omitted_effects.set(scenario.omitted_effects);
        simulation.run(Duration::ZERO, async {
            if scenario.command != Command::Prepare {
                simulation.wait_until_settled().await.unwrap();
            }
            if scenario.command == Command::Back {
                assert_eq!(simulation.request_attempt(Step::Switched, &[]).await, Ok(Step::Switched));
            }
        });
        simulation.world.take()
    }

    /// Runs the command of the scenario with a fault, and repeats it. Returns whether the fault has happened.
    async fn run_scenario(&self, scenario: Scenario, countdown: (Fault, usize)) -> InvariantResult<bool> {
        self.fault_countdown.set(Some(countdown));
        self.last_pass_finds_loss.set(scenario.is_refused_at_end);
        self.request_attempt(if scenario.command == Command::Switch { Step::Switched } else { Step::Prepared }, &[])
            .await?;
        let has_happened = self.fault_countdown.take().is_none();
        let goal = if scenario.command == Command::Back { Step::Prepared } else { Step::Switched };
        if self.request_attempt(goal, &[]).await? == goal {
            Ok(has_happened)
        } else {
            Err("the repeated command fails")
        }
    }
}

/// Returns the broken rules, each with the first run that broke it for one kind of fault.
fn find_violations(scenario: Scenario) -> impl Iterator<Item = String> {
    let world = Simulation::initial_world_for(scenario);
    FAULTS.into_iter().filter_map(move |(fault, outage)| {
        let mut effects = 0;
        loop {
            let simulation = Simulation::new(world.clone());
            simulation.omitted_effects.set(scenario.omitted_effects);
            match simulation.run(outage, simulation.run_scenario(scenario, (fault, effects))) {
                Ok(true) => effects += 1,
                Ok(false) => return (effects < 20).then(|| format!("{scenario:?} has only {effects} effects")),
                Err(rule) => {
                    let last: Vec<_> = simulation.trace.take().into_iter().rev().take(8).collect();
                    let world = simulation.world.take();
                    return Some(format!(
                        "{rule}: {scenario:?}, {fault:?} for {outage:?}\nlast effect first: {last:?}\n{world:?}"
                    ));
                }
            }
        }
    })
}

fn assert_survives_all_faults(command: Command, is_refused_at_end: bool) {
    let scenarios =
        [1, 3].map(|server_count| Scenario { server_count, command, is_refused_at_end, omitted_effects: None });
    let broken: Vec<String> = scenarios.into_iter().flat_map(find_violations).collect();
    assert!(broken.is_empty(), "{}", broken.join("\n\n"));
}

#[test]
fn prepare_survives_a_fault_at_each_effect() {
    assert_survives_all_faults(Command::Prepare, false);
}

#[test]
fn the_switch_survives_a_fault_at_each_effect() {
    assert_survives_all_faults(Command::Switch, false);
}

#[test]
fn a_refused_switch_survives_a_fault_at_each_effect() {
    assert_survives_all_faults(Command::Switch, true);
}

#[test]
fn migrate_back_survives_a_fault_at_each_effect() {
    assert_survives_all_faults(Command::Back, false);
}

#[test]
fn a_refused_migrate_back_survives_a_fault_at_each_effect() {
    assert_survives_all_faults(Command::Back, true);
}

#[test]
fn planted_bugs_are_caught() {
    let assert_caught = |command, omits: fn(Event) -> bool, rule: &str| {
        let found = find_violations(Scenario {
            server_count: 1,
            command,
            is_refused_at_end: false,
            omitted_effects: Some(omits),
        })
        .next();
        assert!(found.as_ref().is_some_and(|found| found.starts_with(rule)), "{rule}: {found:?}");
    };
    assert_caught(Command::Switch, |it| it == Event::LastCopyPass, "an acknowledged write is lost");
    assert_caught(
        Command::Back,
        |it| it == Event::Host(Effect::Clear(Marker::KonsulServesOnSidePorts)),
        "both systems accept",
    );
    // These two do no harm without a fault.
    assert_caught(
        Command::Switch,
        |it| it == Event::Host(Effect::Set(Marker::ConsulObeysBlock)),
        "a client reaches a server of Consul",
    );
    let is_restart_marker = |it| matches!(it, Event::Host(Effect::Set(Marker::KonsulRestarting { .. })));
    assert_caught(Command::Switch, is_restart_marker, "no system serves");
}

#[test]
fn a_loss_stops_the_switch_unless_its_own_kind_is_accepted() {
    let simulation = Simulation::new(World::new(1));
    simulation.last_pass_finds_loss.set(true);
    simulation.run(Duration::ZERO, async {
        simulation.wait_until_settled().await.unwrap();
        assert_eq!(simulation.request_attempt(Step::Switched, &[LossKind::Mesh]).await, Ok(Step::Prepared));
        let failure = simulation.world.borrow().record.state.failure.clone().unwrap();
        assert!(failure.ends_with("--accept-losses=keys"), "{failure}");
        simulation.last_pass_finds_loss.set(true);
        assert_eq!(simulation.request_attempt(Step::Switched, &[LossKind::Keys]).await, Ok(Step::Switched));
    });
}

//! Implements the effect traits on the model, counts the effects, and injects a fault at one of them.

use super::world::{ProcessState, System, World};
use crate::migration::{
    consul::raft::RaftStatus,
    effect_traits::{
        ClusterCopier, ClusterEffects, Effect, HostEffects, HostTask, Marker, PortTarget, SetupEffects, SetupStep,
    },
    loss::{LossKind, Losses},
    record::{ConsulDependents, FinishPhase, HostReport, MigrationState, ReportsByHost, Step, StoredMigrationState},
};
use anyhow::{bail, ensure};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    future::{pending, poll_fn},
    task::Poll,
    time::Duration,
};
use tokio::{sync::Notify, time::timeout};

type EventFilter = fn(Event) -> bool;

/// Lets each other host take one effect.
async fn yield_to_hosts() {
    let mut has_waited = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// The effect does not happen, and returns an error.
    Error,
    /// It happens, but returns an error.
    LostResponse,
    /// The process is killed after it.
    Kill,
    /// Its host loses power after it.
    PowerCut,
    /// All hosts do.
    PowerCutOnAllHosts,
}

/// An effect of any of the traits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    Host(Effect),
    Task(HostTask),
    Setup(SetupStep),
    WriteRecord(Step),
    WriteReport,
    FirstCopyPass,
    LastCopyPass,
}

#[derive(Default)]
pub(super) struct Simulation {
    pub(super) world: RefCell<World>,
    /// The fault, and the number of effects before it.
    pub(super) fault_countdown: Cell<Option<(Fault, usize)>>,
    /// The effects since the countdown began, each with its host.
    pub(super) trace: RefCell<Vec<(usize, Event)>>,
    /// A planted bug: these effects are silently left out.
    pub(super) omitted_effects: Cell<Option<EventFilter>>,
    /// Whether the next last pass finds a loss, so that the attempt fails as late as possible. The countdown waits for that.
    pub(super) last_pass_finds_loss: Cell<bool>,
    /// For each host: ends its process.
    pub(super) crash_signals: [Notify; 4],
    pub(super) record_change_signal: Notify,
}

/// The simulation, as one host sees it.
#[derive(Clone)]
pub(super) struct SimulatedHostEffects<'s> {
    pub(super) simulation: &'s Simulation,
    pub(super) id: usize,
    pub(super) name: String,
}

impl SimulatedHostEffects<'_> {
    fn read<T>(&self, query: impl FnOnce(&World) -> T) -> T {
        query(&self.simulation.world.borrow())
    }

    async fn run_effect<T: Default>(
        &self,
        event: Event,
        change: impl FnOnce(&mut World) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        yield_to_hosts().await;
        let simulation = self.simulation;
        let countdown = if simulation.last_pass_finds_loss.get() { None } else { simulation.fault_countdown.get() };
        if let Some((fault, left)) = countdown {
            simulation.fault_countdown.set(left.checked_sub(1).map(|left| (fault, left)));
        }
        simulation.trace.borrow_mut().extend(countdown.map(|_| (self.id, event)));
        let fault = countdown.filter(|(_, left)| *left == 0).map(|(fault, _)| fault);
        ensure!(fault != Some(Fault::Error), "injected");
        let is_omitted = simulation.omitted_effects.get().is_some_and(|omits| omits(event));
        let result = if is_omitted { Ok(T::default()) } else { change(&mut simulation.world.borrow_mut()) };
        simulation.world.borrow_mut().step_and_check_invariants();
        match fault {
            None => return result,
            Some(Fault::Error | Fault::LostResponse) => bail!("injected"),
            Some(crash) => self.crash(crash),
        }
        pending().await
    }

    fn crash(&self, fault: Fault) {
        let mut world = self.simulation.world.borrow_mut();
        for (id, host) in
            world.hosts.iter_mut().enumerate().filter(|it| it.0 == self.id || fault == Fault::PowerCutOnAllHosts)
        {
            if fault != Fault::Kill {
                host.cut_power();
            }
            self.simulation.crash_signals[id].notify_waiters();
        }
        world.step_and_check_invariants();
    }

    fn require_konsul_reachable(&self, world: &World) -> anyhow::Result<()> {
        let host = &world.hosts[self.id];
        ensure!(
            host.konsul != ProcessState::Stopped && host.disk.is_member && world.has_majority(System::Konsul),
            "no leader"
        );
        Ok(())
    }

    fn is_consul_at(&self, target: PortTarget, world: &World) -> bool {
        world.hosts[self.id].consul
            == if target == PortTarget::PortOwner { ProcessState::OnOwnPorts } else { ProcessState::OnSidePorts }
    }
}

impl HostEffects for SimulatedHostEffects<'_> {
    fn has_marker(&self, marker: Marker) -> bool {
        self.read(|world| world.hosts[self.id].disk.markers.contains(&marker))
    }

    fn attempt_that_blocked_consul(&self) -> anyhow::Result<Option<u64>> {
        Ok(self.read(|world| world.hosts[self.id].disk.attempt_that_blocked_consul))
    }

    async fn apply(&mut self, effect: Effect) -> anyhow::Result<()> {
        self.run_effect(Event::Host(effect), |world| world.hosts[self.id].apply(effect)).await
    }

    async fn run(&mut self, task: HostTask, _state: &MigrationState) -> anyhow::Result<Losses> {
        let run = |world: &mut World| {
            if task == HostTask::CopyRegistrationsToKonsul {
                self.require_konsul_reachable(world)?;
                if world.hosts[self.id].disk.markers.contains(&Marker::KonsulServesOnSidePorts) {
                    world.record_violation("outdated registrations replace those of clients");
                }
            }
            if task == HostTask::CopyRegistrationsToConsul && world.hosts[self.id].disk.has_queued_registration {
                world.record_violation("a queued registration is lost");
            }
            Ok(Losses::default())
        };
        self.run_effect(Event::Task(task), run).await
    }

    async fn run_finish_phase(&mut self, _ending: FinishPhase) -> anyhow::Result<ConsulDependents> {
        Ok(ConsulDependents::default())
    }

    async fn has_consul_started(&mut self, target: PortTarget) -> anyhow::Result<bool> {
        Ok(self.read(|world| self.is_consul_at(target, world) && world.has_majority(System::Consul)))
    }

    async fn try_reserve_konsul_restart(&mut self) -> bool {
        self.read(|world| world.servers(System::Konsul).all(|server| server.konsul != ProcessState::Stopped))
    }

    async fn are_registrations_synced(&mut self) -> bool {
        !std::mem::take(&mut self.simulation.world.borrow_mut().hosts[self.id].disk.has_queued_registration)
    }

    async fn is_setup_outdated(&mut self) -> anyhow::Result<bool> {
        Ok(false)
    }

    async fn end_downtime_probe(&mut self) -> Option<Duration> {
        None
    }
}

impl ClusterEffects for SimulatedHostEffects<'_> {
    fn own_name(&self) -> &str {
        &self.name
    }

    fn warn(&self, _text: &str) {}

    async fn read_record(&self, seen: u64, wait: Duration) -> anyhow::Result<StoredMigrationState> {
        self.read(|world| self.require_konsul_reachable(world))?;
        if self.read(|world| world.record.index) == seen {
            timeout(wait, self.simulation.record_change_signal.notified()).await.ok();
        }
        self.read(|world| self.require_konsul_reachable(world).map(|()| world.record.clone()))
    }

    async fn write_record(&self, record: &StoredMigrationState) -> anyhow::Result<bool> {
        let write = |world: &mut World| {
            self.require_konsul_reachable(world)?;
            let is_current = world.record.index == record.index;
            if is_current {
                world.record = StoredMigrationState { state: record.state.clone(), index: record.index + 1 };
                self.simulation.record_change_signal.notify_waiters();
            }
            Ok(is_current)
        };
        self.run_effect(Event::WriteRecord(record.state.step), write).await
    }

    async fn reports(&self) -> anyhow::Result<ReportsByHost> {
        assert!(self.read(|world| world.hosts[self.id].is_server), "only servers may read reports");
        self.read(|world| self.require_konsul_reachable(world).map(|()| world.reports.clone()))
    }

    async fn reports_of_current_hosts(&self) -> anyhow::Result<ReportsByHost> {
        self.reports().await
    }

    async fn write_report(&self, report: &HostReport) -> anyhow::Result<()> {
        let write = |world: &mut World| {
            self.require_konsul_reachable(world)?;
            world.reports.insert(self.name.clone(), report.clone());
            Ok(())
        };
        self.run_effect(Event::WriteReport, write).await
    }

    async fn consul_raft_status(&self, target: PortTarget, _state: &MigrationState) -> anyhow::Result<RaftStatus> {
        let world = self.simulation.world.borrow();
        ensure!(self.is_consul_at(target, &world), "Consul does not listen there");
        let index = world.consul_writes;
        Ok(RaftStatus {
            is_leader: world.consul_leader == self.id,
            term: world.term,
            last_index: index,
            applied_index: index,
            has_applied_all_commits: true,
        })
    }

    async fn delete_tokens_of_removed_hosts(&self) -> anyhow::Result<()> {
        Ok(())
    }

    async fn mirror_acl_continuously(&self, _state: &MigrationState) -> anyhow::Result<()> {
        pending().await
    }

    async fn copier_to_konsul(
        &self,
        _state: MigrationState,
        _hosts: BTreeSet<String>,
    ) -> anyhow::Result<impl ClusterCopier> {
        Ok(SimulatedCopy(System::Konsul, self))
    }

    async fn copier_to_consul(
        &self,
        _state: MigrationState,
        _hosts: BTreeSet<String>,
    ) -> anyhow::Result<impl ClusterCopier> {
        Ok(SimulatedCopy(System::Consul, self))
    }
}

struct SimulatedCopy<'n>(System, &'n SimulatedHostEffects<'n>);

impl SimulatedCopy<'_> {
    async fn run_pass(&self, event: Event) -> anyhow::Result<Losses> {
        let Self(destination, node) = *self;
        let copy = |world: &mut World| {
            node.require_konsul_reachable(world)?;
            ensure!(world.hosts[node.id].consul != ProcessState::Stopped, "Consul does not listen there");
            if destination == System::Konsul {
                world.konsul_writes = world.consul_writes;
            } else {
                ensure!(world.has_majority(System::Consul), "no leader");
                world.consul_writes = world.konsul_writes;
            }
            let is_lost = event == Event::LastCopyPass && node.simulation.last_pass_finds_loss.take();
            Ok(Losses::with_kind(LossKind::Keys, is_lost.then(|| "a key".to_owned())))
        };
        node.run_effect(event, copy).await
    }
}

impl ClusterCopier for SimulatedCopy<'_> {
    async fn check_preconditions(&mut self, _reports: &ReportsByHost) -> anyhow::Result<Losses> {
        Ok(Losses::default())
    }

    async fn first_pass(&mut self) -> anyhow::Result<Losses> {
        self.run_pass(Event::FirstCopyPass).await
    }

    async fn last_pass(&mut self) -> anyhow::Result<Losses> {
        self.run_pass(Event::LastCopyPass).await
    }

    async fn finish_after_losses_accepted(&mut self) -> anyhow::Result<()> {
        Ok(())
    }
}

impl SetupEffects for SimulatedHostEffects<'_> {
    fn is_installation_recorded(&self) -> bool {
        self.read(|world| world.hosts[self.id].disk.is_installation_recorded)
    }

    async fn run_step(&mut self, step: SetupStep) -> anyhow::Result<()> {
        let take = |world: &mut World| {
            let host = &mut world.hosts[self.id];
            match step {
                SetupStep::WriteFiles => {}
                SetupStep::WriteConfiguration => host.disk.has_konsul_config = true,
                _ if host.konsul == ProcessState::Stopped => bail!("Konsul does not run"),
                SetupStep::RecordInstallation => host.disk.is_installation_recorded = true,
                SetupStep::FormOrJoinCluster => host.disk.is_member = true,
                SetupStep::BeginMigration => world.record.index = world.record.index.max(1),
            }
            Ok(())
        };
        self.run_effect(Event::Setup(step), take).await
    }
}

//! Random fleets in which reboots, restarts and rollouts overlap with each other and with failures.
//!
//! Each request follows the protocol of `konsulctl`, one step at a time: ask, take the lock, ask again, stop, return. The rules see only
//! checks and locks. The model also knows which requests were granted but have not stopped anything yet, and judges each grant by that.

use crate::availability::{InstanceFacts, InstanceState, Quorum, Rollout, Stop};
use crate::number::to_u64;

const HOSTS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const SERVICE_COUNT: usize = 2;
const SEED_COUNT: u64 = 300;
const STEPS_PER_SEED: usize = 300;

/// Marsaglia's xorshift, so that a seed names the same run forever.
struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from((self.0 >> 16) % to_u64(end)).unwrap()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Reboot {
        is_automatic: bool,
    },
    /// Only `konsuld` stops, as for a package upgrade.
    Restart,
    Rollout {
        service: usize,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Asked,
    Locked,
    Granted,
    Stopped,
}

#[derive(Debug, Clone, Copy)]
struct Request {
    host: usize,
    kind: Kind,
    phase: Phase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Power {
    On,
    /// An operator has begun a shutdown without a lock.
    ShuttingDown,
    Off,
}

#[derive(Debug)]
struct ModelInstance {
    host: usize,
    service: usize,
    /// The state by its own checks.
    state: InstanceState,
}

/// A fault in the protocol, which the model has to notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    IgnoresShutdowns,
    IgnoresRebootLock,
    IgnoresRolloutLock,
    AsksOnce,
}

#[derive(Debug)]
struct Fleet {
    /// The first hosts are the voters.
    voter_count: usize,
    power: [Power; HOSTS.len()],
    instances: Vec<ModelInstance>,
    requests: Vec<Request>,
    fault: Option<Fault>,
    grant_count: usize,
}

impl Request {
    fn stops_instance(&self, instance: &ModelInstance) -> bool {
        instance.host == self.host
            && match self.kind {
                Kind::Reboot { .. } => true,
                Kind::Restart => false,
                Kind::Rollout { service } => service == instance.service,
            }
    }

    /// Returns the service whose rollout lock it needs; `None`: it needs the restart lock, and stops `konsuld`.
    fn lock(&self) -> Option<usize> {
        if let Kind::Rollout { service } = self.kind { Some(service) } else { None }
    }
}

impl Fleet {
    fn holder(&self, lock: Option<usize>) -> Option<&Request> {
        self.requests.iter().find(|request| request.phase >= Phase::Locked && request.lock() == lock)
    }

    fn stops_daemon(&self, host: usize, phase: Phase) -> bool {
        self.requests.iter().any(|it| it.host == host && it.lock().is_none() && it.phase >= phase)
    }

    fn stops_instance(&self, instance: &ModelInstance, phase: Phase) -> bool {
        self.requests.iter().any(|it| it.stops_instance(instance) && it.phase >= phase)
    }

    fn visible_state(&self, instance: &ModelInstance) -> InstanceState {
        match self.power[instance.host] {
            Power::ShuttingDown if self.fault != Some(Fault::IgnoresShutdowns) => InstanceState::ShuttingDown,
            Power::Off => InstanceState::Failing,
            _ if self.stops_instance(instance, Phase::Stopped) => InstanceState::Failing,
            Power::On | Power::ShuttingDown => instance.state,
        }
    }

    /// Asks the rules.
    fn allows(&self, request: &Request) -> bool {
        let host = HOSTS[request.host];
        let rebooting = self.holder(None).filter(|it| it.kind != Kind::Restart).map(|it| HOSTS[it.host]);
        if request.lock().is_none() && request.host < self.voter_count {
            let voters = || (0..self.voter_count).filter(|at| !self.stops_daemon(*at, Phase::Stopped));
            let healthy: Vec<_> = voters().filter(|at| self.power[*at] != Power::Off).map(|at| HOSTS[at]).collect();
            let is_marked = |at: &usize| self.power[*at] != Power::On && self.fault != Some(Fault::IgnoresShutdowns);
            let leaving = voters().filter(is_marked).map(|at| HOSTS[at]).chain(rebooting);
            let leaving: Vec<_> = leaving.map(str::to_owned).collect();
            if !Quorum::without(host, &leaving, &healthy, self.voter_count).is_kept() {
                return false;
            }
        }
        let sees_reboot = request.lock().is_some() && self.fault != Some(Fault::IgnoresRebootLock);
        let is_automatic = request.kind == Kind::Reboot { is_automatic: true };
        let stop = Stop { host, is_automatic, rebooting_host: rebooting.filter(|_| sees_reboot) };
        self.instances.iter().filter(|own| request.stops_instance(own)).all(|own| {
            let facts = |it| InstanceFacts { tags: Vec::new(), state: self.visible_state(it), host: HOSTS[it.host] };
            let instances: Vec<_> = self.instances.iter().filter(|it| it.service == own.service).map(facts).collect();
            let holder = self.holder(Some(own.service)).filter(|_| self.fault != Some(Fault::IgnoresRolloutLock));
            let rollout = holder.map(|it| Rollout { key: String::new(), host: HOSTS[it.host].to_owned() });
            stop.obstacle(&instances, rollout.as_ref()).is_none()
        })
    }

    /// Judges a grant without the rules.
    fn judge(&self, request: &Request) -> Result<(), String> {
        let votes = |at: &usize| self.power[*at] == Power::On && !self.stops_daemon(*at, Phase::Granted);
        let vote_count = (0..self.voter_count).filter(|at| *at != request.host).filter(votes).count();
        if request.lock().is_none() && request.host < self.voter_count && 2 * vote_count <= self.voter_count {
            return Err(format!("{request:?} takes the quorum of {self:?}"));
        }
        let serves = |it: &ModelInstance| {
            [InstanceState::Passing, InstanceState::Warning, InstanceState::Standby].contains(&it.state)
                && self.power[it.host] == Power::On
                && !self.stops_instance(it, Phase::Granted)
        };
        for own in self.instances.iter().filter(|own| request.stops_instance(own) && serves(own)) {
            let all = || self.instances.iter().filter(|it| it.service == own.service);
            let remaining = all().filter(|it| it.host != own.host && serves(it)).count();
            let is_spread = all().any(|it| it.host != own.host);
            let needs_majority = request.kind == Kind::Reboot { is_automatic: true } && !all().all(serves);
            if is_spread && (remaining == 0 || needs_majority && 2 * remaining <= all().count()) {
                return Err(format!("{request:?} leaves {remaining} instances of {own:?} in {self:?}"));
            }
        }
        Ok(())
    }

    fn advance(&mut self, at: usize) -> Result<(), String> {
        let request = self.requests[at];
        self.requests[at].phase = match request.phase {
            Phase::Asked if self.holder(request.lock()).is_none() => Phase::Locked,
            Phase::Locked if self.fault == Some(Fault::AsksOnce) || self.allows(&request) => {
                self.judge(&request)?;
                self.grant_count += 1;
                Phase::Granted
            }
            Phase::Granted => Phase::Stopped,
            Phase::Asked | Phase::Locked | Phase::Stopped => {
                self.requests.swap_remove(at);
                return Ok(());
            }
        };
        Ok(())
    }
}

/// Returns the number of grants, or the first one that did harm.
fn simulate(seed: u64, fault: Option<Fault>) -> Result<usize, String> {
    use InstanceState::{Failing, Maintenance, Passing, Standby, Warning};
    let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let voter_count = 2 + random.below(4);
    let instances = (0..2 + random.below(6))
        .map(|_| ModelInstance {
            host: random.below(HOSTS.len()),
            service: random.below(SERVICE_COUNT),
            state: Passing,
        })
        .collect();
    let power = [Power::On; HOSTS.len()];
    let mut fleet = Fleet { voter_count, power, instances, requests: Vec::new(), fault, grant_count: 0 };
    for _ in 0..STEPS_PER_SEED {
        let host = random.below(HOSTS.len());
        match random.below(12) {
            0 => fleet.power[host] = [Power::ShuttingDown, Power::Off].get(random.below(8)).map_or(Power::On, |it| *it),
            1 => {
                let at = random.below(fleet.instances.len());
                let states = [Warning, Failing, Standby, Maintenance];
                fleet.instances[at].state = states.get(random.below(10)).map_or(Passing, |it| *it);
            }
            2..=5 => {
                let reboot = Kind::Reboot { is_automatic: random.below(2) == 0 };
                let ModelInstance { host: own, service, .. } = fleet.instances[random.below(fleet.instances.len())];
                let rollout = Kind::Rollout { service };
                let (host, kind) =
                    [(host, reboot), (host, Kind::Restart), (own, reboot), (own, rollout)][random.below(4)];
                let request = Request { host, kind, phase: Phase::Asked };
                if fleet.allows(&request) {
                    fleet.requests.push(request);
                }
            }
            _ if fleet.requests.is_empty() => {}
            _ => fleet.advance(random.below(fleet.requests.len())).map_err(|harm| format!("seed {seed}: {harm}"))?,
        }
    }
    Ok(fleet.grant_count)
}

#[test]
fn no_granted_stop_takes_the_quorum_or_the_last_working_instance_of_several() {
    let grant_count: usize = (1..=SEED_COUNT).map(|seed| simulate(seed, None).unwrap()).sum();
    assert!(to_u64(grant_count) > 10 * SEED_COUNT, "rules that refuse everything are safe, too: {grant_count}");
}

#[test]
fn the_model_notices_each_planted_fault() {
    for fault in [Fault::IgnoresShutdowns, Fault::IgnoresRebootLock, Fault::IgnoresRolloutLock, Fault::AsksOnce] {
        assert!((1..=SEED_COUNT).any(|seed| simulate(seed, Some(fault)).is_err()), "{fault:?}");
    }
}

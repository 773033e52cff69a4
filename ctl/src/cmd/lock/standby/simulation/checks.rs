//! The faults that the simulated pair gets, and what has to hold afterwards.

use super::{Checked, Defect, Mutant, Mutant::*, NAMES, Reboot, World, require};
use crate::cmd::lock::standby::{policy::Run, record::FAILURE_LIFETIME};

const SEED_COUNT: u64 = 200;
/// Faults happen until then.
const CALM_AT: u64 = 600;
/// A service works this soon after the faults, if a host could run it. In the worst case two other hosts each use their longest start.
const RECOVERY_TIME: u64 = 2 * 720 + 600;

const MUTANTS: [Mutant; 16] = [
    CriticalInstanceNeedsReadyStandby,
    MaintenanceNeedsReadyStandby,
    OnlyAPersonClearsAFailure,
    RebootTrustsAStandby,
    QueuedStartHasNoLimit,
    ExpiryStartsALockDelay,
    ReleaseLiftsNoBlock,
    StartsBesideUnguardedInstance,
    ForcedEndBlocksNothing,
    HolderTrustsItsLockLonger,
    NoOrderAmongFailedHosts,
    NoPause,
    NoDoubling,
    NoGrace,
    HostInMaintenanceTakesTheLock,
    CriticalHostKeepsTheLock,
];

/// SplitMix64, so that a seed means the same run in every version.
struct Random(u64);

impl Random {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[usize::try_from(self.below(choices.len().try_into().unwrap())).unwrap()]
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }
}

fn inject(world: &mut World, random: &mut Random) {
    let n = random.pick(&[0, 1, 2][..world.hosts.len()]);
    let seconds = random.pick(&[3, 15, 25, 60, 200]);
    let until = world.now + seconds;
    let is_idle = world.hosts[n].instance.is_none();
    match random.below(11) {
        0 => world.power_cut(n, seconds),
        1 => world.hosts[n].cut_until = until,
        2 => world.outage_until = until,
        3 => world.application.database_down_until = until,
        4 => world.hang(n),
        5 => world.hosts[n].is_in_maintenance ^= true,
        6 if is_idle => {
            world.hosts[n].defect = Some(random.pick(&[Defect::Exits, Defect::StaysCritical, Defect::Queued]))
        }
        7 if is_idle => world.hosts[n].defect = None,
        8 => world.revoke(),
        9 => drop(world.hosts[n].reboot.get_or_insert(Reboot::Wanted)),
        _ => world.end_service(n, true),
    }
}

/// Ten minutes of faults, and then none. The hosts keep their defects and their maintenance.
fn check_seed(mutant: Option<Mutant>, seed: u64) -> Checked {
    let mut random = Random(seed);
    let mut world = World::new(mutant, random.pick(&[2, 2, 3]));
    world.application.warm_up = random.pick(&[0, 0, 5, 45, 150]);
    world.application.stop_time = random.pick(&[0, 0, 5, 99]);
    world.application.reconnects = random.pick(&[true, false]);
    while world.now < CALM_AT {
        if random.below(33) == 0 {
            inject(&mut world, &mut random);
        }
        world.step()?;
    }
    // A reboot tries the standbys, and each try of a broken one is an outage that the operator has asked for.
    world.hosts.iter_mut().for_each(|host| host.reboot = None);
    world.run_for(RECOVERY_TIME)?;
    let down = world.run_for(600)?;
    let is_possible = world.hosts.iter().any(|host| host.defect.is_none() && !host.is_in_maintenance);
    require(!is_possible || down == 0, "a host could run the service, but none does")?;
    require(world.starts.iter().filter(|at| **at > world.now - 600).count() <= 20, "more than two starts a minute")
}

/// One event on a healthy pair whose first host is active, with the most seconds that it may cost.
type Event = (&'static str, u64, fn(&mut World));

fn fail_starts(world: &mut World, n: usize, count: usize) {
    for _ in 0..count {
        world.record = world.record.released_by(NAMES[n], false, Some(String::new()), world.now * 1_000);
    }
    if let Some(instance) = &mut world.hosts[0].instance {
        instance.found = world.record.clone();
    }
}

const EVENTS: [Event; 15] = [
    ("a crash", 2, |world| world.end_service(0, true)),
    ("a power cut", 24, |world| world.power_cut(0, 999)),
    ("a power cut, with a standby whose last start has failed", 24, |world| {
        fail_starts(world, 1, 1);
        world.record = world.record.held_by(NAMES[0]);
        world.power_cut(0, 999);
    }),
    ("a partition of both hosts for 21 s", 22, |world| world.outage_until = world.now + 21),
    ("a restore, an ended session or a deleted key", 2, World::revoke),
    ("a hang", 32, |world| world.hang(0)),
    ("a hang without a standby", 35, |world| {
        world.power_cut(1, 999);
        world.hang(0);
    }),
    ("a database is down for 10 s", 10, |world| world.application.database_down_until = world.now + 10),
    ("a database is down for 60 s", 130, |world| world.application.database_down_until = world.now + 60),
    ("a critical check of the host", 32, |world| world.hosts[0].has_critical_check = true),
    ("a maintenance, with a repaired standby", 10, |world| {
        fail_starts(world, 1, 1);
        world.hosts[0].is_in_maintenance = true;
    }),
    ("a start that waits for another unit", 95, |world| {
        world.hosts[1].defect = Some(Defect::Queued);
        world.end_service(0, true);
    }),
    ("both have often failed, the quicker one for good", 45, |world| {
        fail_starts(world, 1, 9);
        fail_starts(world, 0, 9);
        world.hosts[0].defect = Some(Defect::Exits);
        world.end_service(0, true);
        // The `Restart=` of the service restarts its holder without a pause.
        let instance = world.hosts[0].instance.as_mut().unwrap();
        instance.ends_holder = false;
        instance.run = Run::default();
    }),
    ("a reboot, with a standby that cannot start", 10, |world| {
        world.hosts[1].defect = Some(Defect::Exits);
        world.hosts[0].reboot = Some(Reboot::Wanted);
    }),
    ("a reboot", 2, |world| world.hosts[0].reboot = Some(Reboot::Wanted)),
];

fn check_events(mutant: Option<Mutant>) -> Checked {
    for (name, down_max, event) in EVENTS {
        let mut world = World::new(mutant, 2);
        world.run_for(60)?;
        event(&mut world);
        let down = world.run_for(900).map_err(|violation| format!("{name}: {violation}"))?;
        require(down <= down_max, &format!("{name}: down for {down} s"))?;
    }
    Ok(())
}

fn check_situations(mutant: Option<Mutant>) -> Checked {
    let mut world = World::new(mutant, 2);
    world.application.unguarded_until = 100;
    require(world.run_for(200)? == 0, "no holder follows an unguarded instance")?;

    let mut world = World::new(mutant, 2);
    world.hosts[0].is_in_maintenance = true;
    world.run_for(60)?;
    require(world.starts.len() == 1, "a host in maintenance has started the service")?;
    world.application.database_down_until = world.now + 10;
    world.run_for(60)?;
    require(world.starts.len() == 1, "a short failure has caused a restart")?;

    let mut world = World::new(mutant, 2);
    world.run_for(60)?;
    fail_starts(&mut world, 1, 1);
    world.hang(0);
    world.run_for(60)?;
    require(world.passes(1), "the host with the older failure has not got its turn")?;

    let mut world = World::new(mutant, 2);
    world.run_for(60)?;
    fail_starts(&mut world, 1, 1);
    world.hosts[0].reboot = Some(Reboot::Wanted);
    world.run_for(FAILURE_LIFETIME.as_secs() + 60)?;
    require(world.hosts[0].reboot.is_none(), "a reboot waits for ever for a repaired standby")
}

/// Returns the first violation.
fn check(mutant: Option<Mutant>) -> Checked {
    check_events(mutant)?;
    check_situations(mutant)?;
    (0..SEED_COUNT)
        .try_for_each(|seed| check_seed(mutant, seed).map_err(|violation| format!("seed {seed}: {violation}")))
}

#[test]
fn two_instances_never_run_and_one_works_in_time_whenever_a_host_could_run_it() {
    assert_eq!(check(None), Ok(()));
}

#[test]
fn each_rule_is_needed() {
    let results = MUTANTS.map(|mutant| (mutant, check(Some(mutant))));
    assert!(results.iter().all(|(_, result)| result.is_err()), "{results:#?}");
}

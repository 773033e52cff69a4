//! Tests that simulated clusters satisfy the invariants, and that a broken product does not.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails")]

use konsul_sim::{FaultScenario, Mutant, Options, Report, Violation, run};
use std::time::Duration;

const SEEDS: u64 = 12;

fn simulated(seed: u64, mutant: Mutant) -> Report {
    run(seed, Options { fault_duration: Duration::from_secs(20), faults: FaultScenario::All, mutant }).unwrap()
}

/// Returns the first invariant that a mutant violates, from the first seed with a violation.
fn violated_invariant(mutant: Mutant) -> &'static str {
    (1..=SEEDS)
        .find_map(|seed| simulated(seed, mutant).violation)
        .unwrap_or_else(|| panic!("{mutant:?} passes {SEEDS} runs"))
        .invariant
}

/// Does the same for faults that lose data. A cluster that only stops does not count.
fn violated_by_loss(mutant: Mutant) -> &'static str {
    let mut found =
        (1..=SEEDS).filter_map(|seed| simulated(seed, mutant).violation.map(|violation| violation.invariant));
    found
        .find(|invariant| *invariant != "liveness")
        .unwrap_or_else(|| panic!("{mutant:?} loses nothing in {SEEDS} runs"))
}

#[test]
fn the_invariants_hold_under_all_faults() {
    let (mut writes, mut locks, mut tokens, mut leaders) = (0, 0, 0, 0);
    for seed in 1..=SEEDS {
        let report = simulated(seed, Mutant::None);
        assert!(
            report.violation.is_none(),
            "seed {seed}: {:?}\n{}\nagain: konsul-sim --seed {seed} --count 1 --seconds 20 --show",
            report.violation,
            report.last_events.join("\n")
        );
        writes += report.acked_writes;
        locks += report.acquired_locks;
        tokens += report.writes_with_token;
        leaders += report.terms_with_leader;
    }
    println!("{SEEDS} runs: {writes} writes, {locks} locks, {tokens} uses of tokens, {leaders} leaders");
    assert!(tokens > 50 * SEEDS, "{tokens} uses of tokens: too little happened");
    assert!(locks > 5 * SEEDS, "{locks} locks: too little happened");
    assert!(writes > 100 * SEEDS && leaders > 4 * SEEDS, "{writes} writes, {leaders} leaders: too little happened");
}

fn on_slow_disks(seed: u64, faults: FaultScenario, mutant: Mutant) -> Report {
    run(seed, Options { fault_duration: Duration::from_secs(30), faults, mutant }).unwrap()
}

#[test]
fn a_cluster_on_slow_disks_keeps_its_leader_and_replaces_it_in_time() {
    for seed in 1..=SEEDS / 3 {
        let report = on_slow_disks(seed, FaultScenario::SlowDisks, Mutant::None);
        assert!(report.violation.is_none(), "seed {seed}: {:?}\n{}", report.violation, report.last_events.join("\n"));
    }
}

#[test]
fn the_invariants_hold_under_all_faults_on_slow_disks() {
    for seed in 1..=SEEDS / 3 {
        let report = on_slow_disks(seed, FaultScenario::AllOnSlowDisks, Mutant::None);
        assert!(report.violation.is_none(), "seed {seed}: {:?}\n{}", report.violation, report.last_events.join("\n"));
    }
}

#[test]
fn a_node_that_treats_a_slow_disk_as_a_failure_is_caught() {
    for (mutant, expected) in [
        (Mutant::Impatient, "a leader is replaced on slow disks"),
        (Mutant::HeartbeatsWait, "a leader keeps its lease on slow disks"),
    ] {
        let found = (1..=SEEDS).find_map(|seed| on_slow_disks(seed, FaultScenario::SlowDisks, mutant).violation);
        assert_eq!(found.map(|violation| violation.description).as_deref(), Some(expected), "{mutant:?}");
    }
}

fn at_distance(seed: u64, faults: FaultScenario, mutant: Mutant) -> Report {
    run(seed, Options { fault_duration: Duration::from_secs(40), faults, mutant }).unwrap()
}

#[test]
fn distant_voters_keep_their_leader_and_late_responses_do_not_weaken_the_lease() {
    for faults in [FaultScenario::Distance, FaultScenario::AllAtDistance] {
        for seed in 1..=SEEDS / 2 {
            let report = at_distance(seed, faults, Mutant::None);
            assert!(
                report.violation.is_none(),
                "{faults:?} {seed}: {:?}\n{}",
                report.violation,
                report.last_events.join("\n")
            );
        }
    }
    let found =
        (1..=SEEDS).find_map(|seed| at_distance(seed, FaultScenario::AllAtDistance, Mutant::ReadsUnasked).violation);
    assert_eq!(found.map(|violation| violation.invariant), Some("reads_are_linearizable"), "a lease without an end");
}

#[test]
fn a_leader_that_treats_network_latency_as_a_failure_is_caught() {
    for mutant in [Mutant::DropsLateHeartbeats, Mutant::SilentWithoutLease] {
        let found = (1..=SEEDS).find_map(|seed| at_distance(seed, FaultScenario::Distance, mutant).violation);
        assert_eq!(
            found.map(|violation| violation.description).as_deref(),
            Some("a distant leader stays"),
            "{mutant:?}"
        );
    }
}

/// Checks that a few runs with these faults are correct, and returns the first violation of the mutant.
fn violation_only_with(mutant: Mutant, faults: FaultScenario) -> Violation {
    let report = |seed, mutant| run(seed, Options { fault_duration: Duration::from_secs(15), faults, mutant }).unwrap();
    for seed in 1..=SEEDS / 3 {
        let report = report(seed, Mutant::None);
        assert!(report.violation.is_none(), "seed {seed}: {:?}\n{}", report.violation, report.last_events.join("\n"));
    }
    (1..=SEEDS).find_map(|seed| report(seed, mutant).violation).unwrap_or_else(|| panic!("{mutant:?} passes"))
}

#[test]
fn every_node_serves_after_an_interrupted_membership_change_unless_a_learner_keeps_leading() {
    let violation = violation_only_with(Mutant::LeadsAsLearner, FaultScenario::MembershipChanges);
    assert_eq!(violation.description, "every node serves writes, reads and renewals");
}

#[test]
fn the_other_nodes_serve_beside_a_firewalled_one_unless_it_keeps_leading() {
    let report = |faults, mutant| run(1, Options { fault_duration: Duration::from_secs(6), faults, mutant }).unwrap();
    for faults in [FaultScenario::Firewalls, FaultScenario::AllBehindFirewalls] {
        let report = report(faults, Mutant::None);
        assert!(report.violation.is_none(), "{faults:?}: {:?}\n{}", report.violation, report.last_events.join("\n"));
    }
    let violation = report(FaultScenario::Firewalls, Mutant::LeadsUnreachable).violation.unwrap();
    assert_eq!(violation.description, "every node serves writes, reads and renewals");
}

#[test]
fn the_restored_disk_of_a_leader_loses_no_write_unless_it_votes_at_once() {
    let violation = violation_only_with(Mutant::VotesAtOnce, FaultScenario::RestoredLeaders);
    assert_eq!(violation.invariant, "leader_completeness", "{violation:?}");
}

#[test]
fn a_restored_disk_loses_no_write_after_a_power_cut_unless_a_part_of_the_rule_for_the_first_vote_is_missing() {
    let faults = FaultScenario::RestoredLeadersAfterPowerCuts;
    let violation =
        |seed, mutant| run(seed, Options { fault_duration: Duration::from_secs(6), faults, mutant }).unwrap().violation;
    assert_eq!((1..=SEEDS / 4).find_map(|seed| violation(seed, Mutant::None)), None);
    for mutant in [Mutant::GreetsOnce, Mutant::IgnoresNewerLogs] {
        let found = (1..=SEEDS).find_map(|seed| violation(seed, mutant));
        assert_eq!(found.map(|violation| violation.invariant), Some("leader_completeness"), "{mutant:?}");
    }
}

#[test]
fn no_lock_vanishes_in_a_restore_while_its_session_lives_unless_the_holders_are_read_first() {
    let violation = violation_only_with(Mutant::ReadsHoldersFirst, FaultScenario::AllDuringRestores);
    assert_eq!(violation.invariant, "locks_end_with_their_sessions", "{violation:?}");
}

#[test]
fn runs_with_the_same_seed_are_identical() {
    assert_eq!(simulated(7, Mutant::None), simulated(7, Mutant::None));
    assert_ne!(simulated(7, Mutant::None).events_hash, simulated(8, Mutant::None).events_hash);
}

#[test]
fn a_log_that_confirms_before_the_flush_is_caught() {
    let nets = ["leader_completeness", "log_matching", "acked_write_survives", "reads_are_linearizable"];
    assert!(nets.contains(&violated_by_loss(Mutant::TellsBeforeSync)));
}

#[test]
fn a_node_that_forgets_its_vote_is_caught() {
    // openraft detects some of these cases itself, and stops.
    let nets = ["leader_completeness", "log_matching", "acked_write_survives", "reads_are_linearizable", "liveness"];
    assert!(nets.contains(&violated_invariant(Mutant::ForgetsVotes)));
}

#[test]
fn a_node_that_continues_from_a_restored_disk_is_caught() {
    // openraft detects that acknowledged entries are missing, and stops.
    let nets = ["leader_completeness", "log_matching", "acked_write_survives", "reads_are_linearizable", "liveness"];
    assert!(nets.contains(&violated_invariant(Mutant::ForgetsDisks)));
}

#[test]
fn a_leader_that_reads_without_confirming_leadership_is_caught() {
    assert_eq!(violated_invariant(Mutant::ReadsUnasked), "reads_are_linearizable");
}

#[test]
fn a_leader_that_was_paused_with_its_clock_returns_no_replaced_value_unless_it_relies_on_its_lease() {
    let violation = violation_only_with(Mutant::ReadsByLease, FaultScenario::PausedLeaders);
    assert_eq!(violation.invariant, "reads_are_linearizable", "{violation:?}");
}

#[test]
fn a_leader_that_renews_sessions_without_confirming_leadership_is_caught() {
    let lonely = |mutant, seed| {
        run(seed, Options { fault_duration: Duration::from_secs(12), faults: FaultScenario::LonelyLeaders, mutant })
            .unwrap()
            .violation
    };
    let found = (1..=SEEDS).find_map(|seed| lonely(Mutant::RenewsUnasked, seed));
    assert_eq!(found.map(|violation| violation.invariant), Some("one_lock_holder"));
    assert!(
        (1..=3).all(|seed| lonely(Mutant::None, seed).is_none()),
        "a node with pre-vote does not depose the leader"
    );
}

#[test]
fn a_write_authorized_by_stale_permissions_is_caught() {
    assert_eq!(violated_invariant(Mutant::JudgesOnce), "deleted_tokens_are_rejected");
}

#[test]
fn a_new_member_that_serves_requests_before_it_has_the_state_is_caught() {
    assert_eq!(violated_invariant(Mutant::AnswersAtOnce), "new_members_catch_up_first");
}

#[test]
fn a_write_that_wrongly_assumes_that_access_control_is_off_is_caught() {
    assert_eq!(violated_invariant(Mutant::TrustsOff), "no_write_bypasses_acl");
}

#[test]
fn a_group_in_which_two_writes_of_one_key_share_an_index_is_caught() {
    assert_eq!(violated_invariant(Mutant::SharesIndexes), "writes_have_distinct_indexes");
}

#[test]
fn a_nondeterministic_command_is_caught() {
    assert_eq!(violated_invariant(Mutant::AppliesByNode), "states_agree");
}

#[test]
fn a_cluster_that_stops_electing_leaders_is_caught() {
    assert_eq!(violated_invariant(Mutant::NeverElects), "liveness");
}

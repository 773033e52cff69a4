mod simulation;

use super::InstanceState::{FailedStandby, Failing, Maintenance, Passing, ShuttingDown, Standby, Stopped, Warning};
use super::*;

/// Returns the instances that have these hosts and states.
fn instances(listed: &[(&'static str, InstanceState)]) -> Vec<InstanceFacts<'static>> {
    listed.iter().map(|&(host, state)| InstanceFacts { host, tags: Vec::new(), state }).collect()
}

const BY_HAND: Stop<'static> = Stop { host: "A", is_automatic: false, rebooting_host: None };
const BY_TIMER: Stop<'static> = Stop { is_automatic: true, ..BY_HAND };

#[test]
fn a_standby_hides_the_failures_of_its_own_checks_and_nothing_else() {
    let own = |id, status, output| CheckFacts { id, is_of_host: false, status, output };
    let of_host = |id, status| CheckFacts { id, is_of_host: true, status, output: "" };
    let standby = own("unit", "critical", "waits [state=standby]");
    let closed = own("port", "critical", "refused");
    for (checks, expected) in [
        (vec![], Passing),
        (vec![own("port", "passing", "waits [state=standby]")], Passing),
        (vec![own("port", "passing", ""), of_host("disk", "warning")], Warning),
        (vec![closed, of_host("disk", "warning")], Failing),
        (vec![standby, closed, of_host("disk", "warning")], Standby),
        (vec![standby, of_host("serfHealth", "critical")], Failing),
        (vec![closed, own("unit", "critical", "no token [state=failed]")], FailedStandby),
        (vec![closed, own("unit", "critical", "off [state=stopped]")], Stopped),
        (vec![standby, of_host(SHUTDOWN_CHECK_ID, "critical")], ShuttingDown),
        (vec![standby, own("_service_maintenance:web", "critical", "")], Maintenance),
        (vec![closed, of_host("_node_maintenance", "critical")], Maintenance),
    ] {
        assert_eq!(InstanceState::of(checks.clone()), expected, "{checks:?}");
    }
}

#[test]
fn the_cause_is_the_check_that_explains_the_others() {
    let own = |id, output| CheckFacts { id, is_of_host: false, status: "critical", output };
    let silent = CheckFacts { is_of_host: true, ..own("serfHealth", "") };
    let closed = own("port", "refused");
    for (checks, expected) in [
        (vec![silent, closed], "port"),
        (vec![closed, own("unit", "ended [state=crashed]")], "unit"),
        (vec![own("unit", "ended [state=crashed]"), own("holder", "no token [state=failed]"), closed], "holder"),
        (vec![closed, own("holder", "waits [state=standby]"), silent], "serfHealth"),
    ] {
        assert_eq!(InstanceState::with_cause(checks.clone()).1.map(|check| check.id), Some(expected), "{checks:?}");
    }
}

#[test]
fn a_host_waits_for_a_replacement_and_the_timer_also_for_a_majority() {
    let last = Some(Obstacle::LastInstance);
    let minority = Some(Obstacle::Minority);
    let table: [(&[_], _, _); 17] = [
        (&[("a", Passing)], &None, &None),
        (&[("a", Passing), ("a", Failing)], &None, &None),
        (&[("a", Passing), ("b", Passing)], &None, &None),
        (&[("a", Passing), ("b", Standby)], &None, &None),
        (&[("a", Warning), ("b", Warning)], &None, &None),
        (&[("a", Failing), ("b", Failing)], &None, &None),
        (&[("a", Passing), ("b", Failing)], &last, &last),
        (&[("a", Passing), ("b", FailedStandby)], &last, &last),
        (&[("a", Passing), ("b", Stopped)], &last, &last),
        (&[("a", FailedStandby), ("b", Passing)], &None, &None),
        (&[("a", Passing), ("b", Warning)], &last, &last),
        (&[("a", Warning), ("b", ShuttingDown)], &last, &last),
        (&[("a", Standby), ("b", Maintenance)], &last, &last),
        (&[("a", Passing), ("b", Passing), ("c", Failing)], &None, &minority),
        (&[("a", Passing), ("b", Passing), ("c", Passing), ("d", Maintenance)], &None, &minority),
        (&[("a", Passing), ("b", Passing), ("c", Passing), ("d", Passing), ("e", Failing)], &None, &None),
        (&[("a", Failing), ("b", Passing), ("c", Passing)], &None, &None),
    ];
    for (listed, by_hand, by_timer) in table {
        let found = [BY_HAND, BY_TIMER].map(|stop| stop.obstacle(&instances(listed), None));
        assert_eq!([&found[0], &found[1]], [by_hand, by_timer], "{listed:?}");
    }
}

#[test]
fn each_lock_makes_the_other_hosts_of_its_service_wait() {
    let web = instances(&[("a", Passing), ("b", Passing), ("c", Passing)]);
    let held_by = |host: &str| Rollout { key: "konsul/restarts/web".to_owned(), host: host.to_owned() };
    assert_eq!(BY_HAND.obstacle(&web, Some(&held_by("b"))), Some(Obstacle::Rollout(held_by("b"))));
    assert_eq!(BY_HAND.obstacle(&web, Some(&held_by("a"))), None);
    assert_eq!(BY_TIMER.obstacle(&web, Some(&held_by("a"))), Some(Obstacle::Rollout(held_by("a"))));
    let during_reboot_of = |host| Stop { rebooting_host: Some(host), ..BY_HAND };
    assert_eq!(during_reboot_of("b").obstacle(&web, None), Some(Obstacle::Reboot("b".to_owned())));
    assert_eq!(during_reboot_of("d").obstacle(&web, None), None);
    let broken = instances(&[("a", Failing), ("b", Passing)]);
    assert_eq!(during_reboot_of("a").obstacle(&broken, None), None, "a change may be what the host needs to recover");
}

#[test]
fn a_stop_interrupts_each_service_and_tag_that_no_other_host_serves() {
    let tagged = |host, state, tags: &[&'static str]| InstanceFacts { host, tags: tags.to_vec(), state };
    let primary = tagged("a", Passing, &["primary", "v2"]);
    let table: [(_, &[&str]); 5] = [
        (tagged("a", Passing, &["replica"]), &["db"]),
        (tagged("b", Failing, &["replica"]), &["db"]),
        (tagged("b", Passing, &["replica"]), &["primary.db", "v2.db"]),
        (tagged("b", Passing, &["replica", "V2"]), &["primary.db"]),
        (tagged("b", Standby, &["primary", "v2"]), &[]),
    ];
    for (other, expected) in table {
        assert_eq!(BY_HAND.interruptions("db", &[primary.clone(), other.clone()]), expected, "{other:?}");
    }
}

#[test]
fn a_host_has_recovered_when_as_many_instances_work_as_before() {
    let before: &[_] = &[("a", Passing), ("a", Failing), ("b", Passing)];
    let baseline = Baseline::of("a", &instances(before)).unwrap();
    let moved: &[_] = &[("b", Passing), ("c", Passing)];
    let table: [(&str, &[_], bool); 7] = [
        ("as before", before, true),
        ("as a standby", &[("a", Standby)], true),
        ("moved to another host", moved, true),
        ("failing", &[("a", Failing), ("b", Passing)], false),
        ("failing, with a further instance", &[("a", Failing), ("b", Passing), ("c", Passing)], false),
        ("warning", &[("a", Warning), ("b", Passing)], false),
        ("not registered again", &[("b", Passing)], false),
    ];
    for (about, after, has_recovered) in table {
        assert_eq!(baseline.is_met("a", &instances(after)), has_recovered, "{about}");
    }
    assert!(!Baseline { cluster_count: None, ..baseline }.is_met("a", &instances(moved)));
    assert_eq!(Baseline::of("a", &instances(&[("a", Failing), ("b", Passing)])), None);
}

#[test]
fn a_service_that_a_host_has_left_to_its_standby_is_served_only_when_that_has_started_it() {
    let is_served = |before, other| {
        let baseline = Baseline::of("a", &instances(&[("a", before)])).unwrap();
        baseline.is_served(&instances(&[("a", Standby), ("b", other)]))
    };
    assert_eq!([Failing, Standby, Warning, Passing].map(|other| is_served(Passing, other)), [false, false, true, true]);
    assert!(is_served(Standby, Failing));
}

//! Processes that are killed.

use crate::support::crash::kill_leaders;

#[test]
fn a_leader_killed_in_a_write_storm_loses_nothing() {
    kill_leaders(20);
}

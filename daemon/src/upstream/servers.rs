//! The order in which this host uses the servers of its cluster.

use rand::Rng;
use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

/// The servers, each as `host:port`.
#[derive(Debug)]
pub(super) struct RankedServers {
    /// The first one is in use, and the others replace it in their order.
    failover_order: Vec<String>,
    /// Each host ranks the servers in a random way of its own (rendezvous hashing). So hosts spread evenly over any set of servers.
    ranking_seed: u64,
}

/// Number of servers up to which found ones are added.
const SERVERS_MAX: usize = 32;

impl RankedServers {
    pub(super) fn new(servers: Vec<String>, random: &mut impl Rng) -> RankedServers {
        RankedServers::ranked(servers, random.next_u64())
    }

    fn ranked(mut failover_order: Vec<String>, ranking_seed: u64) -> RankedServers {
        failover_order.sort_by_key(|server| rank(ranking_seed, server));
        RankedServers { failover_order, ranking_seed }
    }

    /// Returns whether this host would rather use this server than the one in use.
    pub(super) fn outranks_current(&self, server: &str) -> bool {
        self.current().is_some_and(|current| rank(self.ranking_seed, server) < rank(self.ranking_seed, current))
    }

    /// Returns the server in use.
    pub(super) fn current(&self) -> Option<&str> {
        self.failover_order.first().map(String::as_str)
    }

    /// Returns the servers in the order in which to try them.
    pub(super) fn all(&self) -> Vec<String> {
        self.failover_order.clone()
    }

    /// Stops using this server. Returns whether it was in use.
    pub(super) fn switch_away_from(&mut self, server: &str) -> bool {
        let was_current = self.current() == Some(server);
        if was_current {
            self.failover_order.rotate_left(1);
        }
        was_current
    }

    /// Adds servers after the known ones.
    pub(super) fn add(&mut self, found: Vec<String>) {
        for server in found {
            if self.failover_order.len() < SERVERS_MAX && !self.failover_order.contains(&server) {
                self.failover_order.push(server);
            }
        }
    }

    /// Moves these servers to the front, by their rank. The others keep their order.
    pub(super) fn prefer(&mut self, near: &BTreeSet<String>) {
        self.failover_order
            .sort_by_key(|server| if near.contains(server) { rank(self.ranking_seed, server) } else { u64::MAX });
    }

    /// Replaces the list. The server in use stays in use if the new list contains it. Returns whether the list has changed.
    pub(super) fn replace(&mut self, servers: Vec<String>) -> bool {
        let has_changed =
            servers.iter().collect::<BTreeSet<_>>() != self.failover_order.iter().collect::<BTreeSet<_>>();
        // Without any server, this host could never learn another list.
        if !has_changed || servers.is_empty() {
            return false;
        }
        let before = std::mem::replace(self, RankedServers::ranked(servers, self.ranking_seed));
        let kept = before.current().and_then(|current| self.failover_order.iter().position(|server| server == current));
        if let Some(at) = kept {
            self.failover_order.swap(0, at);
        }
        true
    }
}

/// Lower is better.
fn rank(seed: u64, server: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((seed, server))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng as _;
    use rand::rngs::SmallRng;

    fn servers(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn each_server_is_tried_before_one_is_tried_again() {
        let mut list = RankedServers::new(servers(&["a", "b", "c"]), &mut SmallRng::seed_from_u64(1));
        let order = list.all();
        for server in &order {
            assert_eq!(list.current(), Some(server.as_str()));
            assert!(list.switch_away_from(server));
        }
        assert_eq!(list.all(), order);
        assert!(!list.switch_away_from(&order[1]), "another request has left it already");
        assert_eq!(list.current(), Some(order[0].as_str()));
    }

    #[test]
    fn discovered_servers_are_limited_in_number_and_tried_after_the_known_ones() {
        let mut list = RankedServers::new(servers(&["a"]), &mut SmallRng::seed_from_u64(1));
        list.add(servers(&["b", "a"]));
        assert_eq!(list.all(), ["a", "b"]);
        list.add((0..100).map(|n| n.to_string()).collect());
        assert_eq!(list.all().len(), SERVERS_MAX);
    }

    #[test]
    fn near_servers_are_tried_first_in_rank_order() {
        let mut list = RankedServers::ranked(servers(&["a", "b", "c"]), 1);
        let [first, second, third] = list.all().try_into().unwrap();
        let near = BTreeSet::from([second.clone(), third.clone()]);
        list.prefer(&near);
        assert_eq!(list.all(), servers(&[&second, &third, &first]));
        list.switch_away_from(&second);
        list.prefer(&BTreeSet::new());
        assert_eq!(list.current(), Some(third.as_str()));
        assert!(list.outranks_current(&second) && !list.outranks_current(&third));
        list.prefer(&near);
        assert_eq!(list.current(), Some(second.as_str()));
    }

    #[test]
    fn hosts_spread_evenly_again_after_a_rolling_restart() {
        let all = servers(&["a", "b", "c"]);
        let mut hosts: Vec<RankedServers> = (0..900).map(|seed| RankedServers::ranked(all.clone(), seed)).collect();
        let using =
            |hosts: &[RankedServers], server: &str| hosts.iter().filter(|host| host.current() == Some(server)).count();
        for server in &all {
            hosts.iter_mut().for_each(|host| _ = host.switch_away_from(server));
        }
        assert_eq!(using(&hosts, "c"), 0);
        hosts.iter_mut().for_each(|host| host.prefer(&all.iter().cloned().collect()));
        assert!(all.iter().all(|server| (250..350).contains(&using(&hosts, server))));
    }

    #[test]
    fn hosts_are_spread_over_the_servers() {
        let first = |seed| {
            let list = RankedServers::new(servers(&["a", "b", "c"]), &mut SmallRng::seed_from_u64(seed));
            list.current().map(str::to_owned)
        };
        assert_eq!((0..100).map(first).collect::<BTreeSet<_>>().len(), 3);
    }

    #[test]
    fn an_updated_server_list_does_not_change_the_current_server() {
        let mut random = SmallRng::seed_from_u64(1);
        let mut list = RankedServers::new(servers(&["a", "b"]), &mut random);
        let current = list.current().unwrap().to_owned();
        assert!(!list.replace(servers(&["b", "a"])), "only the order differs");
        assert!(!list.replace(Vec::new()));
        assert!(list.replace(servers(&["d", "c", "b", "a"])));
        assert_eq!((list.current(), list.all().len()), (Some(current.as_str()), 4));
        assert!(list.replace(servers(&["d"])));
        assert_eq!(list.current(), Some("d"));
    }
}

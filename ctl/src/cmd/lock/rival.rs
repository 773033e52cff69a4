//! Finds a host of the same pair that uses another key. No lock keeps such hosts apart, so a holder waits for its rival by itself.
//!
//! The two recipes have different default keys. That of `konsul-lock@` follows from the name of the unit, so the catalog shows it from the
//! registration of the service on, whatever the host does. `konsul-failover@` reports its key only while it is active.

use super::pair::{Pair, guards_same_service};
use konsul_api::unit_report::{LOCK_HOLDER_PREFIX, UnitReport, UnitState, holder_of, key_word};
use std::{cell::RefCell, time::Duration};
use tokio::time::Instant;

/// How long an active rival still counts after it was last seen. It may only be restarting.
const RIVAL_RETENTION: Duration = Duration::from_secs(120);

/// A holder unit of a pair.
#[derive(Debug, PartialEq, Eq)]
struct Holder {
    /// In the form of a report.
    key: String,
    is_active: bool,
    /// Whether it stops its service for a rival. `konsul-lock@` never does.
    can_yield: bool,
}

impl Holder {
    /// Reads the output of the holder's check. Returns `None` if that does not show its key.
    fn from_output(output: &str) -> Option<Holder> {
        let report = UnitReport::parse(output);
        let service_of_lock_recipe = holder_of(output)?.strip_prefix(LOCK_HOLDER_PREFIX);
        let key = match report {
            Some(UnitReport { key, .. }) if !key.is_empty() => key.to_owned(),
            Some(_) | None => format!("{}/lock", service_of_lock_recipe?.trim_end_matches(".service")),
        };
        let is_active = report.is_some_and(|report| report.state == UnitState::Active);
        Some(Holder { key, is_active, can_yield: service_of_lock_recipe.is_none() })
    }
}

/// A host with another key.
#[derive(Debug, Clone)]
pub(super) struct Rival {
    host: String,
    pub(super) description: String,
    /// Whether it runs the service. A silent host counts with its last report, because it may only be cut off.
    is_active: bool,
    /// Whether this host has to stop the service if both have started it.
    pub(super) has_precedence: bool,
}

/// What one holder knows of its rivals.
pub(super) struct Rivals {
    /// The name of the holder unit.
    holder: String,
    /// Its key, in the form of a report.
    key: String,
    /// The active rival that was last seen while this host waited for the lock, and when.
    last_active: RefCell<Option<(Rival, Instant)>>,
}

impl Rivals {
    pub(super) fn new(holder: String, key: &str) -> Rivals {
        Rivals { holder, key: key_word(key), last_active: RefCell::default() }
    }

    /// Returns the rival of this pair, and prefers an active one. The service is no longer with a remembered rival if another host runs it
    /// under this host's key.
    pub(super) fn find(&self, pair: &Pair) -> Option<Rival> {
        let mut rivals = Vec::new();
        for check in pair.others.iter().flat_map(|instance| &instance.checks) {
            let Some(other) = Holder::from_output(&check.output) else { continue };
            // Two `konsul-lock@` have the same key. One whose unit was edited does not always report it.
            let are_both_of_lock_recipe = !other.can_yield && self.holder.starts_with(LOCK_HOLDER_PREFIX);
            if !guards_same_service(check, &self.holder) || are_both_of_lock_recipe {
                continue;
            }
            if other.key != self.key {
                rivals.push(self.rival_on(&check.node, &other));
            } else if other.is_active {
                self.last_active.take();
            }
        }
        rivals.into_iter().max_by_key(|rival| (rival.has_precedence, rival.is_active))
    }

    /// Returns the rival that keeps this host from taking its lock, which may be one that it has seen within [`RIVAL_RETENTION`].
    pub(super) fn find_or_recall(&self, pair: &Pair) -> Option<Rival> {
        let Some(rival) = self.find(pair) else {
            let (rival, seen_at) = self.last_active.borrow().clone()?;
            return (seen_at.elapsed() < RIVAL_RETENTION).then_some(rival);
        };
        if rival.is_active {
            let description = format!(
                "{} has just run the service under another key than {}; this host waits for up to {RIVAL_RETENTION:?}",
                rival.host, self.key
            );
            self.last_active.replace(Some((Rival { description, ..rival.clone() }, Instant::now())));
        }
        Some(rival)
    }

    fn rival_on(&self, host: &str, other: &Holder) -> Rival {
        let source = if other.can_yield { "KEY" } else { "check of konsul-lock@" };
        let description = format!(
            "{host} has the key {} by its {source}, but this host has {}; give all hosts the same KEY and restart the service, or \
             remove {host} if it is gone",
            other.key, self.key
        );
        let has_precedence = other.is_active && (!other.can_yield || other.key < self.key);
        Rival { host: host.to_owned(), description, is_active: other.is_active, has_precedence }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_api::catalog::{Check, Instance};
    use tokio::time::advance;

    const FAILOVER: &str = "konsul-failover@a.service";
    const LOCK: &str = "konsul-lock@a.service";
    const ACTIVE_FAILOVER: &str = "text [state=active unit=konsul-failover@a.service key=k]";
    const STOPPED_FAILOVER: &str = "text [state=stopped unit=konsul-failover@a.service]";

    fn pair_with(output: &str) -> Pair {
        let checks = vec![Check { node: "n2".to_owned(), output: output.to_owned(), ..Check::default() }];
        Pair { others: vec![Instance { checks, ..Instance::default() }], ..Pair::default() }
    }

    #[test]
    fn a_holder_waits_for_each_host_that_is_known_to_have_another_key_and_at_most_one_of_two_yields() {
        let (free, waits, yields) = (None, Some(false), Some(true));
        for (holder, key, other, expected) in [
            (FAILOVER, "k", ACTIVE_FAILOVER, free),
            (FAILOVER, "j", ACTIVE_FAILOVER, waits),
            (FAILOVER, "l", ACTIVE_FAILOVER, yields),
            (FAILOVER, "l", STOPPED_FAILOVER, free),
            (FAILOVER, "a", "text [state=active unit=konsul-lock@a.service key=a/lock]", yields),
            (FAILOVER, "k", "text [state=active unit=konsul-lock@a.service key=k]", free),
            (FAILOVER, "k", "text [state=stopped unit=konsul-lock@a.service]", waits),
            (FAILOVER, "k", "text [state=active unit=konsul-lock@b.service key=b/lock]", free),
            (FAILOVER, "k", "konsul-lock@a.service: inactive (dead)", waits),
            (FAILOVER, "k", "text [state=standby unit=konsul-lock@a.service]", waits),
            (FAILOVER, "a/lock", "text [state=standby unit=konsul-lock@a.service]", free),
            (LOCK, "a/lock", ACTIVE_FAILOVER, waits),
            (LOCK, "a/lock", STOPPED_FAILOVER, free),
            (LOCK, "edited", "text [state=active unit=konsul-lock@a.service]", free),
        ] {
            let rival = Rivals::new(holder.to_owned(), key).find(&pair_with(other));
            assert_eq!(rival.map(|rival| rival.has_precedence), expected, "{holder} with {key} beside {other}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_active_rival_is_remembered_through_a_restart_but_not_for_ever() {
        let rivals = Rivals::new(LOCK.to_owned(), "a/lock");
        assert!(rivals.find_or_recall(&pair_with(ACTIVE_FAILOVER)).is_some());
        advance(RIVAL_RETENTION / 2).await;
        assert!(rivals.find_or_recall(&Pair::default()).unwrap().description.ends_with("waits for up to 120s"));
        advance(RIVAL_RETENTION / 2).await;
        assert!(rivals.find_or_recall(&pair_with(STOPPED_FAILOVER)).is_none());

        assert!(rivals.find_or_recall(&pair_with(ACTIVE_FAILOVER)).is_some());
        assert!(rivals.find_or_recall(&pair_with(&ACTIVE_FAILOVER.replace("key=k", "key=a/lock"))).is_none());
    }
}

//! Decides whether an agent may have the name that it requests.

use crate::cluster::cluster_host::ClusterHost;
use crate::cluster::liveness::AgentLiveness;
use konsul_api::sync::lock;
use konsul_replication::clock::{Clock, Timestamp};
use konsul_replication::raft::Consensus;
use konsul_state::{CheckStatus, SERF_HEALTH, StateError, View};
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Duration;

/// The daemon reads the host name at its start, and its unit hides later changes.
pub(super) const RENAME_ADVICE: &str = "give this host another host name or node.name, and restart konsul";
/// The leader hears a host for at most this time after the host has stopped.
const HEARTBEAT_LAG_MAX: Duration = Duration::from_secs(4);
/// A host that was refused replaces the silent one after this time, unless both were alive at the same time. Restarts usually take less.
const NAME_TAKEOVER_DELAY: Duration = Duration::from_secs(30);
/// The most refused hosts that are remembered. Then all are forgotten, and the next refusal is the first one again.
const REFUSED_HOSTS_MAX: usize = 1_000;

/// A host that wants to join.
#[derive(Debug, Clone, Copy)]
pub(super) struct NameRequest<'a> {
    pub(super) name: &'a str,
    /// SHA-256 of its public key.
    pub(super) spki_sha256: &'a [u8; 32],
    pub(super) address: IpAddr,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum NameDecision {
    Granted,
    /// The host replaces a critical host of clients, which has to be deregistered with its services.
    ReplacesExternalHost,
    /// The text says what to do.
    Refused(String),
}

pub(super) struct AgentNameArbiter {
    liveness: AgentLiveness,
    clock: Clock,
    refused: Mutex<RefusedHosts>,
}

/// The hosts that were refused because a host with their name was alive, by name in lower case and key. Only the leader decides about names,
/// so each leader learns them anew.
#[derive(Debug, Default)]
struct RefusedHosts(HashMap<(String, [u8; 32]), RefusedHost>);

#[derive(Debug)]
struct RefusedHost {
    /// The time of the first refusal.
    first_refused_at: Timestamp,
    /// Whether the other host was heard after that, so that there are two hosts with this name.
    is_name_holder_alive: bool,
}

impl AgentNameArbiter {
    pub(super) fn new(liveness: AgentLiveness, clock: Clock) -> AgentNameArbiter {
        AgentNameArbiter { liveness, clock, refused: Mutex::default() }
    }

    pub(super) fn decide(&self, consensus: &Consensus, host: NameRequest<'_>) -> Result<NameDecision, StateError> {
        let view = consensus.state().view()?;
        let name = host.name;
        match ClusterHost::find(consensus, &view, name)? {
            Some(ClusterHost::Member) => {
                Ok(NameDecision::Refused(format!("a member of the cluster is named {name:?}; {RENAME_ADVICE}")))
            }
            Some(ClusterHost::Agent) => self.decide_agent_takeover(&view, host),
            None => decide_external_takeover(&view, host),
        }
    }

    /// Decides on a name that an agent has. The agent itself, with its known key, always gets it. Another host may replace a silent agent.
    /// If both were alive at the same time, they are two hosts with one name, and only an operator decides which one has it.
    fn decide_agent_takeover(&self, view: &View, host: NameRequest<'_>) -> Result<NameDecision, StateError> {
        let NameRequest { name, spki_sha256, .. } = host;
        if view.agent_host(name)?.is_some_and(|known| known.value.spki_hash == *spki_sha256) {
            return Ok(NameDecision::Granted);
        }
        let is_alive = !is_critical(view, name)?;
        let silence = self.liveness.time_since_heard(name).unwrap_or(Duration::MAX);
        if lock(&self.refused).may_replace(host, is_alive, silence, self.clock.now()) {
            return Ok(NameDecision::Granted);
        }
        let state =
            if is_alive { "is running" } else { "was running when this one asked first, and may be restarting" };
        Ok(NameDecision::Refused(format!(
            "a host named {name:?} {state}; change the host name of this one, or set node.name, and restart it. If it \
             replaces that one, remove that one with `konsulctl cluster remove {name}`"
        )))
    }
}

impl RefusedHosts {
    /// Returns whether `host` may replace the holder of its name, and records a refusal. `is_alive` and `silence` describe the holder.
    /// A host without an earlier refusal may replace a holder that is not alive. After a refusal, the holder must also have been silent for
    /// [`NAME_TAKEOVER_DELAY`], and must not have been heard since that refusal.
    fn may_replace(&mut self, host: NameRequest<'_>, is_alive: bool, silence: Duration, now: Timestamp) -> bool {
        let key = (host.name.to_ascii_lowercase(), *host.spki_sha256);
        let Some(refused) = self.0.get_mut(&key) else {
            if is_alive {
                self.record_first_refusal(key, now);
            }
            return !is_alive;
        };
        let was_heard_after_refusal = now.since(refused.first_refused_at) >= silence.saturating_add(HEARTBEAT_LAG_MAX);
        if was_heard_after_refusal && !refused.is_name_holder_alive {
            let NameRequest { name, address: from, .. } = host;
            tracing::warn!(host = name, %from, "a second host with the name of an agent wants to join, and is refused");
            refused.is_name_holder_alive = true;
        }
        if is_alive || refused.is_name_holder_alive {
            return false;
        }
        silence >= NAME_TAKEOVER_DELAY
    }

    fn record_first_refusal(&mut self, key: (String, [u8; 32]), now: Timestamp) {
        if self.0.len() >= REFUSED_HOSTS_MAX {
            self.0.clear();
        }
        self.0.insert(key, RefusedHost { first_refused_at: now, is_name_holder_alive: false });
    }
}

/// Decides on a name that no member or agent has, but that clients may have registered. A host takes over such an entry if it connects from
/// one of its addresses. From another address, it may only replace a critical entry, without its services.
fn decide_external_takeover(view: &View, host: NameRequest<'_>) -> Result<NameDecision, StateError> {
    let NameRequest { name, address: from, .. } = host;
    let Some(known) = view.node(name)? else { return Ok(NameDecision::Granted) };
    let tagged = known.value.tagged_addresses.iter().flatten().map(|(_, address)| *address);
    let mut registered_addresses = std::iter::once(known.value.address).chain(tagged);
    if registered_addresses.any(|address| address.parse() == Ok(from.to_canonical())) {
        return Ok(NameDecision::Granted);
    }
    if is_critical(view, name)? {
        return Ok(NameDecision::ReplacesExternalHost);
    }
    Ok(NameDecision::Refused(format!(
        "clients registered another host named {name:?}, with the address {}; change the host name of this one, or set \
         node.name, and restart it. If it is the same host, remove that entry with `konsulctl nodes remove {name}`",
        known.value.address
    )))
}

/// Returns whether a host is known to be silent.
fn is_critical(view: &View, name: &str) -> Result<bool, StateError> {
    Ok(view.check(name, SERF_HEALTH)?.is_some_and(|check| check.value.status == CheckStatus::Critical))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_may_take_the_name_of_a_dead_host_unless_both_were_running_at_the_same_time() {
        let at = |seconds| Timestamp::from_start(Duration::from_secs(seconds));
        let host = NameRequest { name: "Web7", spki_sha256: &[7; 32], address: IpAddr::from([10, 0, 0, 7]) };
        // The second in which the first host was heard last, the present one, and whether the second host may replace it then.
        for (heard, now, expected) in [(100, 120, false), (100, 130, true), (103, 140, true), (110, 140, false)] {
            let mut refused = RefusedHosts::default();
            let silence = Duration::from_secs(now - heard);
            assert!(!refused.may_replace(host, true, Duration::ZERO, at(100)), "the first host is alive");
            assert_eq!(refused.may_replace(host, false, silence, at(now)), expected, "{heard} {now}");
            let newcomer = NameRequest { spki_sha256: &[8; 32], ..host };
            assert!(refused.may_replace(newcomer, false, silence, at(now)), "it was never refused");
        }
    }
}

//! Elects the founder among the nodes that hold one bootstrap token. Does no I/O.
//!
//! Each node asks all others for their [`NodeReport`], again and again, and changes only its own [`Vote`]. Two rules keep a second founder out:
//!
//! - A candidate becomes the founder when as many nodes as the token is for support its present term.
//! - A supporter stays with its candidate until that candidate itself reports that it has withdrawn. The vote is on disk before it is reported,
//!   so neither time nor a restart ends it.
//!
//! The other rules in [`Election::decide`] only make sure that some candidate wins.
//!
//! - Two nodes are partners if each has reached the other at its advertised address. A node with enough partners
//!   becomes a candidate unless one of them is, and withdraws for a candidate with a lower key.
//! - If more nodes answer than the token is for, the founder needs a majority of those.
//! - The cluster, and each node that has heard of it, remembers for good that the token was used. Such a node neither
//!   forms a cluster nor votes.
//!
//! No node creates a CA or a log before the election has ended, and none serves clients before a majority of the
//! token's nodes votes in the cluster. One token elects at most one founder, as long as no node loses its disk. If more
//! nodes hold the token than it is for, they have to be fewer than twice as many, or reach each other.

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use konsul_api::number::majority;
use konsul_state::{VERSION_MAX, fields, variants};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The most addresses that a node learns from other nodes: twice the nodes of the largest token.
const LEARNED_ADDRESSES_MAX: usize = 30;

/// Identifies a node, at whichever address it answers. It is random, and stays the same until the node loses its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct NodeKey(pub(super) [u8; 16]);

/// The current vote of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Vote {
    /// How often this node has become a candidate. It distinguishes a withdrawal from a delayed older report.
    pub(super) term: u64,
    pub(super) stance: Stance,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Stance {
    #[default]
    Undecided,
    Candidate,
    Supports {
        candidate: NodeKey,
        term: u64,
    },
}

/// The report of a node without a cluster to the other holders of its token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NodeReport {
    pub(super) key: NodeKey,
    pub(super) name: String,
    /// The address that it advertises.
    pub(super) address: String,
    pub(super) vote: Vote,
    /// The nodes that it reaches at their advertised addresses.
    pub(super) reached: Vec<NodeKey>,
    /// The newest cluster version that its binary supports.
    pub(super) version_max: u32,
}

fields!(NodeKey(..));
fields!(Vote { term, stance });
variants!(Stance { 0 => Undecided, 1 => Candidate, 2 => Supports { candidate, term } });
fields!(NodeReport { key, name, address, vote, reached, version_max });

/// The state of one address, as this node last saw it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Contact {
    /// The first request has not ended yet.
    Pending,
    /// The last request has failed, for this reason.
    Silent(String),
    /// The node there has no cluster, and refuses this node for this reason.
    Refuses(String),
    Waiting(NodeReport),
    /// The node there knows that the token has formed a cluster.
    TokenUsed,
    /// A member of a cluster that was formed without this token.
    OtherCluster,
    /// A member of a cluster that does not know how it was formed.
    UnknownCluster,
}

/// The next step of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    /// Continue with this vote. A changed one has to be on disk before [`Election::set_vote`].
    Vote(Vote),
    /// Form the cluster, with the newest version that all nodes support.
    Found { cluster_version: u32 },
    /// Join the cluster that the token has formed.
    Join,
}

/// The node that takes part.
#[derive(Debug, Clone)]
pub(super) struct Participant {
    pub(super) key: NodeKey,
    pub(super) name: String,
    /// The number of nodes in the token.
    pub(super) node_count: usize,
    pub(super) may_found: bool,
}

/// The election as one node sees it.
#[derive(Debug, Clone)]
pub(super) struct Election {
    me: Participant,
    own_address: String,
    vote: Vote,
    contacts: BTreeMap<String, Contact>,
    /// The advertised addresses of other nodes, the newest last. With them, nodes find each other although a DNS record is wrong.
    learned_addresses: VecDeque<String>,
}

impl Vote {
    /// Returns the vote after a restart or an interruption, which withdraw a candidacy.
    pub(super) fn resumed(self) -> Vote {
        match self.stance {
            Stance::Candidate => Vote { stance: Stance::Undecided, ..self },
            Stance::Undecided | Stance::Supports { .. } => self,
        }
    }

    /// Returns whether the node with this vote has withdrawn its candidacy of that term.
    fn has_withdrawn(self, term: u64) -> bool {
        self.term > term || (self.term == term && self.stance != Stance::Candidate)
    }
}

impl NodeReport {
    /// Returns the candidate that this node wants, which may be itself.
    fn favourite(&self) -> Option<NodeKey> {
        match self.vote.stance {
            Stance::Undecided => None,
            Stance::Candidate => Some(self.key),
            Stance::Supports { candidate, .. } => Some(candidate),
        }
    }

    /// Returns whether this node may come to support that candidate, because it wants none with a lower key.
    fn may_support(&self, candidate: NodeKey) -> bool {
        self.favourite().is_none_or(|favourite| favourite >= candidate)
    }
}

impl Election {
    /// Begins with the vote and the addresses that are on disk.
    pub(super) fn resume(me: Participant, vote: Vote, learned_addresses: Vec<String>) -> Election {
        Election {
            me,
            own_address: String::new(),
            vote: vote.resumed(),
            contacts: BTreeMap::new(),
            learned_addresses: learned_addresses.into(),
        }
    }

    /// Ends the participation. The reports that follow release the supporters of this node, and make no candidate count on it.
    pub(super) fn suspend(&mut self) {
        self.vote = self.vote.resumed();
        self.contacts.clear();
    }

    pub(super) fn vote(&self) -> Vote {
        self.vote
    }

    pub(super) fn set_vote(&mut self, vote: Vote) {
        self.vote = vote;
    }

    pub(super) fn contacts(&self) -> &BTreeMap<String, Contact> {
        &self.contacts
    }

    pub(super) fn learned_addresses(&self) -> Vec<String> {
        self.learned_addresses.iter().cloned().collect()
    }

    /// Sets the address that this node advertises, and the addresses to ask besides the learned ones.
    pub(super) fn set_addresses(&mut self, own_address: String, discovered: Vec<String>) {
        self.own_address = own_address;
        let wanted: BTreeSet<String> = discovered.into_iter().chain(self.learned_addresses()).collect();
        self.contacts.retain(|address, _| wanted.contains(address));
        for address in wanted {
            self.contacts.entry(address).or_insert(Contact::Pending);
        }
    }

    /// Records the advertised address of a node that has proved the token.
    pub(super) fn learn_address(&mut self, address: &str) {
        // A node answers before it knows its own address.
        if address.is_empty()
            || address == self.own_address
            || self.learned_addresses.iter().any(|known| known == address)
        {
            return;
        }
        self.learned_addresses.push_back(address.to_owned());
        if self.learned_addresses.len() > LEARNED_ADDRESSES_MAX {
            self.learned_addresses.pop_front();
        }
    }

    /// Records the result of a request.
    pub(super) fn record_contact(&mut self, address: &str, contact: Contact) {
        if let Contact::Waiting(report) = &contact {
            self.learn_address(&report.address);
        }
        if let Some(known) = self.contacts.get_mut(address) {
            *known = contact;
        }
    }

    pub(super) fn report(&self) -> NodeReport {
        NodeReport {
            key: self.me.key,
            name: self.me.name.clone(),
            address: self.own_address.clone(),
            vote: self.vote,
            reached: self.reached_nodes().into_keys().collect(),
            version_max: VERSION_MAX,
        }
    }

    /// Returns the next step.
    pub(super) fn decide(&self) -> Decision {
        if self.contacts.values().any(|contact| *contact == Contact::TokenUsed) {
            return Decision::Join;
        }
        // The node that has not answered yet may be the one that knows the token.
        let has_asked_all =
            !self.own_address.is_empty() && self.contacts.values().all(|contact| *contact != Contact::Pending);
        if !has_asked_all || self.is_bound() {
            return Decision::Vote(self.vote);
        }
        let is_candidate = self.vote.stance == Stance::Candidate;
        if is_candidate && self.supporter_count() + 1 >= self.votes_needed() {
            return Decision::Found { cluster_version: self.common_version() };
        }
        let lowest_rival = self.partners().find(|partner| partner.vote.stance == Stance::Candidate);
        let stance = match lowest_rival {
            Some(rival) if !is_candidate || rival.key < self.me.key => {
                Stance::Supports { candidate: rival.key, term: rival.vote.term }
            }
            Some(_) | None if self.could_win() => Stance::Candidate,
            Some(_) | None => Stance::Undecided,
        };
        let becomes_candidate = stance == Stance::Candidate && !is_candidate;
        let term = if becomes_candidate { self.vote.term + 1 } else { self.vote.term };
        Decision::Vote(Vote { term, stance })
    }

    /// Returns how many nodes have to agree, including this one: as many as the token is for, or a majority of those that answer if that is
    /// more. A vote is exclusive, so two founders need twice the token's nodes, whatever discovery lists.
    pub(super) fn votes_needed(&self) -> usize {
        let other_keys: BTreeSet<NodeKey> = self.reports().map(|report| report.key).collect();
        self.me.node_count.max(majority(other_keys.len() + 1))
    }

    /// Returns the reports of the other nodes. A node that answers at several addresses has several.
    pub(super) fn reports(&self) -> impl Iterator<Item = &NodeReport> {
        self.contacts.values().filter_map(|contact| match contact {
            Contact::Waiting(report) if report.key != self.me.key => Some(report),
            _ => None,
        })
    }

    /// Returns the nodes that answer at their advertised addresses, which are the ones that a cluster uses.
    pub(super) fn reached_nodes(&self) -> BTreeMap<NodeKey, &NodeReport> {
        let reached = self.contacts.iter().filter_map(|(address, contact)| match contact {
            Contact::Waiting(report) if report.key != self.me.key && report.address == *address => Some(report),
            _ => None,
        });
        reached.map(|report| (report.key, report)).collect()
    }

    /// Returns the nodes that this one reaches and that reach this one, the lowest key first.
    pub(super) fn partners(&self) -> impl Iterator<Item = &NodeReport> {
        self.reached_nodes().into_values().filter(|report| report.reached.contains(&self.me.key))
    }

    /// Returns whether this node supports a candidate that may still win, or has won.
    fn is_bound(&self) -> bool {
        let Stance::Supports { candidate, term } = self.vote.stance else { return false };
        !self.reports().any(|report| report.key == candidate && report.vote.has_withdrawn(term))
    }

    fn supporter_count(&self) -> usize {
        let support = Stance::Supports { candidate: self.me.key, term: self.vote.term };
        self.partners().filter(|partner| partner.vote.stance == support).count()
    }

    /// Returns whether this node could get enough votes, from itself and the partners that do not want a candidate with a lower key. A
    /// candidacy that cannot win would only split the votes.
    fn could_win(&self) -> bool {
        let winnable = self.partners().filter(|partner| partner.may_support(self.me.key));
        self.me.may_found && winnable.count() + 1 >= self.votes_needed()
    }

    fn common_version(&self) -> u32 {
        self.reports().map(|report| report.version_max).fold(VERSION_MAX, u32::min)
    }
}

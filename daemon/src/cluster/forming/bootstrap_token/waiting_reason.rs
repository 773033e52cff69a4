//! Explains to an operator why the nodes of a bootstrap token have no founder yet.

use super::election::{Contact, Election, Stance};
use crate::cluster::enrol::RefusalCode;
use crate::cluster::server_entry::{RoundResults, describe_failed_discovery};

const UNKNOWN_CLUSTER_MESSAGE: &str = "a server of an existing cluster has answered, so this node forms no new one without all nodes \
     of its token; if that cluster has lost its quorum, run `konsulctl recover run` on that server";
const LOST_CANDIDATE_MESSAGE: &str = "this node has voted for a founder that no longer answers, and that may have formed the cluster; \
     start that node, or, if it is lost for good, give all nodes a new bootstrap token";

/// Returns why this node still waits. `round`: the results of discovery, to which the responses of the contacts are added.
pub(super) fn describe(election: &Election, mut round: RoundResults) -> String {
    if election.has_met_unknown_cluster() {
        return UNKNOWN_CLUSTER_MESSAGE.to_owned();
    }
    if let Stance::Supports { candidate, .. } = election.vote().stance {
        return match election.reports().find(|report| report.key == candidate) {
            Some(report) => format!("this node has voted for {} as the founder of the cluster", report.name),
            None => LOST_CANDIDATE_MESSAGE.to_owned(),
        };
    }
    round.contact_count = election.contacts().len();
    for (address, contact) in election.contacts() {
        match contact {
            Contact::Pending => {}
            Contact::Silent(why) => round.errors.push(why.clone()),
            Contact::Refuses(why) => {
                round.reached_count += 1;
                round.refusal = Some((RefusalCode::TryLater, format!("{address} refuses this node: {why}")));
            }
            Contact::Waiting(_) | Contact::TokenUsed | Contact::OtherCluster | Contact::UnknownCluster => {
                round.reached_count += 1
            }
        }
    }
    if round.reached_count == 0 {
        return round.summary();
    }
    let RoundResults { contact_count, reached_count, refusal, discovery_failure, .. } = round;
    let mut parts = vec![format!(
        "{reached_count} of {contact_count} contact points answer; {} nodes with the token have to reach each other, and this \
         one has {} of the others",
        election.votes_needed(),
        election.partner_count(),
    )];
    parts.extend(describe_one_way_contact(election));
    parts.extend(refusal.map(|(_, why)| why));
    parts.extend(describe_silent_names(election));
    parts.extend(discovery_failure.as_deref().map(describe_failed_discovery));
    parts.join("; ")
}

/// Names the listed hosts that do not answer. They raise the number of votes that a founder needs.
fn describe_silent_names(election: &Election) -> Option<String> {
    let names = Vec::from_iter(election.silent_names());
    if names.is_empty() {
        return None;
    }
    Some(format!(
        "no answer from {}: check these hosts, their addresses and firewalls, and remove an entry from \
         discovery only if its host is gone for good",
        names.join(", ")
    ))
}

/// Names a node that answers, but cannot be in a cluster with this one.
fn describe_one_way_contact(election: &Election) -> Option<String> {
    let own = election.report();
    let reached = election.reached_nodes();
    election.reports().find_map(|report| {
        let name = &report.name;
        if !reached.contains_key(&report.key) {
            Some(format!("{name} does not answer at its advertised address {}", report.address))
        } else if !report.reached.contains(&own.key) {
            Some(format!("{name} does not reach this node at {}: check firewalls and peer.advertise", own.address))
        } else {
            None
        }
    })
}

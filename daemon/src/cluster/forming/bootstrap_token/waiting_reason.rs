//! Explains to an operator why the nodes of a bootstrap token have no founder yet.

use super::election::{Contact, Election, Stance};
use crate::cluster::enrol::RefusalCode;
use crate::cluster::server_entry::{RoundResults, describe_failed_discovery};

const LOST_CANDIDATE_MESSAGE: &str = "this node has voted for a founder that no longer answers, and that may have formed the cluster; \
     start that node, or, if it is lost for good, give all nodes a new bootstrap token";

/// Returns why this node still waits. `round`: the results of discovery, to which the responses of the contacts are added.
pub(super) fn describe(election: &Election, mut round: RoundResults, unusable_records: Vec<String>) -> String {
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
    let mut parts = vec![describe_missing_nodes(election)];
    parts.extend(describe_one_way_contact(election));
    parts.extend(round.refusal.map(|(_, why)| why));
    parts.extend(describe_silent_contacts(election));
    parts.extend(describe_unknown_cluster(election));
    match round.discovery_failure {
        Some(why) => parts.push(describe_failed_discovery(&why)),
        None => parts.extend(unusable_records),
    }
    parts.join("; ")
}

fn describe_missing_nodes(election: &Election) -> String {
    let partners = election.partners().map(|partner| partner.name.clone());
    let mut present: Vec<String> = partners.chain([election.report().name]).collect();
    present.sort();
    format!(
        "the cluster forms when {} nodes with the token reach each other, and has {} so far ({})",
        election.votes_needed(),
        present.len(),
        present.join(", ")
    )
}

fn describe_silent_contacts(election: &Election) -> Option<String> {
    let silent = election.contacts().iter().filter(|(_, contact)| matches!(contact, Contact::Silent(_)));
    let addresses: Vec<&str> = silent.map(|(address, _)| address.as_str()).collect();
    if addresses.is_empty() {
        return None;
    }
    Some(format!("no answer from {}: check these hosts, their addresses and firewalls", addresses.join(", ")))
}

/// Names a server whose cluster may have been formed with this token, and may have lost the disks of its other servers.
fn describe_unknown_cluster(election: &Election) -> Option<String> {
    let (address, _) = election.contacts().iter().find(|(_, contact)| **contact == Contact::UnknownCluster)?;
    Some(format!(
        "{address} is a server of an existing cluster: if that has lost its quorum, run `konsulctl recover run` there"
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

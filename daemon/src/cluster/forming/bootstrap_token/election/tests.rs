//! The rules that the simulation does not have.

use super::*;

const OWN_KEY: NodeKey = NodeKey([5; 16]);

fn election(node_count: usize, contacts: Vec<(&str, Contact)>) -> Election {
    let me = Participant { key: OWN_KEY, name: "me".to_owned(), node_count, may_found: true };
    let mut election = Election::resume(me, Vote::default(), Vec::new());
    let addresses: Vec<String> = contacts.iter().map(|(address, _)| (*address).to_owned()).collect();
    election.set_addresses("me:1".to_owned(), addresses);
    contacts.into_iter().for_each(|(address, contact)| election.record_contact(address, contact));
    election
}

fn partner(address: &str, stance: Stance) -> Contact {
    Contact::Waiting(NodeReport {
        key: NodeKey([address.as_bytes()[0]; 16]),
        name: address.to_owned(),
        address: address.to_owned(),
        vote: Vote { term: 0, stance },
        reached: vec![OWN_KEY],
        version_max: VERSION_MAX,
    })
}

const CANDIDATE: Vote = Vote { term: 1, stance: Stance::Candidate };
const SUPPORT: Stance = Stance::Supports { candidate: OWN_KEY, term: 1 };

#[test]
fn a_candidate_needs_all_nodes_of_the_token_whatever_the_last_one_answers() {
    let silent = Contact::Silent(String::new());
    let last_contacts = [
        (silent, false),
        (Contact::OtherCluster, false),
        (Contact::UnknownCluster, false),
        (partner("b:1", SUPPORT), true),
    ];
    for (last, forms) in last_contacts {
        let mut election = election(3, vec![("a:1", partner("a:1", SUPPORT)), ("b:1", last)]);
        election.set_vote(CANDIDATE);
        assert_eq!(election.decide() == Decision::Found { cluster_version: VERSION_MAX }, forms);
    }
}

#[test]
fn no_address_is_learned_from_a_node_that_has_none_yet() {
    let mut election = election(3, Vec::new());
    election.learn_address("");
    assert_eq!(election.learned_addresses(), [""; 0]);
}

#[test]
fn a_node_that_may_not_form_a_cluster_only_votes() {
    let mut election = election(2, vec![("a:1", partner("a:1", Stance::Undecided))]);
    election.me.may_found = false;
    assert_eq!(election.decide(), Decision::Vote(Vote::default()));
    election.record_contact("a:1", partner("a:1", Stance::Candidate));
    assert!(matches!(election.decide(), Decision::Vote(Vote { stance: Stance::Supports { .. }, .. })));
}

#[test]
fn a_suspended_candidate_releases_its_supporters_and_is_no_partner() {
    let mut election = election(3, vec![("a:1", partner("a:1", Stance::Undecided))]);
    election.set_vote(CANDIDATE);
    election.suspend();
    let report = election.report();
    assert!(report.vote.has_withdrawn(1) && report.reached.is_empty(), "{report:?}");
}

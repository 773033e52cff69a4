//! The rules for other clusters and for names, which the simulation does not have.

use super::*;

const OWN_KEY: NodeKey = NodeKey([5; 16]);

fn election(node_count: usize, contacts: Vec<(&str, Contact)>) -> Election {
    let me = Participant { key: OWN_KEY, name: "me".to_owned(), node_count, may_found: true };
    let mut election = Election::resume(me, Vote::default(), Vec::new());
    let addresses: Vec<String> = contacts.iter().map(|(address, _)| (*address).to_owned()).collect();
    election.set_listed_names(Some(addresses.iter().cloned().map(ListedName::of_address).collect()));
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
fn only_a_cluster_of_unknown_origin_makes_all_nodes_necessary() {
    let found = Decision::Found { cluster_version: VERSION_MAX };
    for (member, forms) in [(Contact::OtherCluster, true), (Contact::UnknownCluster, false)] {
        let mut election = election(3, vec![("a:1", partner("a:1", SUPPORT)), ("member:1", member)]);
        election.set_vote(CANDIDATE);
        election.record_contact("member:1", Contact::Silent(String::new()));
        assert_eq!(election.decide() == found, forms);
    }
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

#[test]
fn the_votes_needed_follow_the_listed_hosts_and_not_their_addresses() {
    let silent = ["[a]:1", "b:1", "[b]:1"].map(|address| (address, Contact::Silent(String::new())));
    let mut election = election(3, [&[("a:1", partner("a:1", Stance::Undecided))][..], &silent].concat());
    let mut names = Vec::new();
    for name in ["me", "a", "b"] {
        names.push(ListedName { name: name.to_owned(), addresses: vec![format!("{name}:1"), format!("[{name}]:1")] });
    }
    election.set_listed_names(Some(names.clone()));
    assert_eq!(election.votes_needed(), 2);

    names.push(ListedName::unresolved("c"));
    election.set_listed_names(Some(names));
    assert_eq!((election.votes_needed(), election.silent_names()), (3, BTreeSet::from(["b", "c"])));

    election.set_listed_names(None);
    assert_eq!(election.votes_needed(), 3, "the records have vanished, and the hosts may not have");
}

use super::*;
use crate::mangled::fuzz;
use crate::raft_types::{CommittedLeaderId, LogId};
use crate::storage::IndexedDigest;
use bytes::Bytes;
use konsul_api::text::hex;
use konsul_state::{Digest, Index, Outcome};
use std::fmt::Debug;
use std::time::Duration;

const NO_PROGRESS: Progress = Progress {
    oldest_entry_wait: Duration::from_millis(300),
    stall_threshold: Duration::from_millis(7),
    next_entry_refusal: Some(EntryRefusal::DiskReadOnly),
    recent_handovers: 3,
    is_blocked_locally: false,
};

fn one_local_fault(prevents_serving: bool) -> LocalFaultsBySubject {
    [("s".to_owned(), LocalFault { text: "t".into(), cause: "c".into(), prevents_serving })].into()
}

fn stalled_disk() -> DiskSpeed {
    DiskSpeed {
        slowest_recent_write: Duration::from_millis(300),
        slowest_write_last_2s: Duration::from_millis(7),
        stall_description: Some("w".into()),
    }
}

#[test]
fn membership_requests_have_a_stable_encoding() {
    let info = NodeInfo { name: "a".into(), peer_address: "h:1".into(), http_url: "u".into() };
    let change = |op, force| Request::ChangeMembership {
        request: MembershipRequest { op, node_id_or_name: "n3".into(), force },
    };
    let table = [
        (change(MembershipOp::Leave, false), "011000026e3300"),
        (change(MembershipOp::Remove, true), "011001026e3301"),
        (change(MembershipOp::Promote, false), "011002026e3300"),
        (change(MembershipOp::Demote, false), "011003026e3300"),
        (Request::Announce { info, run_id: ProcessRunId(300) }, "0111016103683a310175ac02"),
        (Request::ProcessRunId, "0117"),
        (Request::AutopilotReport, "0112"),
        (Request::PeerAddresses, "011c"),
        (Request::RelayMemberReport { id: 3 }, "011d03"),
        (Request::ProbeMember { id: 3 }, "011e03"),
    ];
    for (request, bytes) in table {
        let encoded = request.encode();
        assert_eq!(hex(&encoded), bytes, "{request:?}");
        assert_eq!(Request::decode(&encoded), Ok(request));
    }
}

fn assert_encoding(response: impl PeerResponse + PartialEq + Debug, bytes: &str) {
    let encoded = response.encode();
    assert_eq!(hex(&encoded), bytes.replace(' ', ""), "{response:?}");
    assert_eq!(PeerResponse::decode(&encoded), Ok(response));
}

#[test]
fn membership_responses_have_a_stable_encoding() {
    let completion =
        |completion| MembershipOutcome { id: 3, name: "c".into(), completion, voter_count: 2, failure_tolerance: 0 };
    assert_encoding(completion(Completion::Now), "01100301630002 00");
    assert_encoding(completion(Completion::Already), "01100301630102 00");
    assert_encoding(completion(Completion::Later("w".into())), "0110030163020177 0200");
    let errors = [
        (MembershipError::NoLeader { waited_ms: 5 }, "01110005"),
        (MembershipError::NoSuchMember { node: "x".into(), members: "a".into() }, "01110101780161"),
        (MembershipError::Refused { why: "w".into(), force_helps: true }, "011102017701"),
        (MembershipError::OutcomeUnknown { waited_ms: 7 }, "01110307"),
        (MembershipError::Failed { why: "w".into() }, "0111040177"),
    ];
    for (error, bytes) in errors {
        // The types around a response add no bytes.
        assert_encoding(PeerResult::Ok(Err::<MembershipOutcome, _>(error)), bytes);
    }
    let standings =
        [MembershipStatus::Member, MembershipStatus::Unknown, MembershipStatus::Removed, MembershipStatus::Duplicate];
    for (standing, bytes) in standings.into_iter().zip(["011200", "011201", "011202", "011203"]) {
        assert_encoding(standing, bytes);
    }
    assert_encoding(ProcessRunId(300), "0119ac02");
    assert_encoding(IsReached(true), "011d01");
    assert_encoding(EncodedAutopilotReport(Bytes::from_static(b"r")), "011372");
}

#[test]
fn leadership_responses_and_refusals_have_a_stable_encoding() {
    assert_encoding(PeerResult::Ok(Index::new(300)), "0102ac02");
    assert_encoding(TransferStarted, "0103");
    assert_encoding(PeerRefusal::NotLeader, "0104");
    assert_encoding(PeerResult::<Index>::Err(PeerRefusal::UnreadableRequest("w".into())), "01050177");
    assert_encoding(MemberServiceResponse(Bytes::from_static(b"a")), "010661");
    assert_encoding(LastVote(Some(LeaderId { term: 300, node_id: 2 })), "0118ac0202");
    assert_encoding(LastVote(None), "0118");
    let mut outcome = Writer::new();
    Outcome::Written(true).encode(&mut outcome);
    let committed = Committed { index: Index::new(300), outcome: Outcome::Written(true) };
    assert_encoding(committed, &format!("0100ac02{}", hex(&outcome.into_vec())));
    assert_encoding(Err::<Committed, _>(NotCommitted::NoLeader { waited_ms: 5 }), "01010005");
}

#[test]
fn comparison_messages_have_a_stable_encoding() {
    let at = |byte| IndexedDigest { index: Index::new(300), digest: Digest([byte; 32]) };
    let (digest, other) = ("07".repeat(32), "08".repeat(32));
    let request =
        Request::MajorityDigest { majority: MajorityDigest { check_point: at(7), agreeing_voters: 2, voter_count: 3 } };
    assert_eq!(hex(&request.encode()), format!("0114ac02{digest}0203"));
    for (request, bytes) in [(Request::MemberReport, "0113"), (Request::CompareStates, "0115")] {
        assert_eq!(hex(&request.encode()), bytes);
        assert_eq!(Request::decode(&request.encode()), Ok(request));
    }
    assert_eq!(Request::decode(&request.encode()), Ok(request));
    let of = |taken, fence| MemberReport {
        binary_version: "1".into(),
        supported_versions: (1, 2),
        digest: taken,
        fence,
        has_space: true,
        disk_speed: stalled_disk(),
        progress: NO_PROGRESS,
        local_faults: LocalFaultsBySubject::new(),
    };
    let compared =
        |name: &str, digest, is_fenced| MemberDigest { id: 3, name: name.into(), is_voter: true, digest, is_fenced };
    let members = vec![compared("c", Ok(Digest([8; 32])), true), compared("d", Err("w".to_owned()), false)];
    let comparison =
        ComparisonResult { index: Index::new(300), at_ms: 5, majority_digest: Some(Digest([7; 32])), members };
    let disk_and_progress = "01 ac02 07 010177 ac02 07 02 03";
    assert_encoding(of(None, FenceStatus::Unfenced), &format!("01140131010200 00 {disk_and_progress}"));
    assert_encoding(
        of(Some(at(7)), FenceStatus::WantsRecheck),
        &format!("01140131010201ac02{digest}02 {disk_and_progress}"),
    );
    assert_encoding(
        MemberReport {
            progress: Progress { is_blocked_locally: true, ..NO_PROGRESS },
            local_faults: one_local_fault(true),
            ..of(None, FenceStatus::Unfenced)
        },
        &format!("01140131010200 00 {disk_and_progress} 01 0173 0174 0163 01"),
    );
    assert_encoding(IsFenced(true), "011501");
    assert_encoding(PeerAddresses(vec![(3, "h:1".to_owned())]), "011c01 03 03683a31");
    assert_encoding(comparison, &format!("0116ac0205 01{digest} 02 0301630101{other}01 030164010001 7700"));
    assert_encoding(NotComparedReason("w".into()), "01170177");
}

#[test]
fn the_encoding_of_disk_states_does_not_change() {
    let vote = Some(LeaderId { term: 5, node_id: 2 });
    let last_log_id = Some(LogId::new(CommittedLeaderId { term: 5, node_id: 2 }, 300));
    let disk_by_node = vec![(1, DiskState { vote, last_log_id }), (3, DiskState { vote, last_log_id: None })];
    let request = Request::ShareDiskStates { disk_by_node };
    assert_eq!(hex(&request.encode()), "011802010105020105 02ac0203010502 00".replace(' ', ""));
    assert_eq!(Request::decode(&request.encode()), Ok(request));
}

#[test]
fn session_requests_have_a_stable_encoding() {
    let (one, two) = ("01".repeat(16), "02".repeat(16));
    let left = vec![None, Some(Duration::ZERO), Some(Duration::from_millis(299))];
    let requests = [
        (Request::RenewSession { session: [1; 16] }, format!("0119{one}")),
        (Request::RemainingTtls { sessions: vec![[1; 16], [2; 16]] }, format!("011a02{one}{two}")),
        (Request::RevocationIndex, "011b".to_owned()),
    ];
    for (request, bytes) in requests {
        assert_eq!(hex(&request.encode()), bytes);
        assert_eq!(Request::decode(&request.encode()), Ok(request));
    }
    assert_encoding(SessionRenewed(true), "011a01");
    assert_encoding(RemainingTtls(left), "011b030001ac02");
}

#[test]
fn the_command_of_independent_clients_has_a_stable_encoding() {
    let request = Request::ProposeIndependent { command: b"c" };
    assert_eq!(hex(&request.encode()), "010563");
    assert_eq!(Request::decode(&request.encode()), Ok(request));
}

#[test]
fn a_traced_command_has_a_stable_encoding_and_a_bounded_number_of_traces() {
    let parent = Parent::from_bytes(&[7; Parent::BYTES]).unwrap();
    let request = Request::ProposeTraced { parents: vec![parent, parent], command: b"c" };
    let encoded = request.encode();
    assert_eq!(hex(&encoded), format!("010402{}63", "07".repeat(2 * Parent::BYTES)));
    assert_eq!(Request::decode(&encoded), Ok(request));
    let many = [&[1, 4, 17][..], &[7; 17 * Parent::BYTES]].concat();
    for bad in [&many[..], &[1, 4, 1, 7], &[1, 4]] {
        assert!(Request::decode(bad).is_err(), "{bad:?}");
    }
    assert!(Request::decode(&[&[1, 4, 1][..], &[0; Parent::BYTES]].concat()).is_err(), "no ids");
}

#[test]
fn the_vote_in_a_read_index_request_is_backward_compatible() {
    let request =
        Request::ReadIndex { consistency: Consistency::Strong, last_vote: Some(LeaderId { term: 1, node_id: 2 }) };
    assert!(request.encode().starts_with(&[1, 1, 1]));
    let of_before = Request::ReadIndex { consistency: Consistency::Strong, last_vote: None };
    assert_eq!((Request::decode(&[1, 1, 1]), Request::decode(&request.encode())), (Ok(of_before), Ok(request)));
}

#[test]
fn unknown_versions_and_kinds_of_messages_are_refused() {
    for bytes in [&[2, 16][..], &[1, 99], &[1, 16, 9, 0, 0], &[1]] {
        assert!(Request::decode(bytes).is_err(), "{bytes:?}");
    }
    for bytes in [&[2, 18][..], &[1, 99], &[1, 18, 9], &[1, 17, 9]] {
        assert!(PeerResult::<MembershipStatus>::decode(bytes).is_err(), "{bytes:?}");
    }
    assert!(PeerResult::<MembershipStatus>::decode(&ProcessRunId(1).encode()).is_err(), "an answer to another request");
}

/// Decodes damaged copies of this response.
fn decode_mutated<A: PeerResponse>(response: A) {
    fuzz(&[response.encode().to_vec()], |bytes| drop(PeerResult::<A>::decode(bytes)));
}

#[test]
fn mangled_messages_of_members_are_refused_without_a_panic() {
    let parent = Parent::from_bytes(&[7; Parent::BYTES]).unwrap();
    let info = NodeInfo { name: "a".into(), peer_address: "h:1".into(), http_url: "u".into() };
    let change = MembershipRequest { op: MembershipOp::Remove, node_id_or_name: "n3".into(), force: true };
    let check_point = IndexedDigest { index: Index::new(300), digest: Digest([7; 32]) };
    let requests = [
        Request::Propose { command: b"command" },
        Request::ProposeTraced { parents: vec![parent], command: b"command" },
        Request::ReadIndex { consistency: Consistency::Strong, last_vote: Some(LeaderId { term: 300, node_id: 2 }) },
        Request::TransferLeadership { successor_id: 300 },
        Request::ChangeMembership { request: change },
        Request::Announce { info, run_id: ProcessRunId(300) },
        Request::MajorityDigest { majority: MajorityDigest { check_point, agreeing_voters: 2, voter_count: 3 } },
        Request::ShareDiskStates {
            disk_by_node: vec![(3, DiskState { vote: Some(LeaderId { term: 300, node_id: 2 }), last_log_id: None })],
        },
        Request::RemainingTtls { sessions: vec![[1; 16], [2; 16]] },
        Request::MemberService { request: b"request" },
    ];
    fuzz(&requests.map(|request| request.encode()), |bytes| drop(Request::decode(bytes)));
    let done = MembershipOutcome {
        id: 3,
        name: "c".into(),
        completion: Completion::Later("w".into()),
        voter_count: 2,
        failure_tolerance: 0,
    };
    let members =
        vec![MemberDigest { id: 3, name: "c".into(), is_voter: true, digest: Err("w".into()), is_fenced: false }];
    let comparison =
        ComparisonResult { index: Index::new(300), at_ms: 5, majority_digest: Some(check_point.digest), members };
    let examined = MemberReport {
        binary_version: "1".into(),
        supported_versions: (1, 2),
        digest: Some(check_point),
        fence: FenceStatus::WantsRecheck,
        has_space: false,
        disk_speed: stalled_disk(),
        progress: NO_PROGRESS,
        local_faults: one_local_fault(false),
    };
    let outcome = Outcome::Group(vec![Outcome::Written(true), Outcome::Refused("no".into())]);
    decode_mutated(Committed { index: Index::new(300), outcome });
    decode_mutated(NotCommitted::Busy { in_flight_bytes: 300, max_bytes: 400, retry_after_s: 1 });
    decode_mutated(PeerRefusal::UnreadableRequest("why".into()));
    decode_mutated(done);
    decode_mutated(MembershipError::NoSuchMember { node: "x".into(), members: "a".into() });
    decode_mutated(MembershipStatus::Removed);
    decode_mutated(LastVote(Some(LeaderId { term: 300, node_id: 2 })));
    decode_mutated(examined);
    decode_mutated(comparison);
    decode_mutated(RemainingTtls(vec![None, Some(Duration::from_millis(299))]));
}

use super::*;
use crate::mangled::survive;
use crate::raft_types::{CommittedLeaderId, LogId};
use crate::storage::Taken;
use bytes::Bytes;
use konsul_api::text::hex;
use konsul_state::{Digest, Index, Outcome};
use std::fmt::Debug;
use std::time::Duration;

const NO_PROGRESS: Progress = Progress {
    waited: Duration::from_millis(300),
    limit: Duration::from_millis(7),
    refusal: Some(EntryRefusal::DiskReadOnly),
    handovers: 3,
};

fn stalled_disk() -> DiskSpeed {
    DiskSpeed { slowest: Duration::from_millis(300), slowest_now: Duration::from_millis(7), stall: Some("w".into()) }
}

#[test]
fn requests_about_the_membership_keep_their_bytes() {
    let info = NodeInfo { name: "a".into(), rpc: "h:1".into(), http: "u".into() };
    let change = |op, force| Request::Change { request: MembershipRequest { op, node: "n3".into(), force } };
    let table = [
        (change(MembershipOp::Leave, false), "011000026e3300"),
        (change(MembershipOp::Remove, true), "011001026e3301"),
        (change(MembershipOp::Promote, false), "011002026e3300"),
        (change(MembershipOp::Demote, false), "011003026e3300"),
        (Request::Greet { info: info.clone(), process: None }, "0111016103683a310175"),
        (Request::Greet { info, process: Some(ProcessId(300)) }, "0111016103683a310175ac02"),
        (Request::Process, "0117"),
        (Request::Report, "0112"),
        (Request::Addresses, "011c"),
        (Request::ExamineOther { id: 3 }, "011d03"),
    ];
    for (request, bytes) in table {
        let encoded = request.encode();
        assert_eq!(hex(&encoded), bytes, "{request:?}");
        assert_eq!(Request::decode(&encoded), Ok(request));
    }
}

fn keeps_its_bytes(answer: impl Answer + PartialEq + Debug, bytes: &str) {
    let encoded = answer.encode();
    assert_eq!(hex(&encoded), bytes.replace(' ', ""), "{answer:?}");
    assert_eq!(Answer::decode(&encoded), Ok(answer));
}

#[test]
fn answers_about_the_membership_keep_their_bytes() {
    let done = |done| MembershipDone { id: 3, name: "c".into(), done, voters: 2, tolerance: 0 };
    keeps_its_bytes(done(Done::Now), "01100301630002 00");
    keeps_its_bytes(done(Done::Already), "01100301630102 00");
    keeps_its_bytes(done(Done::Later("w".into())), "0110030163020177 0200");
    let errors = [
        (MembershipError::NoLeader { waited_ms: 5 }, "01110005"),
        (MembershipError::NoSuchMember { node: "x".into(), members: "a".into() }, "01110101780161"),
        (MembershipError::Refused { why: "w".into(), force_helps: true }, "011102017701"),
        (MembershipError::Unknown { waited_ms: 7 }, "01110307"),
        (MembershipError::Failed { why: "w".into() }, "0111040177"),
    ];
    for (error, bytes) in errors {
        // The types around a response add no bytes.
        keeps_its_bytes(Answered::Ok(Err::<MembershipDone, _>(error)), bytes);
    }
    let standings = [Standing::Member, Standing::Stranger, Standing::Gone, Standing::Duplicate];
    for (standing, bytes) in standings.into_iter().zip(["011200", "011201", "011202", "011203"]) {
        keeps_its_bytes(standing, bytes);
    }
    keeps_its_bytes(ProcessId(300), "0119ac02");
    keeps_its_bytes(Report(Bytes::from_static(b"r")), "011372");
}

#[test]
fn answers_about_leadership_and_refusals_keep_their_bytes() {
    keeps_its_bytes(Answered::Ok(Index::new(300)), "0102ac02");
    keeps_its_bytes(Transferring, "0103");
    keeps_its_bytes(Refusal::NotLeader, "0104");
    keeps_its_bytes(Answered::<Index>::Err(Refusal::Unreadable("w".into())), "01050177");
    keeps_its_bytes(MemberAnswer(Bytes::from_static(b"a")), "010661");
    keeps_its_bytes(LastVote(Some(LeaderId { term: 300, node_id: 2 })), "0118ac0202");
    keeps_its_bytes(LastVote(None), "0118");
    let mut outcome = Writer::new();
    Outcome::Written(true).encode(&mut outcome);
    let committed = Committed { index: Index::new(300), outcome: Outcome::Written(true) };
    keeps_its_bytes(committed, &format!("0100ac02{}", hex(&outcome.into_vec())));
    keeps_its_bytes(Err::<Committed, _>(NotCommitted::NoLeader { waited_ms: 5 }), "01010005");
}

#[test]
fn messages_about_states_keep_their_bytes() {
    let at = |byte| Taken { index: Index::new(300), digest: Digest([byte; 32]) };
    let (digest, other) = ("07".repeat(32), "08".repeat(32));
    let request = Request::Judge { verdict: Verdict { at: at(7), agree: 2, voters: 3 } };
    assert_eq!(hex(&request.encode()), format!("0114ac02{digest}0203"));
    for (request, bytes) in [(Request::Examine, "0113"), (Request::Compare, "0115")] {
        assert_eq!(hex(&request.encode()), bytes);
        assert_eq!(Request::decode(&request.encode()), Ok(request));
    }
    assert_eq!(Request::decode(&request.encode()), Ok(request));
    let of = |taken, standing, has_room| Examined {
        program: "1".into(),
        versions: (1, 2),
        taken,
        standing,
        has_room,
        speed: None,
        progress: None,
    };
    let compared = |name: &str, digest, fenced| Compared { id: 3, name: name.into(), voter: true, digest, fenced };
    let members = vec![compared("c", Ok(Digest([8; 32])), true), compared("d", Err("w".to_owned()), false)];
    let comparison = Comparison { index: Index::new(300), at_ms: 5, agreed: Some(Digest([7; 32])), members };
    keeps_its_bytes(of(None, FenceStatus::Sound, None), "01140131010200 00");
    keeps_its_bytes(of(Some(at(7)), FenceStatus::Asks, None), &format!("01140131010201ac02{digest}02"));
    keeps_its_bytes(of(None, FenceStatus::Sound, Some(true)), "01140131010200 00 01");
    let speed = Some(stalled_disk());
    keeps_its_bytes(
        Examined { speed, ..of(None, FenceStatus::Sound, Some(true)) },
        "01140131010200 00 01 ac02 07 010177",
    );
    keeps_its_bytes(
        Examined {
            speed: Some(stalled_disk()),
            progress: Some(NO_PROGRESS),
            ..of(None, FenceStatus::Sound, Some(true))
        },
        "01140131010200 00 01 ac02 07 010177 ac02 07 02 03",
    );
    keeps_its_bytes(Fenced(true), "011501");
    keeps_its_bytes(Addresses(vec![(3, "h:1".to_owned())]), "011c01 03 03683a31");
    keeps_its_bytes(comparison, &format!("0116ac0205 01{digest} 02 0301630101{other}01 030164010001 7700"));
    keeps_its_bytes(NotCompared("w".into()), "01170177");
}

#[test]
fn the_encoding_of_disk_states_does_not_change() {
    let vote = Some(LeaderId { term: 5, node_id: 2 });
    let last = Some(LogId::new(CommittedLeaderId { term: 5, node_id: 2 }, 300));
    let seen = vec![(1, DiskState { vote, last }), (3, DiskState { vote, last: None })];
    let request = Request::Disks { seen };
    assert_eq!(hex(&request.encode()), "011802010105020105 02ac0203010502 00".replace(' ', ""));
    assert_eq!(Request::decode(&request.encode()), Ok(request));
}

#[test]
fn questions_about_sessions_keep_their_bytes() {
    let (one, two) = ("01".repeat(16), "02".repeat(16));
    let left = vec![None, Some(Duration::ZERO), Some(Duration::from_millis(299))];
    let requests = [
        (Request::RenewSession { session: [1; 16] }, format!("0119{one}")),
        (Request::SessionTimes { sessions: vec![[1; 16], [2; 16]] }, format!("011a02{one}{two}")),
        (Request::RightsTaken, "011b".to_owned()),
    ];
    for (request, bytes) in requests {
        assert_eq!(hex(&request.encode()), bytes);
        assert_eq!(Request::decode(&request.encode()), Ok(request));
    }
    keeps_its_bytes(SessionRenewed(true), "011a01");
    keeps_its_bytes(SessionTimes(left), "011b030001ac02");
}

#[test]
fn a_traced_command_keeps_its_bytes_and_the_number_of_traces_is_bounded() {
    let parent = Parent::of_bytes(&[7; Parent::BYTES]).unwrap();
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
fn a_program_of_before_reads_a_question_for_an_index_up_to_the_vote() {
    let question =
        Request::ReadIndex { consistency: Consistency::Strong, voted: Some(LeaderId { term: 1, node_id: 2 }) };
    assert!(question.encode().starts_with(&[1, 1, 1]));
    let of_before = Request::ReadIndex { consistency: Consistency::Strong, voted: None };
    assert_eq!((Request::decode(&[1, 1, 1]), Request::decode(&question.encode())), (Ok(of_before), Ok(question)));
}

#[test]
fn unknown_versions_and_kinds_of_messages_are_refused() {
    for bytes in [&[2, 16][..], &[1, 99], &[1, 16, 9, 0, 0], &[1]] {
        assert!(Request::decode(bytes).is_err(), "{bytes:?}");
    }
    for bytes in [&[2, 18][..], &[1, 99], &[1, 18, 9], &[1, 17, 9]] {
        assert!(Answered::<Standing>::decode(bytes).is_err(), "{bytes:?}");
    }
    assert!(Answered::<Standing>::decode(&ProcessId(1).encode()).is_err(), "an answer to another request");
}

/// Decodes damaged copies of this response.
fn survives<A: Answer>(answer: A) {
    survive(&[answer.encode().to_vec()], |bytes| drop(Answered::<A>::decode(bytes)));
}

#[test]
fn mangled_messages_of_members_are_refused_without_a_panic() {
    let parent = Parent::of_bytes(&[7; Parent::BYTES]).unwrap();
    let info = NodeInfo { name: "a".into(), rpc: "h:1".into(), http: "u".into() };
    let change = MembershipRequest { op: MembershipOp::Remove, node: "n3".into(), force: true };
    let at = Taken { index: Index::new(300), digest: Digest([7; 32]) };
    let requests = [
        Request::Propose { command: b"command" },
        Request::ProposeTraced { parents: vec![parent], command: b"command" },
        Request::ReadIndex { consistency: Consistency::Strong, voted: Some(LeaderId { term: 300, node_id: 2 }) },
        Request::Transfer { to: 300 },
        Request::Change { request: change },
        Request::Greet { info, process: Some(ProcessId(300)) },
        Request::Judge { verdict: Verdict { at, agree: 2, voters: 3 } },
        Request::Disks { seen: vec![(3, DiskState { vote: Some(LeaderId { term: 300, node_id: 2 }), last: None })] },
        Request::SessionTimes { sessions: vec![[1; 16], [2; 16]] },
        Request::Member { request: b"request" },
    ];
    survive(&requests.map(|request| request.encode()), |bytes| drop(Request::decode(bytes)));
    let done = MembershipDone { id: 3, name: "c".into(), done: Done::Later("w".into()), voters: 2, tolerance: 0 };
    let members = vec![Compared { id: 3, name: "c".into(), voter: true, digest: Err("w".into()), fenced: false }];
    let comparison = Comparison { index: Index::new(300), at_ms: 5, agreed: Some(at.digest), members };
    let examined = Examined {
        program: "1".into(),
        versions: (1, 2),
        taken: Some(at),
        standing: FenceStatus::Asks,
        has_room: Some(false),
        speed: Some(stalled_disk()),
        progress: Some(NO_PROGRESS),
    };
    let outcome = Outcome::Group(vec![Outcome::Written(true), Outcome::Refused("no".into())]);
    survives(Committed { index: Index::new(300), outcome });
    survives(NotCommitted::Busy { in_flight_bytes: 300, max_bytes: 400, retry_after_s: 1 });
    survives(Refusal::Unreadable("why".into()));
    survives(done);
    survives(MembershipError::NoSuchMember { node: "x".into(), members: "a".into() });
    survives(Standing::Gone);
    survives(LastVote(Some(LeaderId { term: 300, node_id: 2 })));
    survives(examined);
    survives(comparison);
    survives(SessionTimes(vec![None, Some(Duration::from_millis(299))]));
}

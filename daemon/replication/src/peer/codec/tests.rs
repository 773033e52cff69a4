use super::*;
use crate::mangled::fuzz;
use crate::raft_types::{
    CommittedLeaderId, EncodedCommand, Entry, EntryPayload, LeaderId, LogId, Membership, NodeInfo, StoredMembership,
};
use proptest::collection::{btree_set, vec};
use proptest::option;
use proptest::prelude::*;
use std::collections::BTreeMap;

fn log_ids() -> impl Strategy<Value = LogId> {
    (any::<u64>(), any::<u64>(), any::<u64>())
        .prop_map(|(term, node_id, index)| LogId::new(CommittedLeaderId { term, node_id }, index))
}

fn votes() -> impl Strategy<Value = Vote> {
    (any::<u64>(), any::<u64>(), any::<bool>())
        .prop_map(|(term, node_id, committed)| Vote { leader_id: LeaderId { term, node_id }, committed })
}

fn memberships() -> impl Strategy<Value = Membership> {
    (btree_set(any::<u64>(), 1..5), ".{0,9}").prop_map(|(ids, name)| {
        let info = NodeInfo { name, peer_address: "10.0.0.1:8300".to_owned(), http_url: String::new() };
        let nodes: BTreeMap<u64, NodeInfo> = ids.iter().map(|id| (*id, info.clone())).collect();
        Membership::new(vec![ids], nodes).unwrap()
    })
}

fn payloads() -> impl Strategy<Value = EntryPayload> {
    prop_oneof![
        Just(EntryPayload::Blank),
        vec(any::<u8>(), 0..300).prop_map(|bytes| EntryPayload::Normal(EncodedCommand(bytes.into()))),
        memberships().prop_map(EntryPayload::Membership),
    ]
}

fn entries() -> impl Strategy<Value = Vec<Entry>> {
    vec((log_ids(), payloads()).prop_map(|(log_id, payload)| Entry { log_id, payload }), 0..8)
}

fn metas() -> impl Strategy<Value = SnapshotMeta> {
    (option::of(log_ids()), option::of(log_ids()), memberships()).prop_map(|(last_log_id, set_by, membership)| {
        SnapshotMeta { last_log_id, last_membership: StoredMembership::new(set_by, membership) }
    })
}

fn append_responses() -> impl Strategy<Value = AppendResponse> {
    prop_oneof![
        Just(AppendResponse::Accepted),
        Just(AppendResponse::Conflict),
        votes().prop_map(AppendResponse::HigherVote),
    ]
}

fn transfer_responses() -> impl Strategy<Value = TransferLeaderResponse> {
    prop_oneof![
        Just(Ok(())),
        (votes(), votes()).prop_map(|(expected, actual)| Err(TransferLeaderError::VoteChanged { expected, actual })),
        (option::of(log_ids()), option::of(log_ids()))
            .prop_map(|(expected, actual)| Err(TransferLeaderError::LogNotFlushed { expected, actual })),
    ]
}

fn quorum_statuses() -> impl Strategy<Value = LeaderQuorumStatus> {
    prop_oneof![Just(LeaderQuorumStatus::Acknowledged), Just(LeaderQuorumStatus::CutOff)]
}

fn written(write: impl FnOnce(&mut Writer)) -> Vec<u8> {
    let mut out = Writer::new();
    write(&mut out);
    out.into_vec()
}

proptest! {
    #[test]
    fn an_append_survives_the_wire_and_its_entries_share_the_bytes(
        vote in votes(), prev_log_id in option::of(log_ids()), leader_commit in option::of(log_ids()), entries in entries(),
        standing in quorum_statuses(),
    ) {
        let request = AppendEntriesRequest { vote, prev_log_id, entries, leader_commit };
        let mut out = Vec::new();
        prop_assert_eq!(put_append(&mut out, (&request, standing), usize::MAX), request.entries.len());
        let bytes = Bytes::from(out);
        let (read, text) = decode_append(&bytes).unwrap();
        prop_assert_eq!(text, standing);
        prop_assert_eq!(read.vote, request.vote);
        prop_assert_eq!(read.prev_log_id, request.prev_log_id);
        prop_assert_eq!(read.leader_commit, request.leader_commit);
        prop_assert_eq!(&read.entries, &request.entries);
        for entry in &read.entries {
            if let EntryPayload::Normal(EncodedCommand(data)) = &entry.payload
                && !data.is_empty()
            {
                prop_assert!(bytes.as_ptr_range().contains(&data.as_ptr()));
            }
        }
    }

    #[test]
    fn an_append_beyond_its_bound_is_cut_between_entries(
        vote in votes(), entries in entries(), bytes_max in 0..2_000usize,
    ) {
        let request = AppendEntriesRequest { vote, prev_log_id: None, entries, leader_commit: None };
        let mut out = Vec::new();
        let count = put_append(&mut out, (&request, LeaderQuorumStatus::Acknowledged), bytes_max);
        prop_assert!(count >= request.entries.len().min(1));
        prop_assert!(count <= 1 || out.len() <= bytes_max);
        prop_assert_eq!(&decode_append(&out.into()).unwrap().0.entries, &request.entries[..count]);
    }

    #[test]
    fn votes_and_transfers_survive_the_wire(
        vote_value in votes(), last_log_id in option::of(log_ids()), flag: bool, to: u64, reply in transfer_responses(),
    ) {
        let request = VoteRequest::new(vote_value, last_log_id);
        let cause = if flag { ElectionCause::Transfer } else { ElectionCause::Timeout };
        prop_assert_eq!(decode_vote_request(&written(|out| put_vote_request(out, &request, cause))).unwrap(), (request, cause));
        let response = VoteResponse { vote: vote_value, last_log_id, vote_granted: flag };
        prop_assert_eq!(decode_vote_response(&written(|out| put_vote_response(out, &response))).unwrap(), response);
        let request = TransferLeaderRequest::new(vote_value, to, last_log_id);
        prop_assert_eq!(decode_transfer(&written(|out| put_transfer(out, &request))).unwrap(), request);
        prop_assert_eq!(decode_transfer_response(&written(|out| put_transfer_response(out, &reply))).unwrap(), reply);
    }

    #[test]
    fn append_answers_and_snapshots_survive_the_wire(
        reply in append_responses(), vote in votes(), meta in metas(), len: u64, sha256: [u8; 32],
    ) {
        prop_assert_eq!(decode_append_response(&written(|out| put_append_response(out, &reply))).unwrap(), reply);
        let begin = SnapshotBegin { vote, meta, len, sha256 };
        prop_assert_eq!(decode_snapshot_begin(&written(|out| put_snapshot_begin(out, &begin))).unwrap(), begin);
        let reply = SnapshotResponse { vote };
        prop_assert_eq!(decode_snapshot_response(&written(|out| put_snapshot_response(out, &reply))).unwrap(), reply);
    }

    #[test]
    fn random_bytes_are_an_error_or_a_message_never_a_panic(mut bytes: Vec<u8>, right_version: bool) {
        if right_version && let Some(version) = bytes.first_mut() {
            *version = PAYLOAD_VERSION;
        }
        let _ = (decode_append_response(&bytes), decode_vote_request(&bytes), decode_vote_response(&bytes), decode_transfer(&bytes), decode_transfer_response(&bytes));
        let _ = (decode_snapshot_begin(&bytes), decode_snapshot_response(&bytes), decode_append(&bytes.into()));
    }
}

#[test]
fn an_append_uses_version_1_unless_its_leader_is_cut_off() {
    let request = AppendEntriesRequest {
        vote: Vote::new_committed(7, 1),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    let bytes = |standing| {
        let mut out = Vec::new();
        put_append(&mut out, (&request, standing), usize::MAX);
        out
    };
    let (before, cut_off) = (bytes(LeaderQuorumStatus::Acknowledged), bytes(LeaderQuorumStatus::CutOff));
    assert_eq!((before[0], cut_off[0], &before[1..]), (1, 2, &cut_off[1..]));
    // Older binaries read the vote directly after the version.
    let mut vote = Writer::new();
    stored::put_vote(&mut vote, &request.vote);
    let vote = vote.into_vec();
    assert_eq!(before[1..=vote.len()], vote);
}

#[test]
fn votes_and_append_responses_have_the_bytes_that_earlier_releases_read() {
    let vote = Vote::new(7, 1);
    let vote_bytes = written(|out| stored::put_vote(out, &vote));
    for (cause, flag) in [(ElectionCause::Timeout, 0), (ElectionCause::Transfer, 1)] {
        let bytes = written(|out| put_vote_request(out, &VoteRequest::new(vote, None), cause));
        assert_eq!(bytes, [&[1], &vote_bytes[..], &[0, flag]].concat());
    }
    let bytes = |response| written(|out| put_append_response(out, &response));
    assert_eq!(bytes(AppendResponse::Accepted), [1, 0]);
    assert_eq!(bytes(AppendResponse::Conflict), [1, 2]);
    assert_eq!(bytes(AppendResponse::HigherVote(vote)), [&[1, 3], &vote_bytes[..]].concat());
}

#[test]
fn a_newer_version_is_distinguished_from_damage() {
    let error = decode_append_response(&[PAYLOAD_VERSION + 1, TAG_APPEND_ACCEPTED]).unwrap_err();
    assert!(matches!(error, DecodeError::Unknown { found: 2, known_max: 1, .. }), "{error}");
}

#[test]
fn mangled_messages_of_peers_are_refused_without_a_panic() {
    let vote_value = Vote::new_committed(7, 1);
    let id = LogId::new(CommittedLeaderId { term: 7, node_id: 1 }, 300);
    let info = NodeInfo { name: "n1".into(), peer_address: "h:8300".into(), http_url: String::new() };
    let membership = Membership::new(vec![[1].into()], BTreeMap::from([(1, info)])).unwrap();
    let payloads = [
        EntryPayload::Normal(EncodedCommand(Bytes::from_static(b"command"))),
        EntryPayload::Membership(membership.clone()),
    ];
    let entries = payloads.map(|payload| Entry { log_id: id, payload }).to_vec();
    let request = AppendEntriesRequest { vote: vote_value, prev_log_id: Some(id), entries, leader_commit: Some(id) };
    let mut out = Vec::new();
    put_append(&mut out, (&request, LeaderQuorumStatus::CutOff), usize::MAX);
    fuzz(&[out], |bytes| drop(decode_append(&Bytes::copy_from_slice(bytes))));
    let meta = SnapshotMeta { last_log_id: Some(id), last_membership: StoredMembership::new(Some(id), membership) };
    let begin = SnapshotBegin { vote: vote_value, meta, len: 5, sha256: [7; 32] };
    fuzz(&[written(|out| put_snapshot_begin(out, &begin))], |bytes| drop(decode_snapshot_begin(bytes)));
    let ask = VoteRequest::new(vote_value, Some(id));
    let reported = VoteResponse { vote: vote_value, last_log_id: Some(id), vote_granted: true };
    let hand_over = TransferLeaderRequest::new(vote_value, 2, Some(id));
    let samples = [
        written(|out| put_vote_request(out, &ask, ElectionCause::Transfer)),
        written(|out| put_vote_response(out, &reported)),
        written(|out| put_transfer(out, &hand_over)),
        written(|out| put_append_response(out, &AppendResponse::HigherVote(vote_value))),
        written(|out| put_snapshot_response(out, &SnapshotResponse { vote: vote_value })),
    ];
    fuzz(&samples, |bytes| {
        let _ = (
            decode_vote_request(bytes),
            decode_vote_response(bytes),
            decode_transfer(bytes),
            decode_transfer_response(bytes),
            decode_append_response(bytes),
        );
        drop(decode_snapshot_response(bytes));
    });
}

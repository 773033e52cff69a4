use super::*;
use konsul_replication::raft_types::{CommittedLeaderId, EncodedCommand, LogId};
use konsul_state::{Command, CommandTimes, KvWrite, prepend_times};

const FIRST: Lineage = Lineage { cluster_id: [7; 16], epoch: 2, previous_segment_id: [0; 32] };

/// Returns entries with these indexes. Each was accepted at ten times its index, in milliseconds.
fn entries(indexes: std::ops::RangeInclusive<u64>) -> Vec<Entry> {
    let entry = |index: u64| {
        let mut command = Vec::new();
        Command::Kv(KvWrite::Set { key: b"a", value: &index.to_le_bytes(), flags: 0 }).encode(&mut command);
        let command = prepend_times(CommandTimes { wall_ms: 10 * index, cluster_ms: index }, &command);
        let log_id = LogId::new(CommittedLeaderId { term: 3, node_id: 1 }, index);
        Entry { log_id, payload: EntryPayload::Normal(EncodedCommand(command.into())) }
    };
    indexes.map(entry).collect()
}

#[test]
fn a_segment_round_trips() {
    let (file, facts) = create_segment(FIRST, &entries(5..=9)).unwrap();
    let head = read_segment_summary(&file).unwrap();
    assert_eq!((head.lineage, Digest(head.id).to_string()), (FIRST, facts.id));
    assert_eq!((head.first_index, head.last_index, facts.first, facts.last), (5, 9, 5, 9));
    assert_eq!((facts.until, read_segment(&file).unwrap()), (rfc3339(90), entries(5..=9)));
}

#[test]
fn a_changed_or_missing_byte_in_a_segment_is_detected() {
    let (file, _) = create_segment(FIRST, &entries(5..=7)).unwrap();
    for at in 0..file.len() {
        let mut changed = file.clone();
        changed[at] ^= 0x10;
        assert!(read_segment(&changed).is_err(), "byte {at}");
        assert!(read_segment(&file[..at]).is_err(), "cut at {at}");
    }
}

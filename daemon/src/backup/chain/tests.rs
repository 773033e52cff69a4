use super::*;
use crate::backup::segment::Lineage;

const BASE: BaseArchive = BaseArchive { cluster_id: [0; 16], epoch: 0, last_index: 10 };

fn segment(id: u8, previous: u8, (first_index, last_index): (u64, u64)) -> SegmentFile {
    let lineage = Lineage { cluster_id: [0; 16], epoch: 0, previous_segment_id: [previous; 32] };
    SegmentFile {
        path: format!("/tmp/{id}.kls").into(),
        head: SegmentSummary { lineage, id: [id; 32], first_index, last_index },
    }
}

/// Returns the ids of the segments that continue the log, and the reason why it ends early.
fn ordered(links: Vec<SegmentFile>) -> (Vec<u8>, Option<String>) {
    let (found, broken) = sort_segments(BASE, links).unwrap();
    (found.iter().map(|link| link.head.id[0]).collect(), broken.map(|broken| broken.to_string()))
}

#[test]
fn segments_are_put_in_order_and_may_overlap() {
    let all = vec![segment(3, 2, (15, 20)), segment(1, 0, (5, 11)), segment(2, 1, (12, 14)), segment(4, 1, (12, 13))];
    assert_eq!(ordered(all), (vec![1, 4, 2, 3], None));
    assert_eq!(ordered(Vec::new()), (Vec::new(), None));
}

#[test]
fn the_segment_chain_ends_before_a_missing_or_replaced_segment() {
    let (found, gap) = ordered(vec![segment(1, 0, (11, 12)), segment(3, 2, (15, 16))]);
    assert!(found == [1] && gap.as_ref().is_some_and(|gap| gap.contains("13 to 14 are missing")), "{gap:?}");
    let (found, exchanged) = ordered(vec![segment(1, 0, (11, 12)), segment(3, 9, (13, 16))]);
    assert!(found == [1] && exchanged.as_ref().is_some_and(|why| why.contains("segment 3.kls")), "{exchanged:?}");
    let mut foreign = segment(1, 0, (11, 12));
    foreign.head.lineage.epoch = 1;
    let error = sort_segments(BASE, vec![foreign]).unwrap_err().to_string();
    assert!(error.contains("another cluster or epoch"), "{error}");
}

//! Lists that are sent in pieces to fast and slow clients.

use super::*;
use crate::acl::AclGuard;
use crate::http::HttpLimits;
use konsul_api::kv::KvEntry;
use konsul_replication::storage::ScratchState;
use konsul_state::{Command, Index, KvBatch, KvWrite};
use std::io::Read as _;

/// A value that takes several pieces.
const LONG_VALUE_BYTES: usize = 200_000;

/// Creates some thousand keys, one of them with a long value.
fn state(dir: &Path) -> ScratchState {
    let scratch = ScratchState::create(dir).unwrap();
    let keys: Vec<String> = (0..3_000).map(|n| format!("t/{n:04}")).collect();
    let long = vec![b'x'; LONG_VALUE_BYTES];
    let value = |key: &String| if key == "t/1500" { &long[..] } else { &b"value"[..] };
    let ops = keys.iter().map(|key| KvWrite::Set { key: key.as_bytes(), value: value(key), flags: 0 }).collect();
    let mut command = Vec::new();
    Command::Batch(KvBatch { atomic: false, ops }).encode(&mut command);
    let mut batch = scratch.store().batch().unwrap();
    batch.apply(Index::new(2), &command).unwrap();
    batch.commit().unwrap();
    scratch
}

fn open_view(scratch: &ScratchState, part: DocumentPart, pretty: bool) -> Arc<SharedListView> {
    let parts = vec![DocumentPart::Verbatim(b"[".to_vec()), part, DocumentPart::Verbatim(b"]".to_vec())];
    let document = ListDocument { parts, element_wrapper: ["", ""], pretty, guard: AclGuard::ALLOW_ALL };
    Arc::new(SharedListView::new(scratch.store().view().unwrap(), document, Arc::default()))
}

fn entries() -> DocumentPart {
    DocumentPart::Entries { prefix: b"t/"[..].into() }
}

fn pieces(shared: &SharedListView) -> Vec<Vec<u8>> {
    let mut position = DocumentPosition::default();
    std::iter::from_fn(|| shared.next_piece(&mut position, false).unwrap()).map(|piece| piece.bytes.to_vec()).collect()
}

fn check(text: &[u8]) {
    let read: Vec<KvEntry> = serde_json::from_slice(text).unwrap();
    assert_eq!(read.len(), 3_000);
    assert!(read.is_sorted_by(|a, b| a.key < b.key));
    assert!(read.iter().all(|entry| entry.value.len() == if entry.key == "t/1500" { LONG_VALUE_BYTES } else { 5 }));
}

#[test]
fn a_list_is_split_into_small_pieces_without_loss() {
    let dir = tempfile::tempdir().unwrap();
    let scratch = state(dir.path());
    for pretty in [false, true] {
        let pieces = pieces(&open_view(&scratch, entries(), pretty));
        let most = if pretty { 4 * PIECE_BYTES } else { 2 * PIECE_BYTES };
        assert!(pieces.len() > 5 && pieces.iter().all(|piece| piece.len() <= most), "{}", pieces.len());
        let text = pieces.concat();
        check(&text);
        assert_eq!(text.ends_with(b"]\n"), pretty);
    }
    let keys = DocumentPart::Keys { prefix: b""[..].into(), separator: b"0"[..].into() };
    let text = pieces(&open_view(&scratch, keys, false)).concat();
    let mut expected: Vec<String> = (0..3_000).map(|n| format!("t/{n:04}")).collect();
    expected.iter_mut().for_each(|key| key.truncate(key.find('0').map_or(key.len(), |at| at + 1)));
    expected.dedup();
    assert_eq!(serde_json::from_slice::<Vec<String>>(&text).unwrap(), expected);
}

#[test]
fn readers_of_one_view_share_its_pieces_even_one_after_the_other() {
    let dir = tempfile::tempdir().unwrap();
    let shared = open_view(&state(dir.path()), entries(), false);
    let read_all = |gzip| {
        let mut position = DocumentPosition::default();
        std::iter::from_fn(|| shared.next_piece(&mut position, gzip).unwrap()).collect::<Vec<_>>()
    };
    let is_shared = |gzip| read_all(gzip).iter().zip(&read_all(gzip)).all(|(first, second)| Arc::ptr_eq(first, second));
    shared.add_reader();
    assert!(!is_shared(false), "one reader has not reserved the memory for the whole response");
    (0..10).for_each(|_| shared.add_reader());
    assert!(is_shared(true) && is_shared(false));
    assert!(read_all(true).iter().all(|piece| piece.crc.is_some()));
}

/// Returns everything that is sent to a client that begins to read when `wait` returns.
async fn sent_bytes(
    dir: &Path,
    gzip: bool,
    wait_before_spill_max: Duration,
    wait: impl Fn(&std::sync::Weak<SharedListView>) -> bool,
) -> Vec<u8> {
    let limits = LiveLimits::new(HttpLimits::unlimited());
    let shared = open_view(&state(dir), entries(), false);
    let open = Arc::downgrade(&shared);
    let transfer = ResponseTransfer {
        workers: Workers::start(),
        spill_dir: SpillDir::in_dir(dir),
        wait_before_spill_max,
        _reservation: limits.reserve(MEMORY_PER_TRANSFER_BYTES).unwrap(),
        truncations: Counter::default(),
    };
    let (sender, mut receiver) = mpsc::channel(1);
    let sending = tokio::task::spawn(transfer.run(shared, gzip, sender));
    while !wait(&open) {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let mut all = Vec::new();
    while let Some(piece) = receiver.recv().await {
        all.extend_from_slice(&piece.unwrap());
    }
    sending.await.unwrap();
    assert_eq!(limits.reserved_bytes(), 0);
    all
}

#[tokio::test]
async fn a_stalled_client_releases_the_view_and_still_gets_the_whole_response() {
    let dir = tempfile::tempdir().unwrap();
    check(&sent_bytes(dir.path(), false, Duration::ZERO, |shared| shared.strong_count() == 0).await);
    let packed = sent_bytes(dir.path(), true, Duration::ZERO, |shared| shared.strong_count() == 0).await;
    let mut text = Vec::new();
    flate2::read::GzDecoder::new(&packed[..]).read_to_end(&mut text).unwrap();
    check(&text);
}

#[tokio::test]
async fn a_client_that_keeps_reading_receives_the_whole_list() {
    let dir = tempfile::tempdir().unwrap();
    check(&sent_bytes(dir.path(), false, Duration::MAX / 4, |_| true).await);
}

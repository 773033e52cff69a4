//! A store in a temporary directory.

use heed::{EnvFlags, EnvOpenOptions};
use konsul_state::{Changes, Command, EntryList, Index, ListLimit, Outcome, Store, View};

pub(crate) struct TestStore {
    pub(crate) store: Store,
    #[allow(dead_code, reason = "not every test opens the file")]
    pub(crate) dir: tempfile::TempDir,
}

impl TestStore {
    pub(crate) fn new() -> TestStore {
        let dir = tempfile::tempdir().unwrap();
        let mut options = EnvOpenOptions::new().read_txn_without_tls();
        options.map_size(1 << 30).max_dbs(64);
        #[expect(unsafe_code, reason = "heed cannot know that no other process maps the file")]
        // SAFETY: this test created the directory. No other process or environment maps these files. NO_SYNC only
        // matters if the machine stops, and then this directory is not read again.
        let env = unsafe { options.flags(EnvFlags::NO_SYNC).open(dir.path()) }.unwrap();
        TestStore { store: Store::open(env).unwrap(), dir }
    }

    /// Applies one command in its own batch.
    #[allow(dead_code, reason = "not every test needs it")]
    pub(crate) fn apply(&self, index: u64, command: &Command<'_>) -> (Outcome, Changes) {
        let mut batch = self.store.batch().unwrap();
        let outcome = batch.apply(Index::new(index), &encoded(command)).unwrap();
        (outcome, batch.commit().unwrap())
    }
}

/// Returns every entry under a prefix.
#[allow(dead_code, reason = "not every test lists")]
pub(crate) fn list<'v>(view: &'v View, prefix: &[u8]) -> EntryList<'v> {
    view.kv_list(prefix, ListLimit::UNLIMITED).unwrap().unwrap()
}

#[allow(dead_code, reason = "not every test encodes")]
pub(crate) fn encoded(command: &Command<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    command.encode(&mut bytes);
    bytes
}

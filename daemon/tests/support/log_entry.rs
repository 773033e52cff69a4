//! Writes to the log of a stopped node.

use super::Node;
use bytes::Bytes;
use konsul_replication::raft_types::{EncodedCommand, Entry, EntryPayload, IOFlushed, LogId};
use konsul_replication::storage::{Storage, StorageConfig};
use konsul_replication::watch::Watches;
use konsuld::metrics::Metrics;
use openraft::storage::RaftLogStorage;

impl Node {
    /// Appends an entry to the log of a stopped node, as if its leader had sent it.
    pub(crate) fn append_to_log(&self, command: &[u8]) {
        let config = StorageConfig {
            data_dir: self.data_dir.clone(),
            map_bytes_max: 1 << 30,
            prezero_bytes: 0,
            tail_bytes_max: 1 << 20,
            payload_bytes_max: 1 << 20,
            held_state_dir_fds: Vec::new(),
        };
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        runtime.block_on(async {
            let mut storage = Storage::open(&config, Watches::new(), &Metrics::new("n", "c").storage).unwrap();
            let last = storage.log.get_log_state().await.unwrap().last_log_id.unwrap();
            let next = LogId::new(*last.committed_leader_id(), last.index + 1);
            let payload = EntryPayload::Normal(EncodedCommand(Bytes::copy_from_slice(command)));
            storage.log.append([Entry { log_id: next, payload }], IOFlushed::noop()).await.unwrap();
            storage.close().await.unwrap();
        });
    }
}

//! Tracks the connected members, to close the connections of a node that was removed from the cluster.
//!
//! The handshake refuses such a node at once. Its existing connections stay open for a moment, so that requests which it
//! forwards for its clients can complete.

use konsul_api::sync::lock;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// How long existing connections stay open after a node was removed.
const REMOVED_NODE_CLOSE_DELAY: Duration = Duration::from_secs(2);

/// The connections of members that this node serves.
#[derive(Debug, Clone, Default)]
pub(super) struct ServedConnections {
    connections: Arc<Mutex<ConnectionTable>>,
}

#[derive(Debug, Default)]
struct ConnectionTable {
    last_number: u64,
    served_by_number: HashMap<u64, (u64, CancellationToken)>,
    /// Removed nodes that were still connected, and when that was first noticed. Never deleted, because node ids are not reused.
    removed_at_by_node: HashMap<u64, Instant>,
}

/// One such connection. It is no longer tracked after this is dropped.
#[derive(Debug)]
pub(super) struct ServedConnectionGuard {
    registry: ServedConnections,
    number: u64,
    /// Cancelled when the connection must be closed.
    pub(super) close_signal: CancellationToken,
}

impl ServedConnections {
    /// Adds a connection of this node.
    pub(super) fn register(&self, node_id: u64) -> ServedConnectionGuard {
        let close_signal = CancellationToken::new();
        let mut connections = self.lock();
        connections.last_number += 1;
        let number = connections.last_number;
        connections.served_by_number.insert(number, (node_id, close_signal.clone()));
        ServedConnectionGuard { registry: self.clone(), number, close_signal }
    }

    /// Returns the ids of the connected nodes.
    pub(super) fn connected_node_ids(&self) -> BTreeSet<u64> {
        self.lock().served_by_number.values().map(|(node_id, _)| *node_id).collect()
    }

    /// Reports that this node was removed. Closes all its connections once [`REMOVED_NODE_CLOSE_DELAY`] has passed since the first report,
    /// so the caller has to repeat the report.
    pub(super) fn close_removed_when_due(&self, node_id: u64, now: Instant) {
        let mut connections = self.lock();
        let since = *connections.removed_at_by_node.entry(node_id).or_insert(now);
        if now.saturating_duration_since(since) >= REMOVED_NODE_CLOSE_DELAY {
            for (peer_id, close_signal) in connections.served_by_number.values() {
                if *peer_id == node_id {
                    close_signal.cancel();
                }
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, ConnectionTable> {
        lock(&self.connections)
    }
}

impl Drop for ServedConnectionGuard {
    fn drop(&mut self) {
        self.registry.lock().served_by_number.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connections_of_a_retired_node_are_closed_after_the_delay() {
        let (present, now) = (ServedConnections::default(), Instant::now());
        let (first, second, other) = (present.register(2), present.register(2), present.register(3));
        assert_eq!(present.connected_node_ids(), BTreeSet::from([2, 3]));
        present.close_removed_when_due(2, now);
        present.close_removed_when_due(2, now + REMOVED_NODE_CLOSE_DELAY / 2);
        assert!(!first.close_signal.is_cancelled(), "what it is passing on ends well");
        present.close_removed_when_due(2, now + REMOVED_NODE_CLOSE_DELAY);
        assert!(
            first.close_signal.is_cancelled()
                && second.close_signal.is_cancelled()
                && !other.close_signal.is_cancelled()
        );
        drop((first, second));
        assert_eq!(present.connected_node_ids(), BTreeSet::from([3]));
        // A connection whose handshake was under way when the node was removed.
        let late = present.register(2);
        present.close_removed_when_due(2, now + REMOVED_NODE_CLOSE_DELAY * 2);
        assert!(late.close_signal.is_cancelled(), "there is one farewell for a node");
    }
}

//! Keys that sessions hold, in an archive and in the cluster into which it is restored. A restore brings back no sessions.

use konsul_api::number::to_u64;
use konsul_replication::raft::{Consensus, Consistency, ReadError};
use konsul_state::{Entry, SessionBehavior, StateError, View};
use std::collections::BTreeSet;

/// The keys of an archive that exist only while a session holds them (`"Behavior": "delete"`). They are not restored, because without that
/// session nothing would ever delete them.
#[derive(Debug)]
pub struct EphemeralKeys {
    holder_sessions: BTreeSet<[u8; 16]>,
    count: u64,
}

impl EphemeralKeys {
    /// Finds these keys in the state of an archive.
    pub fn find_in(archive: &View) -> Result<EphemeralKeys, StateError> {
        let mut holder_sessions = BTreeSet::new();
        let mut count = 0;
        for session in archive.sessions_after(None)? {
            let session = session?.value;
            if session.behavior == SessionBehavior::Delete {
                count += to_u64(archive.keys_of_session(session.id, usize::MAX)?.len());
                holder_sessions.insert(session.id);
            }
        }
        Ok(EphemeralKeys { holder_sessions, count })
    }

    /// Returns their number.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns whether this entry of the archive is one of them.
    pub fn contains(&self, entry: &Entry<'_>) -> bool {
        entry.session.is_some_and(|session| self.holder_sessions.contains(&session))
    }
}

/// Returns the sessions that hold keys in the cluster now.
pub(super) async fn read_lock_holders(consensus: &Consensus) -> Result<Vec<[u8; 16]>, ReadError> {
    let permit = consensus.permit(Consistency::Strong).await?;
    let reader = consensus.clone();
    // There may be many sessions, and the threads of consensus must not wait for them.
    let reading = tokio::task::spawn_blocking(move || {
        reader.view(&permit)?.lock_holders().map_err(|source| ReadError::StateUnreadable { source })
    });
    // Without a result, the runtime is stopping.
    reading.await.unwrap_or(Err(ReadError::Stopping))
}

//! Events that clients send to each other. The newest ones are kept in the order of the log.

use crate::changes::WatchKind;
use crate::fields::fields;
use crate::proposal::{LogCommand, expect_no_result, proposal};
use crate::rows::{self, Row, invalid_name_reason, too_large_reason};
use crate::schema::EVENTS;
use crate::writes::Writes;
use crate::{Index, Outcome, StateError, View};

/// The number of events that are kept. When there are more, the oldest one is deleted.
pub const EVENTS_MAX: u64 = 256;

/// An event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Event<'a> {
    /// Random bytes, which are the first half of the id.
    pub random_id_prefix: [u8; 8],
    /// The name by which clients select events.
    pub name: &'a str,
    /// The data that the client sends with the event.
    pub payload: &'a [u8],
    /// A regular expression for host names. Only matching hosts receive the event; empty: all.
    pub node_filter: &'a str,
    /// A regular expression for the services on these hosts.
    pub service_filter: &'a str,
    /// A regular expression for the tags of these services.
    pub tag_filter: &'a str,
}

impl Event<'_> {
    /// Returns the id of an event at this index. Consul's clients XOR the two halves of the last event's id, and use the result as the
    /// index of their next blocking query. The result must therefore be the log index.
    pub fn id(&self, index: Index) -> [u8; 16] {
        let second = u64::from_be_bytes(self.random_id_prefix) ^ index.get();
        let mut id = [0; 16];
        id[..8].copy_from_slice(&self.random_id_prefix);
        id[8..].copy_from_slice(&second.to_be_bytes());
        id
    }
}

fields!(Event<'a> { random_id_prefix, name, payload, node_filter, service_filter, tag_filter });

// An event needs a log index of its own, because its id contains the index.
proposal!(Event<'_>: 28, "event", expect_no_result -> ());

impl<'a> LogCommand<'a> for Event<'a> {
    /// Stores the event, and deletes the oldest one if there are too many.
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        if let Some(why) =
            invalid_name_reason("the name of the event", self.name).or_else(|| too_large_reason("the event", self))
        {
            return Ok(Outcome::Refused(why));
        }
        rows::put(w, index, EVENTS, &index.get().to_be_bytes(), self)?;
        if w.tables.at(EVENTS).len(&w.txn)? > EVENTS_MAX {
            let oldest = w.tables.at(EVENTS).first(&w.txn)?.map(|(key, _)| key.to_vec());
            if let Some(oldest) = oldest {
                w.delete(EVENTS, &oldest)?;
            }
        }
        w.indexes.set(EVENTS, index.get());
        w.changes.rows.push((WatchKind::Events, rows::key(&[self.name]).into()));
        Ok(Outcome::None)
    }
}

impl View {
    /// Returns the stored events, oldest first.
    pub fn events(&self) -> Result<Vec<Row<Event<'_>>>, StateError> {
        self.rows(EVENTS, &[])
    }
}

//! Prepared queries. Clients look up a service by the name of a query, and the query defines which instances they get.
//!
//! The state machine does not parse the definition of a query. It uses only the name.

use crate::changes::WatchKind;
use crate::codec::DecodeError;
use crate::fields::{fields, variants};
use crate::limits::RowLimit;
use crate::proposal::{ChangeScope, ChangedRows, LogCommand, expect_written};
use crate::rows::{self, Row, invalid_name_reason, too_large_reason};
use crate::schema::{PREPARED_QUERIES, PREPARED_QUERIES_BY_NAME};
use crate::writes::Writes;
use crate::{Index, NotApplied, Outcome, Proposal, StateError, View};

/// A prepared query.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PreparedQuery<'a> {
    /// A random UUID.
    pub id: [u8; 16],
    /// The name, which is unique. Upper and lower case are equal.
    pub name: &'a str,
    /// Whether the query answers for every name that begins with its own.
    pub is_template: bool,
    /// The definition by the client, as JSON.
    pub definition: &'a str,
}

/// A change of the prepared queries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PreparedQueryWrite<'a> {
    /// Creates a query with an unused id.
    Create(PreparedQuery<'a>),
    /// Replaces a query.
    Update(PreparedQuery<'a>),
    /// Removes a query.
    Delete {
        /// The query.
        id: [u8; 16],
    },
}

fields!(PreparedQuery<'a> { id, name, is_template, definition });
variants!(PreparedQueryWrite<'a> { 1 => Create(query), 2 => Update(query), 3 => Delete { id } });

impl PreparedQueryWrite<'_> {
    /// Whether the change makes the state larger.
    pub(crate) fn adds_data(&self) -> bool {
        !matches!(self, PreparedQueryWrite::Delete { .. })
    }
}

/// The outcome is whether the query existed, or exists now.
impl Proposal for PreparedQueryWrite<'_> {
    type Outcome = bool;
    const COMMAND_TAG: Option<u8> = Some(29);
    const METRIC_LABELS: &'static [&'static str] = &["prepared_query"];
    const GROUPABLE: bool = true;

    fn convert_outcome(reply: Outcome) -> Result<bool, NotApplied> {
        expect_written(reply)
    }
}

impl<'a> LogCommand<'a> for PreparedQueryWrite<'a> {
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        match self {
            PreparedQueryWrite::Create(query) => {
                if let Some(why) = RowLimit::PreparedQueries.refusal(w)? {
                    return Ok(Outcome::Refused(why));
                }
                put(w, index, query)
            }
            PreparedQueryWrite::Update(query) => {
                let Some(name) = query_name_by_id(w, query.id)? else { return Ok(Outcome::Written(false)) };
                let outcome = put(w, index, query)?;
                if outcome == Outcome::Written(true) && !name.eq_ignore_ascii_case(query.name) {
                    w.delete(PREPARED_QUERIES_BY_NAME, &name_lookup_key(&name))?;
                }
                Ok(outcome)
            }
            PreparedQueryWrite::Delete { id } => {
                let Some(name) = query_name_by_id(w, *id)? else { return Ok(Outcome::Written(false)) };
                w.delete(PREPARED_QUERIES, id)?;
                w.delete(PREPARED_QUERIES_BY_NAME, &name_lookup_key(&name))?;
                record_query_change(w, index, *id);
                Ok(Outcome::Written(true))
            }
        }
    }

    fn changed_rows(&self) -> Option<ChangedRows<'a>> {
        let (PreparedQueryWrite::Create(PreparedQuery { id, .. })
        | PreparedQueryWrite::Update(PreparedQuery { id, .. })
        | PreparedQueryWrite::Delete { id }) = self;
        Some(ChangedRows::Known(ChangeScope::SingleRow, vec![(PREPARED_QUERIES, id.to_vec().into())]))
    }
}

fn put(w: &mut Writes<'_>, index: Index, query: &PreparedQuery<'_>) -> Result<Outcome, StateError> {
    let refusal =
        invalid_name_reason("the name of the query", query.name).or_else(|| too_large_reason("the query", query));
    if let Some(why) = refusal {
        return Ok(Outcome::Refused(why));
    }
    let name = name_lookup_key(query.name);
    if w.tables.at(PREPARED_QUERIES_BY_NAME).get(&w.txn, &name)?.is_some_and(|id| id != query.id) {
        return Ok(Outcome::Refused(format!("name '{}' aliases an existing query name", query.name)));
    }
    rows::put(w, index, PREPARED_QUERIES, &query.id, query)?;
    w.put(PREPARED_QUERIES_BY_NAME, &name, &[&query.id])?;
    record_query_change(w, index, query.id);
    Ok(Outcome::Written(true))
}

fn record_query_change(w: &mut Writes<'_>, index: Index, id: [u8; 16]) {
    w.indexes.set(PREPARED_QUERIES, index.get());
    w.changes.rows.push((WatchKind::PreparedQueries, id.into()));
}

fn query_name_by_id(w: &Writes<'_>, id: [u8; 16]) -> Result<Option<String>, StateError> {
    let query = rows::get::<PreparedQuery<'_>>(&w.tables, &w.txn, PREPARED_QUERIES, &id)?;
    Ok(query.map(|row| row.value.name.to_owned()))
}

/// Returns the key for a name. It begins with a zero byte, because a template may have an empty name, but a key must not be empty.
fn name_lookup_key(name: &str) -> Vec<u8> {
    rows::key(&["", name])
}

impl View {
    /// Returns the number of prepared queries.
    pub fn prepared_query_count(&self) -> Result<u64, StateError> {
        self.store.tables.at(PREPARED_QUERIES).len(&self.txn)
    }

    /// Returns all prepared queries, ordered by id.
    pub fn prepared_queries(&self) -> Result<Vec<Row<PreparedQuery<'_>>>, StateError> {
        self.rows(PREPARED_QUERIES, &[])
    }

    /// Returns the prepared query with this id.
    pub fn prepared_query(&self, id: [u8; 16]) -> Result<Option<Row<PreparedQuery<'_>>>, StateError> {
        self.row(PREPARED_QUERIES, &id)
    }

    /// Returns the prepared query for a name: the query with exactly this name, else the template with the longest prefix of it.
    pub fn prepared_query_matching(&self, name: &str) -> Result<Option<Row<PreparedQuery<'_>>>, StateError> {
        let mut key = name_lookup_key(name);
        let full_name_len = key.len();
        while !key.is_empty() {
            if let Some(id) = self.store.tables.at(PREPARED_QUERIES_BY_NAME).get(&self.txn, &key)? {
                let invalid = |_| PREPARED_QUERIES_BY_NAME.damaged(DecodeError::Invalid { what: "query id" });
                let query = self.prepared_query(id.try_into().map_err(invalid)?)?;
                let is_exact_match = key.len() == full_name_len;
                if is_exact_match || query.as_ref().is_some_and(|query| query.value.is_template) {
                    return Ok(query);
                }
            }
            key.pop();
        }
        Ok(None)
    }

    /// Returns the index of the newest change of any prepared query.
    pub fn prepared_query_index(&self) -> Result<Index, StateError> {
        self.table_index(PREPARED_QUERIES)
    }
}

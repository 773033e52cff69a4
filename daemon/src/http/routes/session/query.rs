//! Reads of sessions: one session, those of a host, or all.

use super::id;
use crate::acl::AclGuard;
use crate::http::routes::catalog::lookup::{Lookup, LookupError, ResponseWriter};
use crate::http::routes::catalog::query::{find_node, hides_node, may_be_node_id};
use konsul_api::session::{ServiceCheck, Session};
use konsul_replication::watch::Topic;
use konsul_state::{CatalogTable, Index, Resource, Row, StateError, View, WatchKind};

/// A read of sessions.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) enum SessionLookup {
    One([u8; 16]),
    OfNode(Box<str>),
    All,
}

impl Lookup for SessionLookup {
    fn watch_topics(&self) -> Vec<Topic> {
        match self {
            SessionLookup::One(id) => vec![Topic::key(WatchKind::Sessions, id)],
            SessionLookup::OfNode(node) if may_be_node_id(node) => {
                vec![Topic::prefix(WatchKind::Sessions, b""), Topic::prefix(WatchKind::Nodes, b"")]
            }
            SessionLookup::OfNode(_) | SessionLookup::All => vec![Topic::prefix(WatchKind::Sessions, b"")],
        }
    }

    /// A session never changes, so a client that waits for one is only woken when it ends.
    fn index(&self, view: &View, guard: &AclGuard) -> Result<Index, StateError> {
        match self {
            SessionLookup::One(id) => {
                let session = view.session(*id)?;
                if guard.hides_id(Resource::Session, session.as_ref().map(|row| row.value.node)) {
                    // The client may have seen the session before it ended, so the index has to rise.
                    guard.mark_filtered();
                    return view.session_index();
                }
                match session {
                    Some(session) => Ok(session.modify_index),
                    None => view.session_index(),
                }
            }
            SessionLookup::OfNode(node) if hides_node(view, guard, Resource::Session, node)? => {
                Ok(guard.index_of_hidden())
            }
            SessionLookup::OfNode(node) if may_be_node_id(node) => {
                Ok(view.session_index()?.max(view.catalog_index(CatalogTable::Nodes)?))
            }
            SessionLookup::OfNode(_) | SessionLookup::All => view.session_index(),
        }
    }

    fn write(&self, view: &View, guard: &AclGuard, page: &mut ResponseWriter) -> Result<(), LookupError> {
        let sessions = match self {
            SessionLookup::One(id) => view.session(*id)?.into_iter().collect(),
            SessionLookup::OfNode(node) => {
                page.check_row_count(view.session_count()?)?;
                view.sessions_of_node(find_node(view, node)?.map_or(node, |row| row.value.name))?
            }
            SessionLookup::All => {
                page.check_row_count(view.session_count()?)?;
                view.sessions()?
            }
        };
        page.write_literal("[");
        for row in sessions.iter().filter(|row| guard.may_see_session_on(row.value.node)) {
            page.serialize_element(&to_api(row))?;
        }
        page.write_literal("]");
        Ok(())
    }
}

/// Converts a session to the form in which clients read it.
pub(super) fn to_api(row: &Row<konsul_state::Session<'_>>) -> Session {
    let session = &row.value;
    let owned = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
    let of_service =
        |(id, namespace): &(&str, &str)| ServiceCheck { id: (*id).to_owned(), namespace: (*namespace).to_owned() };
    Session {
        id: id::to_text(session.id),
        name: session.name.to_owned(),
        node: session.node.to_owned(),
        lock_delay: session.lock_delay_ns,
        behavior: session.behavior.api_name().to_owned(),
        ttl: session.ttl.to_owned(),
        node_checks: owned(&session.node_checks),
        service_checks: session.service_checks.as_ref().map(|checks| checks.iter().map(of_service).collect()),
        checks: owned(&session.checks),
        lease: session.is_lease,
        create_index: row.create_index.get(),
        modify_index: row.modify_index.get(),
    }
}

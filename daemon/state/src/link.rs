//! Links between datacenters. One row has both directions, so a name stands for one cluster.

use crate::acl::record_acl_change;
use crate::audit::{self, AuditEvent, invalid_text_reason};
use crate::changes::WatchKind;
use crate::fields::fields;
use crate::limits::RowLimit;
use crate::proposal::{LogCommand, expect_written, proposal};
use crate::rows::{self, Row, empty_or_invalid_name_reason, too_large_reason};
use crate::schema::LINKS;
use crate::writes::Writes;
use crate::{Index, Outcome, StateError, View};

/// The links between this cluster and another one.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Link {
    /// The name of the other datacenter. It is unique regardless of case.
    pub datacenter: String,
    /// The id of its cluster.
    pub cluster_id: [u8; 16],
    /// The link by which this cluster uses the other one.
    pub outgoing: Option<OutgoingLink>,
    /// The link by which the other cluster uses this one.
    pub incoming: Option<IncomingLink>,
}

/// What the servers of this cluster need to connect to another one.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OutgoingLink {
    /// The id of the token with which the link was created. A link that replaces this one has another id.
    pub token_id: [u8; 8],
    /// The private key by which the other cluster knows this one, encrypted with a data key.
    pub sealed_key: Vec<u8>,
    /// SHA-256 of the public key of the other cluster's CA.
    pub ca_pin: [u8; 32],
    /// The addresses of its servers, as `host:port`.
    pub addresses: Vec<String>,
    /// Whether an operator has chosen the addresses. Otherwise they follow the members of the other cluster.
    pub has_fixed_addresses: bool,
    /// The time at which the link was created, in milliseconds since 1970.
    pub created_ms: u64,
}

/// The identity and the permissions of another cluster in this one.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct IncomingLink {
    /// SHA-256 of the public key (SPKI) that its servers prove.
    pub spki_hash: [u8; 32],
    /// The rules that limit all its requests, as in a policy.
    pub policy: String,
    /// The time at which the link was created, in milliseconds since 1970.
    pub created_ms: u64,
}

fields!(Link { datacenter, cluster_id, outgoing, incoming });
fields!(OutgoingLink { token_id, sealed_key, ca_pin, addresses, has_fixed_addresses, created_ms });
fields!(IncomingLink { spki_hash, policy, created_ms });

/// Writes the links with a datacenter, if they have not changed since `index`. A row without a direction is deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteLink<'a> {
    /// The new row.
    pub link: Link,
    /// The expected modify index; 0: the row must be absent.
    pub index: u64,
    /// The row for the audit; `None`: a server has only learned new addresses.
    pub event: Option<AuditEvent<'a>>,
}

fields!(WriteLink<'a> { link, index, event });

// The outcome is whether the row had the expected index and was therefore written.
proposal!(WriteLink<'_>: 37, "link", expect_written -> bool);

impl WriteLink<'_> {
    fn invalid_reason(&self) -> Option<String> {
        empty_or_invalid_name_reason("datacenter", &self.link.datacenter)
            .or_else(|| too_large_reason("link", &self.link))
            .or_else(|| self.event.and_then(|event| invalid_text_reason([event.client, event.client_address])))
    }
}

impl<'a> LogCommand<'a> for WriteLink<'a> {
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        if let Some(why) = self.invalid_reason() {
            return Ok(Outcome::Refused(why));
        }
        let link = &self.link;
        let key = rows::key(&[&link.datacenter]);
        let before = rows::get::<Link>(&w.tables, &w.txn, LINKS, &key)?;
        if before.as_ref().map_or(0, |row| row.modify_index.get()) != self.index {
            return Ok(Outcome::Written(false));
        }
        if link.outgoing.is_none() && link.incoming.is_none() {
            w.delete(LINKS, &key)?;
        } else if let Some(why) = RowLimit::Links.refusal_unless_stored(w, &key)? {
            return Ok(Outcome::Refused(why));
        } else {
            rows::put(w, index, LINKS, &key, link)?;
        }
        // A link is a permission. When it ends, blocking queries are checked again, and agents drop their cached responses.
        let revokes = before.is_some_and(|Row { value: before, .. }| {
            (before.incoming.is_some() && before.incoming != link.incoming)
                || (before.outgoing.is_some() && link.outgoing.is_none())
        });
        record_acl_change(w, index, revokes);
        w.changes.rows.push((WatchKind::Links, key.into()));
        if let Some(event) = self.event {
            audit::append(w, index, &[event])?;
        }
        Ok(Outcome::Written(true))
    }
}

impl View {
    /// Returns the links with the datacenter that has this name, in any case.
    pub fn link(&self, datacenter: &str) -> Result<Option<Row<Link>>, StateError> {
        self.row(LINKS, &rows::key(&[datacenter]))
    }

    /// Returns all links, ordered by datacenter.
    pub fn links(&self) -> Result<Vec<Row<Link>>, StateError> {
        self.rows(LINKS, &[])
    }

    /// Returns the names of the datacenters that this cluster can use, in order.
    pub fn linked_datacenters(&self) -> Result<Vec<String>, StateError> {
        let links = self.links()?.into_iter().map(|row| row.value);
        Ok(links.filter(|link| link.outgoing.is_some()).map(|link| link.datacenter).collect())
    }

    /// Returns the links with the cluster whose servers prove this key.
    pub fn link_from_key(&self, spki_hash: &[u8; 32]) -> Result<Option<Row<Link>>, StateError> {
        let has_key = |row: &Row<Link>| row.value.incoming.as_ref().is_some_and(|it| it.spki_hash == *spki_hash);
        Ok(self.links()?.into_iter().find(has_key))
    }
}

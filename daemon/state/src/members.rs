//! The id of the cluster and the ids of its nodes.

use crate::codec::{DecodeError, Reader, Writer};
use crate::fields::{Decode, Encode, fields};
use crate::proposal::{LogCommand, expect_no_result, proposal};
use crate::schema::{MEMBERS, SM, sm};
use crate::version::{self, VERSION_MIN};
use crate::writes::Writes;
use crate::{Index, NotApplied, Outcome, Proposal, StateError, View};

/// A current or former member of the cluster: a node id that was granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member<'v> {
    /// The node id. It is never granted again.
    pub id: u64,
    /// The name of the node that received the id.
    pub name: &'v str,
    /// Whether the id was retired permanently.
    pub retired: bool,
}

/// The first byte in the record of a retired node. Any other record is the node's name, and no text contains this byte.
const TAG_RETIRED_NODE: u8 = 0xff;
/// The version of the record, which follows [`TAG_RETIRED_NODE`].
const RECORD_VERSION: u8 = 1;

/// Forms the cluster. This is possible only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FormCluster {
    /// The id of the cluster, a UUID.
    pub cluster_id: [u8; 16],
    /// The initial cluster version.
    pub version: u32,
}

/// The number of the command for cluster version 1, which names no version.
const TAG_FORM_CLUSTER: u8 = 4;
/// The number for any other cluster version.
const TAG_FORM_WITH_VERSION: u8 = 17;

impl Encode for FormCluster {
    fn put(&self, to: &mut Writer) {
        if self.version == VERSION_MIN {
            to.u8(TAG_FORM_CLUSTER);
            to.raw(&self.cluster_id);
        } else {
            to.u8(TAG_FORM_WITH_VERSION);
            to.raw(&self.cluster_id);
            to.u32(self.version);
        }
    }
}

impl Decode<'_> for FormCluster {
    fn get(from: &mut Reader<'_>, name: &'static str) -> Result<FormCluster, DecodeError> {
        let number = from.u8(name)?;
        let cluster_id = from.array("cluster id")?;
        let version = if number == TAG_FORM_CLUSTER { VERSION_MIN } else { from.u32("cluster version")? };
        Ok(FormCluster { cluster_id, version })
    }
}

impl Proposal for FormCluster {
    type Outcome = ();
    const COMMAND_TAG: Option<u8> = None;
    const METRIC_LABELS: &'static [&'static str] = &["form"];
    const CLUSTER_VERSION_MIN: u32 = VERSION_MIN;

    fn convert_outcome(reply: Outcome) -> Result<(), NotApplied> {
        expect_no_result(reply)
    }
}

impl LogCommand<'_> for FormCluster {
    fn apply(&self, w: &mut Writes<'_>, _: Index) -> Result<Outcome, StateError> {
        let FormCluster { cluster_id, version } = self;
        match w.tables.at(SM).get(&w.txn, sm::CLUSTER_ID_KEY)? {
            Some(formed) if formed == cluster_id => Ok(Outcome::None),
            Some(_) => Ok(Outcome::Refused("the cluster is already formed, under another id".to_owned())),
            None => {
                w.tables.at(SM).put(&mut w.txn, sm::CLUSTER_ID_KEY, cluster_id)?;
                version::raise(w, *version)?;
                Ok(Outcome::None)
            }
        }
    }
}

/// Grants a node id. An id is granted only once: if a new node reused it, the votes of the old node would count for the new log, and the
/// cluster could split.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AdmitMember<'a> {
    /// The id that the node requests. It is granted if no node ever had it; 0: the node requests no particular id.
    pub requested_id: u64,
    /// The node's name.
    pub name: &'a str,
}

fields!(AdmitMember<'a> { requested_id, name });

/// The outcome is the id that was granted.
impl Proposal for AdmitMember<'_> {
    type Outcome = u64;
    const COMMAND_TAG: Option<u8> = Some(5);
    const METRIC_LABELS: &'static [&'static str] = &["admit"];
    const CLUSTER_VERSION_MIN: u32 = VERSION_MIN;

    fn convert_outcome(reply: Outcome) -> Result<u64, NotApplied> {
        if let Outcome::Admitted { node_id } = reply { Ok(node_id) } else { Err(reply.into()) }
    }
}

impl<'a> LogCommand<'a> for AdmitMember<'a> {
    /// Grants the requested id if it was never used, and otherwise one above all granted ids and above `index`. The table contains every
    /// granted id, and no command deletes from it.
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        let AdmitMember { requested_id, name } = *self;
        let node_id = if requested_id != 0 && w.tables.at(MEMBERS).get(&w.txn, &requested_id.to_be_bytes())?.is_none() {
            requested_id
        } else {
            let highest = match w.tables.at(MEMBERS).last(&w.txn)? {
                Some((key, _)) => node_id_from_key(key).map_err(|e| MEMBERS.damaged(e))?,
                None => 0,
            };
            match highest.max(index.get()).checked_add(1) {
                Some(fresh) => fresh,
                None => {
                    return Ok(Outcome::Refused("the highest node id is in use: request a free one".to_owned()));
                }
            }
        };
        debug_assert!(
            node_id != 0 && w.tables.at(MEMBERS).get(&w.txn, &node_id.to_be_bytes())?.is_none(),
            "node ids are never reused"
        );
        w.tables.at(MEMBERS).put(&mut w.txn, &node_id.to_be_bytes(), name.as_bytes())?;
        w.changes.affects_cluster_metadata = true;
        Ok(Outcome::Admitted { node_id })
    }
}

/// Retires a node id, which is then never used again. The command can be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetireMember {
    /// The id.
    pub node_id: u64,
}

fields!(RetireMember { node_id });

proposal!(RetireMember: 15, "retire", expect_no_result -> (), since VERSION_MIN);

impl LogCommand<'_> for RetireMember {
    fn apply(&self, w: &mut Writes<'_>, _: Index) -> Result<Outcome, StateError> {
        let key = self.node_id.to_be_bytes();
        let Some(record) = w.tables.at(MEMBERS).get(&w.txn, &key)? else {
            return Ok(Outcome::Refused(format!("no node has had the id {}", self.node_id)));
        };
        let node = decode(&key, record).map_err(|e| MEMBERS.damaged(e))?;
        if node.retired {
            return Ok(Outcome::None);
        }
        let record = [&[TAG_RETIRED_NODE, RECORD_VERSION], node.name.as_bytes()].concat();
        w.tables.at(MEMBERS).put(&mut w.txn, &key, &record)?;
        w.changes.affects_cluster_metadata = true;
        Ok(Outcome::None)
    }
}

fn node_id_from_key(key: &[u8]) -> Result<u64, DecodeError> {
    let bytes = key.try_into().map_err(|_| DecodeError::Invalid { what: "node id" })?;
    Ok(u64::from_be_bytes(bytes))
}

/// Decodes a member.
pub(crate) fn decode<'t>(key: &[u8], record: &'t [u8]) -> Result<Member<'t>, DecodeError> {
    let id = node_id_from_key(key)?;
    let mut from = Reader::new(record);
    let retired = record.first() == Some(&TAG_RETIRED_NODE);
    if retired {
        from.u8("mark")?;
        from.expect_version("node record version", RECORD_VERSION)?;
    }
    let name = std::str::from_utf8(from.rest()).map_err(|_| DecodeError::Invalid { what: "node name" })?;
    Ok(Member { id, name, retired })
}

impl View {
    /// Returns the id of the cluster that this state belongs to.
    pub fn cluster_id(&self) -> Result<Option<[u8; 16]>, StateError> {
        let Some(record) = self.store.tables.at(SM).get(&self.txn, sm::CLUSTER_ID_KEY)? else {
            return Ok(None);
        };
        let id = record.try_into().map_err(|_| SM.damaged(DecodeError::Invalid { what: "cluster id" }))?;
        Ok(Some(id))
    }

    /// Returns the node that received this id. It may be a former member.
    pub fn member(&self, id: u64) -> Result<Option<Member<'_>>, StateError> {
        let key = id.to_be_bytes();
        let record = self.store.tables.at(MEMBERS).get(&self.txn, &key)?;
        record.map(|record| decode(&key, record)).transpose().map_err(|e| MEMBERS.damaged(e))
    }

    /// Returns all current and former members, ordered by id.
    pub fn members(&self) -> Result<Vec<Member<'_>>, StateError> {
        let records = self.store.tables.at(MEMBERS).scan_prefix(&self.txn, &[])?;
        let node = |(key, value)| decode(key, value).map_err(|e| MEMBERS.damaged(e));
        records.map(|record| record.and_then(node)).collect()
    }

    /// Whether this id was retired. An id that was never granted is not retired.
    pub fn is_retired(&self, id: u64) -> Result<bool, StateError> {
        Ok(self.member(id)?.is_some_and(|member| member.retired))
    }
}

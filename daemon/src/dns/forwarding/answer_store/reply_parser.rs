//! Converts a message of a server back into an answer, so that it can be written for a query with other limits and options.

use crate::dns::records::{OwnerName, Record, RecordGroup, Reply};
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, Record as Full};
use std::collections::HashMap;

/// Returns whether answers are missing in a message.
pub(super) fn is_truncated(message: &[u8]) -> bool {
    message.get(2).is_some_and(|flags| flags & 2 != 0)
}

/// Returns whether a message says that the name does not exist.
pub(in crate::dns) fn is_name_error(message: &[u8]) -> bool {
    message.get(3).is_some_and(|flags| ResponseCode::from_low(*flags) == ResponseCode::NXDomain)
}

/// Returns whether a message says that the answer is unknown.
pub(super) fn is_server_failure(message: &[u8]) -> bool {
    message.get(3).is_some_and(|flags| ResponseCode::from_low(*flags) == ResponseCode::ServFail)
}

/// Returns the answer in a message, or `None` if the message is not valid.
pub(in crate::dns) fn parse_reply(message: &[u8], question: &Query) -> Option<Reply> {
    let message = Message::from_vec(message).ok()?;
    let record = |full: &Full| {
        let owner = if full.name == *question.name() { OwnerName::Question } else { OwnerName::name(&full.name) };
        Record::new(owner, full.ttl, full.data.clone())
    };
    let mut glue: HashMap<&Name, Vec<Record>> = HashMap::new();
    let mut optional_records = Vec::new();
    let targets = message.answers.iter().chain(&message.authorities).filter_map(glue_target_name);
    glue.extend(targets.map(|target| (target, Vec::new())));
    for full in &message.additionals {
        let record = record(full)?;
        match glue.get_mut(&full.name).filter(|_| !matches!(full.data, RData::TXT(_))) {
            Some(addresses) if addresses.contains(&record) => {}
            Some(addresses) => addresses.push(record),
            None => optional_records.push(record),
        }
    }
    let entries = |section: &[Full]| {
        let mut entries: Vec<RecordGroup> = Vec::new();
        for full in section {
            let record = record(full)?;
            match entries.last_mut().filter(|last| last.record.owner != record.owner) {
                // The records of an alias follow it.
                Some(alias) => alias.alias_records.push(record),
                None => {
                    let glue = glue_target_name(full).and_then(|target| glue.get(target)).cloned().unwrap_or_default();
                    entries.push(RecordGroup { glue, ..RecordGroup::from_record(record) });
                }
            }
        }
        Some(entries)
    };
    Some(Reply {
        is_authoritative: message.metadata.authoritative,
        offers_recursion: message.metadata.recursion_available,
        entries: entries(&message.answers)?,
        authority: entries(&message.authorities)?,
        optional_records,
        ..Reply::empty(message.metadata.response_code)
    })
}

/// Returns the name whose addresses belong to a record.
fn glue_target_name(record: &Full) -> Option<&Name> {
    match &record.data {
        RData::SRV(srv) => Some(&srv.target),
        RData::NS(server) => Some(&server.0),
        _ => None,
    }
}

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
    // An additional record is glue if an answer or an authority points to its name. Metadata and all other ones are optional.
    let mut glue: HashMap<&Name, Vec<Record>> = HashMap::new();
    let mut optional_records = Vec::new();
    let targets = message.answers.iter().chain(&message.authorities).filter_map(glue_target_name);
    glue.extend(targets.map(|target| (target, Vec::new())));
    for additional in &message.additionals {
        let record = convert_record(additional, question)?;
        let is_metadata = matches!(additional.data, RData::TXT(_));
        if !is_metadata && let Some(addresses) = glue.get_mut(&additional.name) {
            if !addresses.contains(&record) {
                addresses.push(record);
            }
        } else {
            optional_records.push(record);
        }
    }
    Some(Reply {
        is_authoritative: message.metadata.authoritative,
        offers_recursion: message.metadata.recursion_available,
        entries: group_records(&message.answers, question, &glue)?,
        authority: group_records(&message.authorities, question, &glue)?,
        optional_records,
        ..Reply::empty(message.metadata.response_code)
    })
}

fn convert_record(full: &Full, question: &Query) -> Option<Record> {
    let owner = if full.name == *question.name() { OwnerName::Question } else { OwnerName::name(&full.name) };
    Record::new(owner, full.ttl, full.data.clone())
}

/// Converts the records of a section to entries. `glue`: the addresses of the names to which records point.
fn group_records(section: &[Full], question: &Query, glue: &HashMap<&Name, Vec<Record>>) -> Option<Vec<RecordGroup>> {
    let mut entries: Vec<RecordGroup> = Vec::new();
    for full in section {
        let record = convert_record(full, question)?;
        // The records of an alias follow it, and have another owner.
        if let Some(alias) = entries.last_mut()
            && alias.record.owner != record.owner
        {
            alias.alias_records.push(record);
            continue;
        }
        let glue = glue_target_name(full).and_then(|target| glue.get(target)).cloned().unwrap_or_default();
        entries.push(RecordGroup { glue, ..RecordGroup::from_record(record) });
    }
    Some(entries)
}

/// Returns the name whose addresses belong to a record.
fn glue_target_name(record: &Full) -> Option<&Name> {
    match &record.data {
        RData::SRV(srv) => Some(&srv.target),
        RData::NS(server) => Some(&server.0),
        _ => None,
    }
}

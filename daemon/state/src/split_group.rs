//! Divides a group of commands into log entries in which no two commands change the same row.
//!
//! The index of a row is that of the log entry that changed it. Clients compare indexes to detect changes. Two changes with the same index
//! would look like one, and a client could replace a value that it never saw.

use crate::Command;
use crate::proposal::{ChangeScope, ChangedRows, TAG_GROUP};
use crate::table::TableId;
use std::borrow::Cow;
use std::collections::BTreeMap;

/// Rows by table and key. Each one has the number of entries up to the last one that changes it.
type LastEntryByRow<'a> = BTreeMap<(TableId, Cow<'a, [u8]>), usize>;

/// The commands of a group that share one log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupPart {
    /// The encoded log entry: a single command, or a smaller group.
    pub command: Vec<u8>,
    /// The positions of these commands in the original group.
    pub original_positions: Vec<usize>,
}

/// Returns the commands of a group, or a single command as a group of one; `None`: the command must not share a log entry with others, or
/// may return much data.
pub fn groupable_commands(command: &[u8]) -> Option<Vec<&[u8]>> {
    let may_share = |command: &Command<'_>| command.changed_rows().is_some();
    match Command::decode(command).ok()? {
        Command::Group(members) => {
            let all = members.iter().all(|member| Command::decode(member).is_ok_and(|member| may_share(&member)));
            all.then_some(members)
        }
        single => (may_share(&single) && !single.is_txn()).then(|| vec![command]),
    }
}

/// Returns the log entries for an encoded command; `None`: the command needs only one entry. A group with commands that clients do not
/// send is a single change, such as the mode of access control with the first token, and is not divided.
pub fn divide_group(command: &[u8]) -> Option<Vec<GroupPart>> {
    if command.get(1) != Some(&TAG_GROUP) {
        return None;
    }
    let Ok(Command::Group(members)) = Command::decode(command) else { return None };
    let mut last_entries_by_scope: BTreeMap<ChangeScope, LastEntryByRow<'_>> = BTreeMap::new();
    // An entry is identified by the scope of its commands, and by its number among the entries of that scope.
    let mut positions_by_entry: BTreeMap<(Option<ChangeScope>, usize), Vec<usize>> = BTreeMap::new();
    for (position, member) in members.iter().enumerate() {
        let entry = match Command::decode(member).ok()?.changed_rows()? {
            // The command gets an entry of its own.
            ChangedRows::Unknown => (None, position),
            // The command joins the first entry after all those that change one of its rows.
            ChangedRows::Known(scope, rows) => {
                let last_entries = last_entries_by_scope.entry(scope).or_default();
                let number = rows.iter().filter_map(|row| last_entries.get(row).copied()).max().unwrap_or(0);
                last_entries.extend(rows.into_iter().map(|row| (row, number + 1)));
                (Some(scope), number)
            }
        };
        positions_by_entry.entry(entry).or_default().push(position);
    }
    if positions_by_entry.len() < 2 {
        return None;
    }
    Some(positions_by_entry.into_values().map(|positions| encode_part(&members, positions)).collect())
}

/// Returns the log entry for the members at these positions.
fn encode_part(members: &[&[u8]], original_positions: Vec<usize>) -> GroupPart {
    let commands: Vec<&[u8]> = original_positions.iter().map(|position| members[*position]).collect();
    if let [only] = commands[..] {
        return GroupPart { command: only.to_vec(), original_positions };
    }
    let mut command = Vec::new();
    Command::Group(commands).encode(&mut command);
    GroupPart { command, original_positions }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        AclMode, AclWrite, CatalogWrite, CheckReport, CheckStatus, Deregistration, KvWrite, LockWrite, Node,
        Registration, Session, SessionWrite, TxnOp,
    };

    /// Returns the positions of the commands in each entry.
    fn partition_into_entries(commands: &[Command<'_>]) -> Vec<Vec<usize>> {
        let encoded = commands.iter().map(|command| {
            let (mut plain, mut judged) = (Vec::new(), Vec::new());
            command.encode(&mut plain);
            // Every second command is in the form for checked permissions, as clients send them.
            Command::AclChecked { known: 7, basis: None, by: None, command: &plain }.encode(&mut judged);
            [plain, judged]
        });
        let encoded: Vec<[Vec<u8>; 2]> = encoded.collect();
        let members = encoded.iter().enumerate().map(|(n, forms)| forms[n % 2].as_slice());
        let mut group = Vec::new();
        Command::Group(members.collect()).encode(&mut group);
        let Some(parts) = divide_group(&group) else { return vec![(0..commands.len()).collect()] };
        for part in &parts {
            let expected = part
                .original_positions
                .iter()
                .map(|position| encoded[*position][position % 2].as_slice())
                .collect::<Vec<_>>();
            match (Command::decode(&part.command).unwrap(), expected.as_slice()) {
                (Command::Group(members), _) => assert_eq!(members, expected),
                (_, only) => assert_eq!([part.command.as_slice()], only),
            }
        }
        parts.into_iter().map(|part| part.original_positions).collect()
    }

    #[test]
    fn two_changes_of_one_row_are_split_into_two_log_entries() {
        let set = |key| Command::Kv(KvWrite::Set { key, value: b"v", flags: 0 });
        let cas = |key| Command::Kv(KvWrite::Cas { key, value: b"w", flags: 0, index: 7 });
        let txn = |keys: &[&'static [u8]]| {
            let write = |key: &&'static [u8]| TxnOp::Write(KvWrite::Delete { key });
            Command::Txn(keys.iter().map(write).chain([TxnOp::Get { key: b"a" }]).collect())
        };
        let lock = |key| Command::Lock(LockWrite { acquire: true, key, value: b"", flags: 0, session: [1; 16] });
        let end = |id| Command::Session(SessionWrite::End { id: [id; 16], is_expired: false });
        let create = |id| Command::Session(SessionWrite::Create(Session { id: [id; 16], ..Session::default() }));
        let register = |name, id| {
            let node = Node { name, id, ..Node::default() };
            Command::Catalog(CatalogWrite::Register(Registration { node, ..Registration::default() }))
        };
        let leave =
            |node| Command::Catalog(CatalogWrite::Deregister(Deregistration { node, service_id: "", check_id: "" }));
        let report = |node, check_id| {
            let status = CheckStatus::Critical;
            Command::Catalog(CatalogWrite::ReportCheck(CheckReport { node, check_id, status, output: "" }))
        };
        let tree = Command::Kv(KvWrite::DeleteTree { prefix: b"" });
        let mode = Command::Acl(AclWrite::Mode(AclMode::On));
        let table: [(Vec<Command<'_>>, &[&[usize]]); 12] = [
            (vec![set(b"a"), set(b"b"), create(1), txn(&[b"c"]), txn(&[])], &[&[0, 1, 2, 3, 4]]),
            (vec![set(b"a"), set(b"b"), cas(b"a"), set(b"c")], &[&[0, 1, 3], &[2]]),
            (vec![set(b"a"), set(b"a"), set(b"a")], &[&[0], &[1], &[2]]),
            (vec![set(b"a"), txn(&[b"b", b"a"]), lock(b"b"), set(b"c")], &[&[0, 3], &[1], &[2]]),
            (vec![txn(&[b"a", b"a"]), set(b"b")], &[&[0, 1]]),
            (vec![set(b"a"), tree.clone(), set(b"b"), tree], &[&[1], &[3], &[0, 2]]),
            (vec![lock(b"a"), end(1), end(2), end(1)], &[&[0], &[1, 2], &[3]]),
            (vec![register("n", ""), register("M", ""), leave("N")], &[&[0, 1], &[2]]),
            (vec![register("n", "id"), leave("m"), register("o", "")], &[&[0], &[1, 2]]),
            (vec![report("n", "a"), report("n", "b"), report("N", "A")], &[&[0, 1], &[2]]),
            (vec![report("n", "a"), leave("n"), set(b"a")], &[&[2], &[1], &[0]]),
            (vec![mode.clone(), mode], &[&[0, 1]]),
        ];
        for (commands, expected) in table {
            assert_eq!(partition_into_entries(&commands), expected, "{commands:?}");
        }
    }

    #[test]
    fn only_small_client_writes_share_an_entry() {
        let encoded = |command: &Command<'_>| {
            let mut bytes = Vec::new();
            command.encode(&mut bytes);
            bytes
        };
        let checked = |command: &[u8]| encoded(&Command::AclChecked { known: 7, basis: None, by: None, command });
        let set = encoded(&Command::Kv(KvWrite::Set { key: b"a", value: b"v", flags: 0 }));
        let txn = encoded(&Command::Txn(vec![TxnOp::Get { key: b"a" }]));
        let mode = encoded(&Command::Acl(AclWrite::Mode(AclMode::On)));
        let group = |members: &[&[u8]]| encoded(&Command::Group(members.to_vec()));
        let table = [
            (set.clone(), Some(vec![set.clone()])),
            (checked(&set), Some(vec![checked(&set)])),
            (group(&[&set, &txn]), Some(vec![set.clone(), txn.clone()])),
            (txn.clone(), None),
            (checked(&txn), None),
            (mode.clone(), None),
            (group(&[&mode, &set]), None),
            (b"unreadable".to_vec(), None),
        ];
        for (command, expected) in table {
            let shared =
                groupable_commands(&command).map(|all| all.into_iter().map(<[u8]>::to_vec).collect::<Vec<_>>());
            assert_eq!(shared, expected, "{command:?}");
        }
    }
}

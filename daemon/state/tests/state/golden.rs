//! Transcripts. Each file in `testdata` contains commands and queries for one store, one per line. The indented
//! lines below contain the results. UPDATE=1 rewrites the results; review them with `git diff`.
//!
//! Words are separated by blanks, and `""` is the empty word. Every command uses the next log index, starting with 2.

use crate::common::{TestStore, encoded, list};
use konsul_state::{
    AdmitMember, AuditEvent, AuditId, AuditRow, Changes, CheckPoint, Command, CreateJoinToken, Entry, FormCluster,
    JoinRole, JoinToken, KvBatch, KvWrite, ListLimit, Outcome, Restore, RetireMember, RevokeJoinToken, StagedEntry,
    TxnOp, TxnOutcome, TxnResult, UpgradeCluster, UseJoinToken, View, WriteClusterRecord,
};
use std::fmt::Write;
use std::path::{Path, PathBuf};

fn word(w: &str) -> &[u8] {
    if w == "\"\"" { b"" } else { w.as_bytes() }
}

fn number(w: &str) -> u64 {
    w.parse().unwrap()
}

fn kv_write(words: &[&'static str]) -> Option<KvWrite<'static>> {
    Some(match *words {
        ["set", key, value] => KvWrite::Set { key: word(key), value: word(value), flags: 0 },
        ["set", key, value, "flags", flags] => {
            KvWrite::Set { key: word(key), value: word(value), flags: number(flags) }
        }
        ["cas", key, value, "index", index] => {
            KvWrite::Cas { key: word(key), value: word(value), flags: 0, index: number(index) }
        }
        ["delete", key] => KvWrite::Delete { key: word(key) },
        ["delete-cas", key, "index", index] => KvWrite::DeleteCas { key: word(key), index: number(index) },
        ["delete-tree", prefix] => KvWrite::DeleteTree { prefix: word(prefix) },
        _ => return None,
    })
}

fn txn_op(words: &[&'static str]) -> TxnOp<'static> {
    match *words {
        ["get", key] => TxnOp::Get { key: word(key) },
        ["get-tree", prefix] => TxnOp::GetTree { prefix: word(prefix) },
        ["check-index", key, "index", index] => TxnOp::CheckIndex { key: word(key), index: number(index) },
        ["check-not-exists", key] => TxnOp::CheckNotExists { key: word(key) },
        _ => TxnOp::Write(kv_write(words).unwrap_or_else(|| panic!("unknown operation {words:?}"))),
    }
}

fn split(text: &'static str) -> Vec<Vec<&'static str>> {
    text.split(';').map(|op| op.split_whitespace().collect::<Vec<_>>()).filter(|op| !op.is_empty()).collect()
}

fn id(w: &str) -> [u8; 16] {
    [w.parse().unwrap(); 16]
}

fn token_id(w: &str) -> [u8; 8] {
    w.as_bytes().try_into().unwrap()
}

fn token_write(words: &[&'static str]) -> Command<'static> {
    let (requested_by, client_address) = ("alice", "10.0.0.9:1");
    match *words {
        ["token", "create", id, "key", key, "as", role, "uses", uses, "at", at, "until", until] => {
            Command::CreateJoinToken(CreateJoinToken {
                id: token_id(id),
                public_key: [key.parse().unwrap(); 32],
                role: if role == "voter" { JoinRole::Voter } else { JoinRole::Learner },
                apps: "",
                uses_max: uses.parse().unwrap(),
                created_ms: number(at),
                expires_ms: number(until),
                requested_by,
                client_address,
            })
        }
        ["token", "revoke", id, "at", at] => Command::RevokeJoinToken(RevokeJoinToken {
            id: token_id(id),
            now_ms: number(at),
            requested_by,
            client_address,
        }),
        ["token", "use", id, "by", name, "key", key, "at", at] => {
            let spki_hash = [key.parse().unwrap(); 32];
            Command::UseJoinToken(UseJoinToken {
                id: token_id(id),
                now_ms: number(at),
                name,
                spki_hash,
                node_address: "10.0.0.7:2",
            })
        }
        _ => panic!("unknown change of a token {words:?}"),
    }
}

fn command(line: &'static str) -> Option<Command<'static>> {
    if let Some(ops) = line.strip_prefix("txn:") {
        return Some(Command::Txn(split(ops).iter().map(|op| txn_op(op)).collect()));
    }
    for (prefix, atomic) in [("batch atomic:", true), ("batch each:", false)] {
        if let Some(ops) = line.strip_prefix(prefix) {
            let ops = split(ops).iter().map(|op| kv_write(op).unwrap()).collect();
            return Some(Command::Batch(KvBatch { atomic, ops }));
        }
    }
    if let Some(members) = line.strip_prefix("group:") {
        let encoded = |member: &'static str| &*encoded(&command(member.trim()).unwrap()).leak();
        return Some(Command::Group(members.split(';').map(encoded).collect()));
    }
    let words: Vec<_> = line.split_whitespace().collect();
    Some(match *words.as_slice() {
        ["form", cluster_id] => Command::Form(FormCluster { cluster_id: id(cluster_id), version: 1 }),
        ["form", cluster_id, "at", version] => {
            Command::Form(FormCluster { cluster_id: id(cluster_id), version: version.parse().unwrap() })
        }
        ["check", "point"] => Command::CheckPoint(CheckPoint),
        ["upgrade", "to", version] => Command::Upgrade(UpgradeCluster { target_version: version.parse().unwrap() }),
        ["admit", name, "as", wished] => Command::Admit(AdmitMember { requested_id: number(wished), name }),
        ["restore", "begin", i] => Command::Restore(Restore::Begin { id: id(i) }),
        ["restore", "stage", i, key, value, "created", created] => {
            let (key, value, create_index) = (word(key), word(value), number(created));
            let entries = vec![StagedEntry { key, value, flags: 0, create_index, lock_index: 0 }];
            Command::Restore(Restore::Stage { id: id(i), entries })
        }
        ["restore", "commit", i, "entries", n] => Command::Restore(Restore::Commit { id: id(i), entries: number(n) }),
        ["restore", "abort", i] => Command::Restore(Restore::Abort { id: id(i) }),
        ["token", ..] => token_write(&words),
        ["audit", "add", event, "by", client, "at", time] => {
            let event = AuditEvent {
                time_ms: number(time),
                event,
                client,
                client_address: "here",
                target: "it",
                outcome: "ok",
            };
            Command::Audit(vec![event; 2])
        }
        ["record", "put", key, value, "index", index] => {
            Command::Record(WriteClusterRecord { key: word(key), value: word(value), index: number(index) })
        }
        ["retire", node_id] => Command::Retire(RetireMember { node_id: number(node_id) }),
        _ => Command::Kv(kv_write(&words)?),
    })
}

fn txn_lines(outcome: &TxnOutcome) -> String {
    let entry = |result: &TxnResult| {
        let TxnResult::Key(e) = result else { return format!("{result:?}") };
        let key = String::from_utf8_lossy(&e.key);
        let value = e.value.as_ref().map_or_else(|| "-".into(), |v| format!("{:?}", String::from_utf8_lossy(v)));
        format!("{key} value {value} flags {} created {} modified {}", e.flags, e.create_index, e.modify_index)
    };
    match outcome {
        Ok(entries) if entries.is_empty() => "done, no results".to_owned(),
        Ok(entries) => entries.iter().map(entry).collect::<Vec<_>>().join("\n"),
        Err(failures) => {
            failures.iter().map(|f| format!("op {}: {}", f.op_index, f.what)).collect::<Vec<_>>().join("\n")
        }
    }
}

fn outcome_lines(outcome: &Outcome) -> String {
    match outcome {
        Outcome::None => "done".to_owned(),
        Outcome::Written(held) => held.to_string(),
        Outcome::Txn(result) => txn_lines(result),
        Outcome::Batch { applied, results } => format!("applied {applied} {results:?}"),
        Outcome::Admitted { node_id } => format!("node {node_id}"),
        Outcome::Restored { entries } => format!("{entries} entries"),
        Outcome::Refused(why) => format!("refused: {why}"),
        Outcome::NotUndoable(obstacle) => format!("not undoable: {obstacle}"),
        Outcome::Outdated => "judged too early".to_owned(),
        Outcome::JoinTokenUsed(Ok(role)) => format!("joins as {}", role.api_name()),
        Outcome::JoinTokenUsed(Err(refusal)) => format!("may not join: {refusal}"),
        Outcome::Group(members) => members.iter().map(outcome_lines).collect::<Vec<_>>().join("\n"),
    }
}

fn changed(changes: &Changes) -> String {
    if changes.affects_everything {
        return "changed everything".to_owned();
    }
    let mut keys: Vec<_> = changes.keys.iter().map(|k| String::from_utf8_lossy(k)).collect();
    keys.extend(
        changes.deleted_prefixes.iter().map(|tree| format!("the tree {}", String::from_utf8_lossy(tree)).into()),
    );
    if changes.affects_cluster_metadata {
        keys.push("the cluster".into());
    }
    if keys.is_empty() { "changed nothing".to_owned() } else { format!("changed {}", keys.join(" ")) }
}

fn entry_line(e: &Entry<'_>) -> String {
    let (key, value) = (String::from_utf8_lossy(e.key), String::from_utf8_lossy(e.value));
    format!("{key} value {value:?} flags {} created {} modified {}\n", e.flags, e.create_index, e.modify_index)
}

fn query(node: &TestStore, line: &'static str) -> String {
    let view = node.store.view().unwrap();
    if let Some(ops) = line.strip_prefix("read:") {
        let ops: Vec<_> = split(ops).iter().map(|op| txn_op(op)).collect();
        return txn_lines(&view.run_read_only_txn(&ops, usize::MAX).unwrap().unwrap());
    }
    let words: Vec<_> = line.split_whitespace().collect();
    match *words.as_slice() {
        ["get", key] => {
            let (entry, index) = view.kv_get(word(key)).unwrap();
            format!("{}index {index}", entry.as_ref().map_or_else(|| "absent\n".to_owned(), entry_line))
        }
        ["list", prefix] => {
            let listed = list(&view, word(prefix));
            format!("{}index {}", listed.entries.iter().map(entry_line).collect::<String>(), listed.index)
        }
        ["keys", prefix, "separator", separator] => {
            let keys = view.kv_keys(word(prefix), word(separator), ListLimit::UNLIMITED).unwrap().unwrap();
            let names: String = keys.keys.iter().map(|k| String::from_utf8_lossy(k) + "\n").collect();
            format!("{names}index {}", keys.index)
        }
        _ => cluster_query(&view, words.as_slice()).unwrap_or_else(|| panic!("unknown line {line:?}")),
    }
}

fn cluster_query(view: &View, words: &[&str]) -> Option<String> {
    let rows = |rows: Vec<AuditRow<'_>>| rows.iter().map(audit_line).collect::<String>();
    Some(match *words {
        ["tokens"] => view.join_tokens().unwrap().iter().map(token_line).collect(),
        ["token?", id] => {
            view.join_token(&token_id(id)).unwrap().as_ref().map_or_else(|| "absent".to_owned(), token_line)
        }
        ["audit", "last", limit] => rows(view.audit_rows(None, limit.parse().unwrap()).unwrap()),
        ["audit", "after", index, seq, "limit", limit] => {
            let after = AuditId { index: number(index), seq: seq.parse().unwrap() };
            rows(view.audit_rows(Some(after), limit.parse().unwrap()).unwrap())
        }
        ["record", key] => match view.cluster_record(word(key)).unwrap() {
            Some((value, index)) => format!("{:?} modified {index}", String::from_utf8_lossy(value)),
            None => "absent".to_owned(),
        },
        ["version"] => view.cluster_version().unwrap().to_string(),
        ["nodes"] => {
            let nodes = view.members().unwrap();
            let mark = |retired: bool| if retired { " retired" } else { "" };
            nodes.iter().map(|n| format!("{} {}{}\n", n.id, n.name, mark(n.retired))).collect()
        }
        _ => return None,
    })
}

fn token_line(t: &JoinToken) -> String {
    let revoked = t.revoked.as_ref().map_or_else(String::new, |r| format!(" revoked at {} by {}", r.at_ms, r.client));
    let uses: String =
        t.uses.iter().map(|u| format!("\n  {} from {} at {}", u.name, u.node_address, u.at_ms)).collect();
    let (id, role, of) = (t.id_text(), t.role.api_name(), t.uses_max);
    format!("{id} {role} {}/{of} {}..{} by {}{revoked}{uses}\n", t.uses.len(), t.created_ms, t.expires_ms, t.created_by)
}

fn audit_line(row: &AuditRow<'_>) -> String {
    let AuditEvent { time_ms, event, client, client_address, target, outcome } = row.event;
    format!(
        "{}.{} at {time_ms} {event} by {client} from {client_address}: {target}: {outcome}\n",
        row.id.index, row.id.seq
    )
}

fn play(script: &'static str) -> String {
    let node = TestStore::new();
    let mut index = 1;
    let mut out = String::new();
    for line in script.lines().filter(|line| !line.starts_with(' ')) {
        writeln!(out, "{line}").unwrap();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let reply = match command(line) {
            Some(command) => {
                index += 1;
                let (outcome, changes) = node.apply(index, &command);
                format!("{}\nindex {index}, {}", outcome_lines(&outcome), changed(&changes))
            }
            None => query(&node, line),
        };
        reply.lines().for_each(|line| writeln!(out, "  {line}").unwrap());
    }
    out
}

fn transcripts() -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/testdata");
    let paths = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    let mut paths: Vec<_> = paths.filter(|path| path.extension().is_some_and(|e| e == "txt")).collect();
    paths.sort();
    paths
}

#[test]
fn every_golden_transcript_replays_with_its_recorded_results() {
    let paths = transcripts();
    assert!(!paths.is_empty());
    for path in paths {
        let recorded: &'static str = std::fs::read_to_string(&path).unwrap().leak();
        let played = play(recorded);
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(&path, played).unwrap();
        } else {
            assert_eq!(played, recorded, "{}; UPDATE=1 rewrites it", path.display());
        }
    }
}

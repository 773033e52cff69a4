//! Checks that every numbered event is documented for operators, and is logged somewhere.

#[path = "../../replication/src/telemetry/events.rs"]
#[allow(unreachable_pub, reason = "it is public in its own crate")]
mod events;

use super::root;
use std::collections::BTreeMap;
use std::fs;

/// Returns the entries of the catalog by number: the headers and the text of each.
fn catalog() -> BTreeMap<String, (BTreeMap<String, String>, String)> {
    let text = fs::read_to_string(root().join("systemd/konsul.catalog")).unwrap();
    let mut entries = BTreeMap::new();
    for entry in text.split("\n-- ").skip(1) {
        let (id, rest) = entry.split_once('\n').unwrap();
        let (headers, body) = rest.split_once("\n\n").unwrap();
        let headers = headers.lines().map(|line| line.split_once(": ").unwrap());
        let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let before = entries.insert(id.to_owned(), (headers, body.trim().to_owned()));
        assert!(before.is_none(), "{id} is explained twice");
    }
    entries
}

#[test]
fn the_journal_catalog_documents_exactly_the_defined_events() {
    let mut catalog = catalog();
    for (name, id) in events::ALL {
        let (headers, body) = catalog.remove(*id).unwrap_or_else(|| panic!("{name} ({id}) is not in the catalog"));
        assert!(headers["Subject"].len() > 10 && headers["Defined-By"] == "Konsul", "{name}: {headers:?}");
        assert!(body.len() > 60, "{name} is not explained: {body:?}");
    }
    assert!(catalog.is_empty(), "no event has these numbers: {:?}", catalog.keys());
}

#[test]
fn event_ids_are_unique_and_valid_journal_message_ids() {
    let ids: BTreeMap<&str, &str> = events::ALL.iter().map(|(name, id)| (*id, *name)).collect();
    assert_eq!(ids.len(), events::ALL.len());
    for (id, name) in ids {
        assert!(id.len() == 32 && id.chars().all(|c| c.is_ascii_digit() || ('a'..='f').contains(&c)), "{name}: {id}");
    }
}

#[test]
fn every_event_is_logged_and_its_catalog_entry_uses_only_existing_fields() {
    let mut sources = String::new();
    let mut pending = vec![root().join("daemon/src"), root().join("daemon/replication/src")];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                pending.push(path);
            } else if !path.ends_with("telemetry/events.rs") {
                sources.push_str(&fs::read_to_string(path).unwrap());
            }
        }
    }
    for (name, _) in events::ALL {
        assert!(sources.contains(&format!("events::{name}")), "{name} is never logged");
    }
    let text = fs::read_to_string(root().join("systemd/konsul.catalog")).unwrap();
    for field in text.split('@').filter(|word| word.starts_with("KONSUL_")) {
        assert!(sources.contains(&format!("\"{field}\"")), "@{field}@ is not one of our fields");
    }
}

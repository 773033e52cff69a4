//! Tests of the order, the limits and the file of changes that wait.

use super::*;
use konsul_state::CheckStatus;
use std::os::unix::fs::PermissionsExt;

fn pending_change(client: &str, path: &str, body: &str) -> PendingChange {
    let change = RequestedChange::from_request(&format!("/v1/agent/{path}").parse().unwrap(), body.as_bytes());
    let change = change.unwrap_or_else(|_| panic!("{path} {body}")).pop().unwrap();
    PendingChange { change, token: Some(client.to_owned()), is_local: false, is_judged: true }
}

/// Describes a change in the words of the table below.
fn describe(pending: &PendingChange) -> String {
    let name = match &pending.change {
        RequestedChange::RegisterService { service, .. } => {
            let checks = service.checks.iter().map(|check| format!("+{}", check.id));
            format!("{}{}", service.id, checks.collect::<String>())
        }
        RequestedChange::DeregisterService(id) => format!("-{id}"),
        RequestedChange::RegisterCheck(check) => format!("+{}", check.id),
        RequestedChange::DeregisterCheck(id) => format!("-+{id}"),
        RequestedChange::Report { check_id, status, .. } => format!("{check_id}:{}", status.api_name()),
    };
    format!("{}/{name}", pending.token.as_deref().unwrap())
}

/// Reads such a description. Each check `cN` belongs to the service `web`.
fn parse_change(text: &str) -> PendingChange {
    let (client, what) = text.split_once('/').unwrap();
    if let Some((check, status)) = what.split_once(':') {
        let verb = if status == "passing" { "pass" } else { "fail" };
        return pending_change(client, &format!("check/{verb}/{check}"), "");
    }
    if let Some(check) = what.strip_prefix("-+") {
        return pending_change(client, &format!("check/deregister/{check}"), "");
    }
    if let Some(service) = what.strip_prefix('-') {
        return pending_change(client, &format!("service/deregister/{service}"), "");
    }
    if let Some(check) = what.strip_prefix('+') {
        let body = format!(r#"{{"Name":"{check}","ServiceID":"web","TTL":"1m"}}"#);
        return pending_change(client, "check/register", &body);
    }
    let mut parts = what.split('+');
    let service = parts.next().unwrap();
    let checks: Vec<String> = parts.map(|check| format!(r#"{{"CheckID":"{check}","TTL":"1m"}}"#)).collect();
    let body = format!(r#"{{"Name":"{service}","Checks":[{}]}}"#, checks.join(","));
    pending_change(client, "service/register", &body)
}

fn queue_of(changes: &[&str]) -> Vec<PendingChange> {
    let mut list = Vec::new();
    changes.iter().for_each(|change| add_replacing_superseded(&mut list, parse_change(change)));
    list
}

#[test]
fn the_compacted_queue_has_the_same_result_as_all_changes_in_order() {
    let table: [(&[&str], &[&str]); 16] = [
        (&["a/web", "a/db", "a/web"], &["a/web", "a/db"]),
        (&["a/web", "a/db", "a/-web"], &["a/db", "a/-web"]),
        // The new service must not have the checks of the old one.
        (&["a/-web", "a/web", "a/web"], &["a/-web", "a/web"]),
        // A registration without the check does not remove it.
        (&["a/web+c1", "a/web"], &["a/web+c1"]),
        (&["a/web+c1", "a/web+c2"], &["a/web+c2"]),
        (&["a/web+c1", "a/-+c1", "a/web+c1"], &["a/-+c1", "a/web+c1"]),
        // A program that restarts again and again.
        (&["a/web", "a/+c1", "a/c1:passing", "a/web", "a/+c1", "a/c1:passing"], &["a/web", "a/+c1", "a/c1:passing"]),
        (&["a/web+c1", "a/+c2", "a/c1:passing", "a/c2:passing", "a/-web"], &["a/-web"]),
        (&["a/+c1", "a/c1:passing", "a/-+c1"], &["a/-+c1"]),
        (&["a/+c1", "a/web", "a/+c1"], &["a/web", "a/+c1"]),
        (&["a/c1:passing", "a/c2:passing", "a/c1:critical"], &["a/c1:critical", "a/c2:passing"]),
        (&["a/c1:passing", "a/web+c1", "a/c1:passing"], &["a/web+c1", "a/c1:passing"]),
        // One of the clients may be refused, so each keeps its changes.
        (&["a/web", "b/-web"], &["a/web", "b/-web"]),
        (&["a/web+c1", "b/-web", "a/web"], &["b/-web", "a/web"]),
        (&["a/c1:passing", "b/c1:critical", "a/c1:passing"], &["b/c1:critical", "a/c1:passing"]),
        (&["a/web", "b/web", "a/web"], &["b/web", "a/web"]),
    ];
    for (changes, expected) in table {
        let found: Vec<String> = queue_of(changes).iter().map(describe).collect();
        assert_eq!(found, expected, "{changes:?}");
    }
}

#[test]
fn a_queued_check_registration_overrides_the_status_only_if_it_sets_one() {
    let critical = || pending_change("a", "check/register", r#"{"Name":"c1","TTL":"1m","Status":"critical"}"#);
    let mut changes = queue_of(&["a/+c1", "a/c1:passing"]);
    add_replacing_superseded(&mut changes, critical());
    assert_eq!(changes.iter().map(describe).collect::<Vec<_>>(), ["a/+c1"]);
    add_replacing_superseded(&mut changes, parse_change("a/+c1"));
    let RequestedChange::RegisterCheck(check) = &changes[0].change else { panic!("no check") };
    assert_eq!(check.status, Some(CheckStatus::Critical));
}

#[test]
fn only_order_independent_changes_are_sent_in_one_batch() {
    let count = |changes: &[&str]| {
        first_independent_changes(&changes.iter().map(|text| parse_change(text)).collect::<Vec<_>>()).len()
    };
    assert_eq!(count(&["a/web", "a/db", "a/cache+c1", "a/c2:passing", "a/+c3"]), 4);
    assert_eq!(count(&["a/web+c1", "a/db+c1"]), 1);
    let many: Vec<String> = (0..1_000).map(|n| format!("a/c{n}:passing")).collect();
    assert_eq!(count(&many.iter().map(String::as_str).collect::<Vec<_>>()), CONCURRENT_CHANGES_MAX);
}

#[tokio::test]
async fn queued_changes_are_stored_in_a_private_file_until_they_are_applied() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(FILE_NAME);
    let pending = PendingChanges::load(dir.path());
    for change in ["a/web+c1", "a/+c2", "a/c1:passing"] {
        pending.add(vec![parse_change(change)]).await.unwrap();
    }
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let pending = PendingChanges::load(dir.path());
    let first = pending.next_batch().await;
    assert_eq!(first.iter().map(describe).collect::<Vec<_>>(), ["a/web+c1"]);
    // The client wants something else before the first registration was made.
    pending.add(vec![parse_change("a/web+c1+c3")]).await.unwrap();
    pending.remove_applied(first).await;
    let pending = PendingChanges::load(dir.path());
    let changes = pending.0.changes.borrow().clone();
    assert_eq!(changes.iter().map(describe).collect::<Vec<_>>(), ["a/web+c1+c3", "a/+c2", "a/c1:passing"]);
    pending.remove_applied(changes).await;
    assert!(pending.is_empty() && !path.exists());
}

#[test]
fn a_queue_file_of_version_0_2_0_is_readable() {
    let dir = tempfile::tempdir().unwrap();
    let request = |kind: &str, id: &str, path: &str, body: &str| {
        serde_json::json!({
            "kind": kind, "id": id, "path": path, "body": body, "token": "a", "is_local": false
        })
    };
    let stored = serde_json::json!([
        request(
            "RegisterService",
            "web",
            "/v1/agent/service/register",
            r#"{"Name":"web","Check":{"CheckID":"c1","TTL":"1m"}}"#
        ),
        request("RegisterFile", "", "/v1/agent/service/register?format=toml", "[[services]]\nname = \"db\""),
        request("RegisterService", "old", "/v1/agent/service/register", "no longer valid"),
        request("Report", "c1", "/v1/agent/check/pass/c1?note=fine", ""),
        request("DeregisterCheck", "c2", "/v1/agent/check/deregister/c2", ""),
    ]);
    std::fs::write(dir.path().join(FILE_NAME), stored.to_string()).unwrap();
    let changes = PendingChanges::load(dir.path()).0.changes.borrow().clone();
    assert_eq!(changes.iter().map(describe).collect::<Vec<_>>(), ["a/web+c1", "a/db", "a/c1:passing", "a/-+c2"]);
    assert!(matches!(&changes[2].change, RequestedChange::Report { output, .. } if output == "fine"));
}

#[tokio::test]
async fn one_client_cannot_fill_the_queue() {
    let dir = tempfile::tempdir().unwrap();
    let pending = PendingChanges::load(dir.path());
    let filled = |client: &str, is_judged| -> Vec<PendingChange> {
        let change = |n| PendingChange { is_judged, ..parse_change(&format!("{client}/-x{n}")) };
        (0..PENDING_CHANGES_MAX / 2).map(change).collect()
    };
    pending.add(filled("a", false)).await.unwrap();
    // Tokens that this host does not know share the quota of one client.
    for (client, is_judged, has_place) in [("b", false, false), ("b", true, true)] {
        let added = pending.add(vec![PendingChange { is_judged, ..parse_change(&format!("{client}/web")) }]).await;
        assert_eq!(added.is_ok(), has_place, "{client} {is_judged}");
    }
    let error = pending.add(filled("b", true)).await.unwrap_err();
    assert!(error.to_string().contains("1000 changes"), "{error}");
    let report = format!(r#"{{"Status":"passing","Output":"{}"}}"#, "x".repeat(FILE_BYTES_MAX / 2));
    let large = pending_change("c", "check/update/c1", &report);
    assert!(matches!(pending.add(vec![large]).await, Err(EnqueueError::TooLarge)));
}

#[tokio::test]
async fn a_cloned_host_discards_the_queued_changes_of_the_original() {
    let dir = tempfile::tempdir().unwrap();
    PendingChanges::load(dir.path()).add(vec![parse_change("a/of-first-host")]).await.unwrap();
    let pending = PendingChanges::load(dir.path());
    pending.add(vec![parse_change("a/web")]).await.unwrap();
    pending.discard_cloned_changes().unwrap();
    let left = PendingChanges::load(dir.path()).next_batch().await;
    assert_eq!(left.iter().map(describe).collect::<Vec<_>>(), ["a/web"]);
}

#[tokio::test]
async fn a_damaged_queue_file_is_moved_aside() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(FILE_NAME), "[{").unwrap();
    assert!(PendingChanges::load(dir.path()).is_empty());
    assert_eq!(std::fs::read(dir.path().join(DAMAGED_FILE_NAME)).unwrap(), b"[{");
}

#[tokio::test]
async fn a_removed_host_deletes_its_queue_and_refuses_new_changes() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(FILE_NAME), "[{").unwrap();
    let pending = PendingChanges::load(dir.path());
    pending.add(vec![parse_change("a/web")]).await.unwrap();
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2);
    pending.delete_and_close().unwrap();
    assert!(matches!(pending.add(vec![parse_change("a/db")]).await, Err(EnqueueError::HostRemoved)));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn queued_check_updates_from_before_a_reboot_are_dropped() {
    let dir = tempfile::tempdir().unwrap();
    PendingChanges::load(dir.path()).add(vec![parse_change("a/web+c1"), parse_change("a/c1:passing")]).await.unwrap();
    PendingChanges::load(dir.path()).discard_old_check_updates();
    assert_eq!(
        PendingChanges::load(dir.path()).0.loaded_at_start.iter().map(describe).collect::<Vec<_>>(),
        ["a/web+c1"]
    );
}

//! Which registration may replace which row, and when a maintenance ends.

use super::*;

fn check(text: &str) -> CheckDefinition {
    CheckDefinition::parse(text.as_bytes()).unwrap()
}

/// Returns each check as `id@service`.
fn owners(state: &TestCatalog) -> Vec<String> {
    let host = state.read(|view| view.host_rows("n1")).unwrap();
    host.checks().unwrap().iter().map(|row| format!("{}@{}", row.value.id, row.value.service_id)).collect()
}

#[tokio::test]
async fn a_registration_cannot_take_the_id_of_a_mark_of_the_host() {
    let state = TestCatalog::with_host();
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    for id in ["_node_maintenance", "_Service_Maintenance:web", "_shutdown", "_local_faults"] {
        let api = service(&format!(r#"{{"Name":"api","Check":{{"CheckID":"{id}","TTL":"1h"}}}}"#));
        let refused = running.agent.register_service(&api, false).await;
        assert!(matches!(refused, Err(ChecksError::ReservedId { .. })), "{id}: {refused:?}");
    }
    running.stop().await;
}

#[tokio::test]
async fn a_deregistered_service_of_a_file_cannot_be_registered_with_other_values() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("web.json"), r#"{"service":{"name":"web","port":80,"check":{"ttl":"1h"}}}"#)
        .unwrap();
    let state = TestCatalog::with_host();
    let running = TestAgent::start(&state, dir.path(), ScriptChecks::Off);
    until("the file is registered", || state.status("service:web").is_some()).await;
    running.agent.deregister_service("web").await.unwrap();
    let refused = running.agent.register_service(&service(r#"{"Name":"web","Port":81}"#), false).await;
    assert!(matches!(refused, Err(ChecksError::DefinedByFile(_))), "{refused:?}");
    running.stop().await;
}

#[tokio::test]
async fn a_registration_cannot_take_the_check_of_another_service_or_of_the_host() {
    let state = TestCatalog::with_host();
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    let agent = &running.agent;
    let with_check =
        |name: &str, id: &str| service(&format!(r#"{{"Name":"{name}","Check":{{"CheckID":"{id}","TTL":"1h"}}}}"#));
    agent.register_service(&with_check("orders", "health"), false).await.unwrap();
    agent.register_service(&service(r#"{"Name":"billing"}"#), false).await.unwrap();
    agent.register_check(&check(r#"{"Name":"disk","TTL":"1h"}"#)).await.unwrap();
    for refused in [
        agent.register_service(&with_check("mail", "HEALTH"), true).await,
        agent.register_service(&with_check("mail", "disk"), false).await,
        agent.register_check(&check(r#"{"Name":"health","ServiceID":"billing","TTL":"1h","Status":"passing"}"#)).await,
        agent.register_check(&check(r#"{"Name":"health","TTL":"1h"}"#)).await,
    ] {
        assert!(matches!(refused, Err(ChecksError::CheckIdTaken(_))), "{refused:?}");
    }
    assert_eq!(owners(&state), ["disk@", "health@orders"]);
    assert!(state.read(|view| Ok(view.service("n1", "mail")?.is_none())).unwrap());
    agent.deregister_service("orders").await.unwrap();
    agent.register_service(&with_check("mail", "health"), false).await.unwrap();
    running.stop().await;
}

#[tokio::test]
async fn the_checks_in_a_definition_replace_only_those_in_the_previous_definition() {
    let state = TestCatalog::with_host();
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    let register = async |checks: &str, replaces_all| {
        let web = service(&format!(r#"{{"Name":"web","Checks":[{checks}]}}"#));
        running.agent.register_service(&web, replaces_all).await.unwrap();
        owners(&state)
    };
    register(r#"{"TTL":"1h"},{"CheckID":"old","TTL":"1h"}"#, false).await;
    running.agent.register_check(&check(r#"{"Name":"apart","ServiceID":"web","TTL":"1h"}"#)).await.unwrap();
    assert_eq!(register(r#"{"TTL":"1h"}"#, false).await, ["apart@web", "service:web@web"]);
    assert_eq!(register("", false).await, ["apart@web", "service:web@web"]);
    assert_eq!(register(r#"{"TTL":"1h"}"#, true).await, ["service:web@web"]);
    running.stop().await;
}

#[tokio::test]
async fn a_client_of_the_host_cannot_change_what_a_file_defines() {
    let (state, dir) = (TestCatalog::with_host(), tempfile::tempdir().unwrap());
    let shop = r#"{"name":"shop","port":80,"check":{"ttl":"1h"}}"#;
    std::fs::write(dir.path().join("shop.json"), format!(r#"{{"service":{shop}}}"#)).unwrap();
    let running = TestAgent::start(&state, dir.path(), ScriptChecks::Off);
    let agent = &running.agent;
    until("the file is registered", || state.status("service:shop").is_some()).await;
    for refused in [
        agent.register_service(&service(&shop.replace("80", "81")), false).await,
        agent.register_service(&service(&shop.replace("1h", "2h")), false).await,
        agent.register_check(&check(r#"{"Name":"service:shop","ServiceID":"shop","TTL":"2h"}"#)).await,
        agent.deregister_check("service:shop").await.map(drop),
    ] {
        assert!(matches!(refused, Err(ChecksError::DefinedByFile(_))), "{refused:?}");
    }
    let before = state.read(|view| view.host_rows("n1")).unwrap().encode();
    for repetition in [shop, r#"{"name":"shop"}"#] {
        agent.register_service(&service(repetition), true).await.unwrap();
    }
    assert_eq!(state.read(|view| view.host_rows("n1")).unwrap().encode(), before);
    running.stop().await;
}

#[tokio::test]
async fn files_may_move_their_own_check_but_not_take_that_of_a_client() {
    let (state, dir) = (TestCatalog::with_host(), tempfile::tempdir().unwrap());
    let running = TestAgent::start(&state, dir.path(), ScriptChecks::Off);
    let define = |service_id: &str, check_id: &str| {
        let text = format!(
            r#"service {{ name = "{service_id}" check {{ id = "{check_id}" ttl = "1h" }} }}
               check {{ name = "apart" service_id = "{service_id}" ttl = "1h" }}"#
        );
        std::fs::write(dir.path().join("a.hcl"), text).unwrap();
        assert_eq!(running.agent.reload_definitions(), []);
    };
    for id in ["old", "new"] {
        define(id, "port");
        until(id, || owners(&state) == [format!("apart@{id}"), format!("port@{id}")]).await;
    }
    let orders = service(r#"{"Name":"orders","Check":{"CheckID":"health","TTL":"1h"}}"#);
    running.agent.register_service(&orders, false).await.unwrap();
    define("billing", "health");
    let report = || state.status(konsul_api::catalog::DEFINITION_ERRORS_CHECK_ID);
    until("it is reported", || report().is_some_and(|(_, output)| output.contains("already belongs to"))).await;
    assert!(owners(&state).contains(&"health@orders".to_owned()));
    running.stop().await;
}

#[tokio::test]
async fn a_maintenance_ends_at_the_time_of_its_last_request_also_after_a_restart() {
    let state = TestCatalog::with_host();
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    let lasting = |duration| Some(Maintenance::starting_now("", duration));
    for name in ["endless", "long", "short"] {
        running.agent.register_service(&service(&format!(r#"{{"Name":"{name}"}}"#)), false).await.unwrap();
        running.agent.set_maintenance(name, lasting(Some(Duration::from_secs(3600)))).await.unwrap();
    }
    running.agent.set_maintenance("endless", lasting(None)).await.unwrap();
    for service_id in ["short", ""] {
        running.agent.set_maintenance(service_id, lasting(Some(Duration::from_millis(500)))).await.unwrap();
    }
    running.stop().await;
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    let left = ["_service_maintenance:endless@endless", "_service_maintenance:long@long"];
    until("only the short ones have ended", || owners(&state) == left).await;
    assert_eq!(state.status("_service_maintenance:endless").unwrap().1, "");
    running.stop().await;
}

//! Tests the agent with a real state, but without a cluster.

mod ownership;

use super::check_state::{CheckState, HostCatalog};
use super::probe::CheckResult;
use super::*;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use konsul_replication::storage::ScratchState;
use konsul_replication::watch::Watches;
use konsul_state::{
    Command, CommandTimes, FormCluster, Index, Proposal, RegistrationOrigin, SERF_HEALTH, StateError,
    VERSION_OF_SESSIONS, View, prepend_times,
};
use std::collections::BTreeMap;

/// A catalog that applies commands one after the other.
struct TestCatalog {
    scratch: ScratchState,
    watches: Watches,
    index: Mutex<u64>,
    /// Whether the next write is applied, but never answered.
    loses_response: Mutex<bool>,
    dir: tempfile::TempDir,
}

impl TestCatalog {
    fn new() -> Arc<TestCatalog> {
        let dir = tempfile::tempdir().unwrap();
        let scratch = ScratchState::create(dir.path()).unwrap();
        let state = TestCatalog {
            scratch,
            watches: Watches::new(),
            index: Mutex::default(),
            loses_response: Mutex::default(),
            dir,
        };
        let mut form = Vec::new();
        Command::Form(FormCluster { cluster_id: [7; 16], version: VERSION_OF_SESSIONS }).encode(&mut form);
        state.apply(&form);
        Arc::new(state)
    }

    fn apply(&self, command: &[u8]) -> (konsul_state::Outcome, Index) {
        let mut last = self.index.lock().unwrap();
        *last += 1;
        let index = Index::new(*last);
        let mut batch = self.scratch.store().batch().unwrap();
        let outcome = batch.apply(index, &prepend_times(CommandTimes::default(), command)).unwrap();
        self.watches.publish(index, &batch.commit().unwrap());
        (outcome, index)
    }

    /// Creates a state with the host of the agent, as the leader registers it.
    fn with_host() -> Arc<TestCatalog> {
        let state = TestCatalog::new();
        let node = Node { name: "n1", address: "10.0.0.1", ..Node::default() };
        let host = Registration { node, ..Registration::default() };
        let mut command = Vec::new();
        CatalogWrite::Register(host).encode(&mut command);
        state.apply(&command);
        state
    }

    fn read<T>(&self, read: impl FnOnce(&View) -> Result<T, StateError>) -> Result<T, CatalogError> {
        self.scratch
            .store()
            .view()
            .and_then(|view| read(&view))
            .map_err(|error| CatalogError::Unavailable(error.into()))
    }

    fn status(&self, id: &str) -> Option<(CheckStatus, String)> {
        let view = self.scratch.store().view().unwrap();
        let row = view.check("n1", id).unwrap()?;
        Some((row.value.status, row.value.output.to_owned()))
    }
}

impl Catalog for TestCatalog {
    fn host<'c>(&'c self, name: &'c str) -> BoxFuture<'c, Result<HostRows, CatalogError>> {
        Box::pin(async move { self.read(|view| view.host_rows(name)) })
    }

    fn has_leader(&self) -> bool {
        true
    }

    fn write<'c>(&'c self, write: &'c CatalogWrite<'c>) -> BoxFuture<'c, Result<WriteOutcome, CatalogError>> {
        Box::pin(async move {
            let mut command = Vec::new();
            write.encode(&mut command);
            let (outcome, index) = self.apply(&command);
            if std::mem::take(&mut *self.loses_response.lock().unwrap()) {
                std::future::pending::<()>().await;
            }
            let row_existed = CatalogWrite::convert_outcome(outcome)?;
            Ok(WriteOutcome { row_existed, index })
        })
    }

    fn selected_rows<'c>(
        &'c self,
        name: &'c str,
        part: &'c RowSelection,
    ) -> BoxFuture<'c, Result<HostRows, CatalogError>> {
        Box::pin(async move { self.read(|view| part.read(view, name)) })
    }

    fn watch_host(&self, host: &str) -> Box<dyn CatalogSubscription> {
        subscribe(&self.watches, host)
    }

    fn watch_health(&self, host: &str, service: Option<&str>) -> Box<dyn CatalogSubscription> {
        subscribe_to_health(&self.watches, host, service)
    }
}

/// An agent that runs until this value is dropped.
struct TestAgent {
    agent: HostChecks,
    stop: CancellationToken,
    task: Option<tokio::task::JoinHandle<()>>,
}

impl TestAgent {
    fn start(state: &Arc<TestCatalog>, services_dir: &std::path::Path, scripts: ScriptChecks) -> TestAgent {
        let config = AgentConfig {
            services_dir: services_dir.to_owned(),
            scripts,
            host_meta: Vec::new(),
            tls: CheckTls::default(),
        };
        let catalog: Arc<dyn Catalog> = Arc::clone(state) as _;
        let reload = crate::shutdown::install_reload_signals().unwrap().requests();
        let deadlines_path = state.dir.path().join("ttl-checks.json");
        let boot_id_path = state.dir.path().join("boot-id");
        let host = HostChecksSetup {
            catalog,
            node: "n1".to_owned(),
            host_registration_timeout: Duration::from_secs(5),
            reload,
            deadlines_path,
            boot_id_path,
        };
        let (agent, task) = HostChecks::new(host, config, AgentMetrics::default());
        let stop = CancellationToken::new();
        TestAgent { agent, task: Some(tokio::spawn(task.run(stop.clone()))), stop }
    }

    async fn stop(mut self) {
        self.stop.cancel();
        self.task.take().unwrap().await.unwrap();
    }
}

fn service(text: &str) -> ServiceDefinition {
    ServiceDefinition::parse(text.as_bytes()).unwrap()
}

async fn until(what: &str, is_so: impl Fn() -> bool) {
    let end = Instant::now() + Duration::from_secs(20);
    while !is_so() {
        assert!(Instant::now() < end, "{what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

const MISSING_DIR: &str = "/nonexistent/services.d";

#[tokio::test]
async fn a_check_and_its_status_outlive_a_restart_of_the_agent() {
    let state = TestCatalog::with_host();
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    let web = service(r#"{"Name":"web","Check":{"TTL":"1h","Notes":"n"}}"#);
    running.agent.register_service(&web, false).await.unwrap();
    assert_eq!(state.status("service:web"), Some((CheckStatus::Critical, String::new())));
    running.agent.report_ttl_result("service:web", CheckStatus::Passing, "good").await.unwrap();
    assert_eq!(state.status("service:web"), Some((CheckStatus::Passing, "good".to_owned())));
    running.stop().await;

    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    running.agent.report_ttl_result("service:web", CheckStatus::Passing, "better").await.unwrap();
    let written = state.status("service:web");
    assert_eq!(written, Some((CheckStatus::Passing, "good".to_owned())), "other output alone is written later");
    let own = running.agent.agent_managed_rows().await.unwrap();
    assert_eq!(own.checks().unwrap()[0].value.output, "better", "and shown at once");
    // Clients register again when they start.
    running.agent.register_service(&web, true).await.unwrap();
    assert_eq!(state.status("service:web").unwrap().0, CheckStatus::Passing);
    running.stop().await;
}

#[tokio::test]
async fn a_status_is_written_again_after_an_abandoned_write_of_another_one() {
    let state = TestCatalog::with_host();
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    running.agent.register_check(&CheckDefinition::parse(br#"{"Name":"a","TTL":"1h"}"#).unwrap()).await.unwrap();
    running.agent.report_ttl_result("a", CheckStatus::Critical, "down").await.unwrap();
    running.stop().await;
    let view = state.scratch.store().view().unwrap();
    let check = CheckState::new(&view.check("n1", "a").unwrap().unwrap(), Instant::now(), Duration::ZERO);
    drop(view);
    let home = HostCatalog { catalog: Arc::clone(&state) as _, node: "n1".into() };

    *state.loses_response.lock().unwrap() = true;
    let passing = CheckResult { status: CheckStatus::Passing, output: "up".to_owned() };
    assert!(check.report_result(&home, passing).now_or_never().is_none());
    assert_eq!(state.status("a").unwrap().0, CheckStatus::Passing);
    check.report_result(&home, CheckResult::critical("down")).await.unwrap();
    assert_eq!(state.status("a").unwrap().0, CheckStatus::Critical);
}

#[tokio::test]
async fn a_new_cause_of_a_failure_is_written_at_once_and_one_that_keeps_changing_seldom() {
    let state = TestCatalog::with_host();
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    running.agent.register_check(&CheckDefinition::parse(br#"{"Name":"a","TTL":"1h"}"#).unwrap()).await.unwrap();
    running.stop().await;
    let view = state.scratch.store().view().unwrap();
    let check = CheckState::new(&view.check("n1", "a").unwrap().unwrap(), Instant::now(), Duration::ZERO);
    drop(view);
    let home = HostCatalog { catalog: Arc::clone(&state) as _, node: "n1".into() };
    tokio::time::pause();
    let probe = async |output: &str| {
        check.report_probe(&home, CheckResult::critical(output)).await.unwrap();
        check.write_results_until(&home, Instant::now() + Duration::from_secs(10)).await;
        state.status("a").unwrap().1
    };

    assert_eq!(probe("refused").await, "refused");
    assert_eq!(probe("refused").await, "refused");
    assert_eq!(probe("no database").await, "no database");
    let mut written = std::collections::BTreeSet::new();
    for second in (0..3600).step_by(10) {
        written.insert(probe(&format!("no database at {second}")).await);
    }
    assert!((10..=20).contains(&written.len()), "{written:?}");
}

#[tokio::test]
async fn a_ttl_check_is_critical_when_no_client_reports() {
    let state = TestCatalog::with_host();
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    let check = CheckDefinition::parse(br#"{"Name":"beat","TTL":"200ms","Status":"passing"}"#).unwrap();
    running.agent.register_check(&check).await.unwrap();
    until("it expires", || state.status("beat") == Some((CheckStatus::Critical, "TTL expired".to_owned()))).await;
    running.agent.report_ttl_result("beat", CheckStatus::Passing, "back").await.unwrap();
    let expired = "TTL expired (last output before timeout follows): back".to_owned();
    until("it expires again", || state.status("beat") == Some((CheckStatus::Critical, expired.clone()))).await;
    let unknown = running.agent.report_ttl_result("none", CheckStatus::Passing, "").await.unwrap_err();
    assert!(matches!(unknown, ChecksError::NoCheck { .. }), "{unknown}");
    running.stop().await;
}

#[tokio::test]
async fn a_tcp_check_reflects_whether_its_server_listens_and_an_alias_check_mirrors_its_status() {
    let state = TestCatalog::with_host();
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    // No other test takes the closed port at this address.
    let server = tokio::net::TcpListener::bind("127.0.1.2:0").await.unwrap();
    let address = server.local_addr().unwrap();
    let text = format!(r#"{{"Name":"web","Check":{{"TCP":"{address}","Interval":"1s"}}}}"#);
    running.agent.register_service(&service(&text), false).await.unwrap();
    let alias = CheckDefinition::parse(br#"{"Name":"alias","AliasService":"web"}"#).unwrap();
    running.agent.register_check(&alias).await.unwrap();
    let both =
        |status| ["service:web", "alias"].iter().all(|id| state.status(id).is_some_and(|found| found.0 == status));
    until("both pass", || both(CheckStatus::Passing)).await;
    drop(server);
    until("both are critical", || both(CheckStatus::Critical)).await;
    running.stop().await;
}

#[tokio::test]
async fn the_catalog_is_reconciled_with_the_definition_files() {
    let (state, dir) = (TestCatalog::with_host(), tempfile::tempdir().unwrap());
    let file = dir.path().join("db.hcl");
    std::fs::write(&file, "service {\n  name = \"db\"\n  port = 5432\n  check {\n    ttl = \"1h\"\n  }\n}\n").unwrap();
    let running = TestAgent::start(&state, dir.path(), ScriptChecks::Off);
    let port = || {
        let view = state.scratch.store().view().unwrap();
        view.service("n1", "db").unwrap().map(|row| row.value.port)
    };
    until("the service is registered", || port() == Some(5432)).await;
    running.agent.report_ttl_result("service:db", CheckStatus::Passing, "").await.unwrap();

    // A file with a mistake changes nothing, and the mistake is reported.
    std::fs::write(&file, "service {\n  name = \"db\"\n  prot = 1\n}\n").unwrap();
    assert_eq!(running.agent.reload_definitions()[0].line, 3);
    std::fs::write(dir.path().join("other.json"), r#"{"service":{"name":"other"}}"#).unwrap();
    running.agent.reload_definitions();
    until("the right file is used", || state.scratch.store().view().unwrap().service("n1", "other").unwrap().is_some())
        .await;
    assert_eq!(port(), Some(5432));
    let errors = || state.status(konsul_api::catalog::DEFINITION_ERRORS_CHECK_ID);
    let named = (CheckStatus::Passing, format!("{}:3: the definition is not valid", file.display()));
    until("the catalog names the file", || errors().as_ref() == Some(&named)).await;

    std::fs::write(&file, "service {\n  name = \"db\"\n  port = 5433\n  check {\n    ttl = \"1h\"\n  }\n}\n").unwrap();
    assert!(running.agent.reload_definitions().is_empty());
    until("the port changes", || port() == Some(5433)).await;
    until("the mistake is gone", || errors().is_none()).await;
    assert_eq!(state.status("service:db").unwrap().0, CheckStatus::Passing, "the check keeps its status");

    std::fs::remove_file(&file).unwrap();
    running.agent.reload_definitions();
    until("the service goes with its file", || port().is_none()).await;
    running.stop().await;
}

#[tokio::test]
async fn maintenance_is_a_critical_check_that_stays_when_the_service_is_registered_again() {
    let state = TestCatalog::with_host();
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    let web = service(r#"{"Name":"web"}"#);
    running.agent.register_service(&web, false).await.unwrap();
    running.agent.set_maintenance("web", Some(Maintenance::starting_now("why", None))).await.unwrap();
    running.agent.set_maintenance("web", Some(Maintenance::starting_now("another reason", None))).await.unwrap();
    running.agent.register_service(&web, true).await.unwrap();
    {
        let view = state.scratch.store().view().unwrap();
        let check = view.check("n1", "_service_maintenance:web").unwrap().unwrap().value;
        assert_eq!((check.status, check.notes), (CheckStatus::Critical, "why"));
    }
    running.agent.set_maintenance("web", None).await.unwrap();
    assert_eq!(state.status("_service_maintenance:web"), None);
    let unknown = running.agent.set_maintenance("none", Some(Maintenance::default())).await.unwrap_err();
    assert!(matches!(unknown, ChecksError::NoService { .. }), "{unknown}");
    running.stop().await;
}

#[tokio::test]
async fn scripts_run_only_if_the_configuration_allows_it() {
    let (state, dir) = (TestCatalog::with_host(), tempfile::tempdir().unwrap());
    let script = r#"{"name":"s","args":["/bin/sh","-c","echo ran"],"interval":"1s"}"#;
    std::fs::write(dir.path().join("s.json"), format!("{{\"check\":{script}}}")).unwrap();
    let check = CheckDefinition::parse(script.replace("\"s\"", "\"api\"").as_bytes()).unwrap();
    let running = TestAgent::start(&state, dir.path(), ScriptChecks::Off);
    until("the check says why it is not carried out", || {
        state.status("s").is_some_and(|(_, output)| output.contains("agent.script_checks"))
    })
    .await;
    assert!(matches!(running.agent.register_check(&check).await, Err(ChecksError::ScriptsDisabled)));
    running.stop().await;
    let running = TestAgent::start(&state, dir.path(), ScriptChecks::Files);
    let ran = || state.status("s") == Some((CheckStatus::Passing, "ran\n".to_owned()));
    until("the program of the file runs", ran).await;
    // While the file has a mistake it defines nothing, but its check stays in the catalog.
    let (right, file) = (std::fs::read(dir.path().join("s.json")).unwrap(), dir.path().join("s.json"));
    std::fs::write(&file, "{").unwrap();
    running.agent.reload_definitions();
    running.stop().await;
    let running = TestAgent::start(&state, dir.path(), ScriptChecks::Files);
    until("the program is refused", || state.status("s").is_some_and(|found| found.0 == CheckStatus::Critical)).await;
    std::fs::write(&file, right).unwrap();
    running.agent.reload_definitions();
    until("the program runs again", ran).await;
    assert!(matches!(running.agent.register_check(&check).await, Err(ChecksError::ScriptsDisabled)));
    running.stop().await;
}

#[tokio::test]
async fn two_alias_checks_of_a_host_do_not_keep_each_other_critical() {
    let state = TestCatalog::with_host();
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    for name in ["a", "b"] {
        running.agent.register_service(&service(&format!(r#"{{"Name":"{name}"}}"#)), false).await.unwrap();
        let alias = format!(r#"{{"Name":"alias-{name}","AliasService":"{name}"}}"#);
        running.agent.register_check(&CheckDefinition::parse(alias.as_bytes()).unwrap()).await.unwrap();
    }
    let passes = |id| state.status(id).is_some_and(|found| found.0 == CheckStatus::Passing);
    until("both pass", || passes("alias-a") && passes("alias-b")).await;
    running.stop().await;
}

#[tokio::test]
async fn a_file_defined_check_waits_for_its_service_without_blocking_other_checks() {
    let (state, dir) = (TestCatalog::with_host(), tempfile::tempdir().unwrap());
    let check = |name: &str, of: &str| format!(r#"{{"check":{{"name":"{name}","service_id":"{of}","ttl":"1h"}}}}"#);
    std::fs::write(dir.path().join("a.json"), check("early", "later")).unwrap();
    std::fs::write(dir.path().join("b.json"), check("of-host", "")).unwrap();
    let running = TestAgent::start(&state, dir.path(), ScriptChecks::Off);
    until("the other check is there", || state.status("of-host").is_some()).await;
    let report = || state.status(konsul_api::catalog::DEFINITION_ERRORS_CHECK_ID);
    let waits = r#"a.json:1: the check "early" does not run, because no service has the id "later""#;
    until("the waiting check is reported", || report().is_some_and(|(_, output)| output.ends_with(waits))).await;
    let before = *state.index.lock().unwrap();
    running.agent.refresh_running_checks(None).await;
    running.agent.refresh_running_checks(None).await;
    assert_eq!(*state.index.lock().unwrap(), before, "nothing is written for a check that has to wait");
    running.agent.register_service(&service(r#"{"Name":"later"}"#), false).await.unwrap();
    until("it is registered after its service", || state.status("early").is_some()).await;
    until("the report has ended", || report().is_none()).await;
    running.stop().await;
}

#[tokio::test]
async fn file_defined_checks_are_restored_when_their_service_is_registered_again() {
    let (state, dir) = (TestCatalog::with_host(), tempfile::tempdir().unwrap());
    let text = r#"{"check":{"id":"alone","name":"c","service_id":"web","ttl":"1h"},"service":{"name":"db","check":{"ttl":"1h"}}}"#;
    std::fs::write(dir.path().join("a.json"), text).unwrap();
    let running = TestAgent::start(&state, dir.path(), ScriptChecks::Off);
    let has = |id: &str| state.status(id).is_some();
    until("the service of the file is registered", || has("service:db")).await;
    for round in 1..=3 {
        for (service_id, check) in [("web", "alone"), ("db", "service:db")] {
            running.agent.deregister_service(service_id).await.unwrap();
            running.agent.refresh_running_checks(None).await;
            assert!(!has(check), "{check}, round {round}: a service that a client deregisters stays away");
            let text = format!(r#"{{"Name":"{service_id}"}}"#);
            running.agent.register_service(&service(&text), true).await.unwrap();
            until(&format!("{check} comes back in round {round}"), || has(check)).await;
        }
    }
    running.stop().await;
}

#[tokio::test]
async fn a_restart_does_not_prolong_a_ttl() {
    let state = TestCatalog::with_host();
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    for name in ["short", "long"] {
        let check = format!(r#"{{"Name":"{name}","TTL":"1h","Status":"passing"}}"#);
        running.agent.register_check(&CheckDefinition::parse(check.as_bytes()).unwrap()).await.unwrap();
    }
    running.stop().await;
    let file = state.dir.path().join("ttl-checks.json");
    let mut ends: BTreeMap<String, u64> = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    assert_eq!(ends.keys().collect::<Vec<_>>(), ["long", "short"]);
    // The program has not reported for nearly an hour.
    *ends.get_mut("short").unwrap() -= 3_600_000 - 10;
    std::fs::write(&file, serde_json::to_vec(&ends).unwrap()).unwrap();
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    until("it expires", || state.status("short").unwrap().0 == CheckStatus::Critical).await;
    assert_eq!(state.status("long").unwrap().0, CheckStatus::Passing);
    running.stop().await;
}

#[tokio::test]
async fn checks_that_hang_do_not_delay_others() {
    let state = TestCatalog::with_host();
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap();
    let hangs = |n| format!(r#"{{"CheckID":"h{n}","HTTP":"http://{address}/","Interval":"1s","Timeout":"1h"}}"#);
    let hanging: Vec<String> = (0..100).map(hangs).collect();
    let text = format!(r#"{{"Name":"hangs","Checks":[{}]}}"#, hanging.join(","));
    running.agent.register_service(&service(&text), false).await.unwrap();
    let mut connections = Vec::new();
    while connections.len() < 100 {
        // Every check runs its probe now.
        connections.push(tokio::time::timeout(Duration::from_secs(20), silent.accept()).await.unwrap().unwrap());
    }
    let text = format!(r#"{{"Name":"web","Check":{{"TCP":"{address}","Interval":"1s"}}}}"#);
    running.agent.register_service(&service(&text), false).await.unwrap();
    until("it passes", || state.status("service:web").unwrap().0 == CheckStatus::Passing).await;
    running.stop().await;
}

/// Writes the check by which the leader reports whether the host is alive.
async fn report_host(state: &TestCatalog, status: CheckStatus) {
    let serf = Check { id: SERF_HEALTH, name: "s", status, origin: RegistrationOrigin::Cluster, ..Check::default() };
    let node = Node { name: "n1", address: "10.0.0.1", ..Node::default() };
    let registration = Registration { node, checks: vec![serf], ..Registration::default() };
    state.write(&CatalogWrite::Register(registration)).await.unwrap();
}

#[tokio::test]
async fn after_a_start_all_checks_run_at_once() {
    let state = TestCatalog::with_host();
    // No other test takes the closed port at this address.
    let server = tokio::net::TcpListener::bind("127.0.1.3:0").await.unwrap();
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    let all = |status| (0..8).all(|n| state.status(&format!("service:web{n}")).unwrap().0 == status);
    for n in 0..8 {
        let address = server.local_addr().unwrap();
        let text = format!(r#"{{"Name":"web{n}","Check":{{"TCP":"{address}","Interval":"60s"}}}}"#);
        running.agent.register_service(&service(&text), false).await.unwrap();
    }
    until("they pass", || all(CheckStatus::Passing)).await;
    running.stop().await;
    drop(server);
    // The state of a server does not show that it was silent.
    report_host(&state, CheckStatus::Passing).await;
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    until("they are critical", || all(CheckStatus::Critical)).await;
    running.stop().await;
}

#[tokio::test]
async fn an_equal_registration_probes_at_once_and_its_first_result_counts() {
    let state = TestCatalog::with_host();
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let check = format!(r#"{{"TCP":"{}","Interval":"1h","SuccessBeforePassing":3}}"#, socket.local_addr().unwrap());
    let web = service(&format!(r#"{{"Name":"web","Check":{check}}}"#));
    running.agent.register_service(&web, false).await.unwrap();
    until("the first probe fails", || !state.status("service:web").unwrap().1.is_empty()).await;
    let _server = socket.listen(8).unwrap();
    running.agent.register_service(&web, false).await.unwrap();
    until("it passes", || state.status("service:web").unwrap().0 == CheckStatus::Passing).await;
    running.stop().await;
}

#[tokio::test]
async fn clients_cannot_register_a_check_with_the_reserved_serf_health_id() {
    let state = TestCatalog::with_host();
    report_host(&state, CheckStatus::Passing).await;
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    let web = service(r#"{"Name":"web","Check":{"CheckID":"SerfHealth","TTL":"1h"}}"#);
    let refused = running.agent.register_service(&web, false).await.unwrap_err();
    assert!(matches!(refused, ChecksError::ReservedId { .. }), "{refused}");
    running.stop().await;
}

#[tokio::test]
async fn a_wrong_status_that_a_client_wrote_to_the_catalog_is_corrected() {
    let state = TestCatalog::with_host();
    let running = TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    for (id, target) in [("ttl", r#""TTL":"10ms""#), ("alias", r#""AliasService":"none""#)] {
        let check = CheckDefinition::parse(format!(r#"{{"Name":"{id}",{target}}}"#).as_bytes()).unwrap();
        running.agent.register_check(&check).await.unwrap();
        let fails = || state.status(id).is_some_and(|found| found.0 == CheckStatus::Critical && !found.1.is_empty());
        until("it fails", fails).await;
        let report = konsul_state::CheckReport { node: "n1", check_id: id, status: CheckStatus::Passing, output: "" };
        state.write(&CatalogWrite::ReportCheck(report)).await.unwrap();
        until(&format!("{id} fails again"), fails).await;
    }
    running.stop().await;
}

#[tokio::test]
async fn a_check_has_to_pass_again_after_a_reboot_but_not_after_a_restart_or_an_upgrade() {
    let state = TestCatalog::with_host();
    let file = state.dir.path().join("boot-id");
    let start = || TestAgent::start(&state, MISSING_DIR.as_ref(), ScriptChecks::Off);
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let hangs = format!(r#""HTTP":"http://{}/","Interval":"1h","Timeout":"1h""#, silent.local_addr().unwrap());
    let running = start();
    for (id, target) in [("ttl", r#""TTL":"1h""#), ("hangs", &hangs)] {
        let check = format!(r#"{{"Name":"{id}","Status":"passing",{target}}}"#);
        running.agent.register_check(&CheckDefinition::parse(check.as_bytes()).unwrap()).await.unwrap();
    }
    running.stop().await;
    let passing_after_start = async || {
        let running = start();
        running.agent.refresh_running_checks(None).await;
        let own = running.agent.agent_managed_rows().await.unwrap();
        running.stop().await;
        own.checks().unwrap().iter().filter(|row| row.value.status == CheckStatus::Passing).count()
    };
    assert_eq!(passing_after_start().await, 2);
    std::fs::remove_file(&file).unwrap();
    assert_eq!(passing_after_start().await, 2, "0.4.0 has no such file");

    std::fs::write(&file, "an earlier boot").unwrap();
    let running = start();
    let reset = Some((CheckStatus::Critical, OUTPUT_AFTER_REBOOT.to_owned()));
    until("both are critical", || state.status("ttl") == reset && state.status("hangs") == reset).await;
    running.agent.report_ttl_result("ttl", CheckStatus::Passing, "").await.unwrap();
    running.stop().await;
    assert_eq!(passing_after_start().await, 1, "a reboot counts once");

    std::fs::write(&file, "an earlier boot").unwrap();
    let running = start();
    let check = CheckDefinition::parse(br#"{"Name":"ttl","Status":"passing","TTL":"1h"}"#).unwrap();
    running.agent.register_check(&check).await.unwrap();
    until("only the other check is critical", || state.status("hangs") == reset).await;
    assert_eq!(state.status("ttl"), Some((CheckStatus::Passing, String::new())), "its application has started");
    running.stop().await;
}

//! Hosts, services, checks and sessions: the effects of a command, including those on dependent rows.

use crate::common::{TestStore, encoded};
use konsul_state::{
    CatalogOp, CatalogRow, CatalogTable, CatalogVerb, CatalogWrite, Changes, Check, CheckReport, CheckStatus, Command,
    CommandTimes, Deregistration, EVENTS_MAX, Event, ExpireSessions, FormCluster, HostRows, Index, KvWrite, LockWrite,
    Node, Outcome, PreparedQuery, PreparedQueryWrite, Proposal, Registration, Service, Session, SessionBehavior,
    SessionChange, SessionEndReason, SessionWrite, TxnFailure, TxnFailureCause, TxnOp, TxnResult, VERSION_OF_SESSIONS,
    View, WatchKind, prepend_times,
};
use std::cell::Cell;

pub(crate) const A: [u8; 16] = [0xa; 16];
pub(crate) const B: [u8; 16] = [0xb; 16];

/// A store that applies one command after the other, at times that the test sets.
pub(crate) struct Log {
    pub(crate) store: TestStore,
    pub(crate) index: Cell<u64>,
    pub(crate) now_ms: Cell<u64>,
}

impl Log {
    pub(crate) fn new() -> Log {
        Log::at_version(VERSION_OF_SESSIONS)
    }

    pub(crate) fn at_version(version: u32) -> Log {
        let log = Log { store: TestStore::new(), index: Cell::new(0), now_ms: Cell::new(1_000) };
        log.apply(&Command::Form(FormCluster { cluster_id: [7; 16], version }));
        log
    }

    pub(crate) fn apply(&self, command: &Command<'_>) -> (Outcome, Changes) {
        self.index.set(self.index.get() + 1);
        let times = CommandTimes { wall_ms: 0, cluster_ms: self.now_ms.get() };
        let mut batch = self.store.store.batch().unwrap();
        let outcome = batch.apply(Index::new(self.index.get()), &prepend_times(times, &encoded(command))).unwrap();
        (outcome, batch.commit().unwrap())
    }

    pub(crate) fn view(&self) -> View {
        self.store.store.view().unwrap()
    }

    pub(crate) fn register(&self, registration: Registration<'_>) -> Changes {
        let (outcome, changes) = self.apply(&Command::Catalog(CatalogWrite::Register(registration)));
        assert_eq!(outcome, Outcome::None);
        changes
    }

    pub(crate) fn report(&self, node: &str, check_id: &str, status: CheckStatus) -> Changes {
        let report = CheckReport { node, check_id, status, output: "" };
        let (outcome, changes) = self.apply(&Command::Catalog(CatalogWrite::ReportCheck(report)));
        assert_eq!(outcome, Outcome::Written(true));
        changes
    }

    pub(crate) fn session(&self, session: Session<'_>) -> Outcome {
        self.apply(&Command::Session(SessionWrite::Create(session))).0
    }

    pub(crate) fn lock(&self, key: &str, session: [u8; 16]) -> Outcome {
        self.apply(&Command::Lock(LockWrite { acquire: true, key: key.as_bytes(), value: b"v", flags: 0, session })).0
    }

    /// Returns the session that holds the key, and the lock index of the key.
    pub(crate) fn holder(&self, key: &str) -> Option<(Option<[u8; 16]>, u64)> {
        self.view().kv_get(key.as_bytes()).unwrap().0.map(|entry| (entry.session, entry.lock_index))
    }
}

fn node(name: &str) -> Node<'_> {
    Node { name, address: "10.0.0.1", ..Node::default() }
}

fn service<'a>(id: &'a str, name: &'a str) -> Service<'a> {
    Service { id, name, ..Service::default() }
}

fn check<'a>(id: &'a str, service_id: &'a str, status: CheckStatus) -> Check<'a> {
    Check { id, name: id, service_id, status, ..Check::default() }
}

/// Returns a registration of a host with a service, and a passing check of each.
pub(crate) fn web_on(name: &str) -> Registration<'_> {
    Registration {
        node: node(name),
        service: Some(service("web", "web")),
        checks: vec![check("alive", "", CheckStatus::Passing), check("http", "web", CheckStatus::Passing)],
        ..Registration::default()
    }
}

fn names(changes: &Changes, watched: WatchKind) -> Vec<String> {
    let mut names: Vec<String> = changes
        .rows
        .iter()
        .filter(|(table, _)| *table == watched)
        .map(|(_, name)| String::from_utf8_lossy(name).into_owned())
        .collect();
    names.sort_unstable();
    names.dedup();
    names
}

#[test]
fn lookups_by_host_service_and_check_are_case_insensitive() {
    let log = Log::new();
    log.register(web_on("N1"));
    log.register(web_on("n2"));
    let view = log.view();
    let instances = view.instances("WEB").unwrap();
    let hosts: Vec<_> = instances.iter().map(|instance| instance.node.value.name).collect();
    assert_eq!(hosts, ["N1", "n2"]);
    assert_eq!(view.checks_of_instance("n1", "web").unwrap()[0].value.service_name, "web");
    assert_eq!(view.checks_of_instance("n1", "").unwrap()[0].value.id, "alive");
    assert_eq!(view.checks_of_node("n1").unwrap().len(), 2);
    assert_eq!(view.node("n1").unwrap().unwrap().value.name, "N1");
    assert!(view.instances("we").unwrap().is_empty(), "a name is no prefix");
}

#[test]
fn the_same_registration_again_changes_nothing() {
    let log = Log::new();
    log.register(web_on("n1"));
    let before = (log.view().service_index("web").unwrap(), log.view().digest().unwrap());
    let changes = log.register(web_on("n1"));
    assert!(changes.is_empty(), "{changes:?}");
    assert_eq!(log.view().service_index("web").unwrap(), before.0);
}

#[test]
fn only_changes_of_a_service_raise_its_index() {
    let log = Log::new();
    log.register(web_on("n1"));
    log.register(Registration { service: Some(service("db", "db")), checks: Vec::new(), ..web_on("n2") });
    let index = |name: &str| log.view().service_index(name).unwrap().get();
    let (web, db) = (index("web"), index("db"));
    let changes = log.report("n1", "http", CheckStatus::Warning);
    assert_eq!(names(&changes, WatchKind::Checks), ["web"]);
    assert!(index("web") > web && index("db") == db);
    // A check of the host concerns every service on it.
    let changes = log.report("n1", "alive", CheckStatus::Critical);
    assert_eq!(names(&changes, WatchKind::Checks), ["", "web"]);
    let changes =
        log.register(Registration { node: Node { address: "10.9.9.9", ..node("n2") }, ..Registration::default() });
    assert_eq!(
        (names(&changes, WatchKind::Nodes), names(&changes, WatchKind::Services)),
        (vec!["n2".into()], vec!["db".into()])
    );
    assert!(index("db") > db);
}

#[test]
fn changing_the_tags_of_a_service_also_updates_its_checks() {
    let log = Log::new();
    log.register(web_on("n1"));
    let tagged = Service { tags: Some(vec!["v2"]), ..service("web", "web") };
    let changes = log.register(Registration { service: Some(tagged), checks: Vec::new(), ..web_on("n1") });
    assert_eq!(names(&changes, WatchKind::Checks), ["web"]);
    assert_eq!(log.view().check("n1", "http").unwrap().unwrap().value.service_tags, Some(vec!["v2"]));
    assert_eq!(log.view().catalog_index(CatalogTable::Checks).unwrap().get(), log.index.get());
}

#[test]
fn bounded_catalog_reads_report_when_the_row_limit_is_exceeded() {
    let log = Log::new();
    log.register(web_on("n1"));
    log.register(web_on("n2"));
    log.report("n2", "http", CheckStatus::Critical);
    let view = log.view();
    assert_eq!(view.instances_up_to("web", 2).unwrap().map(|all| all.len()), Some(2));
    assert_eq!(view.instances_up_to("web", 1).unwrap(), None);
    assert!(view.node_rows_exceed("n1", 2).unwrap() && !view.node_rows_exceed("n1", 3).unwrap());
    assert_eq!(view.check_counts_by_status().unwrap(), [3, 0, 1]);
}

#[test]
fn the_index_of_a_deregistered_service_does_not_decrease() {
    let log = Log::new();
    log.register(web_on("n1"));
    log.register(web_on("n2"));
    let gone = |node, service_id| {
        let command = Command::Catalog(CatalogWrite::Deregister(Deregistration { node, service_id, check_id: "" }));
        log.apply(&command)
    };
    assert_eq!(gone("n1", "web").0, Outcome::Written(true));
    let (outcome, changes) = gone("n2", "web");
    assert_eq!((outcome, names(&changes, WatchKind::Services)), (Outcome::Written(true), vec!["web".into()]));
    assert_eq!(log.view().service_index("web").unwrap().get(), log.index.get());
    assert_eq!(log.view().service_index("never").unwrap().get(), log.index.get());
    assert_eq!(log.view().check("n2", "http").unwrap(), None);
    assert!(log.view().check("n2", "alive").unwrap().is_some());
    assert_eq!(gone("n2", "web").0, Outcome::Written(false));
    assert_eq!(gone("n2", "").0, Outcome::Written(true));
    assert!(log.view().checks_of_node("n2").unwrap().is_empty());
    assert_eq!(log.view().catalog_index(CatalogTable::Nodes).unwrap().get(), log.index.get());
}

#[test]
fn a_host_that_was_renamed_keeps_nothing_under_its_old_name() {
    let log = Log::new();
    let with_id = |name| Node { id: "40e4a748-2192-161a-0510-9bf59fe950b5", ..node(name) };
    log.register(Registration { node: with_id("old"), ..web_on("old") });
    log.register(Registration { node: with_id("new"), ..web_on("new") });
    let hosts: Vec<_> = log.view().nodes().unwrap().iter().map(|node| node.value.name.to_owned()).collect();
    assert_eq!(hosts, ["new"]);
    assert_eq!(log.view().instances("web").unwrap().len(), 1);
}

#[test]
fn registering_a_node_id_renames_only_the_host_that_currently_has_it() {
    let log = Log::new();
    let with_id = |name, id| Registration { node: Node { id, ..node(name) }, ..Registration::default() };
    log.register(with_id("a", "ID-1"));
    log.register(with_id("a", "ID-2"));
    log.register(with_id("b", "id-1"));
    assert_eq!(log.view().nodes().unwrap().len(), 2, "the first id was free again");
    log.register(with_id("c", "id-2"));
    let names = |view: &View| view.nodes().unwrap().iter().map(|row| row.value.name.to_owned()).collect::<Vec<_>>();
    assert_eq!(names(&log.view()), ["b", "c"], "\"a\" was renamed to \"c\"");
    log.register(with_id("c", ""));
    log.register(with_id("d", "id-2"));
    assert_eq!(names(&log.view()), ["b", "c", "d"]);
}

#[test]
fn creating_a_session_requires_a_registered_host_and_non_critical_checks() {
    let log = Log::new();
    let session =
        |checks: &[&'static str]| Session { id: A, node: "n1", node_checks: checks.to_vec(), ..Session::default() };
    let refused = |why: &str| Outcome::Refused(why.to_owned());
    assert_eq!(log.session(session(&[])), refused("Missing node registration"));
    log.register(web_on("n1"));
    assert_eq!(log.session(session(&["nope"])), refused("Missing check 'nope' registration"));
    log.report("n1", "alive", CheckStatus::Critical);
    assert_eq!(log.session(session(&["alive"])), refused("Check 'alive' is in critical state"));
    assert_eq!(log.session(session(&["http"])), Outcome::None);
    assert_eq!(log.view().sessions_of_node("N1").unwrap().len(), 1);
}

#[test]
fn a_session_loses_its_locks_when_one_of_its_checks_fails_or_is_removed() {
    for (node_checks, behavior, ends) in [
        (
            vec!["http"],
            SessionBehavior::Release,
            Command::Catalog(CatalogWrite::ReportCheck(CheckReport {
                node: "n1",
                check_id: "http",
                status: CheckStatus::Critical,
                output: "",
            })),
        ),
        (
            vec!["http"],
            SessionBehavior::Delete,
            Command::Catalog(CatalogWrite::Deregister(Deregistration { node: "n1", service_id: "web", check_id: "" })),
        ),
        (
            vec![],
            SessionBehavior::Release,
            Command::Catalog(CatalogWrite::Deregister(Deregistration { node: "n1", service_id: "", check_id: "" })),
        ),
        (vec![], SessionBehavior::Delete, Command::Session(SessionWrite::End { id: A, is_expired: false })),
    ] {
        let log = Log::new();
        log.register(web_on("n1"));
        assert_eq!(
            log.session(Session { id: A, node: "n1", node_checks, behavior, ..Session::default() }),
            Outcome::None
        );
        assert_eq!(log.lock("leader", A), Outcome::Written(true));
        assert_eq!(log.holder("leader"), Some((Some(A), 1)));
        let (outcome, changes) = log.apply(&ends);
        assert_eq!(outcome, Outcome::Written(true));
        assert_eq!(changes.keys, [Box::from(*b"leader")]);
        assert!(log.view().sessions().unwrap().is_empty(), "{ends:?}");
        let left = (behavior == SessionBehavior::Release).then_some((None, 1));
        assert_eq!(log.holder("leader"), left, "{ends:?}");
    }
}

#[test]
fn every_created_or_ended_session_is_reported_with_the_reason() {
    let log = Log::new();
    log.register(web_on("n1"));
    let ids = [[1; 16], [2; 16], [3; 16], [4; 16], [5; 16]];
    for id in ids {
        // The third session depends on a check, in the format that clients used before Consul 1.7.
        let checks = if id == ids[2] { vec!["http"] } else { Vec::new() };
        let session = Session { id, node: "n1", checks, ttl_ms: 10_000, ..Session::default() };
        let (_, changes) = log.apply(&Command::Session(SessionWrite::Create(session)));
        assert_eq!(changes.sessions, [SessionChange::Created { id, ttl_ms: 10_000 }]);
    }
    let ended = |ids: &[[u8; 16]], why| ids.iter().map(|id| SessionChange::Ended { id: *id, why }).collect::<Vec<_>>();
    let (_, changes) = log.apply(&Command::Session(SessionWrite::End { id: ids[0], is_expired: false }));
    assert_eq!(changes.sessions, ended(&ids[..1], SessionEndReason::DestroyedByClient));
    let mut expired = Vec::new();
    ExpireSessions(&ids[..2]).encode(&mut expired);
    let (outcome, changes) = log.apply(&Command::decode(&expired).unwrap());
    assert_eq!(changes.sessions, ended(&ids[1..2], SessionEndReason::Expired));
    assert_eq!(ExpireSessions::convert_outcome(outcome), Ok(()), "one that is gone is no failure");
    assert_eq!(
        log.report("n1", "http", CheckStatus::Critical).sessions,
        ended(&ids[2..3], SessionEndReason::CheckFailed)
    );
    let gone = Deregistration { node: "n1", service_id: "", check_id: "" };
    let (_, changes) = log.apply(&Command::Catalog(CatalogWrite::Deregister(gone)));
    assert_eq!(changes.sessions, ended(&ids[3..], SessionEndReason::NodeRemoved));
}

pub(crate) fn two_sessions(log: &Log, lock_delay_ns: u64) {
    log.register(web_on("n1"));
    for id in [A, B] {
        let session = Session { id, node: "n1", lock_delay_ns, ..Session::default() };
        assert_eq!(log.session(session), Outcome::None);
    }
}

fn txn(log: &Log, ops: Vec<TxnOp<'_>>) -> Result<Vec<TxnResult>, Vec<TxnFailure>> {
    match log.apply(&Command::Txn(ops)).0 {
        Outcome::Txn(outcome) => outcome,
        other => panic!("{other:?}"),
    }
}

#[test]
fn since_version_8_a_check_keeps_its_service_and_a_refused_registration_writes_nothing() {
    let version = konsul_state::VERSION_OF_SAFE_DEFAULTS;
    let thief = |checks| {
        let registration = Registration { service: Some(service("db", "db")), checks, ..web_on("n1") };
        Command::Catalog(CatalogWrite::Register(registration))
    };
    let of = |id, service_id| Check { node: "n1", ..check(id, service_id, CheckStatus::Passing) };
    let log = Log::at_version(version);
    log.register(web_on("n1"));
    let before = log.view().host_rows("n1").unwrap().encode();
    for checks in
        [vec![of("new", "db"), of("HTTP", "db")], vec![of("alive", "db")], vec![of("new", "db"), of("new", "")]]
    {
        let (outcome, _) = log.apply(&thief(checks));
        assert!(matches!(&outcome, Outcome::Refused(why) if why.contains("already belongs to")), "{outcome:?}");
    }
    let op = |verb| TxnOp::Catalog(CatalogOp { verb, row: CatalogRow::Check(of("http", "")) });
    txn(&log, vec![op(CatalogVerb::Set)]).unwrap_err();
    assert_eq!(log.view().host_rows("n1").unwrap().encode(), before);
    txn(&log, vec![op(CatalogVerb::Delete), op(CatalogVerb::Set)]).unwrap();

    let older = Log::at_version(version - 1);
    older.register(web_on("n1"));
    assert_eq!(older.apply(&thief(vec![of("http", "db")])).0, Outcome::None);
    assert_eq!(older.view().check("n1", "http").unwrap().unwrap().value.service_id, "db");
}

#[test]
fn a_transaction_with_locks_and_services_is_atomic() {
    let log = Log::new();
    two_sessions(&log, 0);
    let lock = |session| TxnOp::Lock(LockWrite { acquire: true, key: b"k", value: b"v", flags: 0, session });
    let set = |key| TxnOp::Write(KvWrite::Set { key, value: b"v", flags: 0 });
    let add = |name| {
        let row = CatalogRow::Service { node: "n1", service: service(name, name) };
        TxnOp::Catalog(CatalogOp { verb: CatalogVerb::Set, row })
    };
    let before = log.view().digest().unwrap();
    let failures = txn(&log, vec![lock(A), set(b"x"), add("db"), lock(B), set(b"y")]).unwrap_err();
    let what = "failed to lock key \"k\", lock is already held".to_owned();
    assert_eq!(failures, [TxnFailure { op_index: 3, what, cause: TxnFailureCause::LockHeld }]);
    let after = log.view();
    assert!(after.kv_get(b"x").unwrap().0.is_none() && after.instances("db").unwrap().is_empty());
    assert_eq!(after.digest().unwrap(), before, "nothing is left of it");
    drop(after);

    let remove = CatalogOp { verb: CatalogVerb::Delete, row: CatalogRow::Node(node("n1")) };
    let results =
        txn(&log, vec![lock(A), set(b"x"), add("db"), TxnOp::CheckSession { key: b"k", session: Some(A) }]).unwrap();
    assert_eq!(results.len(), 4);
    let free = |key| TxnOp::CheckSession { key, session: None };
    assert_eq!(txn(&log, vec![free(b"k"), free(b"x")]).unwrap_err().len(), 1, "only one of them is locked");
    let failures =
        txn(&log, vec![TxnOp::Catalog(remove), TxnOp::CheckSession { key: b"k", session: Some(A) }]).unwrap_err();
    assert_eq!(
        failures[0].what,
        "failed session check for key \"k\", current session \"\" != \"0a0a0a0a-0a0a-0a0a-0a0a-0a0a0a0a0a0a\""
    );
    assert_eq!(log.holder("k"), Some((Some(A), 1)), "the host and its sessions are there again");
}

#[test]
fn a_transaction_that_changes_too_much_to_be_undone_changes_nothing() {
    let log = Log::new();
    log.register(web_on("n1"));
    two_sessions(&log, 0);
    let value = vec![b'v'; 1 << 20];
    for n in 0..70 {
        let key = format!("big/{n}");
        log.apply(&Command::Lock(LockWrite {
            acquire: true,
            key: key.as_bytes(),
            value: &value,
            flags: 0,
            session: A,
        }));
    }
    let before = log.view().digest().unwrap();
    let lock = TxnOp::Lock(LockWrite { acquire: true, key: b"small", value: b"v", flags: 0, session: B });
    let tree = TxnOp::Write(KvWrite::DeleteTree { prefix: b"big/" });
    // Deleting the host ends its sessions, which releases all these keys.
    let host = TxnOp::Catalog(CatalogOp { verb: CatalogVerb::Delete, row: CatalogRow::Node(node("n1")) });
    for too_much in [tree, host] {
        let (outcome, changes) = log.apply(&Command::Txn(vec![lock.clone(), too_much]));
        assert!(matches!(&outcome, Outcome::Refused(why) if why.contains("64 MiB")), "{outcome:?}");
        assert!(changes.is_empty(), "{changes:?}");
        assert_eq!((log.holder("small"), log.holder("big/7")), (None, Some((Some(A), 1))));
    }
    assert_eq!(log.view().digest().unwrap(), before);
}

#[test]
fn an_instance_has_the_worst_status_of_its_own_and_its_hosts_checks() {
    let log = Log::new();
    log.register(web_on("N1"));
    log.register(web_on("n2"));
    log.register(Registration { checks: Vec::new(), ..web_on("n3") });
    log.register(Registration { service: Some(service("db", "db")), checks: Vec::new(), ..web_on("n2") });
    log.report("n1", "http", CheckStatus::Warning);
    log.report("n2", "alive", CheckStatus::Critical);
    let view = log.view();
    let summary = view.catalog_summary().unwrap();
    let services: Vec<_> = summary.services.iter().map(|service| (service.name, service.instances_by_status)).collect();
    assert_eq!(services, [("db", [0, 0, 1]), ("web", [1, 1, 1])]);
    let nodes: Vec<_> = summary.nodes.iter().map(|node| (node.name, node.status, node.instance_count)).collect();
    let (passing, critical) = (CheckStatus::Passing, CheckStatus::Critical);
    assert_eq!(nodes, [("N1", passing, 1), ("n2", critical, 2), ("n3", passing, 1)]);
    assert_eq!(view.instance_count("WEB").unwrap(), 3);
    let failing: Vec<_> = view.critical_checks().unwrap().iter().map(|row| (row.value.node, row.value.id)).collect();
    assert_eq!(failing, [("n2", "alive")]);
}

#[test]
fn reading_a_host_returns_all_its_rows_and_none_of_other_hosts() {
    let log = Log::new();
    log.register(web_on("n1"));
    log.register(web_on("n10"));
    let host = log.view().host_rows("N1").unwrap();
    assert_eq!(host.node().unwrap().unwrap().value.name, "n1");
    assert_eq!(host.services().unwrap().len(), 1);
    assert_eq!(host.checks().unwrap().iter().map(|row| row.value.id).collect::<Vec<_>>(), ["alive", "http"]);
    assert_eq!(log.view().host_rows("n").unwrap(), HostRows::default());
}

#[test]
fn the_rows_of_a_host_are_found_by_id_and_by_service_name_in_any_case() {
    let log = Log::new();
    log.register(web_on("n1"));
    // The underscore sorts between upper and lower case.
    let ids = ["B", "_", "a", "a-1", "É", "Z"];
    for id in ids {
        let checks = vec![check(id, id, CheckStatus::Passing)];
        log.register(Registration { service: Some(service(id, "db")), checks, ..web_on("n1") });
    }
    let view = log.view();
    let host = view.host_rows("n1").unwrap();
    for id in ["", "b", "_", "A", "A-1", "a-", "É", "é", "z", "zz"] {
        assert_eq!(host.service(id).unwrap(), view.service("n1", id).unwrap(), "{id}");
        assert_eq!(host.check(id).unwrap(), view.check("n1", id).unwrap(), "{id}");
    }
    let expected = view.host_rows_subset("n1", &[&[""], &ids[..]].concat(), &[]).unwrap();
    assert_eq!((expected.services().unwrap().len(), expected.checks().unwrap().len()), (6, 7));
    assert_eq!(host.subset_by_service_name("DB").unwrap(), expected);
}

#[test]
fn the_newest_events_are_retained_and_their_ids_encode_their_indexes() {
    let log = Log::new();
    for _ in 0..EVENTS_MAX + 2 {
        let event = Event { random_id_prefix: [9; 8], name: "Deploy", payload: b"v2", ..Event::default() };
        let (outcome, changes) = log.apply(&Command::Event(event));
        assert_eq!((outcome, names(&changes, WatchKind::Events)), (Outcome::None, vec!["deploy".to_owned()]));
    }
    let view = log.view();
    let events = view.events().unwrap();
    assert_eq!(u64::try_from(events.len()).unwrap(), EVENTS_MAX);
    let newest = events.last().unwrap();
    assert_eq!(newest.create_index.get(), log.index.get());
    let id = newest.value.id(newest.create_index);
    let half = |at: usize| u64::from_be_bytes(id[at..at + 8].try_into().unwrap());
    assert_eq!(half(0) ^ half(8), log.index.get(), "Consul's clients calculate the index like this");
}

#[test]
fn a_prepared_query_matches_its_exact_name_and_a_template_matches_by_prefix() {
    let log = Log::new();
    let query = |id: u8, name| PreparedQuery { id: [id; 16], name, ..PreparedQuery::default() };
    let template = |id: u8, name| PreparedQuery { is_template: true, ..query(id, name) };
    let write = |write| log.apply(&Command::PreparedQuery(write)).0;
    for created in [query(1, "Web"), template(2, "w"), template(3, "web-"), template(4, "")] {
        assert_eq!(write(PreparedQueryWrite::Create(created)), Outcome::Written(true));
    }
    let answering = |name: &str| log.view().prepared_query_matching(name).unwrap().map(|row| row.value.id[0]);
    let found = ["web", "WEB-1", "webs", "w", "db"].map(answering);
    assert_eq!(found, [Some(1), Some(3), Some(2), Some(2), Some(4)]);
    let taken = write(PreparedQueryWrite::Create(query(5, "wEB")));
    assert_eq!(taken, Outcome::Refused("name 'wEB' aliases an existing query name".to_owned()));
    assert_eq!(write(PreparedQueryWrite::Update(query(1, "db"))), Outcome::Written(true));
    assert_eq!(["web", "db"].map(answering), [Some(2), Some(1)]);
    assert_eq!(write(PreparedQueryWrite::Update(query(9, "x"))), Outcome::Written(false));
    assert_eq!(write(PreparedQueryWrite::Delete { id: [4; 16] }), Outcome::Written(true));
    assert_eq!(answering("x"), None);
}

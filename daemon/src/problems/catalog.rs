//! Services and hosts that do not work. Reads the critical checks, and only the services that they concern.

use super::cluster::member_problem_id;
use crate::checks::{check_facts, is_maintenance};
use crate::cluster::agent_release;
use konsul_api::availability::{CheckFacts, InstanceState};
use konsul_api::catalog::{SHUTDOWN_CHECK_ID, maintenance_end_ms};
use konsul_api::cluster::Member;
use konsul_api::number::to_u64;
use konsul_api::problems::{Explanation, NextStep, Problem, ProblemReason, Severity};
use konsul_api::text_formats::check::{maintenance_reason, split_http_output};
use konsul_api::unit_report::{self, UnitReport, guarded_service};
use konsul_api::upgrade::TOO_OLD_TEXT;
use konsul_state::{Check, Row, SERF_HEALTH, StateError, View};
use std::collections::{BTreeMap, BTreeSet};

/// The most hosts that a problem names.
const HOSTS_PER_PROBLEM_MAX: usize = 10;
/// The longest output of a check that a problem contains.
const OUTPUT_CHARS_MAX: usize = 1_000;
/// The longest cause.
const CAUSE_CHARS_MAX: usize = 300;

pub(super) struct CatalogProblems {
    pub(super) problems: Vec<Problem>,
    /// The hosts in maintenance, in lower case.
    pub(super) hosts_in_maintenance: BTreeSet<String>,
}

/// A critical check of an instance or of its host.
#[derive(Debug, Clone)]
struct Failure<'v> {
    host: &'v str,
    check: CheckFacts<'v>,
    /// The id of the problem that reports this check; `None`: only that of the service does.
    problem_id: Option<String>,
    /// When the check became critical, in milliseconds since 1970, if it is known.
    critical_since_ms: Option<u64>,
}

/// An instance that clients do not get.
struct FailingInstance<'f, 'v> {
    state: InstanceState,
    cause: &'f Failure<'v>,
    /// The earliest time of its critical checks.
    critical_since_ms: Option<u64>,
}

impl<'f, 'v> FailingInstance<'f, 'v> {
    fn of(failures: &'f [Failure<'v>]) -> Option<FailingInstance<'f, 'v>> {
        let (state, cause) = InstanceState::with_cause(failures.iter().map(|failure| failure.check));
        let cause_id = cause?.id;
        let cause = failures.iter().find(|failure| failure.check.id == cause_id)?;
        let critical_since_ms = failures.iter().map(|failure| failure.critical_since_ms).min()?;
        Some(FailingInstance { state, cause, critical_since_ms })
    }

    /// Returns the output of the check that fails. A standby and a maintenance are no failures.
    fn check_output(&self) -> Option<&'v str> {
        let is_intended = matches!(self.state, InstanceState::Standby | InstanceState::Maintenance);
        (!is_intended).then_some(self.cause.check.output)
    }
}

/// A service with the critical checks of each instance that has any, by host and id in lower case.
struct FailingService<'v> {
    name: &'v str,
    instances: BTreeMap<[String; 2], Vec<Failure<'v>>>,
}

/// All services with such instances, by name in lower case.
#[derive(Default)]
struct FailingServices<'v>(BTreeMap<String, FailingService<'v>>);

impl<'v> FailingServices<'v> {
    fn add(&mut self, name: &'v str, id: &str, failure: Failure<'v>) {
        let service = self.0.entry(name.to_ascii_lowercase());
        let service = service.or_insert_with(|| FailingService { name, instances: BTreeMap::new() });
        service.instances.entry([failure.host, id].map(str::to_ascii_lowercase)).or_default().push(failure);
    }
}

/// Returns one problem for each service, for each host, and for each maintenance. Instances on a silent host, or in maintenance, are no
/// problem of their service as long as other instances work. `members`: the members of the cluster, whose silence is reported as that of a
/// member.
pub(super) fn find(view: &View, members: &[Member]) -> Result<CatalogProblems, StateError> {
    let critical = view.critical_checks()?;
    let mut services = FailingServices::default();
    let mut checks_by_host: BTreeMap<String, Vec<&Check<'_>>> = BTreeMap::new();
    let mut found = CatalogProblems { problems: Vec::new(), hosts_in_maintenance: BTreeSet::new() };
    for Row { value: check, .. } in &critical {
        if check.service_id.is_empty() {
            checks_by_host.entry(check.node.to_ascii_lowercase()).or_default().push(check);
            continue;
        }
        let critical_since_ms = view.status_changed_ms(check)?;
        let maintenance =
            is_maintenance(check).then(|| Problem { since: critical_since_ms, ..maintenance_problem(check) });
        let problem_id = maintenance.as_ref().map(|problem| problem.id.clone());
        let failure = Failure { host: check.node, check: check_facts(check), problem_id, critical_since_ms };
        services.add(check.service_name, check.service_id, failure);
        found.problems.extend(maintenance);
    }
    for checks in checks_by_host.values() {
        add_failing_host(view, members, checks, &mut services, &mut found)?;
    }
    for service in services.0.values() {
        found.problems.extend(service_problem(service, view.instance_count(service.name)?));
    }
    Ok(found)
}

/// Adds the problem of the host with these critical checks to `found`, and a failure of each of its instances to `services`.
fn add_failing_host<'v>(
    view: &'v View,
    members: &[Member],
    checks: &[&Check<'v>],
    services: &mut FailingServices<'v>,
    found: &mut CatalogProblems,
) -> Result<(), StateError> {
    let maintenance = checks.iter().copied().find(|check| is_maintenance(check));
    let cause = maintenance.unwrap_or(checks[0]);
    let host = cause.node;
    let critical_since_ms = view.status_changed_ms(cause)?;
    let on_host = view.services_of_node(host)?;
    if maintenance.is_some() {
        found.hosts_in_maintenance.insert(host.to_ascii_lowercase());
    }
    let is_member = members.iter().any(|member| member.name.eq_ignore_ascii_case(host));
    let is_member_silence = |check: &Check<'_>| is_member && shows_absence(check);
    let problem = if maintenance.is_some() {
        Some(maintenance_problem(cause))
    } else {
        let reported_here: Vec<_> = checks.iter().copied().filter(|check| !is_member_silence(check)).collect();
        let mut problem = host_problem(host, &reported_here, to_u64(on_host.len()));
        if let Some(problem) = &mut problem
            && agent_release::is_too_old(view, host)?
        {
            problem.explanation.cause = format!("the servers refuse it, because it {TOO_OLD_TEXT}");
        }
        problem
    };
    let problem_id = if maintenance.is_none() && checks.iter().any(|check| is_member_silence(check)) {
        Some(member_problem_id(host))
    } else {
        problem.as_ref().map(|problem| problem.id.clone())
    };
    let failure = Failure { host, check: check_facts(cause), problem_id, critical_since_ms };
    for Row { value: service, .. } in &on_host {
        services.add(service.name, service.id, failure.clone());
    }
    found.problems.extend(problem.map(|problem| Problem { since: critical_since_ms, ..problem }));
    Ok(())
}

/// Returns whether this critical check says that its host is silent, or is about to be.
fn shows_absence(check: &Check<'_>) -> bool {
    [SERF_HEALTH, SHUTDOWN_CHECK_ID].contains(&check.id)
}

/// Describes the maintenance that this check marks.
fn maintenance_problem(check: &Check<'_>) -> Problem {
    let host = check.node;
    let (name, id, mut text) = if check.service_id.is_empty() {
        (host, format!("maintenance/{host}"), format!("{host} is in maintenance"))
    } else {
        let text = format!("{} on {host} is in maintenance", check.service_name);
        (check.service_name, format!("maintenance/{host}/{}", check.service_id), text)
    };
    if maintenance_end_ms(check.output).is_some() {
        text = format!("{text} {}", check.output);
    }
    let reason =
        if check.service_id.is_empty() { ProblemReason::HostMaintenance } else { ProblemReason::ServiceMaintenance };
    let cause = maintenance_reason(check.notes).unwrap_or_default();
    Problem {
        name: name.to_owned(),
        hosts: vec![host.to_owned()],
        explanation: Explanation { cause: cause.to_owned(), ..Explanation::default() },
        ..Problem::new(id, reason, Severity::Warning, text)
    }
}

/// Describes a host by its critical checks, of which one that shows its absence counts first. `services`: the number of its instances.
fn host_problem(name: &str, checks: &[&Check<'_>], services: u64) -> Option<Problem> {
    let silence = checks.iter().rfind(|check| shows_absence(check));
    let worst = match silence {
        Some(check) => check,
        None => checks.first()?,
    };
    let text = match silence {
        Some(check) if check.id == SHUTDOWN_CHECK_ID => format!("{name} is shutting down"),
        Some(_) => format!("{name} is silent"),
        None => format!("{name} fails its check {}", if worst.name.is_empty() { worst.id } else { worst.name }),
    };
    let reason = if silence.is_some() { ProblemReason::HostSilent } else { ProblemReason::HostCheckFailing };
    // The output of a silent host only repeats that it is silent.
    let cause = if silence.is_some() { String::new() } else { cause_from_output(worst.output) };
    Some(Problem {
        name: name.to_owned(),
        hosts: vec![name.to_owned()],
        count: services,
        total: services,
        output: truncate_output(worst.output),
        explanation: Explanation { cause, ..Explanation::default() },
        ..Problem::new(format!("host/{name}"), reason, Severity::Warning, text)
    })
}

/// Describes a service with `total` instances; `None`: some work, and the others are standbys, in maintenance, or on failing hosts.
fn service_problem(service: &FailingService<'_>, total: u64) -> Option<Problem> {
    let name = service.name;
    let instances: Vec<_> = service.instances.values().filter_map(|failures| FailingInstance::of(failures)).collect();
    let is_down = to_u64(instances.len()) >= total;
    let standbys = instances.iter().filter(|instance| instance.state == InstanceState::Standby).count();
    let count = to_u64(instances.len() - if is_down { 0 } else { standbys });
    let example = explaining_instance(&instances, is_down)?;
    let hosts = named_hosts(example, &instances, is_down);
    let output = example.check_output().unwrap_or_default();
    let explanation = Explanation {
        cause: cause_from_output(output),
        explained_by: example.cause.problem_id.clone(),
        step: journal_step(example.cause.host, output).unwrap_or_default(),
        ..Explanation::default()
    };
    let severity = if is_down { Severity::Critical } else { Severity::Warning };
    let text = if !is_down {
        format!("{count} of {total} instances of {name} do not work")
    } else if standbys > 0 {
        format!("{name} has no active instance")
    } else {
        format!("{name} has no healthy instance")
    };
    Some(Problem {
        name: name.to_owned(),
        hosts,
        count,
        total,
        output: truncate_output(output),
        since: example.critical_since_ms,
        explanation,
        ..Problem::new(format!("service/{name}"), ProblemReason::ServiceFailing, severity, text)
    })
}

/// Returns the instance that explains the problem of its service: one that fails by a check of its own or, if the service is down, any.
fn explaining_instance<'i, 'f, 'v>(
    instances: &'i [FailingInstance<'f, 'v>],
    is_down: bool,
) -> Option<&'i FailingInstance<'f, 'v>> {
    let mut failing = instances.iter().filter(|instance| instance.check_output().is_some());
    let by_own_check = failing.clone().filter(|instance| !instance.cause.check.is_of_host);
    // An instance that runs, or is starting, explains the state of its service better than one that waits for a lock. A stopped one
    // comes last, because its operator knows that already.
    match by_own_check.min_by_key(|instance| (instance.state.is_passive(), instance.state == InstanceState::Stopped)) {
        Some(instance) => Some(instance),
        None if is_down => failing.next().or_else(|| instances.first()),
        None => None,
    }
}

/// Returns the hosts that the problem of a service names, beginning with that of `example`.
fn named_hosts(example: &FailingInstance<'_, '_>, instances: &[FailingInstance<'_, '_>], is_down: bool) -> Vec<String> {
    let mut hosts = vec![example.cause.host.to_owned()];
    for instance in instances {
        let host = instance.cause.host;
        let is_affected = instance.check_output().is_some() || (is_down && instance.state != InstanceState::Standby);
        let is_listed = hosts.iter().any(|listed| listed.eq_ignore_ascii_case(host));
        if is_affected && !is_listed && hosts.len() < HOSTS_PER_PROBLEM_MAX {
            hosts.push(host.to_owned());
        }
    }
    hosts
}

/// Returns the step that shows the journal of the unit that this output reports on, and of the service that it guards.
fn journal_step(host: &str, output: &str) -> Option<NextStep> {
    let unit = UnitReport::parse(output)?.unit;
    // The name is validated because it goes into a shell command, and any client that may update a check chooses its output.
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.@:\\".contains(&byte);
    if unit.is_empty() || !unit.bytes().all(is_name) {
        return None;
    }
    let units = [unit].into_iter().chain(guarded_service(unit));
    let options: String = units.map(|unit| format!(" --unit={}", unit.replace('\\', "\\\\"))).collect();
    Some(NextStep { advice: String::new(), host: host.to_owned(), command: format!("sudo journalctl{options}") })
}

/// Returns the line of a check's output that names the reason: the last one, or the status of an HTTP check that received a web page.
fn cause_from_output(output: &str) -> String {
    let output = unit_report::text_of(output);
    let (status, body) = split_http_output(output).unwrap_or(("", output));
    let is_web_page = !status.is_empty() && body.trim_start().starts_with('<');
    let line = match body.lines().map(str::trim).rfind(|line| !line.is_empty()) {
        Some(last_line) if !is_web_page => last_line,
        Some(_) | None => status.trim(),
    };
    shorten_to_end(line)
}

/// Shortens a long line to its last words, because the reason is at its end.
fn shorten_to_end(line: &str) -> String {
    let Some((cut, _)) = line.char_indices().rev().nth(CAUSE_CHARS_MAX) else { return line.to_owned() };
    let tail = &line[cut..];
    let whole_words = tail.find(' ').map_or(tail, |space| &tail[space..]);
    format!("…{whole_words}")
}

fn truncate_output(output: &str) -> String {
    output.trim().chars().take(OUTPUT_CHARS_MAX).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use konsul_replication::storage::ScratchState;
    use konsul_state::{
        CatalogWrite, CheckStatus, Command, CommandTimes, FormCluster, Index, KvWrite, Node, Outcome, Registration,
        VERSION_MAX, prepend_times,
    };

    /// A critical check.
    #[derive(Debug, Clone, Copy)]
    pub(in crate::problems) struct CriticalCheck<'a> {
        pub(in crate::problems) host: &'a str,
        /// The id of the service; empty: it is a check of the host.
        pub(in crate::problems) service: &'a str,
        pub(in crate::problems) id: &'a str,
        /// The output, or the reason of a maintenance.
        pub(in crate::problems) output: &'a str,
    }

    #[test]
    fn a_standby_is_no_problem_unless_no_instance_is_active() {
        let standby = |host| CriticalCheck { host, service: "web", id: "unit", output: "waits [state=standby]" };
        let closed = |host| CriticalCheck { host, service: "web", id: "port", output: "refused" };
        for (critical, expected) in [
            (vec![standby("b"), closed("b"), standby("c")], vec![]),
            (
                vec![CriticalCheck { output: "no token [state=failed]", ..standby("b") }],
                vec!["1 of 3 instances of web do not work"],
            ),
            (vec![standby("b"), closed("c")], vec!["1 of 3 instances of web do not work"]),
            (vec![standby("a"), standby("b"), closed("c")], vec!["web has no active instance"]),
            (vec![standby("a"), standby("b"), standby("c")], vec!["web has no active instance"]),
        ] {
            let state = state_with_checks(&[("a", "web"), ("b", "web"), ("c", "web")], &critical, 0);
            let found = find(&state.store().view().unwrap(), &[]).unwrap().problems;
            assert_eq!(found.iter().map(|problem| problem.text.as_str()).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn a_service_that_was_stopped_on_one_host_is_explained_by_the_standby_that_cannot_take_over() {
        let stopped = CriticalCheck { host: "a", service: "web", id: "unit", output: "stopped [state=stopped]" };
        let failed = CriticalCheck { host: "b", output: "no token [state=failed]", ..stopped };
        let state = state_with_checks(&[("a", "web"), ("b", "web")], &[stopped, failed], 0);
        assert_eq!(find(&state.store().view().unwrap(), &[]).unwrap().problems[0].explanation.cause, "no token");
    }

    #[test]
    fn the_cause_of_a_failed_standby_is_that_of_its_holder_and_the_next_step_its_journal() {
        let unit = CriticalCheck { host: "b", service: "web", id: "a", output: "web.service: inactive (dead)" };
        let output = r"no token [state=failed unit=konsul-failover@a\x2db.service]";
        let state =
            state_with_checks(&[("a", "web"), ("b", "web")], &[unit, CriticalCheck { id: "b", output, ..unit }], 0);
        let found = find(&state.store().view().unwrap(), &[]).unwrap().problems.remove(0).explanation;
        assert_eq!(found.cause, "no token");
        assert_eq!(
            found.step.to_string(),
            r"on b: sudo journalctl --unit=konsul-failover@a\\x2db.service --unit=a\\x2db.service"
        );
        assert_eq!(journal_step("b", "text [state=failed unit=a;reboot]"), None);
    }

    #[test]
    fn during_a_move_the_cause_is_that_of_the_host_that_starts_the_service() {
        let stopped = CriticalCheck { host: "a", service: "web", id: "holder", output: "stopped [state=stopped]" };
        let starting = CriticalCheck { host: "b", service: "web", id: "unit", output: "activating (start)" };
        let state = state_with_checks(&[("a", "web"), ("b", "web")], &[stopped, starting], 0);
        let found = find(&state.store().view().unwrap(), &[]).unwrap().problems.remove(0);
        assert_eq!(found.explanation.cause, "activating (start)");
        assert_eq!(found.hosts, ["b", "a"]);
    }

    /// Creates a state with instances, given as host and service, and critical checks since this time.
    pub(in crate::problems) fn state_with_checks(
        instances: &[(&str, &str)],
        critical: &[CriticalCheck<'_>],
        since_ms: u64,
    ) -> ScratchState {
        let scratch = ScratchState::create(&std::env::temp_dir()).unwrap();
        let mut commands = vec![Command::Form(FormCluster { cluster_id: [7; 16], version: VERSION_MAX })];
        for (host, name) in instances {
            let service = konsul_state::Service { id: name, name, ..konsul_state::Service::default() };
            let registration = Registration { service: Some(service), ..Registration::default() };
            commands.push(register(host, registration));
        }
        for CriticalCheck { host, service, id, output } in critical {
            let status = CheckStatus::Critical;
            let check = Check { id, service_id: service, output, notes: output, status, ..Check::default() };
            commands.push(register(host, Registration { checks: vec![check], ..Registration::default() }));
        }
        apply(&scratch, commands, since_ms);
        scratch
    }

    pub(in crate::problems) fn put(scratch: &ScratchState, key: &str, value: &[u8]) {
        apply(scratch, vec![Command::Kv(KvWrite::Set { key: key.as_bytes(), value, flags: 0 })], 1);
    }

    fn apply(scratch: &ScratchState, commands: Vec<Command<'_>>, now_ms: u64) {
        let times = CommandTimes { wall_ms: now_ms, ..CommandTimes::default() };
        let next = scratch.store().view().unwrap().applied_index().unwrap().get() + 1;
        let mut batch = scratch.store().batch().unwrap();
        for (index, command) in (next..).zip(commands) {
            let mut bytes = Vec::new();
            command.encode(&mut bytes);
            let outcome = batch.apply(Index::new(index), &prepend_times(times, &bytes)).unwrap();
            assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        }
        batch.commit().unwrap();
    }

    fn register<'a>(name: &'a str, registration: Registration<'a>) -> Command<'a> {
        let node = Node { name, address: "10.0.0.1", ..Node::default() };
        Command::Catalog(CatalogWrite::Register(Registration { node, ..registration }))
    }

    /// The id of a problem, its severity, and the numbers of instances that do not work and of all.
    type ProblemRow = (String, Severity, u64, u64);

    const NO_PROBLEMS: [ProblemRow; 0] = [];

    /// `critical`: checks, given as host, id of the service and id of the check.
    fn find_problem_rows<'c>(instances: &[(&str, &str)], critical: &[(&'c str, &'c str, &'c str)]) -> Vec<ProblemRow> {
        let failing =
            |(host, service, id): &(&'c str, &'c str, &'c str)| CriticalCheck { host, service, id, output: "refused" };
        let state = state_with_checks(instances, &critical.iter().map(failing).collect::<Vec<_>>(), 0);
        let found = find(&state.store().view().unwrap(), &[]).unwrap();
        found.problems.into_iter().map(|problem| (problem.id, problem.severity, problem.count, problem.total)).collect()
    }

    #[test]
    fn a_failing_service_is_critical_if_no_instance_is_healthy_and_otherwise_a_warning() {
        let on_two = [("a", "web"), ("b", "web"), ("b", "db")];
        assert_eq!(find_problem_rows(&on_two, &[]), NO_PROBLEMS);
        let one = ("service/web".to_owned(), Severity::Warning, 1, 2);
        assert_eq!(find_problem_rows(&on_two, &[("a", "web", "http"), ("a", "web", "tcp")]), [one]);
        let both = ("service/web".to_owned(), Severity::Critical, 2, 2);
        assert_eq!(find_problem_rows(&on_two, &[("a", "web", "http"), ("b", "web", "http")]), [both]);
    }

    #[test]
    fn a_silent_host_is_one_problem_plus_one_per_service_that_is_down() {
        let services = [("a", "web"), ("a", "db"), ("b", "web")];
        let host = ("host/a".to_owned(), Severity::Warning, 2, 2);
        let db = ("service/db".to_owned(), Severity::Critical, 1, 1);
        assert_eq!(find_problem_rows(&services, &[("a", "", SERF_HEALTH)]), [host, db]);
    }

    #[test]
    fn a_service_in_maintenance_is_a_problem_if_no_other_instance_works() {
        let services = [("a", "web"), ("b", "web")];
        let maintained = ("a", "", "_node_maintenance");
        let on_a = ("maintenance/a".to_owned(), Severity::Warning, 0, 0);
        assert_eq!(find_problem_rows(&services, &[maintained, ("a", "", SERF_HEALTH)]), std::slice::from_ref(&on_a));
        let both = ("service/web".to_owned(), Severity::Critical, 2, 2);
        assert_eq!(find_problem_rows(&services, &[maintained, ("b", "web", "http")]), [on_a.clone(), both.clone()]);
        let on_b = ("maintenance/b/web".to_owned(), Severity::Warning, 0, 0);
        assert_eq!(
            find_problem_rows(&services, &[maintained, ("b", "web", "_service_maintenance:web")]),
            [on_b, on_a, both]
        );
    }

    #[test]
    fn the_cause_of_a_failure_is_extracted_from_the_check_output() {
        let url = "HTTP GET http://127.0.0.1/health: 500 Internal Server Error";
        for (output, expected) in [
            (format!("{url} Output: too many connections"), "too many connections".to_owned()),
            (format!("{url} Output: <html>\n<h1>Error</h1>\n</html>"), url.to_owned()),
            (format!("{url} Output: "), url.to_owned()),
            ("Traceback:\n  File x\nKeyError: 'db'\n\n".to_owned(), "KeyError: 'db'".to_owned()),
            (String::new(), String::new()),
        ] {
            assert_eq!(cause_from_output(&output), expected, "{output}");
        }
        let long = cause_from_output(&format!("{} too many connections", "word ".repeat(200)));
        assert!(long.starts_with("… word") && long.ends_with("too many connections"), "{long}");
    }
}

//! Jobs of `konsulctl lock --once-per` whose last run has failed, or that have missed a whole period.
//!
//! The record in the key of a job decides, and not a check of its unit: systemd forgets a failure at the reboot that has killed the job.

use crate::acl::AclGuard;
use konsul_api::kv::{JOBS_PREFIX, JobRun};
use konsul_api::problems::{Explanation, Problem, ProblemReason, Severity};
use konsul_api::text::escape_single_line;
use konsul_api::time::parse_rfc3339;
use konsul_state::{Entry, StateError, View};

/// Followed by the key of a job, the id of its problem.
const ID_PREFIX: &str = "job/";
/// The same for a job whose key the client may not read. The create index of the key follows.
pub(super) const HIDDEN_ID_PREFIX: &str = "job/#";
/// A record has about 200 bytes. A larger value is something else, and is not parsed.
const RECORD_BYTES_MAX: usize = 1_024;
/// The longest name in DNS.
const HOST_NAME_BYTES_MAX: usize = 253;
/// Bounds the search, because an application may use the prefix for a queue.
const SEARCHED_KEYS_MAX: usize = 10_000;
/// Keeps a job with a short period from being overdue after a long run, or during a reboot.
const OVERDUE_GRACE_MS: u64 = 15 * 60_000;

pub(super) fn find_problems(view: &View, guard: &AclGuard, now_ms: u64) -> Result<Vec<Problem>, StateError> {
    let entries = view.kv_entries_after(JOBS_PREFIX.as_bytes(), None)?.take(SEARCHED_KEYS_MAX);
    entries.filter_map(|entry| entry.map(|entry| problem_of(&entry, guard, now_ms)).transpose()).collect()
}

fn is_host_name(text: &str) -> bool {
    (1..=HOST_NAME_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// What is wrong with the last run of a job.
struct JobFailure {
    /// Completes a sentence about the job, such as "was killed on n4".
    event: String,
    since: Option<u64>,
    cause: &'static str,
}

/// Returns `None` if the job is not overdue, and either still runs or has succeeded with a start that is not in the future.
fn failure_of(run: &JobRun, is_running: bool, now_ms: u64) -> Option<JobFailure> {
    let JobRun { host, started, exit_code, next_due_by } = run;
    let deadline_ms = next_due_by.as_deref().and_then(parse_rfc3339).map(|due_ms| due_ms + OVERDUE_GRACE_MS);
    let overdue_since = deadline_ms.filter(|at_ms| *at_ms <= now_ms);
    if is_running {
        return overdue_since.map(|since| JobFailure {
            event: format!("is still running on {host}, and has missed a period"),
            since: Some(since),
            cause: "all hosts wait for its lock; if it hangs, stop it there",
        });
    }
    let started_ms = parse_rfc3339(started);
    if started_ms.is_some_and(|started_ms| started_ms > now_ms + OVERDUE_GRACE_MS) {
        return Some(JobFailure {
            event: format!("has run on {host} with a clock that was ahead"),
            since: None,
            cause: "no host runs it before that time; correct the clock, and delete its key",
        });
    }
    let cause = "its next run ends this problem, and so does deleting its key";
    match exit_code {
        Some(0) => {
            overdue_since.map(|since| JobFailure { event: "has missed a period".to_owned(), since: Some(since), cause })
        }
        Some(code) => {
            Some(JobFailure { event: format!("has failed on {host} with code {code}"), since: started_ms, cause })
        }
        None => Some(JobFailure {
            event: format!("was killed on {host}"),
            since: started_ms,
            cause: "if its host is only cut off, it may still finish; otherwise its next run ends this problem, and so does \
                    deleting its key",
        }),
    }
}

/// Returns the problem of the job with this key; `None`: it has none, or the entry is not the record of a job.
fn problem_of(entry: &Entry<'_>, guard: &AclGuard, now_ms: u64) -> Option<Problem> {
    if entry.lock_index == 0 || entry.value.len() > RECORD_BYTES_MAX {
        return None;
    }
    let mut run: JobRun = serde_json::from_slice(entry.value).ok()?;
    // Any client that may write the key chooses this text.
    if !is_host_name(&run.host) {
        run.host = "unknown".to_owned();
    }
    let JobFailure { event, since, cause } = failure_of(&run, entry.session.is_some(), now_ms)?;
    let (id, text) = if guard.may_see_key(entry.key) {
        let key = escape_single_line(entry.key);
        (format!("{ID_PREFIX}{key}"), format!("the job {key} {event}"))
    } else {
        (format!("{HIDDEN_ID_PREFIX}{}", entry.create_index.get()), format!("a job {event}"))
    };
    Some(Problem {
        hosts: vec![run.host.clone()],
        name: run.host,
        since,
        explanation: Explanation { cause: cause.to_owned(), ..Explanation::default() },
        ..Problem::new(id, ProblemReason::JobFailed, Severity::Warning, text)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_api::acl::AgentEnforcedPermissions;
    use konsul_state::Index;

    fn problem_text(value: &str, lock_index: u64, session: Option<[u8; 16]>, guard: &AclGuard) -> Option<String> {
        let index = Index::new(1);
        let entry = Entry {
            key: b"jobs/a",
            value: value.as_bytes(),
            flags: 0,
            lock_index,
            session,
            create_index: index,
            modify_index: index,
        };
        problem_of(&entry, guard, parse_rfc3339("2026-01-03T03:00:00Z").unwrap()).map(|problem| problem.text)
    }

    #[test]
    fn a_problem_contains_neither_a_hidden_key_nor_an_invalid_host_name() {
        let record = |host: &str| format!(r#"{{"host":"{host}","started":"2026-01-01T02:00:00Z"}}"#);
        let no_keys = AclGuard::from_agent_permissions(&AgentEnforcedPermissions::default());
        assert_eq!(problem_text(&record("n4"), 1, None, &no_keys).unwrap(), "a job was killed on n4");
        for host in ["", r"a\nb", &"x".repeat(HOST_NAME_BYTES_MAX + 1)] {
            let text = problem_text(&record(host), 1, None, &AclGuard::ALLOW_ALL);
            assert_eq!(text.unwrap(), "the job jobs/a was killed on unknown");
        }
        assert_eq!(problem_text(&record(&"x".repeat(500_000)), 1, None, &AclGuard::ALLOW_ALL), None);
    }

    #[test]
    fn a_run_in_the_future_is_a_problem() {
        let text = |time| {
            let record = format!(r#"{{"host":"n4","started":"2026-01-03T{time}Z","exit_code":0}}"#);
            problem_text(&record, 1, None, &AclGuard::ALLOW_ALL)
        };
        assert_eq!(text("03:01:00"), None);
        assert_eq!(text("04:00:00").unwrap(), "the job jobs/a has run on n4 with a clock that was ahead");
    }

    #[test]
    fn a_run_that_has_ended_without_success_is_a_problem_and_so_is_a_missed_period() {
        let text = |rest: &str, lock_index, session| {
            let value = format!(r#"{{"host":"n4","started":"2026-01-01T02:00:00Z"{rest}}}"#);
            problem_text(&value, lock_index, session, &AclGuard::ALLOW_ALL)
        };
        assert_eq!(text(r#","exit_code":9"#, 1, None).unwrap(), "the job jobs/a has failed on n4 with code 9");
        assert_eq!(text("", 1, None).unwrap(), "the job jobs/a was killed on n4");
        assert_eq!(text(r#","exit_code":0"#, 1, None), None);
        let due = |time| text(&format!(r#","exit_code":0,"next_due_by":"2026-01-03T{time}Z""#), 1, None);
        assert_eq!(due("02:00:00").unwrap(), "the job jobs/a has missed a period");
        assert_eq!(due("02:59:00"), None);
        let running = |time| text(&format!(r#","next_due_by":"2026-01-03T{time}Z""#), 1, Some([1; 16]));
        assert_eq!(running("02:00:00").unwrap(), "the job jobs/a is still running on n4, and has missed a period");
        assert_eq!(running("02:59:00"), None);
        assert_eq!(text("", 1, Some([1; 16])), None);
        assert_eq!(text("", 0, None), None);
        assert_eq!(text("not JSON", 1, None), None);
    }
}

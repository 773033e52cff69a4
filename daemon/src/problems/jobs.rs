//! Jobs of `konsulctl lock --once-per` whose last run has failed, or that have missed a whole period.
//!
//! The record in the key of a job decides, and not a check of its unit: systemd forgets a failure at the reboot that has killed the job.

use konsul_api::kv::{JOBS_PREFIX, JobRun};
use konsul_api::problems::{Explanation, Problem, ProblemReason, Severity};
use konsul_api::text::escape_single_line;
use konsul_api::time::parse_rfc3339;
use konsul_state::{Entry, StateError, View};

/// Followed by the key of a job, the id of its problem.
pub(super) const ID_PREFIX: &str = "job/";
/// Bounds the search, because an application may use the prefix for a queue.
const SEARCHED_KEYS_MAX: usize = 10_000;
/// Keeps a job with a short period from being overdue after a long run, or during a reboot.
const OVERDUE_GRACE_MS: u64 = 15 * 60_000;

pub(super) fn find_problems(view: &View, now_ms: u64) -> Result<Vec<Problem>, StateError> {
    let entries = view.kv_entries_after(JOBS_PREFIX.as_bytes(), None)?.take(SEARCHED_KEYS_MAX);
    entries.filter_map(|entry| entry.map(|entry| problem_of(&entry, now_ms)).transpose()).collect()
}

fn problem_of(entry: &Entry<'_>, now_ms: u64) -> Option<Problem> {
    // The key was never locked, or the job is running.
    if entry.lock_index == 0 || entry.session.is_some() {
        return None;
    }
    let JobRun { host, started, exit_code, next_due_by } = serde_json::from_slice(entry.value).ok()?;
    let key = escape_single_line(entry.key);
    let host = escape_single_line(host.as_bytes());
    let overdue_ms = next_due_by.as_deref().and_then(parse_rfc3339).map(|due_ms| due_ms + OVERDUE_GRACE_MS);
    let (text, since) = match exit_code {
        Some(0) => (format!("the job {key} has missed a period"), Some(overdue_ms.filter(|at_ms| *at_ms <= now_ms)?)),
        Some(code) => (format!("the job {key} has failed on {host} with code {code}"), parse_rfc3339(&started)),
        None => (format!("the job {key} was killed on {host}"), parse_rfc3339(&started)),
    };
    let cause = "its next run ends this problem, and so does deleting its key".to_owned();
    Some(Problem {
        hosts: vec![host.clone()],
        name: host,
        since,
        explanation: Explanation { cause, ..Explanation::default() },
        ..Problem::new(format!("{ID_PREFIX}{key}"), ProblemReason::JobFailed, Severity::Warning, text)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_state::Index;

    #[test]
    fn a_run_that_has_ended_without_success_is_a_problem_and_so_is_a_missed_period() {
        let text = |rest: &str, lock_index, session| {
            let value = format!(r#"{{"host":"n4","started":"2026-01-01T02:00:00Z"{rest}}}"#);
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
            problem_of(&entry, parse_rfc3339("2026-01-03T03:00:00Z").unwrap()).map(|problem| problem.text)
        };
        assert_eq!(text(r#","exit_code":9"#, 1, None).unwrap(), "the job jobs/a has failed on n4 with code 9");
        assert_eq!(text("", 1, None).unwrap(), "the job jobs/a was killed on n4");
        assert_eq!(text(r#","exit_code":0"#, 1, None), None);
        let due = |time| text(&format!(r#","exit_code":0,"next_due_by":"2026-01-03T{time}Z""#), 1, None);
        assert_eq!(due("02:00:00").unwrap(), "the job jobs/a has missed a period");
        assert_eq!(due("02:59:00"), None);
        assert_eq!(text("", 1, Some([1; 16])), None);
        assert_eq!(text("", 0, None), None);
        assert_eq!(text("not JSON", 1, None), None);
    }
}

//! Hosts that work, but whose configuration is wrong.

use konsul_api::catalog::DEFINITIONS_CHECK;
use konsul_api::problems::{Explanation, Problem, ProblemKind, Severity};
use konsul_state::{Origin, StateError, View};

/// Returns one problem for each host that ignores files with definitions. The host reports them in a check that passes.
pub(super) fn ignored_files(view: &View) -> Result<Vec<Problem>, StateError> {
    let mut found = Vec::new();
    for node in view.nodes()? {
        let host = node.value.name;
        let Some(row) = view.check(host, DEFINITIONS_CHECK)?.filter(|row| row.value.origin == Origin::File) else {
            continue;
        };
        let explanation = Explanation {
            cause: row.value.output.lines().next().unwrap_or_default().to_owned(),
            next: format!("on {host}: sudo konsuld --check-config"),
            ..Explanation::default()
        };
        let problem = of_host(host, DEFINITIONS_CHECK, format!("{host} ignores a file with service definitions"));
        found.push(Problem { output: row.value.output.to_owned(), explanation, ..problem });
    }
    Ok(found)
}

fn of_host(host: &str, subject: &str, text: String) -> Problem {
    Problem {
        name: host.to_owned(),
        hosts: vec![host.to_owned()],
        ..Problem::new(format!("{subject}/{host}"), ProblemKind::Host, Severity::Warning, text)
    }
}

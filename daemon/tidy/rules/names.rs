//! Checks that names say their role.

use super::{line_of, sources, words};

/// The name of a `Duration` constant has one of these words, and says what it applies to.
const ROLES: &str = "AGE BACKOFF DELAY DURATION INTERVAL JITTER LAG LIFETIME MARGIN PERIOD RETENTION SKEW THRESHOLD TIME TIMEOUT \
                     TTL VALIDITY WAIT WINDOW";
const UNITS: [&str; 6] = ["SECOND", "MINUTE", "HOUR", "DAY", "WEEK", "YEAR"];

/// Returns the `Duration` constants that hide their role, each with its line.
fn unclear_durations(code: &str) -> Vec<(usize, &str)> {
    let durations = words(code, "const").chain(words(code, "static")).filter_map(|at| {
        let (name, rest) = code[at..].lines().next()?.split_once(' ')?.1.split_once(": ")?;
        let kind = rest.split(['=', ';', ',']).next()?;
        let is_duration = name == name.to_uppercase() && words(kind, "Duration").next().is_some();
        is_duration.then(|| (line_of(code, at), name))
    });
    let has_role = |name: &str| name.contains('_') && name.split('_').any(|word| ROLES.split(' ').any(|it| it == word));
    durations.filter(|(_, name)| !has_role(name) && !UNITS.contains(name)).collect()
}

#[test]
fn each_duration_constant_names_its_role() {
    let planted = "const LOOK: Duration = A;\nconst TIMEOUT: time::Duration = A;\nconst JOIN_TIMEOUT: Duration = A;\nconst N: u8 = 1;";
    assert_eq!(unclear_durations(planted), [(1, "LOOK"), (2, "TIMEOUT")]);
    let planted = "const AGAIN: [Duration; 2];\nstatic REST: Option<Duration> = A;\nconst fn f(a: Duration) {}";
    assert_eq!(unclear_durations(planted), [(1, "AGAIN"), (2, "REST")]);
    let mut wrong = Vec::new();
    for source in sources().iter().filter(|it| it.path.contains("/src/") && !it.path.contains("/test")) {
        let found = unclear_durations(&source.non_test_code).into_iter();
        wrong.extend(found.map(|(line, name)| format!("{}:{line}: {name}", source.path)));
    }
    assert!(wrong.is_empty(), "name them like JOIN_TIMEOUT, with one of {ROLES}:\n{}", wrong.join("\n"));
}

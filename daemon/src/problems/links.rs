//! Links to other datacenters that do not work, or that prepared queries lack.

use super::summary::join_names;
use crate::acl::AclGuard;
use konsul_api::link::{LinkHealth, LinkInfo};
use konsul_api::number::to_u64;
use konsul_api::prepared_query::{Failover, PreparedQuery};
use konsul_api::problems::{Explanation, Problem, ProblemReason, Severity};
use konsul_api::text::escape_single_line;
use konsul_state::{Level, Resource, StateError, View};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the problem of a link on which requests fail. A server that does not answer has a problem of its own.
pub(super) fn problem(link: &LinkInfo) -> Option<Problem> {
    let name = &link.datacenter;
    let servers = &link.outgoing.as_ref()?.servers;
    let down: Vec<&LinkHealth> = servers.iter().filter(|server| server.state.is_down()).collect();
    let first = down.iter().min_by_key(|server| server.since)?;
    let hosts: Vec<String> = down.iter().map(|server| server.server.clone()).collect();
    let place = if down.len() < servers.len() { format!(" on {}", hosts.join(", ")) } else { String::new() };
    let text = format!("the link to {name} is down{place}");
    Some(Problem {
        name: name.clone(),
        hosts,
        count: to_u64(down.len()),
        total: to_u64(servers.len()),
        since: first.since,
        explanation: Explanation { cause: first.cause.clone(), ..Explanation::default() },
        ..Problem::new(format!("link/{name}"), ProblemReason::LinkDown, Severity::Warning, text)
    })
}

/// A part of a query's failover that leads nowhere.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum MissingLink {
    /// The query asks the nearest datacenters, and there is no link at all.
    ToNearest,
    /// The name is in lower case.
    To(String),
}

/// Returns one problem for each missing link. `guard` only hides the names of queries.
pub(super) fn failover_problems(view: &View, guard: &AclGuard, own: &str) -> Result<Vec<Problem>, StateError> {
    let linked = view.linked_datacenters()?;
    let mut queries_by_link: BTreeMap<MissingLink, Vec<String>> = BTreeMap::new();
    for row in view.prepared_queries()? {
        // Each execution reports a damaged definition.
        let Ok(query) = serde_json::from_str::<PreparedQuery>(row.value.definition) else { continue };
        for missing in missing_links(&query.service.failover, own, &linked) {
            queries_by_link.entry(missing).or_default().push(query.name.clone());
        }
    }
    Ok(queries_by_link.into_iter().map(|(missing, queries)| failover_problem(&missing, queries, guard)).collect())
}

fn missing_links(failover: &Failover, own: &str, linked: &[String]) -> BTreeSet<MissingLink> {
    let is_known = |name: &str| own.eq_ignore_ascii_case(name) || linked.iter().any(|it| it.eq_ignore_ascii_case(name));
    let unknown = failover.datacenters.iter().flatten().filter(|name| !is_known(name));
    let nearest = (failover.nearest_n > 0 && linked.is_empty()).then_some(MissingLink::ToNearest);
    unknown.map(|name| MissingLink::To(name.to_ascii_lowercase())).chain(nearest).collect()
}

fn failover_problem(missing: &MissingLink, mut queries: Vec<String>, guard: &AclGuard) -> Problem {
    queries.sort();
    let is_named = |name: &String| !name.is_empty() && guard.allows(Resource::Query, name.as_bytes(), Level::Read);
    let subject = match (queries.len(), queries.iter().all(is_named)) {
        (1, true) => format!("the prepared query {}", queries[0]),
        (1, false) => "a prepared query".to_owned(),
        (_, true) => format!("the prepared queries {}", join_names(&queries)),
        (count, false) => format!("{count} prepared queries"),
    };
    let (id, target) = match missing {
        MissingLink::ToNearest => {
            ("failover".to_owned(), "the nearest datacenters, because there is no link".to_owned())
        }
        // A client has chosen the name.
        MissingLink::To(name) => {
            let name = escape_single_line(format!("{name:.63}").as_bytes());
            (format!("failover/{name}"), format!("{name}, to which there is no link"))
        }
    };
    let text = format!("{subject} cannot fail over to {target}");
    Problem::new(id, ProblemReason::FailoverWithoutLink, Severity::Warning, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failover_is_reported_as_far_as_it_lacks_a_link() {
        let missing = |nearest_n, named: &str, linked: &str| {
            let names = |list: &str| list.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
            let failover = Failover { nearest_n, datacenters: Some(names(named)) };
            Vec::from_iter(missing_links(&failover, "dc1", &names(linked)))
        };
        assert_eq!(missing(0, "dc1", ""), []);
        assert_eq!(missing(2, "DC2", "dc2"), []);
        assert_eq!(missing(2, "", ""), [MissingLink::ToNearest]);
        assert_eq!(missing(0, "dc2 DC3 dc3", "dc2"), [MissingLink::To("dc3".to_owned())]);
    }
}

//! Decides what fails now. Knows nothing about: HTTP.
//!
//! `catalog` finds services and hosts that do not work, `cluster` members, backups and certificates that need an operator, `disks` a lack
//! of space or speed, `settings` hosts with a wrong configuration, and `split` a second cluster after a recovery. `summary` says which one
//! explains which, and puts them into words, so that the page, notifications and `konsulctl` say the same. All are pure functions,
//! except that `two_voters` keeps a record. Their limits are those of the alerts in `grafana/alerts`.

mod backups;
mod catalog;
mod cluster;
mod disks;
mod settings;
mod split;
mod summary;
#[cfg(test)]
mod tests;
mod two_voters;

use crate::acl::{Guard, Visibility, api_mode};
use crate::backup::{BackupRun, LastReports, failures};
use crate::cluster::datacenter::MemberDatacenter;
use crate::raft::MemberFault;
use cluster::Times;
use konsul_api::cluster::{ClusterStatus, Member, MemberState};
use konsul_api::kv::NOTIFICATIONS_KEY;
use konsul_api::number::to_u64;
use konsul_api::problems::{ClusterSummary, HiddenScope, Problem, ProblemKind, Problems, Reason};
use konsul_state::{Level, Resource, StateError, View};
use std::collections::{BTreeMap, BTreeSet};
use summary::{Gaps, SERVICES, Summary};

pub(crate) use cluster::Certificates;
pub(crate) use two_voters::record_two_voters;

/// The most problems in a response without `?all`.
pub(crate) const PROBLEMS_MAX: usize = 100;

/// What the response depends on besides the replicated state.
pub(crate) struct Facts {
    pub(crate) status: ClusterStatus,
    /// The members with a full or stalled disk, by name.
    pub(crate) disks: BTreeMap<String, MemberFault>,
    /// The description of a state that has reached its size limit.
    pub(crate) full_state: Option<String>,
    pub(crate) certificates: Certificates,
    /// The ids of the silent members that are meant to stay learners.
    pub(crate) learners: BTreeSet<u64>,
    pub(crate) datacenter: String,
    /// The names of the datacenter that the members use, the oldest member first.
    pub(crate) datacenters: Vec<MemberDatacenter>,
    pub(crate) now_ms: u64,
    /// The most problems in the response.
    pub(crate) problems_max: usize,
}

/// Returns the problems that the client may see. The caller adds the newest changes of keys.
pub(crate) fn visible_problems(
    view: &View,
    guard: &Guard,
    facts: &Facts,
    reported: &LastReports,
) -> Result<Problems, StateError> {
    let Facts { status, datacenter, now_ms, .. } = facts;
    let mut found = all_problems(view, facts, reported)?;
    let is_operator = guard.require(Resource::Operator, b"", Level::Read).is_ok();
    if !is_operator {
        found = found.into_iter().filter_map(|problem| redacted(problem, guard)).collect();
        guard.mark_filtered();
    }
    let gaps = Gaps { hidden: if is_operator { Vec::new() } else { hidden(guard) }, unknown: unknown(status) };
    let Summary { headline, mut problems, planned } = Summary::of(found, &gaps, *now_ms);
    let count = to_u64(problems.len());
    problems.truncate(facts.problems_max);
    let time = |done: Option<BackupRun>| done.filter(|_| is_operator).map(|done| done.time_ms);
    let is_working = |member: &&Member| member.state == Some(MemberState::Alive);
    let cluster = ClusterSummary {
        id: is_operator.then(|| status.cluster_id.clone()),
        name: datacenter.clone(),
        members: to_u64(status.members.len()),
        working: to_u64(status.members.iter().filter(is_working).count()),
        may_fail: u64::from(status.failure_tolerance),
        leader: status.leader.as_ref().filter(|_| is_operator).map(|leader| leader.name.clone()),
        last_backup: time(reported.saved),
        last_backup_test: time(reported.verified),
        acl: api_mode(view.acl_mode()?),
    };
    let Gaps { hidden, unknown } = gaps;
    Ok(Problems { headline, count, problems, planned, hidden, unknown, cluster, changes: Vec::new() })
}

/// Returns the reason of each problem that an operator sees.
pub(crate) fn reasons(view: &View, facts: &Facts) -> Result<Vec<Reason>, StateError> {
    let found = all_problems(view, facts, &LastReports::of(view)?)?;
    let Summary { problems, .. } = Summary::of(found, &Gaps::default(), facts.now_ms);
    Ok(problems.iter().filter_map(|problem| problem.reason).collect())
}

fn all_problems(view: &View, facts: &Facts, reported: &LastReports) -> Result<Vec<Problem>, StateError> {
    let Facts { status, certificates, now_ms, .. } = facts;
    let catalog = catalog::find(view, &status.members)?;
    let times = Times { now_ms: *now_ms, cluster_age_ms: view.last_command_times()?.cluster_ms };
    let (notifications, _) = view.kv_get(NOTIFICATIONS_KEY.as_bytes())?;
    let mut found = catalog.problems;
    found.extend(cluster::members(status, &catalog.maintained, &facts.learners, *now_ms));
    disks::name(&mut found, status, &facts.disks);
    found.extend(facts.full_state.as_deref().map(disks::full_state));
    found.extend(settings::ignored_files(view)?);
    found.extend(two_voters::find(two_voters::recorded(view)?.0, status));
    found.extend(split::find(view)?);
    found.extend(settings::other_datacenters(&facts.datacenters));
    found.extend(cluster::backups(reported, times));
    found.extend(backups::failed_jobs(failures(view)?, &status.members));
    found.extend(backups::settings(view, &status.members)?);
    found.extend(notifications.and_then(|record| cluster::messages(record.value, *now_ms)));
    found.extend(certificates.problems(&status.node.name, *now_ms));
    Ok(found)
}

/// Returns the part of a problem that a client may see without the permission to read everything about the cluster.
fn redacted(mut problem: Problem, guard: &Guard) -> Option<Problem> {
    match problem.kind {
        ProblemKind::Service if guard.shows_service(&problem.name) => {
            // The output is that of the first host.
            if problem.hosts.first().is_some_and(|host| !guard.shows_node(host)) {
                problem.output.clear();
                problem.explanation.cause.clear();
            }
            problem.hosts.retain(|host| guard.shows_node(host));
            Some(problem)
        }
        ProblemKind::Host | ProblemKind::Member => guard.shows_node(&problem.name).then_some(problem),
        ProblemKind::Maintenance => {
            let is_shown = problem
                .hosts
                .iter()
                .all(|host| guard.shows_node(host) && (*host == problem.name || guard.shows_service(&problem.name)));
            is_shown.then_some(problem)
        }
        ProblemKind::Service
        | ProblemKind::Quorum
        | ProblemKind::Backup
        | ProblemKind::Certificate
        | ProblemKind::Notification => None,
    }
}

/// Lists what a client may not see without the permission to read everything about the cluster.
fn hidden(guard: &Guard) -> Vec<HiddenScope> {
    let of = |resource, all: &str| {
        let what = match guard.visibility(resource) {
            Visibility::Everything => return None,
            Visibility::Part => format!("some {all}"),
            Visibility::Nothing => all.to_owned(),
        };
        Some(HiddenScope { what, right: format!("{}:read", resource.keyword()) })
    };
    let cluster = of(Resource::Operator, "backups, certificates and the leader");
    of(Resource::Service, SERVICES).into_iter().chain(of(Resource::Node, "hosts")).chain(cluster).collect()
}

/// Lists what this node cannot know at the moment.
fn unknown(status: &ClusterStatus) -> Vec<String> {
    let why = match (&status.leader, status.healthy) {
        (None, _) => "without a leader, changes of services and hosts are not recorded",
        (Some(_), None) => "the leader has not reported yet which members work",
        (Some(_), Some(_)) => return Vec::new(),
    };
    vec![why.to_owned()]
}

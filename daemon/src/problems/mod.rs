//! Decides what fails now. Knows nothing about: HTTP.
//!
//! `catalog` finds services and hosts that do not work, `cluster` members, backups and certificates that need an operator, `disks` a lack
//! of space or speed, `settings` hosts with a wrong configuration, `jobs` failed jobs, `links` lost datacenters,
//! `former_names` what a rename of the datacenter has left behind, `reboots` hosts that reboot or wait to,
//! `tokens` access tokens that expire soon or are not required, and `split_brain` a second cluster after a recovery.
//!
//! `summary` says which one explains which, and puts them into words, so that the page, notifications and `konsulctl` say the same. All
//! are pure functions, except that `two_voters`, `former_names` and `shared_settings` keep records.
//! Their limits are those of the alerts in `grafana/alerts`.

mod backups;
mod catalog;
mod cluster;
mod disks;
mod former_names;
mod jobs;
mod limits;
mod links;
mod reboots;
mod settings;
mod shared_settings;
mod split_brain;
mod summary;
#[cfg(test)]
mod tests;
mod tokens;
mod two_voters;
mod wording;

use crate::acl::{AclGuard, Visibility, api_mode, is_enforced_anonymous, may_see_check_details};
use crate::backup::{LastBackupRuns, are_backups_only_on_servers, read_failures};
use crate::cluster::datacenter::MemberDatacenter;
use crate::cluster::replaced_servers::ReplacedServers;
use crate::cluster_settings;
use crate::restart::reboot;
use cluster::NowAndClusterAge;
use konsul_api::cluster::{ClusterStatus, Member, MemberState};
use konsul_api::kv::NOTIFICATIONS_KEY;
use konsul_api::link::LinkInfo;
use konsul_api::number::to_u64;
use konsul_api::problems::{ClusterSummary, HiddenByAcl, Problem, ProblemKind, ProblemReason, Problems};
use konsul_replication::raft::MemberFault;
use konsul_state::{Level, Resource, StateError, View};
use std::collections::{BTreeMap, BTreeSet};
use summary::{ALL_SERVICES_SCOPE, MissingInformation, Summary};

pub(crate) use cluster::CertificateExpiries;
pub(crate) use former_names::record_datacenter_name;
pub(crate) use shared_settings::{SharedSetting, record_shared_settings};
pub(crate) use two_voters::record_two_voters;

/// The most problems in a response without `?all`.
pub(crate) const PROBLEMS_MAX: usize = 100;

/// What the response depends on besides the replicated state.
pub(crate) struct ProblemInputs {
    pub(crate) status: ClusterStatus,
    /// The faults that members report of themselves, by name.
    pub(crate) faults_by_member: BTreeMap<String, Vec<MemberFault>>,
    /// The name of a leader that answers this node, but whose own messages do not arrive.
    pub(crate) unheard_leader: Option<String>,
    /// The description of a state that has reached its size limit.
    pub(crate) state_full_message: Option<String>,
    pub(crate) cert_expiries: CertificateExpiries,
    /// The ids of the silent members that are meant to stay learners.
    pub(crate) permanent_learner_ids: BTreeSet<u64>,
    pub(crate) datacenter: String,
    /// The names of the datacenter that the members use, the oldest member first.
    pub(crate) member_datacenters: Vec<MemberDatacenter>,
    pub(crate) links: Vec<LinkInfo>,
    pub(crate) now_ms: u64,
    /// The most problems in the response.
    pub(crate) problems_max: usize,
}

/// Returns the problems that the client may see. The caller adds the newest changes of keys.
pub(crate) fn visible_problems(
    view: &View,
    guard: &AclGuard,
    facts: &ProblemInputs,
    reported: &LastBackupRuns,
) -> Result<Problems, StateError> {
    let ProblemInputs { status, now_ms, .. } = facts;
    let mut found = all_problems(view, guard, facts, reported)?;
    let is_operator = guard.require(Resource::Operator, b"", Level::Read).is_ok();
    if !is_operator {
        found = found.into_iter().filter_map(|problem| redacted(problem, guard)).collect();
        guard.mark_filtered();
    }
    let gaps = MissingInformation {
        hidden_by_acl: if is_operator { Vec::new() } else { hidden_scopes(guard) },
        unavailable: unavailable_information(status),
    };
    let Summary { headline, mut problems, planned_maintenance } = Summary::from_problems(found, &gaps, *now_ms);
    let count = to_u64(problems.len());
    problems.truncate(facts.problems_max);
    let cluster = cluster_summary(view, facts, reported, is_operator)?;
    let MissingInformation { hidden_by_acl, unavailable } = gaps;
    Ok(Problems {
        headline,
        count,
        problems,
        planned: planned_maintenance,
        hidden: hidden_by_acl,
        unknown: unavailable,
        cluster,
        changes: Vec::new(),
    })
}

/// Describes the cluster. Only operators see its id, its leader, its backups and its links.
fn cluster_summary(
    view: &View,
    facts: &ProblemInputs,
    reported: &LastBackupRuns,
    is_operator: bool,
) -> Result<ClusterSummary, StateError> {
    let is_working = |member: &&Member| member.state == Some(MemberState::Alive);
    let status = &without_replaced_servers(&facts.status, view)?;
    let mut cluster = ClusterSummary {
        id: None,
        name: facts.datacenter.clone(),
        members: to_u64(status.members.len()),
        working: to_u64(status.members.iter().filter(is_working).count()),
        may_fail: u64::from(status.failure_tolerance),
        leader: None,
        last_backup: None,
        last_backup_test: None,
        backups_only_on_servers: false,
        acl: api_mode(view.acl_mode()?),
        links: Vec::new(),
    };
    if is_operator {
        cluster.id = Some(status.cluster_id.clone());
        cluster.leader = status.leader.as_ref().map(|leader| leader.name.clone());
        cluster.last_backup = reported.saved.map(|run| run.reported_at_ms);
        cluster.last_backup_test = reported.verified.map(|run| run.reported_at_ms);
        cluster.backups_only_on_servers =
            are_backups_only_on_servers(view, |id| status.members.iter().any(|member| member.id == id))?;
        cluster.links.clone_from(&facts.links);
    }
    Ok(cluster)
}

/// Returns the problems that an operator sees, the worst first.
pub(crate) fn problems_for_metrics(view: &View, facts: &ProblemInputs) -> Result<Vec<Problem>, StateError> {
    let found = all_problems(view, &AclGuard::ALLOW_ALL, facts, &LastBackupRuns::read(view)?)?;
    Ok(Summary::from_problems(found, &MissingInformation::default(), facts.now_ms).problems)
}

/// Returns the names in the problem of a service that a scrape may show. It records no refusal, because a scrape needs no permission.
pub(crate) fn visible_in_metrics(problem: &Problem, guard: &AclGuard) -> Option<Problem> {
    if is_enforced_anonymous(guard) {
        return None;
    }
    let is_operator = guard.allows(Resource::Operator, b"", Level::Read);
    let may_read = |resource, name: &str| is_operator || guard.allows(resource, name.as_bytes(), Level::Read);
    if !may_read(Resource::Service, &problem.name) {
        return None;
    }
    let mut visible = problem.clone();
    visible.hosts.retain(|host| may_read(Resource::Node, host));
    Some(visible)
}

/// Collects the problems of all kinds. The order matters where a step receives `found`, because it replaces or explains earlier problems.
///
/// `guard` only hides the names of keys, queries and objects of access control, for which the permission of operators is not enough.
fn all_problems(
    view: &View,
    guard: &AclGuard,
    facts: &ProblemInputs,
    reported: &LastBackupRuns,
) -> Result<Vec<Problem>, StateError> {
    let ProblemInputs { status, cert_expiries, now_ms, .. } = facts;
    let mut catalog = catalog::find(view, &status.members)?;
    let turn = reboot::current_turn(view)?;
    // A host that reboots within its time counts as in maintenance.
    let timely_turn = turn.as_ref().filter(|turn| !turn.is_overdue(*now_ms));
    catalog.hosts_in_maintenance.extend(timely_turn.map(|turn| turn.host.name.to_ascii_lowercase()));
    let times = NowAndClusterAge { now_ms: *now_ms, cluster_age_ms: view.last_command_times()?.cluster_ms };
    let (notifications, _) = view.kv_get(NOTIFICATIONS_KEY.as_bytes())?;
    let mut found = catalog.problems;
    found.extend(cluster::member_problems(
        &without_replaced_servers(status, view)?,
        &catalog.hosts_in_maintenance,
        &facts.permanent_learner_ids,
        *now_ms,
    ));
    if status.leader.is_none()
        && let Some(leader) = &facts.unheard_leader
    {
        cluster::blame_own_host(&mut found, status, leader);
    }
    disks::add_reported_faults(&mut found, status, &facts.faults_by_member);
    found.extend(facts.state_full_message.as_deref().map(disks::state_full_problem));
    found.extend(limits::find_problems(view, *now_ms)?);
    found.extend(settings::ignored_file_problems(view)?);
    found.extend(settings::agent_fault_problems(view)?);
    found.extend(jobs::find_problems(view, guard, *now_ms)?);
    found.extend(two_voters::find_problem(view, status)?);
    found.extend(split_brain::find_problem(view)?);
    found.extend(settings::datacenter_mismatches(&facts.member_datacenters));
    found.extend(former_names::find_problems(view, guard)?);
    found.extend(tokens::find_problem(view, guard, *now_ms)?);
    found.extend(tokens::find_open_cluster(view)?);
    found.extend(shared_settings::find_problems(view, &status.members)?);
    found.extend(facts.links.iter().filter_map(links::problem));
    found.extend(links::failover_problems(view, guard, &facts.datacenter)?);
    found.extend(cluster::overdue_backups(reported, times));
    found.extend(backups::failed_jobs(read_failures(view)?, &status.members));
    found.extend(backups::unencrypted_destinations(view)?);
    // Without a receiver, waiting messages are left over, for example from the restored keys of another cluster.
    if cluster_settings::may_have_receiver(view)? {
        found.extend(notifications.and_then(|record| cluster::undelivered_notifications(record.value, *now_ms)));
    }
    found.extend(cert_expiries.problems(&status.node.name, *now_ms));
    found.extend(reboots::long_waits(&reboot::waiting_hosts(view)?, turn.as_ref(), *now_ms));
    if let Some(turn) = &turn {
        reboots::add_turn(&mut found, view, turn, *now_ms)?;
    }
    Ok(found)
}

/// Returns the status without the silent servers that new ones have replaced.
fn without_replaced_servers(status: &ClusterStatus, view: &View) -> Result<ClusterStatus, StateError> {
    let (record, _) = ReplacedServers::read(view)?;
    let mut status = status.clone();
    status.members.retain(|member| !record.has_replaced(member));
    Ok(status)
}

/// Returns the part of a problem that a client may see without the permission to read everything about the cluster.
fn redacted(mut problem: Problem, guard: &AclGuard) -> Option<Problem> {
    if problem.reason == Some(ProblemReason::RebootOverdue) {
        // The cause names services.
        problem.explanation.cause.clear();
    }
    if problem.reason == Some(ProblemReason::LinkDown) {
        // The cause names addresses of the other datacenter.
        problem.explanation.cause.clear();
        return problem.hosts.iter().all(|host| guard.may_see_node(host)).then_some(problem);
    }
    if problem.id.starts_with(jobs::HIDDEN_ID_PREFIX) {
        return None;
    }
    match problem.kind {
        ProblemKind::Service if guard.may_see_service(&problem.name) => {
            // The output is that of the first host.
            if problem.hosts.first().is_some_and(|host| !guard.may_see_node(host))
                || !may_see_check_details(guard, Resource::Service, &problem.name)
            {
                remove_check_output(&mut problem);
            }
            problem.hosts.retain(|host| guard.may_see_node(host));
            Some(problem)
        }
        ProblemKind::Host | ProblemKind::Member => {
            if problem.kind == ProblemKind::Host && !may_see_check_details(guard, Resource::Node, &problem.name) {
                remove_check_output(&mut problem);
            }
            guard.may_see_node(&problem.name).then_some(problem)
        }
        ProblemKind::Maintenance => {
            // The name is that of the host or, for the maintenance of an instance, that of its service.
            let is_shown = problem.hosts.iter().all(|host| {
                guard.may_see_node(host) && (*host == problem.name || guard.may_see_service(&problem.name))
            });
            is_shown.then_some(problem)
        }
        // A service that the client may not see, or a kind that is only for operators.
        ProblemKind::Service
        | ProblemKind::Quorum
        | ProblemKind::Backup
        | ProblemKind::Certificate
        | ProblemKind::Notification => None,
    }
}

fn remove_check_output(problem: &mut Problem) {
    problem.output.clear();
    problem.explanation.cause.clear();
}

/// Lists what a client may not see without the permission to read everything about the cluster.
fn hidden_scopes(guard: &AclGuard) -> Vec<HiddenByAcl> {
    let scopes = [
        (Resource::Service, ALL_SERVICES_SCOPE),
        (Resource::Node, "hosts"),
        (Resource::Operator, "backups, certificates and the leader"),
    ];
    let mut hidden = Vec::new();
    for (resource, scope) in scopes {
        let what = match guard.visibility(resource) {
            Visibility::Everything => continue,
            Visibility::Part => format!("some {scope}"),
            Visibility::Nothing => scope.to_owned(),
        };
        hidden.push(HiddenByAcl { what, right: format!("{}:read", resource.keyword()) });
    }
    hidden
}

/// Lists what this node cannot know at the moment.
fn unavailable_information(status: &ClusterStatus) -> Vec<String> {
    let why = match (&status.leader, status.healthy) {
        (None, _) => "without a leader, changes of services and hosts are not recorded",
        (Some(_), None) => "the leader has not yet reported which members are healthy",
        (Some(_), Some(_)) => return Vec::new(),
    };
    vec![why.to_owned()]
}

//! Restores the catalog and the prepared queries of another cluster's archive. Current registrations stay unchanged, because they are newer.
//! Missing ones are restored, because applications register themselves when they start, and not when a cluster is restored.

use super::restore::RestoreError;
use crate::checks::is_agent_managed;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use konsul_api::catalog::SHUTDOWN_CHECK_ID;
use konsul_replication::raft::{Consensus, ProposeError};
use konsul_replication::telemetry::chain;
use konsul_state::{
    CatalogWrite, Check, CheckStatus, DecodeError, Deregistration, HostRows, Node, NotApplied, PreparedQuery,
    PreparedQueryWrite, Proposal, Registration, RegistrationOrigin, Row, SERF_HEALTH, Service, StateError, Store, View,
};
use std::collections::{HashMap, HashSet};

/// Hosts written concurrently, so that their log entries share flushes.
const CONCURRENT_HOSTS: usize = 32;
/// Upper bound of the checks in one registration.
const CHECKS_PER_WRITE: usize = 128;

/// The rows of a host that are restored if they are missing.
#[derive(Debug, Clone, Copy)]
pub(super) enum Scope<'s> {
    Everything,
    /// Those that clients have written through the catalog. The host has registered what it runs: it is an agent of this
    /// cluster, or another machine with the archived name.
    CatalogRows,
    /// The instances that clients have registered of the services with these names, which are in lower case.
    Services(&'s [String]),
}

impl Scope<'_> {
    fn has_service(self, service: &Service<'_>) -> bool {
        match self {
            Scope::Everything => true,
            Scope::CatalogRows => !is_agent_managed(service.origin),
            Scope::Services(names) => {
                service.origin != RegistrationOrigin::ConfigFile && names.contains(&service.name.to_ascii_lowercase())
            }
        }
    }
}

/// What a restore has registered.
#[derive(Debug, Clone, Copy, Default)]
pub struct AddedRegistrations {
    pub services: u64,
    /// The writes of services, hosts, checks and prepared queries.
    pub writes: u64,
}

impl AddedRegistrations {
    fn plus(self, more: AddedRegistrations) -> AddedRegistrations {
        AddedRegistrations { services: self.services + more.services, writes: self.writes + more.writes }
    }
}

/// Registers what the archive has and the cluster lacks.
pub async fn restore_registrations(consensus: &Consensus, archive: &Store) -> Result<AddedRegistrations, RestoreError> {
    let nothing = AddedRegistrations::default();
    let names = archive.view().and_then(|view| read_host_names(&view)).map_err(archive_read_error)?;
    let hosts = stream::iter(names).map(|name| async move { restore_host(consensus, archive, &name).await });
    let hosts = hosts.buffer_unordered(CONCURRENT_HOSTS);
    let mut added = hosts.try_fold(nothing, |sum, more| async move { Ok(sum.plus(more)) }).await?;
    for query in archive.view().and_then(|view| read_prepared_queries(&view)).map_err(archive_read_error)? {
        let exists = consensus.state().view().and_then(|view| Ok(view.prepared_query(query.id)?.is_some()));
        if !exists.map_err(archive_read_error)? {
            propose_ignoring_refusal(consensus, &PreparedQueryWrite::Create(query.as_row())).await?;
            added.writes += 1;
        }
    }
    if added.services > 0 {
        tracing::info!(services = added.services, "missing services of the archive were registered again");
    }
    Ok(added)
}

fn archive_read_error(error: StateError) -> RestoreError {
    RestoreError::ReadArchive { why: chain(&error) }
}

fn archive_decode_error(error: DecodeError) -> RestoreError {
    RestoreError::ReadArchive { why: chain(&error) }
}

pub(super) fn read_host_names(view: &View) -> Result<Vec<String>, StateError> {
    Ok(view.nodes()?.iter().map(|row| row.value.name.to_owned()).collect())
}

/// A prepared query that does not borrow from its view.
pub(super) struct OwnedPreparedQuery {
    id: [u8; 16],
    name: String,
    is_template: bool,
    definition: String,
}

impl OwnedPreparedQuery {
    pub(super) fn of(query: PreparedQuery<'_>) -> OwnedPreparedQuery {
        let PreparedQuery { id, name, is_template, definition } = query;
        OwnedPreparedQuery { id, name: name.to_owned(), is_template, definition: definition.to_owned() }
    }

    pub(super) fn as_row(&self) -> PreparedQuery<'_> {
        let OwnedPreparedQuery { id, name, is_template, definition } = self;
        PreparedQuery { id: *id, name, is_template: *is_template, definition }
    }
}

fn read_prepared_queries(view: &View) -> Result<Vec<OwnedPreparedQuery>, StateError> {
    Ok(view.prepared_queries()?.into_iter().map(|row| OwnedPreparedQuery::of(row.value)).collect())
}

/// Writes one registration. A refused one is skipped with a warning, for example because its name now belongs to another one.
async fn propose_ignoring_refusal<P: Proposal>(consensus: &Consensus, proposal: &P) -> Result<(), RestoreError> {
    match consensus.propose(proposal).await {
        Ok(_) => Ok(()),
        Err(ProposeError::NotApplied(NotApplied::Refused(why))) => {
            tracing::warn!(why, "a registration of the archive was not restored");
            Ok(())
        }
        Err(source) => Err(RestoreError::Propose { source }),
    }
}

/// Restores the archived registrations of one host that the cluster lacks. The result also counts those that were refused.
async fn restore_host(consensus: &Consensus, archive: &Store, name: &str) -> Result<AddedRegistrations, RestoreError> {
    let archived = archive.view().and_then(|view| view.host_rows(name)).map_err(archive_read_error)?;
    let now = consensus.state().view().and_then(|view| view.host_rows(name)).map_err(archive_read_error)?;
    let is_agent = consensus.state().view().and_then(|view| Ok(view.agent_host(name)?.is_some()));
    let is_agent = is_agent.map_err(archive_read_error)?;
    let is_other_machine = have_different_addresses(&archived, &now).map_err(archive_decode_error)?;
    let scope = if is_agent || is_other_machine { Scope::CatalogRows } else { Scope::Everything };
    let missing = missing_registrations(&archived, &now, scope).map_err(archive_decode_error)?;
    let mut added = AddedRegistrations::default();
    for registration in missing {
        added.services += u64::from(registration.service.is_some());
        added.writes += 1;
        propose_ignoring_refusal(consensus, &CatalogWrite::Register(registration)).await?;
    }
    Ok(added)
}

fn have_different_addresses(archived: &HostRows, current: &HostRows) -> Result<bool, DecodeError> {
    let both = archived.node()?.zip(current.node()?);
    Ok(both.is_some_and(|(then, now)| then.value.address != now.value.address))
}

/// Returns whether a registration is restored. Those that the leader makes for members are not: it makes them again itself.
fn is_restorable(origin: RegistrationOrigin) -> bool {
    origin != RegistrationOrigin::Cluster
}

/// Returns these ids in the form in which the catalog compares them.
fn lowercase_ids<'i>(ids: impl Iterator<Item = &'i str>) -> HashSet<String> {
    ids.map(str::to_ascii_lowercase).collect()
}

fn missing_services<'h>(archived: Vec<Row<Service<'h>>>, present: &[Row<Service<'_>>]) -> Vec<Service<'h>> {
    let present = lowercase_ids(present.iter().map(|row| row.value.id));
    let is_missing = |id: &str| !present.contains(&id.to_ascii_lowercase());
    let services = archived.into_iter().map(|row| row.value);
    services.filter(|service| is_restorable(service.origin) && is_missing(service.id)).collect()
}

/// Returns the registrations of an archived host that `current` lacks.
pub(super) fn missing_registrations<'h>(
    archived: &'h HostRows,
    current: &HostRows,
    scope: Scope<'_>,
) -> Result<Vec<Registration<'h>>, DecodeError> {
    let Some(node) = archived.node()?.map(|row| row.value) else { return Ok(Vec::new()) };
    let is_host_present = current.node()?.is_some();
    let current_check_ids = lowercase_ids(current.checks()?.iter().map(|row| row.value.id));
    let current_services = current.services()?;
    let current_service_ids = lowercase_ids(current_services.iter().map(|row| row.value.id));
    let mut archived_checks: Vec<Check<'_>> = archived.checks()?.into_iter().map(|row| row.value).collect();
    let was_member = archived_checks.iter().any(|check| check.id == SERF_HEALTH && !is_restorable(check.origin));
    let mut services = missing_services(archived.services()?, &current_services);
    services.retain(|service| scope.has_service(service));
    if is_host_present {
        // The host has registered what its files define now.
        services.retain(|service| service.origin != RegistrationOrigin::ConfigFile);
        archived_checks.retain(|check| check.origin != RegistrationOrigin::ConfigFile);
    }
    if was_member && matches!(scope, Scope::CatalogRows) && have_different_addresses(archived, current)? {
        // DNS would return the address of the new machine for these.
        services.retain(|service| !service.address.is_empty());
    }
    let restored_service_ids = lowercase_ids(services.iter().map(|service| service.id));
    let mut checks = Vec::new();
    for mut check in archived_checks {
        let is_missing = !current_check_ids.contains(&check.id.to_ascii_lowercase());
        let is_of_restored_service = restored_service_ids.contains(&check.service_id.to_ascii_lowercase());
        let is_wanted = match scope {
            Scope::Everything => {
                let is_of_current_service = current_service_ids.contains(&check.service_id.to_ascii_lowercase());
                is_missing && (is_of_restored_service || is_of_current_service || check.service_id.is_empty())
            }
            Scope::CatalogRows => {
                let is_of_host = check.service_id.is_empty() && !is_agent_managed(check.origin);
                is_missing && (is_of_restored_service || is_of_host)
            }
            Scope::Services(_) => is_of_restored_service || (check.service_id.is_empty() && !is_host_present),
        };
        // The instance may be dead, so its host has to run the check first.
        if matches!(scope, Scope::Services(_)) && !check.agent_run_spec.is_empty() {
            check = Check { status: CheckStatus::Critical, output: "", ..check };
        }
        if is_wanted && is_restorable(check.origin) && check.id != SHUTDOWN_CHECK_ID {
            checks.push(check);
        }
    }
    // The id is left out: it may belong to a host that has another name now, and that host would lose it.
    let node = Node { id: "", ..node };
    let mut missing = group_into_registrations(&node, services, checks);
    // An existing host keeps its node, and a missing one is registered first. A former member returns only if it has registrations, and
    // counts as absent until it joins.
    if is_host_present {
        missing.iter_mut().for_each(|registration| registration.skip_node_update = true);
    } else if !was_member {
        missing.insert(0, Registration { node, ..Registration::default() });
    } else if !missing.is_empty() {
        missing.insert(0, Registration { checks: vec![absent_host_check(node.name)], node, ..Registration::default() });
    }
    Ok(missing)
}

/// Returns a registration for each service, followed by those of the remaining checks. An instance gets its checks in the same write,
/// because the repetition of an interrupted restore would not add them.
pub(crate) fn group_into_registrations<'h>(
    node: &Node<'h>,
    services: Vec<Service<'h>>,
    checks: Vec<Check<'h>>,
) -> Vec<Registration<'h>> {
    let mut checks_by_service: HashMap<String, Vec<Check<'h>>> =
        services.iter().map(|service| (service.id.to_ascii_lowercase(), Vec::new())).collect();
    let mut remaining_checks = Vec::new();
    for check in checks {
        match checks_by_service.get_mut(&check.service_id.to_ascii_lowercase()) {
            Some(of_service) if of_service.len() < CHECKS_PER_WRITE => of_service.push(check),
            Some(_) | None => remaining_checks.push(check),
        }
    }
    let mut registrations = Vec::new();
    for service in services {
        let checks = checks_by_service.remove(&service.id.to_ascii_lowercase()).unwrap_or_default();
        registrations.push(Registration {
            node: node.clone(),
            service: Some(service),
            checks,
            ..Registration::default()
        });
    }
    for checks in remaining_checks.chunks(CHECKS_PER_WRITE) {
        registrations.push(Registration { node: node.clone(), checks: checks.to_vec(), ..Registration::default() });
    }
    registrations
}

/// Returns a critical check, which makes the services of a host unavailable until it joins again.
fn absent_host_check(node: &str) -> Check<'_> {
    Check {
        node,
        id: SERF_HEALTH,
        name: "Serf Health Status",
        status: CheckStatus::Critical,
        output: "this host has not joined the cluster again since a restore or a recovery",
        ..Check::default()
    }
}

/// Returns the hosts that were members. In a state that continues with a single member, they count as absent until they join, and keep
/// their registrations. Otherwise the leader would remove them with their services, as it does with members that have left.
pub(super) fn member_hosts(view: &View) -> Result<Vec<HostRows>, StateError> {
    let mut members = Vec::new();
    for name in read_host_names(view)? {
        if view.check(&name, SERF_HEALTH)?.is_some_and(|check| !is_restorable(check.value.origin)) {
            members.push(view.host_rows(&name)?);
        }
    }
    Ok(members)
}

/// Returns the command that marks a host as absent.
pub(super) fn absent_host_registration(host: &HostRows) -> Result<Option<Registration<'_>>, DecodeError> {
    let Some(Row { value: node, .. }) = host.node()? else { return Ok(None) };
    let checks = vec![absent_host_check(node.name)];
    Ok(Some(Registration { checks, node: Node { id: "", ..node }, ..Registration::default() }))
}

/// Turns the members that a forced recovery has excluded into absent hosts, by deregistering each one and registering it again. Their
/// registrations are kept, and they count as absent until they join again.
pub async fn mark_lost_members_absent(consensus: &Consensus) -> Result<(), RestoreError> {
    let lost = consensus.state().view().and_then(|view| other_servers(&view, &consensus.identity().name));
    for host in lost.map_err(archive_read_error)? {
        let registrations =
            missing_registrations(&host, &HostRows::default(), Scope::Everything).map_err(archive_decode_error)?;
        // The leader removes a host without registrations.
        let Some(node) = registrations.first().map(|first| first.node.name) else { continue };
        // This ends the sessions of the host, and removes the rows that described it as a member.
        propose_ignoring_refusal(
            consensus,
            &CatalogWrite::Deregister(Deregistration { node, service_id: "", check_id: "" }),
        )
        .await?;
        for registration in registrations {
            propose_ignoring_refusal(consensus, &CatalogWrite::Register(registration)).await?;
        }
    }
    Ok(())
}

/// Returns the hosts that the catalog has as members, except this one.
fn other_servers(view: &View, own_name: &str) -> Result<Vec<HostRows>, StateError> {
    let mut servers = Vec::new();
    for name in read_host_names(view)? {
        let is_member = view.check(&name, SERF_HEALTH)?.is_some_and(|check| !is_restorable(check.value.origin));
        if is_member && !name.eq_ignore_ascii_case(own_name) && view.agent_host(&name)?.is_none() {
            servers.push(view.host_rows(&name)?);
        }
    }
    Ok(servers)
}

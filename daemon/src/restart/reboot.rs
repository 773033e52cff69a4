//! The turn to reboot: the [restart lock](super::restart_lock) with a longer life.
//!
//! A host takes the turn with the id of its boot, and reports the id of each new boot. The leader ends the turn when the host works as it did
//! before. All of that is in the record, so a new leader knows it, and a power cut of the host is a reboot like any other. A host that needs a
//! reboot has a further record, which only serves to notice that it waits for too long.

use super::reboot_impact::{HealthBaseline, RebootImpact};
use super::restart_lock::{self, HostBoot, RebootTurn, RestartLock, RestartLockError};
use konsul_api::catalog::SHUTDOWN_CHECK_ID;
use konsul_api::reboot::RebootAssessment;
use konsul_replication::raft::{Consensus, Consistency};
use konsul_state::{
    CheckStatus, SERF_HEALTH, StateError, View, WriteClusterRecord, decode_versioned, encode_versioned, fields,
};

/// Followed by the name of the host in lower case. An empty record means that the host does not wait.
const WAIT_KEY_PREFIX: &str = "reboot-wait/";
const WAIT_FORMAT: u8 = 1;

/// A host that needs a reboot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RebootWait {
    pub host: HostBoot,
    pub since_ms: u64,
}

fields!(RebootWait { host, since_ms });

/// A request of a host about its present boot.
#[derive(Debug, Clone, Copy)]
pub struct BootRequest<'r> {
    pub host: &'r str,
    pub boot_id: &'r str,
    pub now_ms: u64,
}

/// How far the host with the turn is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RebootProgress {
    /// It has not booted yet, or does not answer.
    Away,
    /// It has booted, but these checks or services do not work as before.
    Recovering(Vec<String>),
    Recovered,
}

impl BootRequest<'_> {
    /// Returns `None` if the host is not in the catalog.
    fn host_boot(&self, view: &View) -> Result<Option<HostBoot>, StateError> {
        Ok(view.node(self.host)?.map(|row| HostBoot {
            name: row.value.name.to_owned(),
            node_uuid: row.value.id.to_owned(),
            boot_id: self.boot_id.to_owned(),
        }))
    }
}

/// Returns the turn, if this host has it.
fn turn_of<'l>(lock: &'l RestartLock, host: &str) -> Option<&'l RebootTurn> {
    match lock {
        RestartLock::Reboot(turn) => turn.host.name.eq_ignore_ascii_case(host).then_some(turn),
        RestartLock::Restart(_) => None,
    }
}

/// Returns the turn, if any host has it.
pub fn current_turn(view: &View) -> Result<Option<RebootTurn>, StateError> {
    let (lock, _index) = restart_lock::read_lock(view)?;
    Ok(match lock {
        RestartLock::Reboot(turn) => Some(turn),
        RestartLock::Restart(_) => None,
    })
}

/// A question whether a host may reboot.
#[derive(Debug, Clone, Copy)]
pub struct AssessmentRequest<'r> {
    pub host: &'r str,
    pub now_ms: u64,
    /// Whether the timer asks.
    pub is_automatic: bool,
    /// Without this, the catalog is not read while another host has the lock, because thousands of hosts may be waiting.
    pub is_complete: bool,
}

/// Decides whether a host may take the reboot lock.
pub fn assess(view: &View, request: AssessmentRequest<'_>) -> Result<RebootAssessment, StateError> {
    let AssessmentRequest { host, now_ms, is_automatic, is_complete } = request;
    let (lock, _) = restart_lock::read_lock(view)?;
    let held_lock = turn_of(&lock, host).is_some();
    let obstacle = if view.node(host)?.is_none() {
        Some(format!("{host} is not in the catalog yet"))
    } else if held_lock {
        None
    } else {
        lock.describe_holder(now_ms)
    };
    let needs_catalog = obstacle.is_none() || is_complete;
    let impact = if needs_catalog { RebootImpact::of_host(view, host, is_automatic)? } else { RebootImpact::default() };
    Ok(RebootAssessment {
        obstacle: obstacle.or(impact.obstacle),
        interrupted_services: impact.interruptions,
        held_lock,
        active_holders: impact.active_holders,
        uncovered_holders: impact.uncovered_holders,
    })
}

/// Takes the turn unless the assessment has an obstacle. Also returns whether a reboot has begun, which a repeated request does not do.
/// Only a person may reboot a host again that still has the turn of its previous boot.
pub async fn take_turn(
    consensus: &Consensus,
    request: BootRequest<'_>,
    time_limit_ms: u64,
    is_automatic: bool,
) -> Result<(RebootAssessment, bool), RestartLockError> {
    restart_lock::update(consensus, |view, lock| {
        let (assessment, new_turn) = plan_turn(view, &lock, request, time_limit_ms, is_automatic)?;
        let Some(new_turn) = new_turn else { return Ok((None, (assessment, false))) };
        let is_repeated = turn_of(&lock, request.host).is_some_and(|held| held.host == new_turn.host);
        Ok((Some(RestartLock::Reboot(new_turn)), (assessment, !is_repeated)))
    })
    .await
}

/// Assesses the request. Also returns the turn that the host gets, unless there is an obstacle.
fn plan_turn(
    view: &View,
    lock: &RestartLock,
    request: BootRequest<'_>,
    time_limit_ms: u64,
    is_automatic: bool,
) -> Result<(RebootAssessment, Option<RebootTurn>), StateError> {
    let BootRequest { host: name, now_ms, .. } = request;
    let assessment = assess(view, AssessmentRequest { host: name, now_ms, is_automatic, is_complete: false })?;
    let Some(host) = request.host_boot(view)? else { return Ok((assessment, None)) };
    if assessment.obstacle.is_some() {
        return Ok((assessment, None));
    }
    let turn = match turn_of(lock, name) {
        // The host has the turn from an earlier boot.
        Some(held) if held.host != host && is_automatic => {
            let obstacle = Some(format!("{name} has not recovered from its previous reboot"));
            return Ok((RebootAssessment { obstacle, ..assessment }, None));
        }
        // A second reboot may repair what the first one broke, and is measured against the time before the first one.
        Some(held) => RebootTurn { host, has_booted: false, ..held.clone() },
        None => {
            let baseline = HealthBaseline::of_host(view, name)?;
            RebootTurn { host, began_ms: now_ms, due_ms: now_ms + time_limit_ms, has_booted: false, baseline }
        }
    };
    Ok((assessment, Some(turn)))
}

/// Ends the turn of this host if `is_over` agrees. Returns whether it has ended.
pub async fn end_turn(
    consensus: &Consensus,
    host: &str,
    is_over: impl Fn(&View, &RebootTurn) -> Result<bool, StateError>,
) -> Result<bool, RestartLockError> {
    restart_lock::update(consensus, |view, lock| match turn_of(&lock, host) {
        Some(turn) if is_over(view, turn)? => Ok((Some(RestartLock::released()), true)),
        Some(_) | None => Ok((None, false)),
    })
    .await
}

/// Records the present boot of a host. `needs_reboot`: `None` if the host does not say it. Returns whether this boot follows the
/// reboot of a turn that has not ended.
pub async fn report_boot(
    consensus: &Consensus,
    request: BootRequest<'_>,
    needs_reboot: Option<bool>,
) -> Result<bool, RestartLockError> {
    let follows_turn = mark_turn_as_booted(consensus, request).await?;
    update_wait(consensus, request.host, |view, before| next_wait(view, request, needs_reboot, before)).await?;
    Ok(follows_turn)
}

/// If the host took the reboot lock in an earlier boot, records in the lock that it has booted. Returns whether it holds such a lock,
/// even if that was already recorded.
async fn mark_turn_as_booted(consensus: &Consensus, request: BootRequest<'_>) -> Result<bool, RestartLockError> {
    restart_lock::update(consensus, |_, lock| {
        let earlier_turn = turn_of(&lock, request.host).filter(|turn| turn.host.boot_id != request.boot_id);
        let changed_lock = match earlier_turn {
            Some(turn) if !turn.has_booted => {
                Some(RestartLock::Reboot(RebootTurn { has_booted: true, ..turn.clone() }))
            }
            Some(_) | None => None,
        };
        Ok((changed_lock, earlier_turn.is_some()))
    })
    .await
}

/// Returns the wait of a host after its report; `None`: it does not wait.
fn next_wait(
    view: &View,
    request: BootRequest<'_>,
    needs_reboot: Option<bool>,
    before: Option<RebootWait>,
) -> Result<Option<RebootWait>, StateError> {
    let Some(host) = request.host_boot(view)? else { return Ok(None) };
    let wait_of_this_boot = before.filter(|wait| wait.host == host);
    Ok(match needs_reboot {
        Some(true) => Some(wait_of_this_boot.unwrap_or(RebootWait { host, since_ms: request.now_ms })),
        Some(false) => None,
        None => wait_of_this_boot,
    })
}

/// Forgets that a host needs a reboot. Returns whether it did.
pub async fn end_wait(consensus: &Consensus, host: &str) -> Result<bool, RestartLockError> {
    update_wait(consensus, host, |_, _| Ok(None)).await
}

/// Replaces the stored wait of a host with the result of `next`; `None`: it does not wait. Returns whether the record has changed.
async fn update_wait(
    consensus: &Consensus,
    host: &str,
    next: impl FnOnce(&View, Option<RebootWait>) -> Result<Option<RebootWait>, StateError>,
) -> Result<bool, RestartLockError> {
    let key = format!("{WAIT_KEY_PREFIX}{}", host.to_ascii_lowercase());
    let permit = consensus.permit(Consistency::Strong).await?;
    let (value, index) = {
        let view = consensus.view(&permit)?;
        let record = view.cluster_record(key.as_bytes())?;
        let before = record.map(|(value, _)| value).unwrap_or_default();
        let index = record.map_or(0, |(_, index)| index.get());
        let value = match next(&view, decode_wait(before)?)? {
            Some(wait) => encode_versioned(WAIT_FORMAT, &wait),
            None => Vec::new(),
        };
        if value == before {
            return Ok(false);
        }
        (value, index)
    };
    let written = consensus.propose(&WriteClusterRecord { key: key.as_bytes(), value: &value, index }).await?;
    if written.outcome { Ok(true) } else { Err(RestartLockError::TooManyContenders) }
}

fn decode_wait(record: &[u8]) -> Result<Option<RebootWait>, StateError> {
    if record.is_empty() {
        return Ok(None);
    }
    let wait = decode_versioned(WAIT_FORMAT, "wait for a reboot", record);
    wait.map(Some).map_err(|source| StateError::DamagedRecord { table: "records", source })
}

/// Returns the hosts that need a reboot.
pub fn waiting_hosts(view: &View) -> Result<Vec<RebootWait>, StateError> {
    let mut waiting = Vec::new();
    for record in view.cluster_records_under(WAIT_KEY_PREFIX.as_bytes())? {
        let (_key, value, _index) = record?;
        if let Some(wait) = decode_wait(value)?
            && wait.host.is_in_cluster(view)?
        {
            waiting.push(wait);
        }
    }
    Ok(waiting)
}

/// Returns how far the host with the turn is.
pub fn progress(view: &View, turn: &RebootTurn) -> Result<RebootProgress, StateError> {
    let host = &turn.host.name;
    let is_heard = view.check(host, SERF_HEALTH)?.is_some_and(|row| row.value.status == CheckStatus::Passing);
    if !turn.has_booted || !is_heard || view.check(host, SHUTDOWN_CHECK_ID)?.is_some() {
        return Ok(RebootProgress::Away);
    }
    let regressions = turn.baseline.regressions(view, host)?;
    Ok(if regressions.is_empty() { RebootProgress::Recovered } else { RebootProgress::Recovering(regressions) })
}

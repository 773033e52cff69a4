//! Writes the health checks of a host, or of one service on it.

use super::{Service, record_service_change, service_names_of_node};
use crate::changes::WatchKind;
use crate::check::{Check, CheckStatus};
use crate::rows::{self, PutEffect, Row};
use crate::schema::{CHECKS, CHECKS_BY_SERVICE, SERVICES};
use crate::version::{self, VERSION_OF_SAFE_DEFAULTS};
use crate::writes::Writes;
use crate::{Index, StateError, session};

/// Writes a check of an existing host, with the name and the tags of its service. If the check has changed, this also updates the index by
/// service and, if it is critical, ends its sessions. The error text gives the reason for a refusal.
pub(crate) fn put(w: &mut Writes<'_>, index: Index, check: &Check<'_>) -> Result<Result<(), String>, StateError> {
    let service_record = if check.service_id.is_empty() {
        None
    } else {
        let Some(record) = w.tables.at(SERVICES).get(&w.txn, &rows::key(&[check.node, check.service_id]))? else {
            return Ok(Err(format!("Missing service registration on node {:?}", check.node)));
        };
        Some(record.to_vec())
    };
    let service =
        service_record.as_deref().map(rows::decode::<Service<'_>>).transpose().map_err(|e| SERVICES.damaged(e))?;
    let check = match &service {
        Some(service) => {
            Check { service_name: service.value.name, service_tags: service.value.tags.clone(), ..check.clone() }
        }
        None => Check { service_name: "", service_tags: None, ..check.clone() },
    };
    let key = rows::key(&[check.node, check.id]);
    let old_record = w.tables.at(CHECKS).get(&w.txn, &key)?.map(<[u8]>::to_vec);
    let old = old_record.as_deref().map(rows::decode::<Check<'_>>).transpose().map_err(|e| CHECKS.damaged(e))?;
    if let Some(old) = &old
        && let Some(why) = move_refusal(w, &old.value, &check)?
    {
        return Ok(Err(why));
    }
    if rows::put(w, index, CHECKS, &key, &check)? == PutEffect::Unchanged {
        return Ok(Ok(()));
    }
    let under_other_service = old.as_ref().filter(|old| !old.value.service_id.eq_ignore_ascii_case(check.service_id));
    let keeps_status =
        under_other_service.is_none() && old.as_ref().is_some_and(|old| old.value.status == check.status);
    // The index row holds the time of the last change of status. Before cluster version 4, which turns the history on, every change writes
    // it, and without a time. Entries of that time have to give the same records on every member.
    if !w.history.is_on || !keeps_status {
        let time = w.times.wall_ms.to_le_bytes();
        let time: &[&[u8]] = if w.history.is_on { &[&time] } else { &[] };
        w.put(CHECKS_BY_SERVICE, &rows::key(&[check.node, check.service_id, check.id]), time)?;
    }
    if let Some(Row { value: old, .. }) = under_other_service {
        w.delete(CHECKS_BY_SERVICE, &rows::key(&[check.node, old.service_id, check.id]))?;
        record_check_change(w, index, old)?;
    }
    record_check_change(w, index, &check)?;
    if check.status == CheckStatus::Critical {
        session::end_sessions_of_check(w, index, check.node, check.id)?;
    }
    Ok(Ok(()))
}

/// Returns the reason why `new` may not replace `old`, which has the same id. Before cluster version 8, a check could change its service.
pub(super) fn move_refusal(w: &Writes<'_>, old: &Check<'_>, new: &Check<'_>) -> Result<Option<String>, StateError> {
    Ok(match old.require_service(new.service_id) {
        Err(taken) if version::current(w)? >= VERSION_OF_SAFE_DEFAULTS => Some(taken.to_string()),
        Ok(()) | Err(_) => None,
    })
}

/// Records the change of a check: for the service that the check belongs to, or for all services on the host.
pub(super) fn record_check_change(w: &mut Writes<'_>, index: Index, check: &Check<'_>) -> Result<(), StateError> {
    w.indexes.set(CHECKS, index.get());
    if !check.service_id.is_empty() {
        return record_service_change(w, index, WatchKind::Checks, check.service_name);
    }
    // Clients that watch all checks are notified even if the host has no service.
    w.changes.rows.push((WatchKind::Checks, Box::default()));
    for name in service_names_of_node(w, check.node)? {
        record_service_change(w, index, WatchKind::Checks, &name)?;
    }
    Ok(())
}

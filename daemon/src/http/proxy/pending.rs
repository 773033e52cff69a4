//! Changes of the services and checks of this host that no server can take at present. They are kept in a file, so that they survive a
//! restart.
//!
//! A later change of a client replaces the earlier one of the same service or check. So the list describes what the clients want, and does
//! not grow while programs repeat their requests.
//!
//! A change is acknowledged once the agent's copy of the catalog rows contains it, or else once it is saved in the file. While changes wait
//! in the file, newer ones queue behind them.

use crate::http::change::RequestedChange;
use crate::http::protocol::error::ApiError;
use hyper::Uri;
use konsul_api::sync::lock;
use konsul_replication::durable::{self, DurableError};
use konsul_replication::telemetry::chain;
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::io::{self, ErrorKind};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use tokio::sync::watch;
use tokio::task::spawn_blocking;

/// The file in the data directory.
const FILE_NAME: &str = "pending.json";
/// The name of a file that could not be read.
const DAMAGED_FILE_NAME: &str = "pending.json.damaged";
/// The most changes that wait, and the largest size of the file. One client may use half of both.
const PENDING_CHANGES_MAX: usize = 2_000;
const FILE_BYTES_MAX: usize = 1 << 20;
/// The most changes that are made at the same time. They share entries in the log of the cluster.
const CONCURRENT_CHANGES_MAX: usize = 32;

/// A change that waits. It has no `Debug`, because logs must not contain the token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingChange {
    pub(crate) change: RequestedChange,
    /// The secret of the client's token.
    pub(crate) token: Option<String>,
    /// Whether the client is an administrator of this host.
    pub(crate) is_local: bool,
    /// Whether this host knew the permissions of the client. All other clients together have the share of one.
    pub(crate) is_judged: bool,
}

/// An entry of the file. Version 0.2.0 wrote the requests of the clients.
#[derive(Deserialize)]
#[serde(untagged)]
enum FileEntry {
    Change(Box<PendingChange>),
    Request { path: String, body: String, token: Option<String>, is_local: bool },
}

/// A service or a check of this host.
#[derive(Clone, PartialEq, Eq, Hash)]
enum ChangeSubject {
    Service(String),
    Check(String),
}

/// The reason why a change was not stored.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EnqueueError {
    #[error("{} changes of this client wait for a server already, or {} of all", PENDING_CHANGES_MAX / 2, PENDING_CHANGES_MAX)]
    QueueFull,
    #[error("the changes of one client that wait for a server may have {} KiB together", FILE_BYTES_MAX >> 11)]
    TooLarge,
    #[error("this host stops, or was removed from its cluster")]
    HostRemoved,
    #[error("this host cannot store the change; its log names the reason")]
    WriteFile(#[from] DurableError),
}

/// The changes that wait, in the order in which they are made. Cheap to clone.
#[derive(Clone)]
pub struct PendingChanges(Arc<PersistentQueue>);

struct PersistentQueue {
    path: PathBuf,
    changes: watch::Sender<Vec<PendingChange>>,
    /// The changes that waited before this process started.
    loaded_at_start: Vec<PendingChange>,
    /// Locked while the file is written, so that readers of the list do not wait for the disk.
    file: Mutex<FileState>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FileState {
    InUse,
    /// This host was removed from its cluster, so nothing is stored any more.
    Deleted,
}

impl FileEntry {
    fn into_changes(self) -> Result<Vec<PendingChange>, ApiError> {
        let (path, body, token, is_local) = match self {
            FileEntry::Change(change) => return Ok(vec![*change]),
            FileEntry::Request { path, body, token, is_local } => (path, body, token, is_local),
        };
        let uri: Uri = path.parse().map_err(|_invalid| ApiError::BadPath)?;
        let changes = RequestedChange::from_request(&uri, body.as_bytes())?.into_iter();
        Ok(changes.map(|change| PendingChange { change, token: token.clone(), is_local, is_judged: false }).collect())
    }
}

fn service_subject(id: &str) -> ChangeSubject {
    ChangeSubject::Service(id.to_ascii_lowercase())
}

fn check_subject(id: &str) -> ChangeSubject {
    ChangeSubject::Check(id.to_ascii_lowercase())
}

impl RequestedChange {
    /// Returns what the change is about. Each client has one change of a kind for it.
    fn subject(&self) -> ChangeSubject {
        match self {
            RequestedChange::RegisterService { service: definition, .. } => service_subject(&definition.id),
            RequestedChange::DeregisterService(id) => service_subject(id),
            RequestedChange::RegisterCheck(definition) => check_subject(&definition.id),
            RequestedChange::DeregisterCheck(id) | RequestedChange::Report { check_id: id, .. } => check_subject(id),
        }
    }

    /// Returns everything that the change needs or writes.
    fn touched_subjects(&self) -> Vec<ChangeSubject> {
        let mut touched = vec![self.subject()];
        match self {
            RequestedChange::RegisterService { service, .. } => {
                touched.extend(service.checks.iter().map(|check| check_subject(&check.id)))
            }
            RequestedChange::RegisterCheck(check) if !check.service_id.is_empty() => {
                touched.push(service_subject(&check.service_id))
            }
            RequestedChange::RegisterCheck(_)
            | RequestedChange::DeregisterService(_)
            | RequestedChange::DeregisterCheck(_)
            | RequestedChange::Report { .. } => {}
        }
        touched
    }

    fn is_check_update(&self) -> bool {
        matches!(self, RequestedChange::Report { .. })
    }

    /// Returns whether this removes what an earlier change has registered.
    fn undoes(&self, earlier: &RequestedChange) -> bool {
        let subject = self.subject();
        let registers_check_of_subject =
            matches!(earlier, RequestedChange::RegisterCheck(check) if service_subject(&check.service_id) == subject);
        earlier.subject() == subject || registers_check_of_subject
    }

    /// Returns whether this change may be made before `later`, although it arrived after it. That holds if they concern different services
    /// and checks, or if `later` is of a kind that builds on this change.
    fn commutes_with_later(&self, later: &RequestedChange) -> bool {
        let later_needs_this = match later {
            RequestedChange::Report { .. } => !self.is_check_update(),
            RequestedChange::RegisterCheck(_) => matches!(self, RequestedChange::RegisterService { .. }),
            RequestedChange::RegisterService { .. }
            | RequestedChange::DeregisterService(_)
            | RequestedChange::DeregisterCheck(_) => false,
        };
        let touched = self.touched_subjects();
        let is_independent = later.touched_subjects().iter().all(|subject| !touched.contains(subject));
        later_needs_this || is_independent
    }

    /// Merges an earlier registration of the same service or check into this one, with the effect of making both in order. A service keeps
    /// the status of its checks, and keeps the earlier checks only if it names none and `replaces_checks` is not set. A single check
    /// keeps its status unless it names one.
    fn merge_earlier(&mut self, earlier: RequestedChange) {
        match (self, earlier) {
            (
                RequestedChange::RegisterService { service, replaces_checks },
                RequestedChange::RegisterService { service: old_service, replaces_checks: has_replaced },
            ) => {
                let drops_omitted = *replaces_checks || !service.checks.is_empty();
                for old in old_service.checks {
                    match service.checks.iter_mut().find(|new| check_subject(&new.id) == check_subject(&old.id)) {
                        Some(new) => new.status = old.status,
                        None if drops_omitted => {}
                        None => service.checks.push(old),
                    }
                }
                *replaces_checks |= has_replaced;
            }
            (RequestedChange::RegisterCheck(new), RequestedChange::RegisterCheck(old)) => {
                new.status = new.status.or(old.status)
            }
            _other => {}
        }
    }
}

impl PendingChange {
    fn has_same_client(&self, other: &PendingChange) -> bool {
        self.token == other.token && self.is_local == other.is_local
    }

    /// Returns whether both count for the same share.
    fn shares_quota_with(&self, other: &PendingChange) -> bool {
        if self.is_judged { other.is_judged && self.has_same_client(other) } else { !other.is_judged }
    }
}

/// Adds a change, and removes those of the same client that have no effect any more.
fn add_replacing_superseded(changes: &mut Vec<PendingChange>, new: PendingChange) {
    match &new.change {
        RequestedChange::DeregisterService(_) | RequestedChange::DeregisterCheck(_) => {
            remove_undone(changes, &new);
            changes.push(new);
        }
        RequestedChange::RegisterCheck(definition) if definition.status.is_some() => {
            // The status in the definition replaces those of earlier reports.
            let subject = new.change.subject();
            changes.retain(|earlier| !(is_report_of_same_client(earlier, &new) && earlier.change.subject() == subject));
            replace_or_append(changes, new);
        }
        RequestedChange::RegisterCheck(_)
        | RequestedChange::RegisterService { .. }
        | RequestedChange::Report { .. } => replace_or_append(changes, new),
    }
}

fn is_report_of_same_client(earlier: &PendingChange, new: &PendingChange) -> bool {
    earlier.has_same_client(new) && earlier.change.is_check_update()
}

/// Removes the changes of the same client that a deregistration undoes, and its reports about the checks in them.
fn remove_undone(changes: &mut Vec<PendingChange>, deregistration: &PendingChange) {
    let mut removed_subjects = HashSet::new();
    changes.retain(|earlier| {
        let is_undone = earlier.has_same_client(deregistration) && deregistration.change.undoes(&earlier.change);
        if is_undone {
            removed_subjects.extend(earlier.change.touched_subjects());
        }
        !is_undone
    });
    changes.retain(|earlier| {
        let is_obsolete_report =
            is_report_of_same_client(earlier, deregistration) && removed_subjects.contains(&earlier.change.subject());
        !is_obsolete_report
    });
}

/// Replaces the client's earlier change of the same kind and subject, if there is one. The new change takes its place, unless it has to
/// follow one of the changes behind that.
fn replace_or_append(changes: &mut Vec<PendingChange>, mut new: PendingChange) {
    let subject = new.change.subject();
    let replaced_position = changes.iter().position(|earlier| {
        let is_same_kind = std::mem::discriminant(&earlier.change) == std::mem::discriminant(&new.change);
        is_same_kind && earlier.has_same_client(&new) && earlier.change.subject() == subject
    });
    let Some(position) = replaced_position else {
        changes.push(new);
        return;
    };

    let later_changes = &changes[position + 1..];
    let is_deregistered_since = later_changes.iter().any(|later| {
        matches!(later.change, RequestedChange::DeregisterService(_)) && later.change.subject() == subject
    });
    let keeps_position = later_changes.iter().all(|later| new.change.commutes_with_later(&later.change));

    let replaced = changes.remove(position);
    if !is_deregistered_since {
        new.change.merge_earlier(replaced.change);
    }
    if keeps_position {
        changes.insert(position, new);
    } else {
        changes.push(new);
    }
}

/// Returns the first changes whose order does not matter; at least one.
fn first_independent_changes(changes: &[PendingChange]) -> &[PendingChange] {
    let mut touched = HashSet::new();
    let mut count = 0;
    'changes: for pending in changes.iter().take(CONCURRENT_CHANGES_MAX) {
        for subject in pending.change.touched_subjects() {
            let is_new = touched.insert(subject);
            if !is_new {
                break 'changes;
            }
        }
        count += 1;
    }
    &changes[..count.max(1)]
}

impl PendingChanges {
    /// Reads the changes that waited before the start. If the file cannot be read, it is moved aside, and its changes are lost.
    pub fn load(data_dir: &Path) -> PendingChanges {
        let path = data_dir.join(FILE_NAME);

        let mut changes = Vec::new();
        for entry in read_entries_or_move_aside(&path) {
            match entry.into_changes() {
                Ok(stored) => {
                    for change in stored {
                        add_replacing_superseded(&mut changes, change);
                    }
                }
                Err(error) => tracing::warn!(error = chain(&error), "a change that waited for a server was dropped"),
            }
        }
        PendingChanges(Arc::new(PersistentQueue {
            path,
            loaded_at_start: changes.clone(),
            changes: watch::Sender::new(changes),
            file: Mutex::new(FileState::InUse),
        }))
    }

    /// Deletes the changes of a host that was removed from its cluster. No others are stored after them.
    pub fn delete_and_close(&self) -> Result<(), DurableError> {
        let mut file = lock(&self.0.file);
        *file = FileState::Deleted;
        self.0.changes.send_replace(Vec::new());
        durable::remove(&self.0.path)?;
        durable::remove(&self.0.path.with_file_name(DAMAGED_FILE_NAME)).map(drop)
    }

    /// Deletes the changes that this host has copied from another one. Those that programs have requested here since are for this host.
    pub fn discard_cloned_changes(&self) -> Result<(), DurableError> {
        self.0.remove_applied(&self.0.loaded_at_start)
    }

    /// Deletes the reports that waited before the start. After a reboot, they do not describe the applications any more.
    pub fn discard_old_check_updates(&self) {
        let reports: Vec<_> =
            self.0.loaded_at_start.iter().filter(|pending| pending.change.is_check_update()).cloned().collect();
        if let Err(error) = self.0.remove_applied(&reports) {
            tracing::warn!(error = chain(&error), "the reports from before the reboot were not deleted from the file");
        }
    }

    /// Describes for users how many changes wait; `None`: there are none.
    pub fn summary(&self) -> Option<String> {
        self.count().map(|count| format!("changes of services and checks that wait for a server: {count}"))
    }

    pub(crate) fn count(&self) -> Option<NonZeroUsize> {
        NonZeroUsize::new(self.0.changes.borrow().len())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.changes.borrow().is_empty()
    }

    pub(crate) fn has_deregistration(&self) -> bool {
        self.0.changes.borrow().iter().any(|pending| {
            matches!(pending.change, RequestedChange::DeregisterService(_) | RequestedChange::DeregisterCheck(_))
        })
    }

    /// Stores the changes of one request.
    pub(crate) async fn add(&self, changes: Vec<PendingChange>) -> Result<(), EnqueueError> {
        let shared = Arc::clone(&self.0);
        // The task only fails if this process is stopping.
        spawn_blocking(move || shared.add(changes)).await.unwrap_or(Err(EnqueueError::HostRemoved))
    }

    /// Waits until there is a change. Returns the first one, and those behind it that can be made at the same time.
    pub(crate) async fn next_batch(&self) -> Vec<PendingChange> {
        let mut changes = self.0.changes.subscribe();
        let waiting = changes.wait_for(|changes| !changes.is_empty()).await.expect("the sender is in `self`");
        first_independent_changes(&waiting).to_vec()
    }

    /// Removes the changes that were made, unless the client has asked for another one in the meantime.
    pub(crate) async fn remove_applied(&self, made: Vec<PendingChange>) {
        let shared = Arc::clone(&self.0);
        let written = spawn_blocking(move || shared.remove_applied(&made)).await.unwrap_or(Ok(()));
        if let Err(error) = written {
            // A restart would repeat the changes, which has no effect.
            tracing::warn!(error = chain(&error), "the list of changes that wait for a server was not written");
        }
    }
}

impl PersistentQueue {
    /// Queues the changes of one client, all or none, and writes the file. One client may use half of the queue, by number and by size.
    fn add(&self, new: Vec<PendingChange>) -> Result<(), EnqueueError> {
        let file = lock(&self.file);
        if *file == FileState::Deleted {
            return Err(EnqueueError::HostRemoved);
        }
        let before = self.changes.borrow().clone();
        let Some(first_new) = new.first().cloned() else { return Ok(()) };
        let mut changes = before.clone();
        for change in new {
            add_replacing_superseded(&mut changes, change);
        }
        // Programs repeat their reports again and again.
        if changes == before {
            return Ok(());
        }
        let client_changes: Vec<&PendingChange> =
            changes.iter().filter(|pending| pending.shares_quota_with(&first_new)).collect();
        if changes.len() > PENDING_CHANGES_MAX || client_changes.len() > PENDING_CHANGES_MAX / 2 {
            return Err(EnqueueError::QueueFull);
        }
        let text = encode_json(&changes);
        if text.len() > FILE_BYTES_MAX || encode_json(&client_changes).len() > FILE_BYTES_MAX / 2 {
            return Err(EnqueueError::TooLarge);
        }
        durable::write(&self.path, &text)?;
        self.changes.send_replace(changes);
        if before.is_empty() {
            tracing::warn!("no server takes changes of the services and checks of this host; they wait in a file");
        }
        Ok(())
    }

    /// Removes these changes from the queue, and rewrites the file or deletes it if none remains. The queue in memory is updated even if
    /// that fails.
    fn remove_applied(&self, made: &[PendingChange]) -> Result<(), DurableError> {
        let _writing = lock(&self.file);
        let mut changes = self.changes.borrow().clone();
        let count = changes.len();
        changes.retain(|change| !made.contains(change));
        if changes.len() == count {
            return Ok(());
        }
        let written = if changes.is_empty() {
            durable::remove(&self.path).map(drop)
        } else {
            durable::write(&self.path, &encode_json(&changes))
        };
        if changes.is_empty() {
            tracing::info!("this host has no more queued changes of services and checks");
        }
        self.changes.send_replace(changes);
        written
    }
}

/// Returns the entries of the file, or none if it is missing or cannot be read.
fn read_entries_or_move_aside(path: &Path) -> Vec<FileEntry> {
    let error = match std::fs::read(path) {
        Ok(text) => match serde_json::from_slice(&text) {
            Ok(entries) => return entries,
            // The text of the error could contain a token.
            Err(_damaged) => io::Error::from(ErrorKind::InvalidData),
        },
        Err(error) if error.kind() == ErrorKind::NotFound => return Vec::new(),
        Err(error) => error,
    };
    let moved = durable::rename(path, &path.with_file_name(DAMAGED_FILE_NAME));
    tracing::error!(
        path = %path.display(),
        %error,
        is_moved = moved.is_ok(),
        "cannot read the changes that waited for a server; register the services of this host again"
    );
    Vec::new()
}

fn encode_json(changes: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(changes).expect("changes have string keys only and no failing serializer")
}

#[cfg(test)]
mod tests;

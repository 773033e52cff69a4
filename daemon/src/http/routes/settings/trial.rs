//! Lets the services of the servers try settings before the cluster stores them.
//!
//! The request and the answers travel through one record. Each service polls its own server, so a trial has the user, the sandbox and the
//! network of the real work, and the daemon never talks to a bucket or a webhook. A new trial replaces the one before it.

use super::secrets::{self, preparation};
use crate::backup::{ReportError, update_record};
use crate::cluster_settings::{StoredSetting, StoredSettings, TRIAL_RECORD_KEY};
use crate::http::context::MemberContext;
use crate::http::protocol::error::ApiError;
use konsul_api::cluster::Member;
use konsul_api::settings::{TrialAnswer, TrialRequest, TrialTask, invalid_reason};
use konsul_replication::raft::Consensus;
use konsul_replication::requester::Requester;
use konsul_state::{StateError, View, decode_versioned, encode_versioned, fields};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const RECORD_VERSION: u8 = 1;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time for a service to notice the trial. systemd may have to restart it first.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Longer than the time limit of a notification.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(90);
const ERROR_CHARS_MAX: usize = 600;
/// The position of a task is its number in the record.
const TASKS: [TrialTask; 4] =
    [TrialTask::UseDestination, TrialTask::CheckNotifications, TrialTask::SendMessage, TrialTask::ReadFiles];

/// One task of one server, with its progress.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Assignment {
    node_id: u64,
    pub(super) host: String,
    task_number: usize,
    has_begun: bool,
    is_done: bool,
    error: String,
    /// For an import: the settings in the files of the host.
    pub(super) offered: Vec<StoredSetting>,
    pub(super) has_own_copy: bool,
    pub(super) fingerprint: String,
}

fields!(Assignment { node_id, host, task_number, has_begun, is_done, error, offered, has_own_copy, fingerprint });

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Trial {
    id: u64,
    candidate: StoredSettings,
    assignments: Vec<Assignment>,
}

fields!(Trial { id, candidate, assignments });

impl Assignment {
    fn task(&self) -> TrialTask {
        TASKS.get(self.task_number).copied().unwrap_or_default()
    }

    /// Returns whether the service can still answer in time.
    fn is_awaited(&self, elapsed: Duration) -> bool {
        !self.is_done && elapsed < if self.has_begun { TRIAL_TIMEOUT } else { START_TIMEOUT }
    }

    fn failure(&self) -> Option<String> {
        let Self { host, error, .. } = self;
        let unit = if self.task().is_for_notifier() { "konsul-notify" } else { "konsul-settings" };
        match (self.has_begun, self.is_done) {
            (_, true) if error.is_empty() => None,
            (_, true) => Some(format!("{host}: {error}")),
            (true, false) => Some(format!("{host}: {unit}.service has not finished within {TRIAL_TIMEOUT:?}")),
            (false, false) => Some(format!(
                "{host}: {unit}.service does not answer. If that server has just stopped, try again; otherwise run there: sudo systemctl restart {unit}"
            )),
        }
    }
}

impl Trial {
    pub(super) fn read(view: &View) -> Result<Option<Trial>, StateError> {
        Self::decode(view.cluster_record(TRIAL_RECORD_KEY)?.map(|(record, _)| record))
    }

    fn decode(record: Option<&[u8]>) -> Result<Option<Trial>, StateError> {
        let Some(record) = record.filter(|record| !record.is_empty()) else { return Ok(None) };
        let trial = decode_versioned(RECORD_VERSION, "trial of settings", record);
        trial.map(Some).map_err(|source| StateError::DamagedRecord { table: "records", source })
    }

    /// Returns what the services of this server still have to do.
    pub(super) fn request_to_own_host(&self, context: &MemberContext) -> Option<TrialRequest> {
        let identity = context.cluster.consensus.identity();
        let open = self.assignments.iter().filter(|one| one.node_id == identity.node_id && !one.is_done);
        let tasks: Vec<TrialTask> = open.map(Assignment::task).collect();
        if tasks.is_empty() {
            return None;
        }
        Some(TrialRequest {
            id: self.id,
            tasks,
            settings: secrets::open_for_host(context, &self.candidate, &identity.name),
        })
    }
}

/// Ends the trial when its request ends, so that no server tries it later.
struct RunningTrial<'c> {
    context: &'c MemberContext,
    id: u64,
}

impl Drop for RunningTrial<'_> {
    fn drop(&mut self) {
        let ending = end(self.context.cluster.consensus.clone(), self.id);
        self.context.tasks.spawn(self.context.stop.clone().run_until_cancelled_owned(Box::pin(ending)));
    }
}

async fn end(consensus: Consensus, id: u64) {
    let clear = |record: Option<&[u8]>| Ok(Trial::decode(record)?.filter(|trial| trial.id == id).map(|_| Vec::new()));
    if let Err(error) = update_record(&consensus, TRIAL_RECORD_KEY, clear).await {
        tracing::debug!(%error, "the trial of settings stays recorded until the next one");
    }
}

/// Lets each server do each task. Returns the assignments if all have succeeded.
pub(super) async fn run(
    context: &MemberContext,
    candidate: &StoredSettings,
    servers: &[&Member],
    tasks: &[TrialTask],
) -> Result<Vec<Assignment>, ApiError> {
    let mut assignments = Vec::new();
    for server in servers {
        for (task_number, _) in TASKS.iter().enumerate().filter(|(_, task)| tasks.contains(task)) {
            assignments.push(Assignment {
                node_id: server.id,
                host: server.name.clone(),
                task_number,
                ..Assignment::default()
            });
        }
    }
    if assignments.is_empty() {
        return Ok(assignments);
    }
    let consensus = &context.cluster.consensus;
    // Short enough for parsers of JSON that only have floating-point numbers.
    let id = u64::from(uuid::Uuid::new_v4().as_fields().0);
    let running = RunningTrial { context, id };
    let record = encode_versioned(RECORD_VERSION, &Trial { id, candidate: candidate.clone(), assignments });
    preparation(update_record(consensus, TRIAL_RECORD_KEY, |_| Ok(Some(record.clone()))))
        .await
        .map_err(to_api_error)?;
    let began = Instant::now();
    let assignments = loop {
        context.stop.run_until_cancelled(sleep(POLL_INTERVAL)).await.ok_or_else(ApiError::stopping)?;
        if Requester::current().has_given_up() {
            return Err(ApiError::given_up());
        }
        let trial = Trial::read(&consensus.state().view()?)?.filter(|trial| trial.id == id);
        let trial = trial.ok_or_else(concurrent_change)?;
        if !trial.assignments.iter().any(|one| one.is_awaited(began.elapsed())) {
            break trial.assignments;
        }
    };
    drop(running);
    let failures: Vec<String> = assignments.iter().filter_map(Assignment::failure).collect();
    if failures.is_empty() {
        return Ok(assignments);
    }
    Err(ApiError::conflict(format!(
        "nothing was changed, because not every server has succeeded:\n{}",
        failures.join("\n")
    )))
}

/// Records the progress of a service of this server. An answer to a trial that has ended is ignored.
pub(super) async fn record_answer(context: &MemberContext, answer: TrialAnswer) -> Result<(), ApiError> {
    let consensus = &context.cluster.consensus;
    let node_id = consensus.identity().node_id;
    let mut error: String = answer.error.chars().take(ERROR_CHARS_MAX).collect();
    let mut offered = Vec::new();
    for (name, value) in &answer.values {
        if let Some(why) = invalid_reason(name, value) {
            error = format!("backup.conf cannot be imported: {why}");
            break;
        }
        match secrets::to_stored(context, "", name, value).await {
            Ok(setting) => offered.push(setting),
            Err(refusal) => error = refusal.to_string(),
        }
    }
    let add = |record: Option<&[u8]>| {
        let Some(mut trial) = Trial::decode(record)?.filter(|trial| trial.id == answer.id) else { return Ok(None) };
        let is_own = |one: &&mut Assignment| one.node_id == node_id && one.task().is_for_notifier() == answer.notifier;
        let Some(own) = trial.assignments.iter_mut().find(is_own) else { return Ok(None) };
        *own = Assignment {
            has_begun: true,
            is_done: answer.done,
            error: error.clone(),
            offered: offered.clone(),
            has_own_copy: answer.own_copy,
            fingerprint: answer.fingerprint.chars().take(ERROR_CHARS_MAX).collect(),
            ..own.clone()
        };
        Ok(Some(encode_versioned(RECORD_VERSION, &trial)))
    };
    update_record(consensus, TRIAL_RECORD_KEY, add).await.map_err(to_api_error)
}

pub(super) fn concurrent_change() -> ApiError {
    ApiError::conflict("another client changes the settings at the same time; nothing was changed, try again")
}

fn to_api_error(error: ReportError) -> ApiError {
    match error {
        ReportError::State(error) => error.into(),
        ReportError::Propose(error) => ApiError::conflict_if_refused(error),
        ReportError::TooManyConflicts => concurrent_change(),
    }
}

//! `/v1/cluster/archive` and `/v1/cluster/backup`: saves all data as one file with checksums, and restores it. Errors are JSON with
//! accurate status codes.
//!
//! Saving writes one view of the state into an unnamed file and sends it from there, so that a slow client does not hold a view of the
//! state. Restoring verifies the whole archive before the first change. Then the keys go through the log and replace the
//! old ones at once, so no reader ever sees a partial restore.

use crate::acl::api_mode;
use crate::backup::{
    self, AccessPlan, AclSelection, Archive, ArchiveError, ArchiveFault, Chunker, Creator, EphemeralKeys, Failure,
    JobResult, Origin, ReportError, RestoreError, RestoredState, SelectError,
};
use crate::cluster::audit::event;
use crate::cluster::identity::JoinSetup;
use crate::durable::create_unnamed_file;
use crate::go_format::object::{self, FieldList, Object};
use crate::http::audited::Attempt;
use crate::http::context::{ApiRequest, Context};
use crate::http::protocol::client::Client;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers::{self, name, value};
use crate::http::protocol::upload::{self, Limit, Upload};
use crate::http::route::{Acl, Handler, Method, PRETTY, Param, ReadParams, RequestBody, Route, RouteBuilder};
use crate::http::routes::snapshot::consul::{receive, streamed};
use crate::http::routes::snapshot::work_file::failed;
use crate::issuer::Issuer;
use crate::metrics;
use crate::raft::Consistency;
use crate::telemetry::chain;
use konsul_api::archive::{
    AclRestoreResponse, ArchiveInfo, BackupDestination, BackupOperation, BackupReport, BackupSettings, BackupStatus,
    RestorablePeriod, RestoreResponse,
};
use konsul_state::{StateError, Store, View};
use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::cluster(Method::Get, "/v1/cluster/archive", "Save the whole state as a verifiable archive")
        .acl(Acl::Management)
        .reads(ReadParams::Consistency)
        .params(&[])
        .handler(Handler::Member(|context, request, _| Box::pin(save(context, request)))),
    RouteBuilder::cluster_write(Method::Put, "/v1/cluster/archive", "Replace the state by that of an archive")
        .acl(Acl::Management)
        .params(&[DRY_RUN, ALLOW_CLUSTER_CHANGE, ALLOW_DATACENTER_CHANGE, PRETTY])
        .body(RequestBody::ARCHIVE)
        .handler(Handler::Member(|context, request, body| Box::pin(restore(context, request, body)))),
    RouteBuilder::cluster_write(Method::Put, "/v1/cluster/archive/acl", "Restore single policies, roles and tokens")
        .acl(Acl::Management)
        .params(&[ONLY, DRY_RUN, ALLOW_CLUSTER_CHANGE, PRETTY])
        .body(RequestBody::ARCHIVE)
        .handler(Handler::Member(|context, request, body| Box::pin(restore_acl(context, request, body)))),
    RouteBuilder::cluster(
        Method::Get,
        "/v1/cluster/backup",
        "Read the last reported backup, and the last verified one",
    )
    .reads(ReadParams::Consistency)
    .handler(Handler::Member(|context, request, _| Box::pin(status(context, request)))),
    RouteBuilder::cluster_write(Method::Put, "/v1/cluster/backup", "Report a saved or verified backup, or a failure")
        .body(RequestBody::json::<BackupReport>())
        .handler(Handler::Member(|context, request, body| Box::pin(report(context, request, body)))),
];

const DRY_RUN: Param = Param::new("dry-run", "Verify everything, report what would change, and change nothing.");
const ALLOW_CLUSTER_CHANGE: Param =
    Param::new("allow-cluster-change", "Restore it even if the archive belongs to another cluster.");
const ALLOW_DATACENTER_CHANGE: Param =
    Param::new("allow-datacenter-change", "Restore its access control even if the datacenter has another name.");
const ONLY: Param = Param::new("only", "`policy:NAME`, `role:NAME` or `token:ACCESSOR`; may be repeated.");

impl Object<'_> for BackupReport {
    fn fields(&mut self, list: &mut FieldList<'_>) {
        let kinds = BackupOperation::ALL.map(|kind| (kind.as_str(), kind));
        list.choice("kind", &mut self.kind, &kinds, "The operation.");
        list.field("failed", &mut self.failed, "Whether the operation failed. The numbers are then ignored.");
        list.field("cause", &mut self.cause, "Why it failed. With a cause, it is a problem until it succeeds.");
        list.field("resolved", &mut self.resolved, "Whether the report only ends such a problem of this node.");
        list.field("index", &mut self.index, "The log index of the archive.");
        list.field("bytes", &mut self.bytes, "The size of the archive.");
        list.field("took_ms", &mut self.took_ms, "The duration of the operation.");
        list.field("on_shelf", &mut self.on_shelf, "Whether commands look for the newest archive where it was stored.");
        list.field("destination", &mut self.destination, "Where the archive is.");
        list.field("restorable", &mut self.restorable, "The period that a test has read back.");
        list.field("settings", &mut self.settings, "The settings of this host. Everything else is then ignored.");
        list.require(&["kind", "index", "bytes"]);
    }
}

impl Object<'_> for BackupDestination {
    fn fields(&mut self, list: &mut FieldList<'_>) {
        list.field("location", &mut self.location, "A path, or the address of a bucket.");
        list.field("encryption", &mut self.encryption, "A short hash of the recipients; empty: not encrypted.");
    }
}

impl Object<'_> for RestorablePeriod {
    fn fields(&mut self, list: &mut FieldList<'_>) {
        list.field("from", &mut self.from, "The earliest point in time.");
        list.field("from_index", &mut self.from_index, "The log index of the first archive.");
        list.field("until", &mut self.until, "The latest point in time.");
    }
}

impl Object<'_> for BackupSettings {
    fn fields(&mut self, list: &mut FieldList<'_>) {
        list.field("destination", &mut self.destination, "The destination of the daily backup.");
        list.field("own_copy", &mut self.own_copy, "Whether the host keeps backups of its own there.");
        list.field("log", &mut self.log, "The destination of the archived log.");
        list.field("receiver", &mut self.receiver, "A short hash of the address of notifications.");
    }
}

impl From<ArchiveError> for ApiError {
    fn from(error: ArchiveError) -> ApiError {
        let text = format!("{}; nothing was changed", chain(&error));
        match error.fault() {
            ArchiveFault::Damaged | ArchiveFault::Unsupported => ApiError::bad_request(text),
            ArchiveFault::TooLarge => {
                ApiError::too_large(format!("{text}. Raise `http.restore_bytes_max` to accept it."))
            }
            ArchiveFault::Host => ApiError::refused(text),
        }
    }
}

impl From<RestoreError> for ApiError {
    fn from(error: RestoreError) -> ApiError {
        match error {
            RestoreError::Propose { source } => source.into(),
            RestoreError::Holders(source) => source.into(),
            RestoreError::Refused { why } => ApiError::refused(why),
            RestoreError::Source { .. } | RestoreError::Leap { .. } => ApiError::refused(error.to_string()),
        }
    }
}

/// `GET`: creates and sends an archive.
async fn save(context: &Context, request: &ApiRequest<'_>) -> ApiResult {
    let permit = context.permit(request.options).await?;
    let consensus = context.cluster.consensus.clone();
    let dir = context.host.work_dir.clone();
    let identity = consensus.identity();
    let maker = Creator {
        cluster_id: identity.cluster_id,
        epoch: identity.epoch,
        node: context.host.node_name.clone(),
        datacenter: Some(request.datacenter.to_owned()),
        now_ms: context.host.clock.wall().as_millis(),
    };
    let reader = consensus.clone();
    let made = context.tasks.spawn_blocking(move || {
        let view = reader.view(&permit)?;
        let content = create_unnamed_file(&dir).map_err(failed("make a temporary file", &dir))?;
        backup::create(&view, maker, content).map_err(|error| ApiError::refused(chain(&error)))
    });
    let made = made.await??;
    let facts = made.facts();
    tracing::info!(index = facts.index, keys = facts.keys, bytes = facts.bytes, archive = %facts.id, "archive made");
    let body = streamed(&context.tasks, move |out| {
        out.write_all(&made.head)?;
        io::copy(&mut &made.content, out).map(drop)
    });
    let mut response = headers::ok(value::OCTETS, body);
    let reported = serde_json::to_string(&facts).expect("strings and numbers are JSON");
    response.headers_mut().insert(name::ARCHIVE, headers::text_value(&reported));
    headers::add_query_meta(response.headers_mut(), konsul_state::Index::new(facts.index), context.leader_contact());
    Ok(response)
}

/// An archive that was restored on trial.
struct TrialRestore {
    facts: ArchiveInfo,
    cluster_id: [u8; 16],
    restored: RestoredState,
    /// The number of its keys that are not restored.
    keys_left_out: u64,
}

impl TrialRestore {
    fn of(file: File, dir: &Path, bytes_max: u64) -> Result<TrialRestore, ArchiveError> {
        let mut archive = Archive::open(file)?;
        let restored = archive.test_restore(dir, bytes_max)?;
        let ephemeral = restored.store().view().and_then(|view| EphemeralKeys::of(&view));
        let keys_left_out = ephemeral.map_err(|source| ArchiveError::Load { source })?.count();
        Ok(TrialRestore { facts: archive.facts(), cluster_id: archive.header.cluster_id, restored, keys_left_out })
    }
}

/// Receives an archive, and checks that it can be restored into this cluster.
async fn trial_restore(context: &Context, request: &ApiRequest<'_>, body: Upload) -> Result<TrialRestore, ApiError> {
    let bytes_max = context.host.limits.current_owned().restore_bytes_max;
    let dir = context.host.work_dir.clone();
    let file = receive(body, &dir, bytes_max).await?;
    let trial = context.tasks.spawn_blocking(move || TrialRestore::of(file, &dir, bytes_max));
    let trial = trial.await??;
    let ours = context.cluster.consensus.identity().cluster_id;
    if trial.cluster_id != ours && !request.query.has("allow-cluster-change") {
        return Err(other_cluster_error(&trial.facts, ours));
    }
    Ok(trial)
}

/// `PUT /v1/cluster/archive/acl`. It is a route of its own, because an older server would ignore the parameter and replace all keys.
async fn restore_acl(context: &Context, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let dry_run = request.query.has("dry-run");
    let names: Vec<String> = request.query.texts("only").collect();
    let trial = trial_restore(context, request, body).await?;
    let selection = {
        let here = context.view(Consistency::Leader).await?;
        let archive = trial.restored.store().view()?;
        AclSelection::of(&archive, &here, &names, context.host.clock.wall().as_millis())?
    };
    let restored = selection.differences.clone();
    if !dry_run && !restored.is_empty() {
        if !matches!(request.client, Client::Local(_)) {
            return Err(context.only_for_administrators(request, "restore the access control of an archive", ""));
        }
        let what = format!("restored {} from archive {}", names.join(", "), trial.facts.id);
        let attempt = Attempt::begin(context, request, event::ACL_CHANGE, what);
        let written = selection.restore(&context.cluster.consensus).await;
        attempt.end(&written);
        written?;
    }
    Ok(request.respond_json(&AclRestoreResponse { dry_run, restored }))
}

impl From<SelectError> for ApiError {
    fn from(error: SelectError) -> ApiError {
        match error {
            SelectError::State(source) => source.into(),
            SelectError::AclDisabled
            | SelectError::Unknown { .. }
            | SelectError::NameInUse { .. }
            | SelectError::LinkMissing { .. } => ApiError::conflict(format!("{error}; nothing was changed")),
        }
    }
}

/// Refuses access control of a datacenter with another name. Its policies for that name would stop applying, also those that deny.
fn check_datacenter(facts: &ArchiveInfo, request: &ApiRequest<'_>) -> Result<(), ApiError> {
    let ours = request.datacenter;
    match &facts.maker.datacenter {
        Some(name) if name != ours && !request.query.has("allow-datacenter-change") => {
            Err(ApiError::conflict(format!(
                "the archive is of the datacenter {name}, but this cluster is {ours}, so policies and DNS names for {name} \
             would not apply; nothing was changed. Set http.datacenter = {name:?} on each server, restart them, and \
             repeat this command (override: --allow-datacenter-change)"
            )))
        }
        Some(_) | None => Ok(()),
    }
}

/// `PUT`: restores an archive.
async fn restore(context: &Context, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let dry_run = request.query.has("dry-run");
    let trial = trial_restore(context, request, body).await?;
    let (before, access) = plan_restore(context, &trial, request.datacenter).await?;
    if matches!(access, AccessPlan::Restore { .. }) {
        check_datacenter(&trial.facts, request)?;
    }
    if dry_run {
        return Ok(request.respond_json(&RestoreResponse { dry_run, ..before }));
    }
    // Otherwise, the first client that finds the port could take control of the cluster by restoring an archive with a token that it knows.
    if matches!(access, AccessPlan::Restore { .. }) && !matches!(request.client, Client::Local(_)) {
        return Err(context.only_for_administrators(request, "restore the access control of an archive", ""));
    }
    let TrialRestore { facts, cluster_id, restored, .. } = trial;
    let origin = Origin { cluster_id: Some(cluster_id), index: facts.index };
    let (keys, archive) = (before.keys, &facts.id);
    let what = format!("{keys} keys of archive {archive}, in place of {}", before.keys_before);
    let attempt = Attempt::begin(context, request, event::KV_RESTORE, what);
    let replacement = Replacement { origin, keys, restored, access, attempt };
    let replaced = context.tasks.spawn(replace(context, replacement)).await??;
    let (replaced, RestoredCounts { services, tenants }) = replaced;
    let (keys, index) = (replaced.entries, replaced.index.get());
    Ok(request.respond_json(&RestoreResponse { keys, index, services, tenants, ..before }))
}

/// A report only names an archive.
const REPORT_LIMIT: Limit = Limit { bytes_max: 4096, advice: "A report only describes an archive." };

/// `PUT /v1/cluster/backup`: records the result of a backup.
async fn report(context: &Context, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let text = upload::read(body, REPORT_LIMIT).await?;
    let reported: BackupReport = object::read_native(&text).map_err(|why| {
        let shape = "{\"kind\": \"saved\" or \"verified\", \"index\": N, \"bytes\": N, \"took_ms\": N}, with \"failed\": true if it did, and \"on_shelf\": true if it is where the newest is looked for";
        ApiError::bad_request(format!("backup report: {why}; send {shape}"))
    })?;
    let consensus = &context.cluster.consensus;
    if let Some(settings) = &reported.settings {
        // A new member has to know the reports of the others first.
        drop(context.view(Consistency::Leader).await?);
        backup::record_settings(consensus, settings).await?;
        return Ok(request.respond_json(&status_of(&consensus.state().view()?, context)?));
    }
    let node_id = consensus.identity().node_id;
    let time_ms = context.host.clock.wall().as_millis();
    let of_archive = match reported.kind {
        BackupOperation::Saved => Some(metrics::BackupKind::Saved),
        BackupOperation::Verified => Some(metrics::BackupKind::Verified),
        BackupOperation::Log | BackupOperation::Settings => None,
    };
    let result = match of_archive {
        counted if reported.failed => {
            // Counted outside of the log, because a missing leader may be the reason for the failure.
            if let Some(kind) = counted {
                context.host.metrics.backup.count_failure(kind);
            }
            let failure =
                Failure { node_id, since_ms: time_ms, cause: reported.cause, is_leader_job: reported.on_shelf };
            (!failure.cause.is_empty() && consensus.leader().is_some()).then_some(JobResult::Failed(failure))
        }
        Some(kind) if !reported.resolved => backup::record_success(consensus, kind, &reported, time_ms).await?,
        Some(_) | None => Some(JobResult::Resolved { node_id }),
    };
    if let Some(result) = result {
        backup::record_result(consensus, reported.kind, &result).await?;
    }
    Ok(request.respond_json(&status_of(&consensus.state().view()?, context)?))
}

/// `GET /v1/cluster/backup`: returns the status of the backups.
async fn status(context: &Context, request: &ApiRequest<'_>) -> ApiResult {
    let view = context.requested_view(request.options).await?;
    Ok(request.respond_json(&status_of(&view, context)?))
}

fn status_of(view: &View, context: &Context) -> Result<BackupStatus, StateError> {
    let log_index = context.host.metrics.backup.log_index();
    Ok(BackupStatus { log_index, ..backup::status(view, &context.cluster.consensus)? })
}

impl From<ReportError> for ApiError {
    fn from(error: ReportError) -> ApiError {
        match error {
            ReportError::State(source) => source.into(),
            ReportError::Propose(source) => source.into(),
            ReportError::Busy => ApiError::conflict(error.to_string()),
        }
    }
}

fn other_cluster_error(facts: &ArchiveInfo, ours: [u8; 16]) -> ApiError {
    let text = format!(
        "the archive belongs to cluster {}, but this is cluster {}; nothing was changed. To restore it into this \
         cluster anyway, use `konsulctl snapshot restore --allow-cluster-change`",
        facts.cluster_id,
        uuid::Uuid::from_bytes(ours)
    );
    ApiError::conflict(text)
}

/// Compares the current data with the data after the restore, and plans how to restore access control.
async fn plan_restore(
    context: &Context,
    trial: &TrialRestore,
    datacenter: &str,
) -> Result<(RestoreResponse, AccessPlan), ApiError> {
    let TrialRestore { facts, cluster_id, restored, keys_left_out } = trial;
    let ours = context.cluster.consensus.identity().cluster_id;
    let view = context.view(Consistency::Leader).await?;
    let archived = restored.store().view()?;
    let access = AccessPlan::of(&archived, &view, *cluster_id != ours)?;
    let acl_not_restored = match access {
        AccessPlan::Restore { .. } => Vec::new(),
        AccessPlan::Keep | AccessPlan::Skip { .. } => {
            backup::acl_differences(&archived, &view, context.host.clock.wall().as_millis())?
        }
    };
    let (access_control, tokens, tokens_left_out) = match access {
        AccessPlan::Keep => (None, 0, 0),
        AccessPlan::Skip { tokens } => (None, 0, tokens),
        AccessPlan::Restore { mode, tokens } => (Some(api_mode(mode)), tokens, 0),
    };
    let response = RestoreResponse {
        archive: facts.clone(),
        cluster_id: uuid::Uuid::from_bytes(ours).to_string(),
        dry_run: false,
        keys_before: view.key_count()?,
        keys: facts.keys.saturating_sub(*keys_left_out),
        keys_left_out: *keys_left_out,
        index: view.applied_index()?.get(),
        services: 0,
        tenants: 0,
        access_control,
        tokens,
        tokens_left_out,
        datacenter: datacenter.to_owned(),
        acl_not_restored,
    };
    Ok((response, access))
}

/// The data that replaces all keys.
struct Replacement {
    origin: Origin,
    keys: u64,
    restored: RestoredState,
    access: AccessPlan,
    attempt: Attempt,
}

/// The number of objects that were missing in the cluster and were restored.
#[derive(Debug, Clone, Copy)]
struct RestoredCounts {
    services: u64,
    tenants: u64,
}

async fn restore_tenants(
    issuer: &Issuer,
    setup: Option<&JoinSetup>,
    archive: &Store,
    origin: Origin,
) -> Result<u64, RestoreError> {
    let failed = |error: &(dyn std::error::Error + 'static)| RestoreError::Refused {
        why: format!("restore the tenants of the archive: {}", chain(error)),
    };
    let missing = issuer.missing_tenants(archive).map_err(|error| failed(&error))?;
    if missing.is_empty() {
        return Ok(0);
    }
    if !issuer.can_have_tenants().map_err(|error| failed(&error))? {
        // The restore continues without them, because the keys and values are more important.
        tracing::warn!(
            tenants = missing.len(),
            "the tenants of the archive were not restored, because this cluster does not support tenants"
        );
        return Ok(0);
    }
    if let Some(setup) = setup {
        setup.ensure_ca().await.map_err(|error| failed(&error))?;
    }
    let cluster_id = origin.cluster_id.unwrap_or_default();
    issuer.restore_tenants(&missing, (archive, cluster_id)).await.map_err(|error| failed(&error))
}

/// Must run in its own task, so that a client that disconnects does not leave a partial restore behind.
fn replace(
    context: &Context,
    replacement: Replacement,
) -> impl Future<Output = Result<(backup::RestoreOutcome, RestoredCounts), RestoreError>> + Send + 'static {
    let (consensus, tasks) = (context.cluster.consensus.clone(), context.tasks.clone());
    let (issuer, setup) = (context.cluster.issuer.clone(), context.cluster.certificates.join_setup.clone());
    async move {
        let Replacement { origin, keys, restored, access, attempt } = replacement;
        // Runs first, because it only adds data: if it fails, every key is unchanged.
        let added = async {
            if matches!(access, AccessPlan::Restore { .. }) {
                backup::restore_access(&consensus, restored.store()).await?;
            }
            let services = backup::restore_registrations(&consensus, restored.store()).await?;
            let tenants = restore_tenants(&issuer, setup.as_ref(), restored.store(), origin).await?;
            Ok(RestoredCounts { services, tenants })
        };
        let replaced = match added.await {
            Ok(added) => {
                let (chunker, chunks) = Chunker::channel();
                let walking = tasks.spawn_blocking(move || backup::send_entries(restored.store(), chunker));
                // The task ends when its entries are no longer received.
                drop(walking);
                backup::replace(&consensus, origin, keys, chunks).await.map(|replaced| (replaced, added))
            }
            Err(error) => Err(error),
        };
        attempt.end(&replaced);
        replaced
    }
}

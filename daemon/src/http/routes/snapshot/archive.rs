//! `/v1/cluster/archive` and `/v1/cluster/backup`: saves all data as one file with checksums, and restores it. Errors are JSON with
//! accurate status codes.
//!
//! Saving writes one view of the state into an unnamed file and sends it from there, so that a slow client does not hold a view of the
//! state. Restoring verifies the whole archive and stages its keys before the first change. The keys replace the old ones at once, as the
//! last step.

use crate::acl::api_mode;
use crate::audit::event;
use crate::backup::{
    self, AclRestorePlan, AclSelection, AclSelectionError, ArchiveError, ArchiveFault, ArchiveOrigin, BackupJobFailure,
    CatalogSelection, CatalogSelectionError, CreatorInfo, JobResult, ReportError, RestoreError, RestoreFailure,
    SettingsRestore, restore_check,
};
use crate::go_format::object::{self, FieldVisitor, Object};
use crate::http::audited::AuditedOperation;
use crate::http::config::ClusterHandles;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::client::Client;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers::{self, name, value};
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use crate::http::route::{
    Handler, Method, PRETTY, Param, ReadParamSupport, RequestBody, RequiredPermission, Route, RouteBuilder,
};
use crate::http::routes::identity;
use crate::http::routes::snapshot::consul::{spool_upload, streaming_body};
use crate::http::routes::snapshot::restore_steps::{
    CompletedRestore, PreparedRestore, RestoredCounts, restore_signals, run_audited,
};
use crate::http::routes::snapshot::trial::TrialRestore;
use crate::http::routes::snapshot::work_file::io_error_mapper;
use crate::issuer::Tenant;
use crate::metrics;
use konsul_api::archive::{
    AclDifference, AclRestoreResponse, ArchiveInfo, BackupDestination, BackupOperation, BackupReport, BackupSettings,
    BackupStatus, DestinationObservation, RestorablePeriod, RestoreCoverage, RestoreResponse,
};
use konsul_replication::durable::create_unnamed_file;
use konsul_replication::raft::{Consistency, NotCommitted, ProposeError};
use konsul_replication::telemetry::chain;
use konsul_state::{Index, StateError, View};
use std::io::{self, Write as _};

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::cluster_api(Method::Get, "/v1/cluster/archive", "Save the whole state as a verifiable archive")
        .permission(RequiredPermission::Management)
        .read_params(ReadParamSupport::Consistency)
        .params(&[])
        .handler(Handler::OnMember(|context, request, _| Box::pin(save(context, request)))),
    RouteBuilder::cluster_api_write(Method::Put, "/v1/cluster/archive", "Replace the state by that of an archive")
        .permission(RequiredPermission::Management)
        .params(&[DRY_RUN, ALLOW_CLUSTER_CHANGE, ALLOW_DATACENTER_CHANGE, PRETTY])
        .body(RequestBody::ARCHIVE)
        .handler(Handler::OnMember(|context, request, body| Box::pin(restore(context, request, body)))),
    RouteBuilder::cluster_api_write(
        Method::Put,
        "/v1/cluster/archive/acl",
        "Restore single policies, roles, tokens, tenants, services and prepared queries",
    )
    .permission(RequiredPermission::Management)
    .params(&[ONLY_ACL_OBJECTS, DRY_RUN, ALLOW_CLUSTER_CHANGE, PRETTY])
    .body(RequestBody::ARCHIVE)
    .handler(Handler::OnMember(|context, request, body| Box::pin(restore_acl(context, request, body)))),
    RouteBuilder::cluster_api_write(
        Method::Delete,
        "/v1/cluster/restore",
        "Abort the restores on this server that have not staged their keys yet",
    )
    .permission(RequiredPermission::Management)
    .handler(Handler::OnMember(|context, request, _| Box::pin(abort_restores(context, request)))),
    RouteBuilder::cluster_api(
        Method::Get,
        "/v1/cluster/backup",
        "Read the last reported backup, and the last verified one",
    )
    .read_params(ReadParamSupport::Consistency)
    .handler(Handler::OnMember(|context, request, _| Box::pin(read_backup_status(context, request)))),
    RouteBuilder::cluster_api_write(
        Method::Put,
        "/v1/cluster/backup",
        "Report a saved or verified backup, or a failure",
    )
    .body(RequestBody::json::<BackupReport>())
    .handler(Handler::OnMember(|context, request, body| Box::pin(record_backup_result(context, request, body)))),
];

/// Precedes the name of a tenant in the parameter `only`.
const TENANT_PREFIX: &str = "tenant:";

const DRY_RUN: Param = Param::flag("dry-run", "Verify everything, report what would change, and change nothing.");
const ALLOW_CLUSTER_CHANGE: Param =
    Param::flag("allow-cluster-change", "Restore it even if the archive belongs to another cluster.");
const ALLOW_DATACENTER_CHANGE: Param =
    Param::flag("allow-datacenter-change", "Restore its access control even if the datacenter has another name.");
const ONLY_ACL_OBJECTS: Param = Param::new(
    "only",
    "`policy:NAME`, `role:NAME`, `token:ACCESSOR`, `tenant:NAME`, `service:NAME` or `query:NAME`; may be repeated.",
);

impl Object<'_> for BackupReport {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        let kinds = BackupOperation::ALL.map(|kind| (kind.as_str(), kind));
        list.enum_field("kind", &mut self.kind, &kinds, "The operation.");
        list.field("failed", &mut self.failed, "Whether the operation failed. The numbers are then ignored.");
        list.field("cause", &mut self.cause, "Why it failed. With a cause, it is reported until it succeeds.");
        list.field("resolved", &mut self.resolved, "Whether the report only ends such a problem of this node.");
        list.field("index", &mut self.index, "The log index of the archive.");
        list.field("bytes", &mut self.bytes, "The size of the archive.");
        list.field("took_ms", &mut self.took_ms, "The duration of the operation.");
        list.field("on_shelf", &mut self.on_shelf, "Whether commands look for the newest archive where it was stored.");
        list.field("destination", &mut self.destination, "Where the archive is.");
        list.field("restorable", &mut self.restorable, "The period that a test has read back.");
        list.field("settings", &mut self.settings, "The settings of this host. Everything else is then ignored.");
        list.field("observed", &mut self.observed, "Facts about the destination. Everything else is then ignored.");
        list.require(&["kind", "index", "bytes"]);
    }
}

impl Object<'_> for BackupDestination {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("location", &mut self.location, "A path, or the address of a bucket.");
        list.field("encryption", &mut self.encryption, "A short hash of the recipients; empty: not encrypted.");
    }
}

impl Object<'_> for DestinationObservation {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("location", &mut self.location, "A path, or the address of a bucket.");
        list.field("saved_index", &mut self.saved_index, "The log index of an archive that this host has saved there.");
        list.field("own_copy", &mut self.own_copy, "Whether the host keeps backups of its own there.");
        list.field("on_local_disk", &mut self.on_local_disk, "Whether the directory is on a local disk of this host.");
        list.field("removed_indexes", &mut self.removed_indexes, "The archives that retention removes there.");
        list.field("shared", &mut self.shared, "Whether this host sees the last backup of another one there.");
        list.field("reset", &mut self.reset, "Whether the earlier backups are no longer expected there.");
    }
}

impl Object<'_> for RestorablePeriod {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("from", &mut self.from, "The earliest point in time.");
        list.field("from_index", &mut self.from_index, "The log index of the first archive.");
        list.field("until", &mut self.until, "The latest point in time.");
    }
}

impl Object<'_> for BackupSettings {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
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
            ArchiveFault::LocalFailure => ApiError::refused_with_500(text),
        }
    }
}

impl From<RestoreError> for ApiError {
    fn from(error: RestoreError) -> ApiError {
        match error {
            RestoreError::Propose { source } => source.into(),
            RestoreError::ReadLockHolders(source) => source.into(),
            RestoreError::Refused { why } => ApiError::refused_with_500(why),
            RestoreError::Aborted => ApiError::conflict(error.to_string()),
            RestoreError::ReadArchive { .. }
            | RestoreError::AdvanceLogIndex { .. }
            | RestoreError::TooLittleSpace { .. } => ApiError::refused_with_500(error.to_string()),
        }
    }
}

impl From<RestoreFailure> for ApiError {
    fn from(RestoreFailure { cause, changes }: RestoreFailure) -> ApiError {
        let cause = match cause {
            // Its usual text calls the outcome unknown, which may be true only of staged keys.
            RestoreError::Propose {
                source: ProposeError::NotCommitted(NotCommitted::OutcomeUnknown { waited_ms }),
            } => ApiError::timed_out(format!("the cluster did not confirm a write within {waited_ms} ms")),
            other => other.into(),
        };
        ApiError::new(cause.status(), format!("{cause}; {changes}")).with_reason_of(&cause)
    }
}

/// `GET`: creates and sends an archive.
async fn save(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let permit = context.permit(request.options).await?;
    let consensus = context.cluster.consensus.clone();
    let dir = context.host.work_dir.clone();
    let identity = consensus.identity();
    let maker = CreatorInfo {
        cluster_id: identity.cluster_id,
        epoch: identity.epoch,
        node: context.host.node_name.clone(),
        datacenter: Some(request.datacenter.to_owned()),
        now_ms: context.host.clock.wall().as_millis(),
    };
    let reader = consensus.clone();
    let archive = context.tasks.spawn_blocking(move || {
        let view = reader.view(&permit)?;
        let content = create_unnamed_file(&dir).map_err(io_error_mapper("make a temporary file", &dir))?;
        backup::create(&view, maker, content).map_err(|error| ApiError::refused_with_500(chain(&error)))
    });
    let archive = archive.await??;
    let info = archive.info();
    tracing::info!(index = info.index, keys = info.keys, bytes = info.bytes, archive = %info.id, "archive made");
    let body = streaming_body(&context.tasks, move |out| {
        out.write_all(&archive.framed_header)?;
        io::copy(&mut &archive.content, out).map(drop)
    });
    let mut response = headers::ok_response(value::MIME_OCTET_STREAM, body);
    let info_json = serde_json::to_string(&info).expect("strings and numbers are JSON");
    response.headers_mut().insert(name::ARCHIVE_INFO, headers::text_value(&info_json));
    headers::add_query_meta(response.headers_mut(), Index::new(info.index), context.leader_contact());
    Ok(response)
}

/// Receives an archive, and checks that it can be restored into this cluster.
async fn trial_restore(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    body: Upload,
) -> Result<TrialRestore, ApiError> {
    let bytes_max = context.host.limits.current_owned().restore_bytes_max;
    let dir = context.host.work_dir.clone();
    let file = spool_upload(body, &dir, bytes_max).await?;
    let trial = context.tasks.spawn_blocking(move || TrialRestore::run(file, &dir, bytes_max));
    let trial = trial.await??;
    let ours = context.cluster.consensus.identity().cluster_id;
    if trial.cluster_id != ours && !request.query.has("allow-cluster-change") {
        return Err(other_cluster_error(&trial.archive_info, ours));
    }
    Ok(trial)
}

/// `PUT /v1/cluster/archive/acl`.
async fn restore_acl(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let dry_run = request.query.has("dry-run");
    let (catalog_names, names): (Vec<String>, Vec<String>) =
        request.query.all_texts("only").partition(|name| backup::is_catalog_object(name));
    let trial = trial_restore(context, request, body).await?;
    let tenant_names: Vec<&str> = names.iter().filter_map(|name| name.strip_prefix(TENANT_PREFIX)).collect();
    let acl_names: Vec<String> = names.iter().filter(|name| !name.starts_with(TENANT_PREFIX)).cloned().collect();
    let issuer = &context.cluster.issuer;
    let tenants = issuer.select_tenants(trial.restored.store(), &tenant_names).await.map_err(identity::api_error)?;
    if !tenants.is_empty() && !issuer.can_have_tenants() {
        let text = "this cluster cannot encrypt the keys of tenants; run `konsulctl cluster generate-token` first";
        return Err(ApiError::conflict(text.to_owned()));
    }
    let selection = {
        let here = context.view(Consistency::Strong).await?;
        let archive = trial.restored.store().view()?;
        AclSelection::select_by_names(&archive, &here, &acl_names, context.host.clock.wall().as_millis())?
    };
    let catalog = {
        let here = context.view(Consistency::Strong).await?;
        CatalogSelection::select_by_names(&trial.restored.store().view()?, &here, &catalog_names)?
    };
    let mut restored: Vec<_> =
        selection.differences.iter().cloned().chain(tenants.iter().map(deleted_tenant)).collect();
    if !dry_run && !restored.is_empty() {
        if !matches!(request.client, Client::AdminSocket(_)) {
            return Err(context.admin_only_error(request, "restore the access control of an archive", ""));
        }
        let what = format!("restored {} from archive {}", names.join(", "), trial.archive_info.id);
        let attempt = AuditedOperation::begin(context, request, event::ACL_CHANGE, what);
        let written = write_selection(context, &trial, selection, &tenants).await;
        attempt.record_result(&written);
        written?;
    }
    if !dry_run && !catalog.differences.is_empty() {
        let what = format!("restored {} from archive {}", catalog_names.join(", "), trial.archive_info.id);
        let attempt = AuditedOperation::begin(context, request, event::CATALOG_RESTORE, what);
        let written = catalog.restore(&context.cluster.consensus).await.map_err(ApiError::from);
        attempt.record_result(&written);
        written?;
    }
    restored.extend(catalog.differences);
    Ok(request.respond_json(&AclRestoreResponse { dry_run, restored }))
}

async fn write_selection(
    context: &MemberContext,
    trial: &TrialRestore,
    selection: AclSelection,
    tenants: &[Tenant],
) -> Result<(), ApiError> {
    selection.restore(&context.cluster.consensus).await?;
    if !tenants.is_empty() {
        context.ensure_ca().await?;
        let archive = (trial.restored.store(), trial.cluster_id);
        context.cluster.issuer.restore_tenants(tenants, archive).await.map_err(identity::api_error)?;
    }
    Ok(())
}

/// Describes a tenant that the cluster lacks, by the name that selects it.
fn deleted_tenant(tenant: &Tenant) -> AclDifference {
    AclDifference {
        object: format!("{TENANT_PREFIX}{}", tenant.name),
        description: tenant.issuer_url.clone(),
        missing: true,
    }
}

impl From<AclSelectionError> for ApiError {
    fn from(error: AclSelectionError) -> ApiError {
        match error {
            AclSelectionError::State(source) => source.into(),
            AclSelectionError::AclDisabled
            | AclSelectionError::NotInArchive { .. }
            | AclSelectionError::NameInUse { .. }
            | AclSelectionError::LinkedObjectMissing { .. } => {
                ApiError::conflict(format!("{error}; nothing was changed"))
            }
        }
    }
}

impl From<CatalogSelectionError> for ApiError {
    fn from(error: CatalogSelectionError) -> ApiError {
        match error {
            CatalogSelectionError::State(source) => source.into(),
            CatalogSelectionError::Decode(_) => ApiError::refused_with_500(chain(&error)),
            CatalogSelectionError::NotInArchive { .. }
            | CatalogSelectionError::NameInUse { .. }
            | CatalogSelectionError::CheckIdInUse { .. } => ApiError::conflict(format!("{error}; nothing was changed")),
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

/// `PUT`: restores an archive. It is first restored into a temporary state and checked against this cluster, where a dry run ends.
async fn restore(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let dry_run = request.query.has("dry-run");
    let signals = restore_signals(context);
    let trial = trial_restore(context, request, body).await?;
    let RestorePlan { response: planned, acl_plan, settings } =
        plan_restore(context, &trial, request.datacenter).await?;
    let restores_acl = matches!(acl_plan, AclRestorePlan::Restore { .. });
    if restores_acl && backup::names_datacenter(&trial.restored.store().view()?)? {
        check_datacenter(&trial.archive_info, request)?;
    }
    let origin = ArchiveOrigin { cluster_id: Some(trial.cluster_id), index: trial.archive_info.index };
    let ClusterHandles { consensus, space, .. } = &context.cluster;
    let check = restore_check::check_restorable(consensus, space, origin, Index::new(planned.index), trial.demand);
    Box::pin(check).await.map_err(RestoreFailure::before_any_change)?;
    if dry_run {
        return Ok(request.respond_json(&RestoreResponse { dry_run, ..planned }));
    }
    // Access control is restored only through the admin socket. On a port, the first client could take control of the cluster by restoring
    // an archive with a token that it knows.
    if restores_acl && !matches!(request.client, Client::AdminSocket(_)) {
        return Err(context.admin_only_error(request, "restore the access control of an archive", ""));
    }

    let TrialRestore { archive_info, restored, .. } = trial;
    let key_count = planned.keys;
    let archive = &archive_info.id;
    let description = format!("{key_count} keys of archive {archive}, in place of {}", planned.keys_before);
    let audited_operation = AuditedOperation::begin(context, request, event::KV_RESTORE, description);
    let prepared = PreparedRestore {
        consensus: consensus.clone(),
        issuer: context.cluster.issuer.clone(),
        join_prerequisites: context.cluster.certificates.join_prerequisites.clone(),
        origin,
        key_count,
        restored,
        acl_plan,
        settings,
    };
    let restoring = prepared.run(context.tasks.clone(), signals, audited_operation.success_row());
    let CompletedRestore { keys, added } = run_audited(context, audited_operation, restoring).await?;
    let RestoredCounts { services, tenants } = added;
    Ok(request.respond_json(&RestoreResponse {
        keys: keys.key_count,
        index: keys.index.get(),
        services,
        tenants,
        ..planned
    }))
}

/// `DELETE /v1/cluster/restore`: returns whether a restore has got the request. Only the response of that restore has its outcome.
async fn abort_restores(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    Ok(request.respond_json(&serde_json::json!({ "running": context.restore_abort.send(()).is_ok() })))
}

/// A report only names an archive.
const REPORT_LIMIT: BodyLimit = BodyLimit { bytes_max: 4096, error_advice: "A report only describes an archive." };

/// `PUT /v1/cluster/backup`: records the result of a backup.
async fn record_backup_result(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let text = upload::read(body, REPORT_LIMIT).await?;
    let reported: BackupReport = object::parse_konsul_body(&text).map_err(|why| {
        let shape = "{\"kind\": \"saved\" or \"verified\", \"index\": N, \"bytes\": N, \"took_ms\": N}, with \"failed\": true if it did, and \"on_shelf\": true if it is where the newest is looked for";
        ApiError::bad_request(format!("backup report: {why}; send {shape}"))
    })?;
    let consensus = &context.cluster.consensus;
    if let Some(settings) = &reported.settings {
        // A new member has to know the reports of the others first.
        drop(context.view(Consistency::Strong).await?);
        backup::record_settings(consensus, settings).await?;
    } else if let Some(observed) = &reported.observed {
        backup::record_observation(consensus, observed, context.host.clock.wall().as_millis()).await?;
    } else if reported.kind == BackupOperation::Log && reported.restorable.is_some() {
        backup::record_shortened_period(consensus, &reported).await?;
    } else {
        record_job_report(context, reported).await?;
    }
    Ok(request.respond_json(&backup_status_in_view(&consensus.state().view()?, context)?))
}

/// Records that a job has failed or succeeded, or that its problem is resolved on this node.
async fn record_job_report(context: &MemberContext, report: BackupReport) -> Result<(), ApiError> {
    let consensus = &context.cluster.consensus;
    let node_id = consensus.identity().node_id;
    let time_ms = context.host.clock.wall().as_millis();
    let archive_event = match report.kind {
        BackupOperation::Saved => Some(metrics::BackupEvent::Saved),
        BackupOperation::Verified => Some(metrics::BackupEvent::Verified),
        BackupOperation::Log | BackupOperation::Settings => None,
    };
    let result = if report.failed {
        // Counted outside of the log, because a missing leader may be the reason for the failure.
        if let Some(event) = archive_event {
            context.host.metrics.backup.count_failure(event);
        }
        // Recording the failure as a problem needs a cause, and a leader to commit it.
        if report.cause.is_empty() || consensus.leader().is_none() {
            return Ok(());
        }
        JobResult::Failed(BackupJobFailure {
            node_id,
            first_reported_ms: time_ms,
            cause: report.cause,
            is_leader_job: report.on_shelf,
        })
    } else if let Some(event) = archive_event
        && !report.resolved
    {
        // An archive was saved or verified. `None`: that has no effect on the recorded failures.
        let Some(result) = backup::record_success(consensus, event, &report, time_ms).await? else { return Ok(()) };
        result
    } else {
        JobResult::ResolvedOnNode { node_id }
    };
    backup::record_result(consensus, report.kind, &result).await?;
    Ok(())
}

/// `GET /v1/cluster/backup`: returns the status of the backups.
async fn read_backup_status(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let view = context.requested_view(request.options).await?;
    Ok(request.respond_json(&backup_status_in_view(&view, context)?))
}

fn backup_status_in_view(view: &View, context: &MemberContext) -> Result<BackupStatus, StateError> {
    let log_index = context.host.metrics.backup.archived_log_index();
    Ok(BackupStatus { log_index, ..backup::read_backup_status(view, &context.cluster.consensus)? })
}

impl From<ReportError> for ApiError {
    fn from(error: ReportError) -> ApiError {
        match error {
            ReportError::State(source) => source.into(),
            ReportError::Propose(source) => source.into(),
            ReportError::TooManyConflicts => ApiError::conflict(error.to_string()),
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

/// The changes that a restore would make.
struct RestorePlan {
    response: RestoreResponse,
    acl_plan: AclRestorePlan,
    settings: SettingsRestore,
}

/// Compares the current data with the data after the restore, and plans how to restore access control and the settings.
async fn plan_restore(
    context: &MemberContext,
    trial: &TrialRestore,
    datacenter: &str,
) -> Result<RestorePlan, ApiError> {
    let TrialRestore { archive_info, cluster_id, restored, skipped_key_count, .. } = trial;
    let own_cluster_id = context.cluster.consensus.identity().cluster_id;
    let issuer = &context.cluster.issuer;
    let skips_tenants = !issuer.can_have_tenants() && !issuer.missing_tenants(restored.store())?.is_empty();
    let current = context.view(Consistency::Strong).await?;
    let archived = restored.store().view()?;
    let now_ms = context.host.clock.wall().as_millis();
    let is_of_other_cluster = *cluster_id != own_cluster_id;
    let acl_plan = AclRestorePlan::decide(&archived, trial.created_ms, &current, is_of_other_cluster, now_ms)?;
    if acl_plan.inherits() && archived.cluster_version()? > current.cluster_version()? {
        let text = "the archive has the access control of a newer cluster version; nothing was changed. Run \
                    `konsulctl upgrade finalize` first";
        return Err(ApiError::conflict(text.to_owned()));
    }
    let mut acl_not_restored = match acl_plan {
        AclRestorePlan::Restore { .. } => Vec::new(),
        AclRestorePlan::NothingToRestore
        | AclRestorePlan::KeepOwn { .. }
        | AclRestorePlan::AlreadyRestored { .. }
        | AclRestorePlan::SkipArchivedTokens { .. } => backup::acl_differences(&archived, &current, now_ms)?,
    };
    acl_not_restored.extend(issuer.deleted_tenants(restored.store())?.iter().map(deleted_tenant));
    let (access_control, tokens, tokens_left_out) = match acl_plan {
        AclRestorePlan::NothingToRestore => (None, 0, 0),
        AclRestorePlan::AlreadyRestored { tokens } => (None, tokens, 0),
        AclRestorePlan::KeepOwn { tokens } | AclRestorePlan::SkipArchivedTokens { tokens } => (None, 0, tokens),
        AclRestorePlan::Restore { mode, tokens } => (Some(api_mode(mode)), tokens, 0),
    };
    let (settings, mut coverage) =
        SettingsRestore::plan(&context.cluster.consensus, &archived, &current, is_of_other_cluster)?;
    if skips_tenants {
        coverage.left_behind.push("the tenants, because this cluster cannot encrypt their keys".to_owned());
    }
    coverage.left_behind.extend(acl_plan.left_behind(&archived, &current)?);
    if !is_of_other_cluster {
        acl_not_restored.extend(backup::deleted_catalog_objects(&archived, &current)?);
    }
    let response = RestoreResponse {
        archive: archive_info.clone(),
        cluster_id: uuid::Uuid::from_bytes(own_cluster_id).to_string(),
        dry_run: false,
        keys_before: current.key_count()?,
        keys: archive_info.keys.saturating_sub(*skipped_key_count),
        keys_left_out: *skipped_key_count,
        index: current.applied_index()?.get(),
        services: 0,
        tenants: 0,
        access_control,
        tokens,
        tokens_left_out,
        datacenter: datacenter.to_owned(),
        coverage: RestoreCoverage { acl_not_restored, ..coverage },
    };
    Ok(RestorePlan { response, acl_plan, settings })
}

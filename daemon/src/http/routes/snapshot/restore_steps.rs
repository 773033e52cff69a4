//! Carries out the restore of an archive that was verified and planned.
//!
//! The keys are staged first, because that takes longest and may fail, but changes nothing. Each later step writes only what the cluster
//! still lacks, so a repeated restore completes one that has failed.

use crate::audit::SuccessRow;
use crate::backup::{
    self, AclRestorePlan, ArchiveOrigin, ChunkSender, RestoreChanges, RestoreError, RestoreFailure, RestoreOutcome,
    RestorePart, RestoreSignals, RestoredState, SettingsRestore, StagedKeys,
};
use crate::cluster::identity::JoinPrerequisites;
use crate::http::audited::AuditedOperation;
use crate::http::context::MemberContext;
use crate::http::protocol::error::ApiError;
use crate::issuer::Issuer;
use konsul_replication::raft::Consensus;
use konsul_replication::requester::Requester;
use konsul_replication::tasks::TaskTracker;
use konsul_replication::telemetry::chain;

/// Returns the signals for a restore. It misses an abort that was requested before this call.
pub(crate) fn restore_signals(context: &MemberContext) -> RestoreSignals {
    RestoreSignals { abort: context.restore_abort.subscribe(), stop: context.stop.clone() }
}

/// Runs a restore, and records its outcome in the audit. It has its own task, so that a client that disconnects does not leave a partial
/// restore behind.
pub(crate) async fn run_audited<T: Send + 'static>(
    context: &MemberContext,
    operation: AuditedOperation,
    restore: impl Future<Output = Result<T, RestoreFailure>> + Send + 'static,
) -> Result<T, ApiError> {
    let restore = Box::pin(Requester::current().scope(restore));
    let restoring = context.tasks.spawn(async move {
        let result = restore.await;
        let is_outcome_unknown = result.as_ref().is_err_and(|failure| failure.changes.may_have_replaced_keys());
        let result = result.map_err(ApiError::from);
        match &result {
            Err(error) if is_outcome_unknown => operation.record_unknown(error.to_string()),
            // The command that replaced the keys has already written the audit row.
            Ok(_) => operation.log_success(),
            Err(_) => operation.record_result(&result),
        }
        result
    });
    restoring.await?
}

/// A restore, with the parts of the node that it uses.
pub(super) struct PreparedRestore {
    pub(super) consensus: Consensus,
    pub(super) issuer: Issuer,
    pub(super) join_prerequisites: Option<JoinPrerequisites>,
    pub(super) origin: ArchiveOrigin,
    pub(super) key_count: u64,
    pub(super) restored: RestoredState,
    pub(super) acl_plan: AclRestorePlan,
    pub(super) settings: SettingsRestore,
}

/// The number of objects that were missing in the cluster and were restored.
#[derive(Debug, Clone, Copy)]
pub(super) struct RestoredCounts {
    pub(super) services: u64,
    pub(super) tenants: u64,
}

/// The result of a restore.
pub(super) struct CompletedRestore {
    pub(super) keys: RestoreOutcome,
    pub(super) added: RestoredCounts,
}

impl PreparedRestore {
    /// Stages the keys, restores everything else, and then commits the keys. If the second step fails, the staged keys are abandoned.
    pub(super) async fn run(
        self,
        tasks: TaskTracker,
        signals: RestoreSignals,
        audit_row: SuccessRow,
    ) -> Result<CompletedRestore, RestoreFailure> {
        let (chunker, chunks) = ChunkSender::channel();
        let archive = self.restored.store().clone();
        // The task ends when its entries are no longer received.
        drop(tasks.spawn_blocking(move || backup::send_entries(&archive, chunker)));
        let keys = StagedKeys::stage(&self.consensus, self.origin, self.key_count, chunks, signals).await?;
        let mut changes = RestoreChanges::default();
        let added = keys.keep_alive_during(Box::pin(self.add_missing(&mut changes))).await;
        // The copy of the archive may be on the disk that the commit needs.
        drop(self.restored);
        match added {
            Ok(added) => Ok(CompletedRestore { keys: keys.commit(changes, &audit_row).await?, added }),
            Err(cause) => Err(keys.abandon(cause, changes).await),
        }
    }

    /// Restores everything but the keys. Access control comes first, so that protected data is never readable without a token.
    async fn add_missing(&self, changes: &mut RestoreChanges) -> Result<RestoredCounts, RestoreError> {
        let PreparedRestore { consensus, restored, .. } = self;
        if self.acl_plan.inherits() {
            changes.begin(RestorePart::AccessControl);
            let has_changed = backup::restore_acl(consensus, restored.store(), self.acl_plan).await?;
            changes.end(RestorePart::AccessControl, has_changed);
        }
        if !self.settings.is_empty() {
            changes.begin(RestorePart::Settings);
            self.settings.apply(consensus).await?;
            changes.end(RestorePart::Settings, true);
        }
        let mut services = 0;
        // The cluster's own archive has only registrations that are still there, or that were removed since.
        if self.origin.cluster_id != Some(consensus.identity().cluster_id) {
            changes.begin(RestorePart::Registrations);
            let registrations = backup::restore_registrations(consensus, restored.store()).await?;
            changes.end(RestorePart::Registrations, registrations.writes > 0);
            services = registrations.services;
        }
        Ok(RestoredCounts { services, tenants: self.add_missing_tenants(changes).await? })
    }

    async fn add_missing_tenants(&self, changes: &mut RestoreChanges) -> Result<u64, RestoreError> {
        let failed = |error: &(dyn std::error::Error + 'static)| RestoreError::Refused {
            why: format!("restore the tenants of the archive: {}", chain(error)),
        };
        let archive = self.restored.store();
        let missing = self.issuer.missing_tenants(archive).map_err(|error| failed(&error))?;
        if missing.is_empty() {
            return Ok(0);
        }
        if !self.issuer.can_have_tenants() {
            // The restore continues without them, because the keys and values are more important.
            tracing::warn!(
                tenants = missing.len(),
                "the tenants of the archive were not restored, because this cluster does not support tenants"
            );
            return Ok(0);
        }
        changes.begin(RestorePart::Tenants);
        if let Some(setup) = &self.join_prerequisites {
            setup.ensure_ca().await.map_err(|error| failed(&error))?;
        }
        let cluster_id = self.origin.cluster_id.unwrap_or_default();
        let added =
            self.issuer.restore_tenants(&missing, (archive, cluster_id)).await.map_err(|error| failed(&error))?;
        changes.end(RestorePart::Tenants, true);
        Ok(added)
    }
}

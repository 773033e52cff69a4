//! Notices a restore that has chosen the backup of a new cluster, although the destination also has the lost cluster that it replaces.

use super::{
    archive::{
        age::ArchiveFile,
        daemon::{self, KonsuldRunner},
    },
    destination::{cluster_backups, listing::StoredArchive, location::BackupLocation},
};
use crate::{context::Context, exit::precondition_error, format::shell};
use konsul_api::kv::NOTIFICATIONS_KEY;
use serde_json::Value;

/// A cluster whose archives in a destination end before those of the chosen cluster begin.
#[derive(Debug)]
pub(crate) struct PredecessorCluster {
    cluster_id: String,
    destination: BackupLocation,
}

impl PredecessorCluster {
    /// Returns the latest such cluster. Clusters that save to one destination at the same time are not predecessors.
    pub(crate) fn find(chosen: &str, archives: &[StoredArchive], destination: &BackupLocation) -> Option<Self> {
        let times = |id: &str| -> Vec<u64> {
            archives.iter().filter(|archive| archive.cluster_id == id).map(StoredArchive::created_ms).collect()
        };
        let began_ms = times(chosen).into_iter().min()?;
        let others = cluster_backups::cluster_ids(archives).into_iter().filter(|id| *id != chosen);
        let ends = others.filter_map(|id| Some((times(id).into_iter().max()?, id)));
        let (_, id) = ends.filter(|(ended_ms, _)| *ended_ms <= began_ms).max()?;
        Some(Self { cluster_id: id.to_owned(), destination: destination.clone() })
    }

    /// Refuses the chosen archive if it has no key of a user. Otherwise only names the predecessor, in a command with these `options`.
    pub(crate) fn require_user_keys(
        &self,
        chosen: &ArchiveFile,
        options: &str,
        konsuld: &KonsuldRunner,
        context: &Context,
    ) -> anyhow::Result<()> {
        let Self { cluster_id, destination } = self;
        let advice = format!(
            "For the earlier cluster there, use `konsulctl snapshot restore {} --allow-cluster-change --of-cluster \
             {cluster_id}{options}`",
            shell::quoted(&destination.to_string())
        );
        let facts = konsuld.inspect(chosen)?;
        if facts.keys <= 1 {
            let keys: Vec<Value> = daemon::run_json(konsuld.archive_command("keys", chosen)?.arg(""))?;
            if keys.iter().all(|entry| entry["key"] == NOTIFICATIONS_KEY) {
                return Err(precondition_error(format!(
                    "the backup of this cluster in {destination} has no keys; nothing was changed. {advice}. For the empty \
                     one, name the cluster {} instead",
                    facts.cluster_id
                )));
            }
        }
        context.output.note(&format!("Note: this is the backup of the current cluster in {destination}. {advice}"));
        Ok(())
    }
}

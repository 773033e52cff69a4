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
    /// `None` if there are several. The latest one may be another installation's, so the restore lets the operator choose.
    cluster_id: Option<String>,
    destination: BackupLocation,
}

impl PredecessorCluster {
    /// Returns `None` if there is no such cluster. Clusters that save to one destination at the same time are not predecessors.
    pub(crate) fn find(chosen: &str, archives: &[StoredArchive], destination: &BackupLocation) -> Option<Self> {
        let archive_times_ms = |id: &str| -> Vec<u64> {
            archives.iter().filter(|archive| archive.cluster_id == id).map(StoredArchive::created_ms).collect()
        };
        let began_ms = archive_times_ms(chosen).into_iter().min()?;
        let others = cluster_backups::cluster_ids(archives).into_iter().filter(|id| *id != chosen);
        let predecessors: Vec<&str> =
            others.filter(|id| archive_times_ms(id).into_iter().all(|time_ms| time_ms <= began_ms)).collect();
        let cluster_id = match predecessors[..] {
            [] => return None,
            [only] => Some(only.to_owned()),
            // There are several, so the operator has to choose.
            _ => None,
        };
        Some(Self { cluster_id, destination: destination.clone() })
    }

    /// Fails if the chosen archive has no key of a user, and prints a note if it has some. Both texts contain the command that restores the
    /// predecessor, with `options` appended.
    pub(crate) fn require_user_keys(
        &self,
        chosen: &ArchiveFile,
        options: &str,
        konsuld: &KonsuldRunner,
        context: &Context,
    ) -> anyhow::Result<()> {
        let Self { cluster_id, destination } = self;
        let (which, choice) = match cluster_id {
            Some(id) => ("For the earlier cluster", format!(" --of-cluster {id}")),
            None => ("To choose among the earlier clusters", String::new()),
        };
        let advice = format!(
            "{which} there, use `konsulctl snapshot restore {} --allow-cluster-change{choice}{options}`",
            shell::quoted(&destination.to_string())
        );
        let facts = konsuld.inspect(chosen)?;
        // A single key may be the one that Konsul itself writes for notifications.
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

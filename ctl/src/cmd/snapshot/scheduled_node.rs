//! Decides which node acts when a timer runs on every node.

use super::{
    backup_location::{self, Shelved},
    location::Location,
    report,
};
use crate::{
    backup_conf::BackupConf,
    context::Context,
    exit::{Exit, Stopped},
};
use konsul_api::cluster::ClusterStatus;
use serde_json::json;

/// The outcome of a task that a timer may run on every node.
pub(super) enum Outcome<T> {
    /// Another node does it, for the given reason.
    Skipped(String),
    Done(T),
}

impl<T> Outcome<T> {
    /// Returns the result of a task that may not be left to another node.
    pub(super) fn done(self) -> anyhow::Result<T> {
        match self {
            Outcome::Done(done) => Ok(done),
            Outcome::Skipped(why) => anyhow::bail!("nothing was done: {why}"),
        }
    }
}

/// Reports that another node does the work, which is not an error.
pub(super) fn skipped(why: &str, context: &Context) -> anyhow::Result<Exit> {
    context.output.result(&json!({ "skipped": why }), || format!("Nothing to do: {why}"))
}

async fn status(context: &Context) -> anyhow::Result<ClusterStatus> {
    Ok(context.client.get("/v1/cluster/status").await?)
}

pub(super) async fn has_leader(context: &Context) -> anyhow::Result<bool> {
    Ok(status(context).await?.leader.is_some())
}

/// Returns `None` if the node that was asked is the leader or its host keeps backups of its own, otherwise the reason why another node acts.
pub(super) async fn leaders(context: &Context) -> anyhow::Result<Option<String>> {
    let status = status(context).await?;
    if !status.members.is_empty() && BackupConf::read().has_own_copy() {
        return Ok(None);
    }
    leads(&status)
}

fn leads(status: &ClusterStatus) -> anyhow::Result<Option<String>> {
    let name = &status.node.name;
    if status.cluster_id.is_empty() || status.members.is_empty() {
        return Ok(Some(format!("{name} is not in a cluster yet")));
    }
    match &status.leader {
        Some(leader) if leader.id == status.node.id => Ok(None),
        Some(leader) => Ok(Some(format!("{name} does not lead, {} does", leader.name))),
        None => {
            let text =
                format!("{name} knows no leader, so it is unknown which node acts; see: konsulctl cluster status");
            Err(Stopped::because(Exit::Leaderless, text))
        }
    }
}

/// Returns the archive to restore on trial: the newest one of the cluster. Returns the reason if another node has that archive.
pub(super) async fn rehearsal(place: &Location, context: &Context) -> anyhow::Result<Result<Shelved, String>> {
    let status = status(context).await?;
    let name = &status.node.name;
    if status.cluster_id.is_empty() {
        return Ok(Err(format!("{name} is not in a cluster yet")));
    }
    if BackupConf::read().has_own_copy() {
        return Ok(newest(place, &status, context).await?.ok_or_else(|| format!("{place} has no backup yet")));
    }
    if place.is_shared()
        && let Some(why) = leads(&status)?
    {
        return Ok(Err(why));
    }
    // Backups in other places are ignored.
    let told = report::told(context).await?;
    let saved = told.on_shelf.or(told.saved);
    let Some(saved) = saved else { return Ok(Err("no backup was reported yet".to_owned())) };
    Ok(match newest(place, &status, context).await? {
        Some(newest) if newest.index >= saved.index => Ok(newest),
        Some(_) | None => {
            Err(format!("the backup of {}, index {}, is not in {place}: another node has it", saved.time, saved.index))
        }
    })
}

async fn newest(place: &Location, status: &ClusterStatus, context: &Context) -> anyhow::Result<Option<Shelved>> {
    let archives = backup_location::archives(place, context.output).await?;
    Ok(archives.into_iter().find(|archive| archive.cluster_id == status.cluster_id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn status(members: &[u64], leader: Option<u64>) -> ClusterStatus {
        let member = |id: &u64| {
            json!({ "id": id, "name": format!("n{id}"), "rpc": "", "http": "", "role": "follower", "voter": true,
                    "lag": null, "last_contact_ms": null })
        };
        let leader = leader.map(|id| json!({ "id": id, "name": format!("n{id}"), "rpc": "", "http": "" }));
        let status = json!({
            "cluster_id": if members.is_empty() { "" } else { "c" }, "leader": leader, "has_quorum": true,
            "members": members.iter().map(member).collect::<Vec<_>>(), "failure_tolerance": 0, "healthy": null,
            "node": { "id": 1, "name": "n1", "version": "0", "role": "follower", "term": 1, "last_log_index": 0,
                      "commit_index": 0, "applied_index": 0, "snapshot_index": 0, "last_contact_ms": 0,
                      "read_only": null },
        });
        serde_json::from_value(status).expect("status")
    }

    #[test]
    fn one_node_of_a_cluster_acts() {
        assert_eq!(leads(&status(&[1, 2, 3], Some(1))).expect("a leader"), None);
        let follower = leads(&status(&[1, 2, 3], Some(2))).expect("a leader");
        assert_eq!(follower.as_deref(), Some("n1 does not lead, n2 does"));
        assert_eq!(leads(&status(&[], None)).expect("no cluster").as_deref(), Some("n1 is not in a cluster yet"));
        let stopped = leads(&status(&[1, 2, 3], None)).expect_err("there is no leader");
        assert_eq!(stopped.downcast_ref::<Stopped>().map(|stopped| stopped.exit), Some(Exit::Leaderless));
    }
}

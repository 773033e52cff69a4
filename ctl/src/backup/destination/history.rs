//! A history is one epoch of one cluster. A restored copy of a cluster has the same id and a higher epoch, so the id alone does not say whose
//! files are in a destination. A job tests and removes only those of its node's history.

use konsul_api::cluster::ClusterStatus;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct History {
    pub(crate) cluster_id: String,
    /// `None`: each epoch of the cluster.
    pub(crate) epoch: Option<u32>,
}

impl History {
    pub(crate) fn new(cluster_id: &str, epoch: u32) -> Self {
        Self { cluster_id: cluster_id.to_owned(), epoch: Some(epoch) }
    }

    pub(crate) fn all_epochs(cluster_id: &str) -> Self {
        Self { cluster_id: cluster_id.to_owned(), epoch: None }
    }

    /// Returns the history of the answering node.
    pub(crate) fn of_node(status: &ClusterStatus) -> Self {
        Self { cluster_id: status.cluster_id.clone(), epoch: status.epoch }
    }

    pub(crate) fn contains(&self, cluster_id: &str, epoch: u32) -> bool {
        self.cluster_id == cluster_id && self.epoch.is_none_or(|wanted| wanted == epoch)
    }
}

//! Records which nodes were upgraded, so that another run can continue an interrupted upgrade.
//!
//! The first line identifies the cluster and the upgrade. A line `done NAME` follows for each node.

use crate::{
    exit::precondition_error,
    file::{self, AtomicFile},
};
use std::{fs, io, path::PathBuf};

const DONE_LINE_PREFIX: &str = "done ";

/// The progress of an upgrade.
#[derive(Debug)]
pub(super) struct ProgressFile {
    path: PathBuf,
    /// The first line, which identifies the cluster and the upgrade.
    header: String,
    upgraded_nodes: Vec<String>,
}

/// Returns the default path of the file.
pub(super) fn default_path(cluster_id: &str) -> anyhow::Result<PathBuf> {
    let dir = file::state_home()
        .ok_or_else(|| precondition_error("neither XDG_STATE_HOME nor HOME is set; specify a file with --state"))?;
    Ok(dir.join(format!("konsul-rolling-upgrade-{cluster_id}")))
}

impl ProgressFile {
    /// Reads the progress of an earlier run of the same upgrade, if there was one.
    pub(super) fn open(path: PathBuf, cluster_id: &str, upgrade: &str) -> anyhow::Result<Self> {
        let shown = path.display();
        let dir = file::parent_dir(&path);
        if fs::create_dir_all(dir).is_err() {
            return Err(precondition_error(format!(
                "cannot create the directory of {shown}; use another file with --state"
            )));
        }
        if rustix::fs::access(dir, rustix::fs::Access::WRITE_OK).is_err() {
            let user = crate::precondition::current_user_name();
            return Err(precondition_error(format!(
                "{shown} cannot be written by {user}; use another file with --state"
            )));
        }
        // The cluster is included, because a node of the same name in another cluster is another node.
        let header = format!("{cluster_id} {upgrade}");
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Self { path, header, upgraded_nodes: Vec::new() });
            }
            Err(error) => {
                return Err(precondition_error(format!("read {shown}: {error}; use another file with --state")));
            }
        };
        let mut lines = text.lines();
        let begun = lines.next().unwrap_or_default();
        if begun != header {
            return Err(precondition_error(format!(
                "another upgrade is in progress, of cluster {begun}: complete it first, or remove {shown}"
            )));
        }
        let upgraded_nodes = lines.filter_map(|line| line.strip_prefix(DONE_LINE_PREFIX)).map(str::to_owned).collect();
        Ok(Self { path, header, upgraded_nodes })
    }

    pub(super) fn is_done(&self, node: &str) -> bool {
        self.upgraded_nodes.iter().any(|done| done == node)
    }

    /// Returns whether at least one node runs the new binary.
    pub(super) fn is_any_done(&self) -> bool {
        !self.upgraded_nodes.is_empty()
    }

    /// Writes the file before the first node changes, so that a later run recognizes this upgrade.
    pub(super) fn record_start(&self) -> anyhow::Result<()> {
        let shown = self.path.display();
        self.write().map_err(|error| {
            precondition_error(format!(
                "cannot write {shown}; free some space, or use another file with --state: {error:#}"
            ))
        })
    }

    /// Records that the node runs the new binary. The record is kept in memory even if writing the file fails.
    pub(super) fn mark_done(&mut self, node: &str) -> anyhow::Result<()> {
        self.upgraded_nodes.push(node.to_owned());
        self.write()
    }

    fn write(&self) -> anyhow::Result<()> {
        let mut text = format!("{}\n", self.header);
        text.extend(self.upgraded_nodes.iter().map(|node| format!("{DONE_LINE_PREFIX}{node}\n")));
        AtomicFile::save(self.path.clone(), text.as_bytes())
    }

    /// Removes the file after the upgrade is complete or fully rolled back.
    pub(super) fn remove(&self) -> anyhow::Result<()> {
        file::remove_if_exists(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::{Exit, ExitError};

    #[test]
    fn an_interrupted_upgrade_is_resumed_and_a_different_upgrade_is_refused() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("below/state");
        let open = |cluster: &str, upgrade: &str| ProgressFile::open(path.clone(), cluster, upgrade);
        let mut first = open("c", "package new.deb 12").expect("nothing was begun");
        first.record_start().expect("write");
        first.mark_done("n2").expect("write");
        assert_eq!(fs::read_to_string(&path).expect("read"), "c package new.deb 12\ndone n2\n");
        let again = open("c", "package new.deb 12").expect("the same upgrade");
        assert!(again.is_done("n2") && !again.is_done("n1") && again.is_any_done());
        for (cluster, upgrade) in [("d", "package new.deb 12"), ("c", "package newer.deb 34")] {
            let error = open(cluster, upgrade).expect_err("another upgrade");
            assert_eq!(error.downcast_ref::<ExitError>().map(|stopped| stopped.exit), Some(Exit::UnmetPrecondition));
        }
        again.remove().expect("remove");
        assert!(!open("d", "package newer.deb 34").expect("nothing is left").is_any_done());
    }
}

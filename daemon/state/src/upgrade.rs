//! The command that raises the cluster version.

use crate::fields::fields;
use crate::proposal::{LogCommand, expect_written, proposal};
use crate::version::{VERSION_MIN, raise};
use crate::writes::Writes;
use crate::{Index, Outcome, StateError};

/// Raises the cluster version. From here on the log may contain commands of this version. The version is never lowered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UpgradeCluster {
    /// The new version.
    pub target_version: u32,
}

fields!(UpgradeCluster { target_version });

// The outcome is whether the version was lower before.
proposal!(UpgradeCluster: 18, "upgrade", expect_written -> bool, since VERSION_MIN);

impl LogCommand<'_> for UpgradeCluster {
    fn apply(&self, w: &mut Writes<'_>, _: Index) -> Result<Outcome, StateError> {
        raise(w, self.target_version)
    }
}

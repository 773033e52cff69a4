//! The range of cluster versions that a binary supports. A node sends it when it asks to become a member, because a program that is too
//! old for the log would stop at the first entry that it does not know.

use konsul_state::{VERSION_MAX, VERSION_MIN, VERSION_SERVED_MIN, fields};

/// The oldest and the newest supported cluster version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SupportedVersions {
    pub oldest: u32,
    pub newest: u32,
}

fields!(SupportedVersions { oldest, newest });

impl SupportedVersions {
    /// The range that this binary supports.
    pub const THIS_BINARY: SupportedVersions = SupportedVersions { oldest: VERSION_MIN, newest: VERSION_MAX };

    /// Returns the reason why a node with this binary cannot be a member of a cluster of this version, or `None` if it can.
    pub fn incompatibility_reason(self, version: u32) -> Option<String> {
        let SupportedVersions { oldest, newest } = self;
        let ours = env!("CARGO_PKG_VERSION");
        if newest < version.max(VERSION_SERVED_MIN) {
            Some(format!(
                "the cluster is at version {version}, but the joining node supports only versions up to {newest}: \
                 install konsuld {ours}, which runs here, or a newer one on that host"
            ))
        } else if version < oldest {
            Some(format!(
                "the cluster is at version {version}, but the joining node supports only versions from {oldest}: \
                 upgrade the cluster and run `konsulctl upgrade finalize`, or install konsuld {ours}, which runs here, \
                 on that host"
            ))
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_refusal_of_a_binary_that_is_too_old_names_the_required_version() {
        let program = SupportedVersions { oldest: 7, newest: 8 };
        assert_eq!((program.incompatibility_reason(7), program.incompatibility_reason(8)), (None, None));
        let old = program.incompatibility_reason(9).unwrap();
        assert!(old.contains("at version 9") && old.contains("up to 8") && old.contains("install konsuld"), "{old}");
        let new = program.incompatibility_reason(1).unwrap();
        assert!(new.contains("at version 1") && new.contains("from 7") && new.contains("upgrade finalize"), "{new}");
    }
}

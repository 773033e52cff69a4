//! The range of cluster versions that a binary supports. A node sends it when it asks to become a member, because a program that is too
//! old for the log would stop at the first entry that it does not know.

use konsul_state::{Decode, DecodeError, Encode, Reader, VERSION_MAX, VERSION_MIN, Writer};

/// The oldest and the newest supported cluster version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SupportedVersions {
    pub oldest: u32,
    pub newest: u32,
}

impl SupportedVersions {
    /// The range that this binary supports.
    pub const THIS_BINARY: SupportedVersions = SupportedVersions { oldest: VERSION_MIN, newest: VERSION_MAX };
    /// The range of a program that does not send one: the first release, which had no cluster versions.
    pub const FIRST_RELEASE: SupportedVersions = SupportedVersions { oldest: 1, newest: 1 };

    /// Returns the reason why a node with this binary cannot be a member of a cluster of this version, or `None` if it can.
    pub fn incompatibility_reason(self, version: u32) -> Option<String> {
        let SupportedVersions { oldest, newest } = self;
        let ours = env!("CARGO_PKG_VERSION");
        if newest < version {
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

/// The cluster version at the end of the response to a new member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReportedClusterVersion(pub u32);

impl Encode for ReportedClusterVersion {
    fn put(&self, to: &mut Writer) {
        self.0.put(to);
    }
}

impl Decode<'_> for ReportedClusterVersion {
    /// Programs that know only version 2 do not send it.
    fn get(from: &mut Reader<'_>, name: &'static str) -> Result<ReportedClusterVersion, DecodeError> {
        if from.rest().is_empty() {
            Ok(ReportedClusterVersion(VERSION_MIN))
        } else {
            from.u32(name).map(ReportedClusterVersion)
        }
    }
}

/// The range is at the end of a message, where programs that do not know it ignore it. The first release does not send it.
impl Encode for SupportedVersions {
    fn put(&self, to: &mut Writer) {
        (self.oldest, self.newest).put(to);
    }
}

impl Decode<'_> for SupportedVersions {
    fn get(from: &mut Reader<'_>, name: &'static str) -> Result<SupportedVersions, DecodeError> {
        if from.rest().is_empty() {
            return Ok(SupportedVersions::FIRST_RELEASE);
        }
        let (oldest, newest) = Decode::get(from, name)?;
        Ok(SupportedVersions { oldest, newest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_state::encoded;

    #[test]
    fn the_refusal_of_a_binary_that_is_too_old_names_the_required_version() {
        let program = SupportedVersions { oldest: 2, newest: 3 };
        assert_eq!((program.incompatibility_reason(2), program.incompatibility_reason(3)), (None, None));
        let old = program.incompatibility_reason(4).unwrap();
        assert!(old.contains("at version 4") && old.contains("up to 3") && old.contains("install konsuld"), "{old}");
        let new = program.incompatibility_reason(1).unwrap();
        assert!(new.contains("at version 1") && new.contains("from 2") && new.contains("upgrade finalize"), "{new}");
    }

    #[test]
    fn a_missing_version_range_decodes_as_version_1_only() {
        let decoded = |bytes: &[u8]| SupportedVersions::get(&mut Reader::new(bytes), "versions");
        assert_eq!(decoded(&encoded(&SupportedVersions::THIS_BINARY)), Ok(SupportedVersions::THIS_BINARY));
        assert_eq!(decoded(&[]), Ok(SupportedVersions { oldest: 1, newest: 1 }));
    }
}

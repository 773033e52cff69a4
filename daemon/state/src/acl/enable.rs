//! Enables access control: sets its mode and creates the first token in one log entry.

use super::row::AclToken;
use super::settings::AclMode;
use super::write::AclWrite;
use crate::codec::Writer;
use crate::fields::Encode;
use crate::proposal::{TAG_GROUP, expect_written, put_group};
use crate::{NotApplied, Outcome, Proposal};

/// Sets the mode and creates the first token. With two log entries, another client could create the token between them. The outcome is
/// whether the token was created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnableAcl<'a> {
    /// The new mode.
    pub mode: AclMode,
    /// The first token.
    pub token: AclToken<'a>,
}

impl Encode for EnableAcl<'_> {
    fn put(&self, to: &mut Writer) {
        put_group([AclWrite::Bootstrap(self.token.clone()), AclWrite::Mode(self.mode)], to);
    }
}

impl Proposal for EnableAcl<'_> {
    type Outcome = bool;
    const COMMAND_TAG: Option<u8> = Some(TAG_GROUP);
    const METRIC_LABELS: &'static [&'static str] = &["acl"];

    fn convert_outcome(reply: Outcome) -> Result<bool, NotApplied> {
        match reply {
            Outcome::Group(each) => each.into_iter().next().map_or_else(|| Err(Outcome::None.into()), expect_written),
            other => Err(other.into()),
        }
    }
}

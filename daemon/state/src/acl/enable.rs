//! Enables access control for the first time.

use super::row::AclToken;
use super::settings::AclMode;
use super::view::ANONYMOUS_ACCESSOR;
use super::write::AclWrite;
use crate::codec::Writer;
use crate::fields::Encode;
use crate::proposal::{TAG_GROUP, expect_written, put_group};
use crate::{NotApplied, Outcome, Proposal};

/// The SHA-256 of `anonymous`, which is the secret of the anonymous token.
const ANONYMOUS_SECRET_HASH: [u8; 32] = [
    0x2f, 0x18, 0x3a, 0x4e, 0x64, 0x49, 0x3a, 0xf3, 0xf3, 0x77, 0xf7, 0x45, 0xed, 0xa5, 0x02, 0x36, 0x3c, 0xd3, 0xe7,
    0xef, 0x6e, 0x4d, 0x26, 0x6d, 0x44, 0x47, 0x58, 0xde, 0x0a, 0x85, 0xfc, 0xc8,
];

/// Sets the mode, and stores a token as the first one, in one log entry. A node of 1.1.0 would otherwise give a management token to the first
/// client that asks. The outcome is whether the token was stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnableAcl<'a> {
    /// The new mode.
    pub mode: AclMode,
    /// The first token.
    pub token: AclToken<'a>,
}

impl AclToken<'_> {
    /// Returns the token of clients without a token, before any permissions are granted to it.
    pub fn anonymous() -> AclToken<'static> {
        AclToken {
            accessor: ANONYMOUS_ACCESSOR,
            secret_hash: ANONYMOUS_SECRET_HASH,
            description: "Anonymous Token",
            ..AclToken::default()
        }
    }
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

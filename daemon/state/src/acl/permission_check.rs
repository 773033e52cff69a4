//! Commands of clients whose permissions were checked. Such a command is not applied if permissions were revoked after the check.

use crate::author::Attribution;
use crate::codec::Writer;
use crate::fields::Encode;
use crate::proposal::encoded_command;
use crate::schema::{ACL_SECRETS, ACL_TOKENS};
use crate::version::{VERSION_OF_AGENTS, VERSION_OF_SESSIONS};
use crate::writes::Writes;
use crate::{Index, NotApplied, Outcome, Proposal};

/// The number of the command. A number is never reused.
pub(crate) const TAG_ACL_CHECKED: u8 = 31;
/// The number of the command if it names its author.
pub(crate) const TAG_ACL_CHECKED_WITH_AUTHOR: u8 = 34;

/// Writes the number of the command and its fields.
pub(crate) struct EncodedAclChecked<'a> {
    pub(crate) known_revocation_index: u64,
    pub(crate) attribution: Option<Attribution<'a>>,
    pub(crate) command: &'a [u8],
}

impl Encode for EncodedAclChecked<'_> {
    fn put(&self, to: &mut Writer) {
        to.u8(if self.attribution.is_some() { TAG_ACL_CHECKED_WITH_AUTHOR } else { TAG_ACL_CHECKED });
        self.known_revocation_index.put(to);
        self.attribution.iter().for_each(|by| by.put(to));
        self.command.put(to);
    }
}

/// A proposal, with the index of the newest revocation of permissions that its node knew. The outcome is `None` if there was a later one.
/// The command was then not applied.
#[derive(Debug, Clone, Copy)]
pub struct AclChecked<'p, P> {
    /// The result of [`crate::View::revocation_index`] at the time of the check.
    pub known_revocation_index: Index,
    /// The author of the command. The log contains it since cluster version 4.
    pub attribution: Option<Attribution<'p>>,
    /// The proposed command.
    pub proposal: &'p P,
}

impl<P: Proposal> Encode for AclChecked<'_, P> {
    fn put(&self, to: &mut Writer) {
        let command = encoded_command(self.proposal);
        EncodedAclChecked {
            known_revocation_index: self.known_revocation_index.get(),
            attribution: self.attribution,
            command: &command,
        }
        .put(to);
    }
}

impl<P: Proposal> Proposal for AclChecked<'_, P> {
    type Outcome = Option<P::Outcome>;
    const COMMAND_TAG: Option<u8> = None;
    const METRIC_LABELS: &'static [&'static str] = P::METRIC_LABELS;
    const CLUSTER_VERSION_MIN: u32 = VERSION_OF_SESSIONS;
    const GROUPABLE: bool = P::GROUPABLE;

    fn metric_label_position(&self) -> usize {
        self.proposal.metric_label_position()
    }

    fn cluster_version_min(&self) -> u32 {
        let of_check = if self.attribution.is_some() { VERSION_OF_AGENTS } else { VERSION_OF_SESSIONS };
        of_check.max(self.proposal.cluster_version_min())
    }

    fn convert_outcome(reply: Outcome) -> Result<Self::Outcome, NotApplied> {
        if reply == Outcome::Outdated { Ok(None) } else { P::convert_outcome(reply).map(Some) }
    }
}

/// Whether no permissions were revoked after the index `known`.
pub(crate) fn no_revocation_since(w: &Writes<'_>, known: u64) -> bool {
    w.indexes.get(ACL_SECRETS) <= known
}

/// Records a change of access control at `index`. `revokes` says whether the change may have revoked permissions of a client.
pub(super) fn record_acl_change(w: &mut Writes<'_>, index: Index, revokes: bool) {
    w.indexes.set(ACL_TOKENS, index.get());
    w.changes.affects_cluster_metadata = true;
    if revokes {
        w.indexes.set(ACL_SECRETS, index.get());
        // Wakes blocking queries, because their tokens may have fewer permissions now.
        w.changes.affects_everything = true;
    }
}

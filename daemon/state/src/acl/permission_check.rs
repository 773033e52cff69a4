//! Commands of clients whose permissions were checked. Such a command is not applied if its client may have lost a permission since.

use super::row::{AclRole, AclToken};
use super::settings::{AclMode, read_bool_setting, read_mode};
use crate::author::Attribution;
use crate::codec::Writer;
use crate::fields::{Decode, Encode, fields};
use crate::proposal::encoded_command;
use crate::rows;
use crate::schema::{ACL_POLICIES, ACL_ROLES, ACL_SECRETS, ACL_TOKENS, Tables, sm};
use crate::table::TableId;
use crate::writes::Writes;
use crate::{Index, NotApplied, Outcome, Proposal, StateError};
use heed::RoTxn;

/// The number of the command. A number is never reused.
pub(crate) const TAG_ACL_CHECKED: u8 = 31;
/// The number of the command if it names its author.
pub(crate) const TAG_ACL_CHECKED_WITH_AUTHOR: u8 = 34;
/// The number of the command if it has a [`PermissionBasis`].
pub(crate) const TAG_ACL_CHECKED_WITH_BASIS: u8 = 36;

/// A summary of everything that a check of permissions has read: the settings of access control, the client's token with its roles and
/// policies, and the object of access control that the command replaces.
///
/// Two numbers stand for any number of rows. A row that is changed or created raises the newest index. Without such a row, a deletion
/// lowers the count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PermissionBasis {
    /// The accessor of the client's token; `None`: the client needs no token.
    token: Option<[u8; 16]>,
    mode: AclMode,
    is_local_admin_only: bool,
    needs_list_level: bool,
    row_count: u64,
    newest_row_index: u64,
}

fields!(PermissionBasis { token, mode, is_local_admin_only, needs_list_level, row_count, newest_row_index });

/// A row of access control, by table and key.
pub(crate) type AclRowKey<'a> = (TableId, &'a [u8]);

impl PermissionBasis {
    /// Reads the settings, and adds the `replaced` row, the token, its roles, and the policies of the token and the roles.
    pub(super) fn read(
        tables: &Tables,
        txn: &RoTxn<'_>,
        token: Option<[u8; 16]>,
        replaced: Option<AclRowKey<'_>>,
    ) -> Result<PermissionBasis, StateError> {
        let mut basis = PermissionBasis {
            token,
            mode: read_mode(tables, txn)?,
            is_local_admin_only: read_bool_setting(tables, txn, sm::LOCAL_ADMIN_ONLY_KEY)?,
            needs_list_level: read_bool_setting(tables, txn, sm::ACL_NEEDS_LIST_LEVEL_KEY)?,
            ..PermissionBasis::default()
        };
        if let Some(row) = replaced {
            basis.add_row(tables, txn, row)?;
        }
        let Some(accessor) = token else { return Ok(basis) };
        let Some(AclToken { mut policies, roles, .. }) = basis.add_and_decode(tables, txn, (ACL_TOKENS, &accessor))?
        else {
            return Ok(basis);
        };
        for id in &roles {
            let role: Option<AclRole<'_>> = basis.add_and_decode(tables, txn, (ACL_ROLES, id))?;
            policies.extend(role.into_iter().flat_map(|role| role.policies));
        }
        for id in &policies {
            basis.add_row(tables, txn, (ACL_POLICIES, id))?;
        }
        Ok(basis)
    }

    /// Adds a row if it exists, and returns its record.
    fn add_row<'t>(
        &mut self,
        tables: &Tables,
        txn: &'t RoTxn<'_>,
        (table, key): AclRowKey<'_>,
    ) -> Result<Option<&'t [u8]>, StateError> {
        let Some(record) = tables.at(table).get(txn, key)? else { return Ok(None) };
        let modify_index = rows::decode_modify_index(record).map_err(|e| table.damaged(e))?;
        self.row_count += 1;
        self.newest_row_index = self.newest_row_index.max(modify_index.get());
        Ok(Some(record))
    }

    fn add_and_decode<'t, T: Decode<'t>>(
        &mut self,
        tables: &Tables,
        txn: &'t RoTxn<'_>,
        (table, key): AclRowKey<'_>,
    ) -> Result<Option<T>, StateError> {
        let record = self.add_row(tables, txn, (table, key))?;
        record.map(rows::decode_leading_fields).transpose().map_err(|e| table.damaged(e))
    }
}

/// Writes the number of the command and its fields.
pub(crate) struct EncodedAclChecked<'a> {
    pub(crate) known_revocation_index: u64,
    pub(crate) basis: Option<PermissionBasis>,
    pub(crate) attribution: Option<Attribution<'a>>,
    pub(crate) command: &'a [u8],
}

impl Encode for EncodedAclChecked<'_> {
    fn put(&self, to: &mut Writer) {
        let known = self.known_revocation_index;
        match (self.basis, self.attribution) {
            (Some(basis), by) => {
                to.u8(TAG_ACL_CHECKED_WITH_BASIS);
                (known, basis, by).put(to);
            }
            (None, Some(by)) => {
                to.u8(TAG_ACL_CHECKED_WITH_AUTHOR);
                (known, by).put(to);
            }
            (None, None) => {
                to.u8(TAG_ACL_CHECKED);
                known.put(to);
            }
        }
        self.command.put(to);
    }
}

/// A proposal, with the index of the newest revocation of permissions that its node knew. The outcome is `None` if there was a later one
/// that concerns the proposal. The command was then not applied.
#[derive(Debug, Clone, Copy)]
pub struct AclChecked<'p, P> {
    /// The result of [`crate::View::revocation_index`] at the time of the check.
    pub known_revocation_index: Index,
    /// The result of [`crate::View::permission_basis`] at that time. The log contains it since cluster version 5. Without it, every
    /// revocation concerns the proposal.
    pub basis: Option<PermissionBasis>,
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
            basis: self.basis,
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
    const GROUPABLE: bool = P::GROUPABLE;

    fn metric_label_position(&self) -> usize {
        self.proposal.metric_label_position()
    }

    fn cluster_version_min(&self) -> u32 {
        self.proposal.cluster_version_min().max(Self::CLUSTER_VERSION_MIN)
    }

    fn convert_outcome(reply: Outcome) -> Result<Self::Outcome, NotApplied> {
        if reply == Outcome::Outdated { Ok(None) } else { P::convert_outcome(reply).map(Some) }
    }
}

/// Whether a check of permissions still holds: nothing was revoked after the index `known`, or nothing that the check has read.
pub(crate) fn is_check_current(
    w: &Writes<'_>,
    known: u64,
    basis: Option<PermissionBasis>,
    replaced: Option<AclRowKey<'_>>,
) -> Result<bool, StateError> {
    if w.indexes.get(ACL_SECRETS) <= known {
        return Ok(true);
    }
    let Some(basis) = basis else { return Ok(false) };
    Ok(PermissionBasis::read(&w.tables, &w.txn, basis.token, replaced)? == basis)
}

/// Records a change of access control at `index`. `revokes` says whether the change may have revoked permissions of a client.
pub(crate) fn record_acl_change(w: &mut Writes<'_>, index: Index, revokes: bool) {
    w.indexes.set(ACL_TOKENS, index.get());
    w.changes.affects_cluster_metadata = true;
    if revokes {
        w.indexes.set(ACL_SECRETS, index.get());
        // Wakes blocking queries, because their tokens may have fewer permissions now.
        w.changes.affects_everything = true;
    }
}

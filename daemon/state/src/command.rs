//! The commands of the replicated log.
//!
//! Each command has one row here. The file of its noun defines its fields, its encoding, its outcome and its effect, see [`Proposal`] and
//! [`LogCommand`].
//!
//! A command borrows the bytes that it was read from, such as an HTTP body or a log record. The node that proposes it encodes it once,
//! and each node that applies it decodes it once.
//!
//! Register a new kind of object in `schema.rs`, `records.rs`, `command.rs`, `changes.rs` and `acl/` in `daemon/state/src`, and in
//! `acl/guard.rs` and `http/router/mod.rs` in `daemon/src`. The compiler or a test reports any file that you miss, but nothing checks the
//! following steps:
//!
//! 1. Older binaries must never receive the new command, so set `CLUSTER_VERSION_MIN` to an unreleased cluster version, as the header of
//!    `daemon/state/src/version.rs` describes.
//! 2. Add the command to `daemon/state/tests/state/formats.rs` and a test of its records to `formats/records.rs`, and run both tests with
//!    `UPDATE=1`. Test the command's effect in `coordination.rs`, or in `model.rs` for keys.
//! 3. Backups include the new records, but they are restored only if `daemon/src/backup/registrations.rs` handles them.
//! 4. Older binaries refuse a policy with a new `Resource`, which would make the nodes' states diverge. `put_policy` in
//!    `daemon/state/src/acl/write.rs` has to refuse such a policy until `version::current` is the new version.

use crate::acl::{self, EncodedAclChecked, TAG_ACL_CHECKED, TAG_ACL_CHECKED_WITH_AUTHOR, TAG_ACL_CHECKED_WITH_BASIS};
use crate::codec::{DecodeError, Reader};
use crate::fields::Decode;
use crate::proposal::{COMMAND_FORMAT_VERSION, ChangedRows, LogCommand, TAG_GROUP, decode_command, encode_command};
use crate::writes::Writes;
use crate::{
    AclWrite, AdmitMember, Attribution, AuditEvent, CatalogWrite, CheckPoint, CreateJoinToken, Event, ForgetHistory,
    FormCluster, Index, KvBatch, KvWrite, LockWrite, Outcome, PermissionBasis, PreparedQueryWrite, Proposal,
    PruneAudit, RemoveAgent, Restore, RetireMember, RevokeJoinToken, SessionWrite, StateError, TxnOp, UpgradeCluster,
    UseJoinToken, WriteClusterRecord, WriteGrants, WriteLink, txn,
};

/// Defines [`Command`] from its rows: the numbers with which the encoded command begins, its type, and whether it makes the state larger or
/// needs space for a copy of it.
macro_rules! commands {
    ($($(#[$doc:meta])+ $($number:literal)|+ => $name:ident($type:ty), adds_data: $adds_data:path;)+) => {
        /// One entry of the replicated log.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum Command<'a> {
            $($(#[$doc])+ $name($type),)+
            /// Encoded commands of several clients that share one log entry, and therefore one index. They are applied in order, and each
            /// has the same effect as alone. The outcome is [`Outcome::Group`].
            Group(Vec<&'a [u8]>),
            /// A command of a client whose permissions were checked. Its outcome is [`Outcome::Outdated`] if the client may have lost
            /// a permission after the check, else the outcome of the contained command.
            AclChecked {
                /// The index up to which the checking node knew every revocation of permissions.
                known: u64,
                /// What the check depends on; `None`: it depends on every permission of every client.
                basis: Option<PermissionBasis>,
                /// The author of the command; `None`: the entry was written before cluster version 4.
                by: Option<Attribution<'a>>,
                /// The encoded command. It is neither a group nor another checked command.
                command: &'a [u8],
            },
        }

        impl<'a> Command<'a> {
            /// The names of all commands in metrics.
            pub const METRIC_LABELS: &'static [&'static [&'static str]] = &[$(<$type as Proposal>::METRIC_LABELS),+];

            /// Appends the encoded command.
            pub fn encode(&self, out: &mut Vec<u8>) {
                match self {
                    $(Command::$name(command) => command.encode(out),)+
                    Command::Group(members) => encode_command(Some(TAG_GROUP), members, out),
                    Command::AclChecked { known, basis, by, command } => {
                        let checked = EncodedAclChecked { known_revocation_index: *known, basis: *basis, attribution: *by, command };
                        encode_command(None, &checked, out);
                    }
                }
            }

            #[allow(clippy::manual_range_patterns, reason = "a row lists each number")]
            fn read(from: &mut Reader<'a>) -> Result<Command<'a>, DecodeError> {
                let after_number = &mut from.clone();
                Ok(match after_number.u8("command kind")? {
                    $($($number)|+ => Command::$name(decode_command(from)?),)+
                    TAG_GROUP => {
                        *from = after_number.clone();
                        Command::Group(Vec::get(from, "commands")?)
                    }
                    tag @ (TAG_ACL_CHECKED | TAG_ACL_CHECKED_WITH_AUTHOR | TAG_ACL_CHECKED_WITH_BASIS) => {
                        *from = after_number.clone();
                        let known = from.u64("known revocation")?;
                        let (basis, by) = match tag {
                            TAG_ACL_CHECKED => (None, None),
                            TAG_ACL_CHECKED_WITH_AUTHOR => (None, Some(Attribution::get(from, "author")?)),
                            _with_basis => (Some(PermissionBasis::get(from, "permissions")?), Option::get(from, "author")?),
                        };
                        Command::AclChecked { known, basis, by, command: from.bytes("command")? }
                    }
                    found => {
                        let known = [$($($number),+),+].into_iter().fold(TAG_ACL_CHECKED_WITH_BASIS, u8::max);
                        return Err(DecodeError::unknown("command kind", found, known));
                    }
                })
            }

            /// Applies the command at its log index. The members of a group are applied one by one.
            pub(crate) fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
                let failed = |source| StateError::DecodeCommand { index: index.get(), source };
                w.has_non_kv_commands |=
                    !matches!(self, Command::Kv(_) | Command::Txn(_) | Command::Batch(_) | Command::AclChecked { .. });
                match self {
                    $(Command::$name(command) => command.apply(w, index),)+
                    Command::Group(_) => Err(failed(DecodeError::Invalid { what: "group in a group" })),
                    Command::AclChecked { known, basis, by, command } => match Command::decode(command).map_err(failed)? {
                        Command::Group(_) | Command::AclChecked { .. } => {
                            Err(failed(DecodeError::Invalid { what: "judged command" }))
                        }
                        command => {
                            let replaced = if let Command::Acl(change) = &command { change.replaced_row() } else { None };
                            if !acl::is_check_current(w, *known, *basis, replaced)? {
                                return Ok(Outcome::Outdated);
                            }
                            w.history.set_author(&by.unwrap_or_default());
                            let outcome = command.apply(w, index);
                            w.history.set_author(&Attribution::default());
                            outcome
                        }
                    },
                }
            }

            /// Returns the rows that the command changes, see [`LogCommand::changed_rows`].
            pub(crate) fn changed_rows(&self) -> Option<ChangedRows<'a>> {
                match self {
                    $(Command::$name(command) => command.changed_rows(),)+
                    Command::Group(_) => None,
                    Command::AclChecked { command, .. } => Command::decode(command).ok()?.changed_rows(),
                }
            }

            fn adds_data(&self) -> bool {
                match self {
                    $(Command::$name(command) => $adds_data(command),)+
                    Command::Group(members) => members.iter().any(|member| grows_state(member)),
                    Command::AclChecked { command, .. } => grows_state(command),
                }
            }
        }
    };
}

// A number is never reused, and a new command gets the one after the highest. Entries with times and groups have the numbers 21 and 20,
// commands with checked permissions 31, 34 and 36.
commands! {
    /// One write of a key.
    1 => Kv(KvWrite<'a>), adds_data: KvWrite::adds_data;
    /// A transaction: all operations or none, with reads and checks between the writes.
    2 => Txn(Vec<TxnOp<'a>>), adds_data: txn::adds_data;
    /// Many writes of keys.
    3 => Batch(KvBatch<'a>), adds_data: KvBatch::adds_data;
    /// Forms the cluster. It is the first command, and is written only once.
    4 | 17 => Form(FormCluster), adds_data: never_adds_data;
    /// Grants a node id to a node that wants to become a member.
    5 => Admit(AdmitMember<'a>), adds_data: never_adds_data;
    /// One step of replacing the whole content with that of an archive.
    6 | 7 | 8 | 9 | 38 | 39 => Restore(Restore<'a>), adds_data: Restore::adds_data;
    /// Creates a join token.
    10 => CreateJoinToken(CreateJoinToken<'a>), adds_data: never_adds_data;
    /// Revokes a join token.
    11 => RevokeJoinToken(RevokeJoinToken<'a>), adds_data: never_adds_data;
    /// Lets a node join with a token.
    12 => UseJoinToken(UseJoinToken<'a>), adds_data: never_adds_data;
    /// Adds rows to the audit.
    13 => Audit(Vec<AuditEvent<'a>>), adds_data: never_adds_data;
    /// Writes one of the cluster's internal records.
    14 => Record(WriteClusterRecord<'a>), adds_data: never_adds_data;
    /// Retires a node id.
    15 => Retire(RetireMember), adds_data: never_adds_data;
    /// Changes nothing. Every node takes the digest of its state.
    16 => CheckPoint(CheckPoint), adds_data: never_adds_data;
    /// Raises the cluster version.
    18 => Upgrade(UpgradeCluster), adds_data: never_adds_data;
    /// Acquires or releases a lock for a session.
    22 => Lock(LockWrite<'a>), adds_data: LockWrite::adds_data;
    /// Creates or ends a session.
    23 | 24 => Session(SessionWrite<'a>), adds_data: SessionWrite::adds_data;
    /// Changes hosts, services and checks.
    25 | 26 | 27 => Catalog(CatalogWrite<'a>), adds_data: CatalogWrite::adds_data;
    /// An event for other clients.
    28 => Event(Event<'a>), adds_data: never_adds_data;
    /// Changes a prepared query.
    29 => PreparedQuery(PreparedQueryWrite<'a>), adds_data: PreparedQueryWrite::adds_data;
    /// Changes access control.
    30 => Acl(AclWrite<'a>), adds_data: never_adds_data;
    /// Deletes old rows of the audit.
    32 => PruneAudit(PruneAudit), adds_data: never_adds_data;
    /// Removes a host with an agent.
    33 => RemoveAgent(RemoveAgent<'a>), adds_data: never_adds_data;
    /// Removes old values of keys from the history.
    35 => ForgetHistory(ForgetHistory<'a>), adds_data: never_adds_data;
    /// Creates, changes or removes the links with a datacenter.
    37 => Link(WriteLink<'a>), adds_data: never_adds_data;
    /// Grants applications to an agent, or withdraws them.
    40 => Grants(WriteGrants<'a>), adds_data: never_adds_data;
}

/// For commands that free space, and those for the cluster itself. They are accepted as long as possible.
fn never_adds_data<T>(_: &T) -> bool {
    false
}

impl<'a> Command<'a> {
    /// Decodes a command. An unknown version or number is an error, and the caller must then stop before it applies anything.
    pub fn decode(bytes: &'a [u8]) -> Result<Command<'a>, DecodeError> {
        let mut from = Reader::new(bytes);
        from.expect_version("command version", COMMAND_FORMAT_VERSION)?;
        let command = Command::read(&mut from)?;
        from.expect_end("command")?;
        Ok(command)
    }

    /// Whether this is a transaction, with or without checked permissions.
    pub(crate) fn is_txn(&self) -> bool {
        match self {
            Command::Txn(_) => true,
            Command::AclChecked { command, .. } => Command::decode(command).is_ok_and(|command| command.is_txn()),
            _other => false,
        }
    }
}

/// Whether an encoded command makes the state larger, or needs space for a copy of it. Such commands are refused when the disk is nearly
/// full. A command that cannot be decoded counts as one.
pub fn grows_state(command: &[u8]) -> bool {
    Command::decode(command).map_or(true, |command| command.adds_data())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Check, Registration, RegistrationOrigin};

    fn encoded(command: &Command<'_>) -> Vec<u8> {
        let mut bytes = Vec::new();
        command.encode(&mut bytes);
        bytes
    }

    #[test]
    fn commands_that_free_space_are_distinguished_from_those_that_add_data() {
        let set = KvWrite::Set { key: b"k", value: b"v", flags: 0 };
        let delete = KvWrite::DeleteTree { prefix: b"k/" };
        let (setting, deleting) = (encoded(&Command::Kv(set)), encoded(&Command::Kv(delete)));
        let register = |origin| {
            let checks = vec![Check { origin, ..Check::default() }];
            Command::Catalog(CatalogWrite::Register(Registration { checks, ..Registration::default() }))
        };
        let table = [
            (Command::Kv(delete), false),
            (Command::Txn(vec![TxnOp::Write(delete), TxnOp::Get { key: b"k" }]), false),
            (Command::Txn(vec![TxnOp::Write(delete), TxnOp::Write(set)]), true),
            (Command::Batch(KvBatch { atomic: true, ops: vec![delete, set] }), true),
            (Command::Group(vec![&deleting, &deleting]), false),
            (Command::Group(vec![&deleting, &setting]), true),
            (Command::Restore(Restore::Abort { id: [0; 16] }), false),
            (Command::Restore(Restore::Stage { id: [0; 16], entries: Vec::new() }), true),
            (Command::Retire(RetireMember { node_id: 3 }), false),
            (register(RegistrationOrigin::Catalog), true),
            (register(RegistrationOrigin::Cluster), false),
        ];
        for (command, expected) in table {
            assert_eq!(grows_state(&encoded(&command)), expected, "{command:?}");
        }
    }
}

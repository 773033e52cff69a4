//! The replicated state machine. The same commands produce the same state on every node.
//!
//! It is deterministic and synchronous. It uses no clock, random numbers, network, Raft or HTTP.
//!
//! A [`Store`] is the set of tables in one LMDB environment. One [`Batch`] is one write transaction: it applies every command
//! of a commit batch, stores the caller's replication position with the data, and makes everything visible at
//! once. A [`View`] is one read transaction, and all data that is read from it belongs to the same point in time.

#![warn(missing_docs)]
#![cfg_attr(test, allow(clippy::unwrap_used, reason = "tests"))]

mod acl;
mod agent_host;
mod agent_lifecycle;
mod audit;
mod author;
mod batch;
mod catalog;
mod changes;
mod check;
mod checksum;
mod cluster_record;
mod codec;
mod command;
mod digest;
mod error;
mod event;
mod fields;
mod grant;
mod history_state;
mod ids;
mod indexes;
#[cfg(debug_assertions)]
mod invariants;
mod join_token;
mod kv;
mod limits;
mod link;
mod lock;
mod lock_delay;
mod members;
mod open;
mod outcome;
mod prepared_query;
mod proposal;
mod quoted;
mod records;
mod restore;
mod rows;
mod scan;
mod schema;
mod session;
mod session_record;
mod split_group;
mod store;
mod stream_hash;
mod table;
mod times;
mod txn;
mod undo;
mod upgrade;
mod version;
mod view;
mod writes;

pub use acl::{
    ANONYMOUS_ACCESSOR, AclAuthMethod, AclBindType, AclBindingRule, AclChecked, AclMode, AclPolicy, AclRole, AclToken,
    AclWrite, CompiledPolicy, EnableAcl, HostTokenId, Identities, Level, MANAGEMENT_POLICY_ID, MANAGEMENT_POLICY_NAME,
    MANAGEMENT_RULES, NodeIdentity, PermissionBasis, Permissions, PolicyCache, READ_ONLY_POLICY_ID,
    READ_ONLY_POLICY_NAME, ResolvedToken, Resource, Rule, ServiceIdentity, TokenLocality, is_host_accessor,
};
pub use agent_host::AgentHost;
pub use agent_lifecycle::RemoveAgent;
pub use audit::{
    AUDIT_BATCH_EVENTS_MAX, AUDIT_ROWS_MAX, AUDIT_TEXT_BYTES_MAX, AuditEvent, AuditId, AuditRow, PruneAudit,
};
pub use author::{Attribution, Author, KeepHistory};
pub use batch::Batch;
pub use catalog::{
    CatalogOp, CatalogRow, CatalogSummary, CatalogTable, CatalogVerb, CatalogWrite, CheckReport, Deregistration,
    HostRows, Instance, Locality, Node, NodeSummary, Registration, SERF_HEALTH, Service, ServiceSummary,
};
pub use changes::{Changes, SessionChange, SessionEndReason, WatchKind};
pub use check::{Check, CheckIdTaken, CheckStatus, RegistrationOrigin};
pub use cluster_record::{RECORD_BYTES_MAX, WriteClusterRecord};
pub use codec::{DecodeError, Reader, Writer};
pub use command::{Command, grows_state};
pub use digest::{CheckPoint, Digest, Digester};
pub use error::StateError;
pub use event::{EVENTS_MAX, Event};
pub use fields::{Decode, Encode, decode_versioned, encode_versioned, encoded};
pub use grant::{HOST_APPS_MAX, WriteGrants};
pub use ids::Index;
pub use join_token::{
    CreateJoinToken, JOIN_TOKEN_NO_EXPIRY, JOIN_TOKEN_USES_MAX, JOIN_TOKEN_USES_UNLIMITED, JoinToken,
    JoinTokenRevocation, JoinTokenUse, RevokeJoinToken, UseJoinToken,
};
pub use kv::{
    ChangeKind, ChangeMark, Entry, EntryList, ForgetHistory, KeyChange, KeyList, KvBatch, KvBatchOutcome, KvWrite,
    ListIndexScan, ListLimit, OldValue, WriteInfo,
};
pub use limits::RowLimit;
pub use link::{IncomingLink, Link, OutgoingLink, WriteLink};
pub use lock::LockWrite;
pub use lock_delay::BlockedKey;
pub use members::{AdmitMember, FormCluster, Member, RetireMember};
pub use outcome::{JoinRole, JoinTokenRefusal, Outcome, TxnEntry, TxnFailure, TxnFailureCause, TxnResult};
pub use prepared_query::{PreparedQuery, PreparedQueryWrite};
pub use proposal::{NotApplied, Proposal};
pub use quoted::{is_printable, quoted};
pub use records::RecordLoader;
pub use restore::{ActiveRestore, EndSessionsAndRestore, Restore, StagedEntry, StagedSize};
pub use rows::{NAME_BYTES_MAX, ROW_BYTES_MAX, Row, StoredRow, StringPairs};
pub use scan::Record;
pub use schema::{KEY_BYTES_MAX, TableName};
pub use session::{ExpireSessions, SessionWrite};
pub use session_record::{LOCK_DELAY_DEFAULT_NS, Session, SessionBehavior, SessionCreator};
pub use split_group::{GroupPart, divide_group, groupable_commands};
pub use store::Store;
pub use stream_hash::StreamHash;
pub use times::{CommandTimes, command_of_entry, prepend_times, times_of_entry};
pub use txn::{TXN_RESULT_BYTES_MAX, TxnOp, TxnOutcome};
pub use upgrade::UpgradeCluster;
pub use version::{
    VERSION_MAX, VERSION_MIN, VERSION_OF_AGENTS, VERSION_OF_CLIENT_ISOLATION, VERSION_OF_KEY_SWITCH, VERSION_OF_LINKS,
    VERSION_OF_SAFE_DEFAULTS, VERSION_OF_SESSIONS, VERSION_SERVED_MIN, version_features,
};
pub use view::{RaftPosition, View};

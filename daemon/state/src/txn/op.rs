//! The operations of a transaction.

use crate::catalog::{CatalogOp, CatalogVerb};
use crate::fields::variants;
use crate::kv::{self, KvWrite};
use crate::lock::LockWrite;

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the field names are those of the HTTP API")]
pub enum TxnOp<'a> {
    Write(KvWrite<'a>),
    Get {
        key: &'a [u8],
    },
    GetTree {
        prefix: &'a [u8],
    },
    CheckIndex {
        key: &'a [u8],
        index: u64,
    },
    CheckNotExists {
        key: &'a [u8],
    },
    /// Acquires or releases a lock. This operation and the following ones are available since cluster version 3.
    Lock(LockWrite<'a>),
    /// Fails unless this session holds the lock on the key; `None`: fails unless the key is unlocked.
    CheckSession {
        key: &'a [u8],
        session: Option<[u8; 16]>,
    },
    Catalog(CatalogOp<'a>),
}

impl TxnOp<'_> {
    /// Whether the operation concerns more than keys and values: it may end sessions, or depends on one.
    pub fn is_non_kv(&self) -> bool {
        match self {
            TxnOp::Lock(_) | TxnOp::CheckSession { .. } | TxnOp::Catalog(_) => true,
            TxnOp::Write(_)
            | TxnOp::Get { .. }
            | TxnOp::GetTree { .. }
            | TxnOp::CheckIndex { .. }
            | TxnOp::CheckNotExists { .. } => false,
        }
    }

    /// Whether the operation makes the state larger.
    pub(super) fn adds_data(&self) -> bool {
        match self {
            TxnOp::Write(write) => write.adds_data(),
            TxnOp::Lock(lock) => lock.adds_data(),
            TxnOp::Catalog(op) => matches!(op.verb, CatalogVerb::Set | CatalogVerb::Cas(_)),
            TxnOp::Get { .. }
            | TxnOp::GetTree { .. }
            | TxnOp::CheckIndex { .. }
            | TxnOp::CheckNotExists { .. }
            | TxnOp::CheckSession { .. } => false,
        }
    }

    /// Whether the operation writes.
    pub(super) fn is_write(&self) -> bool {
        match self {
            TxnOp::Write(_) | TxnOp::Lock(_) => true,
            TxnOp::Catalog(CatalogOp { verb, .. }) => *verb != CatalogVerb::Get,
            TxnOp::Get { .. }
            | TxnOp::GetTree { .. }
            | TxnOp::CheckIndex { .. }
            | TxnOp::CheckNotExists { .. }
            | TxnOp::CheckSession { .. } => false,
        }
    }

    /// Returns the reason why the operation is invalid; `None`: it is valid.
    pub(super) fn invalid_reason(&self) -> Option<String> {
        match self {
            TxnOp::Write(write) => kv::invalid_write_reason(write),
            TxnOp::Get { key }
            | TxnOp::CheckIndex { key, .. }
            | TxnOp::CheckNotExists { key }
            | TxnOp::CheckSession { key, .. } => kv::invalid_key_reason(key),
            TxnOp::Lock(lock) => kv::invalid_key_reason(lock.key),
            TxnOp::Catalog(_) => None,
            TxnOp::GetTree { prefix: _ } => None,
        }
    }
}

impl<'a> TxnOp<'a> {
    /// Returns the key that the success of the operation depends on.
    pub(super) fn condition_key(&self) -> Option<&'a [u8]> {
        match *self {
            TxnOp::Write(ref write) => write.condition_key(),
            TxnOp::Get { key }
            | TxnOp::CheckIndex { key, .. }
            | TxnOp::CheckNotExists { key }
            | TxnOp::CheckSession { key, .. } => Some(key),
            TxnOp::GetTree { .. } | TxnOp::Lock(_) | TxnOp::Catalog(_) => None,
        }
    }
}

variants!(TxnOp<'a> {
    Write: 1..=5,
    6 => Get { key },
    7 => GetTree { prefix },
    8 => CheckIndex { key, index },
    9 => CheckNotExists { key },
    10 => Lock(lock),
    11 => CheckSession { key, session },
    12 => Catalog(op),
});

//! The results of a transaction.

use crate::codec::{DecodeError, Reader, Writer};
use crate::fields::{Decode, Encode, fields, variants};
use crate::rows::StoredRow;

/// One result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TxnResult {
    /// A key.
    Key(TxnEntry),
    /// A host.
    Node(StoredRow),
    /// An instance of a service.
    Service(StoredRow),
    /// A check.
    Check(StoredRow),
}

/// One key in the results of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnEntry {
    /// The key.
    pub key: Vec<u8>,
    /// The value. Only the verbs that read return it.
    pub value: Option<Vec<u8>>,
    /// Client flags.
    pub flags: u64,
    /// The fencing token of the lock. It grows each time the key is locked.
    pub lock_index: u64,
    /// The session that holds the lock.
    pub session: Option<[u8; 16]>,
    /// Log index of the creation.
    pub create_index: u64,
    /// Log index of the last change.
    pub modify_index: u64,
}

/// One failed operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnFailure {
    /// The position of the operation in the transaction, from 0.
    pub op_index: u32,
    /// The reason. Clients compare this text.
    pub what: String,
    /// The reason as a value.
    pub cause: TxnFailureCause,
}

/// The causes of a failed operation that a caller tells apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TxnFailureCause {
    /// Any other cause.
    #[default]
    Other,
    /// Another session holds the key.
    LockHeld,
    /// The lock delay of the key's last holder has not passed.
    LockDelay,
    /// The key or row does not have the index that the operation names.
    StaleIndex,
    /// The check does not fit the services of its host.
    CheckRefused,
}

impl TxnFailure {
    /// Returns a failure whose cause no caller tells apart.
    pub fn other(op_index: u32, what: String) -> TxnFailure {
        TxnFailure { op_index, what, cause: TxnFailureCause::Other }
    }
}

fields!(TxnEntry { key, value, flags, lock_index, create_index, modify_index; session });
fields!(TxnFailure { op_index, what; cause });
variants!(TxnFailureCause { 0 => Other, 1 => LockHeld, 2 => LockDelay, 3 => StaleIndex, 4 => CheckRefused });

/// The kinds of results. A number is never reused.
const TAG_KEY: u8 = 1;
const TAG_LOCKED_KEY: u8 = 2;
const TAG_NODE: u8 = 3;
const TAG_SERVICE: u8 = 4;
const TAG_CHECK: u8 = 5;

impl Encode for TxnResult {
    fn put(&self, to: &mut Writer) {
        let (number, StoredRow(row)) = match self {
            TxnResult::Key(entry) => {
                to.u8(if entry.session.is_some() { TAG_LOCKED_KEY } else { TAG_KEY });
                entry.session.iter().for_each(|session| to.raw(session));
                return entry.put(to);
            }
            TxnResult::Node(row) => (TAG_NODE, row),
            TxnResult::Service(row) => (TAG_SERVICE, row),
            TxnResult::Check(row) => (TAG_CHECK, row),
        };
        to.u8(number);
        to.bytes(row);
    }
}

impl Decode<'_> for TxnResult {
    fn get(from: &mut Reader<'_>, name: &'static str) -> Result<TxnResult, DecodeError> {
        let row = |from| Vec::get(from, "row").map(StoredRow);
        Ok(match from.u8(name)? {
            TAG_KEY => TxnResult::Key(TxnEntry::get(from, "key")?),
            TAG_LOCKED_KEY => {
                let session = Some(from.array("session")?);
                TxnResult::Key(TxnEntry { session, ..TxnEntry::get(from, "key")? })
            }
            TAG_NODE => TxnResult::Node(row(from)?),
            TAG_SERVICE => TxnResult::Service(row(from)?),
            TAG_CHECK => TxnResult::Check(row(from)?),
            found => return Err(DecodeError::unknown(name, found, TAG_CHECK)),
        })
    }
}

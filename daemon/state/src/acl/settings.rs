//! The settings of access control, which apply to all clients.

use crate::StateError;
use crate::codec::Reader;
use crate::fields::{Decode, variants};
use crate::schema::{SM, Tables, sm};
use heed::RoTxn;

/// The mode of access control: what happens to a request that lacks a permission.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Hash)]
pub enum AclMode {
    /// Permissions are not checked.
    #[default]
    Off,
    /// The node records the request and accepts it. Only requests that concern access control itself are refused.
    Watch,
    /// The node refuses the request.
    On,
}

variants!(AclMode { 0 => Off, 1 => Watch, 2 => On });

pub(super) fn read_mode(tables: &Tables, txn: &RoTxn<'_>) -> Result<AclMode, StateError> {
    let record = tables.at(SM).get(txn, sm::ACL_MODE_KEY)?;
    let mode = record.map(|record| AclMode::get(&mut Reader::new(record), "mode of access control")).transpose();
    Ok(mode.map_err(|e| SM.damaged(e))?.unwrap_or_default())
}

pub(super) fn read_bool_setting(tables: &Tables, txn: &RoTxn<'_>, name: &[u8]) -> Result<bool, StateError> {
    Ok(tables.at(SM).get(txn, name)?.is_some_and(|record| record == [1]))
}

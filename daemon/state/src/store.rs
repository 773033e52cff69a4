//! The tables of one LMDB environment.

use crate::StateError;
use crate::checksum::{RootDatabase, WriteTxn};
use crate::schema::Tables;
use heed::{Env, WithoutTls};
use std::error::Error as _;
use std::sync::{Arc, OnceLock};

/// The tables of one LMDB environment. It is cheap to clone.
#[derive(Debug, Clone)]
pub struct Store {
    pub(crate) env: Env<WithoutTls>,
    pub(crate) tables: Tables,
    pub(crate) root_db: RootDatabase,
    pub(crate) detected_damage: Arc<OnceLock<String>>,
    /// No limit on a number of rows or tombstones is higher.
    pub(crate) limit_ceiling: u64,
}

impl Store {
    /// Lowers the limits on the numbers of rows and tombstones, so that tests reach them. Stores with different limits get different states.
    pub fn with_limits_lowered_to(self, limit_ceiling: u64) -> Store {
        Store { limit_ceiling, ..self }
    }

    /// Returns the environment, for sizes and syncing.
    pub fn env(&self) -> &Env<WithoutTls> {
        &self.env
    }

    /// Returns the first damage that a scan of all records has found. The store must then be replaced.
    pub fn detected_damage(&self) -> Option<&str> {
        self.detected_damage.get().map(String::as_str)
    }

    /// Records the error of a scan as damage, and returns it.
    pub(crate) fn record_damage(&self, error: StateError) -> StateError {
        self.detected_damage.get_or_init(|| match error.source() {
            Some(source) => format!("{error}: {source}"),
            None => error.to_string(),
        });
        error
    }

    pub(crate) fn write_txn(&self) -> Result<WriteTxn<'_>, StateError> {
        let begun = self.env.write_txn().map_err(|source| StateError::BeginTxn { kind: "write", source })?;
        WriteTxn::new(begun, self.root_db)
    }
}

//! Opens a store: creates missing tables, and refuses the data of a newer binary.

use crate::checksum::RootDatabase;
use crate::schema::{FORMAT, SM, TABLES, Tables, check_format, sm};
use crate::store::Store;
use crate::{StateError, version};
use heed::types::Bytes;
use heed::{CommitOrAbort, Env, WithoutTls};
use std::convert::Infallible;
use std::sync::Arc;

impl Store {
    /// Opens the tables and creates missing ones. The environment needs `max_dbs` >= 64.
    pub fn open(env: Env<WithoutTls>) -> Result<Store, StateError> {
        let (root_db, tables) = create_tables(&env)?;
        let store = Store { env, tables, root_db, detected_damage: Arc::default(), limit_ceiling: u64::MAX };
        check_or_write_format(&store)?;
        version::check_supported(store.view()?.cluster_version()?)?;
        Ok(store)
    }
}

/// Writes the format into an empty store. Refuses filled tables without a format record, because loading them was interrupted.
fn check_or_write_format(store: &Store) -> Result<(), StateError> {
    let mut txn = store.write_txn()?;
    if let Some(found) = store.tables.at(SM).get(&txn, sm::FORMAT)? {
        return check_format(found);
    }
    for id in TABLES {
        if store.tables.at(id).len(&txn)? > 0 {
            return Err(StateError::UnsupportedFormat { found: 0, supported: u64::from(FORMAT) });
        }
    }
    store.tables.at(SM).put(&mut txn, sm::FORMAT, &[FORMAT])?;
    txn.commit()
}

/// Passes the error of the failed table through heed's closure.
struct OpenTableError(StateError);

impl From<heed::Error> for OpenTableError {
    fn from(source: heed::Error) -> Self {
        OpenTableError(StateError::Commit { source })
    }
}

fn create_tables(env: &Env<WithoutTls>) -> Result<(RootDatabase, Tables), StateError> {
    let txn = env.write_txn().map_err(|source| StateError::BeginTxn { kind: "write", source })?;
    let opened = env.create_databases_and_commit(txn, |opener, txn| {
        let mut handles = Vec::with_capacity(TABLES.len());
        for table in TABLES {
            let handle = opener.create_database::<Bytes, Bytes>(txn, Some(table.name));
            handles.push(handle.map_err(|source| OpenTableError(StateError::OpenTable { table: table.name, source }))?);
        }
        let handles: [_; TABLES.len()] = handles.try_into().expect("one handle for each table");
        let root = opener.create_database::<Bytes, Bytes>(txn, None)?;
        Ok::<_, OpenTableError>(CommitOrAbort::<_, Infallible>::Commit((root, handles)))
    });
    match opened {
        Ok(CommitOrAbort::Commit((root, handles))) => Ok((root, Tables::new(handles))),
        Ok(CommitOrAbort::Abort(never)) => match never {},
        Err(OpenTableError(error)) => Err(error),
    }
}

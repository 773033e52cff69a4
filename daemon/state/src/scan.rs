//! Reads all records and checks them. Snapshots, backups and digests are made by such a scan, so none of them is made of a damaged state.

use crate::checksum::Checksum;
use crate::schema::TABLES;
use crate::store::Store;
use crate::table::{KeyAndValue, Table};
use crate::{StateError, View};

/// The smallest page of LMDB.
const PAGE_BYTES_MIN: usize = 4096;

/// A record of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Record<'a> {
    /// The number of the table, which never changes.
    pub table: u8,
    /// The stored key.
    pub key: &'a [u8],
    /// The stored value.
    pub value: &'a [u8],
}

impl View {
    /// Calls `each` for every record, ordered by table and key, until `each` fails. Damage may only show after the last record, so the
    /// caller must discard its result after an error. [`Store::detected_damage`] reports the damage from then on.
    pub fn each_record<E: From<StateError>>(&self, each: impl FnMut(Record<'_>) -> Result<(), E>) -> Result<(), E> {
        let found = self.scan_and_checksum(each)?;
        let stored = Checksum::load(self.store.root_db, &self.txn).map_err(|error| self.store.record_damage(error))?;
        if found != stored {
            return Err(self
                .store
                .record_damage(StateError::Damaged { what: "its records do not match their checksum" })
                .into());
        }
        Ok(())
    }

    /// Checks all records.
    pub fn verify(&self) -> Result<(), StateError> {
        self.each_record(|_| Ok(()))
    }

    /// Calls `each` for every record, and returns the checksum of them all.
    fn scan_and_checksum<E: From<StateError>>(
        &self,
        mut each: impl FnMut(Record<'_>) -> Result<(), E>,
    ) -> Result<Checksum, E> {
        let damaged = |error| self.store.record_damage(error);
        let mut checksum = Checksum::default();
        for id in TABLES {
            let table = self.store.tables.stored(id);
            let mut before = None;
            for record in table.scan_prefix(&self.txn, &[]).map_err(damaged)? {
                let (key, value) = record.map_err(damaged)?;
                self.check_btree_between(table, before, Some((key, value))).map_err(damaged)?;
                checksum.add(id.number, key, &[value]);
                each(Record { table: id.number, key, value })?;
                before = Some((key, value));
            }
            self.check_btree_between(table, before, None).map_err(damaged)?;
        }
        Ok(checksum)
    }

    /// Checks that two consecutive records are in order, and that lookups find them unless they share a page. `None` is an end of the
    /// table.
    ///
    /// A scan does not read the keys in branch pages, but lookups depend on them. If lookups find the first and the last key of each leaf
    /// page, they find all keys.
    fn check_btree_between(
        &self,
        table: Table,
        before: Option<KeyAndValue<'_>>,
        after: Option<KeyAndValue<'_>>,
    ) -> Result<(), StateError> {
        if let (Some((before, _)), Some((after, _))) = (before, after) {
            if before >= after {
                return Err(StateError::Damaged { what: "its keys are out of order" });
            }
            let is_same_page = before.as_ptr().addr() / PAGE_BYTES_MIN == after.as_ptr().addr() / PAGE_BYTES_MIN;
            if is_same_page {
                return Ok(());
            }
        }
        for (key, value) in before.into_iter().chain(after) {
            if table.get(&self.txn, key)?.map(<[u8]>::as_ptr) != Some(value.as_ptr()) {
                return Err(StateError::Damaged { what: "a lookup does not find one of its records" });
            }
        }
        Ok(())
    }
}

impl Store {
    /// Accepts the records as they are, and stores their checksum. This is for a store that a version without checksums has written last.
    /// Calls `each` for every record.
    pub fn reset_checksum(&self, mut each: impl FnMut(Record<'_>)) -> Result<(), StateError> {
        let mut txn = self.write_txn()?;
        txn.checksum = self.view()?.scan_and_checksum(|record| {
            each(record);
            Ok::<(), StateError>(())
        })?;
        txn.commit()
    }
}

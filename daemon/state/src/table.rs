//! One open table, which maps bytes to bytes. The error of a failed operation names the table. Each write also changes the checksum.

use crate::StateError;
use crate::checksum::{Checksum, WriteTxn};
use crate::codec::DecodeError;
use heed::types::Bytes;
use heed::{Database, PutFlags, RoTxn};
use std::io::{self, Write};
use std::ops::Bound;

/// The id of a table in code, errors and snapshots. Each is defined by one row of `schema`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TableId {
    /// The number of the table. Snapshots contain it, and are ordered by it.
    pub(crate) number: u8,
    /// The name of the table in LMDB and in errors.
    pub(crate) name: &'static str,
}

impl TableId {
    /// Returns an error about a damaged record of this table.
    pub(crate) fn damaged(self, source: DecodeError) -> StateError {
        StateError::DamagedRecord { table: self.name, source }
    }
}

/// One open table, which maps bytes to bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Table {
    pub(crate) id: TableId,
    pub(crate) db: Database<'static, Bytes, Bytes>,
}

/// A stored key and its value.
pub(crate) type KeyAndValue<'t> = (&'t [u8], &'t [u8]);

impl Table {
    fn map_lmdb_error(self, op: &'static str) -> impl FnOnce(heed::Error) -> StateError {
        move |source| StateError::TableOperation { op, table: self.id.name, source }
    }

    /// Returns the value of a key. LMDB does not allow an empty key even in a lookup, and no table contains one.
    pub(crate) fn get<'t>(self, txn: &'t RoTxn<'_>, key: &[u8]) -> Result<Option<&'t [u8]>, StateError> {
        if key.is_empty() {
            return Ok(None);
        }
        self.db.get(txn, key).map_err(self.map_lmdb_error("get"))
    }

    /// Returns the stored key and its value. Unlike the key of the caller, the stored key lives as long as the transaction.
    pub(crate) fn get_pair<'t>(self, txn: &'t RoTxn<'_>, key: &[u8]) -> Result<Option<KeyAndValue<'t>>, StateError> {
        if key.is_empty() {
            return Ok(None);
        }
        let found = self.db.get_greater_than_or_equal_to(txn, key).map_err(self.map_lmdb_error("get"))?;
        Ok(found.filter(|(found, _)| *found == key))
    }

    pub(crate) fn put(self, txn: &mut WriteTxn<'_>, key: &[u8], value: &[u8]) -> Result<(), StateError> {
        self.put_parts(txn, key, &[value])
    }

    /// Writes `parts` one after the other directly into the page, without a buffer.
    pub(crate) fn put_parts(self, txn: &mut WriteTxn<'_>, key: &[u8], parts: &[&[u8]]) -> Result<(), StateError> {
        let (size, fill) = value_size_and_writer(parts);
        // A new key takes one search of the tree, and an existing one takes two.
        if let Some(old) =
            self.db.get_or_put_reserved(&mut txn.raw, key, size, fill).map_err(self.map_lmdb_error("put"))?
        {
            txn.checksum.subtract(self.id.number, key, old);
            self.db.put_reserved(&mut txn.raw, key, size, fill).map_err(self.map_lmdb_error("put"))?;
        }
        txn.checksum.add(self.id.number, key, parts);
        Ok(())
    }

    /// Like [`Table::put_parts`], but with one search of the tree. `old` must be the checksum of the record that this transaction has under
    /// the key, or that of no record.
    pub(crate) fn replace(
        self,
        txn: &mut WriteTxn<'_>,
        key: &[u8],
        old: Checksum,
        parts: &[&[u8]],
    ) -> Result<(), StateError> {
        debug_assert_eq!(
            old,
            self.get(txn, key)?.map(|value| Checksum::of_record(self.id.number, key, value)).unwrap_or_default(),
            "every write keeps the checksum of all records"
        );
        let (size, fill) = value_size_and_writer(parts);
        self.db.put_reserved(&mut txn.raw, key, size, fill).map_err(self.map_lmdb_error("put"))?;
        txn.checksum.subtract_checksum(old);
        txn.checksum.add(self.id.number, key, parts);
        Ok(())
    }

    /// Appends a record after the last key. A key that is not greater is an error.
    pub(crate) fn append(self, txn: &mut WriteTxn<'_>, key: &[u8], value: &[u8]) -> Result<(), StateError> {
        txn.checksum.add(self.id.number, key, &[value]);
        self.db.put_with_flags(&mut txn.raw, PutFlags::APPEND, key, value).map_err(self.map_lmdb_error("append"))
    }

    /// Returns whether there was a record. LMDB refuses an empty key, and a committed command must never fail.
    pub(crate) fn delete(self, txn: &mut WriteTxn<'_>, key: &[u8]) -> Result<bool, StateError> {
        let Some(old) = self.get(&txn.raw, key)? else { return Ok(false) };
        txn.checksum.subtract(self.id.number, key, old);
        self.db.delete(&mut txn.raw, key).map_err(self.map_lmdb_error("delete"))
    }

    pub(crate) fn clear(self, txn: &mut WriteTxn<'_>) -> Result<(), StateError> {
        self.delete_prefix(txn, &[])
    }

    /// Deletes records from the first one on, until their number or their size has reached a limit.
    pub(crate) fn delete_first(
        self,
        txn: &mut WriteTxn<'_>,
        count_max: u64,
        bytes_max: usize,
    ) -> Result<(), StateError> {
        let mut bytes = 0;
        let mut first_kept = None;
        for (count, record) in (0..).zip(self.scan_prefix(&txn.raw, &[])?) {
            let (key, value) = record?;
            if count >= count_max || bytes >= bytes_max {
                first_kept = Some(key.to_vec());
                break;
            }
            bytes += key.len() + value.len();
            txn.checksum.subtract(self.id.number, key, value);
        }
        let to = first_kept.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let range: (Bound<&[u8]>, Bound<&[u8]>) = (Bound::Unbounded, to);
        self.db.delete_range(&mut txn.raw, &range).map_err(self.map_lmdb_error("delete range")).map(|_count| ())
    }

    /// Returns the number of records. LMDB stores this number, so the table is not scanned.
    pub(crate) fn len(self, txn: &RoTxn<'_>) -> Result<u64, StateError> {
        self.db.len(txn).map_err(self.map_lmdb_error("count"))
    }

    /// Returns the number of pages that the table uses. LMDB stores this number, so the table is not scanned.
    pub(crate) fn page_count(self, txn: &RoTxn<'_>) -> Result<u64, StateError> {
        let stat = self.db.stat(txn).map_err(self.map_lmdb_error("measure"))?;
        let pages = stat.branch_pages + stat.leaf_pages + stat.overflow_pages;
        Ok(u64::try_from(pages).expect("a count fits 64 bits"))
    }

    /// Returns how many of these pages hold values that are too large to share a page.
    pub(crate) fn overflow_page_count(self, txn: &RoTxn<'_>) -> Result<u64, StateError> {
        let stat = self.db.stat(txn).map_err(self.map_lmdb_error("measure"))?;
        Ok(u64::try_from(stat.overflow_pages).expect("a count fits 64 bits"))
    }

    pub(crate) fn first<'t>(self, txn: &'t RoTxn<'_>) -> Result<Option<KeyAndValue<'t>>, StateError> {
        self.db.first(txn).map_err(self.map_lmdb_error("read first"))
    }

    pub(crate) fn last<'t>(self, txn: &'t RoTxn<'_>) -> Result<Option<KeyAndValue<'t>>, StateError> {
        self.db.last(txn).map_err(self.map_lmdb_error("read last"))
    }

    /// Returns the records up to `to` in reverse key order.
    pub(crate) fn backwards_from<'t>(
        self,
        txn: &'t RoTxn<'_>,
        to: Bound<&[u8]>,
    ) -> Result<impl Iterator<Item = Result<KeyAndValue<'t>, StateError>> + use<'t>, StateError> {
        let range: (Bound<&[u8]>, Bound<&[u8]>) = (Bound::Unbounded, to);
        let iter = self.db.rev_range(txn, &range).map_err(self.map_lmdb_error("scan"))?;
        Ok(iter.map(move |record| record.map_err(self.map_lmdb_error("scan"))))
    }

    /// Returns the records whose key starts with `prefix`, in key order.
    pub(crate) fn scan_prefix<'t, 'p>(
        self,
        txn: &'t RoTxn<'_>,
        prefix: &'p [u8],
    ) -> Result<impl Iterator<Item = Result<KeyAndValue<'t>, StateError>> + use<'t, 'p>, StateError> {
        self.scan_prefix_after(txn, prefix, None)
    }

    /// Returns the same records after the key `after`; `None`: from the first one.
    pub(crate) fn scan_prefix_after<'t, 'p>(
        self,
        txn: &'t RoTxn<'_>,
        prefix: &'p [u8],
        after: Option<&[u8]>,
    ) -> Result<impl Iterator<Item = Result<KeyAndValue<'t>, StateError>> + use<'t, 'p>, StateError> {
        // LMDB cannot seek to an empty key.
        let start = if prefix.is_empty() { Bound::Unbounded } else { Bound::Included(prefix) };
        self.scan_prefix_from(txn, prefix, after.map_or(start, Bound::Excluded))
    }

    /// Returns the records from `from` on whose key starts with `prefix`, in key order. `from` must not be less than the prefix.
    pub(crate) fn scan_prefix_from<'t, 'p>(
        self,
        txn: &'t RoTxn<'_>,
        prefix: &'p [u8],
        from: Bound<&[u8]>,
    ) -> Result<impl Iterator<Item = Result<KeyAndValue<'t>, StateError>> + use<'t, 'p>, StateError> {
        let range: (Bound<&[u8]>, Bound<&[u8]>) = (from, Bound::Unbounded);
        let iter = self.db.range(txn, &range).map_err(self.map_lmdb_error("scan"))?;
        // With AVX-512, glibc takes over 100 ns to compare no bytes at the dangling address of an empty slice.
        let inside = move |r: &Result<KeyAndValue<'t>, StateError>| {
            prefix.is_empty() || r.as_ref().map_or(true, |(key, _)| key.starts_with(prefix))
        };
        Ok(iter.map(move |record| record.map_err(self.map_lmdb_error("scan"))).take_while(inside))
    }

    /// Deletes every record whose key starts with `prefix`, without a lookup for each.
    pub(crate) fn delete_prefix(self, txn: &mut WriteTxn<'_>, prefix: &[u8]) -> Result<(), StateError> {
        for record in self.scan_prefix(&txn.raw, prefix)? {
            let (key, value) = record?;
            txn.checksum.subtract(self.id.number, key, value);
        }
        if prefix.is_empty() {
            return self.db.clear(&mut txn.raw).map_err(self.map_lmdb_error("clear"));
        }
        let end = prefix_upper_bound(prefix);
        let to = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let range: (Bound<&[u8]>, Bound<&[u8]>) = (Bound::Included(prefix), to);
        self.db.delete_range(&mut txn.raw, &range).map_err(self.map_lmdb_error("delete range")).map(|_count| ())
    }
}

/// Returns the first possible key after all keys that start with `prefix`; `None`: there is no such key.
pub(crate) fn prefix_upper_bound(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|b| *b != u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}

/// Returns the size of a value that consists of `parts`, and the function that writes it into its page.
fn value_size_and_writer(parts: &[&[u8]]) -> (usize, impl Fn(&mut heed::ReservedSpace<'_>) -> io::Result<()> + Copy) {
    let fill = move |space: &mut heed::ReservedSpace<'_>| parts.iter().try_for_each(|part| space.write_all(part));
    (parts.iter().map(|part| part.len()).sum(), fill)
}

#[cfg(test)]
mod tests {
    use super::prefix_upper_bound;

    #[test]
    fn the_end_of_a_prefix_is_the_next_key_that_does_not_start_with_it() {
        assert_eq!(prefix_upper_bound(b"a/"), Some(b"a0".to_vec()));
        assert_eq!(prefix_upper_bound(b"a\xff\xff"), Some(b"b".to_vec()));
        assert_eq!(prefix_upper_bound(b"\xff\xff"), None);
        assert_eq!(prefix_upper_bound(b""), None);
    }
}

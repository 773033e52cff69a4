//! Rows with named fields: hosts, services, checks and sessions. Each row has the index of its creation and that of its last change.

use crate::codec::{DecodeError, Reader};
use crate::fields::{Decode, Encode, encoded};
use crate::indexes::TableIndexes;
use crate::schema::Tables;
use crate::table::TableId;
use crate::writes::Writes;
use crate::{Index, StateError, View};
use heed::RoTxn;

/// A stored value with the indexes of its creation and of its last change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row<T> {
    /// The stored value.
    pub value: T,
    /// Log index of the creation.
    pub create_index: Index,
    /// Log index of the last change.
    pub modify_index: Index,
}

/// A row in its stored format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredRow(pub(crate) Vec<u8>);

impl StoredRow {}

const RECORD_VERSION: u8 = 1;
/// The size of the version and two indexes.
const HEAD_BYTES: usize = 17;
/// The largest size of a row in bytes.
pub const ROW_BYTES_MAX: usize = 64 << 10;

/// The effect of writing a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PutEffect {
    /// The row already had this content and keeps its indexes.
    Unchanged,
    Created,
    Changed,
}

pub(crate) fn decode<'a, T: Decode<'a>>(record: &'a [u8]) -> Result<Row<T>, DecodeError> {
    let mut from = Reader::new(record);
    from.expect_version("row version", RECORD_VERSION)?;
    let create_index = Index::new(u64::from_le_bytes(from.array("create index")?));
    let modify_index = Index::new(u64::from_le_bytes(from.array("modify index")?));
    let value = T::get(&mut from, "row")?;
    from.expect_end("row")?;
    Ok(Row { value, create_index, modify_index })
}

/// Three texts of a row, without the check that they are UTF-8.
pub(crate) type ThreeTexts<'r> = (&'r [u8], &'r [u8], &'r [u8]);

/// Decodes the first fields of a row, which is faster than to decode all of them.
pub(crate) fn decode_leading_fields<'a, T: Decode<'a>>(record: &'a [u8]) -> Result<T, DecodeError> {
    let mut from = Reader::new(record);
    from.expect_version("row version", RECORD_VERSION)?;
    from.raw(HEAD_BYTES - 1, "indexes")?;
    T::get(&mut from, "row")
}

/// Decodes only the index of a row's last change.
pub(crate) fn decode_modify_index(record: &[u8]) -> Result<Index, DecodeError> {
    let mut from = Reader::new(record);
    from.expect_version("row version", RECORD_VERSION)?;
    from.array::<8>("create index")?;
    Ok(Index::new(u64::from_le_bytes(from.array("modify index")?)))
}

/// Writes a row, unless it has these fields already. A changed row keeps its create index.
pub(crate) fn put(
    w: &mut Writes<'_>,
    index: Index,
    table: TableId,
    key: &[u8],
    value: &impl Encode,
) -> Result<PutEffect, StateError> {
    let fields = encoded(value);
    let modify_index = index.get().to_le_bytes();
    let old = w.tables.at(table).get(&w.txn, key)?;
    let (create_index, effect) = match old {
        Some(record) if record.get(HEAD_BYTES..) == Some(fields.as_slice()) => return Ok(PutEffect::Unchanged),
        Some(record) => {
            let mut from = Reader::new(record);
            let mut read_create_index = || {
                from.expect_version("row version", RECORD_VERSION)?;
                from.array("create index")
            };
            (read_create_index().map_err(|e| table.damaged(e))?, PutEffect::Changed)
        }
        None => (modify_index, PutEffect::Created),
    };
    w.put(table, key, &[&[RECORD_VERSION], &create_index, &modify_index, &fields])?;
    Ok(effect)
}

/// Returns the row with this key.
pub(crate) fn get<'t, T: Decode<'t>>(
    tables: &Tables,
    txn: &'t RoTxn<'_>,
    table: TableId,
    key: &[u8],
) -> Result<Option<Row<T>>, StateError> {
    tables.at(table).get(txn, key)?.map(decode).transpose().map_err(|e| table.damaged(e))
}

impl View {
    /// Returns the row with this key.
    pub(crate) fn row<'v, T: Decode<'v>>(&'v self, table: TableId, key: &[u8]) -> Result<Option<Row<T>>, StateError> {
        get(&self.store.tables, &self.txn, table, key)
    }

    /// Returns the rows whose keys begin with `prefix`, ordered by key.
    pub(crate) fn rows<'v, T: Decode<'v>>(&'v self, table: TableId, prefix: &[u8]) -> Result<Vec<Row<T>>, StateError> {
        let records = self.store.tables.at(table).scan_prefix(&self.txn, prefix)?;
        records.map(|record| decode(record?.1).map_err(|e| table.damaged(e))).collect()
    }

    /// Returns the index of the newest change of a table, for the next blocking query of a client; at least 1.
    pub(crate) fn table_index(&self, table: TableId) -> Result<Index, StateError> {
        Ok(Index::new(TableIndexes::load(&self.store.tables, &self.txn)?.get(table).max(1)))
    }
}

/// Returns the key for these names. They are converted to lower case, because Consul does not distinguish the case of names. Only ASCII
/// letters are converted: the Unicode tables change with the compiler version, and the states of two nodes could then differ.
pub(crate) fn key(names: &[&str]) -> Vec<u8> {
    let mut key = Vec::with_capacity(names.iter().map(|name| name.len() + 1).sum());
    for (n, name) in names.iter().enumerate() {
        if n > 0 {
            key.push(0);
        }
        key.extend(name.bytes().map(|byte| byte.to_ascii_lowercase()));
    }
    key
}

/// Returns the common prefix of all keys that begin with these names.
pub(crate) fn prefix(names: &[&str]) -> Vec<u8> {
    let mut prefix = key(names);
    prefix.push(0);
    prefix
}

/// The largest length of a name in bytes. A key may contain three names.
pub const NAME_BYTES_MAX: usize = 255;

/// Returns the reason why a name is invalid; `None`: it is valid. Callers that need a name must themselves refuse an empty one.
pub(crate) fn invalid_name_reason(what: &str, name: &str) -> Option<String> {
    if name.len() > NAME_BYTES_MAX {
        return Some(format!("{what} is {} bytes long; the longest has {NAME_BYTES_MAX}", name.len()));
    }
    let is_odd = name.chars().any(char::is_control);
    is_odd.then(|| format!("{what} {name:?} has a control character; choose another one"))
}

/// Like [`invalid_name_reason`], for names that are keys of a table. LMDB refuses empty keys.
pub(crate) fn empty_or_invalid_name_reason(what: &str, name: &str) -> Option<String> {
    if name.is_empty() { Some(format!("{what} is missing")) } else { invalid_name_reason(what, name) }
}

/// Returns the reason why a row cannot be stored; `None`: it can.
pub(crate) fn too_large_reason(what: &str, value: &impl Encode) -> Option<String> {
    let bytes = encoded(value).len();
    (bytes > ROW_BYTES_MAX).then(|| format!("{what} has {bytes} bytes; at most {ROW_BYTES_MAX} are accepted"))
}

/// Names with their values.
pub type StringPairs<'a> = Vec<(&'a str, &'a str)>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_keys_ignore_case_and_keep_names_separate() {
        assert_eq!(key(&["Web", "A-É"]), "web\0a-É".as_bytes());
        assert_ne!(key(&["a", "bc"]), key(&["ab", "c"]));
        assert!(key(&["a", "b"]).starts_with(&prefix(&["A"])));
    }

    #[test]
    fn an_overlong_or_unprintable_name_is_invalid() {
        assert_eq!(invalid_name_reason("service name", "web é"), None);
        assert!(invalid_name_reason("service name", "a\0b").is_some());
        assert!(invalid_name_reason("service name", &"x".repeat(NAME_BYTES_MAX + 1)).is_some());
    }
}

//! The row changes that a command produces, for the storage layer to persist.
//!
//! The table numbers are part of the disk format and must never change.

use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// A table of rows. Table numbers are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Table {
    /// Singleton values: identity, counters, time and settings.
    Facts = 0,
    /// Nodes by id.
    Nodes = 1,
    /// The two latest rings.
    Rings = 2,
    /// Exports by name.
    Exports = 3,
    /// File systems by index.
    Fsids = 4,
    /// Source handles by key; on disk only.
    Handles = 5,
    /// Clients by clientid.
    Clients = 6,
    /// Locks and share reservations by file and owner.
    Locks = 7,
    /// Pinned paths.
    Pins = 8,
    /// Secrets by name.
    Secrets = 9,
    /// Node IDs by public key.
    NodeKeys = 10,
    /// Former client IDs of clients that may reclaim, by current client ID.
    Inherited = 11,
}

impl Table {
    pub const ALL: [Table; 12] = [
        Table::Facts,
        Table::Nodes,
        Table::Rings,
        Table::Exports,
        Table::Fsids,
        Table::Handles,
        Table::Clients,
        Table::Locks,
        Table::Pins,
        Table::Secrets,
        Table::NodeKeys,
        Table::Inherited,
    ];

    /// The table with this number.
    pub fn from_number(number: u8) -> Option<Table> {
        Table::ALL.get(usize::from(number)).copied()
    }

    /// Whether the table's rows are also held in memory. Handles are not, since there may be ten million.
    pub const fn is_resident(self) -> bool {
        !matches!(self, Table::Handles)
    }
}

/// An inserted, updated or deleted row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub table: Table,
    /// The row's key. Numeric keys sort in numeric order.
    pub key: Vec<u8>,
    /// The new value, or `None` if the row is deleted.
    pub value: Option<Vec<u8>>,
}

/// The row changes of one or more commands, in order. A later change to the same row wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    rows: Vec<Change>,
}

impl Changes {
    /// The rows, oldest first.
    pub fn rows(&self) -> &[Change] {
        &self.rows
    }

    /// Removes and returns all changes.
    pub fn take(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.rows)
    }

    /// Whether nothing changed.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(super) fn put(&mut self, table: Table, key: impl Into<Vec<u8>>, row: &impl Serialize) {
        self.rows.push(Change { table, key: key.into(), value: Some(encode_row(row)) });
    }

    pub(super) fn put_bytes(&mut self, table: Table, key: impl Into<Vec<u8>>, value: Vec<u8>) {
        self.rows.push(Change { table, key: key.into(), value: Some(value) });
    }

    pub(super) fn remove(&mut self, table: Table, key: impl Into<Vec<u8>>) {
        self.rows.push(Change { table, key: key.into(), value: None });
    }
}

/// The first byte of each encoded row. Any other version stops the node.
const ROW_VERSION: u8 = 1;

/// An error from decoding a row.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damaged {
    /// The row has a version that this program does not know.
    #[error("a row has version {0}, but this release reads version {ROW_VERSION}; a newer release may have written it")]
    Version(u8),
    /// The row is malformed.
    #[error("cannot decode a row of {table:?}: {what}")]
    Row { table: Table, what: String },
    /// The table number is unknown.
    #[error("a row belongs to unknown table {0}; a newer release may have written it")]
    Table(u8),
}

fn encode_row(row: &impl Serialize) -> Vec<u8> {
    let bytes = vec![ROW_VERSION];
    postcard::to_extend(row, bytes).expect("encoding our own types into a Vec cannot fail")
}

pub(super) fn decode_row<T: DeserializeOwned>(table: Table, value: &[u8]) -> Result<T, Damaged> {
    let (&version, row) = value.split_first().ok_or(Damaged::Row { table, what: "empty".into() })?;
    if version != ROW_VERSION {
        return Err(Damaged::Version(version));
    }
    match postcard::take_from_bytes(row) {
        Ok((row, [])) => Ok(row),
        Ok((_, rest)) => Err(Damaged::Row { table, what: format!("{} trailing bytes", rest.len()) }),
        Err(error) => Err(Damaged::Row { table, what: error.to_string() }),
    }
}

/// Encodes a number as a big-endian key, so that keys sort numerically.
pub(super) fn number_key(number: u64) -> [u8; 8] {
    number.to_be_bytes()
}

/// Decodes a key made by `number_key`.
pub(super) fn key_number(table: Table, key: &[u8]) -> Result<u64, Damaged> {
    let bytes =
        key.try_into().map_err(|_| Damaged::Row { table, what: format!("invalid key length {}", key.len()) })?;
    Ok(u64::from_be_bytes(bytes))
}

/// Serializes as bytes, not as a list of numbers.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Bytes(#[serde(with = "serde_bytes")] pub Vec<u8>);

impl From<&[u8]> for Bytes {
    fn from(bytes: &[u8]) -> Self {
        Bytes(bytes.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_numbers_round_trip() {
        for table in Table::ALL {
            assert_eq!(Table::from_number(table as u8), Some(table));
        }
        assert_eq!(Table::from_number(Table::ALL.len() as u8), None);
    }

    #[test]
    fn rows_decode_exactly() {
        let row = encode_row(&(7_u32, "x"));
        assert_eq!(decode_row::<(u32, String)>(Table::Facts, &row), Ok((7, "x".to_owned())));
        assert!(decode_row::<u32>(Table::Facts, &row).is_err(), "left over");
        assert!(decode_row::<(u32, String)>(Table::Facts, &row[..2]).is_err(), "too short");
        assert_eq!(decode_row::<u32>(Table::Facts, &[9, 0]), Err(Damaged::Version(9)));
        assert!(decode_row::<u32>(Table::Facts, &[]).is_err());
    }
}

//! The interface between the replicated state machine and its storage.
//!
//! An implementation must not do I/O or read a clock. The same commands in the same order must produce the same replies
//! and row changes on every node. A core loaded from stored rows must behave like the core that wrote them.

use std::fmt::Debug;

pub use crate::errors::Damaged;

/// A replicated state machine. It holds in memory the rows that later commands depend on, and reports every row change
/// in [`Changes`].
pub trait Core: Default + Send + Sync + 'static {
    /// A proposed change.
    type Command: Clone + Debug + Send + Sync + 'static;
    /// The result of a command.
    type Reply: Clone + Debug + PartialEq + Send + Sync + 'static;

    /// Applies a command; nothing else may change the state. Must be deterministic: no clock, randomness or I/O.
    fn apply(&mut self, command: &Self::Command, changes: &mut Changes) -> Self::Reply;

    /// Loads a stored row, at startup or from a snapshot. Each row is loaded once, in (table, key) order.
    fn load(&mut self, table: u8, key: &[u8], value: &[u8]) -> Result<(), Damaged>;

    /// Whether the table's rows are loaded into memory. A non-resident table is on disk only and may be of any size.
    fn is_resident(table: u8) -> bool;

    /// Encodes a command. The first byte is the format version.
    fn encode_command(command: &Self::Command) -> Vec<u8>;

    /// Decodes a command. An unknown version is an error that stops the node, since guessing could make replicas
    /// diverge.
    fn decode_command(bytes: &[u8]) -> Result<Self::Command, Damaged>;

    /// Encodes a reply. The first byte is the format version. Replies are sent but never stored.
    fn encode_reply(reply: &Self::Reply) -> Vec<u8>;

    /// Decodes a reply.
    fn decode_reply(bytes: &[u8]) -> Result<Self::Reply, Damaged>;
}

/// A change to one row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub table: u8,
    /// The row's key within the table.
    pub key: Vec<u8>,
    /// The new value, or `None` if the row is deleted.
    pub value: Option<Vec<u8>>,
}

/// The rows that a command changes, in order; a later change of the same row wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    rows: Vec<Change>,
}

impl Changes {
    /// Inserts or replaces a row.
    pub fn put(&mut self, table: u8, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.rows.push(Change { table, key: key.into(), value: Some(value.into()) });
    }

    /// Deletes a row.
    pub fn delete(&mut self, table: u8, key: impl Into<Vec<u8>>) {
        self.rows.push(Change { table, key: key.into(), value: None });
    }

    /// Returns the changes recorded so far.
    pub fn rows(&self) -> &[Change] {
        &self.rows
    }

    /// Removes and returns the changes recorded so far.
    pub fn drain(&mut self) -> impl Iterator<Item = Change> + '_ {
        self.rows.drain(..)
    }
}

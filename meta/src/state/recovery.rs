//! What a node that has only a backup must know to continue the cluster.

use serde::{Deserialize, Serialize};

use super::changes::{Changes, Table};

/// Where backups are written and searched.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPlace {
    /// The URL of a directory at a file server, or the path of a local one. It identifies the place.
    pub address: String,
    /// The export options that concern the connection.
    pub options: Vec<String>,
}

/// The leader keeps this up to date, and every backup has it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryRecord {
    /// The number of changes so far.
    pub revision: u64,
    pub places: Vec<BackupPlace>,
    /// The one place for claims, once a backup has been written.
    pub claims: Option<BackupPlace>,
    /// The members' control addresses, those of the voters first.
    pub members: Vec<String>,
    /// Digests of the current join token and of the previous one.
    pub tokens: Vec<[u8; 32]>,
}

/// The key in [`Table::Facts`]. It is absent at revision 0.
pub(super) const RECOVERY: &[u8] = b"recovery";
const BYTES_MAX: usize = 64 << 10;

impl RecoveryRecord {
    /// Returns `false` unless `next` was made from this revision.
    pub(super) fn replace(&mut self, next: &Self, changes: &mut Changes) -> Result<bool, &'static str> {
        if !postcard::to_stdvec(next).is_ok_and(|bytes| bytes.len() <= BYTES_MAX) {
            return Err("the record for recoveries is longer than 65536 bytes");
        }
        let is_current = next.revision == self.revision;
        if is_current {
            *self = Self { revision: self.revision + 1, ..next.clone() };
            self.rows(changes);
        }
        Ok(is_current)
    }

    pub(super) fn rows(&self, changes: &mut Changes) {
        if self.revision > 0 {
            changes.put(Table::Facts, RECOVERY, self);
        }
    }
}

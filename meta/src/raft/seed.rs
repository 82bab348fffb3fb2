//! Seeds a new Raft group with restored rows, as if its first log entry had created them.
//!
//! The seeded group has one member. Its log starts after the seeded state, so every joining node receives that state as
//! a snapshot. The state becomes visible only once its last row is on disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
};

use bytes::Bytes;
use openraft::BasicNode;

use super::{
    database::{OpenError, corrupt},
    records::Applied,
    snapshot_files::build_database,
    state_files::Directories,
    types::{Membership, NodeId, StoredMembership, log_id},
};

/// Returns the applied position of a new group whose only member is `node`.
pub(crate) fn bootstrap_position(node: NodeId) -> Result<Applied, super::Damaged> {
    let members = BTreeMap::from([(node, BasicNode { addr: String::new() })]);
    let membership = Membership::new(vec![BTreeSet::from([node])], members)
        .map_err(|error| super::Damaged::new(format!("invalid membership: {error}")))?;
    let first = log_id(0, 0, 0);
    Ok(Applied { last: Some(first), membership: StoredMembership::new(Some(first), membership) })
}

/// Creates the state in `directory` from snapshot chunks. Blocks.
///
/// # Errors
/// Fails if the directory already has a state or is not writable, or if the snapshot is incomplete or corrupt.
pub fn seed(directory: &Path, next: impl FnMut() -> io::Result<Option<Bytes>>) -> Result<(), OpenError> {
    let (directories, path, exists) = Directories::open(directory)?;
    if exists {
        return Err(OpenError::at(directory)(corrupt("the directory already contains Raft state")));
    }
    let result = build_database(&path, directories.lock(), next).and_then(|_| directories.switch(&path));
    result.map_err(OpenError::at(&path))
}

//! The hosts that hold NFSv3 locks (`docs/internals/locks.md`). Their locks are in the lock table, under the host's ID as client ID.
//!
//! A host has no home node, and any node may change its locks. Invariants: a host with lock state has a record, and a
//! retransmitted call takes effect once.

mod change;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

pub use change::{HostCall, HostChange, Sighting};
use serde::{Deserialize, Serialize};

use super::{
    changes::{Bytes, Changes, Damaged, Table, decode_row},
    locks::{ByteRangeLock, FileKey},
    nodes::NodeId,
};

/// The prefixes of the keys in [`Table::Facts`]. They sort after the time and the boot epoch, which a restore needs.
pub(super) const HELD: &[u8] = b"v3held/";
pub(super) const HOST: &[u8] = b"v3host/";
pub(super) const REVOKED: &[u8] = b"v3revoked/";

/// The address of a host and the name that it gives itself. Machines that start from one image may share a name.
pub type HostName = (IpAddr, Bytes);

/// The replicated record of a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    pub name: HostName,
    /// The number that changes when the host reboots, or 0 if it is unknown.
    pub nsm_state: u32,
    /// The node that served its last LOCK, and the address at which it did.
    pub via: (NodeId, IpAddr),
    /// When the host was last known to be alive, in metadata store time.
    pub seen_ms: u64,
    /// Its lock manager has answered a node at some time, and has not been [replaced](Sighting::Replaced) since.
    pub is_reachable: bool,
    /// The port on which its lock manager has last answered.
    pub port: Option<u16>,
    /// It has answered there since it acquired the first of its current locks.
    pub is_port_current: bool,
    /// Set while the host may reclaim: the NSM state number of the restored cluster, and the start of its grace period.
    pub restored: Option<(u32, u64)>,
    /// The latest calls that may be retransmissions, oldest first.
    pub(super) calls: Vec<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hosts {
    pub(super) records: BTreeMap<u64, Host>,
    ids: BTreeMap<HostName, u64>,
    pub(super) reclaiming: BTreeSet<u64>,
    /// The files whose locks a host has lost without knowing, each with the locks that it has not unlocked since.
    pub(super) revoked: BTreeMap<(u64, FileKey), Vec<ByteRangeLock>>,
    /// The files in which each host holds locks. Unlike the locks, they are in backups.
    held: BTreeSet<(u64, FileKey)>,
}

fn host_key(id: u64) -> Vec<u8> {
    [HOST, &id.to_be_bytes()].concat()
}

fn file_key(prefix: &[u8], (id, file): (u64, FileKey)) -> Vec<u8> {
    [prefix, &id.to_be_bytes(), &file.to_u128().to_be_bytes()].concat()
}

impl Hosts {
    pub fn iter(&self) -> impl Iterator<Item = (u64, &Host)> {
        self.records.iter().map(|(id, host)| (*id, host))
    }

    pub fn host(&self, id: u64) -> Option<&Host> {
        self.records.get(&id)
    }

    pub fn id(&self, name: &HostName) -> Option<u64> {
        self.ids.get(name).copied()
    }

    /// The hosts that have this address.
    pub fn at(&self, address: IpAddr) -> impl Iterator<Item = (u64, &Host)> {
        let ids = self.ids.range((address, Bytes(Vec::new()))..).take_while(move |((other, _), _)| *other == address);
        ids.filter_map(|(_, id)| Some((*id, self.host(*id)?)))
    }

    /// Whether hosts may still reclaim locks that a restore has dropped.
    pub fn awaits_reclaims(&self) -> bool {
        !self.reclaiming.is_empty()
    }

    /// Whether a host has lost a lock of the file, and has not recovered from that.
    pub fn is_revoked(&self, id: u64, file: FileKey) -> bool {
        self.revoked.contains_key(&(id, file))
    }

    /// The files for which [`Hosts::is_revoked`] holds.
    pub(crate) fn revoked_files(&self, id: u64) -> impl Iterator<Item = FileKey> {
        let from = self.revoked.range((id, FileKey { fsid: 0, fileid: 0 })..);
        from.take_while(move |((other, _), _)| *other == id).map(|((_, file), _)| *file)
    }

    pub(super) fn put(&mut self, id: u64, host: Host, changes: &mut Changes) {
        if self.host(id) != Some(&host) {
            changes.put(Table::Facts, host_key(id), &(id, &host));
            self.insert(id, host);
        }
    }

    pub(super) fn update(&mut self, id: u64, changes: &mut Changes, update: impl FnOnce(&mut Host)) {
        let Some(mut host) = self.host(id).cloned() else { return };
        update(&mut host);
        self.put(id, host, changes);
    }

    fn insert(&mut self, id: u64, host: Host) {
        match host.restored {
            Some(_) => self.reclaiming.insert(id),
            None => self.reclaiming.remove(&id),
        };
        self.ids.insert(host.name.clone(), id);
        self.records.insert(id, host);
    }

    pub(super) fn remove(&mut self, id: u64, changes: &mut Changes) {
        let Some(host) = self.records.remove(&id) else { return };
        self.ids.remove(&host.name);
        self.reclaiming.remove(&id);
        changes.remove(Table::Facts, host_key(id));
    }

    pub(super) fn set_revoked(&mut self, key: (u64, FileKey), lost: Option<Vec<ByteRangeLock>>, changes: &mut Changes) {
        match lost {
            Some(lost) => {
                changes.put(Table::Facts, file_key(REVOKED, key), &(key, &lost));
                self.revoked.insert(key, lost);
            }
            None if self.revoked.remove(&key).is_some() => changes.remove(Table::Facts, file_key(REVOKED, key)),
            None => {}
        }
    }

    pub(super) fn held_files(&self, id: u64) -> Vec<FileKey> {
        let from = self.held.range((id, FileKey { fsid: 0, fileid: 0 })..);
        from.take_while(|(other, _)| *other == id).map(|(_, file)| *file).collect()
    }

    pub(super) fn set_held(&mut self, key: (u64, FileKey), is_held: bool, changes: &mut Changes) {
        if is_held && self.held.insert(key) {
            changes.put(Table::Facts, file_key(HELD, key), &key);
        } else if !is_held && self.held.remove(&key) {
            changes.remove(Table::Facts, file_key(HELD, key));
        }
    }

    pub(super) fn load_held(&mut self, value: &[u8]) -> Result<(), Damaged> {
        self.held.insert(decode_row(Table::Facts, value)?);
        Ok(())
    }

    pub(super) fn rows(&self, changes: &mut Changes) {
        self.held.iter().for_each(|key| changes.put(Table::Facts, file_key(HELD, *key), key));
        self.records.iter().for_each(|row| changes.put(Table::Facts, host_key(*row.0), &row));
        self.revoked.iter().for_each(|row| changes.put(Table::Facts, file_key(REVOKED, *row.0), &row));
    }

    pub(super) fn load(&mut self, value: &[u8]) -> Result<(), Damaged> {
        let (id, host) = decode_row(Table::Facts, value)?;
        self.insert(id, host);
        Ok(())
    }

    pub(super) fn load_revoked(&mut self, value: &[u8]) -> Result<(), Damaged> {
        self.revoked.extend([decode_row::<((u64, FileKey), Vec<ByteRangeLock>)>(Table::Facts, value)?]);
        Ok(())
    }
}

/// Transforms the row of a host in a backup, so that the host may reclaim its locks.
pub(super) fn restore(value: &[u8], (epoch, now_ms): (u32, u64), changes: &mut Changes) -> Result<(), Damaged> {
    let (id, host): (u64, Host) = decode_row(Table::Facts, value)?;
    // The state number of a running server is odd, and each restore has a higher boot epoch.
    let restored = Some(((epoch << 1 | 1) & i32::MAX.cast_unsigned(), now_ms));
    changes.put(Table::Facts, host_key(id), &(id, Host { restored, seen_ms: now_ms, ..host }));
    Ok(())
}

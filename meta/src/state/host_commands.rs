//! Applies the command that changes hosts and their locks.

use std::net::IpAddr;

use super::{
    ByteRangeLock, CLIENTS_MAX, Changes, Feature, FileKey, Host, HostCall, HostChange, HostName, Hosts, NodeId, Range,
    Reply, Sighting, State, StateOwner, granted, is_host_id,
};

/// The calls that are remembered for each host: those that began its last two connections.
const CALLS_MAX: usize = 64;
/// The lost locks that are remembered for each host and file.
const LOST_MAX: usize = 256;
/// Late reclaims are not remembered once this many files of all hosts are revoked.
const REVOKED_MAX: usize = 16_384;
/// The hosts that may share an address, as behind NAT.
const NAMES_MAX: usize = 4096;
/// The longest host name in the DNS.
const NAME_MAX: usize = 255;

/// Why a blocking lock is refused that would close a cycle of waiters.
pub const DEADLOCK: &str = "waiting for this lock would cause a deadlock";

fn of_host(id: u64, lock: &ByteRangeLock) -> ByteRangeLock {
    ByteRangeLock { owner: StateOwner { clientid: id, name: lock.owner.name.clone() }, ..*lock }
}

impl State {
    /// The hosts that use NFSv3 locks.
    pub fn hosts(&self) -> &Hosts {
        &self.clients.hosts
    }

    /// Whether a host holds or awaits locks, or has lost some without notice.
    pub fn has_host_state(&self, id: u64) -> bool {
        self.locks.has_client(id) || self.hosts().revoked_files(id).next().is_some()
    }

    pub(super) fn change_host(&mut self, change: &HostChange, changes: &mut Changes) -> Reply {
        let is_unseen = |state: &Self, id, seen_ms| state.hosts().host(id).is_some_and(|it| it.seen_ms == seen_ms);
        match change {
            HostChange::Lock { call, file, lock, waits, is_reclaim, nsm_state, via } => {
                let id = match self.record_host(&call.host, *via, changes) {
                    Ok(id) => id,
                    Err(why) => return Reply::Refused(why.into()),
                };
                let lock = of_host(id, lock);
                if self.is_repeated(id, call, changes) {
                    return if self.locks.is_held(file.0, &lock) { Reply::Done } else { Reply::Absent };
                }
                self.take_nsm_state(id, *nsm_state, changes);
                if !self.locks.holds_any(id) {
                    let now_ms = self.now_ms;
                    self.clients
                        .hosts
                        .update(id, changes, |host| (host.seen_ms, host.is_port_current) = (now_ms, false));
                }
                if let Err(why) = self.check_continuity(file.0, &lock, *is_reclaim, changes) {
                    return Reply::Refused(why.into());
                }
                let is_new_wait = *waits && self.has_lock_rules() && !self.locks.is_queued(file.0, &lock);
                if is_new_wait && self.locks.closes_cycle(*file, &lock, self.now_ms) {
                    return Reply::Refused(DEADLOCK.into());
                }
                return self.lock_for_host(*file, &lock, *waits, changes);
            }
            HostChange::Retry { file, lock } if self.locks.is_queued(file.0, lock) => {
                return self.lock_for_host(*file, lock, true, changes);
            }
            HostChange::Cancel { call, file, lock } => {
                let Some(id) = self.hosts().id(&call.host) else { return Reply::Done };
                let lock = of_host(id, lock);
                if !self.is_repeated(id, call, changes) && self.locks.is_queued(*file, &lock) {
                    self.locks.dequeue(*file, &lock.owner, changes);
                } else if self.locks.is_held(*file, &lock) {
                    return Reply::Absent;
                }
            }
            HostChange::Unlock { call, file, lock } => {
                let id = self.hosts().id(&call.host).filter(|id| !self.is_repeated(*id, call, changes));
                if let Some(ByteRangeLock { range, owner, .. }) = id.map(|id| of_host(id, lock)) {
                    self.locks.unlock(*file, &owner, range, changes);
                    self.drop_lost(*file, &owner, range, changes);
                    self.record_held((owner.clientid, *file), changes);
                }
            }
            HostChange::Notify { id, nsm_state } => {
                if self.set_nsm_state(*id, *nsm_state, changes) {
                    self.release_host(*id, changes);
                }
            }
            HostChange::Sighted(hosts) => {
                for &(id, seen_ms, sighting) in hosts {
                    self.sight_host(id, is_unseen(self, id, seen_ms), sighting, changes);
                }
            }
            HostChange::Revoke { id, seen_ms }
                if self.hosts().host(*id).is_some() && seen_ms.is_none_or(|ms| is_unseen(self, *id, ms)) =>
            {
                self.revoke_host(*id, LOST_MAX, changes);
            }
            HostChange::Forget { id, seen_ms } if is_unseen(self, *id, *seen_ms) && !self.locks.has_client(*id) => {
                self.release_host(*id, changes);
                self.clients.hosts.remove(*id, changes);
            }
            HostChange::EndReclaims => {
                for id in self.hosts().reclaiming.clone() {
                    self.clients.hosts.update(id, changes, |host| host.restored = None);
                    self.revoke_unreclaimed(id, changes);
                }
            }
            HostChange::Retry { .. } | HostChange::Revoke { .. } | HostChange::Forget { .. } => return Reply::Absent,
        }
        Reply::Done
    }

    fn record_host(
        &mut self,
        name: &HostName,
        via: (NodeId, IpAddr),
        changes: &mut Changes,
    ) -> Result<u64, &'static str> {
        let hosts = &mut self.clients.hosts;
        if let Some(id) = hosts.id(name) {
            hosts.update(id, changes, |host| host.via = via);
            return Ok(id);
        }
        if name.1.0.len() > NAME_MAX {
            return Err("the host name is longer than 255 bytes");
        }
        if hosts.at(name.0).nth(NAMES_MAX - 1).is_some() {
            return Err("this address has reached its limit of 4096 hosts with locks");
        }
        if hosts.records.len() >= CLIENTS_MAX {
            return Err("the cluster has reached its limit of 131072 hosts with locks");
        }
        let next = hosts.records.last_key_value().map(|(id, _)| id + 1).filter(|id| is_host_id(*id));
        let id = next.or_else(|| (1..).find(|id| !hosts.records.contains_key(id))).unwrap_or_default();
        let (nsm_state, is_reachable, port, is_port_current, restored, calls) = Default::default();
        let host = Host {
            name: name.clone(),
            nsm_state,
            via,
            seen_ms: self.now_ms,
            is_reachable,
            port,
            is_port_current,
            restored,
            calls,
        };
        hosts.put(id, host, changes);
        Ok(id)
    }

    /// Whether the call has been applied. If not, it is remembered where that is needed.
    fn is_repeated(&mut self, id: u64, call: &HostCall, changes: &mut Changes) -> bool {
        let is_repeated = self.hosts().host(id).is_some_and(|host| host.calls.contains(&call.digest));
        if call.may_repeat && !is_repeated {
            self.clients.hosts.update(id, changes, |host| {
                host.calls.push(call.digest);
                host.calls.drain(..host.calls.len().saturating_sub(CALLS_MAX));
            });
        }
        is_repeated
    }

    /// Refuses a request that builds on a lost lock: a late reclaim, or any other lock of a revoked lock-owner.
    /// SQLite, for one, would otherwise upgrade its lock, and write pages that it has read before the loss.
    fn check_continuity(
        &mut self,
        file: FileKey,
        lock: &ByteRangeLock,
        is_reclaim: bool,
        changes: &mut Changes,
    ) -> Result<(), &'static str> {
        let id = lock.owner.clientid;
        if is_reclaim && !self.hosts().reclaiming.contains(&id) && !self.locks.is_held(file, lock) {
            if self.hosts().revoked.len() < REVOKED_MAX {
                self.add_lost((id, file), vec![lock.clone()], changes);
            }
            return Err("the grace period is over");
        }
        let mut lost =
            self.hosts().revoked.get(&(id, file)).into_iter().flatten().filter(|lost| lost.owner == lock.owner);
        if lost.all(|lost| lost.exclusive == lock.exclusive && lock.range.contains(lost.range)) {
            return Ok(());
        }
        Err("an earlier lock of this process was revoked")
    }

    fn lock_for_host(
        &mut self,
        file: (FileKey, FileKey),
        lock: &ByteRangeLock,
        waits: bool,
        changes: &mut Changes,
    ) -> Reply {
        let outcome = self.locks.lock_file(file, lock, waits, self.now_ms, changes);
        if outcome.is_ok() {
            self.drop_lost(file.0, &lock.owner, lock.range, changes);
            // A WRITE names no process, so it is refused while any of them relies on a lost lock.
            let key = (lock.owner.clientid, file.0);
            if self.hosts().revoked.get(&key).is_some_and(Vec::is_empty) {
                self.clients.hosts.set_revoked(key, None, changes);
            }
            self.record_held(key, changes);
        }
        granted(outcome)
    }

    fn add_lost(&mut self, key: (u64, FileKey), locks: Vec<ByteRangeLock>, changes: &mut Changes) {
        let earlier = self.hosts().revoked.get(&key).cloned().unwrap_or_default();
        let lost = earlier.into_iter().chain(locks).take(LOST_MAX).collect();
        self.clients.hosts.set_revoked(key, Some(lost), changes);
    }

    /// Records locks that the source has taken from a host.
    pub(super) fn lose_host_locks(&mut self, key: (u64, FileKey), locks: Vec<ByteRangeLock>, changes: &mut Changes) {
        self.add_lost(key, locks, changes);
        self.record_held(key, changes);
    }

    /// Drops the locks that a lock-owner has lost in a range. The file stays revoked.
    fn drop_lost(&mut self, file: FileKey, owner: &StateOwner, range: Range, changes: &mut Changes) {
        let key = (owner.clientid, file);
        let Some(mut lost) = self.hosts().revoked.get(&key).cloned() else { return };
        lost.retain(|lost| lost.owner != *owner || !lost.range.overlaps(range));
        self.clients.hosts.set_revoked(key, Some(lost), changes);
    }

    /// Handles the state number of a LOCK. Linux changes it without a reboot when a container starts its own monitor. The
    /// record therefore keeps the number of the host's oldest state, which a late SM_NOTIFY must still end.
    fn take_nsm_state(&mut self, id: u64, nsm_state: u32, changes: &mut Changes) {
        if self.has_lock_rules() {
            if !self.has_host_state(id) {
                self.set_nsm_state(id, nsm_state, changes);
            }
        } else if self.set_nsm_state(id, nsm_state, changes) {
            self.set_all_revoked(id, None, changes);
            self.revoke_host(id, 0, changes);
        }
    }

    /// Returns whether the host had another number before.
    fn set_nsm_state(&mut self, id: u64, nsm_state: u32, changes: &mut Changes) -> bool {
        let before = self.hosts().host(id).map_or(0, |host| host.nsm_state);
        if nsm_state != 0 {
            self.clients.hosts.update(id, changes, |host| host.nsm_state = nsm_state);
        }
        ![before, nsm_state].contains(&0) && before != nsm_state
    }

    /// `is_current`: the sighting concerns the locks that the host has now.
    fn sight_host(&mut self, id: u64, is_current: bool, sighting: Sighting, changes: &mut Changes) {
        let (now_ms, has_rules) = (self.now_ms, self.has_lock_rules());
        let port = self.hosts().host(id).filter(|host| host.is_reachable).and_then(|host| host.port);
        let is_other_manager = port.is_some_and(|port| match sighting {
            Sighting::Answered(answered) => answered != port,
            Sighting::Replaced => is_current,
            Sighting::Active | Sighting::Reclaiming => false,
        });
        if has_rules && is_other_manager {
            // The processes that have lost locks may be gone, and would never unlock. The files stay fenced.
            self.set_all_revoked(id, Some(Vec::new()), changes);
        }
        match sighting {
            Sighting::Answered(port) => self.clients.hosts.update(id, changes, |host| {
                (host.is_reachable, host.seen_ms) = (true, now_ms);
                (host.port, host.is_port_current) = (Some(port), is_current || host.is_port_current);
            }),
            Sighting::Active => self.clients.hosts.update(id, changes, |host| host.seen_ms = now_ms),
            Sighting::Replaced if is_current && has_rules => {
                self.clients
                    .hosts
                    .update(id, changes, |host| (host.is_reachable, host.is_port_current) = (false, true));
            }
            Sighting::Replaced if is_current => self.release_host(id, changes),
            Sighting::Replaced => {}
            Sighting::Reclaiming => self.clients.hosts.update(id, changes, |host| {
                host.restored = host.restored.map(|(nsm_state, _)| (nsm_state, now_ms));
            }),
        }
    }

    /// Releases a host's locks, and remembers up to `lost_max` of them for each file.
    fn revoke_host(&mut self, id: u64, lost_max: usize, changes: &mut Changes) {
        for file in self.locks.files_of(id) {
            let ranges = self.locks.file(file).into_iter().flat_map(|locks| locks.ranges());
            let lost: Vec<_> = ranges.filter(|lock| lock.owner.clientid == id).take(LOST_MAX).collect();
            if !lost.is_empty() {
                self.add_lost((id, file), lost.into_iter().take(lost_max).collect(), changes);
            }
        }
        self.locks.release_client(id, changes);
        self.revoke_unreclaimed(id, changes);
        let now_ms = self.now_ms;
        self.clients.hosts.update(id, changes, |host| host.seen_ms = now_ms);
    }

    /// Drops the locks of a host whose processes are gone.
    fn release_host(&mut self, id: u64, changes: &mut Changes) {
        if self.hosts().host(id).is_some() {
            self.locks.release_client(id, changes);
        }
        self.set_all_revoked(id, None, changes);
        self.hosts().held_files(id).into_iter().for_each(|file| self.record_held((id, file), changes));
    }

    fn record_held(&mut self, (id, file): (u64, FileKey), changes: &mut Changes) {
        let is_held = self.supports(Feature::Base) && self.locks.holds_in(id, file);
        self.clients.hosts.set_held((id, file), is_held, changes);
    }

    /// Records the files of the locks from before an upgrade.
    pub(super) fn record_all_held(&mut self, changes: &mut Changes) {
        let all: Vec<_> = self.hosts().iter().map(|(id, _)| (id, self.locks.files_of(id))).collect();
        for (id, files) in all {
            files.into_iter().for_each(|file| self.record_held((id, file), changes));
        }
    }

    /// Revokes the files in which a host has held locks that the table no longer has.
    fn revoke_unreclaimed(&mut self, id: u64, changes: &mut Changes) {
        for file in self.hosts().held_files(id) {
            if !self.locks.holds_in(id, file) {
                self.add_lost((id, file), Vec::new(), changes);
                self.record_held((id, file), changes);
            }
        }
    }

    fn set_all_revoked(&mut self, id: u64, lost: Option<Vec<ByteRangeLock>>, changes: &mut Changes) {
        for file in self.hosts().revoked_files(id).collect::<Vec<_>>() {
            self.clients.hosts.set_revoked((id, file), lost.clone(), changes);
        }
    }
}

//! The replicated state machine: `apply(command) -> reply`. It is deterministic and uses no clock, randomness or I/O.
//!
//! [`State`] holds all replicated data except the handles, which are on disk only. Every row change is reported in
//! [`Changes`], and [`State::load`] rebuilds the state from stored rows.
//!
//! Metadata store time is the number of milliseconds during which the cluster has had a leader. [`Command::Tick`]
//! advances it. It stops while there is no leader, so it never runs faster than a node's own clock.

mod addresses;
mod budgets;
mod changes;
mod choices;
mod clients;
mod command;
mod earlier_releases;
mod fsids;
pub(crate) mod heads;
mod host_commands;
#[cfg(test)]
mod host_tests;
mod hosts;
mod jobs;
mod journals;
mod locks;
mod machines;
mod nodes;
pub(crate) mod recovery;
mod replay;
mod restore;
mod ring_tokens;
mod source_changes;
mod source_locks;
mod tables;
#[cfg(test)]
mod tests;
mod upgrade;
mod version;
#[cfg(test)]
mod version_2_tests;

pub use self::{
    heads::Head,
    recovery::{BackupPlace, RecoveryRecord},
};
pub use addresses::{ADDRESSES_MAX, AddressAssignment, AddressChange, AddressOffer, FloatingAddresses};
pub use budgets::{BudgetTerms, SharedBudget, Spending};
use changes::decode_row;
pub use changes::{Bytes, Change, Changes, Damaged, Table};
pub use choices::Choices;
use clients::Recorded;
pub use clients::{CLIENTS_MAX, ClientRecord, Clients, Home};
pub use command::{Command, DecodeError, FORGET_MAX, Locking, OptionsEdit, Reply};
pub use fsids::{FsidKey, Fsids};
pub use host_commands::DEADLOCK;
pub use hosts::{Host, HostCall, HostChange, HostName, Hosts, Sighting};
pub use jobs::{JOBS_MAX, JobChange, JobRecord};
pub use journals::{AgeReading, Journal, JournalChange, Journals, MARKS_MAX};
pub use locks::{
    ALL_MAX, ByteRangeLock, CLIENT_MAX, FileKey, FileLocks, Holders, LockRefused, Locks, Mirror, Opener, Piece, Pieces,
    Range, Share, SourceFile, Span, StateOwner, file_identity, is_host_id, matching_identities,
};
pub use nodes::{NODE_LEASE_MS, NODES_MAX, NodeDescription, NodeId, NodeRecord, NodeState, Nodes, RingRecord};
pub(crate) use restore::is_backed_up;
pub use restore::{Gaps, InvalidBackup, NODES_SKIPPED, Restore, RestoreMode, RestoreSummary};
use serde::{Deserialize, Serialize};
pub use source_changes::{Clearance, LockRequest, SourceChange, SourceSession};
pub use source_locks::{DEPOSED, LockClient, LockClients, Revocation, UNCOVERED};
pub use tables::{
    EXPORT_ROWS_MAX, EXPORTS_MAX, ExportRecord, Exports, HANDLES_MAX, HandleKey, Pins, SOURCE_HANDLE_MAX, Secrets,
    Servers, is_inside,
};
pub use version::{BASE_VERSION, Feature, LATEST_VERSION};

/// The cluster's identity. It is set once and never changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// `server_scope` and `so_major_id` of every node.
    pub cluster: String,
    /// Key of the MAC in filehandles.
    pub handle_key: [u8; 16],
}

/// The resident state of the metadata store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// Set once.
    pub identity: Option<Identity>,
    /// The latest boot epoch. Each node start increments it.
    pub epoch: u32,
    /// The current metadata store time.
    pub now_ms: u64,
    pub nodes: Nodes,
    pub exports: Exports,
    /// File systems seen.
    pub fsids: Fsids,
    /// Clients that hold state.
    pub clients: Clients,
    pub locks: Locks,
    pub lock_clients: LockClients,
    pub journals: Journals,
    /// Paths that are exempt from eviction.
    pub pins: Pins,
    /// Keys and tokens.
    pub secrets: Secrets,
}

const IDENTITY: &[u8] = b"identity";
const EPOCH: &[u8] = b"epoch";
const TIME: &[u8] = b"time";

impl State {
    /// Applies a command and reports every changed row in `changes`. Nothing else may change the state.
    pub fn apply(&mut self, command: &Command, changes: &mut Changes) -> Reply {
        let reply = self.execute(command, changes);
        self.locks.reserve_freed(self.now_ms, changes);
        self.retire_sessions(changes);
        reply
    }

    fn execute(&mut self, command: &Command, changes: &mut Changes) -> Reply {
        match command {
            Command::Initialise(identity) => self.initialise(identity, changes),
            Command::Tick { now_ms } => self.tick(*now_ms, changes),
            Command::Join { node, description } => done(self.nodes.join(*node, description.clone(), changes)),
            Command::StartEpoch { node } => self.start_epoch(*node, changes),
            Command::SetNodeState { node, epoch, state } => self.set_node_state(*node, *epoch, *state, changes),
            Command::RenewLeases { nodes, now_ms } => {
                // Advance time first, or a lease that has expired in the meantime would be renewed.
                self.tick(*now_ms, changes);
                self.nodes.renew(nodes, self.now_ms, changes);
                // Weights that change at about the same time then share a ring.
                if self.follows_weights() {
                    self.nodes.update_ring(self.now_ms, changes);
                }
                Reply::Done
            }
            Command::Leave { node } => {
                self.nodes.leave(*node, self.now_ms, changes);
                Reply::Done
            }
            Command::PutExport { name, record } => {
                let may_nest = self.nests_exports();
                done(
                    self.exports
                        .put(name, record, may_nest, changes)
                        .map(|()| self.exports.choices.confirm(name, changes)),
                )
            }
            Command::RemoveExport { name } => {
                self.exports.choices.confirm(name, changes);
                found(self.exports.remove(name, changes))
            }
            Command::AssignFsid(key) => match self.fsids.assign(key, changes) {
                Some(index) => Reply::Fsid(index),
                None => Reply::Refused("the cluster has reached its limit of 1048576 file systems".into()),
            },
            Command::RegisterHandles(handles) => done(tables::register(handles, changes)),
            Command::PutSecret { name, secret } => done(self.secrets.put(name, secret, changes)),
            Command::RemoveSecret { name } => found(self.secrets.remove(name, changes)),
            Command::AdmitNode { key } => {
                if self.removes_node_keys() {
                    self.nodes.remove_old_keys(changes);
                }
                self.nodes.admit(key, changes).map_or_else(|why| Reply::Refused(why.into()), Reply::Node)
            }
            Command::Finalize { version, checked } => self.finalize(*version, checked, None, changes),
            Command::FinalizeWithOptions { version, checked, edits } => {
                self.finalize(*version, checked, Some(edits), changes)
            }
            Command::RemoveHandles(keys) => done(self.exports.remove_handles(keys, changes)),
            Command::SpendBudget(spending) => {
                let is_served = self.exports.export(&spending.export).is_some();
                if is_served {
                    self.exports.budgets.spend(spending, (self.nodes.ring().members.len(), self.now_ms), changes);
                }
                found(is_served)
            }
            Command::ChangeJob { name, change } => {
                self.pins.jobs.apply(name, change, changes).map_or_else(Reply::Refused, found)
            }
            Command::ChangeAddresses(AddressChange::Offer(node, offer))
                if self.nodes.node(*node).is_none_or(|node| node.epoch != offer.epoch) =>
            {
                Reply::Absent
            }
            Command::ChangeAddresses(change) => found(self.nodes.floating.apply(change, changes)),
            Command::SetMachine { node, .. } if self.nodes.node(*node).is_none() => Reply::Absent,
            Command::SetMachine { node, name } => done(self.nodes.machines.set(*node, name.clone(), changes)),
            Command::ChangeHost(change) => self.change_host(change, changes),
            Command::AnnounceDrain(home) => found(self.nodes.announce_drain(home.node, home.epoch, changes)),
            Command::AnnounceStop(home) => found(self.nodes.announce_stop(home.node, home.epoch, changes)),
            Command::SetStores { node, stores } => found(self.nodes.set_stores(*node, stores, self.now_ms, changes)),
            Command::SetRecovery(record) => {
                self.exports.recovery.replace(record, changes).map_or_else(|why| Reply::Refused(why.into()), found)
            }
            Command::SetHead { node, .. } if self.nodes.node(*node).is_none() => Reply::Absent,
            Command::SetHead { node, owner, head } => {
                done(self.nodes.heads.set((*node, owner.clone()), *head, changes))
            }
            Command::UseStatedKey => {
                self.exports.choices.update(changes, |choices| choices.has_stated_key = true);
                Reply::Done
            }
            Command::UseClientLists(server) => {
                self.exports.choices.update(changes, |choices| choices.listing_servers.extend([server.clone()]));
                Reply::Done
            }
            Command::SetServers(servers) => {
                self.exports.set_servers(servers, changes);
                Reply::Done
            }
            Command::ChangeJournal(change) => match self.journals.apply(change, changes) {
                Ok(period) => period.map_or(Reply::Done, Reply::Epoch),
                Err(reason) => Reply::Refused(reason),
            },
            Command::ChangeSourceLocks { server, keeper, change } => {
                self.change_source_locks((server, *keeper), change, changes)
            }
            other => self.apply_for_clients(other, changes),
        }
    }

    pub fn floating_addresses(&self) -> &FloatingAddresses {
        &self.nodes.floating
    }

    /// The cache jobs by name.
    pub fn jobs(&self) -> &std::collections::BTreeMap<String, JobRecord> {
        &self.pins.jobs.0
    }

    fn apply_for_clients(&mut self, command: &Command, changes: &mut Changes) -> Reply {
        match command {
            Command::RecordClientAfter { record, known } => self.record_client(record, *known, changes),
            Command::ForgetClient { clientid } => found(self.remove_client(*clientid, changes)),
            Command::ForgetUnreclaimed { home } => {
                for clientid in self.clients.of_earlier_epochs(*home) {
                    self.remove_client(clientid, changes);
                }
                // Clients that did return can no longer reclaim either.
                for clientid in self.clients.of_home(*home) {
                    self.locks.release_unreclaimed(clientid, changes);
                }
                Reply::Done
            }
            Command::MoveClient { clientid, from, to } => found(self.clients.update(*clientid, changes, |record| {
                let is_expected = record.home == *from;
                if is_expected {
                    // The new home adopts the client's state, so there is nothing to reclaim.
                    (record.home, record.reclaim_until_ms) = (*to, None);
                }
                is_expected
            })),
            Command::OpenReclaim { home, until_ms } => {
                let at_home = self.clients.iter().filter(|record| record.home == *home).map(|record| record.clientid);
                for clientid in at_home.collect::<Vec<_>>() {
                    // The first deadline stands. Later commands do not extend it.
                    self.clients.update(clientid, changes, |record| {
                        let is_first = record.reclaim_until_ms.is_none();
                        record.reclaim_until_ms.get_or_insert(*until_ms);
                        is_first
                    });
                }
                Reply::Done
            }
            Command::ReclaimComplete { clientid } => {
                let was_reclaiming = self.locks.release_unreclaimed(*clientid, changes);
                let had_deadline =
                    self.clients.update(*clientid, changes, |record| record.reclaim_until_ms.take().is_some());
                found(was_reclaiming || had_deadline)
            }
            Command::ForgetClientsAt { node, clientids } => {
                self.remove_clients(clientids, |record| record.home.node == *node, changes)
            }
            Command::AtHome { home, locking } => {
                let is_elsewhere = |record: &ClientRecord| record.home != *home;
                match self.clients.client(locking.clientid()) {
                    Some(record) if is_elsewhere(record) => Reply::Absent,
                    _ => self.apply_locking(locking, changes),
                }
            }
            Command::LockFile { home, file, identity, lock, waits } => {
                if self.clients.client(lock.owner.clientid).is_none_or(|record| record.home != *home) {
                    return Reply::Absent;
                }
                granted(self.locks.lock_file((*file, *identity), lock, *waits, self.now_ms, changes))
            }
            Command::IdentifyLocks(pairs) => {
                pairs.iter().for_each(|(file, identity)| self.locks.identify(*file, *identity, changes));
                Reply::Done
            }
            retired => self.replay(retired, changes),
        }
    }

    fn apply_locking(&mut self, locking: &Locking, changes: &mut Changes) -> Reply {
        match locking {
            Locking::Lock(file, lock, waits) => return self.replay_lock(*file, lock, *waits, changes),
            Locking::Share(file, share) => return self.share(*file, share, changes),
            Locking::Unlock(file, owner, range) => self.locks.unlock(*file, owner, *range, changes),
            Locking::ReleaseOwner(file, owner) => self.locks.release_owner(*file, owner, changes),
            Locking::Acknowledge(file, owner) => self.locks.acknowledge(*file, owner, changes),
            Locking::Unshare(file, owner) => self.locks.unshare(*file, owner, changes),
        }
        Reply::Done
    }

    /// Whether `home` is its node's current process and has not lost its lease.
    pub fn is_alive(&self, home: Home) -> bool {
        let node = self.nodes.node(home.node);
        node.is_some_and(|node| node.epoch == home.epoch && node.state != NodeState::Lost)
    }

    /// Whether any node may adopt the clients of `home`, because it released them or its process has failed. An unknown
    /// node does not qualify: it predates a restore from backup, so its clients' state is incomplete.
    pub fn is_vacant(&self, home: Home) -> bool {
        home == Home::NONE || (self.nodes.node(home.node).is_some() && !self.is_alive(home))
    }

    /// Whether clients restored from a backup may still reclaim. The metadata store does not know all of their state.
    pub fn awaits_restored_clients(&self) -> bool {
        self.clients.iter().any(|record| record.reclaim_until_ms.is_some() && !self.is_vacant(record.home))
    }

    fn initialise(&mut self, identity: &Identity, changes: &mut Changes) -> Reply {
        if self.identity.is_some() {
            return Reply::Absent;
        }
        changes.put(Table::Facts, IDENTITY, identity);
        self.identity = Some(identity.clone());
        Reply::Done
    }

    /// Advances time. An earlier value, such as a late one from a deposed leader, is ignored.
    fn tick(&mut self, now_ms: u64, changes: &mut Changes) -> Reply {
        if now_ms <= self.now_ms {
            return Reply::Done;
        }
        self.now_ms = now_ms;
        changes.put(Table::Facts, TIME, &now_ms);
        self.nodes.expire(now_ms, changes);
        for clientid in self.clients.past_deadline(now_ms) {
            let home = self.clients.client(clientid).map(|record| record.home);
            if home.is_some_and(|home| self.is_alive(home)) {
                // The client has returned and has a live home; it has only not completed its reclaim yet.
                self.clients.update(clientid, changes, |record| record.reclaim_until_ms.take().is_some());
            } else {
                self.remove_client(clientid, changes);
            }
        }
        Reply::Done
    }

    fn start_epoch(&mut self, node: NodeId, changes: &mut Changes) -> Reply {
        let Some(epoch) = self.epoch.checked_add(1) else {
            return Reply::Refused("the cluster has run out of boot epochs".into());
        };
        self.epoch = epoch;
        changes.put(Table::Facts, EPOCH, &epoch);
        self.nodes.start(node, epoch, self.now_ms, changes);
        // The restarted node's own grace period now governs the reclaims of its clients.
        self.clear_deadlines(|home| home.node == node, changes);
        Reply::Epoch(epoch)
    }

    fn set_node_state(&mut self, node: NodeId, epoch: u32, state: NodeState, changes: &mut Changes) -> Reply {
        let is_set = self.nodes.set_state(node, epoch, state, self.now_ms, changes);
        if is_set && state == NodeState::Serving {
            // The process is alive after all and manages its clients' leases again.
            self.clear_deadlines(|home| home == Home { node, epoch }, changes);
        }
        found(is_set)
    }

    fn clear_deadlines(&mut self, matches_home: impl Fn(Home) -> bool, changes: &mut Changes) {
        for clientid in self.clients.with_deadline(matches_home) {
            self.clients.update(clientid, changes, |record| record.reclaim_until_ms.take().is_some());
        }
    }

    fn record_client(&mut self, record: &ClientRecord, known: Option<u64>, changes: &mut Changes) -> Reply {
        let may_reclaim = self.clients.of_owner(&record.owner.0).is_some_and(|before| self.may_reclaim(before, record));
        match self.clients.record(record.clone(), known, changes) {
            Ok(Recorded::New) => match self.locks.previous_clientid(record.clientid) {
                // The command is a duplicate, so repeat the original reply.
                Some(clientid) => Reply::Inherits { clientid },
                None => Reply::Done,
            },
            Ok(Recorded::Superseded) => Reply::Absent,
            Ok(Recorded::Replaced(clientid)) if may_reclaim => {
                self.locks.inherit(clientid, record.clientid, changes);
                Reply::Inherits { clientid }
            }
            Ok(Recorded::Replaced(clientid)) => {
                self.locks.release_client(clientid, changes);
                Reply::Replaced { clientid }
            }
            Err(why) => Reply::Refused(why.into()),
        }
    }

    /// Whether the client may reclaim: it has the same verifier and principal, and its former home process is gone.
    fn may_reclaim(&self, before: &ClientRecord, now: &ClientRecord) -> bool {
        let is_same = before.verifier == now.verifier && before.principal == now.principal;
        let home = before.home;
        let is_gone = if home.node == now.home.node { home.epoch < now.home.epoch } else { !self.is_alive(home) };
        is_same && is_gone
    }

    fn remove_clients(
        &mut self,
        clientids: &[u64],
        filter: impl Fn(&ClientRecord) -> bool,
        changes: &mut Changes,
    ) -> Reply {
        if clientids.len() > FORGET_MAX {
            return Reply::Refused("more than 1024 clients in one command".into());
        }
        for clientid in clientids {
            if self.clients.client(*clientid).is_some_and(&filter) {
                self.remove_client(*clientid, changes);
            }
        }
        Reply::Done
    }

    /// Removes a client and its state. State under an unrecorded client ID stays: it is reserved for a reclaim.
    fn remove_client(&mut self, clientid: u64, changes: &mut Changes) -> bool {
        let existed = self.clients.remove(clientid, changes);
        if existed {
            self.locks.release_client(clientid, changes);
        }
        existed
    }

    /// Only a recorded client gets a reservation, since that of another would never be released.
    fn share(&mut self, file: FileKey, share: &Share, changes: &mut Changes) -> Reply {
        if !self.clients.is_recorded(share.owner.clientid) {
            return Reply::Absent;
        }
        granted(self.locks.share(file, share, changes))
    }

    /// Returns every row of the resident tables. Loading them produces an equal state.
    pub fn rows(&self) -> Vec<Change> {
        let mut changes = Changes::default();
        if let Some(identity) = &self.identity {
            changes.put(Table::Facts, IDENTITY, identity);
        }
        if self.epoch > 0 {
            changes.put(Table::Facts, EPOCH, &self.epoch);
        }
        if self.now_ms > 0 {
            changes.put(Table::Facts, TIME, &self.now_ms);
        }
        self.nodes.rows(&mut changes);
        self.exports.rows(&mut changes);
        self.fsids.rows(&mut changes);
        self.clients.rows(&mut changes);
        self.locks.rows(&mut changes);
        self.lock_clients.rows(&mut changes);
        self.journals.rows(&mut changes);
        self.pins.rows(&mut changes);
        self.secrets.rows(&mut changes);
        changes.take()
    }

    /// Loads a row from disk. The rows of a table must be loaded in key order.
    ///
    /// # Errors
    /// Fails if the row is corrupt or from an unsupported release. The node must then stop, not skip the row.
    pub fn load(&mut self, table: u8, key: &[u8], value: &[u8]) -> Result<(), Damaged> {
        match Table::from_number(table).ok_or(Damaged::Table(table))? {
            Table::Facts => self.load_fact(key, value),
            Table::Nodes => self.nodes.load_node(key, value),
            Table::Rings => self.nodes.load_ring(key, value),
            Table::Exports => self.exports.load(key, value),
            Table::Fsids => self.fsids.load(key, value),
            Table::Handles => Ok(()),
            Table::Clients => self.clients.load(key, value),
            Table::Locks => self.locks.load(key, value),
            Table::Pins => self.pins.load(value),
            Table::Secrets => self.secrets.load(key, value),
            Table::NodeKeys => self.nodes.load_key(key, value),
            Table::Inherited => self.locks.load_inherited(key, value),
        }
    }

    fn load_fact(&mut self, key: &[u8], value: &[u8]) -> Result<(), Damaged> {
        match key {
            IDENTITY => self.identity = Some(decode_row(Table::Facts, value)?),
            EPOCH => self.epoch = decode_row(Table::Facts, value)?,
            TIME => self.now_ms = decode_row(Table::Facts, value)?,
            version::VERSION => match decode_row(Table::Facts, value)? {
                version @ ..=LATEST_VERSION => self.set_version(version),
                version => {
                    let what =
                        format!("the cluster is at version {version}, and this release supports {LATEST_VERSION}");
                    return Err(Damaged::Row { table: Table::Facts, what });
                }
            },
            tables::HANDLE_REMOVALS => self.exports.handle_removals = decode_row(Table::Facts, value)?,
            earlier_releases::UPGRADE_EPOCH => {}
            choices::CHOICES => self.exports.choices = decode_row(Table::Facts, value)?,
            tables::SERVERS => self.exports.servers = decode_row(Table::Facts, value)?,
            recovery::RECOVERY => self.exports.recovery = decode_row(Table::Facts, value)?,
            source_locks::REVOCATIONS => self.lock_clients.revocations = decode_row(Table::Facts, value)?,
            row if row.starts_with(source_locks::LOCK_CLIENT) => self.lock_clients.load(value)?,
            row if row.starts_with(locks::SOURCE_FILE) => self.locks.load_mirror(value)?,
            budget if budget.starts_with(budgets::BUDGET) => self.exports.budgets.load(key, value)?,
            row if row.starts_with(addresses::FLOATING) => self.nodes.floating.load(value)?,
            row if row.starts_with(machines::MACHINE) => self.nodes.machines.load(value)?,
            row if row.starts_with(heads::HEADS) => self.nodes.heads.load(value)?,
            row if row.starts_with(nodes::DRAIN) => self.nodes.load_drain(value)?,
            row if row.starts_with(nodes::STOP) => self.nodes.load_stop(value)?,
            row if row.starts_with(ring_tokens::RING_TOKEN) => self.nodes.ring_tokens.load(value)?,
            row if row.starts_with(hosts::HELD) => self.clients.hosts.load_held(value)?,
            row if row.starts_with(hosts::HOST) => self.clients.hosts.load(value)?,
            row if row.starts_with(hosts::REVOKED) => self.clients.hosts.load_revoked(value)?,
            row if row.starts_with(journals::JOURNAL) => self.journals.load(key, value)?,
            job if job.starts_with(jobs::JOB) => self.pins.jobs.load(key, value)?,
            other => {
                let what = format!("unknown key {:?}", String::from_utf8_lossy(other));
                return Err(Damaged::Row { table: Table::Facts, what });
            }
        }
        Ok(())
    }
}

fn done(outcome: Result<(), impl Into<String>>) -> Reply {
    match outcome {
        Ok(()) => Reply::Done,
        Err(why) => Reply::Refused(why.into()),
    }
}

fn found(found: bool) -> Reply {
    if found { Reply::Done } else { Reply::Absent }
}

fn granted(outcome: Result<(), LockRefused>) -> Reply {
    match outcome {
        Ok(()) => Reply::Done,
        Err(refused) => Reply::NotGranted(refused),
    }
}

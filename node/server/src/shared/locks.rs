//! Cluster-wide byte-range locks and share reservations. Stateids stay in each node's own tables.
//!
//! Byte-range locks are granted by the metadata store, which orders them all. Opens without a deny mode are not stored
//! there. Each is checked, under its table's lock, against the share reservations in this node's replica.
//!
//! An open with a deny mode is first committed to the metadata store. Then every other node is asked for conflicting
//! opens, and searches its table only once its replica has the reservation. It thus finds all earlier opens, and all
//! later ones see the reservation.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_cluster::{
    control::{Control, Topic},
    form::encode,
    others,
};
use forebay_meta::{
    Command, MetadataStore, Reply,
    state::{self, FileKey, Home, LockRefused, Locking, NodeId, Share, StateOwner},
};
use forebay_proto::nfs4::{ClientId, Status};
use serde::{Deserialize, Serialize};

use crate::state::{
    FileKey as TableKey,
    files::{ShareBits, ShareMode},
    locks::{Held, LockOwner, Range},
};

/// Timeout of a request to another node, which may have to catch up with the metadata store.
const ASK: Duration = Duration::from_secs(3);
/// A peer request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Question {
    /// Frees this client if its lease has expired.
    Expire { clientid: u64 },
    /// Asks whether another open-owner has an open that conflicts with this share reservation.
    Opens { file: u128, clientid: u64, owner: Vec<u8>, access: u8, deny: u8 },
}

/// Why a lock or an open is refused.
#[derive(Clone, Debug)]
pub enum Refusal {
    /// A conflicting lock.
    Held(Held),
    /// A conflicting open of this client.
    Shared(ClientId),
    /// Another failure, such as DELAY.
    Status(Status),
}

/// One node's access to the cluster-wide locks.
pub struct SharedLocks {
    pub(crate) plane: MetadataStore,
    pub(crate) me: NodeId,
    pub(crate) home: Home,
    pub(crate) control: Arc<dyn Control>,
}

impl std::fmt::Debug for SharedLocks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedLocks").field("me", &self.me).finish_non_exhaustive()
    }
}

/// A file's key in the metadata store. It is the same on every node, because the store assigns the fsid indices.
fn key(file: TableKey) -> FileKey {
    FileKey::of_digest(file.0)
}

fn owner(owner: &LockOwner) -> StateOwner {
    StateOwner { clientid: owner.client.0, name: state::Bytes(owner.owner.to_vec()) }
}

fn lock(of: &LockOwner, range: Range, exclusive: bool) -> state::ByteRangeLock {
    state::ByteRangeLock { range, exclusive, owner: owner(of) }
}

fn held(held: &state::ByteRangeLock) -> Held {
    let owner = LockOwner { client: ClientId(held.owner.clientid), owner: Bytes::from(held.owner.name.0.clone()) };
    Held { range: held.range, write: held.exclusive, owner: Arc::new(owner) }
}

impl SharedLocks {
    async fn propose(&self, locking: Locking) -> Result<Reply, Refusal> {
        let clientid = locking.clientid();
        // These commands are idempotent, so a retry after DELAY is harmless.
        let proposed = self.plane.propose(Command::AtHome { home: self.home, locking }).await;
        let reply = proposed.map_err(|error| {
            tracing::warn!(%error, "metadata store unavailable for lock state; the client will retry");
            Refusal::Status(Status::Delay)
        })?;
        let is_known = |state: &forebay_meta::State| state.clients.is_recorded(clientid);
        match reply {
            // The client has another home node, which it will soon be routed to.
            Reply::Absent if self.plane.read(is_known) => Err(Refusal::Status(Status::Delay)),
            // The client has just been removed.
            Reply::Absent => Err(Refusal::Status(Status::BadStateid)),
            reply => Ok(reply),
        }
    }

    /// Acquires a byte-range lock.
    ///
    /// # Errors
    ///
    /// A conflict, or DELAY if the metadata store did not respond. The lock may then have been granted all the same.
    pub async fn lock(
        &self,
        file: TableKey,
        of: &LockOwner,
        (range, write, waits): (Range, bool, bool),
    ) -> Result<(), Refusal> {
        match self.propose(Locking::Lock(key(file), lock(of, range, write), waits)).await? {
            Reply::Done => Ok(()),
            Reply::NotGranted(LockRefused::Held(by)) => Err(Refusal::Held(held(&by))),
            Reply::NotGranted(LockRefused::Shared(by)) => Err(Refusal::Shared(ClientId(by.owner.clientid))),
            _ => Err(Refusal::Status(Status::Resource)),
        }
    }

    /// Unlocks a range.
    ///
    /// # Errors
    ///
    /// The metadata store is unavailable.
    pub async fn unlock(&self, file: TableKey, of: &LockOwner, range: Range) -> Result<(), Status> {
        self.release(Locking::Unlock(key(file), owner(of), range)).await
    }

    /// Releases all of a lock-owner's ranges of a file.
    ///
    /// # Errors
    ///
    /// The metadata store is unavailable.
    pub async fn release_owner(&self, file: TableKey, of: &LockOwner) -> Result<(), Status> {
        self.release(Locking::ReleaseOwner(key(file), owner(of))).await
    }

    /// Whether another client has a lock or a share reservation on a file, according to this node's replica.
    pub fn is_locked_by_another(&self, file: TableKey, client: ClientId) -> bool {
        self.plane.read(|state| {
            let Some(locks) = state.locks.file(key(file)) else { return false };
            let mut holders = locks.ranges().map(|held| held.owner.clientid);
            holders.any(|holder| holder != client.0) || locks.shares().any(|share| share.owner.clientid != client.0)
        })
    }

    /// The names of a client's lock-owners that have locks on a file.
    pub fn owners(&self, file: TableKey, client: ClientId) -> Vec<Bytes> {
        self.plane.read(|state| {
            let ranges = state.locks.file(key(file)).into_iter().flat_map(state::FileLocks::ranges);
            let theirs = ranges.filter(|held| held.owner.clientid == client.0);
            theirs.map(|held| Bytes::from(held.owner.name.0)).collect()
        })
    }

    /// Releases all of a client's locks and share reservations on a file.
    ///
    /// # Errors
    ///
    /// The metadata store is unavailable.
    pub async fn release_all(&self, file: TableKey, client: ClientId) -> Result<(), Status> {
        let denying: Vec<Bytes> = self.plane.read(|state| {
            let shares = state.locks.file(key(file)).into_iter().flat_map(state::FileLocks::shares);
            let theirs = shares.filter(|share| share.owner.clientid == client.0);
            theirs.map(|share| Bytes::from(share.owner.name.0)).collect()
        });
        for name in denying {
            self.unreserve(file, client, &name).await?;
        }
        for owner in self.owners(file, client) {
            self.release_owner(file, &LockOwner { client, owner }).await?;
        }
        Ok(())
    }

    async fn release(&self, locking: Locking) -> Result<(), Status> {
        match self.propose(locking).await {
            // A removed client has nothing left to release.
            Ok(_) | Err(Refusal::Status(Status::BadStateid)) => Ok(()),
            Err(_) => Err(Status::Delay),
        }
    }

    /// Returns a conflicting lock, with a linearizable read.
    ///
    /// # Errors
    ///
    /// The metadata store is unavailable.
    pub async fn test(
        &self,
        file: TableKey,
        of: &LockOwner,
        range: Range,
        write: bool,
    ) -> Result<Option<Held>, Status> {
        let wanted = lock(of, range, write);
        let look = |state: &forebay_meta::State| state.locks.conflict(key(file), &wanted).map(|by| held(&by));
        self.plane.read_linearizable(look).await.map_err(|_| Status::Delay)
    }

    /// Whether no lock conflicts with a range, according to this node's replica.
    pub fn is_free(&self, file: TableKey, of: &LockOwner, range: Range, write: bool) -> bool {
        let wanted = lock(of, range, write);
        self.plane.read(|state| state.locks.conflict(key(file), &wanted).is_none())
    }

    /// Returns a client whose share reservation in this node's replica forbids this open. Call it under the table's
    /// lock.
    pub fn denies(&self, file: TableKey, client: ClientId, name: &[u8], access: ShareBits) -> Option<ClientId> {
        let share = share(client, name, ShareMode { access, deny: 0 });
        self.plane.read(|state| state.locks.share_conflict(key(file), &share).map(|by| ClientId(by.owner.clientid)))
    }

    /// Commits a share reservation, and checks that no other node has a conflicting open. After a failure the caller
    /// must call [`SharedLocks::restore`].
    ///
    /// # Errors
    ///
    /// There is a conflict, or the metadata store or a node did not respond.
    pub async fn reserve(
        &self,
        file: TableKey,
        (client, name): (ClientId, &[u8]),
        (access, deny): (ShareBits, ShareBits),
    ) -> Result<(), Refusal> {
        let wanted = share(client, name, ShareMode { access, deny });
        match self.propose(Locking::Share(key(file), wanted.clone())).await? {
            Reply::Done => {}
            Reply::NotGranted(LockRefused::Shared(by)) => return Err(Refusal::Shared(ClientId(by.owner.clientid))),
            _ => return Err(Refusal::Status(Status::Resource)),
        }
        self.ask_all(file, &wanted).await
    }

    /// Reduces a share reservation to these bits, after a failed [`SharedLocks::reserve`] or for OPEN_DOWNGRADE.
    ///
    /// # Errors
    ///
    /// The metadata store is unavailable.
    pub async fn restore(
        &self,
        file: TableKey,
        (client, name): (ClientId, &[u8]),
        (access, deny): (ShareBits, ShareBits),
    ) -> Result<(), Status> {
        if deny == 0 {
            return self.unreserve(file, client, name).await;
        }
        // Fewer bits cannot cause a new conflict, so other nodes need not be asked.
        self.release(Locking::Share(key(file), share(client, name, ShareMode { access, deny }))).await
    }

    /// Releases an open's share reservation.
    ///
    /// # Errors
    ///
    /// The metadata store is unavailable.
    pub async fn unreserve(&self, file: TableKey, client: ClientId, name: &[u8]) -> Result<(), Status> {
        let owner = StateOwner { clientid: client.0, name: state::Bytes(name.to_vec()) };
        self.release(Locking::Unshare(key(file), owner)).await
    }

    async fn ask_all(&self, file: TableKey, wanted: &Share) -> Result<(), Refusal> {
        let question = Question::Opens {
            file: file.0,
            clientid: wanted.owner.clientid,
            owner: wanted.owner.name.0.clone(),
            access: wanted.access,
            deny: wanted.deny,
        };
        let others = self.plane.read(|state| others(state, self.me));
        let asked = others.into_iter().map(|node| self.ask(node, &question));
        for answer in futures_util::future::join_all(asked).await {
            match answer {
                // 0 means no conflicting open.
                Some(0) => {}
                Some(holder) => return Err(Refusal::Shared(ClientId(holder))),
                None => return Err(Refusal::Status(Status::Delay)),
            }
        }
        Ok(())
    }

    pub(crate) async fn ask(&self, node: NodeId, question: &Question) -> Option<u64> {
        let answer = self.control.call(node, Topic::State, encode(question), ASK).await.ok()?;
        answer[..].try_into().ok().map(u64::from_be_bytes)
    }
}

fn share(client: ClientId, name: &[u8], mode: ShareMode) -> Share {
    let bits = |bits: ShareBits| u8::try_from(bits & 3).expect("two bits");
    let owner = StateOwner { clientid: client.0, name: state::Bytes(name.to_vec()) };
    Share { owner, access: bits(mode.access), deny: bits(mode.deny) }
}

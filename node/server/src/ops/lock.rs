//! LOCK (RFC 8881 §18.10).

use std::{sync::Arc, time::Duration};

use forebay_proto::nfs4::{
    LimitedOpaque, LockType, StateOwner, Stateid, Status,
    ops::lock::{LockArgs, LockDenied, LockReply, Locker},
};

use super::{Context, EXPIRY_TRIES, break_delegation, lock_notify, lock_revalidation, regular};
use crate::{
    cluster_state::locks::{Refusal, SharedLocks, stored_conflict},
    files::ExportObject,
    server::Server,
    state::{
        StateKey,
        files::{Conflict, Denied, Requested},
        locks::{LockConflict, LockOwner, Range},
        recovery,
        waiting::Waiter,
    },
};

pub async fn run(cx: &mut Context<'_>, args: &LockArgs) -> LockReply<Stateid> {
    match lock(cx, args).await {
        Ok(stateid) => {
            if let Ok(node) = cx.file() {
                cx.server.files.set_inode(node.key(), node.inode());
            }
            cx.set_stateid(stateid);
            LockReply::Ok(stateid)
        }
        Err(Refused::Conflict(conflict)) => {
            if args.kind.waits() {
                // The client gets DENIED even if it cannot be notified later.
                let _ = register_waiter(cx, args);
            }
            LockReply::Denied(denied(&conflict))
        }
        Err(Refused::Status(status)) => LockReply::Err(status),
    }
}

/// Registers the client for CB_NOTIFY_LOCK, if it has a back channel.
fn register_waiter(cx: &Context<'_>, args: &LockArgs) -> Result<(), Status> {
    let session = cx.session()?.clone();
    if !session.back.is_up() {
        return Ok(());
    }
    let node = cx.file()?;
    let (key, owner) = (node.key(), owner_of(cx, args, node.key())?);
    let handle = cx.server.namespace.file_handle(node.fsid, &node.file.handle())?;
    let (range, write) = (Range::from_wire(args.offset, args.length)?, args.kind.is_write());
    lock_notify::register(cx.server, Waiter { session, handle, key, owner, range, write });
    Ok(())
}

fn owner_of(cx: &Context<'_>, args: &LockArgs, key: StateKey) -> Result<LockOwner, Status> {
    let client = cx.client()?.id;
    Ok(match &args.locker {
        Locker::New(new) => LockOwner { client, owner: new.lock_owner.owner.as_bytes().clone() },
        Locker::Existing(existing) => {
            let stateid = cx.real_stateid(&existing.lock_stateid)?;
            (*cx.server.files.of(key).lock_owner(key, client, &stateid, None)?).clone()
        }
    })
}

/// Why a lock is not granted.
enum Refused {
    Conflict(LockConflict),
    Status(Status),
}

impl From<Status> for Refused {
    fn from(status: Status) -> Self {
        Self::Status(status)
    }
}

/// Describes a conflicting lock for a DENIED reply.
pub fn denied(conflict: &LockConflict) -> LockDenied {
    let owner = StateOwner {
        clientid: conflict.owner.client,
        owner: LimitedOpaque::new(conflict.owner.owner.clone())
            .expect("the lock-owner was decoded with the same limit"),
    };
    let kind = if conflict.write { LockType::Write } else { LockType::Read };
    LockDenied { offset: conflict.range.first, length: conflict.range.wire_length(), kind, owner }
}

async fn lock(cx: &mut Context<'_>, args: &LockArgs) -> Result<Stateid, Refused> {
    let range = Range::from_wire(args.offset, args.length)?;
    let node = regular(cx.file()?)?;
    let (key, client) = (node.key(), cx.client()?.clone());
    let stateid = match &args.locker {
        Locker::New(new) => &new.open_stateid,
        Locker::Existing(existing) => &existing.lock_stateid,
    };
    cx.adopt_stateid(node, &cx.real_stateid(stateid)?)?;
    recovery::check_grace(&client, args.reclaim, cx.server.in_grace_for(&client, false))?;
    if !args.reclaim && cx.server.awaits_hosts() {
        return Err(Status::Grace.into());
    }
    let acquisition = std::pin::pin!(acquire(cx, args, key, range));
    if args.reclaim {
        return acquisition.await;
    }
    let (owner, write) = (owner_of(cx, args, key)?, args.kind.is_write());
    let requested = Requested { key, identity: node.identity(), owner: &owner, range, write };
    let is_contended = lock_revalidation::is_contended(cx.server, requested);
    lock_revalidation::around(cx, node, (write, is_contended), acquisition, |_| true).await
}

async fn acquire(cx: &Context<'_>, args: &LockArgs, key: StateKey, range: Range) -> Result<Stateid, Refused> {
    let shared = lock_in_cluster(cx, args, key, range).await?;
    let owner = shared.as_ref().map(|(_, owner)| owner.clone());
    let locked = lock_locally(cx, args, key, range, owner.as_deref()).await;
    if let (Err(_), Some((locks, owner))) = (&locked, shared) {
        // Release the range in the metadata store, unless this owner already held part of it. In that case, or if the
        // release fails, CLOSE or the client's removal releases it.
        let was_held = cx.server.files.of(key).holds_any_of(key, &owner, range);
        if !was_held {
            let _ = locks.unlock(key, &owner, range).await;
        }
    }
    locked
}

/// In a cluster, acquires the lock in the metadata store and returns its lock-owner.
async fn lock_in_cluster(
    cx: &Context<'_>,
    args: &LockArgs,
    key: StateKey,
    range: Range,
) -> Result<Option<(Arc<SharedLocks>, Arc<LockOwner>)>, Refused> {
    let Some(shared) = cx.server.shared_locks().cloned() else { return Ok(None) };
    let (client, write) = (cx.client()?.id, args.kind.is_write());
    let owner = match &args.locker {
        Locker::New(new) => {
            let open = cx.real_stateid(&new.open_stateid)?;
            cx.server.files.of(key).check_lock_open(key, client, &open, write)?;
            Arc::new(LockOwner { client, owner: new.lock_owner.owner.as_bytes().clone() })
        }
        Locker::Existing(existing) => {
            let stateid = cx.real_stateid(&existing.lock_stateid)?;
            cx.server.files.of(key).lock_owner(key, client, &stateid, Some(write))?
        }
    };
    if write && !break_delegation::recall_all(cx, cx.file()?).await {
        return Err(Status::Delay.into());
    }
    let identity = identify(cx, &shared, cx.file()?).await?;
    for _ in 0..EXPIRY_TRIES {
        match shared.lock_file(Requested { key, identity, owner: &owner, range, write }, args.kind.waits()).await {
            Ok(()) => return Ok(Some((shared, owner))),
            Err(Refusal::Status(status)) => {
                if status == Status::Delay {
                    cx.server.files.of(key).mark_in_doubt(key, &owner);
                }
                if status == Status::BadStateid && cx.server.is_recorded(client).await == Ok(false) {
                    // A client without a record would be refused forever. Drop it, so that its retry makes it register
                    // again.
                    cx.server.supersede(client);
                    return Err(Status::Delay.into());
                }
                return Err(status.into());
            }
            Err(Refusal::Shared(_)) => return Err(Status::ServerFault.into()),
            Err(Refusal::Held(conflict)) => {
                if !shared.expire(cx.server, conflict.owner.client).await {
                    return Err(if args.reclaim {
                        Status::ReclaimConflict.into()
                    } else {
                        Refused::Conflict(conflict)
                    });
                }
            }
        }
    }
    Err(Status::Delay.into())
}

/// Acquires the lock in this node's table. `granted_to` is the lock-owner to which the metadata store granted it, in
/// which case conflicting local entries are obsolete.
async fn lock_locally(
    cx: &Context<'_>,
    args: &LockArgs,
    key: StateKey,
    range: Range,
    granted_to: Option<&LockOwner>,
) -> Result<Stateid, Refused> {
    let (client, write) = (cx.client()?.clone(), args.kind.is_write());
    let (stateid, owner) = match &args.locker {
        Locker::New(new) => {
            let open = cx.real_stateid(&new.open_stateid)?;
            cx.server.files.of(key).check_lock_open(key, client.id, &open, write)?;
            (open, Arc::new(LockOwner { client: client.id, owner: new.lock_owner.owner.as_bytes().clone() }))
        }
        Locker::Existing(existing) => {
            let stateid = cx.real_stateid(&existing.lock_stateid)?;
            (stateid, cx.server.files.of(key).lock_owner(key, client.id, &stateid, Some(write))?)
        }
    };
    let requested = Requested { key, identity: cx.file()?.identity(), owner: &owner, range, write };
    let _turn = cx.server.lock_turn(requested.identity).await;
    for _ in 0..EXPIRY_TRIES {
        let of_host = granted_to.is_none().then(|| stored_conflict(&cx.server.plane, requested)).flatten();
        let result = of_host.map_or(Ok(()), Err).and_then(|()| {
            cx.server.files.lock_unless_aliased(requested, granted_to.is_some(), |files| {
                if let Some(owner) = granted_to {
                    files.drop_conflicting(key, owner, range, write);
                }
                match &args.locker {
                    Locker::New(_) => files.lock_new(key, &stateid, (*owner).clone(), range, write),
                    Locker::Existing(_) => files.lock_more(key, client.id, &stateid, range, write),
                }
            })
        });
        let result = result.unwrap_or_else(|held| Err(Conflict::Held(held.owner.client, Denied::Lock(held))));
        match result {
            Ok(stateid) => {
                cx.server.ensure_client_present(&client).await?;
                return Ok(stateid);
            }
            Err(Conflict::Status(status)) => return Err(status.into()),
            Err(Conflict::Held(holder, Denied::Lock(conflict))) => {
                let refused =
                    || if args.reclaim { Status::ReclaimConflict.into() } else { Refused::Conflict(conflict) };
                cx.server.resolve_conflict(holder, Status::Denied).await.map_err(|_| refused())?;
            }
            Err(Conflict::Held(_, Denied::Share) | Conflict::Delegated) => return Err(Status::ServerFault.into()),
        }
    }
    Err(Status::Delay.into())
}

/// Returns a file's identity, and gives it to the locks that the same filehandle has in other exports. They may predate
/// cluster version 3, and their holder's node may never have seen the file, if the client has failed over since.
pub(crate) async fn identify(
    cx: &Context<'_>,
    shared: &SharedLocks,
    node: &ExportObject,
) -> Result<forebay_proto::cluster::FileKey, Status> {
    let identity = node.identity();
    shared.identify(cx.server.namespace.keys_in_other_exports(node).into_iter().map(|key| (key, identity))).await?;
    Ok(identity)
}

/// Waits for cluster version 3, and then gives identities to the locks that this node's clients acquired before.
pub async fn migrate(server: Arc<Server>) {
    const POLL_INTERVAL: Duration = Duration::from_millis(200);
    let Some(shared) = server.shared_locks().filter(|shared| !shared.has_identities()) else { return };
    // The second pass finds the locks that were in flight during the first.
    for _ in 0..2 {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if shared.has_identities() && shared.identify(server.files.locked_keys()).await.is_ok() {
                break;
            }
        }
    }
}

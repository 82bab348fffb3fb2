//! A host's request for a lock: what conflicts with it, and how it reaches the lock table.

use std::time::{Duration, Instant};

use bytes::Bytes;
use forebay_locks::Target;
use forebay_meta::{
    Reply as Applied,
    state::{ByteRangeLock, FileKey, HostCall, HostChange, HostName, LockRequest, Range},
};
use forebay_proto::{
    nfs3::nlm::{LockArgs, Region},
    nfs4::{ClientId, Status, open},
};

use super::identity::{self, Arrival};
use crate::{
    files::ExportObject,
    nfs3::{RETRY_DELAY, RETRY_TIMEOUT, object},
    ops::{
        self, Context, admission, break_delegation, lock_revalidation, open_pin,
        source_locks::{self, Outcome},
    },
    server::Server,
    state::{
        files::Requested,
        locks::{LockConflict, LockOwner},
        reports::FileLabel,
    },
};

/// How long a call is held while it cannot succeed yet. Signals that do not kill the caller take effect only after it.
pub(super) const HOLD: Duration = Duration::from_secs(3);

/// A lock that a host wants.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) node: ExportObject,
    pub(super) host: HostName,
    /// Its client ID is 0 until the host has a record.
    pub(super) lock: ByteRangeLock,
}

/// Why a call has not been applied.
pub(super) enum Failure {
    Status(Status),
    /// Its outcome is unknown, or this node may no longer act on it.
    Abandoned,
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::Status(status)
    }
}

impl Outcome for Result<Option<Applied>, Failure> {
    fn failed(status: Status) -> Self {
        Err(status.into())
    }

    fn is_granted(&self) -> bool {
        matches!(self, Ok(Some(Applied::Done)))
    }

    fn status(&self) -> Option<Status> {
        if let Err(Failure::Status(status)) = self { Some(*status) } else { None }
    }
}

/// The host of a call, and the lock that it names.
pub(super) fn wanted(
    cx: &Context<'_>,
    arrival: Arrival,
    (region, exclusive): (&Region, bool),
    file: FileKey,
) -> Result<(HostName, ByteRangeLock), Status> {
    let length = if region.length == 0 { u64::MAX } else { region.length };
    let range = Range::from_wire(region.offset, length).map_err(|_| Status::Fbig)?;
    let host = identity::host_of(cx, region);
    let owner = identity::owner_of(cx, arrival, (&host, region.svid), file);
    cx.server.nlm.callers.insert(host.0, &region.caller_name);
    Ok((host, ByteRangeLock { range, exclusive, owner }))
}

impl Request {
    pub(super) async fn new(
        cx: &mut Context<'_>,
        arrival: Arrival,
        region: &Region,
        exclusive: bool,
    ) -> Result<Self, Status> {
        object::resolve_for(cx, &region.file, admission::Demand::Use).await?;
        let node = ops::regular(cx.file()?)?.clone();
        ops::authorize_by_permission(cx, &node, open::ACCESS_READ).await?;
        let (host, lock) = wanted(cx, arrival, (region, exclusive), FileKey::of_digest(node.key().0))?;
        Ok(Self { node, host, lock })
    }

    pub(super) fn describe(&self, cx: &Context<'_>, arrival: Arrival) -> crate::calls::lock_waits::LockRequest {
        let client = forebay_proto::nfs4::ClientId(
            cx.server.plane.read(|state| state.hosts().id(&self.host)).unwrap_or_default(),
        );
        crate::calls::lock_waits::LockRequest::new(
            (arrival.owner, cx.caller.address),
            &self.node,
            client,
            (self.lock.range, self.lock.exclusive),
        )
    }

    pub(super) fn find_host(&mut self, cx: &Context<'_>) {
        self.lock.owner.clientid = cx.server.plane.read(|state| state.hosts().id(&self.host)).unwrap_or_default();
    }

    pub(super) fn key(&self) -> FileKey {
        FileKey::of_digest(self.node.key().0)
    }

    fn with_requested<T>(&self, server: &Server, work: impl FnOnce(Requested<'_>) -> T) -> T {
        let ByteRangeLock { range, exclusive: write, owner } = &self.lock;
        let owner = LockOwner { client: ClientId(owner.clientid), owner: Bytes::from(owner.name.0.clone()) };
        let (key, identity) = (self.node.key(), server.identity_of(&self.node));
        work(Requested { key, identity, owner: &owner, range: *range, write: *write })
    }

    /// A conflicting lock of an NFSv4 client of a standalone node, which the metadata store does not have.
    pub(super) fn local_conflict(&self, server: &Server) -> Option<LockConflict> {
        self.with_requested(server, |requested| server.locks().unstored_conflict(server, requested))
    }

    /// A conflicting lock that this node knows of, after those of expired clients have been released.
    pub(super) async fn conflict(&self, cx: &Context<'_>) -> Result<Option<LockConflict>, Status> {
        for _ in 0..ops::EXPIRY_TRIES {
            match self.with_requested(cx.server, |requested| cx.server.known_conflict(requested)) {
                Some(held) if cx.server.resolve_conflict(held.owner.client, Status::Denied).await.is_ok() => {}
                other => return Ok(other),
            }
        }
        Err(Status::Delay)
    }

    /// Recalls the delegations whose holders could have conflicting locks of their own. No others are granted until
    /// the result is dropped.
    pub(super) async fn recall<'a>(
        &self,
        cx: &Context<'a>,
    ) -> Result<Option<break_delegation::MutationGuard<'a>>, Status> {
        if !self.lock.exclusive {
            return Ok(None);
        }
        let guard = break_delegation::begin(cx, &self.node).await?;
        if break_delegation::recall_all(cx, &self.node).await { Ok(guard) } else { Err(Status::Delay) }
    }

    /// Applies a change that may grant the lock. `None`: an NFSv4 client of a standalone node has a conflicting one.
    pub(super) async fn acquire(
        &self,
        cx: &Context<'_>,
        change: impl Fn(bool) -> HostChange,
    ) -> Result<Option<Applied>, Failure> {
        let (node, is_exclusive, is_reclaim, change) =
            (&self.node, self.lock.exclusive, cx.server.awaits_hosts(), &change);
        // A reclaim cannot wait for a recall, and no delegations are granted while one is expected.
        let _delegations = if is_reclaim { None } else { self.recall(cx).await? };
        let attempt = async |target| self.apply(cx, change, Some(&target)).await;
        if let Some(outcome) = source_locks::at_source(cx, node, (is_exclusive, is_reclaim), attempt).await {
            return outcome;
        }
        let application = std::pin::pin!(self.apply(cx, change, None));
        if is_reclaim {
            return application.await;
        }
        let is_contended = self.with_requested(cx.server, |requested| cx.server.known_conflict(requested)).is_some();
        lock_revalidation::around(cx, node, (is_exclusive, is_contended), application).await
    }

    /// As [`Request::conflict`], or else a lock of another machine at the source.
    pub(super) async fn any_conflict(&self, cx: &Context<'_>) -> Result<Option<LockConflict>, Status> {
        match self.conflict(cx).await? {
            None => source_locks::foreign_conflict(cx, &self.node, self.lock.span()).await,
            held => Ok(held),
        }
    }

    async fn apply(
        &self,
        cx: &Context<'_>,
        change: impl Fn(bool) -> HostChange,
        target: Option<&Target>,
    ) -> Result<Option<Applied>, Failure> {
        let _turn = cx.server.locks().turn(cx.server, cx.server.identity_of(&self.node)).await;
        if self.conflict(cx).await?.is_some() && self.local_conflict(cx.server).is_some() {
            return Ok(None);
        }
        let applied = propose(cx, change, target).await?;
        if applied == Applied::Done {
            cx.server.nlm.labels.insert(self.key(), FileLabel { fsid: self.node.fsid, inode: self.node.inode() });
            open_pin::on_host_lock(cx.server, &self.node, cx.credentials(&self.node));
        }
        Ok(Some(applied))
    }
}

/// Proposes a change until its outcome is known. The argument of `change` says whether it has been proposed before.
pub(super) async fn propose(
    cx: &Context<'_>,
    change: impl Fn(bool) -> HostChange,
    target: Option<&Target>,
) -> Result<Applied, Failure> {
    let (began, mut is_repeat) = (Instant::now(), false);
    let has_moved = || cx.admission.as_ref().is_some_and(|admission| admission.has_address_moved());
    while began.elapsed() < RETRY_TIMEOUT && cx.term == cx.server.mutations.lease.term() && !has_moved() {
        if admission::permit(cx).is_valid() {
            match cx.server.request_lock(LockRequest::Host(change(is_repeat)), target).await {
                Ok(applied) => return Ok(applied),
                Err(forebay_locks::Failure::Unknown) => is_repeat = true,
                // An earlier copy may still be granted, so the client must not be told that it has failed.
                Err(forebay_locks::Failure::Unavailable) if is_repeat => {}
                Err(failure) => return Err(failure.status().into()),
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Err(Failure::Abandoned)
}

pub(super) fn lock_change(
    server: &Server,
    arrival: Arrival,
    (request, args): (&Request, &LockArgs),
    is_repeat: bool,
) -> HostChange {
    HostChange::Lock {
        call: HostCall::new(request.host.clone(), arrival.digest, arrival.may_repeat || is_repeat),
        file: (request.key(), server.identity_of(&request.node)),
        lock: request.lock.clone(),
        waits: args.block && !args.reclaim,
        is_reclaim: args.reclaim,
        nsm_state: args.state,
        via: (server.home().node, arrival.local.to_canonical()),
    }
}

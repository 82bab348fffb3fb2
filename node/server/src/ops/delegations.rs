//! Grants delegations at OPEN, with their space limits, and handles DELEGRETURN (RFC 8881 §10.4, §18.6).
//!
//! [`super::recalls`] recalls delegations, and [`crate::state::files`] stores them.

use std::sync::atomic::Ordering;

use forebay_proto::nfs4::{
    Ace, Attributes, Bitmap, ClientId, LimitedOpaque, Stateid, Status,
    attr::SetTime,
    open,
    ops::{
        delegreturn::DelegReturnArgs,
        get_dir_delegation::{DirDelegation, GetDirDelegationOk},
        open::{NoDelegation, OpenArgs, OpenClaim, OpenDelegation, ReadDelegation, SpaceLimit, WriteDelegation},
    },
};
use forebay_vfs::{Credentials, FileAttributes};

use super::{Context, recalls};
use crate::{
    cluster_state::{delegations, locks::is_locked_by_host},
    files::{Delegations, Export, ExportObject, Node},
    server::Server,
    state::{
        StateKey,
        files::{DelegationKind, DelegationRequest},
    },
};

/// The bounds of a write delegation's space limit: the dirty data that a client may keep after closing the file.
const SPACE_LIMIT_MAX: u64 = 64 << 20;
const SPACE_LIMIT_MIN: u64 = 256 << 10;
/// Each write delegation gets this fraction of the unpromised free space, which leaves some for thousands of files.
const SPACE_DIVISOR: u64 = 4096;

/// The space limit of one more write delegation. With 0 the client flushes on close, and so sees EDQUOT. `None`: the
/// file system is too full for a write delegation.
async fn space_limit(cx: &Context<'_>, node: &ExportObject) -> Option<u64> {
    let (free, quota) = futures_util::future::join(free_space(cx, node), quota_available(cx, node)).await;
    // The other nodes promise the same free space, so divide it among them.
    let nodes = cx.server.plane.read(|state| state.nodes.ring().members.len()).max(1) as u64;
    let share = |available: u64| {
        let unreserved = (available / nodes).saturating_sub(cx.server.files.reserved_space());
        Some((unreserved / SPACE_DIVISOR).min(SPACE_LIMIT_MAX)).filter(|limit| *limit >= SPACE_LIMIT_MIN)
    };
    Some(share(free?)?.min(share(quota).unwrap_or(0)))
}

async fn free_space(cx: &Context<'_>, node: &ExportObject) -> Option<u64> {
    let (cache, now) = (&cx.server.free_space, cx.server.now());
    if let Some(free) = cache.free(node.fsid, now) {
        return Some(free);
    }
    let free = node.space(cx.caller).await.ok()?.space_available;
    cache.insert(node.fsid, free, now);
    Some(free)
}

/// What the file's quotas are known to allow: 0 if the source does not say.
async fn quota_available(cx: &Context<'_>, node: &ExportObject) -> u64 {
    let (quotas, now) = (&cx.server.quotas, cx.server.now());
    let attributes = node.attributes_cached(cx.began).and_then(Result::ok);
    let Some(attributes) = attributes.filter(|_| !quotas.is_exhausted(node.fsid, cx.uid(node), now)) else { return 0 };
    let key = (node.fsid, attributes.uid, attributes.gid);
    if let Some(available) = quotas.available(key, now) {
        return available;
    }
    let available = node.volume().quota_available(&cx.credentials(node), &node.file).await.ok().flatten().unwrap_or(0);
    quotas.set_available(key, available, now);
    available
}

impl Server {
    /// The delegations that an export's clients may get. A cluster grants none without the delegation registry, or if a
    /// failover would make clients reclaim their state.
    pub(crate) fn delegation_mode(&self, export: &Export) -> Delegations {
        let survives_failover = !self.is_clustered() || self.delegation_registry().is_some() && self.adopts_clients();
        // The holder of a delegation locks without a call.
        let ceiling = if survives_failover && export.lockable().is_ok() { Delegations::On } else { Delegations::Off };
        self.delegations().min(export.options.delegations).min(ceiling)
    }
}

/// Returns the kind of delegation to try for an OPEN, or the reply that refuses one.
fn choose_kind(cx: &Context<'_>, args: &OpenArgs, node: &ExportObject) -> Result<DelegationKind, OpenDelegation> {
    let kind = wanted_kind(cx, args, node)?;
    let is_reclaimed = matches!(args.claim, OpenClaim::Previous(_));
    if is_reclaimed || is_allowed(cx, node, kind == DelegationKind::Write) {
        Ok(kind)
    } else {
        Err(refuse(args, NoDelegation::Resource(false)))
    }
}

fn is_allowed(cx: &Context<'_>, node: &ExportObject, is_write: bool) -> bool {
    node.volume().allows_delegation(&*node.file, is_write) && node.may_delegate(&cx.credentials(node), is_write)
}

fn wanted_kind(cx: &Context<'_>, args: &OpenArgs, node: &ExportObject) -> Result<DelegationKind, OpenDelegation> {
    let refused = |reason| Err(OpenDelegation::NoneExtended(reason));
    let mode = cx.server.delegation_mode(&node.export);
    let may_write = mode == Delegations::On
        && !cx.server.recalls_writes.load(Ordering::Acquire)
        && args.share_access & open::ACCESS_WRITE != 0
        && cx.client().is_ok_and(|client| client.ahead.data);
    match args.share_access & open::WANT_DELEG_MASK {
        // A reclaim states the delegation that the client had: 0 for none, 1 for read, 2 for write.
        _ if args.claim == OpenClaim::Previous(0) => Err(OpenDelegation::None),
        open::WANT_NO_DELEG => refused(NoDelegation::NotWanted),
        open::WANT_CANCEL => refused(NoDelegation::Cancelled),
        0 if mode == Delegations::Off => Err(OpenDelegation::None),
        _ if mode == Delegations::Off => refused(NoDelegation::Resource(false)),
        open::WANT_READ_DELEG => Ok(DelegationKind::Read),
        _ if may_write => Ok(DelegationKind::Write),
        // A client that is about to write would soon conflict with its own read delegation.
        0 if args.share_access & open::ACCESS_WRITE != 0 => Err(OpenDelegation::None),
        open::WANT_WRITE_DELEG => refused(NoDelegation::WriteDelegationNotSupported),
        _ => Ok(DelegationKind::Read),
    }
}

/// Whether deciding on a delegation needs a request to the source or to other nodes.
pub fn needs_rpc(cx: &Context<'_>, args: &OpenArgs, node: &ExportObject) -> bool {
    let needs_rpc = wanted_kind(cx, args, node).is_ok_and(|kind| {
        // A delegation must be registered at other nodes.
        kind == DelegationKind::Write || cx.server.delegation_registry().is_some() && can_recall(cx)
    });
    needs_rpc && choose_kind(cx, args, node).is_ok()
}

fn can_recall(cx: &Context<'_>) -> bool {
    cx.session().is_ok_and(|session| session.back.is_up())
}

/// Offers a delegation with an OPEN, if that needs no request.
pub fn offer_now(cx: &Context<'_>, args: &OpenArgs, node: &ExportObject, user: &Credentials) -> OpenDelegation {
    // In a cluster the delegation would have to be registered first.
    if cx.server.delegation_registry().is_some() || !can_recall(cx) {
        return wanted_kind(cx, args, node).err().unwrap_or_else(|| refuse(args, NoDelegation::Resource(false)));
    }
    choose_kind(cx, args, node).map_or_else(|refusal| refusal, |kind| delegate(cx, args, node, user, kind, 0))
}

/// Like [`offer_now`], but may wait for the source and the registry.
pub async fn offer(cx: &mut Context<'_>, args: &OpenArgs, node: &ExportObject, user: &Credentials) -> OpenDelegation {
    let kind = match choose_kind(cx, args, node) {
        Ok(kind) => kind,
        Err(refusal) => return refusal,
    };
    let limit = if kind == DelegationKind::Write { space_limit(cx, node).await } else { Some(0) };
    let Some(limit) = limit else { return refuse(args, NoDelegation::Resource(false)) };
    let offered = delegate(cx, args, node, user, kind, limit);
    match offered.stateid() {
        Some(stateid) if !register(cx, node, &stateid).await => refuse(args, NoDelegation::Contention(false)),
        _ => offered,
    }
}

/// In a cluster, registers a delegation before the client gets it. Returns `false` if it was withdrawn instead.
///
/// This advances `cx.began`, because the client will cache the attributes from the rest of the call.
async fn register(cx: &mut Context<'_>, node: &ExportObject, stateid: &Stateid) -> bool {
    let (Some(registry), Ok(client)) = (cx.server.delegation_registry(), cx.client()) else { return true };
    let (server, key) = (cx.server, node.key());
    let mut guard = WithdrawGuard { server, key, client: client.id, stateid, is_registered: false };
    let info = server.files.of(key).delegation(key, client.id, stateid);
    let is_locked = server.locks().is_locked_by_another(key, client.id);
    let Some(info) = info.filter(|_| !is_locked) else { return false };
    let unchanged_since = delegations::register(&**registry, &server.files, &info, client.ahead).await;
    guard.is_registered = unchanged_since.is_some();
    cx.began = cx.began.max(unchanged_since.unwrap_or(cx.began));
    unchanged_since.is_some()
}

/// Guard that withdraws a delegation unless it was registered, also if the call is cancelled.
struct WithdrawGuard<'a> {
    server: &'a Server,
    key: StateKey,
    client: ClientId,
    stateid: &'a Stateid,
    is_registered: bool,
}

impl Drop for WithdrawGuard<'_> {
    fn drop(&mut self) {
        if !self.is_registered {
            let _ = self.server.files.of(self.key).return_delegation(self.client, self.stateid, self.server.now());
            self.server.files.returned.notify_waiters();
            self.server.metrics.delegations.returned.increment(1);
        }
    }
}

/// Refuses a delegation. A client that stated a preference gets the reason (RFC 8881 §18.16.3).
fn refuse(args: &OpenArgs, reason: NoDelegation) -> OpenDelegation {
    if args.share_access & open::WANT_DELEG_MASK == 0 {
        OpenDelegation::None
    } else {
        OpenDelegation::NoneExtended(reason)
    }
}

fn delegate(
    cx: &Context<'_>,
    args: &OpenArgs,
    node: &ExportObject,
    user: &Credentials,
    kind: DelegationKind,
    limit: u64,
) -> OpenDelegation {
    let is_reclaimed = matches!(args.claim, OpenClaim::Previous(_));
    let cached = node.attributes_cached(cx.began).and_then(Result::ok);
    // Only a file's owner may set arbitrary timestamps.
    let delegates_times = kind == DelegationKind::Write
        && args.share_access & open::WANT_DELEG_TIMESTAMPS != 0
        && cx.client().is_ok_and(|client| client.ahead.times)
        && cached.as_ref().is_some_and(|attrs| attrs.uid == user.uid);
    let granted = match cached {
        Some(attrs) if is_reclaimed || !cx.server.in_grace() => {
            let granted = grant(cx, node, user, Terms { kind, space_limit: limit, delegates_times }, attrs.change);
            granted.inspect(|stateid| {
                let key = node.key();
                if let Some(watch) = cx.server.files.of(key).write_watch(key, stateid) {
                    watch.check(&attrs);
                }
            })
        }
        // The attributes are not cached, or other clients may still reclaim the file.
        _ => Err(NoDelegation::Resource(false)),
    };
    let stateid = match granted {
        Ok(stateid) => stateid,
        Err(reason) => return refuse(args, reason),
    };
    // An empty ACE: the client must send ACCESS for every user.
    let (recall, permissions) = (false, Ace { kind: 0, flag: 0, access_mask: 0, who: LimitedOpaque::default() });
    match kind {
        DelegationKind::Read => OpenDelegation::Read(ReadDelegation { stateid, recall, permissions }),
        DelegationKind::Write => {
            let space_limit = SpaceLimit::Size(limit);
            let granted = WriteDelegation { stateid, recall, space_limit, permissions };
            if delegates_times { OpenDelegation::WriteAttributes(granted) } else { OpenDelegation::Write(granted) }
        }
    }
}

/// What a delegation allows its holder.
#[derive(Clone, Copy)]
struct Terms {
    kind: DelegationKind,
    /// The space limit of a write delegation, in bytes.
    space_limit: u64,
    /// The holder maintains the file's timestamps (RFC 9754 §5).
    delegates_times: bool,
}

impl Terms {
    const READ: Self = Self { kind: DelegationKind::Read, space_limit: 0, delegates_times: false };
}

/// Grants the calling client a delegation of an object whose change attribute is `change`.
fn grant(
    cx: &Context<'_>,
    node: &ExportObject,
    user: &Credentials,
    terms: Terms,
    change: u64,
) -> Result<Stateid, NoDelegation> {
    // A delegation needs a back channel for its recall.
    let session = cx.session().ok().filter(|session| session.back.is_up()).ok_or(NoDelegation::Resource(false))?;
    let key = node.key();
    let (client, user, node) = (session.client.id, user.clone(), node.clone());
    let Terms { kind, space_limit: ahead, delegates_times: keeps_times } = terms;
    let request = DelegationRequest { client, user, node, kind, ahead, keeps_times, change };
    let granted = match cx.server.files.of(key) {
        // The table is locked, so a host's lock is either seen here, or its request sees this delegation.
        _ if is_locked_by_host(&cx.server.plane, key) => Err(NoDelegation::Contention(false)),
        mut table => table.delegate(key, request, cx.server.now()),
    };
    if matches!(granted, Err(NoDelegation::Resource(_))) {
        recalls::recall_oldest(cx.server, client, key);
    }
    let stateid = granted?;
    if !cx.server.has_client(&session.client) {
        // The client was freed while the call ran, so nothing else would release this delegation.
        cx.server.files.release_client(session.client.id);
        return Err(NoDelegation::Resource(false));
    }
    cx.server.metrics.delegations.given.increment(1);
    Ok(stateid)
}

/// GET_DIR_DELEGATION (RFC 8881 §18.39). The delegation is recalled before another client changes a name in the
/// directory. Notifications are not supported.
pub async fn get_dir_delegation(cx: &mut Context<'_>) -> Result<GetDirDelegationOk, Status> {
    // After NOTSUPP, Linux stops requesting directory delegations.
    let Node::File(node) = cx.directory()?.clone() else { return Err(Status::NotSupp) };
    let node = &node;
    if cx.server.delegation_mode(&node.export) == Delegations::Off {
        return Err(Status::NotSupp);
    }
    let change = node.attributes(cx.caller).await?.change;
    let granted = match cx.server.in_grace() || !is_allowed(cx, node, false) {
        true => Err(NoDelegation::Resource(false)),
        false => grant(cx, node, &cx.credentials(node), Terms::READ, change),
    };
    let Ok(stateid) = granted else { return Ok(GetDirDelegationOk::Unavailable(false)) };
    if !register(cx, node, &stateid).await {
        return Ok(GetDirDelegationOk::Unavailable(false));
    }
    let [notifications, child_attributes, directory_attributes] = [Bitmap::EMPTY; 3];
    // The READDIR cookie verifier, which is constant.
    let verifier = [0; 8];
    let granted = DirDelegation { verifier, stateid, notifications, child_attributes, directory_attributes };
    Ok(GetDirDelegationOk::Granted(granted))
}

/// Implements OPEN_XOR_DELEGATION (RFC 9754 §4): drops the open, which saves the client a CLOSE. Returns the
/// delegation's stateid, or `None` if the client keeps both.
pub fn replace_open(
    cx: &Context<'_>,
    args: &OpenArgs,
    node: &ExportObject,
    granted: &OpenDelegation,
    opened: &Stateid,
) -> Option<Stateid> {
    let stateid = granted.stateid()?;
    let writes = args.share_access & open::ACCESS_WRITE != 0;
    if writes && matches!(granted, OpenDelegation::Read(_) | OpenDelegation::ReadAttributes(_)) {
        return None;
    }
    let is_wanted = args.share_access & open::WANT_OPEN_XOR_DELEGATION != 0 && args.share_deny == 0;
    let is_first = opened.seqid == 1 && matches!(args.claim, OpenClaim::Null(_) | OpenClaim::FileHandle);
    // The open is needed to pin a remote file at its source against removal. A small file is cached whole instead.
    let needs_pin = !node.volume().is_local() && !node.file.is_small();
    if !is_wanted || !is_first || needs_pin {
        return None;
    }
    let key = node.key();
    let mut files = cx.server.files.of(key);
    // The open is also needed if it pins an unlinked file.
    let is_closed = !files.has_pin(key) && files.close(key, cx.client().ok()?.id, opened).is_ok();
    cx.server.metrics.delegations.spared.increment(is_closed.into());
    is_closed.then_some(stateid)
}

/// Converts delegated timestamps to ordinary ones to set. Only the holder of a delegation that includes the timestamps
/// may send them (RFC 9754 §5).
pub fn with_times(
    cx: &Context<'_>,
    key: StateKey,
    requested: Attributes,
    stateid: &Stateid,
) -> Result<Attributes, Status> {
    let (accessed, modified) = (requested.time_deleg_access, requested.time_deleg_modify);
    if accessed.or(modified).is_none() {
        return Ok(requested);
    }
    let is_duplicate = accessed.is_some() && requested.time_access_set.is_some()
        || modified.is_some() && requested.time_modify_set.is_some();
    if is_duplicate {
        return Err(Status::Inval);
    }
    cx.server.files.of(key).check_delegated_times(key, cx.client()?.id, &cx.real_stateid(stateid)?)?;
    Ok(Attributes {
        time_access_set: accessed.map(SetTime::ClientTime).or(requested.time_access_set),
        time_modify_set: modified.map(SetTime::ClientTime).or(requested.time_modify_set),
        time_deleg_access: None,
        time_deleg_modify: None,
        ..requested
    })
}

/// Validates the delegation stateid in an OPEN claim.
pub fn check_claim(cx: &Context<'_>, stateid: &Stateid) -> Result<(), Status> {
    let mut files = cx.server.files.of_stateid(stateid)?;
    files.test(cx.client()?.id, stateid).inspect(|()| files.confirm_delegation(stateid))
}

/// Adjusts attributes for a caller that has a delegation of the object, or has returned one in this COMPOUND. See
/// `FileTable::change_for_holder`.
#[inline]
pub(super) fn change_for_holder(
    cx: &Context<'_>,
    key: impl FnOnce() -> StateKey,
    attributes: &FileAttributes,
) -> Option<u64> {
    let returned = cx.returned_delegation.get();
    if returned.is_none() && !cx.server.files.has_delegations() {
        return None;
    }
    let key = key();
    match returned {
        Some((file, change)) if *file == key => Some(*change),
        _ => cx.server.files.of(key).change_for_holder(key, cx.client().ok()?.id, attributes),
    }
}

pub fn deleg_return(cx: &Context<'_>, args: &DelegReturnArgs) -> Result<(), Status> {
    let stateid = cx.real_stateid(&args.stateid)?;
    let client = cx.client()?.id;
    let info = cx.server.files.of_stateid(&stateid)?.return_delegation(client, &stateid, cx.server.now())?;
    // A value that the file no longer has makes the client drop its pages later, which is always safe.
    let _ = cx.returned_delegation.set((info.node.key(), info.change));
    cx.server.files.returned.notify_waiters();
    delegations::report_return(cx.server.delegation_registry(), &info, false);
    cx.server.metrics.delegations.returned.increment(1);
    Ok(())
}

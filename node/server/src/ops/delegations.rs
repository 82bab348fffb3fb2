//! Grants read delegations at OPEN, and handles DELEGRETURN (RFC 8881 §10.4, §18.6).
//!
//! [`super::recalls`] recalls delegations, and [`crate::state::files`] stores them.

use forebay_proto::nfs4::{
    Ace, Bitmap, ClientId, LimitedOpaque, Stateid, Status, open,
    ops::{
        delegreturn::DelegReturnArgs,
        get_dir_delegation::{DirDelegation, GetDirDelegationOk},
        open::{NoDelegation, OpenArgs, OpenClaim, OpenDelegation, ReadDelegation},
    },
};
use forebay_vfs::{Credentials, FileAttributes, FileKind, volume::Use};

use super::{Context, recalls};
use crate::{
    cluster_state::{delegations, locks::is_locked_by_host},
    files::{Delegations, Export, ExportObject, Locking, Node},
    server::Server,
    state::{StateKey, files::DelegationRequest},
};

impl Server {
    /// The delegations that an export's clients may get. A cluster grants none if a failover would make clients reclaim
    /// their state.
    pub(crate) fn delegation_mode(&self, export: &Export) -> Delegations {
        let survives_failover = !self.is_clustered() || self.adopts_clients();
        // The holder of a delegation locks without a call.
        let ceiling = if survives_failover && export.lockable().is_ok() { Delegations::Read } else { Delegations::Off };
        self.delegations().min(export.options.delegations).min(ceiling)
    }
}

/// Whether to try a delegation for an OPEN. The error is the reply that refuses one.
fn check_allowed(cx: &Context<'_>, args: &OpenArgs, node: &ExportObject) -> Result<(), OpenDelegation> {
    check_wanted(cx, args, node)?;
    let is_reclaimed = matches!(args.claim, OpenClaim::Previous(_));
    if is_reclaimed || is_allowed(cx, node) { Ok(()) } else { Err(refuse(args, NoDelegation::Resource(false))) }
}

fn is_allowed(cx: &Context<'_>, node: &ExportObject) -> bool {
    // A holder locks without a call, so the source would not see its locks.
    let may_only_read = || {
        node.export.options.read_only
            || matches!(node.access_now(&cx.credentials(node), cx.call(Use::Attributes)), Some(Ok(it)) if !it.may.write)
    };
    let hides_locks = || {
        node.kind() == FileKind::Regular
            && cx.server.source_lock_policy(&node.export).is_some()
            && (node.export.options.locks == Locking::Source || !may_only_read())
    };
    node.volume().allows_delegation(&*node.file) && node.may_delegate(&cx.credentials(node)) && !hides_locks()
}

fn check_wanted(cx: &Context<'_>, args: &OpenArgs, node: &ExportObject) -> Result<(), OpenDelegation> {
    let refused = |reason| Err(OpenDelegation::NoneExtended(reason));
    let mode = cx.server.delegation_mode(&node.export);
    match args.share_access & open::WANT_DELEG_MASK {
        // A reclaim states the delegation that the client had: 0 for none, 1 for read, 2 for write.
        _ if args.claim == OpenClaim::Previous(0) => Err(OpenDelegation::None),
        open::WANT_NO_DELEG => refused(NoDelegation::NotWanted),
        open::WANT_CANCEL => refused(NoDelegation::Cancelled),
        0 if mode == Delegations::Off => Err(OpenDelegation::None),
        _ if mode == Delegations::Off => refused(NoDelegation::Resource(false)),
        // A client that is about to write would soon conflict with its own read delegation.
        0 if args.share_access & open::ACCESS_WRITE != 0 => Err(OpenDelegation::None),
        open::WANT_WRITE_DELEG => refused(NoDelegation::WriteDelegationNotSupported),
        _ => Ok(()),
    }
}

/// Whether a delegation would have to be registered at other nodes.
pub(crate) fn needs_rpc(cx: &Context<'_>, args: &OpenArgs, node: &ExportObject) -> bool {
    cx.server.delegation_registry().is_some() && check_allowed(cx, args, node).is_ok() && can_recall(cx)
}

fn can_recall(cx: &Context<'_>) -> bool {
    cx.session().is_ok_and(|session| session.back.is_up())
}

/// Offers a delegation with an OPEN, if that needs no request.
pub(crate) fn offer_now(cx: &Context<'_>, args: &OpenArgs, node: &ExportObject, user: &Credentials) -> OpenDelegation {
    // In a cluster the delegation would have to be registered first.
    if cx.server.delegation_registry().is_some() || !can_recall(cx) {
        return check_wanted(cx, args, node).err().unwrap_or_else(|| refuse(args, NoDelegation::Resource(false)));
    }
    check_allowed(cx, args, node).err().unwrap_or_else(|| delegate(cx, args, node, user))
}

/// Like [`offer_now`], but may wait for the registry.
pub async fn offer(cx: &mut Context<'_>, args: &OpenArgs, node: &ExportObject, user: &Credentials) -> OpenDelegation {
    if let Err(refusal) = check_allowed(cx, args, node) {
        return refusal;
    }
    let offered = delegate(cx, args, node, user);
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
    let unchanged_since = delegations::register(&**registry, &server.files, &info).await;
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

fn delegate(cx: &Context<'_>, args: &OpenArgs, node: &ExportObject, user: &Credentials) -> OpenDelegation {
    let is_reclaimed = matches!(args.claim, OpenClaim::Previous(_));
    let granted = match node.attributes_now(cx.call(Use::Attributes)) {
        Some(Ok(attrs)) if is_reclaimed || !cx.server.in_grace() => grant(cx, node, user, attrs.change),
        // The attributes are not cached, or other clients may still reclaim the file.
        _ => Err(NoDelegation::Resource(false)),
    };
    // An empty ACE: the client must send ACCESS for every user.
    let permissions = Ace { kind: 0, flag: 0, access_mask: 0, who: LimitedOpaque::default() };
    match granted {
        Ok(stateid) => OpenDelegation::Read(ReadDelegation { stateid, recall: false, permissions }),
        Err(reason) => refuse(args, reason),
    }
}

/// Grants the calling client a delegation of an object whose change attribute is `change`.
fn grant(cx: &Context<'_>, node: &ExportObject, user: &Credentials, change: u64) -> Result<Stateid, NoDelegation> {
    // A delegation needs a back channel for its recall.
    let session = cx.session().ok().filter(|session| session.back.is_up()).ok_or(NoDelegation::Resource(false))?;
    let key = node.key();
    let (client, user, node) = (session.client.id, user.clone(), node.clone());
    let request = DelegationRequest { client, user, node, change };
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
    let granted = match cx.server.in_grace() || !is_allowed(cx, node) {
        true => Err(NoDelegation::Resource(false)),
        false => grant(cx, node, &cx.credentials(node), change),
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
pub(crate) fn replace_open(
    cx: &Context<'_>,
    args: &OpenArgs,
    node: &ExportObject,
    granted: &OpenDelegation,
    opened: &Stateid,
) -> Option<Stateid> {
    let stateid = granted.stateid()?;
    if args.share_access & open::ACCESS_WRITE != 0 {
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

/// Validates the delegation stateid in an OPEN claim.
pub(crate) fn check_claim(cx: &Context<'_>, stateid: &Stateid) -> Result<(), Status> {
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

pub(crate) fn deleg_return(cx: &Context<'_>, args: &DelegReturnArgs) -> Result<(), Status> {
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

//! Grants delegations at OPEN, with their space limits, and handles DELEGRETURN (RFC 8881 §10.4, §18.6).
//!
//! [`super::recalls`] recalls delegations, and [`crate::state::files`] stores them.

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
use forebay_vfs::Credentials;

use super::{Context, recalls};
use crate::{
    files::{Delegations, Export, FileNode, Node},
    server::Server,
    shared::delegations,
    state::{
        FileKey,
        files::{Applicant, DelegationKind},
    },
};

/// The bounds of a write delegation's space limit: the dirty data that a client may keep after closing the file.
const AHEAD_MAX: u64 = 64 << 20;
const AHEAD_MIN: u64 = 256 << 10;
/// Each write delegation gets this fraction of the unpromised free space, which leaves some for thousands of files.
const PART: u64 = 4096;

/// The space limit of one more write delegation. With 0 the client flushes on close, and so sees EDQUOT. `None`: the
/// file system is too full for a write delegation.
async fn ahead(cx: &Context<'_>, node: &FileNode) -> Option<u64> {
    let (free, quota) = futures_util::future::join(free_space(cx, node), quota_available(cx, node)).await;
    // The other nodes promise the same free space, so divide it among them.
    let nodes = cx.server.plane.read(|state| state.nodes.ring().members.len()).max(1) as u64;
    let limit = |available: u64| {
        let left = (available / nodes).saturating_sub(cx.server.files.promised());
        Some((left / PART).min(AHEAD_MAX)).filter(|ahead| *ahead >= AHEAD_MIN)
    };
    Some(limit(free?)?.min(limit(quota).unwrap_or(0)))
}

async fn free_space(cx: &Context<'_>, node: &FileNode) -> Option<u64> {
    let (rooms, now) = (&cx.server.rooms, cx.server.now());
    if let Some(free) = rooms.free(node.fsid, now) {
        return Some(free);
    }
    let free = node.space(cx.caller).await.ok()?.space_available;
    rooms.learn(node.fsid, free, now);
    Some(free)
}

/// What the file's quotas are known to allow: 0 if the source does not say.
async fn quota_available(cx: &Context<'_>, node: &FileNode) -> u64 {
    let (quotas, now) = (&cx.server.quotas, cx.server.now());
    let attributes = node.attributes_known(cx.began).and_then(Result::ok);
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
    pub(crate) fn delegates(&self, export: &Export) -> Delegations {
        let is_remembered = self.shared_locks().is_none() || self.keepers().is_some() && self.carries_on();
        let most = if is_remembered { Delegations::On } else { Delegations::Off };
        self.delegations().min(export.options.delegations).min(most)
    }
}

/// Returns the kind of delegation to try for an OPEN, or the reply that refuses one.
fn wanted(cx: &Context<'_>, args: &OpenArgs, node: &FileNode) -> Result<DelegationKind, OpenDelegation> {
    let refused = |why| Err(OpenDelegation::NoneExtended(why));
    let may = cx.server.delegates(&node.export);
    let may_write = may == Delegations::On
        && args.share_access & open::ACCESS_WRITE != 0
        && cx.client().is_ok_and(|client| client.ahead.data);
    match args.share_access & open::WANT_DELEG_MASK {
        // A reclaim states the delegation that the client had: 0 for none, 1 for read, 2 for write.
        _ if args.claim == OpenClaim::Previous(0) => Err(OpenDelegation::None),
        open::WANT_NO_DELEG => refused(NoDelegation::NotWanted),
        open::WANT_CANCEL => refused(NoDelegation::Cancelled),
        0 if may == Delegations::Off => Err(OpenDelegation::None),
        _ if may == Delegations::Off => refused(NoDelegation::Resource(false)),
        open::WANT_READ_DELEG => Ok(DelegationKind::Read),
        _ if may_write => Ok(DelegationKind::Write),
        // A client that is about to write would soon conflict with its own read delegation.
        0 if args.share_access & open::ACCESS_WRITE != 0 => Err(OpenDelegation::None),
        open::WANT_WRITE_DELEG => refused(NoDelegation::WriteDelegationNotSupported),
        _ => Ok(DelegationKind::Read),
    }
}

/// Whether deciding on a delegation needs a request to the source or to other nodes.
pub fn must_ask(cx: &Context<'_>, args: &OpenArgs, node: &FileNode) -> bool {
    match wanted(cx, args, node) {
        Ok(DelegationKind::Write) => true,
        // The delegation must be registered at other nodes.
        Ok(DelegationKind::Read) => {
            cx.server.keepers().is_some() && cx.session().is_ok_and(|session| session.back.is_up())
        }
        Err(_) => false,
    }
}

/// Offers a delegation with an OPEN, if that needs no request.
pub fn offer_now(cx: &Context<'_>, args: &OpenArgs, node: &FileNode, user: &Credentials) -> OpenDelegation {
    match wanted(cx, args, node) {
        // In a cluster the delegation would have to be registered first.
        Ok(_) if cx.server.keepers().is_some() => told(args, NoDelegation::Resource(false)),
        Ok(kind) => delegate(cx, args, node, (kind, user), 0),
        Err(none) => none,
    }
}

/// Like [`offer_now`], but may wait for the source and the registry.
pub async fn offer(cx: &mut Context<'_>, args: &OpenArgs, node: &FileNode, user: &Credentials) -> OpenDelegation {
    let kind = match wanted(cx, args, node) {
        Ok(kind) => kind,
        Err(none) => return none,
    };
    let ahead = if kind == DelegationKind::Write { ahead(cx, node).await } else { Some(0) };
    let Some(ahead) = ahead else { return told(args, NoDelegation::Resource(false)) };
    let offered = delegate(cx, args, node, (kind, user), ahead);
    match offered.stateid() {
        Some(stateid) if !is_told(cx, node, &stateid).await => told(args, NoDelegation::Contention(false)),
        _ => offered,
    }
}

/// In a cluster, registers a delegation before the client gets it. Returns `false` if it was withdrawn instead.
///
/// This advances `cx.began`, because the client will cache the attributes from the rest of the call.
async fn is_told(cx: &mut Context<'_>, node: &FileNode, stateid: &Stateid) -> bool {
    let (Some(keepers), Ok(client)) = (cx.server.keepers(), cx.client()) else { return true };
    let (server, key) = (cx.server, node.key());
    let mut untold = Untold { server, key, client: client.id, stateid, is_told: false };
    let held = server.files.of(key).delegation(key, client.id, stateid);
    let is_locked = server.shared_locks().is_some_and(|shared| shared.is_locked_by_another(key, client.id));
    let Some(held) = held.filter(|_| !is_locked) else { return false };
    let unchanged_since = delegations::tell(&**keepers, &server.files, &held, client.ahead).await;
    untold.is_told = unchanged_since.is_some();
    cx.began = cx.began.max(unchanged_since.unwrap_or(cx.began));
    unchanged_since.is_some()
}

/// Guard that withdraws a delegation unless it was registered, also if the call is cancelled.
struct Untold<'a> {
    server: &'a Server,
    key: FileKey,
    client: ClientId,
    stateid: &'a Stateid,
    is_told: bool,
}

impl Drop for Untold<'_> {
    fn drop(&mut self) {
        if !self.is_told {
            let _ = self.server.files.of(self.key).return_delegation(self.client, self.stateid, self.server.now());
            self.server.files.returned.notify_waiters();
            self.server.metrics.delegations.returned.increment(1);
        }
    }
}

/// Refuses a delegation. A client that stated a preference gets the reason (RFC 8881 §18.16.3).
fn told(args: &OpenArgs, why: NoDelegation) -> OpenDelegation {
    if args.share_access & open::WANT_DELEG_MASK == 0 {
        OpenDelegation::None
    } else {
        OpenDelegation::NoneExtended(why)
    }
}

fn delegate(
    cx: &Context<'_>,
    args: &OpenArgs,
    node: &FileNode,
    (kind, user): (DelegationKind, &Credentials),
    ahead: u64,
) -> OpenDelegation {
    let is_reclaimed = matches!(args.claim, OpenClaim::Previous(_));
    let told_now = node.attributes_known(cx.began).and_then(Result::ok);
    // Only a file's owner may set arbitrary timestamps.
    let keeps_times = kind == DelegationKind::Write
        && args.share_access & open::WANT_DELEG_TIMESTAMPS != 0
        && cx.client().is_ok_and(|client| client.ahead.times)
        && told_now.as_ref().is_some_and(|told| told.uid == user.uid);
    let given = match told_now {
        Some(told) if is_reclaimed || !cx.server.in_grace() => {
            let given = give(cx, node, (kind, user), (ahead, keeps_times), told.change);
            given.inspect(|stateid| {
                let key = node.key();
                if let Some(watch) = cx.server.files.of(key).write_watch(key, stateid) {
                    watch.check(&told);
                }
            })
        }
        // The attributes are not cached, or other clients may still reclaim the file.
        _ => Err(NoDelegation::Resource(false)),
    };
    let stateid = match given {
        Ok(stateid) => stateid,
        Err(why) => return told(args, why),
    };
    // An empty ACE: the client must send ACCESS for every user.
    let (recall, permissions) = (false, Ace { kind: 0, flag: 0, access_mask: 0, who: LimitedOpaque::default() });
    match kind {
        DelegationKind::Read => OpenDelegation::Read(ReadDelegation { stateid, recall, permissions }),
        DelegationKind::Write => {
            let space_limit = SpaceLimit::Size(ahead);
            let given = WriteDelegation { stateid, recall, space_limit, permissions };
            if keeps_times { OpenDelegation::WriteAttributes(given) } else { OpenDelegation::Write(given) }
        }
    }
}

/// Grants the calling client a delegation of an object whose change attribute is `change`.
fn give(
    cx: &Context<'_>,
    node: &FileNode,
    (kind, user): (DelegationKind, &Credentials),
    (ahead, keeps_times): (u64, bool),
    change: u64,
) -> Result<Stateid, NoDelegation> {
    // A delegation needs a back channel for its recall.
    let session = cx.session().ok().filter(|session| session.back.is_up()).ok_or(NoDelegation::Resource(false))?;
    let key = node.key();
    let (client, user, node) = (session.client.id, user.clone(), node.clone());
    let applicant = Applicant { client, user, node, kind, ahead, keeps_times, change };
    let given = cx.server.files.of(key).delegate(key, applicant, cx.server.now());
    if matches!(given, Err(NoDelegation::Resource(_))) {
        recalls::make_room(cx.server, client, key);
    }
    let stateid = given?;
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
pub async fn of_directory(cx: &mut Context<'_>) -> Result<GetDirDelegationOk, Status> {
    // After NOTSUPP, Linux stops requesting directory delegations.
    let Node::File(node) = cx.directory()?.clone() else { return Err(Status::NotSupp) };
    let node = &node;
    if cx.server.delegates(&node.export) == Delegations::Off {
        return Err(Status::NotSupp);
    }
    let change = node.attributes(cx.caller).await?.change;
    let given = match cx.server.in_grace() {
        true => Err(NoDelegation::Resource(false)),
        false => give(cx, node, (DelegationKind::Read, &cx.credentials(node)), (0, false), change),
    };
    let Ok(stateid) = given else { return Ok(GetDirDelegationOk::Unavailable(false)) };
    if !is_told(cx, node, &stateid).await {
        return Ok(GetDirDelegationOk::Unavailable(false));
    }
    let [notifications, child_attributes, directory_attributes] = [Bitmap::EMPTY; 3];
    // The READDIR cookie verifier, which is constant.
    let verifier = [0; 8];
    let given = DirDelegation { verifier, stateid, notifications, child_attributes, directory_attributes };
    Ok(GetDirDelegationOk::Granted(given))
}

/// Implements OPEN_XOR_DELEGATION (RFC 9754 §4): drops the open, which saves the client a CLOSE. Returns the
/// delegation's stateid, or `None` if the client keeps both.
pub fn in_place_of_open(
    cx: &Context<'_>,
    args: &OpenArgs,
    node: &FileNode,
    given: &OpenDelegation,
    opened: &Stateid,
) -> Option<Stateid> {
    let stateid = given.stateid()?;
    let writes = args.share_access & open::ACCESS_WRITE != 0;
    if writes && matches!(given, OpenDelegation::Read(_) | OpenDelegation::ReadAttributes(_)) {
        return None;
    }
    let is_wanted = args.share_access & open::WANT_OPEN_XOR_DELEGATION != 0 && args.share_deny == 0;
    let is_first = opened.seqid == 1 && matches!(args.claim, OpenClaim::Null(_) | OpenClaim::FileHandle);
    // The open is needed to pin a remote file at its source against removal. A small file is cached whole instead.
    let is_kept = !node.volume().is_local() && !node.file.is_small();
    if !is_wanted || !is_first || is_kept {
        return None;
    }
    let key = node.key();
    let mut files = cx.server.files.of(key);
    // The open is also needed if it pins an unlinked file.
    let is_closed = !files.keeps(key) && files.close(key, cx.client().ok()?.id, opened).is_ok();
    cx.server.metrics.delegations.spared.increment(is_closed.into());
    is_closed.then_some(stateid)
}

/// Converts delegated timestamps to ordinary ones to set. Only the holder of a delegation that includes the timestamps
/// may send them (RFC 9754 §5).
pub fn with_times(cx: &Context<'_>, key: FileKey, wanted: Attributes, stateid: &Stateid) -> Result<Attributes, Status> {
    let (accessed, modified) = (wanted.time_deleg_access, wanted.time_deleg_modify);
    if accessed.or(modified).is_none() {
        return Ok(wanted);
    }
    let is_twice = accessed.is_some() && wanted.time_access_set.is_some()
        || modified.is_some() && wanted.time_modify_set.is_some();
    if is_twice {
        return Err(Status::Inval);
    }
    cx.server.files.of(key).keeps_times(key, cx.client()?.id, &cx.real_stateid(stateid)?)?;
    Ok(Attributes {
        time_access_set: accessed.map(SetTime::ClientTime).or(wanted.time_access_set),
        time_modify_set: modified.map(SetTime::ClientTime).or(wanted.time_modify_set),
        time_deleg_access: None,
        time_deleg_modify: None,
        ..wanted
    })
}

/// Validates the delegation stateid in an OPEN claim.
pub fn judge_claim(cx: &Context<'_>, stateid: &Stateid) -> Result<(), Status> {
    cx.server.files.of_stateid(stateid)?.test(cx.client()?.id, stateid)
}

pub fn give_back(cx: &Context<'_>, args: &DelegReturnArgs) -> Result<(), Status> {
    let stateid = cx.real_stateid(&args.stateid)?;
    let client = cx.client()?.id;
    let held = cx.server.files.of_stateid(&stateid)?.return_delegation(client, &stateid, cx.server.now())?;
    cx.server.files.returned.notify_waiters();
    delegations::returned(cx.server.keepers(), &held, false);
    cx.server.metrics.delegations.returned.increment(1);
    Ok(())
}

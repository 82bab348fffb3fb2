//! OPEN (RFC 8881 §18.16).

use std::sync::Arc;

use forebay_proto::nfs4::{
    Attr, Attributes, Bitmap, ChangeInfo, Fattr, Stateid, Status, open,
    ops::open::{CreateHow, OpenArgs, OpenClaim, OpenDelegation, OpenHow, OpenOk},
};
use forebay_vfs::{AccessMask, Credentials, SetAttributes};

use super::{
    Context, EXPIRY_TRIES, Now, ahead, authorize, changes, delegations, durable,
    exclusive::{self, Mark, with_times},
    kept, recalls, regular, wall,
};
use crate::{
    files::{FileNode, Node, attributes, names},
    shared::locks::{Refusal, SharedLocks},
    state::{
        FileKey,
        clients::ClientShared,
        files::{Conflict, Denied, Need, OpenRequest, ShareBits},
        recovery,
    },
};

/// A file found or made, and what that changed.
pub(super) struct Found {
    pub(super) node: FileNode,
    /// The directory that got a new name.
    pub(super) changed: Option<FileNode>,
    created: bool,
    change: ChangeInfo,
    attributes_set: Bitmap,
    pub(super) truncate: bool,
}

/// A file that is there, by its name, that nobody denies: everything else is left to [`run`], also to say why not.
pub(crate) fn now(cx: &mut Context<'_>, args: &OpenArgs) -> Now<OpenOk> {
    let (OpenClaim::Null(name), OpenHow::NoCreate) = (&args.claim, &args.how) else { return None };
    let (access, client) = judge(cx, args).ok()?;
    let Ok(Node::File(directory)) = cx.directory() else { return None };
    let user = cx.credentials(directory);
    let (file, change) = directory.lookup_to_open_now(&user, names::judge(name).ok()?)?.ok()?;
    let node = cx.server.namespace.known_node(&directory.export, file)?;
    regular(&node).ok()?;
    if access & open::ACCESS_WRITE != 0 {
        node.export.writable().ok()?;
    }
    let looked = ahead::look_now(cx, &node, &user)?.ok()?;
    if permits(looked.may, access) != (true, true) {
        return None;
    }
    if delegations::must_ask(cx, args, &node) {
        return None;
    }
    let request = request(args, &client, &node, &user);
    let key = node.key();
    if cx.server.shared_locks().is_some() {
        let (_, denied) = cx.server.files.of(key).open_bits(key, request.client, &request.owner);
        if denied | request.deny != 0 {
            return None;
        }
    }
    let stateid = open_here(cx, key, &request).ok()?;
    // Else all that the client or the export had goes, and this with it.
    if !cx.server.has_client(&client) || !cx.server.namespace.serves(&node.export) {
        return None;
    }
    let change = ChangeInfo { atomic: false, before: change, after: change };
    let delegation = delegations::offer_now(cx, args, &node, &user);
    // A client goes on believing what it is told with a delegation: that must have been so after it was given.
    if matches!(delegation, OpenDelegation::None | OpenDelegation::NoneExtended(_)) {
        cx.looked = Some(looked);
    }
    Some(opened(cx, args, unchanged(node, change), (stateid, delegation), user))
}

pub async fn run(cx: &mut Context<'_>, args: OpenArgs) -> Result<OpenOk, Status> {
    let (access, client) = judge(cx, &args)?;
    let reclaim = matches!(args.claim, OpenClaim::Previous(_));
    let found = find(cx, &args).await?;
    let node = &found.node;
    if access & open::ACCESS_WRITE != 0 {
        node.export.writable()?;
    }
    if let Some(directory) = &found.changed {
        durable(cx, [directory]).await?;
    }
    let credentials = cx.credentials(node);
    if !found.created {
        // Who reclaims, or tells what it opened by a delegation, had the file open already, maybe with a mode that did not bind its owner then.
        let had_it =
            reclaim || matches!(args.claim, OpenClaim::DelegateCurrent(_) | OpenClaim::DelegateCurrentFileHandle(_));
        if !had_it || node.attributes(cx.caller).await?.uid != credentials.uid {
            permit(cx, node, access).await?;
        }
    }
    let writes = access & open::ACCESS_WRITE != 0;
    let mut _change = None;
    if found.truncate && !writes {
        // Cutting the file is a write that the open itself does not ask for.
        authorize(cx, node, &Stateid::ANONYMOUS, open::ACCESS_WRITE).await?;
        _change = changes::change(cx, node).await?;
    }
    let stateid =
        reserve(cx, node, request(&args, &client, node, &credentials)).await.map_err(|status| match status {
            Status::ShareDenied if reclaim => Status::ReclaimConflict,
            status => status,
        })?;
    if found.truncate {
        let truncate = SetAttributes { size: Some(0), ..SetAttributes::default() };
        if let Err(error) = node.set_attributes(cx.caller, &truncate, writes).await {
            // Only what this OPEN opened is taken back: an open the owner had before stays.
            let key = found.node.key();
            if stateid.seqid == 1 {
                cx.server.files.of(key).close(key, client.id, &stateid)?;
            }
            return Err(error);
        }
    }
    let delegation = delegations::offer(cx, &args, &found.node, &credentials).await;
    opened(cx, &args, found, (stateid, delegation), credentials)
}

/// What is asked for, and who asks; an error if it makes no sense, or must wait for others to reclaim what they had.
fn judge(cx: &Context<'_>, args: &OpenArgs) -> Result<(ShareBits, Arc<ClientShared>), Status> {
    const KNOWN: u32 = open::ACCESS_BOTH
        | open::WANT_DELEG_MASK
        | open::WANT_SIGNAL_DELEG_WHEN_RESRC_AVAIL
        | open::WANT_PUSH_DELEG_WHEN_UNCONTENDED
        | open::WANT_DELEG_TIMESTAMPS
        | open::WANT_OPEN_XOR_DELEGATION;
    let access = args.share_access & 3;
    if access == 0 || args.share_access & !KNOWN != 0 || args.share_deny > 3 {
        return Err(Status::Inval);
    }
    let client = cx.client()?.clone();
    let reclaim = matches!(args.claim, OpenClaim::Previous(_));
    recovery::judge(&client, reclaim, cx.server.in_grace_for(&client, args.share_deny != 0))?;
    Ok((access, client))
}

fn request(args: &OpenArgs, client: &ClientShared, node: &FileNode, user: &Credentials) -> OpenRequest {
    let (owner, access) = (args.owner.owner.as_bytes().clone(), args.share_access & 3);
    OpenRequest { client: client.id, owner, access, deny: args.share_deny, uid: user.uid, fsid: node.fsid }
}

/// The file is open: it is the current one, and stays usable whatever becomes of its names.
fn opened(
    cx: &mut Context<'_>,
    args: &OpenArgs,
    found: Found,
    (stateid, delegation): (Stateid, OpenDelegation),
    user: Credentials,
) -> Result<OpenOk, Status> {
    kept::opened(cx.server, &found.node, user, args.share_access & open::ACCESS_READ != 0);
    let (change, attributes_set) = (found.change, found.attributes_set);
    let in_place = delegations::in_place_of_open(cx, args, &found.node, &delegation, &stateid);
    cx.set_current(Node::File(found.node));
    cx.set_stateid(in_place.unwrap_or(stateid));
    let notifies = if cx.session()?.back.is_up() { open::RESULT_MAY_NOTIFY_LOCK } else { 0 };
    let (stateid, no_open) = match in_place {
        Some(_) => (Stateid::ANONYMOUS, open::RESULT_NO_OPEN_STATEID),
        None => (stateid, 0),
    };
    let flags = open::RESULT_LOCKTYPE_POSIX | notifies | no_open;
    Ok(OpenOk { stateid, change, flags, attributes_set, delegation })
}

async fn reserve(cx: &Context<'_>, node: &FileNode, request: OpenRequest) -> Result<Stateid, Status> {
    let key = node.key();
    let shared = cx.server.shared_locks();
    let mut is_current = shared.is_none();
    for _ in 0..EXPIRY_TRIES {
        let denying = match shared {
            Some(shared) => reserve_for_all(cx, shared, node, &request).await?,
            None => None,
        };
        let result = open_here(cx, key, &request);
        if let (Some(before), Err(_), Some(shared)) = (denying, &result, shared) {
            shared.restore(key, (request.client, &request.owner), before).await?;
        }
        match result {
            Ok(stateid) => {
                cx.server.is_still_here(cx.client()?).await?;
                // Its export went meanwhile, and so did everybody's opens of it.
                if !cx.server.namespace.serves(&node.export) {
                    let freed = cx.server.files.release_file_systems(&[node.fsid].into());
                    cx.server.give_up_freed(&freed).await;
                    return Err(Status::Stale);
                }
                return Ok(stateid);
            }
            Err(Conflict::Status(status)) => return Err(status),
            Err(Conflict::Delegated) => {
                recalls::make_way(cx, &[key], Need::of_open(request.access, request.deny)).await?;
            }
            // Who denied it may have closed the file at another node, and this one has not heard of it yet.
            Err(Conflict::Held(..)) if !is_current => {
                cx.server.plane.catch_up().await.map_err(|_| Status::Delay)?;
                is_current = true;
            }
            Err(Conflict::Held(holder, _)) => cx.server.conflict(holder, Status::ShareDenied).await?,
        }
    }
    Err(Status::Delay)
}

fn open_here(cx: &Context<'_>, key: FileKey, request: &OpenRequest) -> Result<Stateid, Conflict> {
    let mut files = cx.server.files.of(key);
    // Under the table's lock: who denies and asks this node afterwards finds the open.
    let shared = cx.server.shared_locks();
    let denied = shared.and_then(|shared| shared.denies(key, request.client, &request.owner, request.access));
    match denied {
        Some(holder) => Err(Conflict::Held(holder, Denied::Share)),
        None => files.open(key, request.clone()),
    }
}

/// In a cluster: an open that denies something, by what it asks for or by what its owner has already, is made known to all first.
async fn reserve_for_all(
    cx: &Context<'_>,
    shared: &SharedLocks,
    node: &FileNode,
    request: &OpenRequest,
) -> Result<Option<(ShareBits, ShareBits)>, Status> {
    let key = node.key();
    let before = cx.server.files.of(key).open_bits(key, request.client, &request.owner);
    let (access, deny) = (before.0 | request.access, before.1 | request.deny);
    if deny == 0 {
        return Ok(None);
    }
    if !changes::clear_elsewhere(cx, node).await {
        return Err(Status::Delay);
    }
    let reserved = shared.reserve(key, (request.client, &request.owner), (access, deny)).await;
    let Err(refusal) = reserved else { return Ok(Some(before)) };
    shared.restore(key, (request.client, &request.owner), before).await?;
    match refusal {
        Refusal::Status(status) => Err(status),
        Refusal::Held(_) => Err(Status::ServerFault),
        Refusal::Shared(holder) => {
            if shared.expire(cx.server, holder).await {
                Err(Status::Delay)
            } else {
                Err(Status::ShareDenied)
            }
        }
    }
}

/// Whether what is to be read and what is to be written may be. As with open(2), but that a program that may only be run may be
/// read: the client must load it.
fn permits(may: AccessMask, access: ShareBits) -> (bool, bool) {
    let read = access & open::ACCESS_READ == 0 || may.read || (may.execute && access == open::ACCESS_READ);
    (read, access & open::ACCESS_WRITE == 0 || may.write)
}

async fn permit(cx: &Context<'_>, node: &FileNode, access: ShareBits) -> Result<(), Status> {
    match permits(node.access(cx.caller).await?, access) {
        (true, true) => Ok(()),
        (true, false) => Err(node.why_not_written(cx.caller).await),
        _ => Err(Status::Access),
    }
}

async fn find(cx: &Context<'_>, args: &OpenArgs) -> Result<Found, Status> {
    match &args.claim {
        OpenClaim::Null(name) => {
            let name = names::judge(name)?;
            match &args.how {
                OpenHow::NoCreate => by_name(cx, name).await,
                OpenHow::Create(how) => create(cx, name, how).await,
            }
        }
        OpenClaim::FileHandle | OpenClaim::Previous(_) => {
            if args.how != OpenHow::NoCreate {
                return Err(Status::Inval);
            }
            let node = regular(cx.file()?)?.clone();
            node.refresh_to_open(cx.caller).await?;
            // The client went by a name that stands for another file now, or for none: it looks the name up again.
            if args.claim == OpenClaim::FileHandle && !node.file.has_names() {
                return Err(Status::Stale);
            }
            Ok(unchanged(node, ChangeInfo::default()))
        }
        // It is asked for its delegation, and tells what it opened by it.
        OpenClaim::DelegateCurrent(claim) => {
            delegations::judge_claim(cx, &claim.stateid)?;
            by_name(cx, names::judge(&claim.name)?).await
        }
        OpenClaim::DelegateCurrentFileHandle(stateid) => {
            delegations::judge_claim(cx, stateid)?;
            Ok(unchanged(regular(cx.file()?)?.clone(), ChangeInfo::default()))
        }
        // None outlives the client that had it.
        OpenClaim::DelegatePrevious(_) | OpenClaim::DelegatePreviousFileHandle => Err(Status::ReclaimBad),
    }
}

fn unchanged(node: FileNode, change: ChangeInfo) -> Found {
    Found { node, changed: None, created: false, change, attributes_set: Bitmap::EMPTY, truncate: false }
}

pub(super) async fn by_name(cx: &Context<'_>, name: &[u8]) -> Result<Found, Status> {
    let directory = cx.directory()?;
    let namespace = &cx.server.namespace;
    let (found, now) = match directory {
        Node::File(directory) => {
            let found = directory.lookup_to_open(cx.caller, name).await;
            let (file, now) = found?;
            (Node::File(namespace.node(&directory.export, file).await?), now)
        }
        Node::Pseudo(_) => (namespace.lookup(directory, name, cx.caller).await?, 0),
    };
    let Node::File(node) = found else { return Err(Status::IsDir) };
    let node = regular(&node)?.clone();
    Ok(unchanged(node, ChangeInfo { atomic: false, before: now, after: now }))
}

pub(super) async fn create(cx: &Context<'_>, name: &[u8], how: &CreateHow) -> Result<Found, Status> {
    let directory = cx.directory_to_change()?;
    let (fattr, verifier) = match how {
        CreateHow::Unchecked(fattr) | CreateHow::Guarded(fattr) => (fattr.clone(), None),
        CreateHow::Exclusive(verifier) => (Fattr::default(), Some(*verifier)),
        CreateHow::Exclusive41(exclusive) => (exclusive.attributes.clone(), Some(exclusive.verifier)),
    };
    let wanted = Attributes::from_fattr(&fattr)?;
    let mut set = attributes::to_set(&wanted, 0)?;
    let mut attributes_set = attributes::set_mask(&wanted);
    if verifier.is_some() && (set.accessed.is_some() || set.modified.is_some()) {
        return Err(Status::Inval);
    }
    let marked = verifier.map(|verifier| {
        let mark = Mark::new(verifier, cx.client().map_or(0, |client| client.digest));
        (mark, mark.times(wall()))
    });
    if let Some((_, times)) = marked {
        set = with_times(set, times);
    }
    set.mode.get_or_insert(0o600);
    let guarded = matches!(how, CreateHow::Guarded(_));
    let begun = changes::new_name(cx, directory, name).await?;
    let made = directory.create(cx.caller, name, guarded, &set).await?;
    let (file, created, change) = made;
    if created && begun.is_none() && cx.server.files.are_delegated() {
        // The name was there a moment ago.
        recalls::make_way(cx, &[directory.key()], Need::Change).await?;
    }
    let node = cx.server.namespace.node(&directory.export, file).await?;
    regular(&node)?;
    if created {
        if let Some((mark, times)) = marked {
            let told = node.attributes_in_call(cx.caller, cx.began).await?;
            if !exclusive::are_right((told.accessed, told.modified), told.changed, times) {
                // The client sees that the times hold its verifier, and sets them right after.
                node.set_attributes(cx.caller, &with_times(SetAttributes::default(), mark.plain()), true).await?;
                attributes_set.insert(Attr::TimeAccess);
                attributes_set.insert(Attr::TimeModify);
            }
        }
        let changed = Some(directory.clone());
        return Ok(Found { node, changed, created, change, attributes_set, truncate: false });
    }
    match marked {
        None => {
            let truncate = set.size == Some(0);
            let attributes_set = if truncate { Bitmap::of(&[Attr::Size]) } else { Bitmap::EMPTY };
            Ok(Found { attributes_set, truncate, ..unchanged(node, change) })
        }
        Some((mark, _)) => {
            let told = node.attributes(cx.caller).await?;
            // The same request again, its reply lost: the file this very client made (RFC 8881 §18.16.3).
            if !mark.is_on((told.accessed, told.modified)) || told.size != set.size.unwrap_or(0) {
                return Err(Status::Exist);
            }
            // Times can look like a verifier: of a stranger's file the permissions decide.
            let created = told.uid == cx.uid(&node);
            Ok(Found { node, changed: Some(directory.clone()), created, change, attributes_set, truncate: false })
        }
    }
}

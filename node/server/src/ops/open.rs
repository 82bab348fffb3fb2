//! OPEN (RFC 8881 §18.16).

use std::sync::Arc;

use forebay_proto::nfs4::{
    Attr, Attributes, Bitmap, ChangeInfo, Fattr, Stateid, Status, open,
    ops::open::{CreateHow, OpenArgs, OpenClaim, OpenDelegation, OpenHow, OpenOk},
};
use forebay_vfs::{
    AccessMask, Credentials, SetAttributes, SetTime, SourceError, Time,
    volume::{self, Use},
};
use futures_util::future::OptionFuture;

use super::{
    Context, EXPIRY_TRIES, FastResult, authorize, break_delegation, confirmation, delegations,
    exclusive::{self, Mark, set_times},
    open_pin, recalls, regular, sync_mutated, visits, wall_clock,
};
use crate::{
    cluster_state::locks::Refusal,
    files::{ExportObject, Node, attributes, names},
    server::locks::{Release, Reservation},
    state::{
        StateKey,
        clients::ClientShared,
        files::{Conflict, Denied, OpenRequest, ShareBits},
        openings::Target,
        recovery,
    },
};

/// A kind of access to a file's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
}

/// The file that an OPEN found or created.
pub(super) struct Found {
    pub(super) node: ExportObject,
    /// The directory that got a new name.
    pub(super) changed: Option<ExportObject>,
    pub(super) created: bool,
    pub(super) change: ChangeInfo,
    attributes_set: Bitmap,
    pub(super) truncate: bool,
}

/// The fast path, for a conflict-free open of an existing file by name. All else, including errors, is left to [`run`].
pub(crate) fn run_now(cx: &mut Context<'_>, args: &OpenArgs) -> FastResult<OpenOk> {
    let (OpenClaim::Null(name), OpenHow::NoCreate) = (&args.claim, &args.how) else { return None };
    let (access, client) = validate(cx, args).ok()?;
    let Ok(Node::File(directory)) = cx.directory() else { return None };
    // A writer may need fresher attributes than a reader.
    if access & open::ACCESS_WRITE != 0 && !directory.volume().is_local() {
        return None;
    }
    let user = cx.credentials(directory);
    let call = cx.call(Use::Open);
    let volume::Found { object: file, change } =
        directory.lookup_now(&user, names::validate(name).ok()?, call)?.ok()?;
    let node = cx.server.namespace.cached_node(&directory.export, file)?;
    regular(&node).ok()?;
    if access & open::ACCESS_WRITE != 0 {
        node.export.writable().ok()?;
    }
    let rights = node.access_now(&user, call)?.ok()?;
    if denied_access(rights.may, access).is_some() {
        return None;
    }
    if delegations::needs_rpc(cx, args, &node) {
        return None;
    }
    let request = request(args, &client, &node, &user);
    let key = node.key();
    let (_, denied) = cx.server.files.of(key).open_bits(key, request.client, &request.owner);
    if denied | request.deny != 0 {
        return None;
    }
    let stateid = open_locally(cx, key, &request).ok()?;
    // The client or the export was removed concurrently, and its state is being freed.
    if !cx.server.has_client(&client) || !cx.server.namespace.serves(&node.export) {
        return None;
    }
    let change = ChangeInfo { atomic: false, before: change, after: change };
    let delegation = delegations::offer_now(cx, args, &node, &user);
    // Reuse these attributes only without a delegation. With one, the client must get attributes from after the grant.
    if matches!(delegation, OpenDelegation::None | OpenDelegation::NoneExtended(_)) {
        cx.cached_access = Some(Box::new(rights));
    }
    Some(complete(cx, args, unchanged(node, change), stateid, delegation, user))
}

pub async fn run(cx: &mut Context<'_>, args: OpenArgs) -> Result<OpenOk, Status> {
    let (access, client) = validate(cx, &args)?;
    let reclaim = matches!(args.claim, OpenClaim::Previous(_));
    let opening = target(cx, &args).map(|target| cx.server.openings.begin(target));
    let writes = access & open::ACCESS_WRITE != 0;
    let open_first = |node| Box::pin(open_pin::open_first(cx.server, node, cx.credentials(node), writes));
    // The source's OPEN travels beside the check if the file is known, and else after it. A check brings a small file's data.
    let is_certain = |node: &&ExportObject| if writes { node.export.writable().is_ok() } else { !node.file.is_small() };
    let known = cx.file().and_then(regular).ok().filter(|_| args.claim == OpenClaim::FileHandle).filter(is_certain);
    let early = OptionFuture::from(known.filter(|it| open_pin::is_due_first(it, writes)).map(open_first));
    let (found, early) = tokio::join!(find(cx, &args), early);
    let found = found?;
    cx.observe_creation(found.created, found.truncate);
    let node = &found.node;
    if access & open::ACCESS_WRITE != 0 {
        node.export.writable()?;
    }
    if let Some(directory) = &found.changed {
        sync_mutated(cx, [directory]).await?;
    }
    let credentials = cx.credentials(node);
    if !found.created {
        // With a reclaim or a delegation claim the file was already open, and its owner may have changed the mode
        // since.
        let was_open =
            reclaim || matches!(args.claim, OpenClaim::DelegateCurrent(_) | OpenClaim::DelegateCurrentFileHandle(_));
        if !was_open || !node.is_owner(credentials.uid, &node.attributes(cx.caller).await?) {
            check_access(cx, node, access).await?;
        }
    }
    let is_new_open = !found.created && matches!(args.claim, OpenClaim::Null(_) | OpenClaim::FileHandle);
    let pin = match early {
        Some(pin) => pin?,
        None if is_new_open && open_pin::is_due_first(node, writes) => {
            Box::pin(open_pin::open_first(cx.server, node, credentials.clone(), writes)).await?
        }
        None => None,
    };
    let mut _guard = None;
    if found.truncate && !writes {
        // Truncation is a write, which the open's access mode does not cover.
        authorize(cx, node, &Stateid::ANONYMOUS, open::ACCESS_WRITE).await?;
        _guard = break_delegation::begin(cx, node).await?;
    }
    let stateid =
        reserve(cx, node, request(&args, &client, node, &credentials)).await.map_err(|status| match status {
            Status::ShareDenied if reclaim => Status::ReclaimConflict,
            status => status,
        })?;
    for pin in opening.and_then(|opening| opening.finish(node.key())).into_iter().chain(pin) {
        open_pin::share(cx.server, node.key(), &pin);
    }
    if found.truncate {
        let truncate = SetAttributes { size: Some(0), ..SetAttributes::default() };
        if let Err(error) = node.set_attributes(cx.caller, &truncate, writes).await {
            // Undo only a new open. One that the open-owner already had stays.
            let key = found.node.key();
            if stateid.seqid == 1 {
                cx.server.files.of(key).close(key, client.id, &stateid)?;
            }
            return Err(error);
        }
    }
    let delegation = delegations::offer(cx, &args, &found.node, &credentials).await;
    complete(cx, &args, found, stateid, delegation, credentials)
}

fn target(cx: &Context<'_>, args: &OpenArgs) -> Option<Target> {
    let current = cx.file().ok()?.key();
    Some(match &args.claim {
        OpenClaim::Null(name) => Target::name(current, names::validate(name).ok()?),
        OpenClaim::DelegateCurrent(claim) => Target::name(current, names::validate(&claim.name).ok()?),
        _ => Target::file(current),
    })
}

/// Validates the share bits and applies the grace period. Returns the access bits and the client.
fn validate(cx: &Context<'_>, args: &OpenArgs) -> Result<(ShareBits, Arc<ClientShared>), Status> {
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
    recovery::check_grace(&client, reclaim, cx.server.in_grace_for(&client, args.share_deny != 0))?;
    Ok((access, client))
}

fn request(args: &OpenArgs, client: &ClientShared, node: &ExportObject, user: &Credentials) -> OpenRequest {
    let (owner, access) = (args.owner.owner.as_bytes().clone(), args.share_access & 3);
    OpenRequest { client: client.id, owner, access, deny: args.share_deny, uid: user.uid, fsid: node.fsid }
}

/// Completes an OPEN: pins the file, sets the current filehandle and stateid, and builds the result.
fn complete(
    cx: &mut Context<'_>,
    args: &OpenArgs,
    found: Found,
    stateid: Stateid,
    delegation: OpenDelegation,
    user: Credentials,
) -> Result<OpenOk, Status> {
    let client = cx.client().ok().map(|client| client.id);
    let is_reading =
        matches!(args.claim, OpenClaim::Null(_) | OpenClaim::FileHandle) && args.share_access & open::ACCESS_WRITE == 0;
    let confirmation = is_reading.then(|| confirmation::begin(cx, &found.node, &user)).flatten();
    if let Some(client) = client.filter(|_| confirmation.is_some() || stateid.seqid != 1) {
        let key = found.node.key();
        cx.server.files.of(key).set_confirmation(key, client, &stateid, confirmation);
    }
    visits::on_open(cx, &found.node, || {
        let key = found.node.key();
        stateid.seqid == 1 && client.is_some_and(|client| cx.server.files.of(key).is_last_open(key, client, &stateid))
    });
    open_pin::on_open_by(cx.server, &found.node, (client, user), args.share_access);
    let (change, attributes_set) = (found.change, found.attributes_set);
    let replacement = delegations::replace_open(cx, args, &found.node, &delegation, &stateid);
    cx.set_current(Node::File(found.node));
    cx.set_stateid(replacement.unwrap_or(stateid));
    let notifies = if cx.session()?.back.is_up() { open::RESULT_MAY_NOTIFY_LOCK } else { 0 };
    let (stateid, no_open) = match replacement {
        Some(_) => (Stateid::ANONYMOUS, open::RESULT_NO_OPEN_STATEID),
        None => (stateid, 0),
    };
    let flags = open::RESULT_LOCKTYPE_POSIX | notifies | no_open;
    Ok(OpenOk { stateid, change, flags, attributes_set, delegation })
}

async fn reserve(cx: &Context<'_>, node: &ExportObject, request: OpenRequest) -> Result<Stateid, Status> {
    let key = node.key();
    let (locks, mut is_current) = (cx.server.locks(), false);
    for _ in 0..EXPIRY_TRIES {
        let before = reserve_share(cx, node, &request).await?;
        let result = open_locally(cx, key, &request);
        if let (Some(before), Err(_)) = (before, &result) {
            cx.server.release(key, Release::Share(before)).await?;
        }
        match result {
            Ok(stateid) => {
                cx.server.ensure_client_present(cx.client()?).await?;
                // The export was removed meanwhile, so release this open like all its others.
                if !cx.server.namespace.serves(&node.export) {
                    let freed = cx.server.files.release_file_systems(&[node.fsid].into());
                    cx.server.release_freed(&freed).await;
                    return Err(Status::Stale);
                }
                return Ok(stateid);
            }
            Err(Conflict::Status(status)) => return Err(status),
            Err(Conflict::Delegated) => {
                recalls::recall_conflicting(cx, &[key]).await?;
            }
            // The share reservation may have been released at another node, and this replica may be lagging.
            Err(Conflict::Held(..)) if !is_current => {
                locks.catch_up().await?;
                is_current = true;
            }
            Err(Conflict::Held(holder, _)) => cx.server.resolve_conflict(holder, Status::ShareDenied).await?,
        }
    }
    Err(Status::Delay)
}

fn open_locally(cx: &Context<'_>, key: StateKey, request: &OpenRequest) -> Result<Stateid, Conflict> {
    let mut files = cx.server.files.of(key);
    // Checked under the table's lock, so that a concurrent share reservation either is seen here or finds this open.
    match cx.server.locks().denies(key, request.client, &request.owner, request.access) {
        Some(holder) => Err(Conflict::Held(holder, Denied::Share)),
        None => files.open(key, request.clone()),
    }
}

/// Reserves the open's share if it has a deny mode, new or existing. Returns the previous reservation for a rollback.
async fn reserve_share<'a>(
    cx: &Context<'_>,
    node: &ExportObject,
    request: &'a OpenRequest,
) -> Result<Option<Reservation<'a>>, Status> {
    let (key, locks) = (node.key(), cx.server.locks());
    let bits = cx.server.files.of(key).open_bits(key, request.client, &request.owner);
    let before = Reservation { client: request.client, owner: &request.owner, bits };
    let (access, deny) = (bits.0 | request.access, bits.1 | request.deny);
    if deny == 0 {
        return Ok(None);
    }
    if !break_delegation::recall_all(cx, node).await {
        return Err(Status::Delay);
    }
    let Err(refusal) = locks.reserve(key, Reservation { bits: (access, deny), ..before }).await else {
        return Ok(Some(before));
    };
    cx.server.release(key, Release::Share(before)).await?;
    Err(match refusal {
        Refusal::Status(status) => status,
        Refusal::Held(_) => Status::ServerFault,
        Refusal::Shared(holder) if locks.expire(cx.server, holder).await => Status::Delay,
        Refusal::Shared(_) => Status::ShareDenied,
    })
}

/// Returns the first of read and write access that is requested and not permitted. Unlike with open(2), execute
/// permission allows reading, because the client must load the program.
fn denied_access(rights: AccessMask, access: ShareBits) -> Option<Access> {
    let may_read = rights.read || (rights.execute && access == open::ACCESS_READ);
    if access & open::ACCESS_READ != 0 && !may_read {
        Some(Access::Read)
    } else if access & open::ACCESS_WRITE != 0 && !rights.write {
        Some(Access::Write)
    } else {
        None
    }
}

async fn check_access(cx: &Context<'_>, node: &ExportObject, access: ShareBits) -> Result<(), Status> {
    let purpose = if access & open::ACCESS_WRITE == 0 { Use::Open } else { Use::OpenToWrite };
    let rights = node.access_for(cx.caller, cx.call(purpose)).await?;
    match denied_access(rights, access) {
        None => Ok(()),
        Some(Access::Read) => Err(Status::Access),
        Some(Access::Write) => Err(node.write_denied_status(cx.caller).await),
    }
}

async fn find(cx: &Context<'_>, args: &OpenArgs) -> Result<Found, Status> {
    let writes = args.share_access & open::ACCESS_WRITE != 0;
    match &args.claim {
        OpenClaim::Null(name) => {
            let name = names::validate(name)?;
            match &args.how {
                OpenHow::NoCreate => by_name(cx, name, if writes { Access::Write } else { Access::Read }).await,
                OpenHow::Create(how) => create(cx, name, how, None).await,
            }
        }
        OpenClaim::FileHandle | OpenClaim::Previous(_) => {
            if args.how != OpenHow::NoCreate {
                return Err(Status::Inval);
            }
            let node = regular(cx.file()?)?.clone();
            let purpose = match args.claim {
                OpenClaim::FileHandle if writes => Use::OpenToWrite,
                OpenClaim::FileHandle => Use::Open,
                // The file was open all along, so the source has nothing to recall.
                _ => Use::Ask,
            };
            if !node.volume().is_local() {
                node.volume().attributes(&cx.credentials(&node), &node.file, purpose.now()).await?;
            }
            // The client used a name that no longer resolves to this file. STALE makes it look the name up again.
            if args.claim == OpenClaim::FileHandle && !node.file.has_names() {
                return Err(Status::Stale);
            }
            Ok(unchanged(node, ChangeInfo::default()))
        }
        // During a recall, the client registers the opens that it made locally under the delegation.
        OpenClaim::DelegateCurrent(claim) => {
            delegations::check_claim(cx, &claim.stateid)?;
            by_name(cx, names::validate(&claim.name)?, Access::Read).await
        }
        OpenClaim::DelegateCurrentFileHandle(stateid) => {
            delegations::check_claim(cx, stateid)?;
            Ok(unchanged(regular(cx.file()?)?.clone(), ChangeInfo::default()))
        }
        // Delegations do not survive a client restart.
        OpenClaim::DelegatePrevious(_) | OpenClaim::DelegatePreviousFileHandle => Err(Status::ReclaimBad),
    }
}

fn unchanged(node: ExportObject, change: ChangeInfo) -> Found {
    Found { node, changed: None, created: false, change, attributes_set: Bitmap::EMPTY, truncate: false }
}

pub(super) async fn by_name(cx: &Context<'_>, name: &[u8], access: Access) -> Result<Found, Status> {
    let directory = cx.directory()?;
    let namespace = &cx.server.namespace;
    let (found, change) = match directory {
        Node::File(directory) => {
            let purpose = if access == Access::Write { Use::OpenToWrite } else { Use::Open };
            let found = directory.lookup_for(cx.caller, name, cx.call(purpose)).await;
            let volume::Found { object: file, change } =
                found.map_err(|error| if error == SourceError::MOVED { Status::IsDir } else { error.into() })?;
            (Node::File(namespace.node(&directory.export, file).await?), change)
        }
        Node::Pseudo(_) => (namespace.lookup(directory, name, cx.caller).await?, 0),
    };
    let Node::File(node) = found else { return Err(Status::IsDir) };
    let node = regular(&node)?.clone();
    Ok(unchanged(node, ChangeInfo { atomic: false, before: change, after: change }))
}

pub(super) async fn create(
    cx: &Context<'_>,
    name: &[u8],
    how: &CreateHow,
    atime: Option<Time>,
) -> Result<Found, Status> {
    let directory = cx.directory_to_change()?;
    let (fattr, verifier) = match how {
        CreateHow::Unchecked(fattr) | CreateHow::Guarded(fattr) => (fattr.clone(), None),
        CreateHow::Exclusive(verifier) => (Fattr::default(), Some(*verifier)),
        CreateHow::Exclusive41(exclusive) => (exclusive.attributes.clone(), Some(exclusive.verifier)),
    };
    let requested = attributes::map_owners(cx.server.id_map(), Attributes::from_fattr(&fattr)?).await;
    let mut set = attributes::to_set(&requested, 0)?;
    let mut attributes_set = attributes::set_mask(&requested);
    if verifier.is_some() && (set.accessed.is_some() || set.modified.is_some()) {
        return Err(Status::Inval);
    }
    let now = wall_clock();
    let marked = verifier.map(|verifier| {
        let mark = Mark::new(verifier, cx.peer.digest(cx.caller.machine()));
        (mark, mark.atime(now))
    });
    if let Some((_, atime)) = marked {
        (set.accessed, set.modified) = (Some(SetTime::To(atime)), Some(SetTime::Now));
    }
    set.mode.get_or_insert(0o600);
    set.accessed = set.accessed.or(atime.map(SetTime::To));
    let guarded = matches!(how, CreateHow::Guarded(_));
    let guard = break_delegation::begin_create(cx, directory, name).await?;
    let result = directory.create(cx.caller, name, guarded, &set).await?;
    let (file, created, change) = result;
    if created && guard.is_none() && cx.server.files.has_delegations() {
        // The name existed a moment ago, so the directory's delegations were not recalled.
        recalls::recall_conflicting(cx, &[directory.key()]).await?;
    }
    let node = cx.server.namespace.node(&directory.export, file).await?;
    regular(&node)?;
    if created {
        if let Some((mark, atime)) = marked {
            let attrs = node.attributes_for(cx.caller, cx.call(Use::Attributes)).await?;
            if !exclusive::is_stored_exactly((attrs.accessed, attrs.changed), (atime, now)) {
                match node.set_attributes(cx.caller, &set_times(mark.plain()), true).await {
                    // Report that the times store the verifier, so that the client sets them afterwards.
                    Ok(_) => [Attr::TimeAccess, Attr::TimeModify].into_iter().for_each(|it| attributes_set.insert(it)),
                    // The creator has not become the owner.
                    Err(Status::Perm) => {}
                    Err(status) => return Err(status),
                }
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
            let attrs = node.attributes(cx.caller).await?;
            // Succeed only for a retransmission that finds the file which this client created (RFC 8881 §18.16.3).
            if !mark.is_on((attrs.accessed, attrs.modified)) || attrs.size != set.size.unwrap_or(0) {
                return Err(Status::Exist);
            }
            // Timestamps can match by chance, so permissions are still checked for another user's file.
            let created = node.is_owner(cx.uid(&node), &attrs);
            Ok(Found { node, changed: Some(directory.clone()), created, change, attributes_set, truncate: false })
        }
    }
}

//! Imposes a profile on NFSv4 COMPOUNDs.
//!
//! To refuse an operation, the model forwards only those before it, and appends the refusal to the real reply.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use forebay_proto::{
    limits::FILEHANDLE_MAX,
    nfs4::{
        Attr, Attributes, Bitmap, CompoundHeader, Fattr, FileHandle, Op, OpNumber, OpReply, SessionId, Stateid, Status,
        acl::ACL, attr::Principal,
    },
    xdr::{Opaque, Xdr},
};

use super::{Model, Profile};

const DOMAIN: &str = "model.test";
/// The filer's users, each with a group of the same name and ID. Debian knows all but the last.
const ACCOUNTS: [(u32, &str); 5] = [(0, "root"), (1, "daemon"), (2, "bin"), (3, "sys"), (7000, "filer-only")];
const OWNERS: [Attr; 2] = [Attr::Owner, Attr::OwnerGroup];
/// Room for everything in a COMPOUND except its payload.
const OVERHEAD_BYTES: u32 = 4096;
/// A minor version that the real server refuses.
const UNKNOWN_MINOR_VERSION: u32 = 99;

#[derive(Debug, Default)]
pub(super) struct State {
    /// The last mode that the real server has reported, by its filehandle.
    modes: HashMap<Vec<u8>, u32>,
    /// The connection that each session has used last.
    connections: HashMap<SessionId, Weak<()>>,
}

/// A forwarded COMPOUND.
#[derive(Debug)]
pub(super) struct Compound {
    pub(super) header: CompoundHeader,
    pub(super) ops: Vec<Op>,
    refusal: Option<(OpNumber, Status)>,
}

/// Changes a call before the real server gets it. `connection` lives as long as the call's connection.
pub(super) fn edit_call(
    model: &mut Model,
    (connection, uid): (&Arc<()>, u32),
    mut header: CompoundHeader,
    mut ops: Vec<Op>,
) -> Compound {
    if header.minor_version > model.profile.minor_version_max {
        header.minor_version = UNKNOWN_MINOR_VERSION;
    }
    let mut current = None;
    let refused = ops.iter_mut().enumerate().find_map(|(index, op)| {
        let status = edit_op(model, (connection, uid), &mut current, op).err()?;
        Some((index, (op.number(), status)))
    });
    ops.truncate(refused.map_or(ops.len(), |(index, _)| index));
    header.operations = ops.len() as u32;
    Compound { header, ops, refusal: refused.map(|(_, refusal)| refusal) }
}

fn edit_op(
    model: &mut Model,
    (connection, uid): (&Arc<()>, u32),
    current: &mut Option<FileHandle>,
    op: &mut Op,
) -> Result<(), Status> {
    let profile = model.profile;
    match op {
        // All models share one real server, which must not take a node's sessions with two of them for one client.
        Op::ExchangeId(args) => {
            args.owner.owner =
                Opaque::new([profile.name.as_bytes(), &args.owner.owner].concat()).ok_or(Status::Inval)?;
        }
        Op::CreateSession(args) => {
            args.fore.max_requests = args.fore.max_requests.min(profile.slots);
            args.fore.max_response_size_cached = args.fore.max_response_size_cached.min(profile.cached_reply_max);
            for size in [&mut args.fore.max_request_size, &mut args.fore.max_response_size] {
                *size = (profile.transfer_max + OVERHEAD_BYTES).min(*size);
            }
        }
        Op::Sequence(args) if !profile.allows_trunking => {
            let before = model.nfs4.connections.insert(args.session, Arc::downgrade(connection));
            let is_same = before.and_then(|it| it.upgrade()).is_none_or(|it| Arc::ptr_eq(&it, connection));
            model.require(is_same, "a session used two connections");
        }
        Op::PutFh(args) => {
            args.handle = shorten(&profile, &args.handle).ok_or(Status::BadHandle)?;
            *current = Some(args.handle.clone());
        }
        Op::GetAttr(args) => args.attributes = supported(&profile, args.attributes),
        Op::Read(args) | Op::ReadPlus(args) => {
            model.require(args.count <= profile.transfer_max, "a READ exceeded the transfer size");
        }
        Op::Write(args) => {
            model.require(args.data.len() <= profile.transfer_max as usize, "a WRITE exceeded the transfer size");
            check_write(model, uid, current.as_ref(), args.stateid)?;
        }
        Op::SetAttr(args) => {
            if supported(&profile, args.attributes.mask) != args.attributes.mask {
                return Err(Status::AttrNotSupp);
            }
            if args.attributes.mask.has(Attr::Size) {
                check_write(model, uid, current.as_ref(), args.stateid)?;
            }
            for attr in OWNERS.into_iter().filter(|_| profile.requires_owner_names) {
                edit(&mut args.attributes, attr, |owner| id_of(&owner).map(Principal::Id).ok_or(Status::BadOwner))?;
            }
        }
        op if changes_filehandle(op) => *current = None,
        _ => {}
    }
    Ok(())
}

fn changes_filehandle(op: &Op) -> bool {
    matches!(op, Op::PutRootFh(()) | Op::Lookup(_) | Op::LookupP(()) | Op::Open(_) | Op::Create(_) | Op::RestoreFh(()))
}

/// Without the owner override, a change of data needs write permission or an open.
fn check_write(model: &mut Model, uid: u32, file: Option<&FileHandle>, stateid: Stateid) -> Result<(), Status> {
    let is_read_only = file.and_then(|file| model.nfs4.modes.get(&file[..])).is_some_and(|mode| mode & 0o222 == 0);
    if model.profile.has_owner_override || uid == 0 || stateid != Stateid::ANONYMOUS || !is_read_only {
        return Ok(());
    }
    model.refused_writes += 1;
    Err(Status::Access)
}

/// Changes the results before the node gets them.
pub(super) fn edit_reply(model: &mut Model, call: &Compound, results: &mut Vec<OpReply>) {
    let profile = model.profile;
    let (mut current, mut mode) = (None, None);
    for (op, result) in call.ops.iter().zip(results.iter_mut()) {
        match (op, result) {
            (Op::PutFh(args), _) => (current, mode) = (Some(args.handle.to_vec()), None),
            (op, _) if changes_filehandle(op) => (current, mode) = (None, None),
            (_, OpReply::GetFh(Ok(found))) => {
                current = Some(found.handle.to_vec());
                found.handle = lengthen(&profile, found.handle.clone());
            }
            (_, OpReply::GetAttr(Ok(attributes))) => {
                mode = Attributes::from_fattr(attributes).ok().and_then(|attributes| attributes.mode).or(mode);
                edit_attributes(&profile, attributes);
            }
            (_, OpReply::ReadDir(Ok(page))) => {
                page.entries.retain(|entry| profile.lists(&entry.name));
                page.entries.iter_mut().for_each(|entry| edit_attributes(&profile, &mut entry.attributes));
            }
            _ => {}
        }
        model.nfs4.modes.extend(current.clone().zip(mode));
    }
    if results.len() == call.ops.len() && results.last().is_none_or(|last| last.status() == Status::Ok) {
        results.extend(call.refusal.map(|(number, status)| OpReply::failed(number, status)));
    }
}

fn edit_attributes(profile: &Profile, attributes: &mut Fattr) {
    // An edit fails only if an ACL or `fs_locations` precedes the attribute, and nodes request those alone.
    let _ = edit(attributes, Attr::SupportedAttrs, |mask| Ok(supported(profile, mask)));
    let _ = edit(attributes, Attr::AclSupport, |kinds: u32| Ok(if profile.has_acls { kinds } else { 0 }));
    let _ = edit(attributes, Attr::FileHandle, |handle| Ok(lengthen(profile, handle)));
    for attr in [Attr::MaxRead, Attr::MaxWrite] {
        let _ = edit(attributes, attr, |size: u64| Ok(size.min(profile.transfer_max.into())));
    }
    for attr in OWNERS.into_iter().filter(|_| profile.requires_owner_names) {
        let _ = edit(attributes, attr, |owner| Ok(name_of(owner)));
    }
}

/// Replaces the value of one attribute, if it is present.
fn edit<T: Xdr>(attributes: &mut Fattr, attr: Attr, change: impl Fn(T) -> Result<T, Status>) -> Result<(), Status> {
    let mut others = attributes.clone();
    if let Some(value) = others.take(attr as u32)? {
        *attributes = others.with(attr as u32, &change(value)?)?;
    }
    Ok(())
}

fn supported(profile: &Profile, mask: Bitmap) -> Bitmap {
    let mut missing = Bitmap::EMPTY;
    if !profile.has_acls {
        missing.insert_number(ACL);
    }
    mask.without_const(missing)
}

fn name_of(owner: Principal) -> Principal {
    let account = ACCOUNTS.iter().find(|(id, _)| owner == Principal::Id(*id));
    account.and_then(|(_, name)| Opaque::new(format!("{name}@{DOMAIN}"))).map_or(owner, Principal::Name)
}

fn id_of(owner: &Principal) -> Option<u32> {
    ACCOUNTS.iter().map(|(id, _)| *id).find(|id| name_of(Principal::Id(*id)) == *owner)
}

/// The real filehandle comes last, so that handles which are cut short collide.
fn lengthen(profile: &Profile, handle: FileHandle) -> FileHandle {
    if !profile.has_long_handles {
        return handle;
    }
    let padding = FILEHANDLE_MAX - handle.len();
    Opaque::new([&vec![padding as u8; padding][..], &handle].concat()).unwrap_or(handle)
}

fn shorten(profile: &Profile, handle: &FileHandle) -> Option<FileHandle> {
    let padding = if profile.has_long_handles { usize::from(*handle.first()?) } else { 0 };
    Opaque::new(handle.get(padding..)?.to_vec())
}

//! READDIR and READDIRPLUS (RFC 1813 §3.3.16, §3.3.17).
//!
//! This module adds `.` and `..`, which NFSv4 does not list. Their cookies are 1 and 2, which no source's entry has.

use std::ops::ControlFlow;

use forebay_proto::{
    nfs3::{Chain, Entry, EntryPlus, Fattr, Filename, Outcome, ReadDirArgs, ReadDirOk, ReadDirPlusArgs, ReadDirPlusOk},
    nfs4::{Attr, Attributes, Bitmap, Status, ops::readdir as four},
    xdr::Opaque,
};
use forebay_vfs::volume::ListLimits;

use super::{
    convert,
    object::{attributes_of, failed, listed_attributes, resolve},
};
use crate::{
    files::{ExportObject, Node},
    ops::{self, Context},
};

/// Constant, because cookies stay valid across changes.
const VERIFIER: [u8; 8] = [0; 8];
/// Bytes of a reply around its entries: header, status, attributes of the directory, verifier, end.
const REPLY_OVERHEAD: usize = 160;
/// Maximum number of entries per reply, which bounds the duration of a call.
const ENTRIES_MAX: usize = 8192;
/// The file ID of an entry whose attributes are unavailable. `readdir` would skip an entry with the ID 0.
const UNKNOWN_FILEID: u64 = 1;
const DOTS: [&[u8]; 2] = [b".", b".."];

/// The attributes that READDIRPLUS needs for each entry.
const ENTRY_ATTRS: Bitmap = convert::FATTR.union_const(Bitmap::of(&[Attr::FileHandle, Attr::RdattrError]));

fn name_bytes(name: &[u8]) -> usize {
    4 + name.len().next_multiple_of(4)
}

/// Where the source's entries begin.
struct Start {
    cookie: u64,
    /// The bytes left for them after `.` and `..`.
    space: usize,
}

/// The entry for `.` or `..`.
struct Dot {
    fileid: u64,
    cookie: u64,
    name: Filename,
}

/// The entries of one reply.
struct Page<T> {
    entries: Vec<T>,
    eof: bool,
}

/// Validates a request for `count` bytes, of which `.` and `..` take `dot` bytes each.
fn begin(cx: &Context<'_>, cookie: u64, verifier: [u8; 8], count: u32, dot: usize) -> Result<Start, Status> {
    if cookie != 0 && verifier != VERIFIER {
        return Err(Status::BadCookie);
    }
    let space = (count.min(cx.payload_room()) as usize).checked_sub(REPLY_OVERHEAD).ok_or(Status::TooSmall)?;
    let dots = DOTS.len().saturating_sub(usize::try_from(cookie).unwrap_or(DOTS.len()));
    let space = space.checked_sub(dots * dot).ok_or(Status::TooSmall)?;
    Ok(Start { cookie: if cookie <= DOTS.len() as u64 { 0 } else { cookie }, space })
}

/// Returns those of `.` and `..` that come after `cookie`.
async fn dots(cx: &Context<'_>, node: &Node, cookie: u64) -> Result<Vec<Dot>, Status> {
    if cookie >= DOTS.len() as u64 {
        return Ok(Vec::new());
    }
    let own = attributes_of(cx, node).await?.fileid;
    let parent = match node {
        // Only for local volumes. A file server would get a request each time, for a number that is hardly used.
        Node::File(file) if file.volume().is_local() => match file.parent(cx.caller).await {
            Ok(Some(parent)) => {
                let parent = ExportObject { export: file.export.clone(), fsid: file.fsid, file: parent };
                parent.attributes(cx.caller).await.map_or(own, |attrs| attrs.fileid)
            }
            _ => own,
        },
        _ => own,
    };
    let both = (1_u64..).zip(DOTS).zip([own, parent]);
    let remaining = both.filter(|((number, _), _)| *number > cookie);
    Ok(remaining
        .filter_map(|((cookie, name), fileid)| Some(Dot { fileid, cookie, name: Opaque::new(name)? }))
        .collect())
}

pub async fn read_dir(cx: &mut Context<'_>, args: &ReadDirArgs) -> Outcome<ReadDirOk, Option<Fattr>> {
    let node = resolve(cx, &args.directory).await.map_err(|status| failed(status, None))?;
    let listed = names(cx, &node, args).await;
    let directory = listed_attributes(cx, &node, args.cookie);
    let Page { entries, eof } = listed.map_err(|status| failed(status, directory))?;
    Ok(ReadDirOk { directory, verifier: VERIFIER, entries: Chain(entries), eof })
}

async fn names(cx: &Context<'_>, node: &Node, args: &ReadDirArgs) -> Result<Page<Entry>, Status> {
    // Flag, fileid, name, cookie.
    let size = |name: &[u8]| 4 + 8 + name_bytes(name) + 8;
    let Start { cookie, mut space } = begin(cx, args.cookie, args.verifier, args.count, size(b".."))?;
    let dots = dots(cx, node, args.cookie).await?;
    let mut entries: Vec<Entry> =
        dots.into_iter().map(|Dot { fileid, cookie, name }| Entry { fileid, name, cookie }).collect();
    let Node::File(directory) = ops::directory_of(node)? else {
        let listed = with_attributes(cx, cookie, space).await?;
        let entry = |entry: four::Entry| {
            let attrs = Attributes::from_fattr(&entry.attributes).unwrap_or_default();
            Entry {
                fileid: attrs.fileid.unwrap_or_default().max(UNKNOWN_FILEID),
                name: entry.name,
                cookie: entry.cookie,
            }
        };
        entries.extend(listed.entries.into_iter().map(entry));
        return Ok(Page { entries, eof: listed.eof });
    };
    let limits = ListLimits { entries: ENTRIES_MAX, bytes: space };
    let mut sink = |entry: forebay_vfs::DirectoryEntry<_>| {
        let Some(name) = Opaque::new(entry.name) else { return ControlFlow::Continue(()) };
        let Some(remaining) = space.checked_sub(size(&name)) else { return ControlFlow::Break(()) };
        space = remaining;
        entries.push(Entry { fileid: entry.fileid.max(UNKNOWN_FILEID), name, cookie: entry.cookie });
        ControlFlow::Continue(())
    };
    let eof = directory.read_directory(cx.caller, cookie, limits, None, &mut sink).await?;
    if entries.is_empty() && !eof {
        return Err(Status::TooSmall);
    }
    Ok(Page { entries, eof })
}

/// Runs the NFSv4 READDIR. Its entries are never shorter than those of NFSv3, so the result fits.
async fn with_attributes(cx: &Context<'_>, cookie: u64, space: usize) -> Result<four::ReadDirOk, Status> {
    let max_count = space as u32;
    let args = four::ReadDirArgs {
        cookie,
        verifier: VERIFIER,
        directory_count: max_count,
        max_count,
        attributes: ENTRY_ATTRS,
    };
    ops::readdir::run(cx, &args).await
}

pub(crate) async fn read_dir_plus(
    cx: &mut Context<'_>,
    args: &ReadDirPlusArgs,
) -> Outcome<ReadDirPlusOk, Option<Fattr>> {
    let node = resolve(cx, &args.directory).await.map_err(|status| failed(status, None))?;
    let listed = entries(cx, &node, args).await;
    let directory = listed_attributes(cx, &node, args.cookie);
    let Page { entries, eof } = listed.map_err(|status| failed(status, directory))?;
    Ok(ReadDirPlusOk { directory, verifier: VERIFIER, entries: Chain(entries), eof })
}

async fn entries(cx: &Context<'_>, node: &Node, args: &ReadDirPlusArgs) -> Result<Page<EntryPlus>, Status> {
    // As in `names`, plus two flags for the absent attributes and filehandle.
    let dot = 4 + 8 + name_bytes(b"..") + 8 + 4 + 4;
    let Start { cookie, space } = begin(cx, args.cookie, args.verifier, args.max_count, dot)?;
    let dots = dots(cx, node, args.cookie).await?;
    let bare_entry = |Dot { fileid, cookie, name }| EntryPlus { fileid, name, cookie, attributes: None, file: None };
    let mut entries: Vec<EntryPlus> = dots.into_iter().map(bare_entry).collect();
    let listed = match with_attributes(cx, cookie, space).await {
        Err(Status::TooSmall) if !entries.is_empty() => return Ok(Page { entries, eof: false }),
        listed => listed?,
    };
    entries.extend(listed.entries.into_iter().map(|listed| entry(cx, listed)));
    Ok(Page { entries, eof: listed.eof })
}

fn entry(cx: &Context<'_>, listed: four::Entry) -> EntryPlus {
    let four::Entry { cookie, name, attributes } = listed;
    let attrs = Attributes::from_fattr(&attributes).ok().filter(|attrs| attrs.rdattr_error == Some(Status::Ok));
    let Some(mut attrs) = attrs else {
        return EntryPlus { fileid: UNKNOWN_FILEID, name, cookie, attributes: None, file: None };
    };
    let file = attrs.filehandle.take().and_then(|handle| Opaque::new(handle.into_bytes()));
    let attributes = super::object::revalidated(cx, convert::fattr(&attrs));
    EntryPlus { fileid: attributes.fileid.max(UNKNOWN_FILEID), name, cookie, attributes: Some(attributes), file }
}

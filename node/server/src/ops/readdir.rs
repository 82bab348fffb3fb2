//! READDIR (RFC 8881 §18.23).

use std::{ops::ControlFlow, sync::Arc};

use bytes::Bytes;
use forebay_proto::{
    limits::{COMPONENT_MAX, RECORD_MAX},
    nfs4::{
        Attr, Attributes, Bitmap, Status, Verifier,
        attr::KNOWS_REMOVED,
        ops::readdir::{ReadDirArgs, ReadDirOk},
    },
    xdr::{Reader, Writer, Xdr},
};
use forebay_vfs::{
    DirectoryEntry, EntryObject, FileAttributes, SourceError, SourceFsid, SourceHandle,
    volume::{ListLimits, Lister, Object, Use},
};

use forebay_vfs::volume::caching::Stateless;

use super::{Context, OutOfLine, delegations, visits};
use crate::files::{
    Export, ExportObject, Namespace, Node, attributes,
    fast_attributes::{AttrEncoder, FattrRef},
    key::StateKey,
    tree::{Child, PseudoDirectory},
};

/// Cookies are the source's and stay valid across changes, so the verifier is constant. It is zero because some clients
/// never send another value.
const VERIFIER: Verifier = [0; 8];

/// Bytes of a reply after its entries: end of list, eof.
pub(crate) const TRAILER_BYTES: usize = 8;
const REPLY_OVERHEAD: usize = VERIFIER.len() + TRAILER_BYTES;

/// Maximum number of entries per reply, which bounds the duration of a call.
const ENTRIES_MAX: usize = 8192;

/// A longer listing is likely to fill its reply, so the memory for that is reserved at once.
const SHORT_LISTING_BYTES: usize = 8 << 10;

/// The usual size of an entry with attributes.
const ENTRY_BYTES: usize = 200;
/// Maximum number of new file systems in one listing. The entries of further ones get DELAY.
const UNKNOWN_MAX: usize = 256;

pub async fn run(cx: &Context<'_>, args: &ReadDirArgs) -> Result<ReadDirOk, Status> {
    let (entries, eof) = list(cx, args).await?;
    let encoded = [&VERIFIER[..], &entries, &[0; TRAILER_BYTES]].concat();
    let decoded = ReadDirOk::decode(&mut Reader::new(encoded.into())).map_err(|_| Status::ServerFault)?;
    Ok(ReadDirOk { eof, ..decoded })
}

/// As [`run`], but leaves the encoded entries in the context.
pub(crate) async fn run_out_of_line(cx: &mut Context<'_>, args: &ReadDirArgs) -> Result<ReadDirOk, Status> {
    let (entries, eof) = list(cx, args).await?;
    cx.out_of_line = (!entries.is_empty()).then_some(OutOfLine::Entries(entries));
    Ok(ReadDirOk { verifier: VERIFIER, entries: Vec::new(), eof })
}

/// Returns the encoded entries, and whether they reach the end of the directory.
async fn list(cx: &Context<'_>, args: &ReadDirArgs) -> Result<(Bytes, bool), Status> {
    if matches!(args.cookie, 1 | 2) {
        return Err(Status::BadCookie);
    }
    if args.cookie != 0 && args.verifier != VERIFIER {
        return Err(Status::NotSame);
    }
    let write_only = Bitmap::of(&[Attr::TimeAccessSet, Attr::TimeModifySet]);
    if !args.attributes.intersection(&write_only).is_empty() {
        return Err(Status::Inval);
    }
    let space_left = args.max_count.min(cx.payload_room()) as usize;
    let mut listing = Listing {
        cx,
        mask: args.attributes.intersection(&attributes::readable(cx.peer.minor_version())),
        space_left: space_left.checked_sub(REPLY_OVERHEAD).ok_or(Status::TooSmall)?,
        entries: Writer::new(),
        bitmap: encode_bitmap(Bitmap::EMPTY),
        last_cookie: args.cookie,
        failed: None,
        has_pending_handle: false,
    };
    let end = match cx.directory()? {
        Node::Pseudo(directory) => {
            let exports = directory.children.iter().filter_map(|entry| match &entry.child {
                Child::Export(export) => Some(export.identify(cx.caller.address)),
                Child::Directory(_) => None,
            });
            let identified: Vec<_> = exports.collect();
            // While the name service is silent, an export that depends on it is left out.
            futures_util::future::join_all(identified).await;
            listing.pseudo(directory, args.cookie).await
        }
        Node::File(node) => listing.source(node, args.cookie).await?,
    };
    if listing.has_pending_handle {
        cx.server.namespace.handles_registered().await?;
    }
    if let Some(status) = listing.failed {
        return Err(status);
    }
    if listing.entries.is_empty() && !end {
        return Err(Status::TooSmall);
    }
    let entries = listing.entries.finish().to_bytes();
    // The memory budget counts a reply by its length, so it must not keep a much larger buffer.
    Ok((if listing.space_left > entries.len() / 8 { Bytes::copy_from_slice(&entries) } else { entries }, end))
}

/// A bitmap, and its encoding after the longest padding of a name. Nearly all entries of a listing have the same.
type EncodedBitmap = (Bitmap, Bytes);

#[cold]
fn encode_bitmap(mask: Bitmap) -> EncodedBitmap {
    (mask, [&[0; 3], &mask.to_bytes()[..]].concat().into())
}

struct Listing<'a, 'b> {
    cx: &'a Context<'b>,
    mask: Bitmap,
    space_left: usize,
    entries: Writer,
    bitmap: EncodedBitmap,
    last_cookie: u64,
    failed: Option<Status>,
    /// An entry has a handle that is not in the metadata store yet.
    has_pending_handle: bool,
}

impl Listing<'_, '_> {
    /// Adds an entry; `Break` if it does not fit.
    #[inline(always)]
    fn push(&mut self, cookie: u64, name: &[u8], (mask, values): FattrRef<'_>) -> ControlFlow<()> {
        if name.len() > COMPONENT_MAX {
            return ControlFlow::Continue(());
        }
        // Following flag, cookie, name, bitmap, values: each padded to four bytes.
        let bitmap = 4 + mask.encoded_words() * 4;
        let size = 4 + 8 + 4 + name.len().next_multiple_of(4) + bitmap + 4 + values.len();
        let Some(remaining) = self.space_left.checked_sub(size) else { return ControlFlow::Break(()) };
        if self.entries.len() > SHORT_LISTING_BYTES {
            self.entries.reserve(self.space_left);
        }
        (self.space_left, self.last_cookie) = (remaining, cookie);
        // Each append has a cost of its own, so neighbouring fields go together. The values are whole words.
        self.entries.raw(&(1 << 96 | u128::from(cookie) << 32 | name.len() as u128).to_be_bytes());
        self.entries.raw(name);
        if self.bitmap.0 != mask {
            self.bitmap = encode_bitmap(mask);
        }
        self.entries.raw(&self.bitmap.1[(name.len() + 3) % 4..]);
        self.entries.u32(values.len() as u32);
        self.entries.raw(values);
        ControlFlow::Continue(())
    }

    fn push_attributes(&mut self, cookie: u64, name: &[u8], attrs: &Attributes) -> ControlFlow<()> {
        let encoded = attrs.to_fattr(&self.mask);
        self.push(cookie, name, (encoded.mask, &encoded.values))
    }

    /// Records whether the reply must wait for the registration of an entry's handle.
    fn check_handle(&mut self, fsid: u32, handle: impl FnOnce() -> SourceHandle) {
        let namespace = &self.cx.server.namespace;
        if !self.has_pending_handle && self.mask.has(Attr::FileHandle) && namespace.has_unregistered_handles() {
            self.has_pending_handle = namespace.is_handle_pending(fsid, &handle());
        }
    }

    async fn pseudo(&mut self, directory: &PseudoDirectory, cookie: u64) -> bool {
        let namespace = &self.cx.server.namespace;
        self.resolve_roots(directory, cookie).await;
        for entry in &directory.children {
            let visible = match &entry.child {
                Child::Directory(_) => true,
                Child::Export(export) => export.allows(self.cx.caller) || namespace.tree().overlay_of(export).is_some(),
            };
            if entry.cookie <= cookie || !visible {
                continue;
            }
            let attrs = match &entry.child {
                Child::Directory(id) => match namespace.tree().directory(*id) {
                    Some(child) => attributes::of_pseudo(namespace, child, &self.mask, self.cx.server.lease_seconds()),
                    None => Err(Status::Stale),
                },
                Child::Export(export) => self.export(export, directory).await,
            };
            let attrs = attrs.map(|attrs| attrs.to_fattr(&self.mask));
            let attrs = attrs.as_ref().map(|attrs| (attrs.mask, &attrs.values[..])).map_err(|status| *status);
            if self.push_result(entry.cookie, &entry.name, attrs).is_break() {
                return false;
            }
        }
        true
    }

    /// Resolves the roots of the exports that fit into the reply concurrently, since each may take a round trip.
    async fn resolve_roots(&self, directory: &PseudoDirectory, cookie: u64) {
        let (namespace, caller) = (&self.cx.server.namespace, self.cx.caller);
        let mut roots = Vec::new();
        for entry in directory.children.iter().filter(|entry| entry.cookie > cookie).take(self.space_left / ENTRY_BYTES)
        {
            if let Child::Export(export) = &entry.child
                && export.allows(caller)
            {
                roots.push(namespace.export_root(export, caller));
            }
        }
        if roots.len() > 1 {
            futures_util::future::join_all(roots).await;
        }
    }

    /// The entry of a mount point or a referral. It has no filehandle, so that the client looks the name up.
    fn push_mount_point(&mut self, cookie: u64, name: &[u8], fileid: u64) -> ControlFlow<()> {
        let server = self.cx.server;
        let mut attrs = attributes::mounted_on(
            &server.namespace,
            server.namespace.tree().root(),
            &self.mask,
            server.lease_seconds(),
        );
        (attrs.fileid, attrs.mounted_on_fileid) = (Some(fileid.max(1)), Some(fileid.max(1)));
        self.push_attributes(cookie, name, &attrs)
    }

    /// Returns the attributes of an export's root in a pseudo directory. If its source is unreachable they are those of
    /// the mount point, so that the other exports can still be listed.
    async fn export(&mut self, export: &Arc<Export>, directory: &PseudoDirectory) -> Result<Attributes, Status> {
        let (server, caller) = (self.cx.server, self.cx.caller);
        let rule = export.for_client(caller.address);
        let attrs = match server.namespace.enter_listed(export, caller).await {
            // A caller with the wrong flavour or port sees the entry, and is refused when it tries to enter.
            _ if !rule.options.security.accepts(&caller.credential) || self.cx.check_port(rule).is_err() => {
                Err(Status::WrongSec)
            }
            Ok(node) => {
                let root =
                    attributes::of_node(&server.namespace, &node, &self.mask, server.lease_seconds(), caller).await;
                self.has_pending_handle |= self.mask.has(Attr::FileHandle) && server.namespace.is_node_pending(&node);
                root
            }
            Err(status) => Err(status),
        };
        match attrs {
            Err(Status::Delay | Status::WrongSec) => {
                let mut attrs =
                    attributes::mounted_on(&server.namespace, directory, &self.mask, server.lease_seconds());
                let id = server.namespace.mounted_on(export);
                (attrs.fileid, attrs.mounted_on_fileid) = (Some(id), Some(id));
                Ok(attrs)
            }
            attrs => attrs,
        }
    }

    async fn source(&mut self, node: &ExportObject, cookie: u64) -> Result<bool, Status> {
        let cx = self.cx;
        let (namespace, caller) = (&cx.server.namespace, cx.caller);
        let want_files = !self.mask.is_subset_of(&attributes::FROM_DIRECTORY);
        let stateless = match cx.peer.is_nfs3() {
            _ if self.mask.has(KNOWS_REMOVED) => Some(Stateless::Cache),
            true => Some(super::stateless::nfs3_sender(cx)),
            false => None,
        };
        // Another cache may list for any of its clients, or as the check of an open.
        let opened = || if stateless == Some(Stateless::Cache) { cx.began } else { visits::opened(cx, node, cookie) };
        let lister = want_files.then(|| Lister { opened: Some(opened()), stateless });
        // Use the directory's space attributes for all entries. Mount points within a listing are rare.
        let space = if attributes::wants_space(&self.mask) { Some(node.space(caller).await?) } else { None };
        let (space_left, mask) = (self.space_left, self.mask);
        let overlay = if want_files { namespace.overlay(node, caller).await? } else { None };
        let is_mount_point = |name: &[u8]| {
            overlay.as_ref().and_then(|it| it.child(name)).is_some_and(|child| namespace.tree().is_mount_point(child))
        };
        let mut encoder = AttrEncoder::new(namespace, mask, space, self.cx.server.lease_seconds());
        let empty = Attributes { rdattr_error: Some(Status::Ok), ..Attributes::default() }.to_fattr(&mask);
        for first in [true, false] {
            let mut unknown = Vec::new();
            // Cache the last index, since nearly all entries are on one file system.
            let mut last = None;
            let mut index = |fsid: SourceFsid| match last {
                Some((cached, index)) if cached == fsid => Ok(index),
                _ => {
                    let found = fsid_index(namespace, node, fsid, &mut unknown);
                    last = found.ok().map(|index| (fsid, index));
                    found
                }
            };
            let mut sink = |entry: DirectoryEntry<Arc<dyn Object>>| match entry.file {
                None => self.push(entry.cookie, &entry.name, (empty.mask, &empty.values)),
                Some(Err(SourceError::MOVED)) => self.push_mount_point(entry.cookie, &entry.name, entry.fileid),
                Some(_) if is_mount_point(&entry.name) => {
                    self.push_mount_point(entry.cookie, &entry.name, entry.fileid)
                }
                // The entry was removed during the listing, so skip it.
                Some(Err(SourceError::Stale | SourceError::Errno(libc::ENOENT))) => ControlFlow::Continue(()),
                Some(Err(error)) => self.push_result(entry.cookie, &entry.name, Err(error.into())),
                Some(Ok(EntryObject::Open(file))) => {
                    let found = index(file.fsid());
                    let attrs =
                        found.map(|fsid| ExportObject { fsid, export: node.export.clone(), file }).and_then(|found| {
                            let mut attrs = found.attributes_now(cx.call(Use::Attributes)).ok_or(Status::Delay)??;
                            attrs.change =
                                delegations::change_for_holder(cx, || found.key(), &attrs).unwrap_or(attrs.change);
                            let entry = encoder.of_file(&found, &attrs);
                            self.check_handle(found.fsid, || found.file.handle());
                            entry
                        });
                    self.push_result(entry.cookie, &entry.name, attrs)
                }
                Some(Ok(EntryObject::Told { ref id, attributes: ref attrs })) => {
                    let attrs = index(id.fsid).and_then(|fsid| {
                        let entry = match delegations::change_for_holder(
                            cx,
                            || StateKey::of(fsid, id.handle.as_bytes()),
                            attrs,
                        ) {
                            Some(change) => encoder.of_entry(fsid, id, &FileAttributes { change, ..attrs.clone() }),
                            None => encoder.of_entry(fsid, id, attrs),
                        };
                        self.check_handle(fsid, || id.handle);
                        entry
                    });
                    self.push_result(entry.cookie, &entry.name, attrs)
                }
            };
            let limits = ListLimits { entries: ENTRIES_MAX, bytes: space_left };
            let end = node.read_directory(caller, cookie, limits, lister, &mut sink).await?;
            if unknown.is_empty() || !first {
                if !end && self.has_pending_handle {
                    self.prefetch_handles(node).await;
                }
                return Ok(end);
            }
            // Assign indices to the new file systems, then list again.
            for fsid in unknown {
                namespace.index_of(&node.export, fsid).await?;
            }
            (self.entries, self.last_cookie, self.space_left, self.failed) = (Writer::new(), cookie, space_left, None);
        }
        Err(Status::Delay)
    }

    /// Queues the handles of the following pages for registration, so that a long listing needs few Raft proposals.
    /// Errors are ignored, since they recur when those pages are listed.
    async fn prefetch_handles(&self, node: &ExportObject) {
        let namespace = &self.cx.server.namespace;
        let mut sink = |entry: DirectoryEntry<Arc<dyn Object>>| {
            let handle = match entry.file {
                Some(Ok(EntryObject::Open(file))) => {
                    let fsid = namespace.cached_index(&node.export, file.fsid());
                    fsid.map(|fsid| namespace.file_handle(fsid, &file.handle()))
                }
                Some(Ok(EntryObject::Told { id, .. })) => {
                    let fsid = namespace.cached_index(&node.export, id.fsid);
                    fsid.map(|fsid| namespace.file_handle(fsid, &id.handle))
                }
                _ => None,
            };
            if handle == Some(Err(Status::Delay)) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let limits = ListLimits { entries: ENTRIES_MAX, bytes: RECORD_MAX as usize };
        if let Err(status) =
            node.read_directory(self.cx.caller, self.last_cookie, limits, Some(Lister::default()), &mut sink).await
        {
            tracing::debug!(?status, "READDIR prefetch for the filehandle table failed");
        }
    }

    #[inline(always)]
    fn push_result(&mut self, cookie: u64, name: &[u8], attrs: Result<FattrRef<'_>, Status>) -> ControlFlow<()> {
        match attrs {
            Ok(attrs) => self.push(cookie, name, attrs),
            Err(Status::Stale) => ControlFlow::Continue(()),
            Err(status) if self.mask.has(Attr::RdattrError) => {
                let attrs = Attributes { rdattr_error: Some(status), ..Attributes::default() };
                self.push_attributes(cookie, name, &attrs)
            }
            Err(status) => {
                self.failed = Some(status);
                ControlFlow::Break(())
            }
        }
    }
}

/// Returns the index of an entry's file system. One without an index is added to `unknown` for the second pass.
fn fsid_index(
    namespace: &Namespace,
    node: &ExportObject,
    fsid: SourceFsid,
    unknown: &mut Vec<SourceFsid>,
) -> Result<u32, Status> {
    let index = namespace.cached_index(&node.export, fsid);
    if index.is_none() && !unknown.contains(&fsid) && unknown.len() < UNKNOWN_MAX {
        unknown.push(fsid);
    }
    index.ok_or(Status::Delay)
}

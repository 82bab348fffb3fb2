//! READDIR (RFC 8881 §18.23).

use std::{ops::ControlFlow, sync::Arc};

use bytes::Bytes;
use forebay_proto::{
    limits::RECORD_MAX,
    nfs4::{
        Attr, Attributes, Bitmap, Component, Fattr, Status, Verifier,
        ops::readdir::{Entry, ReadDirArgs, ReadDirOk},
    },
};
use forebay_vfs::{
    DirectoryEntry, EntryObject, SourceError, SourceFsid, SourceHandle,
    volume::{ListLimits, Object},
};

use super::{Context, ahead, recalls};
use crate::{
    files::{
        Export, FileNode, Namespace, Node, attributes,
        key::FileKey,
        told,
        tree::{Child, PseudoDirectory},
    },
    state::files::Need,
};

/// Cookies are the source's and stay valid across changes, so the verifier is constant. It is zero because some clients
/// never send another value.
const VERIFIER: Verifier = [0; 8];

/// Bytes of a reply around its entries: verifier, end of list, eof.
const FRAME: usize = 16;

/// Maximum number of entries per reply, which bounds the duration of a call.
const ENTRIES_MAX: usize = 8192;

/// A listing with more entries is likely to fill its reply, so the memory for that is reserved at once.
const ENTRIES_FEW: usize = 32;

/// Maximum number of new file systems in one listing. The entries of further ones get DELAY.
const UNKNOWN_MAX: usize = 256;

pub async fn run(cx: &Context<'_>, args: &ReadDirArgs) -> Result<ReadDirOk, Status> {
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
    let room = args.max_count.min(cx.payload_room()) as usize;
    let mut listing = Listing {
        cx,
        mask: args.attributes.intersection(&attributes::readable(cx.minor_version)),
        room: room.checked_sub(FRAME).ok_or(Status::TooSmall)?,
        entries: Vec::new(),
        failed: None,
        has_pending_handle: false,
    };
    let end = match cx.directory()? {
        Node::Pseudo(directory) => listing.pseudo(directory, args.cookie).await,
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
    Ok(ReadDirOk { verifier: VERIFIER, entries: listing.entries, eof: end })
}

struct Listing<'a, 'b> {
    cx: &'a Context<'b>,
    mask: Bitmap,
    room: usize,
    entries: Vec<Entry>,
    failed: Option<Status>,
    /// An entry has a handle that is not in the metadata store yet.
    has_pending_handle: bool,
}

impl Listing<'_, '_> {
    /// Adds an entry; `Break` if it does not fit.
    fn push(&mut self, cookie: u64, name: Bytes, attributes: Fattr) -> ControlFlow<()> {
        let Some(name) = Component::new(name) else { return ControlFlow::Continue(()) };
        // Following flag, cookie, name, bitmap, values: each padded to four bytes.
        let bitmap = 4 + attributes.mask.encoded_words() * 4;
        let size = 4 + 8 + 4 + name.len().next_multiple_of(4) + bitmap + 4 + attributes.values.len();
        let Some(left) = self.room.checked_sub(size) else { return ControlFlow::Break(()) };
        self.room = left;
        if self.entries.len() == ENTRIES_FEW {
            self.entries.reserve((left / size + ENTRIES_FEW).min(ENTRIES_MAX));
        }
        self.entries.push(Entry { cookie, name, attributes });
        ControlFlow::Continue(())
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
        for entry in &directory.children {
            let visible = match &entry.child {
                Child::Directory(_) => true,
                Child::Export(export) => export.is_for(self.cx.caller),
            };
            if entry.cookie <= cookie || !visible {
                continue;
            }
            let told = match &entry.child {
                Child::Directory(id) => match namespace.tree().directory(*id) {
                    Some(below) => attributes::of_pseudo(namespace, below, &self.mask, self.cx.server.lease_seconds()),
                    None => Err(Status::Stale),
                },
                Child::Export(export) => self.export(export, directory).await,
            };
            let told = told.map(|told| told.to_fattr(&self.mask));
            if self.told(entry.cookie, entry.name.clone(), told).is_break() {
                return false;
            }
        }
        true
    }

    /// Returns the attributes of an export's root in a pseudo directory. If its source is unreachable they are those of
    /// the mount point, so that the other exports can still be listed.
    async fn export(&mut self, export: &Arc<Export>, directory: &PseudoDirectory) -> Result<Attributes, Status> {
        let (server, caller) = (self.cx.server, self.cx.caller);
        let told = match server.namespace.export_root(export, caller).await {
            // A caller with the wrong flavour sees the entry, and gets WRONGSEC when it tries to enter.
            _ if !export.options.security.takes(&caller.credential) => Err(Status::WrongSec),
            Ok(node) => {
                let root =
                    attributes::of_node(&server.namespace, &node, &self.mask, server.lease_seconds(), caller).await;
                self.has_pending_handle |= self.mask.has(Attr::FileHandle) && server.namespace.is_node_pending(&node);
                root
            }
            Err(status) => Err(status),
        };
        match told {
            Err(Status::Delay | Status::WrongSec) => {
                let mut told = attributes::mounted_on(&server.namespace, directory, &self.mask, server.lease_seconds());
                let id = server.namespace.mounted_on(export);
                (told.fileid, told.mounted_on_fileid) = (Some(id), Some(id));
                Ok(told)
            }
            told => told,
        }
    }

    async fn source(&mut self, node: &FileNode, cookie: u64) -> Result<bool, Status> {
        let cx = self.cx;
        let (namespace, caller) = (&cx.server.namespace, cx.caller);
        let want_files = !self.mask.is_subset_of(&attributes::FROM_DIRECTORY);
        // Use the directory's space attributes for all entries. Mount points within a listing are rare.
        let space = if attributes::wants_space(&self.mask) { Some(node.space(caller).await?) } else { None };
        let (room, mask) = (self.room, self.mask);
        let mut telling = told::Telling::new(namespace, mask, space, self.cx.server.lease_seconds());
        for first in [true, false] {
            let (mut unknown, mut written, mut listed) = (Vec::new(), Vec::new(), ahead::Listed::default());
            // Cache the last index, since nearly all entries are on one file system.
            let mut last = None;
            let mut index = |fsid: SourceFsid| match last {
                Some((known, index)) if known == fsid => Ok(index),
                _ => {
                    let found = known(namespace, node, fsid, &mut unknown);
                    last = found.ok().map(|index| (fsid, index));
                    found
                }
            };
            let mut judge = |fsid: u32, handle: &[u8]| {
                if first && cx.server.files.are_written_ahead() {
                    let file = FileKey::of(fsid, handle);
                    written.extend(ahead::is_written_here(cx, file).then_some(file));
                }
            };
            let mut sink = |entry: DirectoryEntry<Arc<dyn Object>>| match entry.file {
                None => self.push(entry.cookie, entry.name, plain(&mask)),
                // The entry was removed during the listing, so skip it.
                Some(Err(SourceError::Stale | SourceError::Errno(libc::ENOENT))) => ControlFlow::Continue(()),
                Some(Err(error)) => self.told(entry.cookie, entry.name, Err(error.into())),
                Some(Ok(EntryObject::Open(file))) => {
                    let found = index(file.fsid());
                    let told = found
                        .inspect(|fsid| judge(*fsid, file.handle_bytes()))
                        .map(|fsid| FileNode { fsid, export: node.export.clone(), file })
                        .and_then(|found| {
                            let entry = telling.of_file(&found, &found.attributes_now().ok_or(Status::Delay)??);
                            self.check_handle(found.fsid, || found.file.handle());
                            entry
                        });
                    self.told(entry.cookie, entry.name, told)
                }
                Some(Ok(EntryObject::Told { ref id, attributes: ref told })) => {
                    if first {
                        listed.add(cx, node, id, told.kind);
                    }
                    let told = index(id.fsid).inspect(|fsid| judge(*fsid, id.handle.as_bytes())).and_then(|fsid| {
                        let entry = telling.of_told(fsid, id, told);
                        self.check_handle(fsid, || id.handle);
                        entry
                    });
                    self.told(entry.cookie, entry.name, told)
                }
            };
            let limits = ListLimits { entries: ENTRIES_MAX, bytes: room };
            let end = node.read_directory(caller, cookie, limits, want_files, &mut sink).await?;
            // Attributes are wrong while a client has dirty data. Recall local holders first, since they may migrate.
            if !written.is_empty() {
                recalls::make_way(cx, &written, Need::Look).await?;
            }
            let were_written = listed.are_sent(cx).await?;
            if unknown.is_empty() && written.is_empty() && !were_written || !first {
                if !end && self.has_pending_handle {
                    self.tell_on(node).await;
                }
                return Ok(end);
            }
            // Assign indices to the new file systems, then list again.
            for fsid in unknown {
                namespace.index_of(&node.export, fsid).await?;
            }
            self.entries.clear();
            (self.room, self.failed) = (room, None);
        }
        Err(Status::Delay)
    }

    /// Queues the handles of the following pages for registration, so that a long listing needs few Raft proposals.
    /// Errors are ignored, since they recur when those pages are listed.
    async fn tell_on(&self, node: &FileNode) {
        let (namespace, Some(last)) = (&self.cx.server.namespace, self.entries.last()) else { return };
        let mut sink = |entry: DirectoryEntry<Arc<dyn Object>>| {
            let told = match entry.file {
                Some(Ok(EntryObject::Open(file))) => {
                    let fsid = namespace.known_index(&node.export, file.fsid());
                    fsid.map(|fsid| namespace.file_handle(fsid, &file.handle()))
                }
                Some(Ok(EntryObject::Told { id, .. })) => {
                    let fsid = namespace.known_index(&node.export, id.fsid);
                    fsid.map(|fsid| namespace.file_handle(fsid, &id.handle))
                }
                _ => None,
            };
            if told == Some(Err(Status::Delay)) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let limits = ListLimits { entries: ENTRIES_MAX, bytes: RECORD_MAX as usize };
        if let Err(status) = node.read_directory(self.cx.caller, last.cookie, limits, true, &mut sink).await {
            tracing::debug!(?status, "READDIR prefetch for the filehandle table failed");
        }
    }

    fn told(&mut self, cookie: u64, name: Bytes, told: Result<Fattr, Status>) -> ControlFlow<()> {
        match told {
            Ok(told) => self.push(cookie, name, told),
            Err(Status::Stale) => ControlFlow::Continue(()),
            Err(status) if self.mask.has(Attr::RdattrError) => {
                let told = Attributes { rdattr_error: Some(status), ..Attributes::default() };
                self.push(cookie, name, told.to_fattr(&self.mask))
            }
            Err(status) => {
                self.failed = Some(status);
                ControlFlow::Break(())
            }
        }
    }
}

/// Returns the index of an entry's file system. One without an index is added to `unknown` for the second pass.
fn known(
    namespace: &Namespace,
    node: &FileNode,
    fsid: SourceFsid,
    unknown: &mut Vec<SourceFsid>,
) -> Result<u32, Status> {
    let index = namespace.known_index(&node.export, fsid);
    if index.is_none() && !unknown.contains(&fsid) && unknown.len() < UNKNOWN_MAX {
        unknown.push(fsid);
    }
    index.ok_or(Status::Delay)
}

fn plain(mask: &Bitmap) -> Fattr {
    Attributes { rdattr_error: Some(Status::Ok), ..Attributes::default() }.to_fattr(mask)
}

//! The namespace: a pseudo file system whose leaves are the exports' roots (RFC 8881 §7.3), and the resolution of
//! filehandles in it.
//!
//! Readers take an immutable snapshot of the tree and hold no lock while they use it. A filehandle is always resolved
//! in the current tree, so changed export options apply from the next call on.

mod walk;

use std::sync::{
    Arc, OnceLock, Weak,
    atomic::{AtomicBool, Ordering},
};

use ahash::HashMap;
use bytes::Bytes;
use forebay_meta::{
    Command, MetadataStore, Reply,
    state::{FsidKey, Identity},
};
use forebay_percore::ReadMostly;
use forebay_proto::nfs4::{FileHandle, Status};
use forebay_vfs::{Credentials, SourceFsid, SourceHandle, volume::Object};
use xxhash_rust::xxh3::xxh3_64;

pub(crate) use self::walk::Authority;
pub use self::walk::ReferralFollower;
pub use super::tree::NamespaceError;
use super::{
    Caller, Export, ExportId, ExportObject,
    handle::{HandleCodec, INLINE_MAX, Parsed, WireHandle},
    handle_table::HandleTable,
    mount_points::MountPoints,
    tree::{PseudoDirectory, Tree},
};

/// What a filehandle resolves to.
#[derive(Clone, Debug)]
pub enum Node {
    /// A snapshot of a directory of the pseudo file system.
    Pseudo(Arc<PseudoDirectory>),
    /// An object of an export.
    File(ExportObject),
}

#[derive(Debug, Default)]
struct FsidIndex {
    by_source: HashMap<(ExportId, SourceFsid), u32>,
    by_index: HashMap<u32, (ExportId, SourceFsid)>,
    by_fsid: HashMap<SourceFsid, Vec<(u32, ExportId)>>,
}

impl FsidIndex {
    fn insert(&mut self, index: u32, key: (ExportId, SourceFsid)) {
        self.by_source.insert(key, index);
        if self.by_index.insert(index, key) != Some(key) {
            self.by_fsid.entry(key.1).or_default().push((index, key.0));
        }
    }
}

/// All exports under one root.
#[derive(Debug)]
pub struct Namespace {
    /// The current tree. The lock is held only briefly, mostly to clone or replace the pointer.
    tree: ReadMostly<Arc<Tree>>,
    codec: HandleCodec,
    pub(super) table: HandleTable,
    pub(super) metadata: MetadataStore,
    fsids: ReadMostly<FsidIndex>,
    fsid_major: u64,
    layouts_enabled: AtomicBool,
    looks_up_groups: AtomicBool,
    has_nested_exports: AtomicBool,
    mount_points: MountPoints,
    referrals: OnceLock<Weak<dyn ReferralFollower>>,
    pub(crate) names: Arc<super::name_table::NameTable>,
    pub hosts: Arc<super::hosts::Hosts>,
    /// The path of the directory that NFSv4 clients see as `/`, if it is another.
    pub nfs4_root: OnceLock<String>,
}

impl Namespace {
    /// Builds the namespace of `exports`. Known file systems keep their indices.
    pub fn new(exports: Vec<Export>, metadata: MetadataStore, identity: &Identity) -> Result<Self, NamespaceError> {
        let tree = Tree::new(exports.into_iter().map(Arc::new).collect())?;
        let looks_up_groups = AtomicBool::new(tree.looks_up_groups());
        let namespace = Self {
            has_nested_exports: AtomicBool::new(tree.has_nested_exports()),
            mount_points: MountPoints::default(),
            referrals: OnceLock::new(),
            names: Arc::default(),
            hosts: Arc::default(),
            nfs4_root: OnceLock::new(),
            tree: ReadMostly::new(Arc::new(tree)),
            codec: HandleCodec::new(&identity.handle_key),
            table: HandleTable::new(metadata.clone(), &identity.handle_key),
            metadata,
            fsids: ReadMostly::default(),
            fsid_major: xxh3_64(identity.cluster.as_bytes()),
            layouts_enabled: AtomicBool::new(false),
            looks_up_groups,
        };
        namespace.load_fsids(namespace.tree().exports());
        namespace.share_names(&namespace.tree());
        Ok(namespace)
    }

    /// Replaces the set of exports. Filehandles of removed exports become stale. Returns the indices of the file
    /// systems that are no longer served.
    ///
    /// # Errors
    ///
    /// Two exports have the same name. Nothing is changed.
    pub fn replace(&self, exports: Vec<Arc<Export>>) -> Result<Vec<u32>, NamespaceError> {
        self.replace_withholding(exports, &[])
    }

    /// As [`Namespace::replace`]. `withheld` are the names of exports that this node cannot serve. Clients cannot enter
    /// them through an enclosing export, whose options would then apply.
    ///
    /// # Errors
    ///
    /// See [`Namespace::replace`].
    pub fn replace_withholding(
        &self,
        exports: Vec<Arc<Export>>,
        withheld: &[&str],
    ) -> Result<Vec<u32>, NamespaceError> {
        let tree = Arc::new(Tree::withholding(exports, withheld)?);
        let before = self.tree();
        let new: Vec<_> =
            tree.exports().iter().filter(|export| before.export(export.id()).is_none()).cloned().collect();
        self.load_fsids(&new);
        self.share_names(&tree);
        self.looks_up_groups.store(tree.looks_up_groups(), Ordering::Relaxed);
        self.has_nested_exports.store(tree.has_nested_exports(), Ordering::Relaxed);
        *self.tree.write() = tree.clone();
        self.mount_points.clear();
        let mut fsids = self.fsids.write();
        let is_served = |key: &(ExportId, SourceFsid)| tree.export(key.0).is_some();
        let removed = fsids.by_source.iter().filter(|(key, _)| !is_served(key)).map(|(_, index)| *index).collect();
        fsids.by_source.retain(|key, _| is_served(key));
        fsids.by_index.retain(|_, key| is_served(key));
        fsids.by_fsid.values_mut().for_each(|all| all.retain(|(_, id)| tree.export(*id).is_some()));
        Ok(removed)
    }

    fn load_fsids(&self, exports: &[Arc<Export>]) {
        if exports.is_empty() {
            return;
        }
        let sources: HashMap<String, ExportId> =
            exports.iter().map(|export| (source_name(&export.name, &export.url), export.id())).collect();
        let indices: Vec<_> = self.metadata.read(|state| {
            let all = (1..).map_while(|index| state.fsids.key(index).map(|key| (index, key)));
            all.filter_map(|(index, key)| Some((index, (*sources.get(&key.source)?, SourceFsid(key.fsid))))).collect()
        });
        let mut fsids = self.fsids.write();
        indices.into_iter().for_each(|(index, key)| fsids.insert(index, key));
    }

    /// `fsid.major` of everything here; `minor` is the index, 0 for the pseudo file system.
    pub(crate) fn fsid_major(&self) -> u64 {
        self.fsid_major
    }

    /// Advertises pNFS layouts to clients from now on.
    pub(crate) fn enable_layouts(&self) {
        self.layouts_enabled.store(true, Ordering::Relaxed);
    }

    pub(crate) fn layouts_enabled(&self) -> bool {
        self.layouts_enabled.load(Ordering::Relaxed)
    }

    /// Whether any export takes users' groups from the name service.
    pub fn looks_up_groups(&self) -> bool {
        self.looks_up_groups.load(Ordering::Relaxed)
    }

    /// See [`Hosts::keep`](super::hosts::Hosts::keep).
    pub(crate) fn keep_names(&self, client: std::net::IpAddr) {
        self.hosts.keep(client, self.tree().client_names());
    }

    fn share_names(&self, tree: &Tree) {
        tree.exports().iter().for_each(|export| export.set_names(&self.names, &self.hosts));
    }

    /// The metrics of all exports, in Prometheus' text format.
    pub fn render_metrics(&self) -> String {
        super::export_metrics::render(self.tree().exports().iter().map(|it| (it.name.as_str(), &*it.metrics)))
    }

    /// A snapshot of the current tree.
    pub fn tree(&self) -> Arc<Tree> {
        self.tree.read().clone()
    }

    /// Whether an export is still served. Check this after creating state for one of its files.
    pub fn serves(&self, export: &Export) -> bool {
        self.tree.read().export(export.id()).is_some()
    }

    /// The root of an export; DELAY while its source has never been reached.
    pub(crate) async fn export_root(&self, export: &Arc<Export>, caller: &Caller) -> Result<Node, Status> {
        let export = export.for_client(caller.address);
        let root = match export.volume.root_now() {
            Some(root) => root,
            None => export.volume.root(&export.credentials(caller)).await?,
        };
        self.entered(export, root, caller).await
    }

    /// As [`Namespace::export_root`], for a client that may be mounting the export.
    async fn root_to_mount(&self, export: &Arc<Export>, caller: &Caller) -> Result<Node, Status> {
        let export = export.for_client(caller.address);
        let root = export.volume.root(&export.credentials(caller)).await?;
        self.entered(export, root, caller).await
    }

    /// Wraps an object that a caller has reached from another, which may be on another file system.
    async fn entered(&self, export: &Arc<Export>, file: Arc<dyn Object>, caller: &Caller) -> Result<Node, Status> {
        if !export.may_enter_now(file.fsid(), caller) {
            Box::pin(export.enter_volume(file.fsid(), caller)).await?;
        }
        self.node(export, file).await.map(Node::File)
    }

    /// The keys that an object's filehandle has in the other exports of its file system.
    pub(crate) fn keys_in_other_exports(&self, node: &ExportObject) -> Vec<super::key::StateKey> {
        let (tree, fsids) = (self.tree(), self.fsids.read());
        let others = fsids.by_fsid.get(&node.file.fsid()).into_iter().flatten().filter(|(index, id)| {
            *index != node.fsid && tree.export(*id).is_some_and(|export| export.server() == node.export.server())
        });
        others.map(|(index, _)| super::key::StateKey::of(*index, node.file.handle_bytes())).collect()
    }

    /// Wraps an object as a node, if its file system already has an index.
    pub(crate) fn cached_node(&self, export: &Arc<Export>, file: Arc<dyn Object>) -> Option<ExportObject> {
        Some(ExportObject { fsid: self.cached_index(export, file.fsid())?, export: export.clone(), file })
    }

    /// Wraps an object as a node, and assigns its file system an index if it has none.
    pub async fn node(&self, export: &Arc<Export>, file: Arc<dyn Object>) -> Result<ExportObject, Status> {
        let fsid = match self.cached_index(export, file.fsid()) {
            Some(index) => index,
            None => Box::pin(self.index_of(export, file.fsid())).await?,
        };
        Ok(ExportObject { fsid, export: export.clone(), file })
    }

    /// The index of an export's file system, if it has one.
    pub(crate) fn cached_index(&self, export: &Export, fsid: SourceFsid) -> Option<u32> {
        self.fsids.read().by_source.get(&(export.id(), fsid)).copied()
    }

    /// The indices of all of an export's file systems that were seen here.
    pub fn indices(&self, export: &Export) -> Vec<u32> {
        let fsids = self.fsids.read();
        let matching = fsids.by_source.iter().filter(|((id, _), _)| *id == export.id());
        matching.map(|(_, index)| *index).collect()
    }

    /// The index of an export's file system, which is assigned on first use.
    pub(crate) async fn index_of(&self, export: &Export, fsid: SourceFsid) -> Result<u32, Status> {
        match self.cached_index(export, fsid) {
            Some(index) => Ok(index),
            None if !self.serves(export) => Err(Status::Stale),
            None => self.assign(fsid, export).await,
        }
    }

    async fn assign(&self, fsid: SourceFsid, export: &Export) -> Result<u32, Status> {
        let command = Command::AssignFsid(FsidKey::new(source_name(&export.name, &export.url), fsid.0));
        match self.metadata.propose(command).await {
            Ok(Reply::Fsid(index)) => {
                self.fsids.write().insert(index, (export.id(), fsid));
                Ok(index)
            }
            Ok(_) => Err(Status::ServerFault),
            Err(error) => {
                tracing::error!(%error, "cannot record a new file system in the metadata store; the client will retry");
                Err(Status::Delay)
            }
        }
    }

    /// The filehandle of a node. Await [`Namespace::handles_registered`] before sending it to a client.
    pub fn handle(&self, node: &Node) -> Result<FileHandle, Status> {
        let parsed = match node {
            Node::Pseudo(directory) => Parsed::Pseudo(directory.id),
            Node::File(node) => return self.file_handle(node.fsid, &node.file.handle()),
        };
        self.codec.encode(&parsed).ok_or(Status::ServerFault)
    }

    /// Like [`Namespace::handle`], for an object on the file system with index `fsid`.
    pub(crate) fn file_handle(&self, fsid: u32, handle: &SourceHandle) -> Result<FileHandle, Status> {
        self.codec.encode(&self.parsed(fsid, handle)?).ok_or(Status::ServerFault)
    }

    /// Like [`Namespace::file_handle`], without an allocation.
    pub(crate) fn wire_handle(&self, fsid: u32, handle: &SourceHandle) -> Result<WireHandle, Status> {
        let mut wire = WireHandle::EMPTY;
        self.write_handle(&mut wire, (fsid, self.tables_all_handles(fsid)), handle).map(|()| wire)
    }

    /// Like [`Namespace::wire_handle`], with the result of [`Namespace::tables_all_handles`].
    #[inline]
    pub(super) fn write_handle(
        &self,
        wire: &mut WireHandle,
        (fsid, tables_all): (u32, bool),
        handle: &SourceHandle,
    ) -> Result<(), Status> {
        let written = match tables_all || handle.as_bytes().len() > INLINE_MAX {
            true => self.codec.wire(&Parsed::Table(fsid, self.table.key_for(fsid, handle)?)).map(|it| *wire = it),
            false => self.codec.write_inline(wire, fsid, handle),
        };
        written.ok_or(Status::ServerFault)
    }

    /// Like [`Namespace::handle`], but returns a read capability, which data servers accept without a permission check.
    ///
    /// # Errors
    ///
    /// LAYOUTUNAVAILABLE: the capability does not fit into a filehandle.
    pub(crate) fn read_capability(&self, node: &ExportObject) -> Result<FileHandle, Status> {
        let parsed = self.parsed(node.fsid, &node.file.handle())?;
        self.codec.encode_capability(&parsed, self.period()).ok_or(Status::LayoutUnavailable)
    }

    /// Resolves a read capability. Returns `None` if the handle is of another kind.
    pub(crate) async fn resolve_capability(
        &self,
        handle: &Bytes,
        caller: &Caller,
    ) -> Option<Result<ExportObject, Status>> {
        let (parsed, period) = self.codec.decode_capability(handle)?;
        if self.period().wrapping_sub(period) > 1 {
            return Some(Err(Status::Stale));
        }
        match self.resolve_parsed(parsed, caller).await {
            Ok(Node::File(node)) => Some(Ok(node)),
            Ok(Node::Pseudo(_)) => Some(Err(Status::BadHandle)),
            Err(status) => Some(Err(status)),
        }
    }

    /// The cluster's clock in periods of about 19 hours. A read capability is valid in its own period and the next.
    fn period(&self) -> u16 {
        self.metadata.read(|state| (state.now_ms >> 26) as u16)
    }

    fn parsed(&self, fsid: u32, handle: &SourceHandle) -> Result<Parsed, Status> {
        Ok(if self.is_tabled(fsid, handle) {
            Parsed::Table(fsid, self.table.key_for(fsid, handle)?)
        } else {
            Parsed::Inline(fsid, *handle)
        })
    }

    pub(super) fn is_tabled(&self, fsid: u32, handle: &SourceHandle) -> bool {
        handle.as_bytes().len() > INLINE_MAX || self.tables_all_handles(fsid)
    }

    /// Whether even the short handles of a file system are in the table.
    pub(super) fn tables_all_handles(&self, fsid: u32) -> bool {
        if !self.tree.read().has_table_exports() {
            return false;
        }
        let export = self.fsids.read().by_index.get(&fsid).map(|key| key.0);
        export.is_some_and(|id| self.tree.read().export(id).is_some_and(|export| export.options.table_handles))
    }

    /// Whether any handle awaits registration in the metadata store.
    pub(crate) fn has_unregistered_handles(&self) -> bool {
        self.table.has_pending()
    }

    /// Whether a handle that was encoded for a reply must be registered before the reply is sent.
    pub(crate) fn is_handle_pending(&self, fsid: u32, handle: &SourceHandle) -> bool {
        self.table.is_pending(fsid, handle)
    }

    /// Like [`Namespace::is_handle_pending`], for a node.
    pub(crate) fn is_node_pending(&self, node: &Node) -> bool {
        matches!(node, Node::File(node) if self.table.has_pending() && self.is_handle_pending(node.fsid, &node.file.handle()))
    }

    /// Waits until clients may see the node's handle. Other pending handles do not delay the caller.
    pub(crate) async fn node_registered(&self, node: &Node) -> Result<(), Status> {
        if self.is_node_pending(node) { self.handles_registered().await } else { Ok(()) }
    }

    /// The number of Raft proposals made so far to register handles.
    pub fn handle_proposals(&self) -> u64 {
        self.table.proposals()
    }

    /// Waits until all handles encoded so far are in the metadata store, after which clients may see them.
    pub(crate) async fn handles_registered(&self) -> Result<(), Status> {
        if self.table.has_pending() { Box::pin(self.table.registered()).await } else { Ok(()) }
    }

    fn pseudo(&self, id: u64) -> Result<Node, Status> {
        // There is no pseudo file system if the only export is at the root.
        let tree = self.tree();
        let directory = tree.directory(id).filter(|_| tree.root_export().is_none() || tree.has_nested_exports());
        directory.cloned().map(Node::Pseudo).ok_or(Status::Stale)
    }

    /// Like [`Namespace::resolve`], but returns `None` if it would have to wait.
    pub fn resolve_now(&self, handle: &Bytes, caller: &Caller) -> Option<Result<Node, Status>> {
        let (index, handle) = match self.codec.decode(handle) {
            Ok(Parsed::Inline(index, handle)) => (index, handle),
            Ok(Parsed::Pseudo(id)) => return Some(self.pseudo(id)),
            Ok(Parsed::Table(..)) => return None,
            Err(status) => return Some(Err(status)),
        };
        let (export, fsid) = self.cached_fsid(index)?;
        if !export.is_identified(caller.address) {
            return None;
        }
        if !export.allows(caller) {
            return Some(Err(Status::Access));
        }
        if !export.may_enter_now(fsid, caller) {
            return None;
        }
        let file = export.volume.resolve_now(fsid, &handle)?;
        let export = export.into_client(caller.address);
        Some(file.map(|file| Node::File(ExportObject { export, fsid: index, file })).map_err(Status::from))
    }

    /// The key of a filehandle's state, also if its object no longer exists.
    pub(crate) fn state_key(&self, handle: &Bytes) -> Option<crate::state::StateKey> {
        let (index, handle) = match self.codec.decode(handle).ok()? {
            Parsed::Inline(index, handle) => (index, handle),
            Parsed::Table(index, key) => (index, self.table.find(&key).ok()?),
            Parsed::Pseudo(_) => return None,
        };
        Some(crate::state::StateKey::of(index, handle.as_bytes()))
    }

    /// The export of a filehandle, as a client sees it. It needs no source.
    pub(crate) async fn export_of(&self, handle: &Bytes, caller: &Caller) -> Option<Arc<Export>> {
        let (Parsed::Inline(index, _) | Parsed::Table(index, _)) = self.codec.decode(handle).ok()? else { return None };
        let (export, _) = self.of_index(index).await.ok()?;
        // While the name service is silent, the strictest rule applies.
        let _ = export.identify(caller.address).await;
        Some(export.into_client(caller.address))
    }

    /// Resolves a filehandle, if the caller may use its export.
    pub async fn resolve(&self, handle: &Bytes, caller: &Caller) -> Result<Node, Status> {
        self.resolve_parsed(self.codec.decode(handle)?, caller).await
    }

    /// As [`Namespace::resolve`], but applies the export's `fail_after` to a delay.
    pub(crate) async fn resolve_for_client(&self, handle: &Bytes, caller: &Caller) -> Result<Node, Status> {
        let outage_status = || match self.codec.decode(handle).ok()? {
            Parsed::Inline(index, _) | Parsed::Table(index, _) => self.cached_fsid(index)?.0.outage_status(),
            Parsed::Pseudo(_) => None,
        };
        let resolved = self.resolve(handle, caller).await;
        resolved.map_err(|status| (status == Status::Delay).then(outage_status).flatten().unwrap_or(status))
    }

    async fn resolve_parsed(&self, parsed: Parsed, caller: &Caller) -> Result<Node, Status> {
        match parsed {
            Parsed::Pseudo(id) => self.pseudo(id),
            Parsed::Inline(index, handle) => self.resolve_file(index, handle, caller).await,
            Parsed::Table(index, key) => {
                let handle = match self.table.find(&key) {
                    Err(Status::Stale) => {
                        Box::pin(self.catch_up()).await?;
                        self.table.find(&key)?
                    }
                    found => found?,
                };
                let resolved = self.resolve_file(index, handle, caller).await;
                if matches!(resolved, Err(Status::Stale)) {
                    self.table.candidates.add(index, key);
                }
                resolved
            }
        }
    }

    /// Updates this replica before a handle is declared stale, since another node may have just issued it. Only handles
    /// with a valid MAC get this far.
    async fn catch_up(&self) -> Result<(), Status> {
        self.metadata.catch_up().await.map_err(|_| Status::Delay)
    }

    pub(crate) fn export_name(&self, index: u32) -> Option<String> {
        self.cached_fsid(index).map(|(export, _)| export.name.clone())
    }

    /// Maps an fsid index to its export and file system, using only this node's cache.
    pub(super) fn cached_fsid(&self, index: u32) -> Option<(Arc<Export>, SourceFsid)> {
        let (id, fsid) = *self.fsids.read().by_index.get(&index)?;
        Some((self.tree.read().own_export(id)?.clone(), fsid))
    }

    /// Maps an fsid index to its export and file system.
    async fn of_index(&self, index: u32) -> Result<(Arc<Export>, SourceFsid), Status> {
        match self.cached_fsid(index) {
            Some(found) => Ok(found),
            None => Box::pin(self.find_index(index)).await,
        }
    }

    async fn find_index(&self, index: u32) -> Result<(Arc<Export>, SourceFsid), Status> {
        self.catch_up().await?;
        let entry = self.metadata.read(|state| {
            let key = state.fsids.key(index)?;
            let mut all = state.exports.iter();
            Some((key.clone(), all.any(|(name, record)| source_name(name, &record.source) == key.source)))
        });
        let (key, is_served) = entry.ok_or(Status::Stale)?;
        let tree = self.tree();
        let found = tree.exports().iter().find(|export| source_name(&export.name, &export.url) == key.source);
        match found {
            Some(export) => {
                let fsid = SourceFsid(key.fsid);
                self.fsids.write().insert(index, (export.id(), fsid));
                Ok((export.clone(), fsid))
            }
            // The export exists in the cluster, and this node is about to serve it.
            None if is_served => Err(Status::Delay),
            None => Err(Status::Stale),
        }
    }

    async fn resolve_file(&self, index: u32, handle: SourceHandle, caller: &Caller) -> Result<Node, Status> {
        let (export, fsid) = self.of_index(index).await?;
        export.identify(caller.address).await?;
        if !export.allows(caller) {
            return Err(Status::Access);
        }
        let export = export.into_client(caller.address);
        export.enter_volume(fsid, caller).await?;
        let user = export.credentials(caller);
        find_file(export, (index, fsid), &handle, &user).await.map(Node::File)
    }

    /// Resolves a source handle from the state of a client that is being adopted.
    pub(crate) async fn file_of_client(
        &self,
        index: u32,
        handle: &SourceHandle,
        user: &Credentials,
    ) -> Result<ExportObject, Status> {
        let (export, fsid) = self.of_index(index).await?;
        find_file(export, (index, fsid), handle, user).await
    }
}

/// The key under which a source's file systems are stored in the metadata store.
fn source_name(name: &str, url: &str) -> String {
    format!("{name} {url}")
}

/// Resolves a source handle to an object.
async fn find_file(
    export: Arc<Export>,
    (index, fsid): (u32, SourceFsid),
    handle: &SourceHandle,
    user: &Credentials,
) -> Result<ExportObject, Status> {
    let file = match export.volume.resolve_now(fsid, handle) {
        Some(file) => file?,
        None => export.volume.resolve(user, fsid, handle).await?,
    };
    Ok(ExportObject { export, fsid: index, file })
}

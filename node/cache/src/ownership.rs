//! Who owns an object and its chunks: the one interface between the cache's rules and the other nodes.
//!
//! A [standalone node](Standalone) is the owner of everything. `cluster/ownership.rs` has the implementation for a
//! cluster. No other part of the cache asks which of the two it runs on.

use std::{ops::Range, sync::Arc, time::Instant};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_coherence::{Expiry, Inheritance};
use forebay_meta::state::{FileKey, NodeId};
use forebay_proto::cluster::{Ring, Stripe};
use forebay_store::{
    ChunkKey,
    parts::{self, Blocks},
};
use forebay_vfs::{
    FileAttributes, ObjectId, SourceError,
    remote::{
        DataRead, LookupOptions, LookupResult, LookupTarget, Page, RemoteSource, RequestContext, SourceCalls as _,
    },
};

use crate::{CHUNK, counters::CachedCounters, dir_page::OwnershipStamp, file::FileState};

type Result<T> = std::result::Result<T, SourceError>;

/// A chunk of one version of a file, or a part of it.
#[derive(Clone, Debug)]
pub(crate) struct ChunkSpec {
    pub(crate) id: ObjectId,
    pub(crate) key: ChunkKey,
    /// The file's attributes in the requested version.
    pub(crate) attributes: FileAttributes,
    /// No later version has the same attributes.
    pub(crate) is_stable: bool,
    /// No client has asked for it.
    pub(crate) is_warming: bool,
}

impl ChunkSpec {
    pub(crate) fn offset(&self) -> u64 {
        let (index, run) = parts::locate(self.key.index);
        u64::from(index) * CHUNK + run.range(CHUNK).start
    }

    fn chunk_length(&self) -> u64 {
        self.attributes.size.saturating_sub(u64::from(parts::locate(self.key.index).0) * CHUNK).min(CHUNK)
    }

    /// The expected bytes within the chunk.
    pub(crate) fn range(&self) -> Range<u64> {
        parts::locate(self.key.index).1.range(self.chunk_length())
    }

    /// The expected length in bytes.
    pub(crate) fn length(&self) -> u64 {
        self.range().end - self.range().start
    }

    /// A run of the same chunk's blocks.
    pub(crate) fn narrowed(&self, run: Blocks) -> Self {
        Self { key: parts::key_of(parts::chunk_of(self.key).0, self.chunk_length(), run), ..self.clone() }
    }
}

/// The result of asking for a chunk's stripe owner.
#[derive(Clone, Debug)]
pub(crate) enum OwnerFetch {
    /// This node must fill the chunk.
    Mine,
    Data {
        bytes: Bytes,
        is_repeated: bool,
        /// The peer has counted the bytes as served.
        is_counted: bool,
    },
    /// The stripe owner is unreachable or slow, or cannot provide the chunk.
    Unavailable,
}

/// The result of asking a chunk's stripe owner for a part of it.
pub(crate) enum PartFetch {
    Data(Bytes),
    Miss,
    /// The stripe owner is unreachable or slow.
    Unavailable,
}

/// Where one ring puts second copies.
pub(crate) trait CopyLayout: std::fmt::Debug + Send + Sync {
    fn copy_holder(&self, place: (FileKey, Stripe)) -> Option<NodeId>;
}

/// The defaults are those of a node without peers.
#[async_trait]
pub(crate) trait Ownership: Send + Sync {
    /// Whether this node is the file owner, and so sees all mutations of the object.
    fn is_owner(&self, _key: FileKey) -> bool {
        true
    }

    /// Since when it has been that, if the object had another owner before.
    fn owned_since(&self, _key: FileKey) -> Option<Instant> {
        None
    }

    /// Whether this node knows of a write intent for the object.
    fn is_changing(&self, _key: FileKey) -> bool {
        false
    }

    /// Whether no mutation that another node has acknowledged or shown can be missing from a cache entry.
    fn is_coherent(&self, _key: FileKey, _state: &FileState) -> bool {
        true
    }

    /// `None` while entries cannot be validated as a whole.
    fn stamp(&self) -> Option<OwnershipStamp> {
        Some(OwnershipStamp(None))
    }

    /// This node and its ring, if there is one.
    fn ring(&self) -> Option<(NodeId, Arc<Ring>)> {
        None
    }

    fn copy_layout(&self) -> Option<Arc<dyn CopyLayout>> {
        None
    }

    /// The number of nodes that own objects.
    fn owners(&self) -> usize {
        1
    }

    /// The source itself. No node learns of the versions in its replies, which must therefore not reach a client.
    fn source(&self) -> &Arc<dyn RemoteSource>;

    /// Looks up targets at the source, bypassing their file owners.
    async fn lookup_at_source(
        &self,
        ctx: &RequestContext,
        targets: &[LookupTarget],
        options: LookupOptions,
    ) -> Result<Vec<Result<LookupResult>>> {
        match targets {
            [target] => Ok(vec![self.source().lookup_attributes(ctx, target, options).await]),
            targets => self.source().lookup_attributes_many(ctx, targets, options).await,
        }
    }

    /// Lists about `bytes` after a cookie and its verifier at the source, bypassing the directory's owner.
    async fn list_at_source(&self, ctx: &RequestContext, dir: &ObjectId, at: (u64, u64), bytes: u32) -> Result<Page> {
        self.source().read_directory(ctx, dir, at.0, at.1, bytes).await
    }

    /// Reads a chunk at the source, which may have another version.
    async fn read_at_source(&self, ctx: &RequestContext, chunk: &ChunkSpec) -> Result<DataRead> {
        self.source().fetch(ctx, &chunk.id, chunk.offset(), chunk.length() as u32).await
    }

    async fn fetch_from_owner(
        &self,
        _ctx: &RequestContext,
        _chunk: &ChunkSpec,
        _counters: &CachedCounters,
    ) -> OwnerFetch {
        OwnerFetch::Mine
    }

    /// A range of a chunk from the cache of its stripe owner, or a miss if that is this node.
    async fn fetch_part(&self, _key: ChunkKey, _range: Range<u32>, _counters: &CachedCounters) -> PartFetch {
        PartFetch::Miss
    }

    /// Whether the data that has just come with a small file's attributes is from another node's cache.
    fn take_found(&self, _file: u128) -> bool {
        false
    }

    /// A chunk that this node owns, from the cache of any other node that has it.
    async fn fetch_from_any_peer(&self, _chunk: &ChunkSpec) -> Option<Bytes> {
        None
    }

    /// The other nodes that have the first chunk of an object of the store, each with its version and length.
    async fn holders_of(&self, _file: u128) -> Vec<(NodeId, (u64, u32))> {
        Vec::new()
    }

    /// A chunk from the cache of a node that [has it](Ownership::holders_of).
    async fn fetch_from(&self, _node: NodeId, _key: ChunkKey, _length: u64) -> Option<Bytes> {
        None
    }

    /// The target of this version of a symbolic link, from the cache of its file owner if that is another node.
    async fn link_target(&self, _link: FileKey, _version: u64) -> Option<Bytes> {
        None
    }

    async fn expire_peers(&self, _scopes: &[Expiry]) {}

    async fn announce_inheritances(&self, _confirmed: &[Inheritance]) {}

    /// Leaves the repair of the names that lead to a vanished object to its file owner. `false` if this node must do it.
    async fn request_repair(&self, _key: FileKey) -> bool {
        false
    }
}

/// The ownership of a node without peers.
pub(crate) struct Standalone(pub(crate) Arc<dyn RemoteSource>);

#[async_trait]
impl Ownership for Standalone {
    fn source(&self) -> &Arc<dyn RemoteSource> {
        &self.0
    }
}

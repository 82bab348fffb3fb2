//! The in-memory index from chunk keys to locations on the device, with usage totals.
//!
//! [`Usage`] always equals the sum over the entries, and the chunks of a file are sorted by index.
//!
//! The layout is sized for ten million entries. The chunks of a file version share one table entry (20 bytes per
//! chunk), and a single chunk is stored inline (49 bytes including the table's overhead). The table is sharded, so that
//! a resize causes only a short pause. Each shard has a lock, so a lookup needs only the [`Table`].

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, RandomState},
    ops::Range,
    sync::Arc,
};

use hashbrown::HashTable;
use parking_lot::RwLock;

use super::{
    super::{claim::HOT_USES, epochs::FIRST_EPOCH, hole, key::ChunkKey},
    layout::{self, BLOCK},
};

pub(super) const SHARDS: usize = 256;
const LENGTH_BITS: u32 = 24;
const LENGTH_MASK: u32 = (1 << LENGTH_BITS) - 1;
const PINNED: u32 = 1 << 24;
const HIT: u32 = 1 << 25;
const UNREAD: u32 = 1 << 26;
/// The chunk has been offered to the other node that should have it.
const OFFERED: u32 = 1 << 27;
/// The chunk is a copy of another node's, and has not been read since it became one. With `HIT` it is protected.
const COPY: u32 = 1 << 28;
/// The top bits count the chunk's recent uses.
const COUNT_SHIFT: u32 = 29;
pub(crate) const COUNT_MAX: u32 = u32::MAX >> COUNT_SHIFT;
/// A count halves in this many epochs, and a chunk that is in use is offered again as often.
pub(crate) const HALF_LIFE: u32 = 16;

/// How often a chunk has been read since it was fetched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Uses {
    None,
    One,
    Several,
    /// It was last read `idle` epochs ago, at another node. If it was read again there, it is also worth a copy.
    Moved {
        was_reread: bool,
        idle: u16,
    },
    /// The chunk is a copy of another node's. Eviction treats a protected one as reused, and no pin applies to either.
    Copy {
        is_protected: bool,
    },
}

/// A chunk's location, length, flags and expiry time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Chunk {
    index: u32,
    /// First block of its record, on the device.
    pub block: u32,
    length_and_flags: u32,
    /// Expiry time in Unix seconds, or 0 for never.
    pub expires: u32,
    /// The epoch of its last use.
    pub(super) used: u32,
}

impl Chunk {
    /// Creates an entry with the hit flag clear.
    pub fn new(index: u32, block: u32, length: u32, pinned: bool, expires: u32) -> Self {
        let flags = if pinned { PINNED } else { 0 };
        Self { index, block, length_and_flags: (length & LENGTH_MASK) | flags, expires, used: FIRST_EPOCH }
    }

    /// This new entry, for a chunk that is stored in `epoch`.
    pub(super) fn stored(self, epoch: u32, uses: Uses) -> Self {
        let epoch = if let Uses::Moved { idle, .. } = uses { epoch.saturating_sub(idle.into()) } else { epoch };
        let flags = match uses {
            Uses::None => UNREAD,
            Uses::One | Uses::Moved { was_reread: false, .. } => 0,
            Uses::Copy { is_protected: false } => COPY,
            Uses::Several | Uses::Moved { was_reread: true, .. } => HIT,
            Uses::Copy { is_protected: true } => HIT | COPY,
        };
        let count = self.uses(epoch).max(match uses {
            Uses::None | Uses::Copy { .. } => 0,
            Uses::One | Uses::Several => 1,
            Uses::Moved { was_reread, .. } => 1 + u32::from(was_reread),
        });
        Self { used: epoch, length_and_flags: self.length_and_flags & !COPY | flags, ..self }.with_count(count)
    }

    /// This entry after a read in `epoch`.
    pub(super) fn read(self, epoch: u32) -> Self {
        let mut flags = self.length_and_flags & !COPY;
        flags = if flags & UNREAD == 0 { flags | HIT } else { flags & !UNREAD };
        // Earlier uses count as at least one, or no chunk of a long loop would ever have been read twice.
        let count = self.uses(epoch).max(self.uses(self.used).min(1)) + 1;
        if epoch / HALF_LIFE != self.used / HALF_LIFE || count == u32::from(HOT_USES) {
            flags &= !OFFERED;
        }
        Self { used: epoch, length_and_flags: flags, ..self }.with_count(count)
    }

    /// This entry after a read of a small part in `epoch`. That protects it and keeps its second copy like any read, but
    /// earns it none, because a copy would move hundreds of times the bytes that were read.
    pub(super) fn read_in_part(self, epoch: u32) -> Self {
        let count = self.uses(epoch).max(self.uses(self.used).clamp(1, 2));
        self.read(epoch).with_count(count).offered(self.is_offered() && epoch / HALF_LIFE == self.used / HALF_LIFE)
    }

    /// This entry as an unprotected copy.
    pub(super) fn spare(self) -> Self {
        Self { length_and_flags: self.length_and_flags & !(HIT | UNREAD) | COPY, ..self }.with_count(1)
    }

    /// Whether it is pinned or in frequent use, as of `epoch`.
    pub(super) fn is_hot(&self, epoch: u32) -> bool {
        self.pinned() || self.uses(epoch) >= HOT_USES.into()
    }

    pub(super) fn with_count(self, count: u32) -> Self {
        let flags = self.length_and_flags & !(COUNT_MAX << COUNT_SHIFT);
        Self { length_and_flags: flags | count.min(COUNT_MAX) << COUNT_SHIFT, ..self }
    }

    /// The number of its recent uses, as of `epoch`.
    pub(super) fn uses(&self, epoch: u32) -> u32 {
        (self.length_and_flags >> COUNT_SHIFT).checked_shr(epoch.saturating_sub(self.used) / HALF_LIFE).unwrap_or(0)
    }

    /// The epochs from its last use to `epoch`.
    pub(super) fn idle(&self, epoch: u32) -> u16 {
        epoch.saturating_sub(self.used).try_into().unwrap_or(u16::MAX)
    }

    /// Whether clients had read it more than once when it was last used.
    pub(super) fn was_reread(&self) -> bool {
        self.uses(self.used) > 1
    }

    pub(super) fn is_offered(&self) -> bool {
        self.length_and_flags & OFFERED != 0
    }

    pub(super) fn offered(self, is_offered: bool) -> Self {
        Self { length_and_flags: self.length_and_flags & !OFFERED | if is_offered { OFFERED } else { 0 }, ..self }
    }

    pub(super) fn is_unread(&self) -> bool {
        self.length_and_flags & UNREAD != 0
    }

    pub(super) fn is_copy(&self) -> bool {
        self.length_and_flags & COPY != 0
    }

    /// The chunk's position in the file.
    pub fn index(&self) -> u32 {
        self.index
    }

    /// Bytes of data.
    pub fn length(&self) -> u32 {
        if self.is_hole() { hole::BYTES } else { self.length_and_flags & LENGTH_MASK }
    }

    pub(super) fn is_hole(&self) -> bool {
        self.length_and_flags & LENGTH_MASK == hole::LENGTH
    }

    /// Blocks of its record.
    pub fn blocks(&self) -> u32 {
        layout::chunk_blocks(self.length_and_flags & LENGTH_MASK)
    }

    /// Bytes on the device.
    pub fn footprint(&self) -> u64 {
        u64::from(self.blocks()) * BLOCK as u64
    }

    /// Whether the chunk is exempt from eviction.
    pub fn pinned(&self) -> bool {
        self.length_and_flags & PINNED != 0
    }

    /// Whether the chunk has been reused since it was fetched.
    pub fn hit(&self) -> bool {
        self.length_and_flags & HIT != 0
    }

    /// Whether the chunk has expired at `now`, in Unix seconds.
    pub fn expired(&self, now: u64) -> bool {
        self.expires != 0 && u64::from(self.expires) <= now
    }
}

/// One version of a file. If `many` is set, `chunk.block` is an index into `Shard::lists`; otherwise `chunk` is the
/// only chunk.
#[derive(Clone, Copy, Debug)]
struct FileEntry {
    file: [u32; 4],
    version: [u32; 2],
    export: u16,
    many: bool,
    chunk: Chunk,
}

fn file_words(file: u128) -> [u32; 4] {
    [file as u32, (file >> 32) as u32, (file >> 64) as u32, (file >> 96) as u32]
}

fn version_words(version: u64) -> [u32; 2] {
    [version as u32, (version >> 32) as u32]
}

fn version_of(words: [u32; 2]) -> u64 {
    u64::from(words[0]) | u64::from(words[1]) << 32
}

#[derive(Debug, Default)]
#[repr(align(64))]
struct Shard {
    files: HashTable<FileEntry>,
    lists: Vec<Vec<Chunk>>,
    vacant: Vec<u32>,
}

impl Shard {
    fn list(&mut self, at: u32) -> &mut Vec<Chunk> {
        &mut self.lists[at as usize]
    }

    fn chunks<'a>(&'a self, entry: &'a FileEntry) -> &'a [Chunk] {
        if entry.many { &self.lists[entry.chunk.block as usize] } else { std::slice::from_ref(&entry.chunk) }
    }

    fn new_list(&mut self, chunks: Vec<Chunk>) -> u32 {
        if let Some(at) = self.vacant.pop() {
            self.lists[at as usize] = chunks;
            return at;
        }
        self.lists.push(chunks);
        u32::try_from(self.lists.len() - 1).expect("fewer lists than blocks on the device")
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExportUsage {
    pub export: u64,
    /// Bytes on the device.
    pub bytes: u64,
}

/// Sums over all entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Number of chunks.
    pub chunks: u64,
    /// Bytes on the device.
    pub bytes: u64,
    pub pinned_bytes: u64,
    pub exports: Vec<ExportUsage>,
}

/// The bytes of the unpinned chunks by the epoch of their last use: those used once, and those reused.
#[derive(Debug, Default)]
pub(super) struct Ages(pub(super) BTreeMap<u32, [u64; 2]>);

impl Ages {
    pub(super) fn count(&mut self, chunk: &Chunk, add: bool) {
        if chunk.pinned() {
            return;
        }
        let sums = self.0.entry(chunk.used).or_default();
        let sum = &mut sums[usize::from(chunk.hit())];
        *sum = if add { *sum + chunk.footprint() } else { sum.saturating_sub(chunk.footprint()) };
        if *sums == [0, 0] {
            self.0.remove(&chunk.used);
        }
    }
}

/// The sharded map from chunk keys to [`Chunk`] entries. Only its [`Index`] changes it.
#[derive(Debug)]
pub struct Table {
    shards: Box<[RwLock<Shard>]>,
    hasher: RandomState,
}

/// The table with its totals.
#[derive(Debug, Default)]
pub struct Index {
    pub(super) table: Arc<Table>,
    usage: Usage,
    pub(super) ages: Ages,
    /// The bytes of the copies: the spare ones, and the protected ones.
    pub(super) copy_bytes: [u64; 2],
}

impl Default for Table {
    fn default() -> Self {
        Self { shards: (0..SHARDS).map(|_| RwLock::default()).collect(), hasher: RandomState::new() }
    }
}

impl Table {
    fn shard(&self, file: u128) -> (u64, &RwLock<Shard>) {
        let hash = self.hasher.hash_one(file);
        (hash, &self.shards[(hash >> 40) as usize % SHARDS])
    }

    /// Looks up a chunk.
    pub fn find(&self, key: &ChunkKey) -> Option<Chunk> {
        self.with_version(key, |chunks| Some(chunks[chunks.binary_search_by_key(&key.index, Chunk::index).ok()?]))
    }

    /// The indices within a range, in the file and version of `key`.
    pub(super) fn indices_within(&self, key: &ChunkKey, indices: Range<u32>) -> Vec<u32> {
        self.with_version(key, |chunks| {
            let [from, to] = [indices.start, indices.end].map(|index| chunks.partition_point(|it| it.index < index));
            chunks[from..to].iter().map(Chunk::index).collect()
        })
    }

    fn with_version<T>(&self, key: &ChunkKey, read: impl FnOnce(&[Chunk]) -> T) -> T {
        let (hash, shard) = self.shard(key.file);
        let (shard, file, version) = (shard.read(), file_words(key.file), version_words(key.version));
        let entry = shard.files.find(hash, |entry| entry.file == file && entry.version == version);
        read(entry.map_or(&[], |entry| shard.chunks(entry)))
    }

    pub fn of_file(&self, file: u128, version: Option<u64>) -> Vec<(ChunkKey, Chunk)> {
        self.of_versions(file, |other| version.is_none_or(|version| version == other))
    }

    /// The chunks of those versions of a file that `is_wanted` accepts.
    pub(super) fn of_versions(&self, file: u128, is_wanted: impl Fn(u64) -> bool) -> Vec<(ChunkKey, Chunk)> {
        let (hash, shard) = self.shard(file);
        let (shard, words, mut found) = (shard.read(), file_words(file), Vec::new());
        for entry in shard.files.iter_hash(hash) {
            let entry_version = version_of(entry.version);
            if entry.file == words && is_wanted(entry_version) {
                let key = |chunk: &Chunk| ChunkKey { file, version: entry_version, index: chunk.index };
                found.extend(shard.chunks(entry).iter().map(|chunk| (key(chunk), *chunk)));
            }
        }
        found
    }

    /// The stored versions of a file.
    pub(super) fn versions(&self, file: u128) -> Vec<u64> {
        let ((hash, shard), words) = (self.shard(file), file_words(file));
        let shard = shard.read();
        shard.files.iter_hash(hash).filter(|entry| entry.file == words).map(|entry| version_of(entry.version)).collect()
    }
}

impl std::ops::Deref for Index {
    type Target = Table;

    fn deref(&self) -> &Table {
        &self.table
    }
}

impl Index {
    pub fn usage(&self) -> &Usage {
        &self.usage
    }

    fn export_slot(&mut self, export: u64) -> u16 {
        if let Some(slot) = self.usage.exports.iter().position(|usage| usage.export == export) {
            return slot as u16;
        }
        // Exports beyond this unrealistic number share the last slot.
        if self.usage.exports.len() > usize::from(u16::MAX) {
            return u16::MAX;
        }
        self.usage.exports.push(ExportUsage { export, bytes: 0 });
        (self.usage.exports.len() - 1) as u16
    }

    fn count(&mut self, chunk: &Chunk, export: u16, add: bool) {
        let footprint = chunk.footprint();
        let change = |sum: &mut u64, by: u64| *sum = if add { *sum + by } else { sum.saturating_sub(by) };
        self.ages.count(chunk, add);
        change(&mut self.usage.chunks, 1);
        change(&mut self.usage.bytes, footprint);
        if chunk.is_copy() && !chunk.pinned() {
            change(&mut self.copy_bytes[usize::from(chunk.hit())], footprint);
        }
        if chunk.pinned() {
            change(&mut self.usage.pinned_bytes, footprint);
        }
        if let Some(usage) = self.usage.exports.get_mut(usize::from(export)) {
            change(&mut usage.bytes, footprint);
        }
    }

    /// Updates a chunk's flags or last use in place, and returns its former entry.
    pub(super) fn change(&mut self, key: &ChunkKey, change: impl FnOnce(Chunk) -> Chunk) -> Option<Chunk> {
        let (hash, shard) = self.table.shard(key.file);
        let mut locked = shard.write();
        let shard = &mut *locked;
        let (file, version) = (file_words(key.file), version_words(key.version));
        let entry = shard.files.find_mut(hash, |entry| entry.file == file && entry.version == version)?;
        let export = entry.export;
        let chunks = match entry.many {
            true => &mut shard.lists[entry.chunk.block as usize][..],
            false => std::slice::from_mut(&mut entry.chunk),
        };
        let at = chunks.binary_search_by_key(&key.index, |chunk| chunk.index).ok()?;
        let (old, new) = (chunks[at], change(chunks[at]));
        if old != new {
            chunks[at] = new;
            drop(locked);
            self.count(&old, export, false);
            self.count(&new, export, true);
        }
        Some(old)
    }

    pub fn touch(&mut self, key: &ChunkKey) {
        self.change(key, |chunk| chunk.read(chunk.used));
    }

    /// Pins or unpins a chunk.
    pub fn pin(&mut self, key: &ChunkKey, pinned: bool) {
        let flag = if pinned { PINNED } else { 0 };
        self.change(key, |chunk| Chunk { length_and_flags: chunk.length_and_flags & !PINNED | flag, ..chunk });
    }

    /// Inserts a chunk, and returns the entry that it replaces.
    pub fn insert(&mut self, key: &ChunkKey, export: u64, chunk: Chunk) -> Option<Chunk> {
        let old = self.remove(key);
        let export = self.export_slot(export);
        let (hash, shard) = self.table.shard(key.file);
        let (file, version) = (file_words(key.file), version_words(key.version));
        let (hasher, mut locked) = (&self.table.hasher, shard.write());
        let shard = &mut *locked;
        let found = shard.files.find_mut(hash, |entry| entry.file == file && entry.version == version);
        let slot = match found {
            None => {
                let entry = FileEntry { file, version, export, many: false, chunk };
                shard.files.insert_unique(hash, entry, |entry| hasher.hash_one(file_of(entry.file)));
                export
            }
            Some(&mut FileEntry { many: true, export, chunk: Chunk { block, .. }, .. }) => {
                let list = shard.list(block);
                let at = list.partition_point(|other| other.index < chunk.index);
                list.insert(at, chunk);
                export
            }
            Some(entry) => {
                let (first, export) = (entry.chunk, entry.export);
                let list = if first.index < chunk.index { vec![first, chunk] } else { vec![chunk, first] };
                let block = shard.new_list(list);
                if let Some(entry) = shard.files.find_mut(hash, |entry| entry.file == file && entry.version == version)
                {
                    entry.many = true;
                    entry.chunk = Chunk { block, ..Chunk::default() };
                }
                export
            }
        };
        drop(locked);
        self.count(&chunk, slot, true);
        old
    }

    /// Removes a chunk and returns its entry.
    pub fn remove(&mut self, key: &ChunkKey) -> Option<Chunk> {
        let (hash, shard) = self.table.shard(key.file);
        let mut locked = shard.write();
        let shard = &mut *locked;
        let (file, version) = (file_words(key.file), version_words(key.version));
        let same = |entry: &FileEntry| entry.file == file && entry.version == version;
        let entry = *shard.files.find(hash, same)?;
        let (chunk, empty) = if entry.many {
            let list = shard.list(entry.chunk.block);
            let at = list.binary_search_by_key(&key.index, |chunk| chunk.index).ok()?;
            (list.remove(at), list.is_empty())
        } else if entry.chunk.index == key.index {
            (entry.chunk, true)
        } else {
            return None;
        };
        if empty {
            if let Ok(occupied) = shard.files.find_entry(hash, same) {
                occupied.remove();
            }
            if entry.many {
                *shard.list(entry.chunk.block) = Vec::new();
                shard.vacant.push(entry.chunk.block);
            }
        }
        drop(locked);
        self.count(&chunk, entry.export, false);
        Some(chunk)
    }

    /// Whether `file` has chunks that are charged to `export`.
    pub(crate) fn belongs_to(&self, file: u128, export: u64) -> bool {
        let (hash, shard) = self.shard(file);
        let words = file_words(file);
        let export_of = |entry: &FileEntry| self.usage.exports.get(usize::from(entry.export)).map(|usage| usage.export);
        shard.read().files.iter_hash(hash).any(|entry| entry.file == words && export_of(entry) == Some(export))
    }

    /// What `select` makes of the chunks of one of the [`SHARDS`], each with its export.
    pub(super) fn of_shard<T>(&self, at: usize, select: impl Fn(ChunkKey, u64, &Chunk) -> Option<T>) -> Vec<T> {
        let (shard, mut found) = (self.shards[at].read(), Vec::new());
        for entry in &shard.files {
            let (file, version) = (file_of(entry.file), version_of(entry.version));
            let export = self.usage.exports.get(usize::from(entry.export)).map_or(0, |usage| usage.export);
            let select = |chunk: &Chunk| select(ChunkKey { file, version, index: chunk.index }, export, chunk);
            found.extend(shard.chunks(entry).iter().filter_map(select));
        }
        found
    }

    /// Iterates over all chunks. This is a full scan, meant for corruption handling and tests.
    pub fn all(&self) -> impl Iterator<Item = (ChunkKey, Chunk)> + '_ {
        (0..SHARDS).flat_map(|at| self.of_shard(at, |key, _, chunk| Some((key, *chunk))))
    }

    fn sum(&self, of: impl Fn(&Shard) -> usize) -> usize {
        self.shards.iter().map(|shard| of(&shard.read())).sum()
    }

    /// As [`Index::memory`], without a traversal. A list is three quarters full on average.
    pub(super) fn estimated_memory(&self) -> u64 {
        let tables = self.sum(|shard| shard.files.allocation_size() + shard.lists.capacity() * size_of::<Vec<Chunk>>());
        let inline = self.sum(|shard| shard.files.len() + shard.vacant.len() - shard.lists.len());
        let listed = (self.usage.chunks as usize).saturating_sub(inline);
        (tables + listed * size_of::<Chunk>() * 4 / 3) as u64
    }

    /// Memory used by the tables, in bytes.
    pub fn memory(&self) -> usize {
        let lists = |shard: &Shard| -> usize {
            let chunks: usize = shard.lists.iter().map(|list| list.capacity() * size_of::<Chunk>()).sum();
            chunks + shard.lists.capacity() * size_of::<Vec<Chunk>>() + shard.vacant.capacity() * 4
        };
        self.sum(|shard| shard.files.allocation_size() + lists(shard))
    }
}

fn file_of(words: [u32; 4]) -> u128 {
    words.iter().rev().fold(0, |file, word| file << 32 | u128::from(*word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_reads_protect_a_chunk_and_keep_and_renew_a_copy_that_it_has_earned() {
        let once = Chunk::new(0, 0, 1 << 20, false, 0).stored(0, Uses::One);
        let twice = once.read(1).offered(true);
        for epoch in [2, HALF_LIFE, 10 * HALF_LIFE] {
            let [once, twice] = [once, twice].map(|chunk| chunk.read_in_part(epoch).read_in_part(epoch));
            assert!(once.hit() && once.used == epoch && !once.was_reread(), "epoch {epoch}");
            assert!(twice.was_reread() && twice.is_offered() == (epoch < HALF_LIFE), "epoch {epoch}");
        }
    }
}

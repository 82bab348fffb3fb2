//! A set of files of verifiable blocks. Some are rewritten continuously, and some are large enough for pNFS reads.
//!
//! Each file has at most one writer. A read must reflect every write acknowledged before it, and no write that has not
//! started.

use std::{
    collections::HashMap,
    fs,
    os::unix::fs::FileExt as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::Result;
use bytes::Bytes;
use forebay_proto::nfs4::{Attr, Attributes, FileHandle, OpReply, StableHow, Status, open};

use super::{
    block::{BLOCK, generate, verify},
    client::{Client, Open},
    ops,
    pnfs::PnfsReader,
    transport::ConnectOptions,
};
use crate::{
    random::Random,
    record::{Identity, Kind, WrongBlock},
};

/// Blocks of a file.
const BLOCKS: u64 = 32;
/// Numbers of the large files that kernel clients read through pNFS.
const LARGE: std::ops::Range<u32> = 1_000_000..1_000_003;
const LARGE_BLOCKS: u64 = 2048;
/// Number of extra changing files for pNFS. Their blocks follow a hole of `HOLE_BYTES`, since only large files get
/// layouts.
const PNFS_FILES: u32 = 4;
const HOLE_BYTES: u64 = 4 << 20;
/// Blocks that one READ asks for.
const BLOCKS_PER_READ: u64 = 8;
/// The longest READ at a random offset.
const UNALIGNED_MAX: u64 = 256 << 10;

/// The versions of a block that may be seen: those from the last that was acknowledged to the last that was begun.
#[derive(Debug, Default)]
struct Versions {
    acked: AtomicU64,
    started: AtomicU64,
}

#[derive(Debug)]
pub struct Corpus {
    files: Vec<Vec<Versions>>,
    /// Files numbered below this are rewritten.
    changing: u32,
    /// Files from this number on are read through pNFS, and are also rewritten.
    first_pnfs: u32,
    version_count: AtomicU64,
}

impl Corpus {
    /// Creates the files directly in the source's directory, so that they are not cached.
    ///
    /// # Errors
    /// Fails if the files cannot be written.
    pub fn create(tree: &Path, files: u32, changing: u32) -> Result<Self> {
        let directory = tree.join("blocks");
        fs::create_dir_all(&directory)?;
        for file in 0..files {
            write_new(&directory, file, 0, BLOCKS)?;
        }
        for file in files..files + PNFS_FILES {
            write_new(&directory, file, HOLE_BYTES, BLOCKS)?;
        }
        for file in LARGE {
            write_new(&directory, file, 0, LARGE_BLOCKS)?;
        }
        let large = u64::from(LARGE.end - LARGE.start) * LARGE_BLOCKS / BLOCKS;
        let versions = |_| (0..BLOCKS).map(|_| Versions::default()).collect();
        let (total, first_pnfs) = (files + PNFS_FILES, files);
        let version_count = AtomicU64::new(u64::from(total) + large);
        Ok(Self { files: (0..total).map(versions).collect(), changing, first_pnfs, version_count })
    }

    /// Where a file's blocks begin.
    fn data_offset(&self, file: u32) -> u64 {
        if file < self.first_pnfs { 0 } else { HOLE_BYTES }
    }

    /// Total size of all versions of all files, which a cache may have to fetch.
    pub fn bytes(&self) -> u64 {
        self.version_count.load(Ordering::Relaxed) * BLOCKS * BLOCK as u64
    }

    /// Opens one file after the other, reads it and compares.
    pub async fn read(self: Arc<Self>, client: Arc<Client>, mut random: Random, pause: Duration) {
        loop {
            let file = random.below(self.files.len() as u64) as u32;
            self.read_file(&client, file, None, &mut random, pause).await;
            self.read_unaligned(&client, &mut random).await;
        }
    }

    /// Reads any range of a large file, which may be changing, and compares.
    async fn read_unaligned(&self, client: &Client, random: &mut Random) {
        let (file, start, size) = match random.below(2) {
            0 => (LARGE.start + random.below(LARGE.len() as u64) as u32, 0, LARGE_BLOCKS * BLOCK as u64),
            _ => (self.first_pnfs + random.below(PNFS_FILES.into()) as u32, HOLE_BYTES, BLOCKS * BLOCK as u64),
        };
        let (offset, count) = (random.below(size), 1 + (random.below(UNALIGNED_MAX) >> random.below(12)));
        let (range, unit) = (offset..size.min(offset + count), BLOCK as u64);
        let version = |block: u64, of: fn(&Versions) -> &AtomicU64| {
            self.files.get(file as usize).map_or(0, |blocks| of(&blocks[block as usize]).load(Ordering::SeqCst))
        };
        let blocks = range.start / unit..range.end.div_ceil(unit);
        let acked: Vec<_> = blocks.map(|block| (block, version(block, |it| &it.acked))).collect();
        let Ok(open) = client.open(&format!("data/blocks/{}", name(file)), open::ACCESS_READ, false).await else {
            return;
        };
        let read = || vec![ops::putfh(&open.handle), ops::read(open.stateid(), start + offset, count as u32)];
        let reply = client.call(Kind::Read, Some(&open), read).await.replies.pop();
        client.close(open).await;
        let Some(OpReply::Read(Ok(read))) = reply else { return };
        for (block, acked) in acked {
            let (first, started) = (block * unit, version(block, |it| &it.started));
            let within =
                |base: u64| (range.start.max(first) - base) as usize..(range.end.min(first + unit) - base) as usize;
            let found = read.data.as_bytes().get(within(range.start));
            let is_right = (acked..=started).any(|it| generate(file, it, start + first).get(within(first)) == found);
            let (at_us, what) =
                (client.recorder.now_us(), format!("bytes {range:?} are of no version from {acked} to {started}"));
            client.recorder.with_record(|record| {
                record.blocks_checked += 1;
                let wrong = WrongBlock { at_us, client: client.number, file, offset: start + first, what };
                record.wrong_blocks.extend((!is_right).then_some(wrong));
            });
        }
    }

    /// Rereads a few files, from the client's own cache while it holds a delegation, and verifies that the data is
    /// current.
    pub async fn read_delegated(self: Arc<Self>, client: Arc<Client>, mut random: Random, pause: Duration) {
        let (callbacks, mut handles) = (client.transport.callbacks.clone(), HashMap::new());
        loop {
            let file = random.below(u64::from(self.changing * 2).min(self.first_pnfs.into())) as u32;
            let cached = handles.get(&file).filter(|_| client.has_lease()).and_then(|handle| {
                callbacks.with_cached(handle, |data| {
                    for (index, bytes) in data.iter().enumerate() {
                        self.verify_read(
                            &client,
                            (file, index as u64 * BLOCKS_PER_READ),
                            &self.acked(file, index as u64 * BLOCKS_PER_READ),
                            bytes,
                        );
                    }
                })
            });
            if cached.is_some() {
                client.recorder.with_record(|record| record.delegated_reads += 1);
                tokio::time::sleep(jitter(&mut random, pause)).await;
                continue;
            }
            let Ok(open) = client.open_delegated(&format!("data/blocks/{}", name(file))).await else { continue };
            let mut data = Vec::new();
            for first in (0..BLOCKS).step_by(BLOCKS_PER_READ as usize) {
                data.extend(self.read_and_verify(&client, &open, (file, first), None).await);
                tokio::time::sleep(jitter(&mut random, pause)).await;
            }
            if data.len() as u64 == BLOCKS / BLOCKS_PER_READ {
                callbacks.cache_data(&open.handle, data);
            }
            handles.insert(file, open.handle.clone());
            client.close(open).await;
        }
    }

    /// Like [`Corpus::read`], for large files through pNFS.
    pub(super) async fn read_pnfs(
        self: Arc<Self>,
        client: Arc<Client>,
        options: ConnectOptions,
        mut random: Random,
        pause: Duration,
    ) {
        let mut pnfs = PnfsReader::new(client.clone(), options);
        loop {
            let file = self.first_pnfs + random.below(PNFS_FILES.into()) as u32;
            pnfs.discard_layout();
            // Use each layout long enough for faults to hit it.
            for _ in 0..4 {
                self.read_file(&client, file, Some(&mut pnfs), &mut random, pause).await;
            }
        }
    }

    async fn read_file(
        &self,
        client: &Client,
        file: u32,
        mut pnfs: Option<&mut PnfsReader>,
        random: &mut Random,
        pause: Duration,
    ) {
        let path = format!("data/blocks/{}", name(file));
        let Ok(open) = client.open(&path, open::ACCESS_READ, false).await else { return };
        record_identity(client, &path, &open.handle).await;
        for first in (0..BLOCKS).step_by(BLOCKS_PER_READ as usize) {
            self.read_and_verify(client, &open, (file, first), pnfs.as_deref_mut()).await;
            tokio::time::sleep(jitter(random, pause)).await;
        }
        client.close(open).await;
    }

    /// Returns the last acknowledged version of each block of a READ. Later reads must not return older ones.
    fn acked(&self, file: u32, first: u64) -> Vec<u64> {
        let blocks = &self.files[file as usize][first as usize..(first + BLOCKS_PER_READ) as usize];
        blocks.iter().map(|block| block.acked.load(Ordering::SeqCst)).collect()
    }

    /// Reads and verifies some blocks, and records any mismatch.
    async fn read_and_verify(
        &self,
        client: &Client,
        open: &Open,
        (file, first): (u32, u64),
        pnfs: Option<&mut PnfsReader>,
    ) -> Option<Bytes> {
        let acked = self.acked(file, first);
        let (offset, count) = (self.data_offset(file) + first * BLOCK as u64, BLOCKS_PER_READ as u32 * BLOCK as u32);
        let data = match pnfs {
            Some(pnfs) => pnfs.read(open, offset, count).await,
            None => {
                let read = || vec![ops::putfh(&open.handle), ops::read(open.stateid(), offset, count)];
                match client.call(Kind::Read, Some(open), read).await.replies.pop() {
                    Some(OpReply::Read(Ok(read))) => Some(read.data.as_bytes().clone()),
                    _ => None,
                }
            }
        }?;
        self.verify_read(client, (file, first), &acked, &data);
        Some(data)
    }

    /// Verifies the data of a READ. `acked` holds each block's acknowledged version from before the READ was sent.
    fn verify_read(&self, client: &Client, (file, first): (u32, u64), acked: &[u64], data: &[u8]) {
        let mut wrong = Vec::new();
        for (index, acked) in acked.iter().enumerate() {
            let block = first + index as u64;
            let started = self.files[file as usize][block as usize].started.load(Ordering::SeqCst);
            let offset = self.data_offset(file) + block * BLOCK as u64;
            let bytes = data.get(index * BLOCK..(index + 1) * BLOCK).unwrap_or_default();
            if let Err(what) = verify(bytes, file, offset, *acked..=started) {
                let at_us = client.recorder.now_us();
                wrong.push(WrongBlock { at_us, client: client.number, file, offset, what });
            }
        }
        client.recorder.with_record(|record| {
            record.blocks_checked += BLOCKS_PER_READ;
            record.wrong_blocks.append(&mut wrong);
        });
    }

    /// Rewrites random blocks in a loop, in the changing files for which `file % writers == writer`.
    pub async fn rewrite(
        self: Arc<Self>,
        client: Arc<Client>,
        mut random: Random,
        (writer, writers): (u32, u32),
        pause: Duration,
    ) {
        let total = self.first_pnfs + PNFS_FILES;
        let changing = (0..self.changing).chain(self.first_pnfs..total);
        let own: Vec<u32> = changing.filter(|file| file % writers == writer).collect();
        if own.is_empty() {
            return;
        }
        loop {
            let file = *random.pick(&own);
            let path = format!("data/blocks/{}", name(file));
            let Ok(open) = client.open(&path, open::ACCESS_BOTH, false).await else { continue };
            for _ in 0..4 {
                let block = random.below(BLOCKS);
                let versions = &self.files[file as usize][block as usize];
                let version = versions.started.fetch_add(1, Ordering::SeqCst) + 1;
                let offset = self.data_offset(file) + block * BLOCK as u64;
                let data = generate(file, version, offset);
                self.version_count.fetch_add(1, Ordering::Relaxed);
                let write = || {
                    let write = ops::write(open.stateid(), offset, data.clone(), StableHow::FileSync);
                    vec![ops::putfh(&open.handle), write]
                };
                if client.call(Kind::Write, Some(&open), write).await.status() == Status::Ok {
                    versions.acked.store(version, Ordering::SeqCst);
                }
                tokio::time::sleep(jitter(&mut random, pause)).await;
            }
            client.close(open).await;
        }
    }
}

fn write_new(directory: &Path, file: u32, from: u64, blocks: u64) -> Result<()> {
    let blocks: Vec<Bytes> = (0..blocks).map(|block| generate(file, 0, from + block * BLOCK as u64)).collect();
    let path = directory.join(name(file));
    fs::File::create_new(&path)?.write_all_at(&blocks.concat(), from)?;
    Ok(forebay_fixtures::date_back(&path)?)
}

fn name(file: u32) -> String {
    format!("file-{file}")
}

/// Returns `pause` with ±50% jitter.
pub fn jitter(random: &mut Random, pause: Duration) -> Duration {
    pause / 2 + pause.mul_f64(random.below(1000) as f64 / 1000.0)
}

/// Records a file's fsid, fileid and filehandle.
pub(super) async fn record_identity(client: &Client, path: &str, opened: &FileHandle) {
    let ops = || ops::at_path(path, [ops::getfh(), ops::getattr(&[Attr::Fsid, Attr::FileId])]);
    let reply = client.call(Kind::Look, None, ops).await;
    let [.., OpReply::GetFh(Ok(found)), OpReply::GetAttr(Ok(fattr))] = &reply.replies[..] else { return };
    let Ok(Attributes { fsid: Some(fsid), fileid: Some(fileid), .. }) = Attributes::from_fattr(fattr) else { return };
    // LOOKUP and OPEN must return the same filehandle.
    for handle in [&found.handle, opened] {
        let handle = handle.iter().map(|byte| format!("{byte:02x}")).collect();
        let identity = Identity { path: path.to_owned(), fsid: (fsid.major, fsid.minor), fileid, handle };
        client.recorder.with_record(|record| record.identities.insert(identity));
    }
}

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
    block::{BLOCK, judge, make},
    client::{Client, Open},
    straight::Straight,
    transport::Way,
    words,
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
/// Number of extra changing files for pNFS. Their blocks follow a hole of `EMPTY` bytes, since only large files get
/// layouts.
const STRAIGHT: u32 = 4;
const EMPTY: u64 = 4 << 20;
/// Blocks that one READ asks for.
const AT_ONCE: u64 = 8;

/// The versions of a block that may be seen: those from the last that was acknowledged to the last that was begun.
#[derive(Debug, Default)]
struct Versions {
    acked: AtomicU64,
    begun: AtomicU64,
}

#[derive(Debug)]
pub struct Corpus {
    files: Vec<Vec<Versions>>,
    /// Files numbered below this are rewritten.
    changing: u32,
    /// Files from this number on are read through pNFS, and are also rewritten.
    straight: u32,
    contents: AtomicU64,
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
        for file in files..files + STRAIGHT {
            write_new(&directory, file, EMPTY, BLOCKS)?;
        }
        for file in LARGE {
            write_new(&directory, file, 0, LARGE_BLOCKS)?;
        }
        let large = u64::from(LARGE.end - LARGE.start) * LARGE_BLOCKS / BLOCKS;
        let versions = |_| (0..BLOCKS).map(|_| Versions::default()).collect();
        let (all, straight) = (files + STRAIGHT, files);
        let contents = AtomicU64::new(u64::from(all) + large);
        Ok(Self { files: (0..all).map(versions).collect(), changing, straight, contents })
    }

    /// Where a file's blocks begin.
    fn begin(&self, file: u32) -> u64 {
        if file < self.straight { 0 } else { EMPTY }
    }

    /// Total size of all versions of all files, which a cache may have to fetch.
    pub fn bytes(&self) -> u64 {
        self.contents.load(Ordering::Relaxed) * BLOCKS * BLOCK as u64
    }

    /// Opens one file after the other, reads it and compares.
    pub async fn read(self: Arc<Self>, client: Arc<Client>, mut random: Random, pause: Duration) {
        loop {
            let file = random.below(self.files.len() as u64) as u32;
            self.read_file(&client, file, None, &mut random, pause).await;
        }
    }

    /// Rereads a few files, from the client's own cache while it holds a delegation, and verifies that the data is
    /// current.
    pub async fn keep(self: Arc<Self>, client: Arc<Client>, mut random: Random, pause: Duration) {
        let (recalls, mut handles) = (client.transport.recalls.clone(), HashMap::new());
        loop {
            let file = random.below(u64::from(self.changing * 2).min(self.straight.into())) as u32;
            let known = handles.get(&file).filter(|_| client.has_lease()).and_then(|handle| {
                recalls.with_known(handle, |data| {
                    for (place, bytes) in data.iter().enumerate() {
                        self.judge(
                            &client,
                            (file, place as u64 * AT_ONCE),
                            &self.acked(file, place as u64 * AT_ONCE),
                            bytes,
                        );
                    }
                })
            });
            if known.is_some() {
                client.recorder.note(|record| record.kept_reads += 1);
                tokio::time::sleep(rest(&mut random, pause)).await;
                continue;
            }
            let Ok(open) = client.open_to_keep(&format!("data/blocks/{}", name(file))).await else { continue };
            let mut data = Vec::new();
            for first in (0..BLOCKS).step_by(AT_ONCE as usize) {
                data.extend(self.compare(&client, &open, (file, first), None).await);
                tokio::time::sleep(rest(&mut random, pause)).await;
            }
            if data.len() as u64 == BLOCKS / AT_ONCE {
                recalls.knows(&open.handle, data);
            }
            handles.insert(file, open.handle.clone());
            client.close(open).await;
        }
    }

    /// Like [`Corpus::read`], for large files through pNFS.
    pub(super) async fn read_straight(
        self: Arc<Self>,
        client: Arc<Client>,
        way: Way,
        mut random: Random,
        pause: Duration,
    ) {
        let mut straight = Straight::new(client.clone(), way);
        loop {
            let file = self.straight + random.below(STRAIGHT.into()) as u32;
            straight.turn();
            // Use each layout long enough for faults to hit it.
            for _ in 0..4 {
                self.read_file(&client, file, Some(&mut straight), &mut random, pause).await;
            }
        }
    }

    async fn read_file(
        &self,
        client: &Client,
        file: u32,
        mut straight: Option<&mut Straight>,
        random: &mut Random,
        pause: Duration,
    ) {
        let path = format!("data/blocks/{}", name(file));
        let Ok(open) = client.open(&path, open::ACCESS_READ, false).await else { return };
        note_identity(client, &path, &open.handle).await;
        for first in (0..BLOCKS).step_by(AT_ONCE as usize) {
            self.compare(client, &open, (file, first), straight.as_deref_mut()).await;
            tokio::time::sleep(rest(random, pause)).await;
        }
        client.close(open).await;
    }

    /// Returns the last acknowledged version of each block of a READ. Later reads must not return older ones.
    fn acked(&self, file: u32, first: u64) -> Vec<u64> {
        let blocks = &self.files[file as usize][first as usize..(first + AT_ONCE) as usize];
        blocks.iter().map(|block| block.acked.load(Ordering::SeqCst)).collect()
    }

    /// Reads and verifies some blocks, and records any mismatch.
    async fn compare(
        &self,
        client: &Client,
        open: &Open,
        (file, first): (u32, u64),
        straight: Option<&mut Straight>,
    ) -> Option<Bytes> {
        let acked = self.acked(file, first);
        let (offset, count) = (self.begin(file) + first * BLOCK as u64, AT_ONCE as u32 * BLOCK as u32);
        let data = match straight {
            Some(straight) => straight.read(open, offset, count).await,
            None => {
                let read = || vec![words::putfh(&open.handle), words::read(open.stateid(), offset, count)];
                match client.call(Kind::Read, Some(open), read).await.replies.pop() {
                    Some(OpReply::Read(Ok(read))) => Some(read.data.as_bytes().clone()),
                    _ => None,
                }
            }
        }?;
        self.judge(client, (file, first), &acked, &data);
        Some(data)
    }

    /// Verifies the data of a READ. `acked` holds each block's acknowledged version from before the READ was sent.
    fn judge(&self, client: &Client, (file, first): (u32, u64), acked: &[u64], data: &[u8]) {
        let mut wrong = Vec::new();
        for (place, acked) in acked.iter().enumerate() {
            let block = first + place as u64;
            let begun = self.files[file as usize][block as usize].begun.load(Ordering::SeqCst);
            let offset = self.begin(file) + block * BLOCK as u64;
            let bytes = data.get(place * BLOCK..(place + 1) * BLOCK).unwrap_or_default();
            if let Err(what) = judge(bytes, file, offset, *acked..=begun) {
                let at_us = client.recorder.now_us();
                wrong.push(WrongBlock { at_us, client: client.number, file, offset, what });
            }
        }
        client.recorder.note(|record| {
            record.blocks_checked += AT_ONCE;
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
        let all = self.straight + STRAIGHT;
        let changing = (0..self.changing).chain(self.straight..all);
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
                let version = versions.begun.fetch_add(1, Ordering::SeqCst) + 1;
                let offset = self.begin(file) + block * BLOCK as u64;
                let data = make(file, version, offset);
                self.contents.fetch_add(1, Ordering::Relaxed);
                let write = || {
                    let write = words::write(open.stateid(), offset, data.clone(), StableHow::FileSync);
                    vec![words::putfh(&open.handle), write]
                };
                if client.call(Kind::Write, Some(&open), write).await.status() == Status::Ok {
                    versions.acked.store(version, Ordering::SeqCst);
                }
                tokio::time::sleep(rest(&mut random, pause)).await;
            }
            client.close(open).await;
        }
    }
}

fn write_new(directory: &Path, file: u32, from: u64, blocks: u64) -> Result<()> {
    let blocks: Vec<Bytes> = (0..blocks).map(|block| make(file, 0, from + block * BLOCK as u64)).collect();
    Ok(fs::File::create_new(directory.join(name(file)))?.write_all_at(&blocks.concat(), from)?)
}

fn name(file: u32) -> String {
    format!("file-{file}")
}

/// Returns `pause` with ±50% jitter.
pub(super) fn rest(random: &mut Random, pause: Duration) -> Duration {
    pause / 2 + pause.mul_f64(random.below(1000) as f64 / 1000.0)
}

/// Records a file's fsid, fileid and filehandle.
pub(super) async fn note_identity(client: &Client, path: &str, opened: &FileHandle) {
    let ops = || words::at_then(path, [words::getfh(), words::getattr(&[Attr::Fsid, Attr::FileId])]);
    let answer = client.call(Kind::Look, None, ops).await;
    let [.., OpReply::GetFh(Ok(found)), OpReply::GetAttr(Ok(told))] = &answer.replies[..] else { return };
    let Ok(Attributes { fsid: Some(fsid), fileid: Some(fileid), .. }) = Attributes::from_fattr(told) else { return };
    // LOOKUP and OPEN must return the same filehandle.
    for handle in [&found.handle, opened] {
        let handle = handle.iter().map(|byte| format!("{byte:02x}")).collect();
        let identity = Identity { path: path.to_owned(), fsid: (fsid.major, fsid.minor), fileid, handle };
        client.recorder.note(|record| record.identities.insert(identity));
    }
}

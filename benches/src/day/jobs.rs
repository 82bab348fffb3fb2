//! What the farm's clients do. They verify every byte, and that an open sees a version that its policy allows.

use std::{
    collections::{BTreeSet, HashMap, VecDeque},
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use fastrand::Rng;
use forebay_chaos::{
    random::Random,
    record::{Kind, WrongBlock},
    workload::{
        block::BLOCK,
        client::{Client, Open},
        corpus::jitter,
        ops,
    },
};
use forebay_proto::nfs4::{FileHandle, OpReply, StableHow, Status, open};

use super::{
    OUTSIDER, WORKSTATION,
    counter::Counter,
    files::{FRAMES, File, Files, digest, release_path},
    import::{Action, Import},
    models::{BLOCK_BYTES, BlockRead},
    site::{PROJECTS, TOOLS},
};
use crate::full::traces::{CHUNK, Zipf};

/// The mean pause of a client. After each, it reads the scene, checks for a new release, and may run a job.
const PAUSE: Duration = Duration::from_secs(20);
const WORKSTATION_PAUSE: Duration = Duration::from_secs(2);
/// One client in this many increments the counter after each pause.
const COUNTING_ONE_IN: u16 = 30;
const TILE_BYTES: u64 = 128 << 10;
const TILES: usize = 4;
const FRAME_BYTES: u64 = 512 << 10;
/// Frames that wait before they are composited.
const FRAME_BACKLOG: usize = 20;
const SAMPLES_PER_BATCH: usize = 2;
/// The consecutive files of one survey, and what it reads of each.
const SURVEYED_FILES: usize = 12;
const HEADER_BYTES: u64 = 16 << 10;
const RECORD_BYTES_MAX: u64 = 48 << 10;

/// More than the age of a link that a client may still follow.
const LINK_AGE_US: u64 = 120_000_000;

/// The job has failed, and the reason is in the record.
struct Failed;

#[derive(Debug)]
pub(super) struct Farm {
    pub(super) files: Files,
    pub(super) counter: Counter,
    import: Import,
    popularity: Zipf,
    seed: u64,
    shared: Mutex<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    handles: HashMap<String, FileHandle>,
    epochs: u64,
    /// The samples that this epoch has yet to read.
    epoch: Vec<usize>,
    frames: VecDeque<File>,
    reads: Vec<BlockRead>,
    /// The release that each client is importing.
    importing: HashMap<u16, usize>,
}

impl Farm {
    pub(super) fn new(files: Files, import: Import, seed: u64) -> Self {
        let popularity = Zipf::new(files.textures.len());
        Self { popularity, files, counter: Counter::default(), import, seed, shared: Mutex::default() }
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The oldest release that a client is using, or may still see as the current one.
    pub(super) fn oldest_release(&self, now_us: u64) -> usize {
        let visible = self.files.current.oldest_version(now_us.saturating_sub(LINK_AGE_US));
        self.shared().importing.values().copied().fold(visible, usize::min)
    }

    pub(super) fn take_reads(&self) -> Vec<BlockRead> {
        std::mem::take(&mut self.shared().reads)
    }

    /// Of ten clients, two import each release, five render, two train and one surveys.
    pub(super) async fn work(&self, client: Arc<Client>) {
        let (job, mut random) = (Job { farm: self, client: &client }, Random::new(self.seed, client.number.into()));
        match client.number {
            WORKSTATION => return job.edit_and_count(&mut random).await,
            OUTSIDER => return job.look_for_exports(&mut random).await,
            _ => {}
        }
        let mut imported = None;
        tokio::time::sleep(PAUSE.mul_f64(random.fraction())).await;
        loop {
            let _ = job.read_whole(&self.files.scene).await;
            if client.number.is_multiple_of(COUNTING_ONE_IN) {
                let _ = self.counter.increment(&client, &mut random).await;
            }
            if let Ok(release) = job.read_whole(&self.files.current).await {
                let _ = match client.number / 5 % 10 {
                    0 | 1 if imported != Some(release) && random.below(8) == 0 => {
                        job.import(*imported.insert(release)).await
                    }
                    2..=6 if random.below(7) == 0 => job.render(&mut random).await,
                    7 | 8 => job.train().await,
                    9 if random.below(4) == 0 => job.survey(&mut random).await,
                    _ => Ok(()),
                };
            }
            tokio::time::sleep(jitter(&mut random, PAUSE)).await;
        }
    }

    fn next_sample(&self) -> &File {
        let mut shared = self.shared();
        if shared.epoch.is_empty() {
            shared.epochs += 1;
            shared.epoch = (0..self.files.samples.len()).collect();
            Rng::with_seed(self.seed ^ shared.epochs << 32).shuffle(&mut shared.epoch);
        }
        &self.files.samples[shared.epoch.pop().unwrap_or_default()]
    }
}

/// One client's view of the farm.
struct Job<'a> {
    farm: &'a Farm,
    client: &'a Client,
}

impl Job<'_> {
    /// What the workstation does all day.
    async fn edit_and_count(&self, random: &mut Random) {
        let (Farm { files, counter, .. }, client) = (self.farm, self.client);
        loop {
            if client.write_new(&files.scene.path, files.content(&files.scene, files.scene.begin_version())).await {
                files.scene.end_version(&client.recorder);
            }
            let _ = counter.increment(client, random).await;
            tokio::time::sleep(jitter(random, WORKSTATION_PAUSE)).await;
        }
    }

    /// What the outsider does all day. It must not find them.
    async fn look_for_exports(&self, random: &mut Random) {
        loop {
            for export in [PROJECTS, TOOLS] {
                let found = self.client.call(Kind::Look, None, || ops::at_path(export, [ops::getfh()])).await;
                let _ = self.expect(&format!("{export}, outside the netgroup"), found.status(), Status::NoEnt);
            }
            tokio::time::sleep(jitter(random, PAUSE)).await;
        }
    }

    async fn import(&self, release: usize) -> Result<(), Failed> {
        self.farm.shared().importing.insert(self.client.number, release);
        let result = self.replay(release).await;
        self.farm.shared().importing.remove(&self.client.number);
        result
    }

    async fn replay(&self, release: usize) -> Result<(), Failed> {
        let (mut opens, mut reads) = (HashMap::<_, Arc<Open>>::new(), BTreeSet::new());
        for (below, action) in &self.farm.import.0 {
            let path = release_path(release) + below;
            if matches!(action, Action::Open | Action::Read { .. }) && !opens.contains_key(below) {
                opens.insert(below, self.open(&path, open::ACCESS_READ).await?);
            }
            match action {
                Action::Open => {}
                Action::Close => {
                    if let Some(open) = opens.remove(below) {
                        self.client.close(open).await;
                    }
                }
                Action::Read { offset, count, content } => {
                    let size = content.len() as u64;
                    let range = size.min(*offset)..size.min(offset + u64::from(*count));
                    let data = self.read_range(&opens[below], range.clone()).await?;
                    self.verify(&path, &range, data == part(content, &range))?;
                    self.trace(digest(&path, 0), size, &range, &mut reads);
                }
                Action::Call(rest, recorded) => {
                    let handle = self.handle(&path).await?;
                    let ops = || [ops::putfh(&handle)].into_iter().chain(rest.iter().cloned()).collect();
                    self.expect(&path, self.client.call(Kind::Look, None, ops).await.status(), *recorded)?;
                }
            }
        }
        for open in opens.into_values() {
            self.client.close(open).await;
        }
        Ok(())
    }

    /// Reads a texture, whole or a few tiles. One job in four then writes a frame, and composites an earlier one.
    async fn render(&self, random: &mut Random) -> Result<(), Failed> {
        let texture = &self.farm.files.textures[self.farm.popularity.rank(random.fraction())];
        if random.below(2) == 0 {
            self.read_whole(texture).await?;
        } else {
            let starts = [(); TILES].map(|()| random.below(texture.size / TILE_BYTES) * TILE_BYTES);
            self.read(texture, starts.map(|start| start..start + TILE_BYTES).into()).await?;
        }
        if random.below(4) > 0 {
            return Ok(());
        }
        let frame =
            File::new(format!("{FRAMES}/{}-{}", self.client.number, self.client.recorder.now_us()), FRAME_BYTES);
        self.write(&frame).await?;
        let earlier = {
            let frames = &mut self.farm.shared().frames;
            frames.push_back(frame);
            (frames.len() > FRAME_BACKLOG).then(|| frames.pop_front()).flatten()
        };
        let Some(earlier) = earlier else { return Ok(()) };
        self.read_whole(&earlier).await?;
        let (directory, name) = self.split(&earlier.path).await?;
        let removed = self.client.call(Kind::Names, None, || vec![ops::putfh(&directory), ops::remove(name)]).await;
        // A retried removal may fail although it has succeeded (docs/consistency.md).
        self.expect(&earlier.path, removed.status(), if removed.was_resent { removed.status() } else { Status::Ok })
    }

    async fn train(&self) -> Result<(), Failed> {
        for _ in 0..SAMPLES_PER_BATCH {
            self.read_whole(self.farm.next_sample()).await?;
        }
        Ok(())
    }

    /// Reads the header and one unaligned record of consecutive files, as programs do with frames or a cohort's alignments.
    async fn survey(&self, random: &mut Random) -> Result<(), Failed> {
        let series = &self.farm.files.series;
        let (first, position) = (random.below(series.len() as u64) as usize, random.fraction());
        for file in series.iter().skip(first).take(SURVEYED_FILES) {
            let start = ((file.size - RECORD_BYTES_MAX) as f64 * position) as u64;
            self.read(file, vec![0..HEADER_BYTES, start..start + 1 + random.below(RECORD_BYTES_MAX)]).await?;
        }
        Ok(())
    }

    /// Writes a new file as Linux does: unstable, and again unless COMMIT returns the same verifier.
    async fn write(&self, file: &File) -> Result<(), Failed> {
        let (open, data) = (self.open(&file.path, open::ACCESS_WRITE).await?, self.farm.files.content(file, 0));
        let write = || vec![ops::putfh(&open.handle), ops::write(open.stateid(), 0, data.clone(), StableHow::Unstable)];
        let commit = || vec![ops::putfh(&open.handle), ops::commit()];
        loop {
            let written = self.client.call(Kind::Write, Some(&open), write).await.replies.pop();
            let committed = self.client.call(Kind::Write, Some(&open), commit).await.replies.pop();
            let (Some(OpReply::Write(Ok(written))), Some(OpReply::Commit(Ok(verifier)))) = (written, committed) else {
                return Err(Failed);
            };
            if written.verifier == verifier && written.count as usize == data.len() {
                self.client.close(open).await;
                return Ok(());
            }
        }
    }

    async fn read_whole(&self, file: &File) -> Result<usize, Failed> {
        let starts = (0..file.size).step_by(CHUNK as usize);
        self.read(file, starts.map(|start| start..file.size.min(start + CHUNK)).collect()).await
    }

    /// Opens a file, reads ranges of it and returns their version.
    async fn read(&self, file: &File, ranges: Vec<Range<u64>>) -> Result<usize, Failed> {
        let began_us = self.client.recorder.now_us();
        let open = self.open(&file.path, open::ACCESS_READ).await?;
        let (mut version, mut reads) = (None, BTreeSet::new());
        for range in ranges {
            let data = self.read_range(&open, range.clone()).await?;
            let possible = || file.oldest_version(began_us)..=file.latest_version();
            let versions = version.map_or_else(possible, |seen| seen..=seen);
            version = versions.clone().find(|version| data == part(&self.farm.files.content(file, *version), &range));
            self.verify(&format!("{} in one of the versions {versions:?}", file.path), &range, version.is_some())?;
            self.trace(digest(&file.path, version.unwrap_or_default()), file.size, &range, &mut reads);
        }
        self.client.close(open).await;
        Ok(version.unwrap_or_default())
    }

    async fn read_range(&self, open: &Open, range: Range<u64>) -> Result<Vec<u8>, Failed> {
        let mut data = Vec::new();
        loop {
            let offset = range.start + data.len() as u64;
            let read =
                || vec![ops::putfh(&open.handle), ops::read(open.stateid(), offset, (range.end - offset) as u32)];
            let Some(OpReply::Read(Ok(reply))) = self.client.call(Kind::Read, Some(open), read).await.replies.pop()
            else {
                return Err(Failed);
            };
            data.extend_from_slice(&reply.data);
            if reply.eof || data.len() as u64 >= range.end - range.start {
                return Ok(data);
            }
        }
    }

    /// Opens a file. One that is opened for writing is created.
    async fn open(&self, path: &str, access: u32) -> Result<Arc<Open>, Failed> {
        let (directory, name) = self.split(path).await?;
        let opened = self.client.open_in(&directory, name, access, access == open::ACCESS_WRITE).await;
        opened.map_err(|status| self.fail(path, status))
    }

    async fn split<'p>(&self, path: &'p str) -> Result<(FileHandle, &'p str), Failed> {
        let (directory, name) = path.rsplit_once('/').unwrap_or(("", path));
        Ok((self.handle(directory).await?, name))
    }

    /// The filehandle of a path that is never replaced. One client looks it up for all.
    async fn handle(&self, path: &str) -> Result<FileHandle, Failed> {
        if let Some(known) = self.farm.shared().handles.get(path) {
            return Ok(known.clone());
        }
        let reply = self.client.call(Kind::Look, None, || ops::at_path(path, [ops::getfh()])).await;
        let Some(OpReply::GetFh(Ok(found))) = reply.replies.last() else { return Err(self.fail(path, reply.status())) };
        Ok(self.farm.shared().handles.entry(path.into()).or_insert(found.handle.clone()).clone())
    }

    fn expect(&self, path: &str, status: Status, expected: Status) -> Result<(), Failed> {
        if status == expected { Ok(()) } else { Err(self.fail(path, status)) }
    }

    fn fail(&self, path: &str, status: Status) -> Failed {
        self.client.record_error(path, status);
        Failed
    }

    fn verify(&self, what: &str, range: &Range<u64>, is_right: bool) -> Result<(), Failed> {
        let (client, at_us) = (self.client.number, self.client.recorder.now_us());
        self.client.recorder.with_record(|record| {
            record.blocks_checked += (range.end - range.start) / BLOCK as u64;
            let wrong = || WrongBlock { at_us, client, file: 0, offset: range.start, what: format!("not {what}") };
            record.wrong_blocks.extend((!is_right).then(wrong));
        });
        is_right.then_some(()).ok_or(Failed)
    }

    /// Adds a read to the trace for the simulated caches. `earlier` has the blocks that this job has read already.
    fn trace(&self, file: u64, size: u64, range: &Range<u64>, earlier: &mut BTreeSet<u64>) {
        let (client, at_us) = (self.client.number, self.client.recorder.now_us());
        self.farm.shared().reads.extend((range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES)).map(|index| {
            let (block, start) = (file.wrapping_add(index), index * BLOCK_BYTES);
            let end = size.min(start + BLOCK_BYTES);
            let bytes = end.min(range.end) - start.max(range.start);
            BlockRead { at_us, client, block, size: end - start, bytes, is_repeat: !earlier.insert(block) }
        }));
    }
}

fn part(content: &Bytes, range: &Range<u64>) -> Bytes {
    content.slice(range.start as usize..range.end as usize)
}

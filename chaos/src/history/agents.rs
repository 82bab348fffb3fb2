//! The applications of a history check. Each has its own mount and logs its observations and mutations.

use std::sync::Arc;

use forebay_proto::nfs4::{FileHandle, Stateid, Status, open};

use super::{
    cell::{Cell, RECORD, record_bytes, record_of},
    exports::Share,
    log::{Effect, Location, Mutation, NEVER, Observation},
    mount::{LockKind, Mount, Opened, compound, describe_ops, parse_opened},
    world::{CONTESTED, DELEGATED, Files, PUBLISHED, STRIPED, WORK, World},
};
use crate::{
    random::Random,
    workload::{ConnectOptions, client::Client, ops, pnfs::PnfsReader},
};

type Result<T> = std::result::Result<T, Status>;

pub(super) struct Agent {
    pub(super) name: String,
    pub(super) mount: Mount,
    pub(super) world: Arc<World>,
    pub(super) random: Random,
}

/// A file that an agent has opened.
struct File {
    share: Share,
    opened: Opened,
    opened_us: u64,
}

impl File {
    fn location(&self, cell: Cell) -> Location {
        Location { share: self.share, inode: self.opened.inode, cell }
    }
}

/// Turns the statuses that a workload expects into `None`.
fn tolerate<T>(result: Result<T>, expected: &[Status]) -> Result<Option<T>> {
    result.map(Some).or_else(|status| if expected.contains(&status) { Ok(None) } else { Err(status) })
}

impl Agent {
    async fn pause(&mut self, milliseconds: std::ops::Range<u64>) -> bool {
        self.world.pause(&mut self.random, milliseconds).await
    }

    fn client(&self) -> Result<Arc<Client>> {
        if let Mount::V4(client) = &self.mount { Ok(client.clone()) } else { Err(Status::NotSupp) }
    }

    async fn directory(&self, share: Share, name: &str) -> Result<FileHandle> {
        self.mount.directory(&format!("{}/{name}", share.path())).await
    }

    fn observation(
        &self,
        location: Location,
        value: Option<u64>,
        start_us: u64,
        opened_us: Option<u64>,
    ) -> Observation {
        let during_us = start_us..self.world.now_us();
        Observation { client: self.name.clone(), location, value, during_us, opened_us, is_delegated: false }
    }

    fn observe(&self, location: Location, value: Option<u64>, start_us: u64, opened_us: Option<u64>) {
        let observation = self.observation(location, value, start_us, opened_us);
        self.world.log.lock().observations.push(observation);
    }

    fn observe_attributes(&self, file: &File) {
        let started = file.opened_us;
        self.observe(file.location(Cell::Size), Some(file.opened.size), started, Some(started));
        if file.share.clock_tick().is_zero() {
            self.observe(file.location(Cell::Ctime), Some(file.opened.ctime_ns), started, Some(started));
        }
    }

    /// Logs a mutation before it is sent, since it may never be answered.
    async fn mutate(&self, targets: &[(Location, Effect)], call: impl Future<Output = Result<()>>) -> Result<()> {
        let (started, first) = {
            let (started, mut log) = (self.world.now_us(), self.world.log.lock());
            let first = log.mutations.len();
            for (location, effect) in targets.iter().cloned() {
                let client = self.name.clone();
                log.mutations.push(Mutation {
                    client,
                    location,
                    effect,
                    during_us: started..NEVER,
                    is_acknowledged: false,
                });
            }
            (started, first)
        };
        let result = call.await;
        for mutation in &mut self.world.log.lock().mutations[first..first + targets.len()] {
            (mutation.during_us, mutation.is_acknowledged) = (started..self.world.now_us(), result.is_ok());
        }
        result
    }

    /// Returns `None` if the file does not exist or was replaced concurrently.
    async fn open(&self, share: Share, (directory, handle): (&str, &FileHandle), name: &str) -> Result<Option<File>> {
        let opened_us = self.world.now_us();
        let result = self.mount.open(handle, name).await;
        if result.as_ref().is_err_and(|status| *status == Status::Stale) {
            return Ok(None);
        }
        let opened = tolerate(result, &[Status::NoEnt])?;
        let dentry =
            Location { share, inode: self.world.directory(share, directory), cell: Cell::Name(name.to_owned()) };
        self.observe(dentry, opened.as_ref().map(|opened| opened.inode), opened_us, Some(opened_us));
        Ok(opened.map(|opened| File { share, opened, opened_us }).inspect(|file| self.observe_attributes(file)))
    }

    async fn read(&self, file: &File, offset: u64) -> Result<()> {
        let started = self.world.now_us();
        if let Some(value) = tolerate(self.mount.read(&file.opened.handle, offset).await, &[Status::Stale])? {
            self.observe(file.location(Cell::Record(offset)), value, started, Some(file.opened_us));
        }
        Ok(())
    }

    /// Returns `false` if the write exceeded the source's quota.
    async fn write(&self, file: &File, offset: u64) -> Result<bool> {
        let stamp = self.world.stamp();
        let target = [(file.location(Cell::Record(offset)), Effect::Value(stamp))];
        let written = self.mutate(&target, self.mount.write(&file.opened.handle, offset, stamp)).await;
        Ok(tolerate(written, if file.share == Share::Coarse { &[Status::Dquot] } else { &[] })?.is_some())
    }

    async fn open_own(&self, files: &Files, number: u64) -> Result<File> {
        let directory = self.directory(files.share, "files").await?;
        self.open(files.share, ("files", &directory), &files.file(number)).await?.ok_or(Status::NoEnt)
    }

    /// Opens random files, and reads a few records of each.
    pub(super) async fn reader(&mut self, groups: &[Files], pause_ms: u64) -> Result<()> {
        let mut directories = Vec::new();
        for files in groups {
            directories.push(self.directory(files.share, "files").await?);
        }
        while self.pause(0..pause_ms).await {
            let group = self.random.below(groups.len() as u64) as usize;
            let (files, directory) = (&groups[group], &directories[group]);
            let name = files.file(self.random.below(files.count));
            let Some(file) = self.open(files.share, ("files", directory), &name).await? else { continue };
            for _ in 0..2 {
                let offset = files.random_offset(&mut self.random);
                self.read(&file, offset).await?;
                self.pause(0..pause_ms).await;
            }
        }
        Ok(())
    }

    /// Opens the striped file, and reads each stripe at its data server.
    pub(super) async fn layout_reader(&mut self, options: ConnectOptions) -> Result<()> {
        let client = self.client()?;
        let (mut pnfs, path) =
            (PnfsReader::new(client.clone(), options), format!("{}/files/{}", STRIPED.share.path(), STRIPED.file(0)));
        while self.pause(100..700).await {
            let opened_us = self.world.now_us();
            let open = client.open(&path, open::ACCESS_READ, false).await?;
            let replies =
                compound(&client, [ops::putfh(&open.handle)].into_iter().chain(describe_ops()).collect()).await?;
            let file = File { share: STRIPED.share, opened: parse_opened(&replies)?, opened_us };
            self.observe_attributes(&file);
            for offset in
                (0..=STRIPED.slots).map(|slot| slot * STRIPED.stride).filter(|offset| *offset < file.opened.size)
            {
                let started = self.world.now_us();
                let data = pnfs.read(&open, offset, RECORD as u32).await.ok_or(Status::Io)?;
                self.observe(file.location(Cell::Record(offset)), record_of(&data), started, Some(opened_us));
            }
            pnfs.discard_layout();
            client.close(open).await;
        }
        Ok(())
    }

    /// Rereads files from its own cache for as long as it holds their delegations and is in contact.
    pub(super) async fn delegation_reader(&mut self) -> Result<()> {
        let client = self.client()?;
        let (callbacks, mut files) = (&client.transport.callbacks, [None, None]);
        while self.pause(50..150).await {
            let number = self.random.below(DELEGATED.count);
            let slot: &mut Option<File> = &mut files[number as usize];
            let started = self.world.now_us();
            let cached = slot.as_ref().filter(|_| client.is_in_contact()).and_then(|file| {
                let observe = |data: &[bytes::Bytes]| {
                    self.observation(file.location(Cell::Record(0)), record_of(&data[0]), started, None)
                };
                callbacks.with_cached(&file.opened.handle, observe)
            });
            if let Some(observation) = cached {
                self.world.log.lock().observations.push(Observation { is_delegated: true, ..observation });
                continue;
            }
            let open =
                client.open_delegated(&format!("{}/files/{}", DELEGATED.share.path(), DELEGATED.file(number))).await?;
            let replies =
                compound(&client, [ops::putfh(&open.handle)].into_iter().chain(describe_ops()).collect()).await?;
            let stamp = self.mount.read(&open.handle, 0).await?.ok_or(Status::Io)?;
            callbacks.cache_data(&open.handle, vec![record_bytes(stamp)]);
            *slot = Some(File { share: DELEGATED.share, opened: parse_opened(&replies)?, opened_us: started });
            client.close(open).await;
        }
        Ok(())
    }

    /// Overwrites one file, and extends and truncates it within one clock tick.
    pub(super) async fn writer(&mut self, files: Files, number: u64, pause_ms: u64) -> Result<()> {
        let file = self.open_own(&files, number).await?;
        while self.pause(pause_ms / 8..pause_ms).await {
            let offset = files.random_offset(&mut self.random);
            self.write(&file, offset).await?;
            if self.random.below(3) == 0 {
                let size = (1 + self.random.below(files.slots)) * RECORD;
                self.write(&file, 64 * RECORD).await?;
                let target = [(file.location(Cell::Size), Effect::Value(size))];
                self.mutate(&target, self.mount.truncate(&file.opened.handle, size)).await?;
            }
        }
        Ok(())
    }

    /// Keeps writing the first record of each contested file, and reads the second.
    pub(super) async fn contested_writer(&mut self) -> Result<()> {
        let mut files = Vec::new();
        for number in 0..CONTESTED.count {
            files.push(self.open_own(&CONTESTED, number).await?);
        }
        while self.pause(200..400).await {
            for file in &files {
                self.write(file, 0).await?;
                self.read(file, RECORD).await?;
            }
        }
        Ok(())
    }

    /// Publishes a file by RENAME while its old name is rotated at the source.
    pub(super) async fn publisher(&mut self, share: Share) -> Result<()> {
        while self.pause(0..100).await {
            let (from, to) = (*self.random.pick(&WORK), *self.random.pick(&PUBLISHED));
            let (work, published) = (self.directory(share, from).await?, self.directory(share, to).await?);
            let targets = [from, to].map(|directory| {
                let inode = self.world.directory(share, directory);
                (Location { share, inode, cell: Cell::Name("shot".into()) }, Effect::Renamed)
            });
            self.open(share, (from, &work), "shot").await?;
            self.open(share, (to, &published), "shot").await?;
            self.pause(0..600).await;
            let rename = self.mount.rename((&work, "shot"), (&published, "shot"));
            tolerate(self.mutate(&targets, rename).await, &[Status::NoEnt])?;
            if let Some(file) = self.open(share, (to, &published), "shot").await? {
                self.read(&file, 0).await?;
            }
        }
        Ok(())
    }

    /// Polls for locks. Half of them are held at the source for the whole run.
    pub(super) async fn locker(&mut self, share: Share, number: u64) -> Result<()> {
        let (directory, inode) = (self.directory(share, "locks").await?, self.world.directory(share, "locks"));
        let own_file = self.mount.open(&directory, &format!("own-{number}")).await?.handle;
        while self.pause(10..120).await {
            let (kind, name) = *self.random.pick(&[
                (LockKind::Mkdir, "lock-directory"),
                (LockKind::Link, "lock-link"),
                (LockKind::Exclusive, "lock-file"),
                (LockKind::Mkdir, "taken"),
                (LockKind::Link, "taken-file"),
                (LockKind::Exclusive, "taken-file"),
            ]);
            let target = [(Location { share, inode, cell: Cell::Name(name.into()) }, Effect::Lock)];
            let locked =
                self.mutate(&target, self.mount.lock(kind, (&directory, name), &own_file, self.world.stamp())).await;
            // STALE: the new object was removed as abandoned while the call was stalled.
            if tolerate(locked, &[Status::Exist, Status::Stale])?.is_some() && name.starts_with("lock") {
                tolerate(self.mount.unlock(kind, (&directory, name)).await, &[Status::NoEnt])?;
            }
        }
        Ok(())
    }

    /// Creates files, and has another client read each.
    pub(super) async fn creating_writer(&mut self, share: Share, other: Mount) -> Result<()> {
        let (client, directory) = (self.client()?, self.directory(share, "output").await?);
        while self.pause(300..900).await {
            let (stamp, opened_us) = (self.world.stamp(), self.world.now_us());
            let name = format!("frame-{stamp}");
            let mut ops = vec![ops::putfh(&directory), ops::create("w", &name, open::ACCESS_BOTH)];
            ops.extend(describe_ops().into_iter().chain([ops::close(Stateid::CURRENT)]));
            let replies = compound(&client, ops).await?;
            let file = File { share, opened: parse_opened(&replies)?, opened_us };
            if self.write(&file, 0).await?
                && other.read(&other.open(&directory, &name).await?.handle, 0).await?.is_none()
            {
                let error = format!("{}/output/{name}: another client read nothing after the write", share.path());
                self.world.log.lock().errors.push((self.world.now_us(), error));
            }
        }
        Ok(())
    }
}

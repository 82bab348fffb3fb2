//! A mock source: a local directory behind the remote source interface, with call counters and fault injection.

use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use forebay_node::source::{
    EntryObject, FileAttributes, NewObject, ObjectId, ReadOutcome, SOURCE_HANDLE_MAX, SeekWhat, SetAttributes,
    SourceError, SourceHandle, SpaceAttributes, XattrSet,
    local::{LocalFile, LocalSource},
    remote::{
        AttributeSource, Committed, CreateResult, Data, DataRead, DirectoryChange, Health, LookupOptions, LookupResult,
        LookupTarget, ObjectInfo, OpenPin, Page, PageEntry, Purpose, RemoteSource, RequestContext, SourceLoad, WccData,
        Written,
    },
};

/// The mock source, with its counters and fault switches.
#[derive(Debug)]
pub struct Upstream {
    local: LocalSource,
    /// Calls by kind.
    calls: Mutex<BTreeMap<&'static str, u64>>,
    /// Bytes of file data returned.
    pub read_bytes: AtomicU64,
    /// Whether the source is unavailable.
    pub down: AtomicBool,
    /// The latency of each call, in microseconds.
    pub delay_us: AtomicU64,
    /// The number of calls in flight. The next field is its maximum.
    pub in_flight: AtomicU64,
    pub max_in_flight: AtomicU64,
    pub reply_delay: Mutex<Option<(&'static str, Duration)>>,
    /// The maximum random delay, in milliseconds, that some mutations get before execution and before the reply.
    pub mutation_jitter_ms: AtomicU64,
    /// A delay before the next mutation is executed.
    pub mutation_delay: Mutex<Option<Duration>>,
    busy: AtomicU64,
    pub frozen: Mutex<Option<FileAttributes>>,
    pub rejects_prefetch: AtomicBool,
    pub congested: AtomicBool,
    /// A user ID whose reads are denied.
    pub denied_uid: Mutex<Option<u32>>,
    /// Whether the source is exported read-only.
    pub read_only: AtomicBool,
    /// Whether a READ advances the change attribute, and no other attribute.
    pub reads_change: AtomicBool,
    /// Whether the source was closed. Any further call panics.
    pub closed: AtomicBool,
    /// Whether filehandles have the maximum length.
    pub long_handles: bool,
    /// Lookups ignore case. All names in the directory must be lower case.
    pub ignores_case: AtomicBool,
    /// A removed object is stale at once, although this process may still have it open.
    pub forgets_removed: AtomicBool,
    /// The clock never ticks: all objects have the same times and the same change attribute.
    pub stopped_clock: AtomicBool,
    /// Another machine writes these bytes at this offset during the next WRITE, after its pre-operation GETATTR.
    pub concurrent_write: Mutex<Option<(u64, Bytes)>>,
    /// The next call of this kind spends this long in the source's queue before it is executed.
    pub queued: Mutex<Option<(&'static str, Duration)>>,
    /// The quota that it reports. With 0 it refuses WRITEs.
    pub quota: Mutex<Option<u64>>,
}

type Result<T> = std::result::Result<T, SourceError>;

impl Upstream {
    pub fn new(local: LocalSource) -> Arc<Self> {
        Arc::new(Self::with_handles(local, false))
    }

    pub fn with_handles(local: LocalSource, long_handles: bool) -> Self {
        Self {
            long_handles,
            local,
            calls: Mutex::default(),
            read_bytes: AtomicU64::new(0),
            down: AtomicBool::new(false),
            delay_us: AtomicU64::new(0),
            in_flight: AtomicU64::new(0),
            max_in_flight: AtomicU64::new(0),
            reply_delay: Mutex::default(),
            mutation_jitter_ms: AtomicU64::new(0),
            mutation_delay: Mutex::default(),
            busy: AtomicU64::new(0),
            frozen: Mutex::default(),
            rejects_prefetch: AtomicBool::new(false),
            congested: AtomicBool::new(false),
            denied_uid: Mutex::default(),
            read_only: AtomicBool::new(false),
            reads_change: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            ignores_case: AtomicBool::new(false),
            forgets_removed: AtomicBool::new(false),
            stopped_clock: AtomicBool::new(false),
            concurrent_write: Mutex::default(),
            quota: Mutex::new(Some(u64::MAX)),
            queued: Mutex::default(),
        }
    }

    /// Returns the ID that this source reports. A long filehandle is padded, and its first byte is the real length.
    pub fn reported_id(&self, id: ObjectId) -> ObjectId {
        if !self.long_handles {
            return id;
        }
        let short = id.handle.as_bytes();
        let mut long = [0xA5; SOURCE_HANDLE_MAX];
        long[0] = u8::try_from(short.len()).unwrap();
        long[1..=short.len()].copy_from_slice(short);
        ObjectId { handle: SourceHandle::new(&long).unwrap(), ..id }
    }

    /// Returns the call counts and resets them.
    pub fn take_calls(&self) -> BTreeMap<&'static str, u64> {
        std::mem::take(&mut *self.calls.lock().unwrap())
    }

    /// The number of calls since the last [`Upstream::take_calls`].
    pub fn calls(&self) -> u64 {
        self.calls.lock().unwrap().values().sum()
    }

    /// Counts a call and applies the configured delay or failure.
    async fn call(&self, kind: &'static str) -> Result<()> {
        assert!(!self.closed.load(Ordering::Relaxed), "{kind} called after the source was closed");
        *self.calls.lock().unwrap().entry(kind).or_default() += 1;
        let queued = self.queued.lock().unwrap().take_if(|(of, _)| *of == kind);
        if let Some((_, time)) = queued {
            tokio::time::sleep(time).await;
        }
        let delay = self.delay_us.load(Ordering::Relaxed);
        if delay > 0 {
            let now = self.in_flight.fetch_add(1, Ordering::Relaxed) + 1;
            self.max_in_flight.fetch_max(now, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_micros(delay)).await;
            self.in_flight.fetch_sub(1, Ordering::Relaxed);
        }
        if self.down.load(Ordering::Relaxed) { Err(SourceError::Unavailable) } else { Ok(()) }
    }

    /// Delays the finished reply once, if `reply_delay` names this kind of call.
    async fn delay_reply(&self, kind: &'static str) {
        let delay = {
            let mut pending = self.reply_delay.lock().unwrap();
            pending.take_if(|(of, _)| *of == kind)
        };
        if let Some((_, time)) = delay {
            tokio::time::sleep(time).await;
        }
    }

    /// Simulates a busy disk. Called before and after a mutation is executed.
    async fn busy(&self) {
        let delay = self.mutation_delay.lock().unwrap().take();
        if let Some(delay) = delay {
            tokio::time::sleep(delay).await;
        }
        let max_ms = self.mutation_jitter_ms.load(Ordering::Relaxed);
        if max_ms > 0 {
            let random = xxhash_rust::xxh3::xxh3_64(&self.busy.fetch_add(1, Ordering::Relaxed).to_be_bytes());
            if random.is_multiple_of(4) {
                tokio::time::sleep(Duration::from_millis(random / 4 % max_ms)).await;
            }
        }
    }

    fn attributes(&self, file: &LocalFile) -> Result<FileAttributes> {
        let attributes = self.local.attributes(file)?;
        if !self.stopped_clock.load(Ordering::Relaxed) {
            return Ok(attributes);
        }
        let tick = forebay_node::source::Time { seconds: 1 << 32, nanoseconds: 0 };
        Ok(FileAttributes { modified: tick, changed: tick, change: 1, ..attributes })
    }

    fn file(&self, id: &ObjectId) -> Result<Arc<LocalFile>> {
        let file = self.resolve(id)?;
        let is_forgotten = self.forgets_removed.load(Ordering::Relaxed) && self.local.attributes(&file)?.links == 0;
        if is_forgotten { Err(SourceError::Stale) } else { Ok(file) }
    }

    fn resolve(&self, id: &ObjectId) -> Result<Arc<LocalFile>> {
        if !self.long_handles {
            return self.local.resolve(id.fsid, &id.handle);
        }
        let long = id.handle.as_bytes();
        let short = long.get(1..=usize::from(long[0])).filter(|_| long.len() == SOURCE_HANDLE_MAX);
        self.local.resolve(id.fsid, &short.and_then(SourceHandle::new).ok_or(SourceError::Stale)?)
    }

    fn lookup_result(&self, by: &RequestContext, file: &LocalFile, want: LookupOptions) -> Result<ObjectInfo> {
        let mut attributes = self.attributes(file)?;
        if let Some(frozen) = &*self.frozen.lock().unwrap()
            && frozen.fileid == attributes.fileid
        {
            attributes.change = frozen.change;
            attributes.changed = frozen.changed;
        }
        let access = if want.access { Some(self.local.access(&by.user, file)?) } else { None };
        let readable = self.local.access(&by.user, file).is_ok_and(|granted| granted.read || granted.execute);
        let data = if want.read > 0 && readable { self.data(file, 0, want.read as usize).ok() } else { None };
        Ok(ObjectInfo {
            id: self.reported_id(file.id()),
            attributes,
            access,
            data,
            attributes_from: AttributeSource::Source,
        })
    }

    fn data(&self, file: &LocalFile, offset: u64, count: usize) -> Result<Data> {
        let mut buffer = BytesMut::with_capacity(count);
        match self.local.read(file, offset, count, &mut buffer, false)? {
            ReadOutcome::Done { eof, bytes } => {
                self.read_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
                Ok(Data { bytes: Bytes::copy_from_slice(&buffer), eof })
            }
            ReadOutcome::WouldBlock => Err(SourceError::Unavailable),
        }
    }

    fn lookup_target(&self, by: &RequestContext, target: &LookupTarget, want: LookupOptions) -> Result<LookupResult> {
        match target {
            LookupTarget::Object(id) => {
                let object = self.file(id).and_then(|file| self.lookup_result(by, &file, want));
                Ok(LookupResult { directory: None, directory_from: AttributeSource::Source, object })
            }
            LookupTarget::Name(id, name) => {
                let dir = self.file(id)?;
                let directory = Some(self.attributes(&dir)?);
                let name =
                    if self.ignores_case.load(Ordering::Relaxed) { name.to_ascii_lowercase() } else { name.to_vec() };
                let found = self.local.lookup(&by.user, &dir, &name);
                Ok(LookupResult {
                    directory,
                    directory_from: AttributeSource::Source,
                    object: found.and_then(|file| self.lookup_result(by, &file, want)),
                })
            }
        }
    }

    fn mutate_file<T>(&self, file: &LocalFile, change: impl FnOnce() -> Result<T>) -> Result<(T, WccData)> {
        let before = Some(self.attributes(file)?.change);
        let done = change()?;
        Ok((done, WccData { before, attributes: self.attributes(file)? }))
    }

    fn mutate_directory<T>(&self, dir: &LocalFile, change: impl FnOnce() -> Result<T>) -> Result<(T, DirectoryChange)> {
        let before = self.attributes(dir)?.change;
        let done = change()?;
        let after = self.attributes(dir)?;
        Ok((done, DirectoryChange { atomic: true, before, after: after.change, attributes: Some(after) }))
    }
}

#[async_trait]
impl RemoteSource for Upstream {
    async fn close(&self) {
        assert_eq!(self.in_flight.load(Ordering::Relaxed), 0, "source closed with calls in flight");
        self.closed.store(true, Ordering::Relaxed);
    }

    fn health(&self) -> Health {
        if self.down.load(Ordering::Relaxed) { Health::Down } else { Health::Up }
    }

    fn load(&self) -> SourceLoad {
        SourceLoad::new(
            Duration::from_micros(self.delay_us.load(Ordering::Relaxed)),
            self.congested.load(Ordering::Relaxed),
        )
    }

    fn has_xattrs(&self) -> bool {
        true
    }

    async fn root(&self, by: &RequestContext) -> Result<ObjectInfo> {
        self.call("root").await?;
        self.lookup_result(by, &self.local.root(), LookupOptions::default())
    }

    async fn lookup_attributes(
        &self,
        by: &RequestContext,
        target: &LookupTarget,
        want: LookupOptions,
    ) -> Result<LookupResult> {
        let kind = match target {
            LookupTarget::Object(_) if want == LookupOptions::default() => "getattr",
            LookupTarget::Object(_) => "lookup_attributes",
            LookupTarget::Name(..) if by.purpose == Purpose::Ahead => "lookup_ahead",
            LookupTarget::Name(..) => "lookup",
        };
        self.call(kind).await?;
        let result = self.lookup_target(by, target, want);
        self.delay_reply(kind).await;
        result
    }

    async fn lookup_attributes_many(
        &self,
        by: &RequestContext,
        targets: &[LookupTarget],
        want: LookupOptions,
    ) -> Result<Vec<Result<LookupResult>>> {
        self.call("lookup_attributes_many").await?;
        Ok(targets.iter().map(|target| self.lookup_target(by, target, want)).collect())
    }

    async fn parent(&self, by: &RequestContext, dir: &ObjectId) -> Result<ObjectInfo> {
        self.call("parent").await?;
        let parent = self.local.parent(&by.user, &*self.file(dir)?)?.ok_or(SourceError::Errno(libc::ENOENT))?;
        self.lookup_result(by, &parent, LookupOptions::default())
    }

    async fn read(&self, _by: &RequestContext, file: &ObjectId, offset: u64, count: u32) -> Result<DataRead> {
        self.call("read").await?;
        if *self.denied_uid.lock().unwrap() == Some(_by.user.uid) {
            return Err(SourceError::Errno(libc::EACCES));
        }
        if _by.purpose == Purpose::Ahead && self.rejects_prefetch.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(20)).await;
            return Err(SourceError::Unavailable);
        }
        let file = self.file(file)?;
        let mut attributes = self.attributes(&file)?;
        if let Some(frozen) = &*self.frozen.lock().unwrap()
            && frozen.fileid == attributes.fileid
        {
            attributes.change = frozen.change;
            attributes.changed = frozen.changed;
        }
        attributes.change += u64::from(self.reads_change.load(Ordering::Relaxed));
        Ok(DataRead { attributes, data: self.data(&file, offset, count as usize)? })
    }

    async fn open_to_write(&self, by: &RequestContext, file: &ObjectId) -> Result<()> {
        self.call("open_to_write").await?;
        if self.read_only.load(Ordering::Relaxed) {
            return Err(SourceError::Errno(libc::EROFS));
        }
        let access = self.local.access(&by.user, &*self.file(file)?)?;
        if access.write { Ok(()) } else { Err(SourceError::Errno(libc::EACCES)) }
    }

    async fn write(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        offset: u64,
        data: Bytes,
        stable: bool,
    ) -> Result<Written> {
        self.call("write").await?;
        if *self.quota.lock().unwrap() == Some(0) {
            return Err(SourceError::Errno(libc::EDQUOT));
        }
        self.busy().await;
        let file = self.file(file)?;
        // The cache leaves the permission check to the source if it does not know the owner.
        let is_foreign = self.attributes(&file)?.uid == forebay_node::source::UNKNOWN_ID;
        if is_foreign && !self.local.access(&by.user, &file)?.write {
            return Err(SourceError::Errno(libc::EACCES));
        }
        let write = || {
            if let Some((offset, data)) = self.concurrent_write.lock().unwrap().take() {
                self.local.write(&by.user, &file, offset, &data, stable)?;
            }
            self.local.write(&by.user, &file, offset, &data, stable)
        };
        let (count, changed) = self.mutate_file(&file, write)?;
        self.busy().await;
        self.delay_reply("write").await;
        Ok(Written { count: u32::try_from(count).unwrap(), stable, verifier: 7, changed })
    }

    async fn quota_available(&self, _by: &RequestContext, _file: &ObjectId) -> Result<Option<u64>> {
        Ok(*self.quota.lock().unwrap())
    }

    async fn commit(&self, _by: &RequestContext, file: &ObjectId) -> Result<Committed> {
        self.call("commit").await?;
        let file = self.file(file)?;
        self.local.commit(&file)?;
        Ok(Committed { verifier: 7, attributes: self.attributes(&file)? })
    }

    async fn set_attributes(&self, by: &RequestContext, file: &ObjectId, set: &SetAttributes) -> Result<WccData> {
        self.call("setattr").await?;
        self.busy().await;
        let file = self.file(file)?;
        let (_, changed) = self.mutate_file(&file, || self.local.set_attributes(&by.user, &file, set, true))?;
        self.busy().await;
        Ok(changed)
    }

    async fn create(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        exclusive: bool,
        set: &SetAttributes,
    ) -> Result<CreateResult> {
        self.call("create").await?;
        self.busy().await;
        let dir = self.file(dir)?;
        let mode = set.mode.unwrap_or(0o644);
        let make = || self.local.create(&by.user, &dir, name, mode, exclusive, set);
        let ((file, created), directory) = self.mutate_directory(&dir, make)?;
        let object = self.lookup_result(by, &file, LookupOptions::default())?;
        self.busy().await;
        Ok(CreateResult { object, created, directory })
    }

    async fn make(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        object: &NewObject,
        set: &SetAttributes,
    ) -> Result<CreateResult> {
        self.call("make").await?;
        let dir = self.file(dir)?;
        let mode = set.mode.unwrap_or(0o755);
        let make = || self.local.make(&by.user, &dir, name, object, mode, set);
        let (file, directory) = self.mutate_directory(&dir, make)?;
        Ok(CreateResult { object: self.lookup_result(by, &file, LookupOptions::default())?, created: true, directory })
    }

    async fn link(&self, by: &RequestContext, file: &ObjectId, dir: &ObjectId, name: &[u8]) -> Result<DirectoryChange> {
        self.call("link").await?;
        let (file, dir) = (self.file(file)?, self.file(dir)?);
        Ok(self.mutate_directory(&dir, || self.local.link(&by.user, &file, &dir, name))?.1)
    }

    async fn remove(&self, by: &RequestContext, dir: &ObjectId, name: &[u8]) -> Result<DirectoryChange> {
        self.call("remove").await?;
        self.busy().await;
        let dir = self.file(dir)?;
        let (_, change) = self.mutate_directory(&dir, || self.local.remove(&by.user, &dir, name))?;
        self.busy().await;
        Ok(change)
    }

    async fn rename(
        &self,
        by: &RequestContext,
        from: (&ObjectId, &[u8]),
        to: (&ObjectId, &[u8]),
    ) -> Result<(DirectoryChange, DirectoryChange)> {
        self.call("rename").await?;
        self.busy().await;
        let (from_dir, to_dir) = (self.file(from.0)?, self.file(to.0)?);
        let ((_, to), from) = self.mutate_directory(&from_dir, || {
            self.mutate_directory(&to_dir, || self.local.rename(&by.user, &from_dir, from.1, &to_dir, to.1))
        })?;
        self.busy().await;
        Ok((from, to))
    }

    async fn read_link(&self, _by: &RequestContext, link: &ObjectId) -> Result<Bytes> {
        self.call("readlink").await?;
        self.local.read_link(&*self.file(link)?)
    }

    async fn read_directory(
        &self,
        by: &RequestContext,
        dir: &ObjectId,
        cookie: u64,
        _verifier: u64,
        bytes: u32,
    ) -> Result<Page> {
        self.call(if by.purpose == Purpose::Ahead { "readdir_ahead" } else { "readdir" }).await?;
        let dir = self.file(dir)?;
        let directory = self.attributes(&dir)?;
        let max_entries = (bytes / 256).max(1) as usize;
        let mut entries = Vec::new();
        let eof = self.local.read_directory(&by.user, &dir, cookie, max_entries, true, &mut |entry| {
            let object = match entry.file.unwrap() {
                Ok(EntryObject::Open(file)) => self.lookup_result(by, &file, LookupOptions::default()),
                Ok(EntryObject::Told { id, attributes }) => Ok(ObjectInfo {
                    id: self.reported_id(id),
                    attributes,
                    access: None,
                    data: None,
                    attributes_from: AttributeSource::Source,
                }),
                Err(error) => Err(error),
            };
            entries.push(PageEntry { cookie: entry.cookie, name: entry.name, object });
            ControlFlow::Continue(())
        })?;
        self.delay_reply("readdir").await;
        Ok(Page { directory, verifier: 0, entries, eof, directory_from: AttributeSource::Source, fresh: true })
    }

    async fn keep_open(&self, _by: &RequestContext, file: &ObjectId) -> Result<Option<Box<dyn OpenPin>>> {
        if self.forgets_removed.load(Ordering::Relaxed) { self.file(file).map(|_| None) } else { Ok(None) }
    }

    async fn space(&self, _by: &RequestContext, object: &ObjectId) -> Result<SpaceAttributes> {
        self.call("space").await?;
        self.local.space(&*self.file(object)?)
    }

    async fn seek(&self, _by: &RequestContext, file: &ObjectId, offset: u64, what: SeekWhat) -> Result<Option<u64>> {
        self.call("seek").await?;
        self.local.seek(&*self.file(file)?, offset, what)
    }

    async fn allocate(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        offset: u64,
        length: u64,
        punch: bool,
    ) -> Result<WccData> {
        self.call("allocate").await?;
        let file = self.file(file)?;
        let allocate = || match punch {
            true => self.local.deallocate(&by.user, &file, offset, length),
            false => self.local.allocate(&by.user, &file, offset, length),
        };
        Ok(self.mutate_file(&file, allocate)?.1)
    }

    async fn xattr_get(&self, by: &RequestContext, file: &ObjectId, name: &[u8]) -> Result<Bytes> {
        self.call("getxattr").await?;
        self.local.xattr_get(&by.user, &*self.file(file)?, name)
    }

    async fn xattr_list(&self, by: &RequestContext, file: &ObjectId) -> Result<Vec<Bytes>> {
        self.call("listxattrs").await?;
        self.local.xattr_list(&by.user, &*self.file(file)?)
    }

    async fn xattr_set(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        name: &[u8],
        value: &Bytes,
        how: XattrSet,
    ) -> Result<WccData> {
        self.call("setxattr").await?;
        let file = self.file(file)?;
        Ok(self.mutate_file(&file, || self.local.xattr_set(&by.user, &file, name, value, how))?.1)
    }

    async fn xattr_remove(&self, by: &RequestContext, file: &ObjectId, name: &[u8]) -> Result<WccData> {
        self.call("removexattr").await?;
        let file = self.file(file)?;
        Ok(self.mutate_file(&file, || self.local.xattr_remove(&by.user, &file, name))?.1)
    }
}

/// Reads a file's attributes directly at the source.
pub fn attributes_of(upstream: &Upstream, id: &ObjectId) -> FileAttributes {
    upstream.local.attributes(&upstream.file(id).unwrap()).unwrap()
}

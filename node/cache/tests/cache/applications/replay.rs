//! Replays a job's recorded calls behind a link with a round-trip time and a rate.
//!
//! A recording has a line `file PATH SIZE` for each file, and then a line `BESIDE CALL [PATH [OFFSET COUNT]]` for each
//! call. The client sends a call once no more than BESIDE earlier ones lack their reply, and takes no time itself.

use std::{
    collections::{HashMap, HashSet},
    ops::ControlFlow,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use forebay_cache::{CachedSource, CachedVolume};
use forebay_fixtures::{
    model::{Content, Files},
    superuser,
    upstream::Upstream,
    wire::Wire,
};
use forebay_store::parts::BLOCK;
use forebay_vfs::{
    SourceError,
    volume::{Lister, Object, Use, Volume},
};
use futures_util::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;

#[derive(Debug)]
struct Call {
    beside: usize,
    kind: String,
    path: String,
    offset: u64,
    count: u64,
}

#[derive(Debug, Default)]
pub struct Job {
    files: HashMap<String, u64>,
    calls: Vec<Call>,
}

/// What a run has cost.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    pub time: Duration,
    pub calls: u64,
    /// Of file data from the source.
    pub bytes: u64,
}

impl std::fmt::Display for Cost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:.2} s/{} calls/{:.1} MB", self.time.as_secs_f64(), self.calls, self.bytes as f64 / 1e6)
    }
}

impl Job {
    pub fn recorded(name: &str) -> Self {
        let path = format!("{}/tests/cache/applications/recordings/{name}.txt", env!("CARGO_MANIFEST_DIR"));
        Self::parse(&std::fs::read_to_string(path).unwrap())
    }

    pub fn parse(text: &str) -> Self {
        let mut job = Self::default();
        for fields in text.lines().map(|line| line.split(' ').collect::<Vec<_>>()) {
            let number = |at: usize| fields.get(at).map_or(0, |field| field.parse().unwrap());
            if fields[0] == "file" {
                job.files.insert(fields[1].into(), number(2));
                continue;
            }
            let (kind, path) = (fields[1].into(), fields.get(2).copied().unwrap_or_default().into());
            job.calls.push(Call { beside: number(0) as usize, kind, path, offset: number(3), count: number(4) });
        }
        job
    }

    /// Creates the files below `job`, and waits until their versions are stable and cached names have expired.
    pub async fn create(&self, files: &Files) {
        for (path, size) in &self.files {
            files.create(&format!("job/{path}"), Content::File { size: *size, extents: [].into() });
        }
        tokio::time::sleep(Duration::from_secs(61)).await;
    }

    fn length(&self, call: &Call) -> u64 {
        self.files.get(&call.path).map_or(0, |size| size.saturating_sub(call.offset).min(call.count))
    }

    /// The bytes of the blocks that the job touches.
    pub fn bytes_of_blocks(&self) -> u64 {
        let blocks = self.calls.iter().filter(|call| self.length(call) > 0).flat_map(|call| {
            (call.offset / BLOCK..(call.offset + self.length(call)).div_ceil(BLOCK)).map(|block| (&call.path, block))
        });
        blocks
            .collect::<HashSet<_>>()
            .into_iter()
            .map(|(path, block)| BLOCK.min(self.files[path] - block * BLOCK))
            .sum()
    }

    async fn play<F: Future<Output = ()>>(&self, send: impl Fn(usize) -> F) -> Duration {
        let (began, mut sent) = (Instant::now(), FuturesUnordered::new());
        for (number, call) in self.calls.iter().enumerate() {
            while sent.len() > call.beside {
                sent.next().await;
            }
            sent.push(send(number));
        }
        while sent.next().await.is_some() {}
        began.elapsed()
    }

    pub async fn directly(&self, wire: &Wire) -> Cost {
        let time = self.play(|number| wire.carry(self.length(&self.calls[number]))).await;
        Cost { time, calls: self.calls.len() as u64, bytes: self.calls.iter().map(|call| self.length(call)).sum() }
    }

    /// The cost includes the prefetching that outlasts the job, except for its time.
    pub async fn through(&self, cached: &Arc<CachedSource>, upstream: &Upstream) -> Cost {
        let (volume, user) = (CachedVolume(cached.clone()), superuser());
        let top = volume
            .lookup(&user, &volume.root(&user).await.unwrap(), b"job", Use::Attributes.now())
            .await
            .unwrap()
            .object;
        let client = Client { volume, handles: Mutex::new([(".".into(), top)].into()) };
        upstream.take_calls();
        upstream.read_bytes.store(0, Relaxed);
        let send = async |number: usize| {
            let call = &self.calls[number];
            match client.send(call).await {
                Ok(length) => assert_eq!(length, self.length(call), "{call:?}"),
                Err(error) => {
                    assert!(
                        error == SourceError::Errno(libc::ENOENT) && !self.files.contains_key(&call.path),
                        "{call:?}"
                    )
                }
            }
        };
        let time = self.play(send).await;
        tokio::time::sleep(Duration::from_secs(10)).await;
        Cost { time, calls: upstream.calls(), bytes: upstream.read_bytes.load(Relaxed) }
    }
}

struct Client {
    volume: CachedVolume,
    handles: Mutex<HashMap<String, Arc<dyn Object>>>,
}

impl Client {
    fn handle(&self, path: &str) -> Arc<dyn Object> {
        self.handles.lock().get(path).unwrap_or_else(|| panic!("{path} was never looked up")).clone()
    }

    /// Makes a call as the server does: first without waiting, and then with. Returns the bytes that it has read.
    async fn send(&self, call: &Call) -> Result<u64, SourceError> {
        let (volume, user) = (&self.volume, &superuser());
        let (dir, name) = call.path.rsplit_once('/').unwrap_or((".", &call.path));
        let name = name.as_bytes();
        let object = match &call.kind[..] {
            "state" => return Ok(0),
            kind @ ("lookup" | "open") => {
                let call = if kind == "open" { Use::Open } else { Use::Ask }.now();
                match volume.lookup_now(user, &*self.handle(dir), name, call) {
                    Some(found) => found?.object,
                    None => volume.lookup(user, &self.handle(dir), name, call).await?.object,
                }
            }
            _ => self.handle(&call.path),
        };
        self.handles.lock().insert(call.path.clone(), object.clone());
        match &call.kind[..] {
            "reopen" => _ = volume.attributes(user, &object, Use::Open.now()).await?,
            "access" => _ = volume.access(user, &object, Use::Attributes.now()).await?,
            "getattr" => _ = volume.attributes(user, &object, Use::Ask.now()).await?,
            "list" => self.list(&call.path, &object).await?,
            "read" => {
                let read = match volume.read_now(&*object, call.offset, call.count as usize, Use::Data.now()) {
                    Some(read) => read?,
                    None => volume.read(user, &object, call.offset, call.count as usize, Use::Data.now()).await?,
                };
                return Ok(read.0.len() as u64);
            }
            _ => {}
        }
        Ok(0)
    }

    async fn list(&self, path: &str, dir: &Arc<dyn Object>) -> Result<(), SourceError> {
        let (mut names, mut cookie, mut is_complete, user) = (Vec::new(), 0, false, superuser());
        while !is_complete {
            let from = cookie;
            let mut sink = |entry: forebay_vfs::DirectoryEntry<Arc<dyn Object>>| {
                cookie = entry.cookie;
                names.push(entry.name);
                ControlFlow::Continue(())
            };
            is_complete = self
                .volume
                .read_directory(&user, dir, from, (1_000, 1 << 20).into(), Some(Lister::default()), &mut sink)
                .await?;
        }
        // The listing's filehandles are no use of their objects.
        let dir = self.volume.0.resolve_now(dir.fsid(), &dir.id().handle).unwrap();
        for name in names {
            let object = self.volume.0.lookup(&user, &dir, &name).await?;
            let path = format!("{path}/{}", name.escape_ascii());
            self.handles.lock().insert(path.trim_start_matches("./").into(), object);
        }
        Ok(())
    }
}

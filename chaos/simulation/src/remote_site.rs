//! A site with `serve_stale` and a pinned tree, whose link is cut while nodes come and go and the tree changes.
//!
//! After each event, a user reads every file at every node: by name, and by the filehandle that it had at the pin.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use fastrand::Rng;
use forebay_cache::manage::{Target, names, progress::Progress, selection::Selection, warm::WarmOptions};
use forebay_fixtures::{File, superuser};
use forebay_vfs::{Credentials, ObjectId, SetAttributes, SourceError};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::{fleet::Fleet, history::Violation, network::MACHINES, node::Node, source::value_of};

pub(crate) const OPTIONS: &str = ",policy=read-mostly,actimeo=5,serve_stale=5m,no_root_squash";
const TIMEOUT: Duration = Duration::from_secs(5);
const SERVE_STALE: Duration = Duration::from_secs(300);
const FILES: usize = 9;
/// A call that takes longer counts as waiting for the source.
const READ_DEADLINE: Duration = Duration::from_secs(10);
/// Nodes have joined, and agree on the ring, after this long.
const SETTLING: Duration = Duration::from_secs(20);

type Result<T> = std::result::Result<T, SourceError>;

#[derive(Default)]
struct Tool {
    /// When each value was overwritten out of band. A value is its index.
    outdated: Vec<Option<Instant>>,
    /// The latest value that a node has acknowledged.
    acknowledged: u64,
    /// The source has refused the user, and nobody has changed the mode since.
    is_refused: bool,
    pinned: Option<ObjectId>,
}

impl Tool {
    fn next_value(&mut self) -> u64 {
        self.outdated.last_mut().into_iter().for_each(|at| *at = Some(Instant::now()));
        self.outdated.push(None);
        self.outdated.len() as u64 - 1
    }
}

pub(crate) struct Site<'a> {
    fleet: &'a Fleet,
    tools: Vec<Tool>,
    is_cut: [bool; MACHINES],
    stopped: Option<usize>,
    /// The reads that nodes without the source have answered, and those that have waited.
    pub(crate) reads: (usize, usize),
}

fn directory_of(tool: usize) -> String {
    format!("d{}", tool % 3)
}

fn path_of(tool: usize) -> String {
    format!("tools/{}/{tool}", directory_of(tool))
}

fn user() -> Credentials {
    Credentials::new(1_000, 1_000, [])
}

async fn find(node: &Node, user: &Credentials, path: &str) -> Result<File> {
    let mut file = node.volume.root(user).await?;
    for name in path.split('/') {
        file = node.volume.lookup(user, &file, name.as_bytes()).await?;
    }
    Ok(file)
}

async fn read(node: &Node, tool: usize, handle: Option<ObjectId>) -> Result<u64> {
    let (volume, user) = (&node.volume, &user());
    let file = match handle {
        Some(id) => volume.resolve(user, id.fsid, &id.handle).await?,
        None => find(node, user, &path_of(tool)).await?,
    };
    volume.refresh_to_open(user, &file).await?;
    if !volume.access(user, &file).await?.read {
        return Err(SourceError::Errno(libc::EACCES));
    }
    Ok(value_of(&volume.read(user, &file, 0, 8).await?.0))
}

/// Repeats a call as a hard mount does, for at most `limit`.
async fn persist<T>(limit: Duration, call: impl AsyncFn() -> Result<T>) -> Result<T> {
    let calls = async {
        loop {
            match call().await {
                Err(SourceError::Unavailable) => sleep(Duration::from_secs(1)).await,
                result => return result,
            }
        }
    };
    timeout(limit, calls).await.unwrap_or(Err(SourceError::Unavailable))
}

impl<'a> Site<'a> {
    pub(crate) fn new(fleet: &'a Fleet) -> Self {
        let mut tools: Vec<_> = (0..FILES).map(|_| Tool::default()).collect();
        for (number, tool) in tools.iter_mut().enumerate() {
            fleet.files.put(&path_of(number), tool.next_value().to_be_bytes());
            fleet.files.chmod(&path_of(number), 0o644);
        }
        Self { fleet, tools, is_cut: [false; MACHINES], stopped: None, reads: (0, 0) }
    }

    pub(crate) async fn run(&mut self, rounds: u32, random: &mut Rng) -> std::result::Result<(), Violation> {
        (0..MACHINES).for_each(|machine| self.fleet.start(machine));
        self.restore().await?;
        self.lose_node_without_pin(random).await?;
        for round in 0..rounds {
            self.restore().await?;
            self.pin().await?;
            if round % 3 == 0 {
                self.drill(random).await?;
            }
            for _ in 0..10 {
                self.disturb(random).await?;
                self.read_all().await?;
            }
        }
        Ok(())
    }

    fn nodes(&self) -> Vec<(usize, Arc<Node>)> {
        self.fleet.serving.borrow().iter().enumerate().filter_map(|(at, node)| Some((at, node.clone()?))).collect()
    }

    fn cut(&mut self, is_cut: [bool; MACHINES]) {
        self.fleet.trace.log(format!("machines without the source: {is_cut:?}"));
        self.is_cut = is_cut;
        (0..MACHINES).for_each(|machine| self.fleet.cut_source(machine, is_cut[machine]));
    }

    async fn start(&mut self, machines: impl IntoIterator<Item = usize>) {
        machines.into_iter().for_each(|machine| self.fleet.start(machine));
        // A process exists as soon as its task has run, and does nothing until later.
        sleep(Duration::from_millis(1)).await;
        self.cut(self.is_cut);
        sleep(SETTLING).await;
    }

    async fn restart_all(&mut self) {
        self.fleet.machines.iter().for_each(|machine| machine.end());
        self.stopped = None;
        self.start(0..MACHINES).await;
    }

    async fn restore(&mut self) -> std::result::Result<(), Violation> {
        self.cut([false; MACHINES]);
        let stopped = self.stopped.take();
        self.start(stopped).await;
        let is_whole = async || if self.fleet.is_whole() { Ok(()) } else { Err(SourceError::Unavailable) };
        persist(6 * SETTLING, is_whole).await.map_err(|_| Violation::new("liveness", "the cluster stays incomplete"))
    }

    /// Does what `forebay pin` does.
    async fn pin(&mut self) -> std::result::Result<(), Violation> {
        self.fleet.trace.log("the tools are pinned".into());
        let (progress, nodes) = (Progress::default(), self.nodes());
        for with_copies in [false, true] {
            let pin = async |(_, node): &(usize, Arc<Node>)| {
                let source = node.assembled.services.network.sources()[0].cached.clone();
                let (top, above) = source.resolve_path(&superuser(), b"tools").await.expect("the source answers");
                let (name, label) = (Bytes::from("tools"), "/data/tools".into());
                let target = Target { source, user: superuser(), top, above, name, label, pattern: None };
                let selected =
                    [target.select(Selection { own_stripes_only: true, with_copies, ..Selection::default() })];
                selected[0].warm(&WarmOptions { parallel: Some(4), pin: true }, &progress).await;
                if !with_copies {
                    names::keep(&selected, true, &progress).await;
                }
                target.source.cache().flush().await.expect("the store works");
            };
            join_all(nodes.iter().map(pin)).await;
        }
        for (number, tool) in self.tools.iter_mut().enumerate() {
            tool.pinned = find(&nodes[0].1, &superuser(), &path_of(number)).await.ok().map(|file| file.id());
        }
        progress.failures().first().map_or(Ok(()), |failure| Err(Violation::new("no error", format!("{failure:?}"))))
    }

    /// Right after a pin, all public files must outlast a cut, a power failure and the loss of a machine.
    async fn drill(&mut self, random: &mut Rng) -> std::result::Result<(), Violation> {
        self.cut([true; MACHINES]);
        self.restart_all().await;
        self.lose_node(&[], random).await
    }

    /// What a node serves from its RAM after a cut must outlast the loss of another machine.
    async fn lose_node_without_pin(&mut self, random: &mut Rng) -> std::result::Result<(), Violation> {
        self.read_all().await?;
        self.cut([true; MACHINES]);
        sleep(TIMEOUT).await;
        let uncached = self.read_all().await?;
        self.lose_node(&uncached, random).await
    }

    /// Only the `excused` machines and files, and private files, may wait afterwards.
    async fn lose_node(&mut self, excused: &[(usize, usize)], random: &mut Rng) -> std::result::Result<(), Violation> {
        let lost = random.usize(..MACHINES);
        self.fleet.machines[lost].end();
        self.fleet.terminate(lost);
        self.stopped = Some(lost);
        sleep(SETTLING).await;
        let mut waiting = self.read_all().await?;
        waiting.retain(|read| !excused.contains(read));
        match waiting.iter().find(|(_, tool)| self.fleet.files.stat(&path_of(*tool)).mode == 0o644) {
            Some((machine, tool)) => {
                Err(Violation::new("availability", format!("file {tool} is unreadable at machine {machine}")))
            }
            None => Ok(()),
        }
    }

    async fn disturb(&mut self, random: &mut Rng) -> std::result::Result<(), Violation> {
        let (machine, tool) = (random.usize(..MACHINES), random.usize(..FILES));
        match (random.u8(..12), self.stopped) {
            (0 | 1, None) => {
                self.fleet.machines[machine].end();
                self.stopped = Some(machine);
                sleep(Duration::from_secs(random.u64(..8))).await;
            }
            (0 | 1, Some(stopped)) => {
                self.stopped = None;
                self.start([stopped]).await;
            }
            (2, _) => self.restart_all().await,
            (3, _) => self.cut(std::array::from_fn(|other| other == machine)),
            (4, _) => sleep(SERVE_STALE.mul_f64(random.f64())).await,
            (5, _) => self.fleet.files.write_at(&path_of(tool), 0, &self.tools[tool].next_value().to_be_bytes()),
            (change, _) => {
                // The change meets nodes that are stopped or cut off. Then the link fails, and all may restart at once.
                self.cut(std::array::from_fn(|other| other == machine && random.bool()));
                let nodes: Vec<_> = self.nodes().into_iter().filter(|(at, _)| !self.is_cut[*at]).collect();
                let (at, node) = &nodes[random.usize(..nodes.len())];
                self.fleet.trace.log(format!("change {change} of file {tool} at machine {at}"));
                let changed = self.change(node, tool, change).await;
                changed.map_err(|error| Violation::new("no error", format!("change {change}: {error}")))?;
                self.cut([true; MACHINES]);
                if random.bool() {
                    self.restart_all().await;
                }
            }
        }
        Ok(())
    }

    async fn change(&mut self, node: &Node, number: usize, kind: u8) -> Result<()> {
        let (files, tool, path) = (&self.fleet.files, &mut self.tools[number], &path_of(number));
        let (volume, root, limit) = (&node.volume, &superuser(), 6 * SETTLING);
        let with_mode = |mode| SetAttributes { mode: Some(mode), ..SetAttributes::default() };
        match kind {
            6..=8 => {
                let value = tool.next_value();
                let write = async |file: &File| {
                    volume.write(root, file, 0, Bytes::copy_from_slice(&value.to_be_bytes()), true).await.map(drop)
                };
                let replace = async || {
                    let directory = &find(node, root, &format!("tools/{}", directory_of(number))).await?;
                    let (new, name) = (&Bytes::from("new"), &Bytes::from(number.to_string()));
                    let mode = with_mode(files.stat(path).mode);
                    write(&volume.create(root, directory, new, false, &mode).await?.file).await?;
                    forebay_fixtures::rename_in(&**volume, root, directory, (new, name)).await
                };
                match kind {
                    6 => persist(limit, replace).await?,
                    _ => persist(limit, async || write(&find(node, root, path).await?).await).await?,
                }
                tool.acknowledged = value;
            }
            _ if tool.is_refused => {
                files.chmod(path, 0o644);
                tool.is_refused = false;
            }
            _ => {
                let chmod = async || {
                    volume.set_attributes(root, &find(node, root, path).await?, &with_mode(0o600), false).await
                };
                match kind {
                    9 => persist(limit, chmod).await?,
                    _ => files.chmod(path, 0o600),
                }
                sleep(TIMEOUT).await;
                tool.is_refused = persist(limit, async || read(node, number, None).await).await
                    == Err(SourceError::Errno(libc::EACCES));
            }
        }
        Ok(())
    }

    /// Checks the rules, and returns the machines and files whose reads have waited.
    async fn read_all(&mut self) -> std::result::Result<Vec<(usize, usize)>, Violation> {
        let (nodes, began, mut waiting) = (self.nodes(), Instant::now(), Vec::new());
        let calls = nodes.iter().flat_map(|node| (0..FILES).map(move |tool| (node, tool)));
        let calls = calls.flat_map(|(node, tool)| [None, self.tools[tool].pinned].map(|handle| (node, tool, handle)));
        let reads = calls.map(async |((machine, node), tool, handle)| {
            (*machine, tool, handle.is_some(), persist(READ_DEADLINE, async || read(node, tool, handle).await).await)
        });
        for (machine, number, by_handle, result) in join_all(reads).await {
            let call = format!("file {number} at machine {machine}, by handle: {by_handle}, gives {result:?}");
            self.fleet.trace.log(call.clone());
            let (tool, broken) = (&self.tools[number], |rule| Err(Violation::new(rule, call)));
            let is_too_old = |value: u64| match tool.outdated.get(value as usize) {
                Some(outdated) => outdated.is_some_and(|at| at + TIMEOUT + SERVE_STALE < began),
                None => true,
            };
            match result {
                Ok(value) if value < tool.acknowledged => return broken("acknowledged mutations are visible"),
                Ok(value) if is_too_old(value) => return broken("bounded staleness"),
                Ok(_) if tool.is_refused => return broken("refused users stay refused"),
                Ok(_) => self.reads.0 += usize::from(self.is_cut[machine]),
                Err(SourceError::Unavailable) => waiting.push((machine, number)),
                Err(SourceError::Errno(libc::EACCES)) => {}
                Err(SourceError::Stale) if by_handle => {}
                Err(_) => return broken("no error"),
            }
        }
        self.reads.1 += waiting.len();
        Ok(waiting)
    }
}

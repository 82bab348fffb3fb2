//! A site with `serve_stale` and a pinned tree, whose link is cut while nodes come and go and the tree changes.
//!
//! After each event, a user reads every file at every node: by name, and by the filehandle that it had at the pin.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use fastrand::Rng;
use forebay_cache::manage::{Target, names, progress::Progress, selection::Selection, warm::WarmOptions};
use forebay_fixtures::superuser;
use forebay_proto::nfs4::Status;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use tokio_util::sync::DropGuard;

use crate::{
    clients::Clients,
    fleet::Fleet,
    history::Violation,
    network::{MACHINES, WORKSTATION},
    nfs::{Access, File, Handle, Mount, Result, Route, Version},
    node::Node,
    planted::Bug,
};

pub(crate) const OPTIONS: &str = ",policy=read-mostly,actimeo=5,serve_stale=5m";
const TIMEOUT: Duration = Duration::from_secs(5);
const SERVE_STALE: Duration = Duration::from_secs(300);
const FILES: usize = 9;
/// A call that takes longer counts as waiting for the source.
const READ_DEADLINE: Duration = Duration::from_secs(10);
/// Nodes have joined, and agree on the ring, after this long.
const SETTLING: Duration = Duration::from_secs(20);

const USER: u32 = 1_000;

#[derive(Default)]
struct Tool {
    /// When each value was overwritten out of band. A value is its index.
    outdated: Vec<Option<Instant>>,
    /// The latest value that a node has acknowledged.
    acknowledged: u64,
    /// The source has refused the user, and nobody has changed the mode since.
    is_refused: bool,
    /// Its last change was made out of band.
    is_overwritten: bool,
    pinned: Option<Handle>,
}

impl Tool {
    fn next_value(&mut self) -> u64 {
        self.outdated.last_mut().into_iter().for_each(|at| *at = Some(Instant::now()));
        self.outdated.push(None);
        self.outdated.len() as u64 - 1
    }
}

struct Site<'a> {
    fleet: &'a Fleet,
    clients: &'a Clients,
    tools: Vec<Tool>,
    is_cut: [bool; MACHINES],
    stopped: Option<usize>,
    /// The reads that nodes without the source have answered, and those that have waited.
    reads: (usize, usize),
}

fn directory_of(tool: usize) -> String {
    format!("d{}", tool % 3)
}

fn path_of(tool: usize) -> String {
    format!("tools/{}/{tool}", directory_of(tool))
}

async fn read(mount: &dyn Mount, tool: usize, handle: Option<&Handle>) -> Result<u64> {
    let file = match handle {
        Some(handle) => mount.open_known(handle).await?,
        None => {
            mount
                .open(&mount.find(&format!("tools/{}", directory_of(tool))).await?, &tool.to_string(), Access::Read)
                .await?
        }
    };
    let value = mount.read(&file, 0).await;
    mount.close(&file).await;
    value
}

/// A call that takes longer than `limit` fails with DELAY.
async fn within<T>(limit: Duration, call: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(limit, call).await.unwrap_or(Err(Status::Delay))
}

/// Returns the violation that has ended the run, and what the run has exercised.
pub(crate) async fn run(
    (fleet, clients): (&Fleet, &Clients),
    rounds: u32,
    mut random: Rng,
) -> (std::result::Result<(), Violation>, String) {
    let mut site = Site::new(fleet, clients);
    let ending = site.run(rounds, &mut random).await;
    (ending, format!("{} reads without the source, {} waits", site.reads.0, site.reads.1))
}

impl<'a> Site<'a> {
    fn new(fleet: &'a Fleet, clients: &'a Clients) -> Self {
        let mut tools: Vec<_> = (0..FILES).map(|_| Tool::default()).collect();
        for (number, tool) in tools.iter_mut().enumerate() {
            fleet.files.put(&path_of(number), tool.next_value().to_be_bytes());
            fleet.files.chmod(&path_of(number), 0o644);
        }
        Self { fleet, clients, tools, is_cut: [false; MACHINES], stopped: None, reads: (0, 0) }
    }

    async fn run(&mut self, rounds: u32, random: &mut Rng) -> std::result::Result<(), Violation> {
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

    /// A new client of a node, until the guard is dropped. Every other node gets NFSv3 clients.
    fn mount(&self, machine: usize, uid: u32) -> (Arc<dyn Mount>, DropGuard) {
        let version = if machine.is_multiple_of(2) { Version::Nfs41 } else { Version::Nfs3 };
        let (client, host) = self.clients.mount(WORKSTATION, (Route::Prefers(machine), version), uid);
        (client.mount.clone(), host.closed.drop_guard())
    }

    fn nodes(&self) -> Vec<(usize, Arc<Node>)> {
        self.fleet.serving.borrow().iter().enumerate().filter_map(|(at, node)| Some((at, node.clone()?))).collect()
    }

    fn cut(&mut self, is_cut: [bool; MACHINES]) {
        self.fleet.trace.log(format!("machines without the source: {is_cut:?}"));
        self.is_cut = is_cut;
        self.fleet.network.sever((0..MACHINES).filter(|machine| is_cut[*machine]).collect());
    }

    async fn start(&mut self, machines: impl IntoIterator<Item = usize>) {
        machines.into_iter().for_each(|machine| self.fleet.start(machine));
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
        let until_whole = async {
            while !self.fleet.is_whole() {
                sleep(Duration::from_secs(1)).await;
            }
        };
        timeout(6 * SETTLING, until_whole).await.map_err(|_| Violation::new("liveness", "the cluster stays incomplete"))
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
        let (mount, _mounted) = self.mount(nodes[0].0, 0);
        for (number, tool) in self.tools.iter_mut().enumerate() {
            tool.pinned = mount.find(&path_of(number)).await.ok();
        }
        progress.failures().first().map_or(Ok(()), |failure| Err(Violation::new("no-error", format!("{failure:?}"))))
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
            (5, _) => {
                self.fleet.trace.log(format!("file {tool} is overwritten at the filer"));
                self.fleet.files.write_at(&path_of(tool), 0, &self.tools[tool].next_value().to_be_bytes());
                self.tools[tool].is_overwritten = true;
            }
            (change, _) => {
                // The change meets nodes that are stopped or cut off. Then the link fails, and all may restart at once.
                self.cut(std::array::from_fn(|other| other == machine && random.bool()));
                let nodes: Vec<_> = self.nodes().into_iter().filter(|(at, _)| !self.is_cut[*at]).collect();
                let (at, _) = &nodes[random.usize(..nodes.len())];
                self.fleet.trace.log(format!("change {change} of file {tool} at machine {at}"));
                let changed = self.change(*at, tool, change).await;
                changed.map_err(|error| Violation::new("no-error", format!("change {change}: {error:?}")))?;
                self.cut([true; MACHINES]);
                if random.bool() {
                    self.restart_all().await;
                }
            }
        }
        Ok(())
    }

    async fn change(&mut self, machine: usize, number: usize, kind: u8) -> Result<()> {
        let [(root, _mounted), (user, _also_mounted)] = [0, USER].map(|uid| self.mount(machine, uid));
        let (files, tool, path, limit) = (&self.fleet.files, &mut self.tools[number], &path_of(number), 6 * SETTLING);
        match kind {
            6..=8 => {
                // Until the node has found the source again, an NFSv3 write would build on stale attributes, and be refused.
                if std::mem::take(&mut tool.is_overwritten) {
                    sleep(SETTLING).await;
                }
                let value = tool.next_value();
                let replace = async {
                    let directory = &root.find(&format!("tools/{}", directory_of(number))).await?;
                    let file = root.open(directory, "new", Access::Create).await?;
                    root.chmod(&file.handle, files.stat(path).mode).await?;
                    root.write(&file, 0, value).await?;
                    root.close(&file).await;
                    root.rename(directory, "new", &number.to_string()).await
                };
                match kind {
                    6 => within(limit, replace).await?,
                    _ => {
                        within(limit, async { root.write(&File::unopened(root.find(path).await?), 0, value).await })
                            .await?
                    }
                }
                tool.acknowledged = value;
            }
            _ if tool.is_refused => {
                files.chmod(path, 0o644);
                tool.is_refused = false;
            }
            _ => {
                match kind {
                    9 => within(limit, async { root.chmod(&root.find(path).await?, 0o600).await }).await?,
                    _ => files.chmod(path, 0o600),
                }
                sleep(TIMEOUT).await;
                tool.is_refused = within(limit, read(&*user, number, None)).await == Err(Status::Access);
                if self.fleet.filer.plants.bug == Some(Bug::ForgottenRefusal) {
                    within(limit, async { root.chmod(&root.find(path).await?, 0o644).await }).await?;
                }
            }
        }
        Ok(())
    }

    /// Checks the rules, and returns the machines and files whose reads have waited.
    async fn read_all(&mut self) -> std::result::Result<Vec<(usize, usize)>, Violation> {
        let (began, mut waiting) = (Instant::now(), Vec::new());
        let mounts: Vec<_> =
            self.nodes().into_iter().map(|(machine, _)| (machine, self.mount(machine, USER))).collect();
        let calls = mounts.iter().flat_map(|mount| (0..FILES).map(move |tool| (mount, tool)));
        let calls =
            calls.flat_map(|(mount, tool)| [None, self.tools[tool].pinned.clone()].map(|handle| (mount, tool, handle)));
        let reads = calls.map(async |((machine, (mount, _)), tool, handle)| {
            (*machine, tool, handle.is_some(), within(READ_DEADLINE, read(&**mount, tool, handle.as_ref())).await)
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
                Ok(value) if value < tool.acknowledged => return broken("acknowledged-mutations-are-visible"),
                Ok(value) if is_too_old(value) => return broken("bounded-staleness"),
                Ok(_) if tool.is_refused => return broken("refused-users-stay-refused"),
                Ok(_) => self.reads.0 += usize::from(self.is_cut[machine]),
                Err(Status::Delay) => waiting.push((machine, number)),
                Err(Status::Access) => {}
                Err(Status::Stale) if by_handle => {}
                Err(_) => return broken("no-error"),
            }
        }
        self.reads.1 += waiting.len();
        Ok(waiting)
    }
}

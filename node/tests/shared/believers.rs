//! Simulated delegation holders, as their nodes see them: the values that each has cached, and its unflushed writes.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc, Mutex, MutexGuard, RwLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use async_trait::async_trait;
use forebay_meta::state::NodeId;
use forebay_node::{
    ring::coherence::Coherence,
    source::{
        SetAttributes, SetTime, SourceError, Time,
        cached::{CachedFile, CachedSource},
        delegation::{
            ClientLocation, DelegationHost, DelegationRecord, DelegationRegistry as _, DelegationReturn, RecallStatus,
        },
    },
};
use forebay_proto::cluster::FileKey;
use tokio_util::sync::CancellationToken;

use crate::{
    cluster::{Member, superuser},
    linear::{At, Op},
};

/// Longer than a client takes to return a delegation.
const MOMENT: Duration = Duration::from_millis(600);

/// A delegation that a client holds.
#[derive(Default)]
pub struct Held {
    pub number: u64,
    /// The cached value; `None` until the client has read the file.
    pub value: Option<u64>,
    pub is_to_write: bool,
    /// Local operations since the last flush. They enter the history when they are flushed.
    pub unsent: Vec<Op>,
    is_wanted: bool,
    is_sending: bool,
}

impl Held {
    pub fn new(number: u64, is_to_write: bool) -> Self {
        Self { number, is_to_write, ..Self::default() }
    }

    pub fn may_be_written(&self) -> bool {
        self.is_to_write && !self.is_wanted
    }
}

#[derive(Default)]
pub struct Believes {
    /// The home node; `None` during a failover.
    pub home: Option<NodeId>,
    /// The process ID of the home node when the client arrived there.
    pub process: u64,
    /// Whether the home node is still adopting the client's delegations.
    pub is_coming: bool,
    /// Delegations being granted, and whether a conflicting request arrived meanwhile.
    pub asked: HashMap<FileKey, bool>,
    pub held: HashMap<FileKey, Held>,
}

/// A node as its clients see it.
#[derive(Clone)]
pub struct Door {
    pub coherence: Arc<Coherence>,
    pub cached: Arc<CachedSource>,
    pub files: Vec<Arc<CachedFile>>,
    /// Identifies one start of the node.
    pub process: u64,
    /// Cancelled when the process dies. Requests that are unanswered by then never complete.
    pub is_gone: CancellationToken,
}

impl Door {
    pub async fn of(member: &Member, files: u64) -> Self {
        let mut found = Vec::new();
        for number in 0..files {
            let name = format!("file{number}");
            found.push(loop {
                match member.cached.lookup(&superuser(), &member.root, name.as_bytes()).await {
                    Ok(found) => break found,
                    Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            });
        }
        static PROCESSES: AtomicU64 = AtomicU64::new(1);
        let (process, is_gone) = (PROCESSES.fetch_add(1, Ordering::Relaxed), CancellationToken::new());
        let (coherence, cached) = (member.coherence.clone(), member.cached.clone());
        Self { coherence, cached, files: found, process, is_gone }
    }

    pub async fn read(&self, file: u64) -> Option<u64> {
        let file = &self.files[file as usize];
        let told = match self.cached.attributes_now(file) {
            Some(told) => Ok(told),
            None => self.is_gone.run_until_cancelled(self.cached.attributes(&superuser(), file)).await?,
        };
        told.ok().map(|told| told.modified.seconds as u64)
    }

    pub async fn write(&self, file: u64, value: u64) -> Result<(), SourceError> {
        let modified = Some(SetTime::To(Time { seconds: value as i64, nanoseconds: 0 }));
        let set = SetAttributes { modified, ..SetAttributes::default() };
        let user = superuser();
        let set = self.cached.set_attributes(&user, &self.files[file as usize], &set);
        self.is_gone.run_until_cancelled(set).await.unwrap_or(Err(SourceError::Unavailable)).map(drop)
    }
}

/// All clients of all nodes.
#[derive(Default)]
pub struct Everybody {
    clients: Vec<Mutex<Believes>>,
    /// An injected fault that the checker must detect: a client returns a delegation but continues to use its cached
    /// value, or does not flush its writes.
    pub lies: AtomicBool,
    pub doors: RwLock<BTreeMap<NodeId, Door>>,
    pub numbers: RwLock<HashMap<FileKey, u64>>,
    /// Mutations in flight by clients that hold no delegation for the file, by node and file.
    pub changing: Mutex<Vec<(NodeId, FileKey)>>,
    pub histories: Mutex<Vec<Vec<Op>>>,
    /// Counts of operations that clients served locally under a delegation.
    pub reads_alone: AtomicU64,
    pub writes_alone: AtomicU64,
}

impl Everybody {
    pub fn new(clients: u64, lies: bool) -> Arc<Self> {
        let clients = (0..clients).map(|_| Mutex::default()).collect();
        Arc::new(Self { clients, lies: AtomicBool::new(lies), ..Self::default() })
    }

    pub fn client(&self, client: u64) -> MutexGuard<'_, Believes> {
        self.clients[client as usize].lock().unwrap()
    }

    pub fn door(&self, node: NodeId) -> Option<Door> {
        self.doors.read().unwrap().get(&node).cloned()
    }

    pub fn note(&self, file: u64, ops: impl IntoIterator<Item = Op>) {
        self.histories.lock().unwrap()[file as usize].extend(ops);
    }

    /// Adds a client's local operations on a file to the history. Without `is_sent`, its writes may never have
    /// happened.
    pub fn is_over(&self, file: FileKey, held: &mut Held, is_sent: bool) {
        let number = self.numbers.read().unwrap()[&file];
        let ops = std::mem::take(&mut held.unsent).into_iter();
        let ops = ops.filter(|op| is_sent || op.is_write);
        self.note(number, ops.map(|op| Op { end: if is_sent { op.end } else { At::MAX }, ..op }));
    }

    /// Makes a client of this node flush its writes and return a delegation. This completes even if the caller is
    /// cancelled.
    async fn returns(self: &Arc<Self>, home: NodeId, client: u64, file: FileKey) -> RecallStatus {
        let this = self.clone();
        let returning = tokio::spawn(async move { this.sends_and_returns(home, client, file).await });
        returning.await.unwrap_or(RecallStatus::Asked)
    }

    async fn sends_and_returns(&self, home: NodeId, client: u64, file: FileKey) -> RecallStatus {
        let Some(door) = self.door(home) else { return RecallStatus::NotHere };
        let value = {
            let mut client = self.client(client);
            if client.home != Some(home) || client.process != door.process {
                return RecallStatus::NotHere;
            }
            if client.is_coming {
                return RecallStatus::Asked;
            }
            if let Some(is_wanted) = client.asked.get_mut(&file) {
                *is_wanted = true;
            }
            let is_a_lie = self.lies.load(Ordering::Relaxed);
            match client.held.get_mut(&file) {
                Some(_) if is_a_lie => return RecallStatus::Returned,
                Some(held) if held.is_sending => return RecallStatus::Asked,
                Some(held) => {
                    held.is_wanted = true;
                    match held.unsent.iter().rfind(|op| op.is_write) {
                        Some(op) => {
                            held.is_sending = true;
                            op.value
                        }
                        None => {
                            client.held.remove(&file);
                            return RecallStatus::Returned;
                        }
                    }
                }
                None => return RecallStatus::Returned,
            }
        };
        let number = self.numbers.read().unwrap()[&file];
        let is_sent = door.write(number, value).await.is_ok();
        let mut client = self.client(client);
        let Some(held) = client.held.get_mut(&file) else { return RecallStatus::Returned };
        held.is_sending = false;
        if !is_sent {
            return RecallStatus::Asked;
        }
        self.is_over(file, held, true);
        client.held.remove(&file);
        RecallStatus::Returned
    }

    /// Recalls conflicting delegations from a node's other clients, as a server does before it mutates or serves a
    /// file.
    pub async fn make_way(
        self: &Arc<Self>,
        node: NodeId,
        door: &Door,
        file: FileKey,
        by: Option<u64>,
        is_change: bool,
    ) {
        let is_in_the_way = |client: &u64| {
            let believes = self.client(*client);
            let held = believes.held.get(&file).is_some_and(|held| held.is_to_write || is_change);
            let is_here = believes.home == Some(node) && believes.process == door.process;
            Some(*client) != by && is_here && (held || believes.asked.contains_key(&file))
        };
        for client in 0..self.clients.len() as u64 {
            while is_in_the_way(&client) && !door.is_gone.is_cancelled() {
                let number = self.client(client).held.get(&file).map(|held| held.number);
                if self.returns(node, client, file).await == RecallStatus::Returned {
                    if let Some(number) = number {
                        door.coherence.returned(DelegationReturn { file, client, number, is_revoked: false });
                    }
                    break;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    }

    /// Registers a mutation by a client without a delegation, until the guard is dropped.
    pub fn changes(&self, node: NodeId, file: FileKey) -> Changes<'_> {
        self.changing.lock().unwrap().push((node, file));
        Changes(self, (node, file))
    }
}

pub struct Changes<'a>(&'a Everybody, (NodeId, FileKey));

impl Drop for Changes<'_> {
    fn drop(&mut self) {
        let mut changing = self.0.changing.lock().unwrap();
        let place = changing.iter().position(|one| *one == self.1).unwrap();
        changing.swap_remove(place);
    }
}

/// The clients of one node.
pub struct OfNode(pub NodeId, pub Arc<Everybody>);

#[async_trait]
impl DelegationHost for OfNode {
    async fn take_back(&self, kept: &DelegationRecord) -> RecallStatus {
        let until = Instant::now() + MOMENT;
        loop {
            let taken = self.1.returns(self.0, kept.client, kept.file).await;
            if taken != RecallStatus::Asked || Instant::now() >= until {
                return taken;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    fn sees_to(&self, kept: &DelegationRecord) -> RecallStatus {
        let mut client = self.1.client(kept.client);
        if client.home != Some(self.0) || client.is_coming {
            return RecallStatus::NotHere;
        }
        if let Some(is_wanted) = client.asked.get_mut(&kept.file) {
            *is_wanted = true;
        }
        // A write delegation is not removed here: other requests at this node recall it first.
        if !kept.is_to_write && !self.1.lies.load(Ordering::Relaxed) {
            client.held.remove(&kept.file);
        }
        RecallStatus::Returned
    }

    fn whereabouts(&self, client: u64) -> ClientLocation {
        self.1.client(client).home.map_or(ClientLocation::Nowhere, ClientLocation::At)
    }

    fn are_strays(&self) -> bool {
        self.1.clients.iter().any(|client| client.lock().unwrap().home.is_none())
    }
}

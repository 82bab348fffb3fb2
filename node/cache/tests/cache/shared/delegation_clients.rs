//! Simulated delegation holders, as their nodes see them, with the values that each has cached.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc, Mutex, MutexGuard, RwLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use forebay_cache::{CachedFile, CachedSource};
use forebay_coherence::coherence::Coherence;
use forebay_fixtures::{linearizability::Op, superuser};
use forebay_meta::state::NodeId;
use forebay_proto::cluster::FileKey;
use forebay_vfs::{
    SetAttributes, SetTime, SourceError, Time,
    delegation::{
        ClientLocation, DelegationHost, DelegationRecord, DelegationRegistry as _, DelegationReturn, RecallStatus,
    },
};
use tokio_util::sync::CancellationToken;

use crate::shared::cluster::Member;

/// A delegation that a client holds.
#[derive(Default)]
pub struct Delegation {
    pub number: u64,
    /// The cached value; `None` until the client has read the file.
    pub value: Option<u64>,
}

#[derive(Default)]
pub struct ClientState {
    /// The home node; `None` during a failover.
    pub home: Option<NodeId>,
    /// The process ID of the home node when the client arrived there.
    pub process: u64,
    /// Whether the home node is still adopting the client's delegations.
    pub is_adopting: bool,
    /// Delegations being granted, and whether a conflicting request arrived meanwhile.
    pub pending: HashMap<FileKey, bool>,
    pub held: HashMap<FileKey, Delegation>,
}

/// A node as its clients see it.
#[derive(Clone)]
pub struct Frontend {
    pub coherence: Arc<Coherence>,
    pub cached: Arc<CachedSource>,
    pub files: Vec<Arc<CachedFile>>,
    /// Identifies one start of the node.
    pub process: u64,
    /// Cancelled when the process dies. Requests that are unanswered by then never complete.
    pub killed: CancellationToken,
}

impl Frontend {
    pub async fn new(member: &Member, files: u64) -> Self {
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
        Self { coherence, cached, files: found, process, killed: is_gone }
    }

    pub async fn read(&self, file: u64) -> Option<u64> {
        let file = &self.files[file as usize];
        let attrs = match self.cached.attributes_now(file) {
            Some(attrs) => Ok(attrs),
            None => self.killed.run_until_cancelled(self.cached.attributes(&superuser(), file)).await?,
        };
        attrs.ok().map(|attrs| attrs.modified.seconds as u64)
    }

    pub async fn write(&self, file: u64, value: u64) -> Result<(), SourceError> {
        let modified = Some(SetTime::To(Time { seconds: value as i64, nanoseconds: 0 }));
        let set = SetAttributes { modified, ..SetAttributes::default() };
        let user = superuser();
        let set = self.cached.set_attributes(&user, &self.files[file as usize], &set);
        self.killed.run_until_cancelled(set).await.unwrap_or(Err(SourceError::Unavailable)).map(drop)
    }
}

/// All clients of all nodes.
#[derive(Default)]
pub struct Clients {
    clients: Vec<Mutex<ClientState>>,
    /// An injected fault that the checker must detect: a client returns a delegation but continues to use its cached

    /// value.
    pub ignores_recalls: AtomicBool,
    pub frontends: RwLock<BTreeMap<NodeId, Frontend>>,
    pub numbers: RwLock<HashMap<FileKey, u64>>,
    /// Mutations in flight by clients that hold no delegation for the file, by node and file.
    pub mutations: Mutex<Vec<(NodeId, FileKey)>>,
    pub histories: Mutex<Vec<Vec<Op>>>,
    /// Counts of operations that clients served locally under a delegation.
    pub local_reads: AtomicU64,
}

impl Clients {
    pub fn new(clients: u64, ignores_recalls: bool) -> Arc<Self> {
        let clients = (0..clients).map(|_| Mutex::default()).collect();
        Arc::new(Self { clients, ignores_recalls: AtomicBool::new(ignores_recalls), ..Self::default() })
    }

    pub fn client(&self, client: u64) -> MutexGuard<'_, ClientState> {
        self.clients[client as usize].lock().unwrap()
    }

    pub fn frontend(&self, node: NodeId) -> Option<Frontend> {
        self.frontends.read().unwrap().get(&node).cloned()
    }

    pub fn record(&self, file: u64, ops: impl IntoIterator<Item = Op>) {
        self.histories.lock().unwrap()[file as usize].extend(ops);
    }

    /// Makes a client of this node return a delegation.
    fn recall_from(&self, home: NodeId, client: u64, file: FileKey) -> RecallStatus {
        let Some(frontend) = self.frontend(home) else { return RecallStatus::NotHere };
        let mut client = self.client(client);
        if client.home != Some(home) || client.process != frontend.process {
            return RecallStatus::NotHere;
        }
        if client.is_adopting {
            return RecallStatus::Asked;
        }
        if let Some(is_recalled) = client.pending.get_mut(&file) {
            *is_recalled = true;
        }
        if !self.ignores_recalls.load(Ordering::Relaxed) {
            client.held.remove(&file);
        }
        RecallStatus::Returned
    }

    /// Recalls delegations from a node's clients, as a server does before it mutates a file.
    pub async fn recall_conflicting(self: &Arc<Self>, node: NodeId, frontend: &Frontend, file: FileKey) {
        let conflicts = |client: &u64| {
            let state = self.client(*client);
            let held = state.held.contains_key(&file);
            let is_local = state.home == Some(node) && state.process == frontend.process;
            is_local && (held || state.pending.contains_key(&file))
        };
        for client in 0..self.clients.len() as u64 {
            while conflicts(&client) && !frontend.killed.is_cancelled() {
                let number = self.client(client).held.get(&file).map(|held| held.number);
                if self.recall_from(node, client, file) == RecallStatus::Returned {
                    if let Some(number) = number {
                        frontend.coherence.returned(DelegationReturn { file, client, number, is_revoked: false });
                    }
                    break;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    }

    /// Registers a mutation by a client without a delegation, until the guard is dropped.
    pub fn begin_mutation(&self, node: NodeId, file: FileKey) -> MutationGuard<'_> {
        self.mutations.lock().unwrap().push((node, file));
        MutationGuard(self, (node, file))
    }
}

pub struct MutationGuard<'a>(&'a Clients, (NodeId, FileKey));

impl Drop for MutationGuard<'_> {
    fn drop(&mut self) {
        let mut mutations = self.0.mutations.lock().unwrap();
        let index = mutations.iter().position(|one| *one == self.1).unwrap();
        mutations.swap_remove(index);
    }
}

/// The clients of one node.
pub struct NodeClients(pub NodeId, pub Arc<Clients>);

#[async_trait]
impl DelegationHost for NodeClients {
    async fn take_back(&self, record: &DelegationRecord) -> RecallStatus {
        self.1.recall_from(self.0, record.client, record.file)
    }

    fn sees_to(&self, record: &DelegationRecord) -> RecallStatus {
        let mut client = self.1.client(record.client);
        if client.home != Some(self.0) || client.is_adopting {
            return RecallStatus::NotHere;
        }
        if let Some(is_recalled) = client.pending.get_mut(&record.file) {
            *is_recalled = true;
        }
        if !self.1.ignores_recalls.load(Ordering::Relaxed) {
            client.held.remove(&record.file);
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

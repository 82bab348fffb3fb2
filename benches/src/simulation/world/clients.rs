//! The simulated clients' load.
//!
//! A client requests the attributes of files and mutates some. Each operation is retried through ring changes and peer
//! failures until it completes. Data transfer is not simulated.

use forebay_meta::{
    Command, Reply,
    state::{Bytes, Changes, ClientRecord, Home, NodeId},
};
use forebay_proto::cluster::FileKey;

use super::{Event, World, node::Node};
use crate::simulation::{messages::SimMessage, store::LEADER};

/// Retry delay in milliseconds when a peer is not ready.
pub const RETRY_DELAY_MS: u64 = 30;
/// Attempts at the file owner before falling back to the source.
const MAX_ATTEMPTS: u32 = 4;
/// Maximum milliseconds before a client reconnects after its node fails.
const MAX_RECONNECT_MS: u64 = 4_000;

/// The workload parameters.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    /// Files of the export.
    pub files: u64,
    /// Number of hot files. The nth is accessed with a frequency proportional to 1/n.
    pub hot: u64,
    /// Operations of one client in 1,000 seconds.
    pub rate: u64,
    /// Mutations per 1,000 operations.
    pub mutations: u64,
}

pub struct Client {
    id: u64,
    node: NodeId,
}

/// A client operation in flight.
pub struct Operation {
    pub node: NodeId,
    pub file: FileKey,
    started: u64,
    tries: u32,
    /// The mutation's sequence number, or `None` for a read.
    pub number: Option<u64>,
    /// Whether the source has executed the mutation.
    pub is_executed: bool,
}

impl World {
    /// Adds a mounted, idle client.
    pub fn add_client(&mut self, number: u64, home: Home) {
        let owner = Bytes(format!("Linux NFSv4.2 render-node-{number:05}.example").into_bytes());
        let id = u64::from(home.epoch) << 32 | number;
        let record = ClientRecord {
            owner,
            clientid: id,
            verifier: [7; 8],
            principal: Bytes(b"AUTH_SYS 10.1.2.3".to_vec()),
            home,
            sequence: 1,
            reclaim_until_ms: None,
        };
        let recorded = Command::RecordClientAfter { record, known: None };
        self.store.state.apply(&recorded, &mut Changes::default());
        self.clients.push(Client { id, node: home.node });
    }

    /// Starts all clients' load.
    pub fn start_load(&mut self) {
        for client in 0..self.clients.len() {
            let delay = self.random.below(1_000_000 / self.workload.rate.max(1));
            self.schedule(delay, Event::Client(client));
        }
    }

    pub fn start_operation(&mut self, number: usize) {
        let Client { id, node } = self.clients[number];
        if !self.nodes.contains_key(&node) {
            return self.reconnect(number, id);
        }
        let delay = 1 + self.random.below(2_000_000 / self.workload.rate.max(1));
        self.schedule(delay, Event::Client(number));
        let is_mutation = self.random.below(1_000) < self.workload.mutations;
        let hot = (self.workload.hot as f64).powf(self.random.fraction()) as u64;
        let fileid = match self.random.below(20) {
            _ if is_mutation => self.random.below(self.workload.hot),
            0 => self.random.below(self.workload.files),
            _ => hot,
        };
        let file = FileKey { fsid: 1, fileid };
        let number = is_mutation.then(|| self.nodes.get_mut(&node).expect("it is there").holder.begin_mutation(file));
        self.tally.operations += 1;
        self.tally.changes += u64::from(is_mutation);
        self.latest_operation += 1;
        let (operation, started) = (self.latest_operation, self.now);
        self.operations.insert(operation, Operation { node, file, started, tries: 0, number, is_executed: false });
        self.attempt(operation);
    }

    /// Moves a client to another node, once the metadata store shows that its home node has failed.
    fn reconnect(&mut self, number: usize, id: u64) {
        let others: Vec<NodeId> = self.nodes.keys().copied().collect();
        let node = *self.random.pick(&others);
        let home = Home { node, epoch: self.nodes[&node].boot_epoch };
        let record = self.store.state.clients.client(id).map(|record| record.home);
        if let Some(from) = record.filter(|from| self.store.state.is_vacant(*from)) {
            let moved = self.propose(node, Command::MoveClient { clientid: id, from, to: home });
            assert_eq!(moved, Reply::Done, "nobody else takes it");
            self.clients[number].node = node;
        }
        let delay = 1 + self.random.below(MAX_RECONNECT_MS);
        self.schedule(delay, Event::Client(number));
    }

    /// Makes the next attempt at an operation.
    pub fn attempt(&mut self, id: u64) {
        let (now, instant) = (self.now, self.instant());
        let Some(operation) = self.operations.get_mut(&id) else { return };
        operation.tries += 1;
        let Operation { node: node_id, file, tries, number, .. } = *operation;
        let Some(node) = self.nodes.get_mut(&node_id) else { return };
        let Some(owner) = node.rings.owner_of(file) else {
            return self.schedule(RETRY_DELAY_MS, Event::Retry(id, tries));
        };
        if let Some(number) = number {
            let epoch = node.holder.epoch();
            if owner == node_id {
                return self.acquire_intent(node_id, node_id, (file, number, epoch), id);
            }
            node.pending.insert(id, (owner, None));
            return self.send(node_id, owner, SimMessage::AcquireIntent { file, number, epoch, operation: id });
        }
        if owner == node_id {
            self.tally.source += u64::from(!node.has_validated(node_id, file) || !node.owner.can_serve(file, now));
            node.validated_at.insert(file, instant);
            return self.complete(id);
        }
        if node.holder.has_valid_grant(file, now) {
            return self.complete(id);
        }
        match node.holder.begin_request(file).filter(|_| tries <= MAX_ATTEMPTS) {
            Some(request) => {
                node.pending.insert(id, (owner, Some(request)));
                self.send(node_id, owner, SimMessage::Lookup { request, operation: id });
            }
            None => {
                self.tally.source += 1;
                self.complete(id);
            }
        }
    }

    /// Abandons an operation's pending request and retries it.
    pub fn restart_operation(&mut self, id: u64) {
        let Some(operation) = self.operations.get(&id) else { return };
        if let Some(node) = self.nodes.get_mut(&operation.node)
            && let Some((_, Some(request))) = node.pending.remove(&id)
        {
            node.holder.finish_request(request, None);
        }
        self.attempt(id);
    }

    pub fn retry_if_current(&mut self, id: u64, tries: u32) {
        if self.operations.get(&id).is_some_and(|operation| operation.tries == tries) {
            self.attempt(id);
        }
    }

    pub fn schedule_retry(&mut self, id: u64) {
        if let Some(tries) = self.operations.get(&id).map(|operation| operation.tries) {
            self.schedule(RETRY_DELAY_MS, Event::Retry(id, tries));
        }
    }

    pub fn complete(&mut self, id: u64) {
        if let Some(operation) = self.operations.remove(&id) {
            self.tally.longest_ms = self.tally.longest_ms.max(self.now - operation.started);
        }
    }

    /// Returns the nodes that may be killed, which are all but the leader and the voters.
    pub fn killable_nodes(&self) -> Vec<NodeId> {
        let is_protected = |node: &NodeId| *node == LEADER || self.store.group.voters.contains(node);
        self.nodes.keys().copied().filter(|node| !is_protected(node)).collect()
    }
}

impl Node {
    /// Whether the node has revalidated this file since it became the file owner.
    pub fn has_validated(&self, me: NodeId, file: FileKey) -> bool {
        let since = self.rings.owned_since(me, file);
        since.is_some_and(|since| self.validated_at.get(&file).is_some_and(|validated_at| *validated_at >= since))
    }
}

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
use crate::fleet::{said::Said, store::LEADER};

/// Retry delay in milliseconds when a peer is not ready.
pub const PAUSE: u64 = 30;
/// Attempts at the file owner before falling back to the source.
const TRIES: u32 = 4;
/// Maximum milliseconds before a client reconnects after its node fails.
const RECONNECTS: u64 = 4_000;

/// The workload parameters.
#[derive(Clone, Copy, Debug)]
pub struct Work {
    /// Files of the export.
    pub files: u64,
    /// Number of hot files. The nth is accessed with a frequency proportional to 1/n.
    pub hot: u64,
    /// Operations of one client in 1,000 seconds.
    pub rate: u64,
    /// Mutations per 1,000 operations.
    pub changes: u64,
}

pub struct Client {
    id: u64,
    node: NodeId,
}

/// A client operation in flight.
pub struct Operation {
    pub node: NodeId,
    pub file: FileKey,
    began: u64,
    tries: u32,
    /// The mutation's sequence number, or `None` for a read.
    pub number: Option<u64>,
    /// Whether the source has executed the mutation.
    pub is_made: bool,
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
    pub fn put_to_work(&mut self) {
        for client in 0..self.clients.len() {
            let delay = self.random.below(1_000_000 / self.work.rate.max(1));
            self.at(delay, Event::Client(client));
        }
    }

    pub fn client(&mut self, number: usize) {
        let Client { id, node } = self.clients[number];
        if !self.nodes.contains_key(&node) {
            return self.reconnect(number, id);
        }
        let pause = 1 + self.random.below(2_000_000 / self.work.rate.max(1));
        self.at(pause, Event::Client(number));
        let is_change = self.random.below(1_000) < self.work.changes;
        let hot = (self.work.hot as f64).powf(self.random.share()) as u64;
        let fileid = match self.random.below(20) {
            _ if is_change => self.random.below(self.work.hot),
            0 => self.random.below(self.work.files),
            _ => hot,
        };
        let file = FileKey { fsid: 1, fileid };
        let number = is_change.then(|| self.nodes.get_mut(&node).expect("it is there").holder.change_begins(file));
        self.tally.operations += 1;
        self.tally.changes += u64::from(is_change);
        self.latest_operation += 1;
        let (operation, began) = (self.latest_operation, self.now);
        self.operations.insert(operation, Operation { node, file, began, tries: 0, number, is_made: false });
        self.go_on(operation);
    }

    /// Moves a client to another node, once the metadata store shows that its home node has failed.
    fn reconnect(&mut self, number: usize, id: u64) {
        let others: Vec<NodeId> = self.nodes.keys().copied().collect();
        let node = *self.random.pick(&others);
        let home = Home { node, epoch: self.nodes[&node].process };
        let record = self.store.state.clients.client(id).map(|record| record.home);
        if let Some(from) = record.filter(|from| self.store.state.is_vacant(*from)) {
            let moved = self.propose(node, Command::MoveClient { clientid: id, from, to: home });
            assert_eq!(moved, Reply::Done, "nobody else takes it");
            self.clients[number].node = node;
        }
        let pause = 1 + self.random.below(RECONNECTS);
        self.at(pause, Event::Client(number));
    }

    /// Makes the next attempt at an operation.
    pub fn go_on(&mut self, id: u64) {
        let (now, instant) = (self.now, self.instant());
        let Some(operation) = self.operations.get_mut(&id) else { return };
        operation.tries += 1;
        let Operation { node: at, file, tries, number, .. } = *operation;
        let Some(node) = self.nodes.get_mut(&at) else { return };
        let Some(owner) = node.rings.owner_of(file) else { return self.at(PAUSE, Event::Again(id, tries)) };
        if let Some(number) = number {
            let epoch = node.holder.epoch();
            if owner == at {
                return self.hold(at, at, (file, number, epoch), id);
            }
            node.waiting.insert(id, (owner, None));
            return self.send(at, owner, Said::Hold { file, number, epoch, operation: id });
        }
        if owner == at {
            self.tally.source += u64::from(!node.knows(at, file) || !node.owner.may_tell(file, now));
            node.known.insert(file, instant);
            return self.over(id);
        }
        if node.holder.believes(file, now) {
            return self.over(id);
        }
        match node.holder.ask(file).filter(|_| tries <= TRIES) {
            Some(ask) => {
                node.waiting.insert(id, (owner, Some(ask)));
                self.send(at, owner, Said::Look { ask, operation: id });
            }
            None => {
                self.tally.source += 1;
                self.over(id);
            }
        }
    }

    /// Abandons an operation's pending request and retries it.
    pub fn anew(&mut self, id: u64) {
        let Some(operation) = self.operations.get(&id) else { return };
        if let Some(node) = self.nodes.get_mut(&operation.node)
            && let Some((_, Some(ask))) = node.waiting.remove(&id)
        {
            node.holder.asked(ask, None);
        }
        self.go_on(id);
    }

    pub fn again(&mut self, id: u64, tries: u32) {
        if self.operations.get(&id).is_some_and(|operation| operation.tries == tries) {
            self.go_on(id);
        }
    }

    pub fn retry(&mut self, id: u64) {
        if let Some(tries) = self.operations.get(&id).map(|operation| operation.tries) {
            self.at(PAUSE, Event::Again(id, tries));
        }
    }

    pub fn over(&mut self, id: u64) {
        if let Some(operation) = self.operations.remove(&id) {
            self.tally.longest_ms = self.tally.longest_ms.max(self.now - operation.began);
        }
    }

    /// Returns the nodes that may be killed, which are all but the leader and the voters.
    pub fn spot(&self) -> Vec<NodeId> {
        let stays = |node: &NodeId| *node == LEADER || self.store.group.voters.contains(node);
        self.nodes.keys().copied().filter(|node| !stays(node)).collect()
    }
}

impl Node {
    /// Whether the node has revalidated this file since it became the file owner.
    pub fn knows(&self, me: NodeId, file: FileKey) -> bool {
        let since = self.rings.mine_since(me, file);
        since.is_some_and(|since| self.known.get(&file).is_some_and(|asked| *asked >= since))
    }
}

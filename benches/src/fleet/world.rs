//! A discrete-event simulation of a cluster: nodes that run the real coherence state machines, one metadata store, and
//! messages that take a millisecond.
//!
//! Time is virtual and in milliseconds. The simulation never sleeps or uses sockets, and the seed determines a run.

pub mod clients;
mod hearing;
mod node;

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use forebay_chaos::random::Random;
use forebay_cluster::{View, life};
use forebay_meta::{
    Command, Reply,
    state::{Home, NodeId, NodeState},
};
use forebay_node::ring::{MutationId, TICK_MS};
use forebay_proto::cluster::Ring;

use self::{
    clients::{Client, Operation, Work},
    node::Node,
};
use super::{
    said::Said,
    store::{LEADER, Store, describe},
    tally::{Kind, Tally},
};

/// One-way latency between nodes.
const LATENCY: u64 = 1;
/// Time for a new node to catch up with the Raft log.
const CATCHES_UP: u64 = 150;

pub enum Event {
    Said {
        from: NodeId,
        to: NodeId,
        said: Said,
    },
    /// A node checks its leases.
    Tick(NodeId),
    /// A node requests renewal of its node lease.
    Life(NodeId),
    /// The leader renews node leases. On `Keep`, it reconciles the Raft membership.
    Lead,
    Keep,
    /// Nodes poll the metadata store for a new view.
    Look,
    See(NodeId, Arc<View>),
    /// A machine requests to join.
    Boot,
    /// A new node has caught up and starts.
    Begin(NodeId),
    Client(usize),
    /// Retries an operation, unless its attempt count has changed since.
    Again(u64, u32),
    /// The source has executed a mutation whose write intent is at this file owner.
    Made(u64, NodeId, MutationId),
}

pub struct World {
    pub random: Random,
    pub now: u64,
    began: Instant,
    events: BTreeMap<u64, Vec<Event>>,
    pub nodes: BTreeMap<NodeId, Node>,
    pub store: Store,
    pub tally: Tally,
    /// The rings still referenced by some node, by ring epoch. All nodes share them.
    pub rings: BTreeMap<u64, Weak<Ring>>,
    /// Maximum number of rings alive at once.
    pub most_rings: usize,
    pub clients: Vec<Client>,
    pub work: Work,
    pub operations: HashMap<u64, Operation>,
    pub latest_operation: u64,
    /// Machines admitted so far, of which `gone` were killed.
    machines: u64,
    gone: usize,
    /// Machines scheduled to boot.
    coming: usize,
}

impl World {
    /// Creates a cluster whose nodes have all just started serving.
    pub fn new(nodes: u64, clients: u64, work: Work, seed: u64) -> Self {
        let mut world = Self {
            random: Random::new(seed, 0),
            now: 1,
            began: Instant::now(),
            events: BTreeMap::new(),
            nodes: BTreeMap::new(),
            store: Store::default(),
            tally: Tally::default(),
            rings: BTreeMap::new(),
            most_rings: 0,
            clients: Vec::new(),
            work,
            operations: HashMap::new(),
            latest_operation: 0,
            machines: 0,
            gone: 0,
            coming: 0,
        };
        for _ in 0..nodes {
            let node = world.admit();
            if world.store.group.voters.len() < 3.min(nodes as usize) {
                world.store.group.voters.insert(node);
            } else {
                world.store.group.learners.insert(node);
            }
            world.begin(node);
            let epoch = world.nodes[&node].process;
            world.propose(LEADER, Command::SetNodeState { node, epoch, state: NodeState::Serving });
        }
        for number in 0..clients {
            let node = NodeId(1 + number % nodes);
            let home = Home { node, epoch: world.nodes[&node].process };
            world.add_client(number, home);
        }
        for event in [Event::Lead, Event::Keep, Event::Look] {
            world.at(1, event);
        }
        world
    }

    pub fn at(&mut self, delay: u64, event: Event) {
        self.events.entry(self.now + delay).or_default().push(event);
    }

    /// Returns the virtual time as an `Instant`.
    pub fn instant(&self) -> Instant {
        self.began + Duration::from_millis(self.now)
    }

    pub fn run(&mut self, for_ms: u64) {
        let until = self.now + for_ms;
        while let Some(entry) = self.events.first_entry().filter(|entry| *entry.key() <= until) {
            let (now, events) = entry.remove_entry();
            self.now = now;
            events.into_iter().for_each(|event| self.happen(event));
        }
        self.now = until;
    }

    /// Runs until the ring has converged and returns the time taken, or `None` if that exceeds `most`.
    pub fn run_until_owned(&mut self, most: u64) -> Option<u64> {
        let began = self.now;
        while self.now - began < most {
            self.run(10);
            if self.is_owned() {
                return Some(self.now - began);
            }
        }
        None
    }

    /// Whether the ring consists of exactly the live nodes, and each has its node lease and has completed the handoff.
    fn is_owned(&self) -> bool {
        let ring = self.store.state.nodes.ring();
        let acts =
            |node: &Node| node.owner.epoch() == ring.epoch && node.owner.is_settled() && node.owner.has_lease(self.now);
        let machines = self.machines as usize + self.coming - self.gone;
        let are_all = ring.members.len() == machines && ring.members.iter().map(|(id, _)| id).eq(self.nodes.keys());
        are_all && self.nodes.values().all(acts)
    }

    pub fn send(&mut self, from: NodeId, to: NodeId, said: Said) {
        self.tally.sent(said.kind(), (from.0, to.0), said.bytes());
        self.at(LATENCY, Event::Said { from, to, said });
    }

    /// Applies a command from any node. Replication is not counted.
    pub fn propose(&mut self, from: NodeId, command: Command) -> Reply {
        let bytes = command.encode().len();
        let reply = self.store.apply(command, self.now, &mut self.tally);
        if from != LEADER {
            self.tally.sent(Kind::Proposal, (from.0, LEADER.0), bytes);
            self.tally.sent(Kind::Proposal, (LEADER.0, from.0), reply.encode().len());
        }
        reply
    }

    fn admit(&mut self) -> NodeId {
        self.machines += 1;
        let node = self.store.admit(self.machines, self.now, &mut self.tally);
        let reply = self.propose(LEADER, Command::Join { node, description: describe(node) });
        assert_eq!(reply, Reply::Done, "a machine is not let in");
        node
    }

    /// Schedules a new machine to boot.
    pub fn boot(&mut self, delay: u64) {
        self.coming += 1;
        self.at(delay, Event::Boot);
    }

    /// Removes a node without draining it.
    pub fn kill(&mut self, node: NodeId) {
        self.gone += usize::from(self.nodes.remove(&node).is_some());
        self.operations.retain(|_, operation| operation.node != node);
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Said { from, to, said } if self.nodes.contains_key(&to) => self.hear(from, to, said),
            Event::Said { .. } => {}
            Event::Tick(node) => {
                if self.nodes.contains_key(&node) {
                    self.at(TICK_MS, Event::Tick(node));
                    self.round(node);
                }
            }
            Event::Life(node) => self.live(node),
            Event::Lead => {
                self.at(millis(life::LEAD), Event::Lead);
                for (node, sent, is_held) in self.store.renew(self.now, &mut self.tally) {
                    match node {
                        LEADER => self.renewed(node, sent, is_held),
                        _ => self.send(LEADER, node, Said::Renewed { sent, is_held }),
                    }
                }
            }
            Event::Keep => {
                self.at(millis(life::KEEP), Event::Keep);
                let new = self.store.keep(self.now, &mut self.tally);
                for node in new.into_iter().flatten() {
                    self.at(CATCHES_UP, Event::Begin(node));
                }
            }
            Event::Look => {
                self.at(millis(life::POLL), Event::Look);
                if let Some(view) = self.store.look(&mut self.tally) {
                    let nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
                    for node in nodes {
                        let delay = LATENCY + self.random.below(millis(life::POLL));
                        self.at(delay, Event::See(node, view.clone()));
                    }
                }
            }
            Event::See(node, view) => self.see(node, &view),
            Event::Boot => {
                self.coming -= 1;
                self.admit();
            }
            Event::Begin(node) => self.begin(node),
            Event::Client(client) => self.client(client),
            Event::Again(operation, tries) => self.again(operation, tries),
            Event::Made(operation, owner, held) => self.made(operation, owner, held),
        }
    }
}

pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

//! Simulates a cluster in virtual time, with drifting clocks, delayed and lost messages, stalled nodes and ring
//! changes.
//!
//! No read may return a version older than one that was acknowledged or already read. A seed determines each run:
//! `FOREBAY_RING_SEED` is the first, `FOREBAY_RING_SEEDS` the last, and `FOREBAY_RING_TRACE=1` prints every event.

use std::{
    collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap},
    sync::Arc,
};

use forebay_meta::state::{FileKey, NodeId};

use super::{ownership::OwnerFn, *};

const NODES: u64 = 4;
const FILES: u64 = 6;
const NODE_LEASE_MS: u64 = 3_000;

struct Random(fastrand::Rng);

impl Random {
    fn below(&mut self, below: u64) -> u64 {
        self.0.u64(..below)
    }

    fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }
}

/// A ring change as a node receives it from the metadata store.
#[derive(Clone, Debug)]
struct RingChange {
    epoch: u64,
    members: BTreeSet<NodeId>,
    former: BTreeSet<NodeId>,
    failed: BTreeSet<NodeId>,
}

#[derive(Clone, Debug)]
enum Message {
    Renew { sent: u64 },
    Renewed { sent: u64, rings: Vec<RingChange> },
    Heartbeat { heartbeat: Heartbeat, sent: u64 },
    HeartbeatReply { sent: u64, reply: HeartbeatReply },
    Released { epoch: u64 },
    ReleasedReply { epoch: u64 },
    Read { request: GrantRequest, read: usize },
    ReadReply { request: GrantRequest, read: usize, reply: Option<(u64, Option<u64>)> },
    Write { file: FileKey, number: u64, epoch: u64, write: usize },
    WriteReply { file: FileKey, write: usize, version: Option<u64> },
    Invalidate { file: FileKey, id: MutationId },
    Invalidated { id: MutationId },
    Source { id: MutationId },
    SourceReply { id: MutationId, version: u64 },
}

#[derive(Clone, Debug)]
enum Event {
    Deliver { from: NodeId, to: NodeId, message: Message },
    Tick(NodeId),
    Read,
    Write,
    Revalidate,
    OutOfBand,
    RingChange,
    WriteTimeout { node: NodeId, file: FileKey, write: usize },
    MetadataTick,
}

struct Queued(u64, u64, Event);

impl PartialEq for Queued {
    fn eq(&self, other: &Self) -> bool {
        (self.0, self.1) == (other.0, other.1)
    }
}

impl Eq for Queued {}

impl PartialOrd for Queued {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Queued {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (other.0, other.1).cmp(&(self.0, self.1))
    }
}

struct Mutation {
    writer: NodeId,
    /// The client's write, or `None` for an out-of-band change.
    write: Option<usize>,
    file: FileKey,
    holders: Vec<NodeId>,
    sent: bool,
}

struct Node {
    owner: Owner,
    holder: GrantHolder,
    /// Versions, each with the number of the request that obtained it.
    cache: HashMap<FileKey, (u64, u64)>,
    owned: HashMap<FileKey, u64>,
    mutations: BTreeMap<MutationId, Mutation>,
    /// The speed of its clock, in thousandths of real time.
    rate: u64,
    /// The node is stalled until this time.
    stalled_until: u64,
    epoch: u64,
}

impl Node {
    fn clock(&self, now: u64) -> u64 {
        now * self.rate / 1_000
    }
}

/// Injected protocol bugs that the simulation must detect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    None,
    /// Mutations do not wait for invalidations.
    NoInvalidation,
    /// Peer leases outlast node leases.
    LongPeerLeases,
    /// New file owners do not wait for the handoff.
    NoHandoff,
}

struct World {
    random: Random,
    now: u64,
    order: u64,
    events: BinaryHeap<Queued>,
    nodes: BTreeMap<NodeId, Node>,
    source: HashMap<FileKey, u64>,
    /// The metadata store: rings so far, and leases of members.
    rings: Vec<RingChange>,
    leases: BTreeMap<NodeId, u64>,
    failed: BTreeSet<NodeId>,
    /// The oldest version of each file that a read may return.
    floor: HashMap<FileKey, u64>,
    /// For each read, its file and that file's floor when the read began.
    reads: Vec<(FileKey, u64)>,
    writes: usize,
    open_writes: BTreeSet<usize>,
    completed: (u64, u64, u64),
    fault: Fault,
    violation: Option<String>,
    trace: bool,
}

fn file(number: u64) -> FileKey {
    FileKey { fsid: 1, fileid: number }
}

fn placement(epoch: u64, members: &BTreeSet<NodeId>) -> OwnerFn {
    let members: Vec<NodeId> = members.iter().copied().collect();
    Arc::new(move |file| {
        // Most files change owner with every ring.
        let index = (file.fileid * 7 + epoch * (file.fileid % 3)) as usize;
        members.get(index % members.len().max(1)).copied()
    })
}

impl World {
    fn new(seed: u64, fault: Fault) -> World {
        let random = Random(fastrand::Rng::with_seed(seed));
        let mut world = World {
            random,
            now: 0,
            order: 0,
            events: BinaryHeap::new(),
            nodes: BTreeMap::new(),
            source: HashMap::new(),
            rings: Vec::new(),
            leases: BTreeMap::new(),
            failed: BTreeSet::new(),
            floor: HashMap::new(),
            reads: Vec::new(),
            writes: 0,
            open_writes: BTreeSet::new(),
            completed: (0, 0, 0),
            fault,
            violation: None,
            trace: std::env::var_os("FOREBAY_RING_TRACE").is_some(),
        };
        for id in (1..=NODES).map(NodeId) {
            let rate = 995 + world.random.below(11);
            let node = Node {
                owner: Owner::new(id, 0, 0),
                holder: GrantHolder::new(id, 0),
                cache: HashMap::new(),
                owned: HashMap::new(),
                mutations: BTreeMap::new(),
                rate,
                stalled_until: 0,
                epoch: 0,
            };
            world.nodes.insert(id, node);
            world.schedule(id.0, Event::Tick(id));
        }
        world.change_ring((1..=NODES).map(NodeId).collect());
        for event in
            [Event::Read, Event::Write, Event::Revalidate, Event::OutOfBand, Event::RingChange, Event::MetadataTick]
        {
            world.schedule(5_000, event);
        }
        world
    }

    fn schedule(&mut self, delay: u64, event: Event) {
        self.order += 1;
        self.events.push(Queued(self.now + delay, self.order, event));
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: Message) {
        if from != to && self.random.chance(2) {
            return;
        }
        let delay = match self.random.below(100) {
            _ if from == to => 0,
            0 => self.random.below(6_000),
            1..5 => self.random.below(400),
            _ => 1 + self.random.below(20),
        };
        self.schedule(delay, Event::Deliver { from, to, message });
    }

    fn change_ring(&mut self, members: BTreeSet<NodeId>) {
        let former = (1..=NODES).map(NodeId).filter(|id| !self.failed.contains(id)).collect();
        let epoch = self.rings.len() as u64 + 1;
        for member in &members {
            let until = self.now + NODE_LEASE_MS;
            self.leases.entry(*member).or_insert(until);
        }
        self.rings.push(RingChange { epoch, members, former, failed: self.failed.clone() });
    }

    fn run(&mut self, until: u64) {
        while self.violation.is_none() && self.now < until {
            let Some(Queued(at, _, event)) = self.events.pop() else { return };
            self.now = at;
            if self.trace {
                eprintln!("{at}: {event:?}");
            }
            match event {
                Event::Deliver { to, .. } | Event::Tick(to) | Event::WriteTimeout { node: to, .. }
                    if self.nodes.get(&to).is_some_and(|node| node.stalled_until > self.now) =>
                {
                    // A stalled node's messages and timers are delayed.
                    let remaining = self.nodes[&to].stalled_until - self.now;
                    self.schedule(remaining, event);
                }
                Event::Deliver { from, to, message } => self.deliver(from, to, message),
                Event::Tick(id) => self.tick(id),
                Event::Read => self.read(),
                Event::Write => self.write(),
                Event::Revalidate => self.revalidate(),
                Event::OutOfBand => {
                    let file = file(self.random.below(FILES));
                    *self.source.entry(file).or_default() += 1;
                    self.schedule(2_000, Event::OutOfBand);
                }
                Event::RingChange => self.random_ring_change(),
                Event::WriteTimeout { node, file, write } => self.write_ended(node, file, write, None),
                Event::MetadataTick => self.metadata_tick(),
            }
        }
    }

    fn metadata_tick(&mut self) {
        self.schedule(100, Event::MetadataTick);
        let expired: Vec<NodeId> =
            self.leases.iter().filter(|(_, until)| **until <= self.now).map(|(id, _)| *id).collect();
        for id in expired {
            self.leases.remove(&id);
            self.failed.insert(id);
            let mut members = self.rings.last().expect("there is a ring").members.clone();
            if members.remove(&id) {
                self.change_ring(members);
            }
        }
    }

    /// A random node joins, drains, rejoins or stalls.
    fn random_ring_change(&mut self) {
        let delay = 500 + self.random.below(8_000);
        self.schedule(delay, Event::RingChange);
        let id = NodeId(1 + self.random.below(NODES));
        if self.random.chance(40) {
            let stall = self.random.below(9_000);
            let until = self.now + stall;
            self.nodes.get_mut(&id).expect("a node").stalled_until = until;
            return;
        }
        let mut members = self.rings.last().expect("there is a ring").members.clone();
        if members.contains(&id) {
            if members.len() > 1 {
                // A draining node keeps renewing its lease during the handoff.
                members.remove(&id);
                self.change_ring(members);
            }
        } else {
            self.failed.remove(&id);
            members.insert(id);
            self.change_ring(members);
        }
    }

    fn tick(&mut self, id: NodeId) {
        let delay = 200 + self.random.below(20);
        self.schedule(delay, Event::Tick(id));
        let node = self.nodes.get_mut(&id).expect("a node");
        let clock = node.clock(self.now);
        let ready = node.owner.tick(clock);
        let pending: Vec<NodeId> = node.owner.pending_handoffs().collect();
        let epoch = node.epoch;
        let invalidations: Vec<(NodeId, FileKey, MutationId)> = node
            .mutations
            .iter()
            .filter(|(_, change)| !change.sent)
            .flat_map(|(mutation, change)| change.holders.iter().map(|to| (*to, change.file, *mutation)))
            .collect();
        self.send(id, NodeId(0), Message::Renew { sent: clock });
        if self.random.chance(40) {
            for other in (1..=NODES).map(NodeId).filter(|other| *other != id) {
                let heartbeat = self.nodes[&id].holder.heartbeat(other);
                self.send(id, other, Message::Heartbeat { heartbeat, sent: clock });
            }
        }
        pending.into_iter().for_each(|former| self.send(id, former, Message::Released { epoch }));
        invalidations
            .into_iter()
            .for_each(|(to, file, mutation)| self.send(id, to, Message::Invalidate { file, id: mutation }));
        ready.into_iter().for_each(|mutation| self.ready(id, mutation));
    }

    fn deliver(&mut self, from: NodeId, to: NodeId, message: Message) {
        if to == NodeId(0) {
            return self.deliver_external(from, message);
        }
        let now = self.now;
        let node = self.nodes.get_mut(&to).expect("a node");
        let clock = node.clock(now);
        match message {
            Message::Renewed { sent, rings } => self.apply_renewal(to, sent, &rings),
            Message::Heartbeat { heartbeat, sent } => {
                let mut reply = node.owner.heartbeat(heartbeat, clock);
                if let (Fault::LongPeerLeases, HeartbeatReply::Lease { valid_ms, .. }) = (self.fault, &mut reply) {
                    *valid_ms = 3 * PEER_LEASE_MS;
                }
                self.send(to, from, Message::HeartbeatReply { sent, reply });
            }
            Message::HeartbeatReply { sent, reply } => node.holder.on_heartbeat_reply(from, sent, reply),
            Message::Released { epoch: requested } => {
                if node.epoch >= requested && node.owner.is_handoff_complete(clock) {
                    let epoch = node.epoch;
                    self.send(to, from, Message::ReleasedReply { epoch });
                }
            }
            Message::ReleasedReply { epoch } => node.owner.handoff_completed_by(from, epoch),
            Message::Read { request, read } => {
                let reply = match node.owner.grant(from, request.epoch, request.file, request.number, clock) {
                    Grant::Refused(_) => None,
                    granted => {
                        let version = self.source.get(&request.file).copied().unwrap_or(0);
                        let cached = *node.owned.entry(request.file).or_insert(version);
                        let Grant::Believe { incarnation } = granted else {
                            return self.reply_uncacheable(to, from, request, read, cached);
                        };
                        Some((cached, Some(incarnation)))
                    }
                };
                self.send(to, from, Message::ReadReply { request, read, reply });
            }
            Message::ReadReply { request, read, reply } => {
                let grant = reply.and_then(|(_, incarnation)| Some((from, incarnation?)));
                if node.holder.finish_request(request, grant) {
                    node.cache.insert(request.file, (reply.expect("a grant comes with a response").0, request.number));
                }
                if let Some((version, _)) = reply {
                    self.read_ended(to, read, version);
                }
            }
            Message::Write { file, number, epoch, write } => self.begin(to, from, file, (number, epoch), Some(write)),
            Message::WriteReply { file, write, version } => self.write_ended(to, file, write, version),
            Message::Invalidate { file, id } => {
                node.holder.invalidate(file);
                node.cache.remove(&file);
                self.send(to, from, Message::Invalidated { id });
            }
            Message::Invalidated { id } => {
                if node.owner.acknowledged(id, from) {
                    self.ready(to, id);
                }
            }
            Message::SourceReply { id, version } => self.on_source_reply(to, id, version),
            Message::Renew { .. } | Message::Source { .. } => {}
        }
    }

    fn reply_uncacheable(&mut self, from: NodeId, to: NodeId, request: GrantRequest, read: usize, version: u64) {
        self.send(from, to, Message::ReadReply { request, read, reply: Some((version, None)) });
    }

    /// Delivers a message to the metadata store or the source, which share node ID 0.
    fn deliver_external(&mut self, from: NodeId, message: Message) {
        match message {
            Message::Renew { sent } => {
                let renewed = self.leases.get_mut(&from).map(|until| *until = self.now + NODE_LEASE_MS).is_some();
                let epoch = self.nodes[&from].epoch as usize;
                let rings = self.rings[epoch..].to_vec();
                let sent = if renewed { sent } else { 0 };
                self.send(NodeId(0), from, Message::Renewed { sent, rings });
            }
            Message::Source { id } => {
                let file = self.nodes[&from].mutations.get(&id).map(|change| change.file);
                if let Some(file) = file {
                    let version = self.source.entry(file).or_default();
                    *version += 1;
                    let version = *version;
                    self.send(NodeId(0), from, Message::SourceReply { id, version });
                }
            }
            _ => {}
        }
    }

    fn apply_renewal(&mut self, id: NodeId, sent: u64, rings: &[RingChange]) {
        let node = self.nodes.get_mut(&id).expect("a node");
        // Sometimes a node misses rings that came and went.
        let only_latest = rings.len() > 1 && self.random.chance(50);
        let rings = if only_latest { &rings[rings.len() - 1..] } else { rings };
        for change in rings {
            if change.epoch <= node.epoch {
                continue;
            }
            let ring = Ownership {
                epoch: change.epoch,
                members: change.members.clone(),
                placement: placement(change.epoch, &change.members),
            };
            let former = if self.fault == Fault::NoHandoff { BTreeSet::new() } else { change.former.clone() };
            let owns = ring.placement.clone();
            let skipped = change.epoch > node.epoch + 1;
            node.owned.retain(|file, _| !skipped && owns(*file) == Some(id));
            node.owner.ring_changed(ring.clone(), &former);
            node.holder.ring_changed(ring);
            change.failed.iter().for_each(|failed| node.owner.node_failed(*failed));
            node.epoch = change.epoch;
        }
        if sent > 0 {
            node.owner.renew_lease(sent, NODE_LEASE_MS - DRIFT_MS);
        }
    }

    fn read(&mut self) {
        let delay = 1 + self.random.below(30);
        self.schedule(delay, Event::Read);
        let (id, file) = (NodeId(1 + self.random.below(NODES)), file(self.random.below(FILES)));
        let node = self.nodes.get_mut(&id).expect("a node");
        if node.stalled_until > self.now {
            return;
        }
        let clock = node.clock(self.now);
        let grant = node.holder.valid_grant(file, clock);
        let cached = node.cache.get(&file).filter(|(_, number)| Some(*number) == grant).map(|(version, _)| *version);
        self.reads.push((file, self.floor.get(&file).copied().unwrap_or(0)));
        let read = self.reads.len() - 1;
        if let Some(version) = cached {
            self.completed.0 += 1;
            return self.read_ended(id, read, version);
        }
        let (Some(request), Some(owner)) = (node.holder.begin_request(file), node.holder.owner_of(file)) else {
            return;
        };
        self.send(id, owner, Message::Read { request, read });
    }

    fn read_ended(&mut self, id: NodeId, read: usize, version: u64) {
        self.completed.1 += 1;
        let (file, floor) = self.reads[read];
        if version < floor {
            self.violation =
                Some(format!("{} ms: {id:?} was told version {version} of {file:?} after {floor}", self.now));
        }
        let highest = self.floor.entry(file).or_default();
        *highest = version.max(*highest);
    }

    fn write(&mut self) {
        let delay = 1 + self.random.below(200);
        self.schedule(delay, Event::Write);
        let (id, file) = (NodeId(1 + self.random.below(NODES)), file(self.random.below(FILES)));
        let node = self.nodes.get_mut(&id).expect("a node");
        if node.stalled_until > self.now {
            return;
        }
        let Some(owner) = node.holder.owner_of(file) else { return };
        let (number, epoch) = (node.holder.begin_mutation(file), node.epoch);
        node.cache.remove(&file);
        self.writes += 1;
        let write = self.writes;
        self.open_writes.insert(write);
        self.send(id, owner, Message::Write { file, number, epoch, write });
        self.schedule(4_000, Event::WriteTimeout { node: id, file, write });
    }

    fn write_ended(&mut self, id: NodeId, file: FileKey, write: usize, version: Option<u64>) {
        // The reply or the timeout ends the write, whichever comes first.
        if self.open_writes.remove(&write) {
            self.nodes.get_mut(&id).expect("a node").holder.end_mutation(file);
        }
        if let Some(version) = version {
            self.completed.2 += 1;
            let floor = self.floor.entry(file).or_default();
            *floor = version.max(*floor);
        }
    }

    fn revalidate(&mut self) {
        let delay = 1 + self.random.below(300);
        self.schedule(delay, Event::Revalidate);
        let (id, file) = (NodeId(1 + self.random.below(NODES)), file(self.random.below(FILES)));
        let (version, node) = (self.source.get(&file).copied().unwrap_or(0), &self.nodes[&id]);
        let is_newer = node.owned.get(&file).is_some_and(|cached| *cached < version);
        if is_newer && node.stalled_until <= self.now {
            let epoch = node.epoch;
            self.begin(id, id, file, (u64::MAX, epoch), None);
        }
    }

    fn begin(&mut self, id: NodeId, writer: NodeId, file: FileKey, (number, epoch): (u64, u64), write: Option<usize>) {
        let node = self.nodes.get_mut(&id).expect("a node");
        let clock = node.clock(self.now);
        let (mutation, holders) = match node.owner.begin(writer, epoch, file, number, clock) {
            BeginOutcome::Refused(_) => {
                return write
                    .into_iter()
                    .for_each(|write| self.send(id, writer, Message::WriteReply { file, write, version: None }));
            }
            BeginOutcome::Ready(mutation) => (mutation, Vec::new()),
            BeginOutcome::Recall(mutation, holders) => (mutation, holders),
        };
        let is_ready = holders.is_empty();
        node.mutations.insert(mutation, Mutation { writer, write, file, holders: holders.clone(), sent: false });
        if self.fault == Fault::NoInvalidation {
            for holder in holders {
                if self.nodes.get_mut(&id).expect("a node").owner.acknowledged(mutation, holder) {
                    self.ready(id, mutation);
                }
            }
        } else if is_ready {
            self.ready(id, mutation);
        } else {
            holders.into_iter().for_each(|holder| self.send(id, holder, Message::Invalidate { file, id: mutation }));
        }
    }

    fn ready(&mut self, id: NodeId, mutation: MutationId) {
        let node = self.nodes.get_mut(&id).expect("a node");
        let clock = node.clock(self.now);
        let proceeds = node.owner.may_proceed(mutation, clock);
        let Some(change) = node.mutations.get_mut(&mutation).filter(|change| !change.sent) else { return };
        change.sent = true;
        if !proceeds {
            return self.finish(id, mutation, None);
        }
        if change.write.is_some() {
            self.send(id, NodeId(0), Message::Source { id: mutation });
            // If the source does not reply, the mutation times out and is not acknowledged.
            let wait = 6_500;
            let timeout = Message::SourceReply { id: mutation, version: 0 };
            self.schedule(wait, Event::Deliver { from: NodeId(0), to: id, message: timeout });
        } else {
            let version = self.source[&change.file];
            self.finish(id, mutation, Some(version));
        }
    }

    fn on_source_reply(&mut self, id: NodeId, mutation: MutationId, version: u64) {
        self.finish(id, mutation, Some(version).filter(|version| *version > 0));
    }

    fn finish(&mut self, id: NodeId, mutation: MutationId, version: Option<u64>) {
        let node = self.nodes.get_mut(&id).expect("a node");
        let Some(change) = node.mutations.remove(&mutation) else { return };
        let clock = node.clock(self.now);
        let can_ack = node.owner.finish(mutation, clock);
        let owns = node.holder.owner_of(change.file) == Some(id);
        match version {
            Some(version) if owns && can_ack => {
                let cached = node.owned.entry(change.file).or_default();
                *cached = version.max(*cached);
            }
            // The state at the source is unknown, so the next read revalidates.
            _ => drop(node.owned.remove(&change.file)),
        }
        let version = version.filter(|_| can_ack);
        if let Some(write) = change.write {
            self.send(id, change.writer, Message::WriteReply { file: change.file, write, version });
        }
    }
}

fn simulate(seed: u64, fault: Fault) -> World {
    let mut world = World::new(seed, fault);
    world.run(120_000);
    world
}

#[test]
fn reads_are_never_stale() {
    let seeds = std::env::var("FOREBAY_RING_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(200);
    let mut completed = (0, 0, 0);
    let first = std::env::var("FOREBAY_RING_SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    for seed in first..=seeds {
        let world = simulate(seed, Fault::None);
        assert_eq!(world.violation, None, "seed {seed}");
        let (hits, read, written) = world.completed;
        completed = (completed.0 + hits, completed.1 + read, completed.2 + written);
    }
    println!("{} reads, {} of them without asking, {} writes", completed.1, completed.0, completed.2);
    assert!(
        completed.0 * 10 > completed.1 && completed.2 > (seeds + 1 - first) * 50,
        "too few grant hits or writes: {completed:?}"
    );
}

#[test]
fn simulation_detects_injected_faults() {
    // Few schedules expose a missing handoff, so that search begins at one that does.
    for (fault, first) in [(Fault::NoInvalidation, 1), (Fault::LongPeerLeases, 1), (Fault::NoHandoff, 243)] {
        let found = (first..first + 400).find(|seed| simulate(*seed, fault).violation.is_some());
        println!("{fault:?}: found by seed {found:?}");
        assert!(found.is_some(), "{fault:?} goes unnoticed");
    }
}

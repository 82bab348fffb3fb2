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

use super::{ring::Placement, *};

const NODES: u64 = 4;
const FILES: u64 = 6;
const NODE_LEASE_MS: u64 = 3_000;

struct Random(u64);

impl Random {
    fn below(&mut self, below: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % below
    }

    fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }
}

/// A ring change as a node receives it from the metadata store.
#[derive(Clone, Debug)]
struct Turn {
    epoch: u64,
    members: BTreeSet<NodeId>,
    former: BTreeSet<NodeId>,
    lost: BTreeSet<NodeId>,
}

#[derive(Clone, Debug)]
enum Message {
    Renew { sent: u64 },
    Renewed { sent: u64, turns: Vec<Turn> },
    Heartbeat { heartbeat: Heartbeat, sent: u64 },
    HeartbeatReply { sent: u64, reply: HeartbeatReply },
    Released { asked: u64 },
    ReleasedReply { epoch: u64 },
    Read { ask: Ask, read: usize },
    ReadReply { ask: Ask, read: usize, answer: Option<(u64, Option<u64>)> },
    Write { file: FileKey, number: u64, epoch: u64, write: usize },
    WriteReply { file: FileKey, write: usize, version: Option<u64> },
    Recall { file: FileKey, id: MutationId },
    Forgotten { id: MutationId },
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
    Turn,
    GiveUp { node: NodeId, file: FileKey, write: usize },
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

struct Change {
    by: NodeId,
    /// The client's write, or `None` for an out-of-band change.
    write: Option<usize>,
    file: FileKey,
    recall: Vec<NodeId>,
    sent: bool,
}

struct Node {
    owner: Owner,
    holder: Holder,
    cache: HashMap<FileKey, u64>,
    known: HashMap<FileKey, u64>,
    changes: BTreeMap<MutationId, Change>,
    /// The speed of its clock, in thousandths of real time.
    rate: u64,
    /// The node is stalled until this time.
    stands_until: u64,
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
    NoRecall,
    /// Peer leases outlast node leases.
    LongPairs,
    /// New file owners do not wait for the handoff.
    NoSettling,
}

struct World {
    random: Random,
    now: u64,
    order: u64,
    events: BinaryHeap<Queued>,
    nodes: BTreeMap<NodeId, Node>,
    source: HashMap<FileKey, u64>,
    /// The metadata store: rings so far, and leases of members.
    turns: Vec<Turn>,
    leases: BTreeMap<NodeId, u64>,
    lost: BTreeSet<NodeId>,
    /// The oldest version of each file that a read may return.
    floor: HashMap<FileKey, u64>,
    /// For each read, its file and that file's floor when the read began.
    reads: Vec<(FileKey, u64)>,
    writes: usize,
    open_writes: BTreeSet<usize>,
    answered: (u64, u64, u64),
    fault: Fault,
    wrong: Option<String>,
    trace: bool,
}

fn file(number: u64) -> FileKey {
    FileKey { fsid: 1, fileid: number }
}

fn placement(epoch: u64, members: &BTreeSet<NodeId>) -> Placement {
    let members: Vec<NodeId> = members.iter().copied().collect();
    Arc::new(move |file| {
        // Most files change owner with every ring.
        let place = (file.fileid * 7 + epoch * (file.fileid % 3)) as usize;
        members.get(place % members.len().max(1)).copied()
    })
}

impl World {
    fn new(seed: u64, fault: Fault) -> World {
        let random = Random(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1);
        let mut world = World {
            random,
            now: 0,
            order: 0,
            events: BinaryHeap::new(),
            nodes: BTreeMap::new(),
            source: HashMap::new(),
            turns: Vec::new(),
            leases: BTreeMap::new(),
            lost: BTreeSet::new(),
            floor: HashMap::new(),
            reads: Vec::new(),
            writes: 0,
            open_writes: BTreeSet::new(),
            answered: (0, 0, 0),
            fault,
            wrong: None,
            trace: std::env::var_os("FOREBAY_RING_TRACE").is_some(),
        };
        for id in (1..=NODES).map(NodeId) {
            let rate = 995 + world.random.below(11);
            let node = Node {
                owner: Owner::new(id, 0, 0),
                holder: Holder::new(id, 0),
                cache: HashMap::new(),
                known: HashMap::new(),
                changes: BTreeMap::new(),
                rate,
                stands_until: 0,
                epoch: 0,
            };
            world.nodes.insert(id, node);
            world.at(id.0, Event::Tick(id));
        }
        world.turn((1..=NODES).map(NodeId).collect());
        for event in [Event::Read, Event::Write, Event::Revalidate, Event::OutOfBand, Event::Turn, Event::MetadataTick]
        {
            world.at(5_000, event);
        }
        world
    }

    fn at(&mut self, delay: u64, event: Event) {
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
        self.at(delay, Event::Deliver { from, to, message });
    }

    fn turn(&mut self, members: BTreeSet<NodeId>) {
        let former = (1..=NODES).map(NodeId).filter(|id| !self.lost.contains(id)).collect();
        let epoch = self.turns.len() as u64 + 1;
        for member in &members {
            let until = self.now + NODE_LEASE_MS;
            self.leases.entry(*member).or_insert(until);
        }
        self.turns.push(Turn { epoch, members, former, lost: self.lost.clone() });
    }

    fn run(&mut self, until: u64) {
        while self.wrong.is_none() && self.now < until {
            let Some(Queued(at, _, event)) = self.events.pop() else { return };
            self.now = at;
            if self.trace {
                eprintln!("{at}: {event:?}");
            }
            match event {
                Event::Deliver { to, .. } | Event::Tick(to) | Event::GiveUp { node: to, .. }
                    if self.nodes.get(&to).is_some_and(|node| node.stands_until > self.now) =>
                {
                    // A stalled node's messages and timers are delayed.
                    let rest = self.nodes[&to].stands_until - self.now;
                    self.at(rest, event);
                }
                Event::Deliver { from, to, message } => self.deliver(from, to, message),
                Event::Tick(id) => self.tick(id),
                Event::Read => self.read(),
                Event::Write => self.write(),
                Event::Revalidate => self.revalidate(),
                Event::OutOfBand => {
                    let file = file(self.random.below(FILES));
                    *self.source.entry(file).or_default() += 1;
                    self.at(2_000, Event::OutOfBand);
                }
                Event::Turn => self.turn_somehow(),
                Event::GiveUp { node, file, write } => self.write_ended(node, file, write, None),
                Event::MetadataTick => self.metadata_tick(),
            }
        }
    }

    fn metadata_tick(&mut self) {
        self.at(100, Event::MetadataTick);
        let over: Vec<NodeId> =
            self.leases.iter().filter(|(_, until)| **until <= self.now).map(|(id, _)| *id).collect();
        for id in over {
            self.leases.remove(&id);
            self.lost.insert(id);
            let mut members = self.turns.last().expect("there is a ring").members.clone();
            if members.remove(&id) {
                self.turn(members);
            }
        }
    }

    /// A random node joins, drains, rejoins or stalls.
    fn turn_somehow(&mut self) {
        let pause = 500 + self.random.below(8_000);
        self.at(pause, Event::Turn);
        let id = NodeId(1 + self.random.below(NODES));
        if self.random.chance(40) {
            let stands = self.random.below(9_000);
            let until = self.now + stands;
            self.nodes.get_mut(&id).expect("a node").stands_until = until;
            return;
        }
        let mut members = self.turns.last().expect("there is a ring").members.clone();
        if members.contains(&id) {
            if members.len() > 1 {
                // A draining node keeps renewing its lease during the handoff.
                members.remove(&id);
                self.turn(members);
            }
        } else {
            self.lost.remove(&id);
            members.insert(id);
            self.turn(members);
        }
    }

    fn tick(&mut self, id: NodeId) {
        let pause = 200 + self.random.below(20);
        self.at(pause, Event::Tick(id));
        let node = self.nodes.get_mut(&id).expect("a node");
        let clock = node.clock(self.now);
        let ready = node.owner.tick(clock);
        let settling: Vec<NodeId> = node.owner.settling().collect();
        let epoch = node.epoch;
        let recalls: Vec<(NodeId, FileKey, MutationId)> = node
            .changes
            .iter()
            .filter(|(_, change)| !change.sent)
            .flat_map(|(mutation, change)| change.recall.iter().map(|to| (*to, change.file, *mutation)))
            .collect();
        self.send(id, NodeId(0), Message::Renew { sent: clock });
        if self.random.chance(40) {
            for other in (1..=NODES).map(NodeId).filter(|other| *other != id) {
                let heartbeat = self.nodes[&id].holder.heartbeat(other);
                self.send(id, other, Message::Heartbeat { heartbeat, sent: clock });
            }
        }
        settling.into_iter().for_each(|former| self.send(id, former, Message::Released { asked: epoch }));
        recalls.into_iter().for_each(|(to, file, mutation)| self.send(id, to, Message::Recall { file, id: mutation }));
        ready.into_iter().for_each(|mutation| self.ready(id, mutation));
    }

    fn deliver(&mut self, from: NodeId, to: NodeId, message: Message) {
        if to == NodeId(0) {
            return self.deliver_elsewhere(from, message);
        }
        let now = self.now;
        let node = self.nodes.get_mut(&to).expect("a node");
        let clock = node.clock(now);
        match message {
            Message::Renewed { sent, turns } => self.learn(to, sent, &turns),
            Message::Heartbeat { heartbeat, sent } => {
                let mut reply = node.owner.heartbeat(heartbeat, clock);
                if let (Fault::LongPairs, HeartbeatReply::Lease { valid_ms, .. }) = (self.fault, &mut reply) {
                    *valid_ms = 3 * PAIR_LEASE_MS;
                }
                self.send(to, from, Message::HeartbeatReply { sent, reply });
            }
            Message::HeartbeatReply { sent, reply } => node.holder.heartbeat_answered(from, sent, reply),
            Message::Released { asked } => {
                if node.epoch >= asked && node.owner.has_released(clock) {
                    let epoch = node.epoch;
                    self.send(to, from, Message::ReleasedReply { epoch });
                }
            }
            Message::ReleasedReply { epoch } => node.owner.released_by(from, epoch),
            Message::Read { ask, read } => {
                let answer = match node.owner.grant(from, ask.epoch, ask.file, ask.number, clock) {
                    Grant::Refused(_) => None,
                    granted => {
                        let version = self.source.get(&ask.file).copied().unwrap_or(0);
                        let known = *node.known.entry(ask.file).or_insert(version);
                        let Grant::Believe { incarnation } = granted else {
                            return self.once(to, from, ask, read, known);
                        };
                        Some((known, Some(incarnation)))
                    }
                };
                self.send(to, from, Message::ReadReply { ask, read, answer });
            }
            Message::ReadReply { ask, read, answer } => {
                let grant = answer.and_then(|(_, incarnation)| Some((from, incarnation?)));
                if node.holder.asked(ask, grant) {
                    node.cache.insert(ask.file, answer.expect("a grant comes with a response").0);
                }
                if let Some((version, _)) = answer {
                    self.read_ended(to, read, version);
                }
            }
            Message::Write { file, number, epoch, write } => self.begin(to, from, file, (number, epoch), Some(write)),
            Message::WriteReply { file, write, version } => self.write_ended(to, file, write, version),
            Message::Recall { file, id } => {
                node.holder.recall(file);
                node.cache.remove(&file);
                self.send(to, from, Message::Forgotten { id });
            }
            Message::Forgotten { id } => {
                if node.owner.acknowledged(id, from) {
                    self.ready(to, id);
                }
            }
            Message::SourceReply { id, version } => self.source_answered(to, id, version),
            Message::Renew { .. } | Message::Source { .. } => {}
        }
    }

    fn once(&mut self, from: NodeId, to: NodeId, ask: Ask, read: usize, version: u64) {
        self.send(from, to, Message::ReadReply { ask, read, answer: Some((version, None)) });
    }

    /// Delivers a message to the metadata store or the source, which share node ID 0.
    fn deliver_elsewhere(&mut self, from: NodeId, message: Message) {
        match message {
            Message::Renew { sent } => {
                let renewed = self.leases.get_mut(&from).map(|until| *until = self.now + NODE_LEASE_MS).is_some();
                let known = self.nodes[&from].epoch as usize;
                let turns = self.turns[known..].to_vec();
                let sent = if renewed { sent } else { 0 };
                self.send(NodeId(0), from, Message::Renewed { sent, turns });
            }
            Message::Source { id } => {
                let file = self.nodes[&from].changes.get(&id).map(|change| change.file);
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

    fn learn(&mut self, id: NodeId, sent: u64, turns: &[Turn]) {
        let node = self.nodes.get_mut(&id).expect("a node");
        // Sometimes a node misses rings that came and went.
        let only_latest = turns.len() > 1 && self.random.chance(50);
        let turns = if only_latest { &turns[turns.len() - 1..] } else { turns };
        for turn in turns {
            if turn.epoch <= node.epoch {
                continue;
            }
            let ring = Ring {
                epoch: turn.epoch,
                members: turn.members.clone(),
                placement: placement(turn.epoch, &turn.members),
            };
            let former = if self.fault == Fault::NoSettling { BTreeSet::new() } else { turn.former.clone() };
            let owns = ring.placement.clone();
            let left_out = turn.epoch > node.epoch + 1;
            node.known.retain(|file, _| !left_out && owns(*file) == Some(id));
            node.owner.ring_changed(ring.clone(), &former);
            node.holder.ring_changed(ring);
            turn.lost.iter().for_each(|lost| node.owner.lost(*lost));
            node.epoch = turn.epoch;
        }
        if sent > 0 {
            node.owner.leased(sent, NODE_LEASE_MS - DRIFT_MS);
        }
    }

    fn read(&mut self) {
        let pause = 1 + self.random.below(30);
        self.at(pause, Event::Read);
        let (id, file) = (NodeId(1 + self.random.below(NODES)), file(self.random.below(FILES)));
        let node = self.nodes.get_mut(&id).expect("a node");
        if node.stands_until > self.now {
            return;
        }
        let clock = node.clock(self.now);
        let believed = node.holder.believes(file, clock).then(|| node.cache[&file]);
        self.reads.push((file, self.floor.get(&file).copied().unwrap_or(0)));
        let read = self.reads.len() - 1;
        if let Some(version) = believed {
            self.answered.0 += 1;
            return self.read_ended(id, read, version);
        }
        let (Some(ask), Some(owner)) = (node.holder.ask(file), node.holder.owner_of(file)) else { return };
        self.send(id, owner, Message::Read { ask, read });
    }

    fn read_ended(&mut self, id: NodeId, read: usize, version: u64) {
        self.answered.1 += 1;
        let (file, floor) = self.reads[read];
        if version < floor {
            self.wrong = Some(format!("{} ms: {id:?} was told version {version} of {file:?} after {floor}", self.now));
        }
        let seen = self.floor.entry(file).or_default();
        *seen = version.max(*seen);
    }

    fn write(&mut self) {
        let pause = 1 + self.random.below(200);
        self.at(pause, Event::Write);
        let (id, file) = (NodeId(1 + self.random.below(NODES)), file(self.random.below(FILES)));
        let node = self.nodes.get_mut(&id).expect("a node");
        if node.stands_until > self.now {
            return;
        }
        let Some(owner) = node.holder.owner_of(file) else { return };
        let (number, epoch) = (node.holder.change_begins(file), node.epoch);
        node.cache.remove(&file);
        self.writes += 1;
        let write = self.writes;
        self.open_writes.insert(write);
        self.send(id, owner, Message::Write { file, number, epoch, write });
        self.at(4_000, Event::GiveUp { node: id, file, write });
    }

    fn write_ended(&mut self, id: NodeId, file: FileKey, write: usize, version: Option<u64>) {
        // The reply or the timeout ends the write, whichever comes first.
        if self.open_writes.remove(&write) {
            self.nodes.get_mut(&id).expect("a node").holder.change_ends(file);
        }
        if let Some(version) = version {
            self.answered.2 += 1;
            let floor = self.floor.entry(file).or_default();
            *floor = version.max(*floor);
        }
    }

    fn revalidate(&mut self) {
        let pause = 1 + self.random.below(300);
        self.at(pause, Event::Revalidate);
        let (id, file) = (NodeId(1 + self.random.below(NODES)), file(self.random.below(FILES)));
        let (version, node) = (self.source.get(&file).copied().unwrap_or(0), &self.nodes[&id]);
        let news = node.known.get(&file).is_some_and(|known| *known < version);
        if news && node.stands_until <= self.now {
            let epoch = node.epoch;
            self.begin(id, id, file, (u64::MAX, epoch), None);
        }
    }

    fn begin(&mut self, id: NodeId, by: NodeId, file: FileKey, (number, epoch): (u64, u64), write: Option<usize>) {
        let node = self.nodes.get_mut(&id).expect("a node");
        let clock = node.clock(self.now);
        let (mutation, recall) = match node.owner.begin(by, epoch, file, number, clock) {
            Begun::Refused(_) => {
                return write
                    .into_iter()
                    .for_each(|write| self.send(id, by, Message::WriteReply { file, write, version: None }));
            }
            Begun::Ready(mutation) => (mutation, Vec::new()),
            Begun::Recall(mutation, recall) => (mutation, recall),
        };
        let is_ready = recall.is_empty();
        node.changes.insert(mutation, Change { by, write, file, recall: recall.clone(), sent: false });
        if self.fault == Fault::NoRecall {
            for holder in recall {
                if self.nodes.get_mut(&id).expect("a node").owner.acknowledged(mutation, holder) {
                    self.ready(id, mutation);
                }
            }
        } else if is_ready {
            self.ready(id, mutation);
        } else {
            recall.into_iter().for_each(|holder| self.send(id, holder, Message::Recall { file, id: mutation }));
        }
    }

    fn ready(&mut self, id: NodeId, mutation: MutationId) {
        let node = self.nodes.get_mut(&id).expect("a node");
        let clock = node.clock(self.now);
        let proceeds = node.owner.may_proceed(mutation, clock);
        let Some(change) = node.changes.get_mut(&mutation).filter(|change| !change.sent) else { return };
        change.sent = true;
        if !proceeds {
            return self.over(id, mutation, None);
        }
        if change.write.is_some() {
            self.send(id, NodeId(0), Message::Source { id: mutation });
            // If the source does not reply, the mutation times out and is not acknowledged.
            let wait = 6_500;
            let lost = Message::SourceReply { id: mutation, version: 0 };
            self.at(wait, Event::Deliver { from: NodeId(0), to: id, message: lost });
        } else {
            let version = self.source[&change.file];
            self.over(id, mutation, Some(version));
        }
    }

    fn source_answered(&mut self, id: NodeId, mutation: MutationId, version: u64) {
        self.over(id, mutation, Some(version).filter(|version| *version > 0));
    }

    fn over(&mut self, id: NodeId, mutation: MutationId, version: Option<u64>) {
        let node = self.nodes.get_mut(&id).expect("a node");
        let Some(change) = node.changes.remove(&mutation) else { return };
        let clock = node.clock(self.now);
        let may_answer = node.owner.finish(mutation, clock);
        let owns = node.holder.owner_of(change.file) == Some(id);
        match version {
            Some(version) if owns && may_answer => {
                let known = node.known.entry(change.file).or_default();
                *known = version.max(*known);
            }
            // The state at the source is unknown, so the next read revalidates.
            _ => drop(node.known.remove(&change.file)),
        }
        let version = version.filter(|_| may_answer);
        if let Some(write) = change.write {
            self.send(id, change.by, Message::WriteReply { file: change.file, write, version });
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
    let mut answered = (0, 0, 0);
    let first = std::env::var("FOREBAY_RING_SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    for seed in first..=seeds {
        let world = simulate(seed, Fault::None);
        assert_eq!(world.wrong, None, "seed {seed}");
        let (believed, read, written) = world.answered;
        answered = (answered.0 + believed, answered.1 + read, answered.2 + written);
    }
    println!("{} reads, {} of them without asking, {} writes", answered.1, answered.0, answered.2);
    assert!(answered.0 * 10 > answered.1 && answered.2 > seeds * 50, "too few grant hits or writes: {answered:?}");
}

#[test]
fn simulation_detects_injected_faults() {
    for fault in [Fault::NoRecall, Fault::LongPairs, Fault::NoSettling] {
        let found = (1..=200).find(|seed| simulate(*seed, fault).wrong.is_some());
        println!("{fault:?}: found by seed {found:?}");
        assert!(found.is_some(), "{fault:?} goes unnoticed");
    }
}

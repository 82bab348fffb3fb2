//! The machines, with their disks and the processes that they run.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
};

use fastrand::Rng;
use forebay_fixtures::{model::Files, upstream::Upstream};
use forebay_meta::raft::simulated::Disk;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair};
use tokio::sync::watch;

use crate::{
    network::{MACHINES, Network},
    node::{Node, VOTERS},
    trace::Trace,
    wire::Wire,
};

const SOURCE_LATENCY_US: u64 = 5_000;

/// The node of each machine, while it accepts clients.
pub(crate) type Serving = [Option<Arc<Node>>; MACHINES];

struct Machine {
    may_vote: bool,
    /// For the node's key and membership record, which are real files.
    data_dir: PathBuf,
    disk: Arc<Disk>,
    /// The process's ends of the network and of the path to the source.
    process: Option<(Wire, Arc<Upstream>)>,
}

pub(crate) struct Fleet {
    pub(crate) network: Arc<Network>,
    pub(crate) trace: Arc<Trace>,
    machines: Vec<Machine>,
    serving: watch::Sender<Serving>,
    files: Files,
    random: Rng,
}

impl Fleet {
    /// In most fleets, the machines beyond the number of voters are Spot instances, which vote only if they must.
    pub(crate) fn new(home: &Path, files: Files, trace: Arc<Trace>, mut random: Rng) -> Self {
        let on_demand = if random.u8(..4) == 0 { MACHINES } else { VOTERS };
        trace.log(format!("machines from {on_demand} on are Spot instances"));
        let machine = |number: usize| Machine {
            may_vote: number < on_demand,
            data_dir: home.join(number.to_string()),
            disk: Arc::default(),
            process: None,
        };
        let (network, machines) = (Arc::new(Network::new(trace.clone(), random.fork())), (0..MACHINES).map(machine));
        let mut fleet =
            Self { network, trace, machines: machines.collect(), serving: watch::Sender::default(), files, random };
        (0..MACHINES).for_each(|machine| fleet.replace_disk(machine));
        fleet
    }

    pub(crate) fn serving(&self) -> watch::Receiver<Serving> {
        self.serving.subscribe()
    }

    /// The new disk has only a node key. That comes from the seed, because it decides which node founds the cluster.
    pub(crate) fn replace_disk(&mut self, machine: usize) {
        let bytes: [u8; 32] = std::array::from_fn(|_| self.random.u8(1..128));
        #[allow(deprecated, reason = "ring has no other way to make a key from given bytes")]
        let random = ring::test::rand::FixedSliceRandom { bytes: &bytes };
        let key =
            EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &random).expect("the scalar is in range");
        let directory = self.machines[machine].data_dir.join("cluster");
        let _ = std::fs::remove_dir_all(&directory);
        std::fs::create_dir_all(&directory).expect("the directory is the run's own");
        std::fs::write(directory.join("node.key"), format!("{:?}", key.as_ref())).expect("the directory is new");
        self.machines[machine].disk = Arc::default();
    }

    pub(crate) fn start(&mut self, number: usize) {
        let machine = &mut self.machines[number];
        let wire = Wire::new(number, self.network.clone(), machine.disk.clone());
        let source = Upstream::new(self.files.0.clone());
        source.delay_us.store(SOURCE_LATENCY_US, Ordering::Relaxed);
        machine.process = Some((wire.clone(), source.clone()));
        let starting = Node::start(wire, source, machine.data_dir.clone(), machine.may_vote);
        let (serving, trace) = (self.serving.clone(), self.trace.clone());
        tokio::spawn(async move {
            let node = starting.await;
            trace.log(format!("machine {number} serves as node {}", node.cluster.me.0));
            serving.send_modify(|serving| serving[number] = Some(Arc::new(node)));
        });
    }

    /// Sends the clients of a node elsewhere.
    pub(crate) fn withdraw(&self, machine: usize) -> Arc<Node> {
        let mut node = None;
        self.serving.send_modify(|serving| node = serving[machine].take());
        node.expect("faults begin when all nodes serve")
    }

    /// Ends a process at once. It loses what is not durable.
    pub(crate) fn end(&self, node: Arc<Node>) {
        let machine = node.wire.port.machine;
        self.trace.log(format!("machine {machine} stops"));
        node.wire.port.closed.cancel();
        self.cut_source(machine, true);
        self.machines[machine].disk.cut_power();
        tokio::spawn(node.close());
    }

    pub(crate) fn cut_source(&self, machine: usize, is_cut: bool) {
        self.machines[machine].process.iter().for_each(|(_, source)| source.down.store(is_cut, Ordering::Relaxed));
    }

    pub(crate) fn stall_disk(&self, machine: usize, is_stalled: bool) {
        self.machines[machine].disk.set_stalled(is_stalled);
    }

    /// Describes a machine by its role in Raft.
    pub(crate) fn describe(&self, machine: usize) -> String {
        let status = self.serving.borrow()[machine].as_ref().map(|node| node.cluster.plane.group().status());
        let role = match status {
            Some(status) if status.leads => "leader",
            Some(status) if status.voters.contains(&status.id) => "voter",
            _ => "learner",
        };
        format!("{role} on machine {machine}")
    }

    /// Whether all machines serve and own files, and the cluster would survive the loss of any of them.
    pub(crate) fn is_whole(&self) -> bool {
        let serving = self.serving.borrow();
        let ids: BTreeSet<u64> = serving.iter().flatten().map(|node| node.cluster.me.0).collect();
        let is_ready = |node: &Arc<Node>| {
            let (status, ring) =
                (node.cluster.plane.group().status(), node.cluster.plane.read(|it| it.nodes.ring().clone()));
            let has_voters = status.settled_voters.len() == VOTERS && status.voters == status.settled_voters;
            let has_ring = ring.members.iter().map(|(id, _)| id.0).collect::<BTreeSet<_>>() == ids;
            has_voters && status.voters.is_subset(&ids) && has_ring && node.coherence.is_converged(ring.epoch)
        };
        ids.len() == MACHINES && serving.iter().flatten().all(is_ready)
    }
}

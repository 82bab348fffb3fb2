//! The network between hosts: the nodes' machines, the filer and the clients. It delays and reorders the nodes' messages,
//! and can be blocked in each direction of each pair.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU16, Ordering},
    },
    time::Duration,
};

use fastrand::Rng;
use forebay_cache::ChunkService;
use forebay_client::socket::Socket;
use forebay_cluster::{
    control::{CallError, Handlers},
    transport::JoinHandler,
};
use forebay_meta::{raft::Endpoint, state::NodeId};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, watch},
    time::sleep,
};
use tokio_util::sync::CancellationToken;

use crate::trace::Trace;

/// What the nodes speak to the filer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Protocol {
    Nfs4,
    Nfs3,
}

/// The nodes' machines are the first hosts.
pub(crate) const MACHINES: usize = 5;
pub(crate) const CLIENTS: usize = 2 * MACHINES;
/// The number of the workstation, and of any other machine without files of its own.
pub(crate) const WORKSTATION: usize = CLIENTS;
/// The clients are the hosts after it.
pub(crate) const FILER: usize = 100;
pub(crate) const LATE_MAX: Duration = Duration::from_secs(15);
/// One message in this many takes up to `DELAY_MAX_MS`. The others take no time.
const DELAYED_ONE_IN: u32 = 4;
const DELAY_MAX_MS: u64 = 8;
/// In bytes per second.
const SLOW_RATE: f64 = 100_000.0;

const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);

pub(crate) fn ip(host: usize) -> IpAddr {
    Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + host as u32).into()
}

pub(crate) fn host_of(address: IpAddr) -> usize {
    let IpAddr::V4(address) = address else { panic!("no host has the address {address}") };
    address.to_bits().wrapping_sub(FIRST_ADDRESS.to_bits()) as usize
}

/// The control address of a machine.
pub(crate) fn address(machine: usize) -> SocketAddr {
    (ip(machine), 2051).into()
}

/// The end of its process, and its queue of connections.
type Listener = (CancellationToken, mpsc::UnboundedSender<Socket>);

/// What one process serves.
#[derive(Default)]
pub(crate) struct Port {
    pub(crate) machine: usize,
    pub(crate) join: OnceLock<Arc<dyn JoinHandler>>,
    pub(crate) raft: OnceLock<(NodeId, Arc<dyn Endpoint>)>,
    pub(crate) handlers: Arc<Handlers>,
    pub(crate) chunks: OnceLock<Arc<ChunkService>>,
    /// As with TLS, only nodes with the same CA exchange messages as members.
    pub(crate) authority: OnceLock<Vec<u8>>,
    /// The process has closed its control port.
    pub(crate) unbound: CancellationToken,
    /// The process sends and receives nothing more.
    pub(crate) closed: CancellationToken,
}

pub(crate) struct Network {
    /// Pairs of sender and receiver.
    blocked: watch::Sender<BTreeSet<(usize, usize)>>,
    /// The machine that Raft's entries reach at [`SLOW_RATE`].
    pub(crate) slow: Mutex<Option<usize>>,
    /// The machine whose calls may take up to [`LATE_MAX`] to reach the filer.
    pub(crate) late: Mutex<Option<usize>>,
    /// The machines whose connections to the filer are reset and refused.
    severed: watch::Sender<BTreeSet<usize>>,
    pub(crate) listeners: Mutex<BTreeMap<SocketAddr, Listener>>,
    processes: AtomicU16,
    ports: Mutex<[Arc<Port>; MACHINES]>,
    random: Mutex<Rng>,
    pub(crate) trace: Arc<Trace>,
}

impl Network {
    pub(crate) fn new(trace: Arc<Trace>, random: Rng) -> Self {
        let (blocked, slow, late, severed, listeners, processes, ports) = Default::default();
        Self { blocked, slow, late, severed, listeners, processes, ports, random: Mutex::new(random), trace }
    }

    pub(crate) fn open_port(&self, machine: usize) -> Arc<Port> {
        let port = Arc::new(Port { machine, ..Port::default() });
        self.ports.lock()[machine] = port.clone();
        port
    }

    pub(crate) fn block(&self, from: usize, to: usize) {
        self.blocked.send_modify(|blocked| blocked.extend([(from, to)]));
    }

    /// Separates these machines from the others.
    pub(crate) fn split(&self, side: &[usize]) {
        for (one, other) in side.iter().flat_map(|one| (0..MACHINES).map(|other| (*one, other))) {
            if !side.contains(&other) {
                self.block(one, other);
                self.block(other, one);
            }
        }
    }

    pub(crate) fn heal(&self) {
        self.blocked.send_modify(BTreeSet::clear);
        self.severed.send_modify(BTreeSet::clear);
    }

    /// Separates a machine from the filer, until the network heals.
    pub(crate) fn cut_source(&self, machine: usize, is_silent: bool) {
        if is_silent {
            self.block(machine, FILER);
            self.block(FILER, machine);
        } else {
            self.severed.send_modify(|severed| severed.extend([machine]));
        }
    }

    /// Resets and refuses the connections to the filer of exactly these machines.
    pub(crate) fn sever(&self, machines: BTreeSet<usize>) {
        self.severed.send_replace(machines);
    }

    pub(crate) fn is_severed(&self, from: usize, to: usize) -> bool {
        from.max(to) == FILER && self.severed.borrow().contains(&from.min(to))
    }

    pub(crate) async fn until_severed(&self, from: usize, to: usize) {
        if from.max(to) != FILER {
            return std::future::pending().await;
        }
        let _ = self.severed.subscribe().wait_for(|severed| severed.contains(&from.min(to))).await;
    }

    pub(crate) fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.blocked.borrow().contains(&(from, to))
    }

    pub(crate) async fn until_open(&self, from: usize, to: usize) {
        if self.is_blocked(from, to) {
            let _ = self.blocked.subscribe().wait_for(|blocked| !blocked.contains(&(from, to))).await;
        }
    }

    /// How long data on a connection takes. The filer's round trip is about 5 ms.
    pub(crate) fn latency(&self, from: usize, to: usize) -> Duration {
        let mut random = self.random.lock();
        match from == FILER || to == FILER {
            true if *self.late.lock() == Some(from) && random.bool() => LATE_MAX.mul_f64(random.f64()),
            true => Duration::from_millis(random.u64(2..=3)),
            false => Duration::from_millis(1),
        }
    }

    pub(crate) fn any_machine(&self) -> usize {
        self.random.lock().usize(..MACHINES)
    }

    /// A port that no other process has.
    pub(crate) fn next_port(&self) -> u16 {
        self.processes.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn transfer_time(&self, to: Option<SocketAddr>, bytes: usize) -> Duration {
        let is_slow = self.slow.lock().is_some_and(|machine| Some(address(machine).ip()) == to.map(|to| to.ip()));
        if is_slow { Duration::from_secs_f64(bytes as f64 / SLOW_RATE) } else { Duration::ZERO }
    }

    /// As with TCP, a blocked message arrives when the network heals, if its sender still waits.
    async fn transmit(&self, from: &Port, to: usize) {
        let delay_ms = {
            let mut random = self.random.lock();
            if random.u32(..DELAYED_ONE_IN) == 0 { random.u64(1..=DELAY_MAX_MS) } else { 0 }
        };
        if delay_ms > 0 {
            sleep(Duration::from_millis(delay_ms)).await;
        }
        self.until_open(from.machine, to).await;
        self.trace.count((from.machine, to));
    }

    /// Sends a request. `accept` runs at the receiver, and returns the work that produces the reply, or a refusal.
    pub(crate) async fn exchange<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        from: &Port,
        to: Option<SocketAddr>,
        timeout: Duration,
        accept: impl FnOnce(&Port) -> Result<F, &'static str>,
    ) -> Result<T, CallError> {
        let not_sent = |reason: &str| CallError::NotSent(reason.into());
        let to = (0..MACHINES)
            .find(|machine| Some(address(*machine).ip()) == to.map(|to| to.ip()))
            .ok_or_else(|| not_sent("no address"))?;
        let exchange = async {
            self.transmit(from, to).await;
            let port = self.ports.lock()[to].clone();
            if from.closed.is_cancelled() || port.closed.is_cancelled() || port.unbound.is_cancelled() {
                return Err(not_sent("connection refused"));
            }
            // A request that has arrived is processed even if its sender stops waiting.
            let work = tokio::spawn(port.closed.clone().run_until_cancelled_owned(accept(&port).map_err(not_sent)?));
            let reply = work.await.ok().flatten();
            self.transmit(&port, from.machine).await;
            reply.filter(|_| !from.closed.is_cancelled()).ok_or_else(|| CallError::Unknown("connection reset".into()))
        };
        tokio::time::timeout(timeout, exchange).await.unwrap_or_else(|_| Err(CallError::Unknown("timed out".into())))
    }
}

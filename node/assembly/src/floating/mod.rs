//! Floating addresses: failover without a load balancer.
//!
//! Each node offers the addresses of the pool that are in its subnets. The leader assigns them ([`placement`]), and a
//! node runs one task for each of its own ([`holder`], [`tenure`]).

mod context;
mod holder;
mod network;
mod placement;
mod tenure;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_cluster::control::ThisNode;
use forebay_meta::state::{ADDRESSES_MAX, AddressChange, AddressOffer, State};
use forebay_server::server::Server;
use forebay_telemetry::panics::permanent;
use parking_lot::Mutex;
use tokio::{sync::mpsc, task::JoinSet, time::sleep};
use tokio_util::sync::CancellationToken;

use self::{
    context::{Context, Dispatcher, Inbox},
    holder::{Failure, Holder},
    network::Network,
    placement::Situation,
};
use crate::{fleet::Fleet, health::Health};

/// How often the local replica is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(30);
const OFFER_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before a node tries an address again. It doubles with each failure, [`DOUBLINGS_MAX`] times.
const RETRY_DELAY: Duration = Duration::from_secs(2);
const DOUBLINGS_MAX: u32 = 4;
/// The longest that a drain waits for other nodes to take the addresses.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);

/// The last failure to take an address.
#[derive(Debug)]
struct Backoff {
    failure: Failure,
    doublings: u32,
    until: Instant,
}

#[derive(Debug)]
pub(crate) struct Floating {
    context: Arc<Context>,
    pool: BTreeSet<IpAddr>,
    health: Arc<Health>,
    backoffs: Mutex<BTreeMap<IpAddr, Backoff>>,
}

impl Floating {
    /// `port` is the NFS port.
    pub(crate) fn open(
        pool: &BTreeSet<IpAddr>,
        port: u16,
        node: &ThisNode,
        server: Arc<Server>,
        health: Arc<Health>,
        fleet: Option<Fleet>,
    ) -> anyhow::Result<Arc<Self>> {
        let (network, dispatcher) = (Network::open(pool)?, Arc::<Dispatcher>::default());
        if !pool.iter().any(|address| network.link_for(*address).is_some()) {
            tracing::warn!("no running Ethernet interface of this node is in a subnet of the floating addresses");
        }
        // The listen queue may have connections to the addresses of an earlier process.
        pool.iter().for_each(|address| server.endpoints.open(*address).reset());
        node.register_service(dispatcher.clone());
        health.floating.lock().pool.clone_from(pool);
        let context = Arc::new(Context { node: node.clone(), server, network, dispatcher, fleet, port });
        Ok(Arc::new(Self { context, pool: pool.clone(), health, backoffs: Mutex::default() }))
    }

    /// Runs until `stop`, and then removes the addresses that this node still has.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let report = |address, sighting| {
            let mut inboxes = self.context.dispatcher.inboxes.lock();
            inboxes.entry(address).and_modify(|inbox| inbox.sighting = inbox.sighting.max(Some(sighting)));
        };
        tokio::select! {
            () = self.context.network.listen(&report) => {}
            () = self.offer() => {}
            () = self.supervise(&stop) => {}
        }
    }

    /// The addresses that this node has claimed.
    fn held(&self, state: &State) -> Vec<IpAddr> {
        let all = state.floating_addresses().assignments.iter();
        all.filter(|(_, it)| it.holder == Some(self.context.node.me)).map(|(address, _)| *address).collect()
    }

    /// Keeps this node's offer up to date. Never returns.
    async fn offer(&self) {
        let Context { node, network, .. } = &*self.context;
        loop {
            let held = node.plane.read(|state| self.held(state)).len();
            metrics::gauge!("forebay_floating_addresses").set(held as f64);
            let is_full = |it: &Backoff| matches!(it.failure, Failure::Local(_)) && Instant::now() < it.until;
            let is_full = self.backoffs.lock().values().any(is_full);
            let addresses = self.pool.iter().copied().filter(|address| network.link_for(*address).is_some());
            let addresses = addresses.filter(|address| address.is_ipv4() || self.context.ec2().is_none());
            let mut addresses: BTreeSet<IpAddr> = addresses.collect();
            let capacity = if !self.health.is_serving() {
                0
            } else if is_full {
                self.limit_offer(&mut addresses).await
            } else {
                ADDRESSES_MAX
            };
            let offer = AddressOffer::new(node.epoch, Arc::new(addresses), capacity);
            if node.plane.read(|state| state.floating_addresses().offers.get(&node.me) != Some(&offer)) {
                context::commit(node, AddressChange::Offer(node.me, offer)).await;
            }
            sleep(OFFER_INTERVAL).await;
            network.refresh().await;
        }
    }

    /// Returns the capacity of a node that has failed to take an address. It can still take those that the VPC routes to
    /// it, as after a restart, and no other node may be able to.
    async fn limit_offer(&self, addresses: &mut BTreeSet<IpAddr>) -> usize {
        let routed = match self.context.ec2() {
            Some(fleet) => fleet.addresses().await.unwrap_or_default(),
            None => Vec::new(),
        };
        let running: BTreeSet<IpAddr> = self.context.dispatcher.inboxes.lock().keys().copied().collect();
        if !routed.iter().any(|address| addresses.contains(address) && !running.contains(address)) {
            return running.len();
        }
        addresses.retain(|address| running.contains(address) || routed.contains(address));
        addresses.len()
    }

    /// Runs a [`Holder`] for each address whose target is this node.
    async fn supervise(&self, stop: &CancellationToken) {
        let (cx, mut holders) = (&self.context, JoinSet::new());
        while stop.run_until_cancelled(sleep(POLL_INTERVAL)).await.is_some() {
            while let Some(Ok((address, result))) = holders.try_join_next() {
                cx.dispatcher.inboxes.lock().remove(&address);
                if let Err(failure @ (Failure::InUse | Failure::Local(_))) = result {
                    self.back_off(address, failure);
                }
            }
            self.report_failures();
            let targeted: Vec<IpAddr> = cx.node.plane.read(|state| {
                let all = state.floating_addresses().assignments.iter();
                all.filter(|(_, it)| it.target == cx.node.me).map(|(address, _)| *address).collect()
            });
            for address in targeted.into_iter().filter(|it| self.pool.contains(it) && cx.server.may_mutate()) {
                let is_due = self.backoffs.lock().get(&address).is_none_or(|it| Instant::now() >= it.until);
                let is_running = cx.dispatcher.inboxes.lock().contains_key(&address);
                let Some(link) = cx.network.link_for(address).filter(|_| is_due && !is_running) else { continue };
                let (release, releases) = mpsc::channel(1);
                cx.dispatcher.inboxes.lock().insert(address, Inbox { release, sighting: None });
                let holding = Holder { context: cx.clone(), address, link }.run(releases, stop.clone());
                holders.spawn(permanent("the holder of a floating address", async move { (address, holding.await) }));
            }
        }
        while holders.join_next().await.is_some() {}
    }

    fn back_off(&self, address: IpAddr, failure: Failure) {
        let mut backoffs = self.backoffs.lock();
        let doublings = backoffs.get(&address).map_or(0, |before| DOUBLINGS_MAX.min(before.doublings + 1));
        if doublings == 0 {
            tracing::warn!(%address, reason = %failure, "cannot take a floating address; retrying");
        }
        backoffs
            .insert(address, Backoff { failure, doublings, until: Instant::now() + RETRY_DELAY * (1 << doublings) });
    }

    /// A failure is a problem until the time of a retry has passed without another.
    fn report_failures(&self) {
        let mut backoffs = self.backoffs.lock();
        backoffs.retain(|_, it| Instant::now() < it.until + RETRY_DELAY + holder::EC2_TIMEOUT);
        self.health.floating.lock().errors =
            backoffs.iter().map(|(address, it)| (*address, it.failure.to_string())).collect();
    }

    /// Waits, once the node is marked as draining, until no other node can take any of its addresses.
    pub(crate) async fn until_handed_over(&self, deadline: tokio::time::Instant) {
        let node = &self.context.node;
        let has_successor = |state: &State| {
            let (held, table) = (self.held(state), state.floating_addresses());
            let others = state.nodes.ring().members.iter().filter(|(other, _)| *other != node.me);
            let mut offers = others.filter_map(|(other, _)| table.offers.get(other));
            offers.any(|offer| offer.capacity > 0 && held.iter().any(|address| offer.addresses.contains(address)))
        };
        // Half of the time is left for the rest of the drain.
        let now = tokio::time::Instant::now();
        let deadline = now + HANDOVER_TIMEOUT.min((deadline - now) / 2);
        while self.context.server.may_mutate() && node.plane.read(has_successor) {
            if tokio::time::Instant::now() >= deadline {
                return tracing::warn!("timed out waiting for other nodes to take this node's floating addresses");
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Assigns the addresses while this node leads. Every node runs this, also one without a pool. Never returns.
pub(crate) async fn assign(node: ThisNode) {
    let mut settled = None;
    loop {
        let is_used = node.plane.read(|state| !state.floating_addresses().offers.is_empty());
        sleep(if is_used { POLL_INTERVAL } else { OFFER_INTERVAL }).await;
        if !is_used || !node.plane.group().status().leads {
            continue;
        }
        let situation = node.plane.read(Situation::of);
        if settled.as_ref() == Some(&situation) {
            continue;
        }
        let changes = situation.changes();
        if changes.is_empty() {
            settled = Some(situation);
        } else {
            context::commit(&node, AddressChange::Assign(changes)).await;
        }
    }
}

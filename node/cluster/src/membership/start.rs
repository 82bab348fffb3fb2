//! Node start-up: joins or bootstraps the cluster, opens the metadata store and spawns the membership tasks.
//!
//! Invariants:
//!
//! * A node obtains its boot epoch only after its replica of the metadata store has caught up.
//! * The founder keeps the CA's key in its membership record until the key is in the metadata store.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_meta::{
    Command, MetadataStore, Reply,
    state::{Bytes as Stored, Feature, Identity, LATEST_VERSION, NodeDescription, NodeId},
};
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    Cluster, HEARTBEAT_RETRY, NodeOptions, VIEW_POLL_INTERVAL,
    announce::{announce_address, wait_for_removal},
    handler::MembershipHandler,
    leader::Leader,
    messages::{HealthRequest, MembershipRequest},
    node::Node,
    version::Advertisement,
    vitals::Vitals,
};
use crate::{
    DRIFT_MS, PEER_LEASE_MS,
    chunks::PeerMetrics,
    control::{Control, ThisNode},
    host::{Host, Machine},
    join::{
        AUTHORITY_CERTIFICATE, AUTHORITY_KEY, Census, JoinError, JoinService, Joiner, Joining, Membership,
        MembershipFiles, Search, TokenKey, Whereabouts,
    },
    peers::Peers,
    renewal::Renewal,
};

impl Cluster {
    /// Bases the node's weight on the size of the cache that it has opened, and its points in the ring on its NVMe stores.
    /// It must precede [`Cluster::serve`].
    pub async fn record_cache(&self, bytes: u64, stores: Vec<u64>) {
        let (own, others) = self.plane.read(|state| {
            let others = state.nodes.iter().filter(|(node, _)| *node != self.me).map(|(_, it)| it.description.weight);
            (state.nodes.node(self.me).map(|record| record.description.clone()), others.collect::<Vec<_>>())
        });
        let weight = super::weight::limit(super::weight::of_cache(bytes), &others);
        if let Some(own) = own.filter(|own| own.weight != weight) {
            propose(&self.plane, Command::Join { node: self.me, description: NodeDescription { weight, ..own } }).await;
        }
        propose(&self.plane, Command::SetStores { node: self.me, stores }).await;
    }

    /// Joins or bootstraps the cluster, without a timeout. Returns once the local replica of the metadata store has
    /// caught up.
    ///
    /// # Errors
    /// The data directory is corrupt or belongs to another cluster, an address cannot be bound, or the node was removed
    /// from the cluster. In the last case its state is deleted, and on restart it joins as a new node.
    pub async fn start(
        options: NodeOptions,
        new_identity: impl FnOnce(uuid::Uuid) -> Identity,
    ) -> anyhow::Result<Arc<Self>> {
        Self::start_observed(options, new_identity, &Joining::default()).await
    }

    /// As [`Cluster::start`]. Fills in `joining` on the way.
    ///
    /// # Errors
    /// As [`Cluster::start`].
    pub async fn start_observed(
        options: NodeOptions,
        new_identity: impl FnOnce(uuid::Uuid) -> Identity,
        joining: &Joining,
    ) -> anyhow::Result<Arc<Self>> {
        let metrics = Arc::new(PeerMetrics::default());
        let host = Machine::bind(&options.cluster, options.data_dir.clone(), options.nfs, metrics.clone())?;
        Self::start_with(Arc::new(host), metrics, options, new_identity, joining).await
    }

    /// As [`Cluster::start_observed`], on any host.
    pub async fn start_on(
        host: Arc<dyn Host>,
        options: NodeOptions,
        new_identity: impl FnOnce(uuid::Uuid) -> Identity,
        joining: &Joining,
    ) -> anyhow::Result<Arc<Self>> {
        Self::start_with(host, Arc::default(), options, new_identity, joining).await
    }

    async fn start_with(
        host: Arc<dyn Host>,
        metrics: Arc<PeerMetrics>,
        options: NodeOptions,
        new_identity: impl FnOnce(uuid::Uuid) -> Identity,
        joining: &Joining,
    ) -> anyhow::Result<Arc<Self>> {
        let config = &options.cluster;
        let files = MembershipFiles::open(&options.data_dir)?;
        let membership = files.membership(&config.name)?;
        let key = files.key()?;
        let token = TokenKey::new(config.token.0.as_bytes(), &config.name);
        let service = JoinService::new(token.clone(), files.clone(), &key, config.expect)?;
        let description = describe(&options, host.listen(service.clone()).await?);
        let seeds = options.seeds.clone().unwrap_or_else(|| Arc::new(config.seeds.clone()));
        let census = Census { host: host.clone(), service: service.clone(), seeds: seeds.clone() };
        // This function is the only one that sets the parts of `joining`, and `service.whereabouts`.
        let _ = joining.census.set(census.clone());
        let membership = match membership {
            Some(membership) => membership,
            None => {
                let (expect, seeds) = (config.expect, seeds.clone());
                let (description, service) = (description.clone(), &*service);
                let joiner = Joiner { token, seeds, expect, description, gate: service, key: &key, files: &files };
                joiner.run_over(host.join_transport()).await?
            }
        };
        let identity = membership.identity(&key)?;
        let me = identity.node;
        let whereabouts = Arc::new(Whereabouts::new(membership.clone(), description.control.clone()));
        let locator = whereabouts.clone();
        let (metadata, client, handlers) = host.open(&identity, Arc::new(move |node| locator.locate(node))).await?;
        whereabouts.open(metadata.clone());
        if let Some(authority) = &membership.begins_with {
            let commands = bootstrap_commands(
                &membership,
                authority,
                key.public_key(),
                &description,
                new_identity(membership.cluster),
            );
            metadata.bootstrap(me, description.control.clone(), commands).await?;
            files.save(&Membership { begins_with: None, ..membership.clone() })?;
        }
        service.open(metadata.clone(), membership.clone());
        let _ = service.whereabouts.set(whereabouts.clone());
        let search = Arc::new(Search { census, whereabouts, metadata: metadata.clone() });
        let _ = joining.search.set(search.clone());
        let is_member = tokio::select! {
            is_member = wait_for_metadata(&metadata, &*client, &membership, &description) => is_member,
            () = search.clone().run() => unreachable!("the search never ends"),
        };
        if !is_member {
            host.close().await;
            metadata.close().await;
            files.reset(&options.data_dir)?;
            return Err(JoinError::Forgotten(me.0).into());
        }
        let is_first = metadata.read(|state| state.nodes.node(me).is_none_or(|node| node.epoch == 0));
        propose(&metadata, Command::Join { node: me, description: description.clone() }).await;
        let machine = seeds.own_record();
        let Reply::Epoch(epoch) = propose(&metadata, Command::StartEpoch { node: me }).await else {
            anyhow::bail!("the cluster has run out of boot epochs");
        };
        // A file owner must wait until the peer leases of this node's previous process have expired. Waiting before
        // entering the ring avoids blocking requests.
        let lease_wait = if is_first { Duration::ZERO } else { Duration::from_millis(PEER_LEASE_MS + 2 * DRIFT_MS) };
        let ready_at = Instant::now() + lease_wait;
        let renewal = Renewal {
            metadata: metadata.clone(),
            files,
            key,
            identity: identity.clone(),
            membership: Membership { begins_with: None, ..membership.clone() },
        };
        let identity = if config.encrypt_chunks { identity } else { identity.with_clear_chunks() };
        let peers = Peers::new(identity.clone(), metrics.clone());
        let (view, views) = watch::channel(None);
        let (lease, leases) = watch::channel(None);
        let (serving_tx, serving) = watch::channel(false);
        let vitals = Arc::<Vitals>::default();
        let this = ThisNode { me, epoch, plane: metadata.clone(), control: client.clone(), answerers: handlers };
        let cluster = Arc::new(Self {
            this,
            name: config.name.clone(),
            is_first,
            peers: peers.clone(),
            view: views,
            lease: leases.clone(),
            identity,
            metrics,
            host,
            vitals: vitals.clone(),
            join_service: service,
            serving_tx,
            is_stopping: false.into(),
            removed: CancellationToken::new(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
        });
        let leader =
            Arc::new(Leader::new(metadata.clone(), me, config.voters, vitals.clone(), search.whereabouts.clone()));
        let handler = Arc::new(MembershipHandler(leader.clone()));
        cluster.register_service(Arc::new(Advertisement));
        cluster.register_service::<HealthRequest, _>(handler.clone());
        cluster.register_service::<MembershipRequest, _>(handler);
        let (checker, own_lease, removed) = (client.clone(), leases, cluster.removed.clone());
        cluster.run(async move {
            wait_for_removal(&metadata, &*checker, &membership, &description, own_lease).await;
            removed.cancel();
        });
        let node =
            Node { me, epoch, ready_at, metadata: cluster.plane.clone(), control: client, leader: leader.clone() };
        cluster.run(renewal.run());
        cluster.run_for_leases(leader.clone().run_lease_loop());
        cluster.run(leader.clone().run_supervision());
        cluster.run(leader.run_voter_loop());
        cluster.run(search.run());
        cluster.run_for_leases(vitals.probe_peers(ThisNode::clone(&cluster), peers.clone()));
        cluster.run_for_leases(node.clone().run_heartbeats(lease, serving));
        cluster.run(node.refresh_view(view, peers));
        let recording = record_machine(cluster.plane.clone(), me, machine);
        // The caller migrates the store of an earlier release.
        if cluster.plane.read(|state| state.supports(Feature::Base)) {
            recording.await
        } else {
            cluster.run(recording)
        }
        tracing::info!(cluster = cluster.name, node = me.0, epoch, "joined the cluster");
        Ok(cluster)
    }
}

async fn record_machine(metadata: MetadataStore, node: NodeId, name: Option<String>) {
    while !metadata.read(|state| state.supports(Feature::Base)) {
        tokio::time::sleep(HEARTBEAT_RETRY).await;
    }
    if metadata.read(|state| state.nodes.machines().get(&node) != Some(&name)) {
        propose(&metadata, Command::SetMachine { node, name }).await;
    }
}

/// The Raft commands that initialise a new cluster.
fn bootstrap_commands(
    membership: &Membership,
    authority: &[u8],
    public_key: &[u8],
    description: &NodeDescription,
    identity: Identity,
) -> Vec<Command> {
    let secret = |name: &str, secret: &[u8]| Command::PutSecret { name: name.into(), secret: Stored(secret.to_vec()) };
    vec![
        Command::Finalize { version: LATEST_VERSION, checked: Vec::new() },
        Command::Initialise(identity),
        secret(AUTHORITY_KEY, authority),
        secret(AUTHORITY_CERTIFICATE, &membership.authority),
        Command::AdmitNode { key: Stored(public_key.to_vec()) },
        Command::Join { node: NodeId(membership.node), description: description.clone() },
    ]
}

/// Waits until the local replica has caught up. Returns `false` if this node was removed from the cluster.
async fn wait_for_metadata(
    metadata: &MetadataStore,
    control: &dyn Control,
    membership: &Membership,
    description: &NodeDescription,
) -> bool {
    let began = Instant::now();
    let mut logged_at = Duration::ZERO;
    let caught_up = async {
        while metadata.read_linearizable(|state| state.identity.is_some()).await != Ok(true) {
            if began.elapsed() > logged_at + Duration::from_secs(5) {
                logged_at = began.elapsed();
                tracing::info!(
                    seconds = logged_at.as_secs(),
                    "waiting for a quorum of voters; if they are lost for good, run `forebay recover`"
                );
            }
            tokio::time::sleep(VIEW_POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = caught_up => true,
        () = announce_address(metadata, control, membership, description) => false,
    }
}

/// Proposes an idempotent command, retrying until it is committed.
pub(super) async fn propose(metadata: &MetadataStore, command: Command) -> Reply {
    loop {
        match metadata.propose(command.clone()).await {
            Ok(reply) => return reply,
            Err(error) => tracing::warn!(%error, "metadata store unavailable; retrying"),
        }
        tokio::time::sleep(HEARTBEAT_RETRY).await;
    }
}

fn describe(options: &NodeOptions, [nfs, peer, control]: [String; 3]) -> NodeDescription {
    let config = &options.cluster;
    let weight = super::weight::of_cache(options.cache_bytes);
    NodeDescription { nfs, peer, control, zone: config.zone.clone(), weight, may_vote: config.may_vote.unwrap_or(true) }
}

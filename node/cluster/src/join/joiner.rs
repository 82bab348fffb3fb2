//! The client side of joining: queries the seeds, then joins an existing cluster or bootstraps a new one.
//!
//! Invariants:
//!
//! * A node bootstraps a cluster only with the votes of the expected number of nodes and of a majority of the seeds,
//!   and never in a round in which seed discovery failed, a member replied, or there is other evidence of a cluster.
//! * The membership record is on disk before it is returned.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::{Duration, SystemTime},
};

use forebay_meta::state::{LATEST_VERSION, NodeDescription};

use super::{
    InstanceId, JoinError,
    auth::TokenKey,
    client::{self, RPC_TIMEOUT},
    files::{Membership, MembershipFiles},
    messages::{JoinReply, JoinRequest},
    seeds::Seeds,
    service::JoinService,
    unix_seconds,
};
use crate::{
    host::{JoinTransport, TlsJoin},
    identity::NodeKey,
};

/// Timeout of a join request. It is longer because admission commits Raft commands.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay between discovery rounds, before jitter.
const ROUND_INTERVAL: Duration = Duration::from_millis(300);
/// How many seeds' errors a status names.
const ERRORS_SHOWN: usize = 5;

tokio::task_local! {
    static STATUS: tokio::sync::watch::Sender<String>;
}

/// Runs `starting`, and sends what its [`Joiner`] is waiting for to `status`.
pub async fn with_status<T>(status: tokio::sync::watch::Sender<String>, starting: impl Future<Output = T>) -> T {
    STATUS.scope(status, starting).await
}

/// A discovered node that is not a member yet.
#[derive(Clone, Copy, Debug)]
struct BootstrapCandidate {
    address: SocketAddr,
    /// The number of nodes with which it is configured to bootstrap.
    expect: Option<u32>,
}

/// The outcome of one discovery round.
enum RoundOutcome {
    Member(Membership),
    /// What the node is waiting for, as text for the log.
    Waiting(String),
}

/// A bootstrap round number. It increases across restarts too, unless the wall clock steps back.
fn next_round() -> u64 {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX)
}

/// The client side of joining or bootstrapping a cluster.
pub struct Joiner<'a> {
    /// The cluster's join token.
    pub token: TokenKey,
    pub seeds: Arc<dyn Seeds>,
    /// How many nodes bootstrap the cluster together; `None` to join an existing cluster only.
    pub expect: Option<u32>,
    /// The description that this node registers.
    pub description: NodeDescription,
    pub gate: &'a JoinService,
    pub key: &'a NodeKey,
    pub files: &'a MembershipFiles,
}

impl Joiner<'_> {
    /// Retries until this node is a member. Dropping the future releases no votes.
    ///
    /// # Errors
    /// The membership cannot be written, or a key or certificate is invalid or cannot be created.
    pub async fn run(&self) -> Result<Membership, JoinError> {
        self.run_over(&TlsJoin).await
    }

    pub(crate) async fn run_over(&self, transport: &dyn JoinTransport) -> Result<Membership, JoinError> {
        Attempt { joiner: self, transport }.run().await
    }
}

/// A joiner with its transport.
struct Attempt<'a> {
    joiner: &'a Joiner<'a>,
    transport: &'a dyn JoinTransport,
}

impl<'a> std::ops::Deref for Attempt<'a> {
    type Target = Joiner<'a>;

    fn deref(&self) -> &Joiner<'a> {
        self.joiner
    }
}

impl Attempt<'_> {
    async fn call(&self, address: SocketAddr, request: JoinRequest, timeout: Duration) -> Result<JoinReply, String> {
        client::call(self.transport, &self.token, address, request, timeout).await
    }

    async fn run(&self) -> Result<Membership, JoinError> {
        let (mut logged, mut unresolved) = (String::new(), BTreeSet::new());
        let mut round = usize::MAX;
        loop {
            round = round.wrapping_add(1);
            let status = match self.seeds.names().await {
                Ok(names) => {
                    let seeds = self.resolve(&names, &mut unresolved).await;
                    let requests = seeds
                        .iter()
                        .map(|seed| async { (*seed, self.call(*seed, JoinRequest::Hello, RPC_TIMEOUT).await) });
                    let replies = futures_util::future::join_all(requests).await;
                    // A seed that does not resolve yet still counts when the majority is computed.
                    match self.step(round, names.len().max(seeds.len()), &replies).await? {
                        RoundOutcome::Member(membership) => return Ok(membership),
                        RoundOutcome::Waiting(status) => status,
                    }
                }
                // A discovery failure must not lead to a bootstrap: other nodes may exist.
                Err(reason) => {
                    self.gate.is_alone.store(false, Ordering::SeqCst);
                    self.gate.may_vote.store(false, Ordering::SeqCst);
                    format!("cannot discover seeds: {reason}")
                }
            };
            if status != logged {
                tracing::info!(cluster = self.token.name, "{status}");
                let _ = STATUS.try_with(|sender| sender.send_replace(status.clone()));
                logged = status;
            }
            tokio::time::sleep(ROUND_INTERVAL + Duration::from_millis(u64::from(self.gate.instance[0]))).await;
        }
    }

    /// Resolves the seed names. `unresolved` records the names whose failure has been logged, to warn only once.
    async fn resolve(&self, names: &[String], unresolved: &mut BTreeSet<String>) -> BTreeSet<SocketAddr> {
        let mut seeds = BTreeSet::new();
        for seed in names {
            match client::resolve(&*self.seeds, seed).await {
                Ok(found) => seeds.extend(found),
                Err(error) if unresolved.insert(seed.clone()) => tracing::warn!(seed, %error, "cannot resolve seed"),
                Err(_) => {}
            }
        }
        seeds
    }

    /// Acts on the replies of one discovery round among `total` nodes.
    async fn step(
        &self,
        round: usize,
        total: usize,
        replies: &[(SocketAddr, Result<JoinReply, String>)],
    ) -> Result<RoundOutcome, JoinError> {
        let members: Vec<_> = replies.iter().filter(|(_, reply)| matches!(reply, Ok(JoinReply::Member))).collect();
        let rejection = replies.iter().find_map(|(address, reply)| {
            Some(format!("{address}: {}", reply.as_ref().err().filter(|error| client::is_rejection(error))?))
        });
        let are_all_new = replies.iter().filter(|(_, reply)| reply.is_ok()).count() >= total;
        let is_alone = members.is_empty() && rejection.is_none();
        self.gate.is_alone.store(is_alone, Ordering::SeqCst);
        let objection = if is_alone { self.seeds.objection(are_all_new).await } else { None };
        self.gate.may_vote.store(is_alone && objection.is_none(), Ordering::SeqCst);
        if !members.is_empty() {
            // Each gets its turn, because one may be cut off from the quorum.
            return self.join(members[round % members.len()].0).await;
        }
        if let Some(objection) = objection {
            return Ok(RoundOutcome::Waiting(objection));
        }
        let candidates = replies.iter().filter_map(|(address, reply)| match reply {
            Ok(JoinReply::Candidate { instance, expect }) => {
                Some((*instance, BootstrapCandidate { address: *address, expect: *expect }))
            }
            _ => None,
        });
        let mut candidates: BTreeMap<InstanceId, BootstrapCandidate> = candidates.collect();
        candidates.remove(&self.gate.instance);
        let Some(expect) = self.expect else {
            let reason =
                replies.iter().find_map(|(address, reply)| Some(format!("{address}: {}", reply.as_ref().err()?)));
            return Ok(RoundOutcome::Waiting(format!(
                "waiting for a cluster member among the seeds ({})",
                reason.unwrap_or_default()
            )));
        };
        if let Some(BootstrapCandidate { address, expect: other }) =
            candidates.values().find(|other| other.expect != Some(expect))
        {
            let other = other.map_or("unset".into(), |other| other.to_string());
            return Ok(RoundOutcome::Waiting(format!(
                "--bootstrap-expect is {other} at {address} but {expect} here; it must be equal on all nodes"
            )));
        }
        // Any two majorities share a node, and that node grants only one vote.
        let needed = (expect as usize).max(total / 2 + 1);
        let found = candidates.len() + 1;
        if found < needed {
            let errors =
                replies.iter().filter_map(|(address, reply)| Some(format!("; {address}: {}", reply.as_ref().err()?)));
            let errors: String = errors.take(ERRORS_SHOWN).collect();
            return Ok(RoundOutcome::Waiting(format!(
                "waiting to bootstrap the cluster: found {found} of {needed} nodes{errors}"
            )));
        }
        if let Some(rejection) = rejection {
            return Ok(RoundOutcome::Waiting(format!(
                "waiting for a seed to accept this node's join token ({rejection})"
            )));
        }
        if let Some(name) = self.silent_instance(replies).await {
            return Ok(RoundOutcome::Waiting(format!("waiting for {name}, which is in service and may be a member")));
        }
        if let Some(defect) = self.seeds.defect() {
            return Err(JoinError::Defect(defect));
        }
        if candidates.keys().next().is_some_and(|first| *first < self.gate.instance) {
            // Yield to the lower instance ID. This node may hold votes from before that node appeared, and an earlier
            // release may have been lost.
            self.release_votes(&candidates, next_round()).await;
            return Ok(RoundOutcome::Waiting("waiting for another node to bootstrap the cluster".into()));
        }
        self.bootstrap(needed, &candidates).await
    }

    /// A seed that is in service, and has not answered as a new node.
    async fn silent_instance(&self, replies: &[(SocketAddr, Result<JoinReply, String>)]) -> Option<String> {
        for name in self.seeds.in_service() {
            let addresses = client::resolve(&*self.seeds, &name).await.unwrap_or_default();
            if !replies.iter().any(|(address, reply)| addresses.contains(address) && reply.is_ok()) {
                return Some(name);
            }
        }
        None
    }

    async fn join(&self, address: SocketAddr) -> Result<RoundOutcome, JoinError> {
        let (key, description) = (self.key.public_key().to_vec(), self.description.clone());
        match self.call(address, JoinRequest::JoinAs { key, description, version: LATEST_VERSION }, JOIN_TIMEOUT).await
        {
            Ok(JoinReply::Admitted { cluster, node, authority, certificate, addresses }) => {
                let membership = Membership {
                    name: self.token.name.clone(),
                    cluster: uuid::Uuid::from_bytes(cluster),
                    node,
                    authority,
                    certificate,
                    issued: unix_seconds(SystemTime::now()),
                    begins_with: None,
                    known: addresses,
                };
                // Verify the certificate before persisting it.
                membership.identity(self.key)?;
                self.gate.become_member(&membership)?;
                Ok(RoundOutcome::Member(membership))
            }
            Ok(JoinReply::Deferred(reason)) => {
                Ok(RoundOutcome::Waiting(format!("{address} cannot admit this node yet: {reason}")))
            }
            Ok(_) => Ok(RoundOutcome::Waiting(format!("{address} did not admit this node"))),
            Err(reason) => Ok(RoundOutcome::Waiting(format!("{address}: {reason}"))),
        }
    }

    /// Releases the votes given to this node, including its own. Call only if this node has not bootstrapped a cluster.
    async fn release_votes(&self, others: &BTreeMap<InstanceId, BootstrapCandidate>, round: u64) {
        let founder = self.gate.instance;
        let request = || JoinRequest::Release { founder, round };
        let requests = others.values().map(|other| self.call(other.address, request(), RPC_TIMEOUT));
        futures_util::future::join_all(requests).await;
        self.gate.release_vote(founder, round);
    }

    async fn bootstrap(
        &self,
        needed: usize,
        others: &BTreeMap<InstanceId, BootstrapCandidate>,
    ) -> Result<RoundOutcome, JoinError> {
        let (founder, round) = (self.gate.instance, next_round());
        if !self.gate.grant_vote(founder, round) {
            return Ok(RoundOutcome::Waiting(
                "already voted for another node to bootstrap the cluster; waiting for it".into(),
            ));
        }
        let requests =
            others.values().map(|other| self.call(other.address, JoinRequest::Vote { founder, round }, RPC_TIMEOUT));
        let replies = futures_util::future::join_all(requests).await;
        let votes = 1 + replies.iter().filter(|reply| **reply == Ok(JoinReply::Voted(true))).count();
        if votes < needed {
            self.release_votes(others, round).await;
            return Ok(RoundOutcome::Waiting(format!(
                "waiting to bootstrap the cluster: received {votes} of {needed} votes"
            )));
        }
        let cluster = uuid::Uuid::new_v4();
        let membership = Membership::of_founder(&self.token.name, cluster, self.key)?;
        self.gate.become_member(&membership)?;
        tracing::info!(cluster = self.token.name, id = %cluster, nodes = votes, "bootstrapping a new cluster");
        Ok(RoundOutcome::Member(membership))
    }
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use bytes::Bytes;
    use forebay_fixtures::{apply, in_virtual_time};
    use futures_util::future::select_all;

    use super::*;
    use crate::{
        host::Binding,
        transport::{JoinHandler as _, PeerAuth},
    };

    /// The nodes, whose ports are their indices.
    struct Nodes(Vec<Arc<JoinService>>);

    #[async_trait]
    impl JoinTransport for Nodes {
        async fn call_join(
            &self,
            address: SocketAddr,
            request: &(dyn for<'a> Fn(&'a Binding) -> Bytes + Sync),
            _: Duration,
        ) -> Result<(Binding, Bytes), String> {
            let proof = PeerAuth::anonymous(Binding::default(), address);
            Ok((
                proof.binding,
                self.0[usize::from(address.port())].handle_join_request(&proof, request(&proof.binding)).await.unwrap(),
            ))
        }
    }

    #[derive(Clone, Copy, Debug)]
    enum Backups {
        Absent,
        Found,
        Unanswered,
    }

    #[async_trait]
    impl Seeds for Backups {
        async fn names(&self) -> Result<Vec<String>, String> {
            Ok((0..3).map(|port| format!("127.0.0.1:{port}")).collect())
        }

        async fn objection(&self, _: bool) -> Option<String> {
            match self {
                Self::Absent => None,
                Self::Found => Some("there is a backup".into()),
                Self::Unanswered => std::future::pending().await,
            }
        }
    }

    /// Whether three new nodes bootstrap within a minute, if the search for backups has this result at one of them.
    async fn bootstraps(result: Backups, at: usize) -> bool {
        let (home, token) = (tempfile::tempdir().unwrap(), TokenKey::new(b"0123456789abcdef", "c"));
        let mut parts = [0, 1, 2].map(|node: u8| {
            let files = MembershipFiles::open(&home.path().join(node.to_string())).unwrap();
            let key = files.key().unwrap();
            (JoinService::new(token.clone(), files.clone(), &key, Some(3)).unwrap(), key, files)
        });
        parts.sort_by_key(|(gate, ..)| gate.instance);
        let nodes = Nodes(parts.iter().map(|(gate, ..)| gate.clone()).collect());
        let run = async |node: usize| {
            let ((gate, key, files), [nfs, peer, control, zone]) = (&parts[node], Default::default());
            let description = NodeDescription { nfs, peer, control, zone, weight: 1, may_vote: true };
            let seeds = Arc::new(if node == at { result } else { Backups::Absent });
            let joiner = Joiner { token: token.clone(), seeds, expect: Some(3), description, gate, key, files };
            joiner.run_over(&nodes).await.unwrap()
        };
        let first = select_all([0, 1, 2].map(|node| Box::pin(run(node))));
        let has_bootstrapped = tokio::time::timeout(Duration::from_secs(60), first).await.is_ok();
        assert!(
            nodes.0[at].is_alone.load(Ordering::SeqCst),
            "`forebay recover` needs it, however long the search takes"
        );
        has_bootstrapped
    }

    #[apply(in_virtual_time)]
    async fn no_node_is_outvoted_about_a_backup() {
        for node in 0..3 {
            assert!(bootstraps(Backups::Absent, node).await);
            assert!(!bootstraps(Backups::Found, node).await, "{node}");
            assert!(!bootstraps(Backups::Unanswered, node).await, "{node}");
        }
    }
}

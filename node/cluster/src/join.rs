//! Joining a cluster, and bootstrapping a new one.
//!
//! This module stores a node's membership on disk, authenticates joining nodes by the join token, and elects the
//! founder among nodes that start together.
//!
//! Invariants:
//!
//! * The token is never sent. Each side proves that it knows the token with an HMAC over the TLS channel binding, so
//!   the HMAC cannot be replayed on another connection.
//! * A node bootstraps a cluster only with enough votes (`Vote`) that no second node can collect as many. A vote is
//!   on disk before it is sent, and only the candidate that received it can release it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_meta::{
    Command, MetadataStore, Reply,
    state::{Bytes as Stored, FIRST_VERSION, LATEST_VERSION, NodeDescription, NodeId, NodeState},
};
use forebay_proto::cluster::ClusterId;
use parking_lot::Mutex;
use ring::hmac;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    codec::{decode, encode},
    transport::{BINDING_BYTES, JoinConnection, JoinHandler, PeerAuth},
};
use crate::{
    chunks::Refused,
    identity::{ClusterAuthority, IdentityError, NodeKey, PeerIdentity},
};

/// Minimum length of the join token. A shorter one could be brute-forced from one observed HMAC.
pub const TOKEN_MIN: usize = 16;
/// Names of the CA's key and certificate among the metadata store's secrets.
pub const AUTHORITY_KEY: &str = "authority.key";
pub const AUTHORITY_CERTIFICATE: &str = "authority.certificate";
/// Name of the secret that holds the join token once it has been rotated.
pub const JOIN_TOKEN: &str = "join.token";
/// Timeout of a discovery or bootstrap request.
const RPC_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a join request. It is longer because admission commits Raft commands.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay between discovery rounds, before jitter.
const ROUND_INTERVAL: Duration = Duration::from_millis(300);
/// Maximum addresses taken from one seed name in a round.
const SEEDS_MAX: usize = 256;
/// Maximum node addresses sent to a joining node, so that the reply fits in a join message. The node learns the rest
/// from the metadata store.
const ADDRESSES_MAX: usize = 64;
/// Maximum size of a request or reply at the join endpoint.
const MESSAGE_MAX: usize = 8 << 10;

type Mac = [u8; 32];
/// Identifies a node that has no node ID yet: a digest of its public key.
type InstanceId = [u8; 16];

/// Why a node cannot become a cluster member.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// A membership file cannot be read or written.
    #[error("{path}: {error}")]
    Io { path: PathBuf, error: io::Error },
    /// A membership file is corrupt.
    #[error("{0}: {1}")]
    Damaged(PathBuf, String),
    /// The data directory belongs to another cluster.
    #[error("{path} belongs to cluster {found}, but this node is configured for {wanted}; use another data directory")]
    OtherCluster { path: PathBuf, found: String, wanted: String },
    /// The data directory belongs to a standalone node.
    #[error(
        "{0} belongs to a standalone node; use another data directory for a cluster node (clients of the standalone \
         node must remount)"
    )]
    Alone(PathBuf),
    /// The node was removed from the cluster after a long outage.
    #[error("node {0} was removed from the cluster after a long outage; on restart it joins as a new node")]
    Forgotten(u64),
    /// A key or certificate is invalid or cannot be created.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// A node's persistent membership record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The cluster's name.
    pub name: String,
    pub cluster: uuid::Uuid,
    pub node: u64,
    /// The CA certificate.
    pub authority: Vec<u8>,
    /// This node's certificate.
    pub certificate: Vec<u8>,
    /// When the certificate was issued, in Unix seconds. 0 in records of release 0.1.0, which lacked this field.
    #[serde(default)]
    pub issued: u64,
    /// The CA's private key. Set only on the founder, until the key is in the metadata store.
    pub begins_with: Option<Vec<u8>>,
    /// Control addresses of other nodes, by node ID, as of this node's admission.
    pub known: BTreeMap<u64, String>,
}

impl Membership {
    /// The node's TLS identity.
    ///
    /// # Errors
    /// The certificates, the key and the node ID do not match.
    pub fn identity(&self, key: &NodeKey) -> Result<PeerIdentity, IdentityError> {
        let cluster = ClusterId(self.cluster.into_bytes());
        PeerIdentity::mutual(cluster, NodeId(self.node), &self.authority, &self.certificate, key)
    }
}

/// The files that hold a node's key, membership and bootstrap vote.
#[derive(Clone, Debug)]
pub struct MembershipFiles {
    directory: PathBuf,
}

impl MembershipFiles {
    /// Opens the `cluster` subdirectory of `data_dir`, creating it if necessary.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn open(data_dir: &Path) -> Result<Self, JoinError> {
        use std::os::unix::fs::DirBuilderExt;
        let directory = data_dir.join("cluster");
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory);
        created.map_err(|error| JoinError::Io { path: directory.clone(), error })?;
        Ok(Self { directory })
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, JoinError> {
        let path = self.directory.join(name);
        match fs::read(&path) {
            Ok(bytes) => match serde_json::from_slice(&bytes) {
                Ok(value) => Ok(Some(value)),
                Err(error) => Err(JoinError::Damaged(path, error.to_string())),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(JoinError::Io { path, error }),
        }
    }

    /// Replaces a file atomically and durably, with mode 0600.
    fn write(&self, name: &str, value: &impl Serialize) -> Result<(), JoinError> {
        let path = self.directory.join(name);
        let write = || {
            use std::{io::Write, os::unix::fs::OpenOptionsExt};
            let new = self.directory.join(format!("{name}.new"));
            let mut file = fs::OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(&new)?;
            file.write_all(&serde_json::to_vec_pretty(value).map_err(io::Error::other)?)?;
            file.sync_all()?;
            fs::rename(new, &path)?;
            fs::File::open(&self.directory)?.sync_all()
        };
        write().map_err(|error| JoinError::Io { path: path.clone(), error })
    }

    /// Loads the node's key, generating it on first use.
    ///
    /// # Errors
    /// The key cannot be read, generated or written.
    pub fn key(&self) -> Result<NodeKey, JoinError> {
        if let Some(key) = self.read::<Vec<u8>>("node.key")? {
            return Ok(NodeKey::restore(&key)?);
        }
        let key = NodeKey::create()?;
        self.write("node.key", &key.secret_key())?;
        Ok(key)
    }

    /// Loads the membership record, if there is one.
    ///
    /// # Errors
    /// The record is unreadable or corrupt, or its cluster is not called `name`.
    pub fn membership(&self, name: &str) -> Result<Option<Membership>, JoinError> {
        let found: Option<Membership> = self.read("member.json")?;
        match found {
            Some(found) if found.name != name => {
                let path = self.directory.join("member.json");
                Err(JoinError::OtherCluster { path, found: found.name, wanted: name.to_owned() })
            }
            found => Ok(found),
        }
    }

    /// Writes the membership record to disk.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save(&self, membership: &Membership) -> Result<(), JoinError> {
        self.write("member.json", membership)
    }

    /// Deletes the metadata store, membership, key and vote, so that the node next joins as a new one.
    ///
    /// The order is crash safe. A member without a metadata store learns again that it was removed, whereas a metadata
    /// store without a membership would be mistaken for that of a standalone node.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn reset(&self, data_dir: &Path) -> Result<(), JoinError> {
        MetadataStore::remove(data_dir).map_err(|error| JoinError::Io { path: data_dir.to_owned(), error })?;
        for name in ["member.json", "node.key", "promise.json"] {
            let path = self.directory.join(name);
            match fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(JoinError::Io { path, error }),
                _ => {}
            }
        }
        Ok(())
    }

    fn load_vote(&self) -> Result<Option<InstanceId>, JoinError> {
        Ok(self.read::<Option<InstanceId>>("promise.json")?.flatten())
    }

    fn save_vote(&self, founder: Option<InstanceId>) -> Result<(), JoinError> {
        self.write("promise.json", &founder)
    }
}

/// A request to the join endpoint, with the HMAC that proves knowledge of the token.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct JoinEnvelope {
    mac: Mac,
    request: JoinRequest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum JoinRequest {
    Hello,
    /// Requests a vote for `founder` to bootstrap the cluster. A candidate's round numbers increase.
    Vote {
        founder: InstanceId,
        round: u64,
    },
    /// Releases the vote for `founder`. A vote from a later round is unaffected, however late this request arrives.
    Release {
        founder: InstanceId,
        round: u64,
    },
    /// Requests admission to the cluster.
    Join {
        key: Vec<u8>,
        description: NodeDescription,
    },
    /// As `Join`, for a cluster that has refused it with [`FINALISED`]. Earlier releases cannot decode this request.
    JoinAs {
        key: Vec<u8>,
        description: NodeDescription,
        /// The highest cluster version that the joining node supports.
        version: u32,
    },
}

/// The start of the reason with which a node of too old a release is refused.
const FINALISED: &str = "the cluster's upgrade is finalised";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct ReplyEnvelope {
    mac: Mac,
    reply: JoinReply,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum JoinReply {
    /// The node is not a member yet. `expect` is the number of nodes with which it is configured to bootstrap.
    Candidate {
        instance: InstanceId,
        expect: Option<u32>,
    },
    Member,
    /// The reply to `Vote` (the vote was granted) or `Release` (a vote is still outstanding).
    Voted(bool),
    /// The reply to a successful join request.
    Admitted {
        cluster: [u8; 16],
        node: u64,
        authority: Vec<u8>,
        certificate: Vec<u8>,
        addresses: BTreeMap<u64, String>,
    },
    Deferred(String),
}

/// A discovered node that is not a member yet.
#[derive(Clone, Copy, Debug)]
struct BootstrapCandidate {
    address: SocketAddr,
    /// The number of nodes with which it is configured to bootstrap.
    expect: Option<u32>,
}

/// The name of this type in release 0.1.0.
pub use self::TokenKey as Token;

/// The HMAC key derived from the join token, and the cluster name. Both must match on the two sides.
#[derive(Clone)]
pub struct TokenKey {
    key: hmac::Key,
    name: String,
}

impl std::fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenKey").field("name", &self.name).finish_non_exhaustive()
    }
}

impl TokenKey {
    /// Creates the key for the cluster called `name`.
    pub fn new(token: &[u8], name: &str) -> Self {
        Self { key: hmac::Key::new(hmac::HMAC_SHA256, token), name: name.to_owned() }
    }

    /// Encodes an authenticated `Hello` request for the connection with this channel binding.
    pub fn hello(&self, binding: &[u8; BINDING_BYTES]) -> Bytes {
        encode(&JoinEnvelope { mac: self.mac("stranger", binding), request: JoinRequest::Hello })
    }

    fn message(&self, side: &str, binding: &[u8; BINDING_BYTES]) -> Vec<u8> {
        [b"forebay enter v1 ", side.as_bytes(), &[0], self.name.as_bytes(), &[0], binding].concat()
    }

    fn mac(&self, side: &str, binding: &[u8; BINDING_BYTES]) -> Mac {
        let tag = hmac::sign(&self.key, &self.message(side, binding));
        tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    fn verify(&self, side: &str, binding: &[u8; BINDING_BYTES], mac: &Mac) -> bool {
        hmac::verify(&self.key, &self.message(side, binding), mac).is_ok()
    }
}

/// The join service of one node: handles discovery, bootstrap votes and admission.
pub struct JoinService {
    token: TokenKey,
    files: MembershipFiles,
    instance: InstanceId,
    expect: Option<u32>,
    /// The candidate that has this node's vote, and its round. The round is 0 for a vote loaded from disk.
    vote: Mutex<Option<(InstanceId, u64)>>,
    /// Whether a membership is on disk. The node may not be able to admit others yet.
    is_member: AtomicBool,
    member: OnceLock<(MetadataStore, Membership)>,
}

impl JoinService {
    /// Creates the service from the vote and membership on disk. It admits no nodes before [`JoinService::open`].
    ///
    /// # Errors
    /// The files cannot be read, or belong to another cluster.
    pub fn new(
        token: TokenKey,
        files: MembershipFiles,
        key: &NodeKey,
        expect: Option<u32>,
    ) -> Result<Arc<Self>, JoinError> {
        let vote = Mutex::new(files.load_vote()?.map(|founder| (founder, 0)));
        // A member that is restarting must not vote to bootstrap a second cluster.
        let is_member = AtomicBool::new(files.membership(&token.name)?.is_some());
        let digest = ring::digest::digest(&ring::digest::SHA256, key.public_key());
        let instance = digest.as_ref()[..16].try_into().expect("a SHA-256 digest has 32 bytes");
        Ok(Arc::new(Self { token, files, instance, expect, vote, is_member, member: OnceLock::new() }))
    }

    /// Starts admitting nodes.
    pub fn open(&self, metadata: MetadataStore, membership: Membership) {
        // Set only once per process.
        let _ = self.member.set((metadata, membership));
    }

    /// The current join token: the rotated one in the metadata store if there is one, otherwise the configured one.
    fn token(&self) -> TokenKey {
        let rotated = |(metadata, _): &(MetadataStore, Membership)| {
            metadata
                .read(|state| state.secrets.secret(JOIN_TOKEN).map(|secret| TokenKey::new(secret, &self.token.name)))
        };
        self.member.get().and_then(rotated).unwrap_or_else(|| self.token.clone())
    }

    /// Persists the membership and stops granting votes. Holds the vote lock to exclude a concurrent vote request.
    fn become_member(&self, membership: &Membership) -> Result<(), JoinError> {
        let _vote = self.vote.lock();
        self.files.save(membership)?;
        self.is_member.store(true, Ordering::Release);
        Ok(())
    }

    fn grant_vote(&self, founder: InstanceId, round: u64) -> bool {
        let mut vote = self.vote.lock();
        if self.is_member.load(Ordering::Acquire) || vote.is_some_and(|(current, _)| current != founder) {
            return false;
        }
        let saved = self.files.save_vote(Some(founder));
        if let Err(error) = &saved {
            tracing::error!(%error, "cannot persist the bootstrap vote; not voting");
            return false;
        }
        let latest = vote.map_or(round, |(_, last)| last.max(round));
        *vote = Some((founder, latest));
        true
    }

    fn release_vote(&self, founder: InstanceId, round: u64) -> bool {
        let mut vote = self.vote.lock();
        let is_match = vote.is_some_and(|(current, last)| current == founder && last <= round);
        if is_match && self.files.save_vote(None).is_ok() {
            *vote = None;
        }
        vote.is_none()
    }

    async fn admit(&self, key: Vec<u8>, description: NodeDescription, supported: u32) -> JoinReply {
        let Some((metadata, membership)) = self.member.get() else {
            return JoinReply::Deferred("not a cluster member yet".into());
        };
        let version = metadata.read(|state| state.cluster_version());
        if supported < version {
            return JoinReply::Deferred(format!(
                "{FINALISED} at version {version}: install a newer release on this node"
            ));
        }
        let admitted = admit(metadata, membership, key, description).await;
        admitted.unwrap_or_else(|reason| {
            tracing::warn!(reason, "cannot admit an authenticated node yet");
            JoinReply::Deferred(reason)
        })
    }
}

/// Loads the cluster's CA from the metadata store. Every member can do this.
pub(super) async fn load_authority(metadata: &MetadataStore, cluster: ClusterId) -> Result<ClusterAuthority, String> {
    let secrets = metadata.read_linearizable(|state| {
        let secret = |name| state.secrets.secret(name).map(<[u8]>::to_vec);
        Some((secret(AUTHORITY_KEY)?, secret(AUTHORITY_CERTIFICATE)?))
    });
    let secrets = secrets.await.map_err(|error| error.to_string())?;
    let (secret, certificate) = secrets.ok_or("the metadata store has no certificate authority yet")?;
    ClusterAuthority::restore(cluster, &secret, &certificate).map_err(|error| error.to_string())
}

/// Converts `time` to Unix seconds.
pub fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

async fn admit(
    metadata: &MetadataStore,
    membership: &Membership,
    key: Vec<u8>,
    description: NodeDescription,
) -> Result<JoinReply, String> {
    let cluster = ClusterId(membership.cluster.into_bytes());
    let authority = load_authority(metadata, cluster).await?;
    let propose = async |command| metadata.propose(command).await.map_err(|error| error.to_string());
    let node = match propose(Command::AdmitNode { key: Stored(key.clone()) }).await? {
        Reply::Node(node) => node,
        other => return Err(format!("{other:?}")),
    };
    let certificate = authority.issue(node, &key, SystemTime::now()).map_err(|error| error.to_string())?;
    match propose(Command::Join { node, description: description.clone() }).await? {
        Reply::Done => {}
        other => return Err(format!("{other:?}")),
    }
    let addresses = metadata.read(|state| {
        let nodes = state.nodes.iter().filter(|(_, record)| record.state != NodeState::Lost).take(ADDRESSES_MAX);
        nodes.map(|(node, record)| (node.0, record.description.control.clone())).collect()
    });
    tracing::info!(node = node.0, address = description.control, "node admitted to the cluster");
    Ok(JoinReply::Admitted {
        cluster: cluster.0,
        node: node.0,
        authority: authority.certificate().to_vec(),
        certificate,
        addresses,
    })
}

#[async_trait]
impl JoinHandler for JoinService {
    async fn knock(&self, proof: &PeerAuth, message: Bytes) -> Result<Bytes, Refused> {
        let envelope: JoinEnvelope = decode(&message, MESSAGE_MAX).ok_or(Refused::Protocol)?;
        let token = self.token();
        if !token.verify("stranger", &proof.binding, &envelope.mac) {
            return Err(Refused::Token);
        }
        let has_joined = self.is_member.load(Ordering::Acquire) || self.member.get().is_some();
        let reply = match envelope.request {
            JoinRequest::Join { key, description } => self.admit(key, description, FIRST_VERSION).await,
            JoinRequest::JoinAs { key, description, version } => self.admit(key, description, version).await,
            _ if has_joined => JoinReply::Member,
            JoinRequest::Hello => JoinReply::Candidate { instance: self.instance, expect: self.expect },
            JoinRequest::Vote { founder, round } => JoinReply::Voted(self.grant_vote(founder, round)),
            JoinRequest::Release { founder, round } => JoinReply::Voted(!self.release_vote(founder, round)),
        };
        Ok(encode(&ReplyEnvelope { mac: token.mac("door", &proof.binding), reply }))
    }
}

async fn call(
    token: &TokenKey,
    address: SocketAddr,
    request: JoinRequest,
    timeout: Duration,
) -> Result<JoinReply, String> {
    let mut connection =
        tokio::time::timeout(timeout, JoinConnection::connect(address)).await.map_err(|_| "timed out")??;
    let envelope = JoinEnvelope { mac: token.mac("stranger", &connection.binding), request };
    let bytes = connection.call(encode(&envelope), timeout).await?;
    let response: ReplyEnvelope = decode(&bytes, MESSAGE_MAX).ok_or("cannot decode the response")?;
    if !token.verify("door", &connection.binding, &response.mac) {
        return Err("the seed has a different join token or cluster name".into());
    }
    Ok(response.reply)
}

/// A bootstrap round number. It increases across restarts too, unless the wall clock steps back.
fn next_round() -> u64 {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX)
}

/// Supplies the addresses at which other nodes may be found. It is queried in every round, because machines that start
/// together appear one by one.
#[async_trait]
pub trait Seeds: std::fmt::Debug + Send + Sync + 'static {
    /// Returns the `HOST:PORT` of each seed, or the reason why discovery failed.
    async fn names(&self) -> Result<Vec<String>, String>;
    /// Whether each name identifies one node, even if it has several addresses. Otherwise a name may resolve to many
    /// nodes.
    fn is_one_each(&self) -> bool {
        false
    }
}

/// Seeds that were configured.
#[async_trait]
impl Seeds for Vec<String> {
    async fn names(&self) -> Result<Vec<String>, String> {
        Ok(self.clone())
    }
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
        let (mut logged, mut unresolved) = (String::new(), BTreeSet::new());
        loop {
            let status = match self.seeds.names().await {
                Ok(names) => {
                    let seeds = self.resolve(&names, &mut unresolved).await;
                    let requests = seeds
                        .iter()
                        .map(|seed| async { (*seed, call(&self.token, *seed, JoinRequest::Hello, RPC_TIMEOUT).await) });
                    let replies = futures_util::future::join_all(requests).await;
                    // A seed that does not resolve yet still counts when the majority is computed.
                    match self.step(names.len().max(seeds.len()), &replies).await? {
                        Ok(membership) => return Ok(membership),
                        Err(status) => status,
                    }
                }
                // A discovery failure must not lead to a bootstrap: other nodes may exist.
                Err(reason) => format!("cannot discover seeds: {reason}"),
            };
            if status != logged {
                tracing::info!(cluster = self.token.name, "{status}");
                logged = status;
            }
            tokio::time::sleep(ROUND_INTERVAL + Duration::from_millis(u64::from(self.gate.instance[0]))).await;
        }
    }

    /// Resolves the seed names. `unresolved` records the names whose failure has been logged, to warn only once.
    async fn resolve(&self, names: &[String], unresolved: &mut BTreeSet<String>) -> BTreeSet<SocketAddr> {
        let mut seeds = BTreeSet::new();
        for seed in names {
            match tokio::net::lookup_host(seed).await {
                Ok(found) if self.seeds.is_one_each() => seeds.extend(found.min_by_key(SocketAddr::is_ipv6)),
                Ok(found) => seeds.extend(found.take(SEEDS_MAX)),
                Err(error) if unresolved.insert(seed.clone()) => tracing::warn!(seed, %error, "cannot resolve seed"),
                Err(_) => {}
            }
        }
        seeds
    }

    /// Acts on the replies of one discovery round among `total` nodes. The inner error says what the node is waiting
    /// for.
    async fn step(
        &self,
        total: usize,
        replies: &[(SocketAddr, Result<JoinReply, String>)],
    ) -> Result<Result<Membership, String>, JoinError> {
        let member = replies.iter().find(|(_, reply)| matches!(reply, Ok(JoinReply::Member)));
        if let Some((address, _)) = member {
            return self.join(*address).await;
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
            return Ok(Err(format!("waiting for a cluster member among the seeds ({})", reason.unwrap_or_default())));
        };
        if let Some(BootstrapCandidate { address, expect: other }) =
            candidates.values().find(|other| other.expect != Some(expect))
        {
            let other = other.map_or("unset".into(), |other| other.to_string());
            return Ok(Err(format!(
                "--bootstrap-expect is {other} at {address} but {expect} here; it must be equal on all nodes"
            )));
        }
        // Any two majorities share a node, and that node grants only one vote.
        let needed = (expect as usize).max(total / 2 + 1);
        let found = candidates.len() + 1;
        if found < needed {
            return Ok(Err(format!("waiting to bootstrap the cluster: found {found} of {needed} nodes")));
        }
        if candidates.keys().next().is_some_and(|first| *first < self.gate.instance) {
            // Yield to the lower instance ID. This node may hold votes from before that node appeared, and an earlier
            // release may have been lost.
            self.release_votes(&candidates, next_round()).await;
            return Ok(Err("waiting for another node to bootstrap the cluster".into()));
        }
        self.bootstrap(needed, &candidates).await
    }

    async fn join(&self, address: SocketAddr) -> Result<Result<Membership, String>, JoinError> {
        let (key, description) = (self.key.public_key().to_vec(), self.description.clone());
        let request = JoinRequest::Join { key: key.clone(), description: description.clone() };
        let mut reply = call(&self.token, address, request, JOIN_TIMEOUT).await;
        if matches!(&reply, Ok(JoinReply::Deferred(reason)) if reason.starts_with(FINALISED)) {
            reply = call(
                &self.token,
                address,
                JoinRequest::JoinAs { key, description, version: LATEST_VERSION },
                JOIN_TIMEOUT,
            )
            .await;
        }
        match reply {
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
                Ok(Ok(membership))
            }
            Ok(JoinReply::Deferred(reason)) => Ok(Err(format!("{address} cannot admit this node yet: {reason}"))),
            Ok(_) => Ok(Err(format!("{address} did not admit this node"))),
            Err(reason) => Ok(Err(format!("{address}: {reason}"))),
        }
    }

    /// Releases the votes given to this node, including its own. Call only if this node has not bootstrapped a cluster.
    async fn release_votes(&self, others: &BTreeMap<InstanceId, BootstrapCandidate>, round: u64) {
        let founder = self.gate.instance;
        let request = || JoinRequest::Release { founder, round };
        let requests = others.values().map(|other| call(&self.token, other.address, request(), RPC_TIMEOUT));
        futures_util::future::join_all(requests).await;
        self.gate.release_vote(founder, round);
    }

    async fn bootstrap(
        &self,
        needed: usize,
        others: &BTreeMap<InstanceId, BootstrapCandidate>,
    ) -> Result<Result<Membership, String>, JoinError> {
        let (founder, round) = (self.gate.instance, next_round());
        if !self.gate.grant_vote(founder, round) {
            return Ok(Err("already voted for another node to bootstrap the cluster; waiting for it".into()));
        }
        let requests = others
            .values()
            .map(|other| call(&self.token, other.address, JoinRequest::Vote { founder, round }, RPC_TIMEOUT));
        let replies = futures_util::future::join_all(requests).await;
        let votes = 1 + replies.iter().filter(|reply| **reply == Ok(JoinReply::Voted(true))).count();
        if votes < needed {
            self.release_votes(others, round).await;
            return Ok(Err(format!("waiting to bootstrap the cluster: received {votes} of {needed} votes")));
        }
        let cluster = uuid::Uuid::new_v4();
        let id = ClusterId(cluster.into_bytes());
        let authority = ClusterAuthority::create(id, SystemTime::now())?;
        let certificate = authority.issue(NodeId(1), self.key.public_key(), SystemTime::now())?;
        let membership = Membership {
            name: self.token.name.clone(),
            cluster,
            node: 1,
            authority: authority.certificate().to_vec(),
            certificate,
            issued: unix_seconds(SystemTime::now()),
            begins_with: Some(authority.secret_key()),
            known: BTreeMap::new(),
        };
        self.gate.become_member(&membership)?;
        tracing::info!(cluster = self.token.name, id = %cluster, nodes = votes, "bootstrapping a new cluster");
        Ok(Ok(membership))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A restarting member briefly cannot admit nodes. It must not vote to bootstrap another cluster in that time.
    #[test]
    fn member_never_votes_to_bootstrap() {
        let directory = tempfile::tempdir().unwrap();
        let files = MembershipFiles::open(directory.path()).unwrap();
        let key = files.key().unwrap();
        let service =
            || JoinService::new(TokenKey::new(b"0123456789abcdef", "c"), files.clone(), &key, Some(3)).unwrap();
        let before = service();
        assert!(before.grant_vote([1; 16], 5) && !before.grant_vote([2; 16], 6) && before.release_vote([1; 16], 5));
        assert!(
            before.grant_vote([1; 16], 7) && !before.release_vote([1; 16], 5),
            "a late release does not cancel a newer vote"
        );
        assert!(before.release_vote([1; 16], 7));
        let membership = Membership {
            name: "c".into(),
            cluster: uuid::Uuid::from_u128(7),
            node: 4,
            authority: vec![],
            certificate: vec![],
            issued: 0,
            begins_with: None,
            known: BTreeMap::new(),
        };
        before.become_member(&membership).unwrap();
        assert!(!before.grant_vote([1; 16], 8), "a member does not vote");
        assert!(!service().grant_vote([1; 16], 9), "and after a restart");
    }
}

//! Joining a cluster, and bootstrapping a new one.
//!
//! This module stores a node's membership on disk, authenticates joining nodes by the join token, and elects the
//! founder among nodes that start together.
//!
//! Invariants:
//!
//! * The token is never sent. Each side proves that it knows the token with an HMAC over the TLS channel binding, so
//!   the HMAC cannot be replayed on another connection.
//! * A node bootstraps a cluster only with enough votes (`Promise`) that no second node can collect as many. A vote is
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
    form::{decode, encode},
    transport::{BINDING_BYTES, Door, Knocking, Proof},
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
const ASK: Duration = Duration::from_secs(3);
/// Timeout of a join request. It is longer because admission commits Raft commands.
const JOIN: Duration = Duration::from_secs(15);
/// Delay between discovery rounds, before jitter.
const ROUND: Duration = Duration::from_millis(300);
/// Maximum addresses taken from one seed name in a round.
const SEEDS_MAX: usize = 256;
/// Maximum node addresses sent to a joining node, so that the reply fits in a join message. The node learns the rest
/// from the metadata store.
const KNOWN_MAX: usize = 64;
/// Maximum size of a request or reply at the join endpoint.
const KNOCK_MAX: usize = 8 << 10;

type Code = [u8; 32];
/// Identifies a node that has no node ID yet: a digest of its public key.
type Instance = [u8; 16];

/// Why a node cannot become a cluster member.
#[derive(Debug, thiserror::Error)]
pub enum EnterError {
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
pub struct Files {
    directory: PathBuf,
}

impl Files {
    /// Opens the `cluster` subdirectory of `data_dir`, creating it if necessary.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn open(data_dir: &Path) -> Result<Self, EnterError> {
        use std::os::unix::fs::DirBuilderExt;
        let directory = data_dir.join("cluster");
        let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory);
        made.map_err(|error| EnterError::Io { path: directory.clone(), error })?;
        Ok(Self { directory })
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, EnterError> {
        let path = self.directory.join(name);
        match fs::read(&path) {
            Ok(bytes) => match serde_json::from_slice(&bytes) {
                Ok(value) => Ok(Some(value)),
                Err(error) => Err(EnterError::Damaged(path, error.to_string())),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(EnterError::Io { path, error }),
        }
    }

    /// Replaces a file atomically and durably, with mode 0600.
    fn write(&self, name: &str, value: &impl Serialize) -> Result<(), EnterError> {
        let path = self.directory.join(name);
        let written = || {
            use std::{io::Write, os::unix::fs::OpenOptionsExt};
            let new = self.directory.join(format!("{name}.new"));
            let mut file = fs::OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(&new)?;
            file.write_all(&serde_json::to_vec_pretty(value).map_err(io::Error::other)?)?;
            file.sync_all()?;
            fs::rename(new, &path)?;
            fs::File::open(&self.directory)?.sync_all()
        };
        written().map_err(|error| EnterError::Io { path: path.clone(), error })
    }

    /// Loads the node's key, generating it on first use.
    ///
    /// # Errors
    /// The key cannot be read, generated or written.
    pub fn key(&self) -> Result<NodeKey, EnterError> {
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
    pub fn membership(&self, name: &str) -> Result<Option<Membership>, EnterError> {
        let found: Option<Membership> = self.read("member.json")?;
        match found {
            Some(found) if found.name != name => {
                let path = self.directory.join("member.json");
                Err(EnterError::OtherCluster { path, found: found.name, wanted: name.to_owned() })
            }
            found => Ok(found),
        }
    }

    /// Writes the membership record to disk.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn keep(&self, membership: &Membership) -> Result<(), EnterError> {
        self.write("member.json", membership)
    }

    /// Deletes the metadata store, membership, key and vote, so that the node next joins as a new one.
    ///
    /// The order is crash safe. A member without a metadata store learns again that it was removed, whereas a metadata
    /// store without a membership would be mistaken for that of a standalone node.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn begin_anew(&self, data_dir: &Path) -> Result<(), EnterError> {
        MetadataStore::remove(data_dir).map_err(|error| EnterError::Io { path: data_dir.to_owned(), error })?;
        for name in ["member.json", "node.key", "promise.json"] {
            let path = self.directory.join(name);
            match fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(EnterError::Io { path, error }),
                _ => {}
            }
        }
        Ok(())
    }

    fn promise(&self) -> Result<Option<Instance>, EnterError> {
        Ok(self.read::<Option<Instance>>("promise.json")?.flatten())
    }

    fn keep_promise(&self, founder: Option<Instance>) -> Result<(), EnterError> {
        self.write("promise.json", &founder)
    }
}

/// A request to the join endpoint, with the HMAC that proves knowledge of the token.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Knock {
    code: Code,
    request: DoorRequest,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum DoorRequest {
    Hello,
    /// Requests a vote for `founder` to bootstrap the cluster. A candidate's round numbers increase.
    Promise {
        founder: Instance,
        round: u64,
    },
    /// Releases the vote for `founder`. A vote from a later round is unaffected, however late this request arrives.
    Release {
        founder: Instance,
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
struct DoorAnswer {
    code: Code,
    reply: DoorReply,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum DoorReply {
    /// The node is not a member yet. `expect` is the number of nodes with which it is configured to bootstrap.
    Outside {
        instance: Instance,
        expect: Option<u32>,
    },
    Member,
    /// The reply to `Promise` (the vote was granted) or `Release` (a vote is still outstanding).
    Promised(bool),
    /// The reply to a successful join request.
    Admitted {
        cluster: [u8; 16],
        node: u64,
        authority: Vec<u8>,
        certificate: Vec<u8>,
        known: BTreeMap<u64, String>,
    },
    NotNow(String),
}

/// A discovered node that is not a member yet.
#[derive(Clone, Copy, Debug)]
struct Outsider {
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
        encode(&Knock { code: self.code("stranger", binding), request: DoorRequest::Hello })
    }

    fn message(&self, side: &str, binding: &[u8; BINDING_BYTES]) -> Vec<u8> {
        [b"forebay enter v1 ", side.as_bytes(), &[0], self.name.as_bytes(), &[0], binding].concat()
    }

    fn code(&self, side: &str, binding: &[u8; BINDING_BYTES]) -> Code {
        let tag = hmac::sign(&self.key, &self.message(side, binding));
        tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    fn is_right(&self, side: &str, binding: &[u8; BINDING_BYTES], code: &Code) -> bool {
        hmac::verify(&self.key, &self.message(side, binding), code).is_ok()
    }
}

/// The join service of one node: handles discovery, bootstrap votes and admission.
pub struct Gate {
    token: TokenKey,
    files: Files,
    instance: Instance,
    expect: Option<u32>,
    /// The candidate that has this node's vote, and its round. The round is 0 for a vote loaded from disk.
    promised: Mutex<Option<(Instance, u64)>>,
    /// Whether a membership is on disk. The node may not be able to admit others yet.
    belongs: AtomicBool,
    member: OnceLock<(MetadataStore, Membership)>,
}

impl Gate {
    /// Creates the service from the vote and membership on disk. It admits no nodes before [`Gate::open`].
    ///
    /// # Errors
    /// The files cannot be read, or belong to another cluster.
    pub fn new(token: TokenKey, files: Files, key: &NodeKey, expect: Option<u32>) -> Result<Arc<Self>, EnterError> {
        let promised = Mutex::new(files.promise()?.map(|founder| (founder, 0)));
        // A member that is restarting must not vote to bootstrap a second cluster.
        let belongs = AtomicBool::new(files.membership(&token.name)?.is_some());
        let digest = ring::digest::digest(&ring::digest::SHA256, key.public_key());
        let instance = digest.as_ref()[..16].try_into().expect("a SHA-256 digest has 32 bytes");
        Ok(Arc::new(Self { token, files, instance, expect, promised, belongs, member: OnceLock::new() }))
    }

    /// Starts admitting nodes.
    pub fn open(&self, plane: MetadataStore, membership: Membership) {
        // Set only once per process.
        let _ = self.member.set((plane, membership));
    }

    /// The current join token: the rotated one in the metadata store if there is one, otherwise the configured one.
    fn token(&self) -> TokenKey {
        let changed = |(plane, _): &(MetadataStore, Membership)| {
            plane.read(|state| state.secrets.secret(JOIN_TOKEN).map(|secret| TokenKey::new(secret, &self.token.name)))
        };
        self.member.get().and_then(changed).unwrap_or_else(|| self.token.clone())
    }

    /// Persists the membership and stops granting votes. Holds the vote lock to exclude a concurrent vote request.
    fn belong(&self, membership: &Membership) -> Result<(), EnterError> {
        let _promised = self.promised.lock();
        self.files.keep(membership)?;
        self.belongs.store(true, Ordering::Release);
        Ok(())
    }

    fn promise(&self, founder: Instance, round: u64) -> bool {
        let mut promised = self.promised.lock();
        if self.belongs.load(Ordering::Acquire) || promised.is_some_and(|(known, _)| known != founder) {
            return false;
        }
        let kept = self.files.keep_promise(Some(founder));
        if let Err(error) = &kept {
            tracing::error!(%error, "cannot persist the bootstrap vote; not voting");
            return false;
        }
        let latest = promised.map_or(round, |(_, known)| known.max(round));
        *promised = Some((founder, latest));
        true
    }

    fn release(&self, founder: Instance, round: u64) -> bool {
        let mut promised = self.promised.lock();
        let is_meant = promised.is_some_and(|(known, last)| known == founder && last <= round);
        if is_meant && self.files.keep_promise(None).is_ok() {
            *promised = None;
        }
        promised.is_none()
    }

    async fn admit(&self, key: Vec<u8>, description: NodeDescription, supported: u32) -> DoorReply {
        let Some((plane, membership)) = self.member.get() else {
            return DoorReply::NotNow("not a cluster member yet".into());
        };
        let version = plane.read(|state| state.cluster_version());
        if supported < version {
            return DoorReply::NotNow(format!(
                "{FINALISED} at version {version}: install a newer release on this node"
            ));
        }
        let admitted = admit(plane, membership, key, description).await;
        admitted.unwrap_or_else(|why| {
            tracing::warn!(why, "cannot admit an authenticated node yet");
            DoorReply::NotNow(why)
        })
    }
}

/// Loads the cluster's CA from the metadata store. Every member can do this.
pub(super) async fn authority(plane: &MetadataStore, cluster: ClusterId) -> Result<ClusterAuthority, String> {
    let secrets = plane.read_linearizable(|state| {
        let secret = |name| state.secrets.secret(name).map(<[u8]>::to_vec);
        Some((secret(AUTHORITY_KEY)?, secret(AUTHORITY_CERTIFICATE)?))
    });
    let secrets = secrets.await.map_err(|error| error.to_string())?;
    let (secret, certificate) = secrets.ok_or("the metadata store has no certificate authority yet")?;
    ClusterAuthority::restore(cluster, &secret, &certificate).map_err(|error| error.to_string())
}

/// Converts `time` to Unix seconds.
pub fn seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

async fn admit(
    plane: &MetadataStore,
    membership: &Membership,
    key: Vec<u8>,
    description: NodeDescription,
) -> Result<DoorReply, String> {
    let cluster = ClusterId(membership.cluster.into_bytes());
    let authority = authority(plane, cluster).await?;
    let propose = async |command| plane.propose(command).await.map_err(|error| error.to_string());
    let node = match propose(Command::AdmitNode { key: Stored(key.clone()) }).await? {
        Reply::Node(node) => node,
        other => return Err(format!("{other:?}")),
    };
    let certificate = authority.issue(node, &key, SystemTime::now()).map_err(|error| error.to_string())?;
    match propose(Command::Join { node, description: description.clone() }).await? {
        Reply::Done => {}
        other => return Err(format!("{other:?}")),
    }
    let known = plane.read(|state| {
        let known = state.nodes.iter().filter(|(_, record)| record.state != NodeState::Lost).take(KNOWN_MAX);
        known.map(|(node, record)| (node.0, record.description.control.clone())).collect()
    });
    tracing::info!(node = node.0, address = description.control, "node admitted to the cluster");
    Ok(DoorReply::Admitted {
        cluster: cluster.0,
        node: node.0,
        authority: authority.certificate().to_vec(),
        certificate,
        known,
    })
}

#[async_trait]
impl Door for Gate {
    async fn knock(&self, proof: &Proof, message: Bytes) -> Result<Bytes, Refused> {
        let knock: Knock = decode(&message, KNOCK_MAX).ok_or(Refused::Protocol)?;
        let token = self.token();
        if !token.is_right("stranger", &proof.binding, &knock.code) {
            return Err(Refused::Token);
        }
        let is_member = self.belongs.load(Ordering::Acquire) || self.member.get().is_some();
        let reply = match knock.request {
            DoorRequest::Join { key, description } => self.admit(key, description, FIRST_VERSION).await,
            DoorRequest::JoinAs { key, description, version } => self.admit(key, description, version).await,
            _ if is_member => DoorReply::Member,
            DoorRequest::Hello => DoorReply::Outside { instance: self.instance, expect: self.expect },
            DoorRequest::Promise { founder, round } => DoorReply::Promised(self.promise(founder, round)),
            DoorRequest::Release { founder, round } => DoorReply::Promised(!self.release(founder, round)),
        };
        Ok(encode(&DoorAnswer { code: token.code("door", &proof.binding), reply }))
    }
}

async fn ask(
    token: &TokenKey,
    address: SocketAddr,
    request: DoorRequest,
    within: Duration,
) -> Result<DoorReply, String> {
    let mut knocking = tokio::time::timeout(within, Knocking::at(address)).await.map_err(|_| "timed out")??;
    let knock = Knock { code: token.code("stranger", &knocking.binding), request };
    let answer = knocking.ask(encode(&knock), within).await?;
    let answered: DoorAnswer = decode(&answer, KNOCK_MAX).ok_or("cannot decode the response")?;
    if !token.is_right("door", &knocking.binding, &answered.code) {
        return Err("the seed has a different join token or cluster name".into());
    }
    Ok(answered.reply)
}

/// A bootstrap round number. It increases across restarts too, unless the wall clock steps back.
fn round() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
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
pub struct Entering<'a> {
    /// The cluster's join token.
    pub token: TokenKey,
    pub seeds: Arc<dyn Seeds>,
    /// How many nodes bootstrap the cluster together; `None` to join an existing cluster only.
    pub expect: Option<u32>,
    /// The description that this node registers.
    pub description: NodeDescription,
    pub gate: &'a Gate,
    pub key: &'a NodeKey,
    pub files: &'a Files,
}

impl Entering<'_> {
    /// Retries until this node is a member. Dropping the future releases no votes.
    ///
    /// # Errors
    /// The membership cannot be written, or a key or certificate is invalid or cannot be created.
    pub async fn run(&self) -> Result<Membership, EnterError> {
        let (mut said, mut nameless) = (String::new(), BTreeSet::new());
        loop {
            let what = match self.seeds.names().await {
                Ok(names) => {
                    let seeds = self.resolve(&names, &mut nameless).await;
                    let asked = seeds
                        .iter()
                        .map(|seed| async { (*seed, ask(&self.token, *seed, DoorRequest::Hello, ASK).await) });
                    let heard = futures_util::future::join_all(asked).await;
                    // A seed that does not resolve yet still counts when the majority is computed.
                    match self.step(names.len().max(seeds.len()), &heard).await? {
                        Ok(membership) => return Ok(membership),
                        Err(what) => what,
                    }
                }
                // A discovery failure must not lead to a bootstrap: other nodes may exist.
                Err(why) => format!("cannot discover seeds: {why}"),
            };
            if what != said {
                tracing::info!(cluster = self.token.name, "{what}");
                said = what;
            }
            tokio::time::sleep(ROUND + Duration::from_millis(u64::from(self.gate.instance[0]))).await;
        }
    }

    /// Resolves the seed names. `nameless` records the names whose failure has been logged, to warn only once.
    async fn resolve(&self, names: &[String], nameless: &mut BTreeSet<String>) -> BTreeSet<SocketAddr> {
        let mut seeds = BTreeSet::new();
        for seed in names {
            match tokio::net::lookup_host(seed).await {
                Ok(found) if self.seeds.is_one_each() => seeds.extend(found.min_by_key(SocketAddr::is_ipv6)),
                Ok(found) => seeds.extend(found.take(SEEDS_MAX)),
                Err(error) if nameless.insert(seed.clone()) => tracing::warn!(seed, %error, "cannot resolve seed"),
                Err(_) => {}
            }
        }
        seeds
    }

    /// Acts on the replies of one discovery round among `there` nodes. The inner error says what the node is waiting
    /// for.
    async fn step(
        &self,
        there: usize,
        heard: &[(SocketAddr, Result<DoorReply, String>)],
    ) -> Result<Result<Membership, String>, EnterError> {
        let member = heard.iter().find(|(_, told)| matches!(told, Ok(DoorReply::Member)));
        if let Some((address, _)) = member {
            return self.join(*address).await;
        }
        let outside = heard.iter().filter_map(|(address, told)| match told {
            Ok(DoorReply::Outside { instance, expect }) => {
                Some((*instance, Outsider { address: *address, expect: *expect }))
            }
            _ => None,
        });
        let mut outside: BTreeMap<Instance, Outsider> = outside.collect();
        outside.remove(&self.gate.instance);
        let Some(expect) = self.expect else {
            let why = heard.iter().find_map(|(address, told)| Some(format!("{address}: {}", told.as_ref().err()?)));
            return Ok(Err(format!("waiting for a cluster member among the seeds ({})", why.unwrap_or_default())));
        };
        if let Some(Outsider { address, expect: other }) = outside.values().find(|other| other.expect != Some(expect)) {
            let other = other.map_or("unset".into(), |other| other.to_string());
            return Ok(Err(format!(
                "--bootstrap-expect is {other} at {address} but {expect} here; it must be equal on all nodes"
            )));
        }
        // Any two majorities share a node, and that node grants only one vote.
        let needed = (expect as usize).max(there / 2 + 1);
        let here = outside.len() + 1;
        if here < needed {
            return Ok(Err(format!("waiting to bootstrap the cluster: found {here} of {needed} nodes")));
        }
        if outside.keys().next().is_some_and(|first| *first < self.gate.instance) {
            // Yield to the lower instance ID. This node may hold votes from before that node appeared, and an earlier
            // release may have been lost.
            self.release(&outside, round()).await;
            return Ok(Err("waiting for another node to bootstrap the cluster".into()));
        }
        self.found(needed, &outside).await
    }

    async fn join(&self, address: SocketAddr) -> Result<Result<Membership, String>, EnterError> {
        let (key, description) = (self.key.public_key().to_vec(), self.description.clone());
        let request = DoorRequest::Join { key: key.clone(), description: description.clone() };
        let mut reply = ask(&self.token, address, request, JOIN).await;
        if matches!(&reply, Ok(DoorReply::NotNow(why)) if why.starts_with(FINALISED)) {
            reply = ask(&self.token, address, DoorRequest::JoinAs { key, description, version: LATEST_VERSION }, JOIN)
                .await;
        }
        match reply {
            Ok(DoorReply::Admitted { cluster, node, authority, certificate, known }) => {
                let membership = Membership {
                    name: self.token.name.clone(),
                    cluster: uuid::Uuid::from_bytes(cluster),
                    node,
                    authority,
                    certificate,
                    issued: seconds(SystemTime::now()),
                    begins_with: None,
                    known,
                };
                // Verify the certificate before persisting it.
                membership.identity(self.key)?;
                self.gate.belong(&membership)?;
                Ok(Ok(membership))
            }
            Ok(DoorReply::NotNow(why)) => Ok(Err(format!("{address} cannot admit this node yet: {why}"))),
            Ok(_) => Ok(Err(format!("{address} did not admit this node"))),
            Err(why) => Ok(Err(format!("{address}: {why}"))),
        }
    }

    /// Releases the votes given to this node, including its own. Call only if this node has not bootstrapped a cluster.
    async fn release(&self, others: &BTreeMap<Instance, Outsider>, round: u64) {
        let founder = self.gate.instance;
        let request = || DoorRequest::Release { founder, round };
        let told = others.values().map(|other| ask(&self.token, other.address, request(), ASK));
        futures_util::future::join_all(told).await;
        self.gate.release(founder, round);
    }

    async fn found(
        &self,
        needed: usize,
        others: &BTreeMap<Instance, Outsider>,
    ) -> Result<Result<Membership, String>, EnterError> {
        let (founder, round) = (self.gate.instance, round());
        if !self.gate.promise(founder, round) {
            return Ok(Err("already voted for another node to bootstrap the cluster; waiting for it".into()));
        }
        let asked =
            others.values().map(|other| ask(&self.token, other.address, DoorRequest::Promise { founder, round }, ASK));
        let answers = futures_util::future::join_all(asked).await;
        let promised = 1 + answers.iter().filter(|told| **told == Ok(DoorReply::Promised(true))).count();
        if promised < needed {
            self.release(others, round).await;
            return Ok(Err(format!("waiting to bootstrap the cluster: received {promised} of {needed} votes")));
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
            issued: seconds(SystemTime::now()),
            begins_with: Some(authority.secret_key()),
            known: BTreeMap::new(),
        };
        self.gate.belong(&membership)?;
        tracing::info!(cluster = self.token.name, id = %cluster, nodes = promised, "bootstrapping a new cluster");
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
        let files = Files::open(directory.path()).unwrap();
        let key = files.key().unwrap();
        let gate = || Gate::new(TokenKey::new(b"0123456789abcdef", "c"), files.clone(), &key, Some(3)).unwrap();
        let before = gate();
        assert!(before.promise([1; 16], 5) && !before.promise([2; 16], 6) && before.release([1; 16], 5));
        assert!(
            before.promise([1; 16], 7) && !before.release([1; 16], 5),
            "a late release does not cancel a newer vote"
        );
        assert!(before.release([1; 16], 7));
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
        before.belong(&membership).unwrap();
        assert!(!before.promise([1; 16], 8), "a member does not vote");
        assert!(!gate().promise([1; 16], 9), "and after a restart");
    }
}

//! Continues a cluster whose nodes have stopped or lost their quorum, without ever forming two (decision 48).
//!
//! A node that decides to continue the cluster builds the new state beside its own (`rebuild`), and restarts. Every start
//! settles what the node must claim, while its replica is closed (`start`). `watch`, `automatic` and the `operator` decide,
//! `guard` prevents a bootstrap, and `finish` writes the final backup. All of them go by a `survey` of the backups, whose
//! places the leader records in its `upkeep`.

mod automatic;
pub mod backup;
mod candidates;
mod environment;
mod finish;
mod guard;
mod operator;
mod places;
mod rebuild;
mod start;
mod survey;
mod upkeep;
mod watch;

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use forebay_cluster::{
    join::{
        Joining, Search, Sighting,
        inquiry::{Inquiry, control_address},
    },
    options::{ClusterConfig, Token},
};
use forebay_meta::state::BackupPlace;
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use self::backup::{
    RecoveryKey,
    data_dir::DataDir,
    facts::{Facts, KEY_REMEDY},
    keys::Keys,
    opener::Opener,
};
pub use self::{
    backup::destination::Destination, candidates::Candidate, environment::Environment, places::Place,
    upkeep::write_backups,
};

/// A member that replays its log at a start reports a quorum for 3 s, so a report counts only if it is repeated after this.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(4);

/// The process must start again, for this reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Restart(String);

/// An operator's request to recover.
#[derive(Debug)]
pub struct Request {
    is_confirmed: bool,
    reply: oneshot::Sender<Result<String, String>>,
}

impl Request {
    /// `is_confirmed`: the operator attests that the nodes which do not respond are stopped. Otherwise nothing is changed.
    /// The receiver gets the message for the operator.
    pub fn new(is_confirmed: bool) -> (Self, oneshot::Receiver<Result<String, String>>) {
        let (reply, result) = oneshot::channel();
        (Self { is_confirmed, reply }, result)
    }
}

/// The time of a backup and its facts, or why they cannot be read.
type KnownFacts = (u64, Result<Facts, String>);

/// What a node needs to deal with a cluster that may still run.
#[derive(Debug)]
pub struct Contacts {
    inquiry: Inquiry,
    /// The configured join token.
    token: Token,
    /// This node's control address, which is looked up at its first use.
    control: Shared<BoxFuture<'static, Option<String>>>,
}

impl Contacts {
    pub fn new(config: &ClusterConfig, inquiry: Inquiry) -> Self {
        let (token, config) = (config.token.clone(), config.clone());
        Self { inquiry, token, control: async move { control_address(&config).await }.boxed().shared() }
    }
}

/// What a search for backups has found against a bootstrap, or why it has failed.
type Objection = Result<Option<String>, String>;

/// A cluster node's part in recovery.
#[derive(Debug)]
pub struct Recovery {
    /// For [`forebay_cluster::membership::Cluster::start_observed`].
    pub joining: Joining,
    name: String,
    data: DataDir,
    keys: Option<Arc<Keys>>,
    places: Vec<Place>,
    opener: Opener,
    /// By place and cluster ID.
    facts: Mutex<BTreeMap<(String, String), KnownFacts>>,
    contacts: Contacts,
    /// Members with a quorum that the backups and claims have led to. They count as seeds.
    hints: Mutex<Vec<String>>,
    /// A place for claims that the operator has named, until the leader has recorded it.
    named: Mutex<Option<BackupPlace>>,
    /// Why the leader cannot read the claims, or move them.
    claims_error: Mutex<Option<String>>,
    /// Whether the configuration has none of the places that backups go to.
    is_astray: AtomicBool,
    reclaim: Duration,
    requests: tokio::sync::Mutex<mpsc::Receiver<Request>>,
    /// A new node's objection to a bootstrap, with its time.
    objection: Mutex<Option<(Instant, Objection)>>,
    /// When and why the last attempt to restore a final backup failed.
    failure: Mutex<Option<(Instant, String)>>,
    obstacle: Mutex<Option<String>>,
    /// What the node is waiting for while it starts.
    status: OnceLock<tokio::sync::watch::Sender<String>>,
}

impl Recovery {
    /// `name` is the cluster's, and `reclaim` the time that clients get for their reclaims.
    pub fn new(
        (name, data_dir): (String, PathBuf),
        keys: Option<Arc<Keys>>,
        (places, environment): (Vec<Place>, Arc<dyn Environment>),
        reclaim: Duration,
        contacts: Contacts,
        requests: mpsc::Receiver<Request>,
    ) -> Arc<Self> {
        let directories = places.iter().filter_map(|place| Some((place.name.clone(), place.directory.clone()?)));
        Arc::new(Self {
            opener: Opener::new(environment, directories.collect()),
            joining: Joining::default(),
            name,
            data: DataDir(data_dir),
            keys,
            places,
            facts: Mutex::default(),
            contacts,
            hints: Mutex::default(),
            named: Mutex::default(),
            claims_error: Mutex::default(),
            is_astray: AtomicBool::default(),
            reclaim,
            requests: tokio::sync::Mutex::new(requests),
            objection: Mutex::default(),
            failure: Mutex::default(),
            obstacle: Mutex::default(),
            status: OnceLock::new(),
        })
    }

    /// `Some` once this node is a member.
    fn search(&self) -> Option<&Arc<Search>> {
        self.joining.search.get()
    }

    /// The keys of the cluster's backups, as far as this node knows.
    fn keys(&self) -> Option<&Arc<Keys>> {
        self.keys.as_ref().filter(|keys| self.search().is_none_or(|it| it.metadata.read(|state| keys.may_write(state))))
    }

    async fn key(&self) -> Result<RecoveryKey, String> {
        let keys = self.keys().ok_or_else(|| format!("this node has no recovery key. {KEY_REMEDY}"))?;
        keys.current(self.search().map(|search| &search.metadata)).await
    }

    fn configured_places(&self) -> Vec<BackupPlace> {
        self.places.iter().map(|place| BackupPlace { address: place.name.clone(), options: Vec::new() }).collect()
    }

    /// A node that runs this cluster with a quorum, among the seeds and the members that `facts` names.
    async fn live_member(&self, cluster: &str, facts: Option<&Facts>) -> Option<Sighting> {
        let inquiry = &self.contacts.inquiry;
        let addresses = [inquiry.seeds().await, facts.map(|it| it.members().to_vec()).unwrap_or_default()].concat();
        let (key, mut earlier) = (facts.and_then(|it| it.inquiry_key.as_ref()), Vec::<Sighting>::new());
        loop {
            let found = inquiry.with_quorum(cluster, key, &addresses).await;
            let repeated = found.iter().find(|it| earlier.iter().any(|before| before.node == it.node));
            if found.is_empty() || repeated.is_some() {
                return repeated.cloned();
            }
            earlier.extend(found);
            tokio::time::sleep(CONFIRMATION_DELAY).await;
        }
    }

    /// Why an instance of an Auto Scaling group that has no quorum does not recover the cluster.
    pub fn obstacle(&self) -> Option<String> {
        self.obstacle.lock().clone()
    }

    /// Closes the connections to the sources, of which a proxy may carry only one.
    pub async fn disconnect(&self) {
        self.opener.close().await;
    }

    /// Whether the node's configuration has none of the places that the cluster's backups go to.
    pub fn is_astray(&self) -> bool {
        self.is_astray.load(Ordering::Relaxed)
    }

    /// Why this node, as the leader, cannot read the claims or move them.
    pub fn claims_error(&self) -> Option<String> {
        self.claims_error.lock().clone()
    }
}

//! Continues a cluster whose nodes have stopped or lost their quorum, without ever forming two (decision 48).
//!
//! A node that decides to continue the cluster builds the new state beside its own (`rebuild`), and restarts. Every start
//! settles what the node must claim, while its replica is closed (`start`). `watch`, `automatic` and the `operator` decide,
//! `guard` prevents a bootstrap, and `finish` writes the final backup.

mod automatic;
pub mod backup;
mod compat;
mod environment;
mod finish;
mod guard;
mod operator;
mod places;
mod rebuild;
mod start;
mod watch;

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use forebay_cluster::join::{Joining, Search};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use self::{
    backup::{RecoveryKey, data_dir::DataDir},
    places::{Places, Survey, Wanted},
};
pub use self::{environment::Environment, places::Place};

/// The process must start again, for this reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
#[non_exhaustive]
pub struct Restart(String);

/// An operator's request to recover.
#[derive(Debug)]
#[non_exhaustive]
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

/// What a search for backups has found against a bootstrap, or why it has failed.
type Objection = Result<Option<String>, String>;

/// A cluster node's part in recovery.
#[derive(Debug)]
#[non_exhaustive]
pub struct Recovery {
    /// For [`forebay_cluster::membership::Cluster::start_observed`].
    pub joining: Joining,
    name: String,
    data: DataDir,
    key: Option<RecoveryKey>,
    places: Places,
    reclaim: Duration,
    requests: tokio::sync::Mutex<mpsc::Receiver<Request>>,
    /// For a new node: when it last found no member, and its objection to a bootstrap with the time of that.
    alone_at: Mutex<Option<Instant>>,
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
        key: Option<RecoveryKey>,
        (places, environment): (Vec<Place>, Arc<dyn Environment>),
        reclaim: Duration,
        requests: mpsc::Receiver<Request>,
    ) -> Arc<Self> {
        Arc::new(Self {
            joining: Joining::default(),
            name,
            data: DataDir(data_dir),
            key,
            places: Places::new(places, environment),
            reclaim,
            requests: tokio::sync::Mutex::new(requests),
            alone_at: Mutex::default(),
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

    /// Looks for the backups of this member's cluster, or for those with the configured name.
    async fn survey(&self) -> std::io::Result<Option<Survey>> {
        let id = self.search().map(|search| search.membership().cluster.to_string());
        self.places.survey(id.as_deref().map_or(Wanted::Name(&self.name), Wanted::Id)).await
    }

    /// Where this node looks for backups first.
    pub fn first_place(&self) -> Option<&Place> {
        self.places.all.first()
    }

    /// Why an instance of an Auto Scaling group that has no quorum does not recover the cluster.
    pub fn obstacle(&self) -> Option<String> {
        self.obstacle.lock().clone()
    }

    /// Closes the connections to the sources, of which a proxy may carry only one.
    pub async fn disconnect(&self) {
        self.places.close().await;
    }
}

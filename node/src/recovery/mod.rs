//! Continues a cluster whose nodes have stopped or lost their quorum, without ever forming two (decision 48).
//!
//! A node that decides to continue the cluster [builds](rebuild) the new state beside its own, and restarts. Every start
//! [settles](start) what the node must claim, while its replica is closed. [`watch`] and the [`operator`] decide, [`guard`]
//! prevents a bootstrap, and [`finish`] writes the final backup.

mod finish;
mod guard;
mod operator;
mod places;
mod rebuild;
mod start;
mod watch;

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use forebay_cluster::join::Search;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use self::places::{Places, Survey, Wanted};
use crate::{
    backup::{RecoveryKey, data_dir::DataDir},
    config::Config,
    health::Health,
    source::network::RemoteSources,
};

/// The process must start again, for this reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Restart(String);

/// An operator's request to recover.
#[derive(Debug)]
pub(crate) struct Request {
    /// Whether the operator attests that the nodes which do not respond are stopped. Otherwise nothing is changed.
    pub(crate) is_confirmed: bool,
    /// Takes the message for the operator.
    pub(crate) reply: oneshot::Sender<Result<String, String>>,
}

/// What a search for backups has found against a bootstrap, or why it has failed.
type Objection = Result<Option<String>, String>;

/// A cluster node's part in recovery.
#[derive(Debug)]
pub(crate) struct Recovery {
    name: String,
    data: DataDir,
    key: Option<RecoveryKey>,
    places: Places,
    reclaim: Duration,
    /// Set once this node is a member.
    pub(crate) search: OnceLock<Arc<Search>>,
    requests: tokio::sync::Mutex<mpsc::Receiver<Request>>,
    /// For a new node: when it last found no member, and its objection to a bootstrap with the time of that.
    alone_at: Mutex<Option<Instant>>,
    objection: Mutex<Option<(Instant, Objection)>>,
    /// When and why the last attempt to restore a final backup failed.
    failure: Mutex<Option<(Instant, String)>>,
}

impl Recovery {
    /// `network` reaches the sources until [`Recovery::attach`].
    pub(crate) fn new(
        name: String,
        config: &Config,
        network: Arc<RemoteSources>,
        requests: mpsc::Receiver<Request>,
    ) -> Arc<Self> {
        Arc::new(Self {
            name,
            data: DataDir(config.data_dir.clone()),
            key: config.backup.key.clone(),
            places: Places::new(config, network),
            reclaim: config.grace,
            search: OnceLock::new(),
            requests: tokio::sync::Mutex::new(requests),
            alone_at: Mutex::default(),
            objection: Mutex::default(),
            failure: Mutex::default(),
        })
    }

    /// Looks for the backups of this member's cluster, or for those with the configured name.
    async fn survey(&self) -> std::io::Result<Option<Survey>> {
        let id = self.search.get().map(|search| search.membership().cluster.to_string());
        self.places.survey(id.as_deref().map_or(Wanted::Name(&self.name), Wanted::Id)).await
    }

    /// Closes the connections to the sources, of which a proxy may carry only one.
    pub(crate) async fn disconnect(&self) {
        self.places.close().await;
    }

    /// Continues with the parts of the node that has started.
    pub(crate) fn attach(&self, network: Arc<RemoteSources>, health: &Health) {
        *health.recovery_export.lock() = self.places.first_export();
        self.places.use_network(network);
    }
}

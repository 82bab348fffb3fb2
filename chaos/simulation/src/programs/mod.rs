//! The programs that run on the clients and the workstation. Each repeats one kind of job, and records what it saw.

pub(crate) mod files;
pub(crate) mod locks;
pub(crate) mod names;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use fastrand::Rng;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::{
    history::History,
    liveness::Liveness,
    network::WORKSTATION,
    nfs::{Handle, Mount, Result, Route},
    process::World,
};

/// A machine with a mount.
pub(crate) struct Client {
    /// Its replacement has the same number, and works on the same files.
    pub(crate) number: usize,
    pub(crate) name: String,
    pub(crate) route: Route,
    pub(crate) mount: Arc<dyn Mount>,
    pub(crate) world: Arc<World>,
    pub(crate) history: Arc<History>,
    pub(crate) liveness: Arc<Liveness>,
    /// Programs finish their jobs, and begin no more.
    pub(crate) is_stopping: CancellationToken,
    /// Of the paths that always lead to the same object.
    pub(crate) handles: Mutex<BTreeMap<String, Handle>>,
}

impl Client {
    async fn handle(&self, path: &str) -> Result<Handle> {
        if let Some(handle) = self.handles.lock().get(path) {
            return Ok(handle.clone());
        }
        let handle = self.mount.find(path).await?;
        self.handles.lock().insert(path.to_owned(), handle.clone());
        Ok(handle)
    }

    /// Waits for a random time, and returns whether another job is due.
    async fn pause(&self, random: &mut Rng, limit_ms: u64) -> bool {
        self.is_stopping.run_until_cancelled(sleep(Duration::from_millis(random.u64(..limit_ms)))).await.is_some()
    }

    pub(crate) fn is_workstation(&self) -> bool {
        self.route == Route::Filer && self.number == WORKSTATION
    }

    /// No job may fail.
    fn report(&self, job: impl std::fmt::Debug, result: Result<()>) {
        self.history.trace.log(format!("{}: {job:?}: {result:?}", self.name));
        if let Err(status) = result {
            self.history.notice("no-error", format!("{job:?} of {} fails with {status:?}", self.name));
        }
    }

    /// Whether every record of a call that began then may have been lost, so that nobody can tell whether it was executed.
    fn may_have_lost_records(&self, began: Instant) -> bool {
        self.liveness.may_have_lost_state(began) || self.world.filer.has_restarted_since(began)
    }
}

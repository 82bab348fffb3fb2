//! The TCP connections to an NFSv3 server, which the sources of all its exports can share.
use std::{sync::Arc, time::Duration};

use tokio::{task::JoinHandle, time::timeout};

use super::{Nfs3Options, connect, engine::Engine};
use crate::counters::SourceCounters;

/// Timeout for each step of closing a source.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The connections and call slots. They end when the last source that uses them is closed or dropped.
#[derive(Debug)]
pub struct Nfs3Connection {
    /// The engine of the background tasks.
    pub(super) engine: Arc<Engine>,
    tasks: Vec<JoinHandle<()>>,
}

impl Nfs3Connection {
    /// Starts connecting in the background. `options.path` is not used, and `counters` count the calls that probe the
    /// server. Must be called in a tokio runtime.
    pub fn open(options: Nfs3Options, counters: Arc<SourceCounters>, position: Option<u64>) -> Arc<Self> {
        Self::start(Nfs3Options { path: String::new(), ..options }, counters, position)
    }

    pub(crate) fn start(options: Nfs3Options, counters: Arc<SourceCounters>, position: Option<u64>) -> Arc<Self> {
        let engine = Engine::new(options, counters);
        if let Some(position) = position {
            engine.state.resolver.position.get_or_init(|| position);
        }
        Arc::new(Self { tasks: connect::start(&engine), engine })
    }

    pub(super) async fn close(mut self) {
        let tasks = std::mem::take(&mut self.tasks);
        drop(self);
        for task in tasks {
            let _ = timeout(CLOSE_TIMEOUT, task).await;
        }
    }
}

impl Drop for Nfs3Connection {
    fn drop(&mut self) {
        self.engine.shutdown();
    }
}

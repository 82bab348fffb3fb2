//! Cache invalidation after out-of-band changes.
//!
//! Write intents keep the cluster coherent for mutations that go through it. Changes made directly at the source are
//! discovered by whichever node reads from the source next. Before that node returns the new version to a client, it
//! reports the version to the file owner, which invalidates its own copy and all grants for other versions.
//!
//! If the owner does not respond, the report goes to all other nodes instead. Only nodes that the reporter cannot
//! reach may then serve the old version, until their grants expire or the repeated report reaches the owner.
//!
//! Delegations are not recalled here: the holder's home node revalidates delegated files and recalls them itself.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use forebay_cluster::{
    DRIFT_MS, PEER_LEASE_MS,
    control::{CallError, Handler, Topic},
    rpc::{self, Encoding, Postcard, Rpc, Service},
};
use forebay_meta::state::{FileKey, NodeId};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::{
    coherence::{Coherence, RETRY_DELAY, RPC_TIMEOUT, Route},
    owner::{Admission, IntentRequest},
};

/// An unreachable grant holder stops serving the file within this time.
const INVALIDATION_TIMEOUT: Duration = Duration::from_millis(PEER_LEASE_MS + 2 * DRIFT_MS + 500);
/// How long an owner works on a report before it replies [`Progress::Pending`].
const REPLY_AFTER: Duration = Duration::from_millis(500);
/// How long a broadcast waits for each node.
const BROADCAST_TIMEOUT: Duration = Duration::from_millis(250);
/// The pause before a report is repeated.
const REPEAT_AFTER: Duration = Duration::from_millis(250);

/// A version of a file that a node has seen at the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceVersion {
    pub file: FileKey,
    /// A digest of the attributes. Versions are compared for equality only.
    pub version: u64,
    /// The file changed recently enough that an earlier version may still be cached. Limits broadcasts.
    pub is_recent: bool,
}

impl SourceVersion {
    pub fn new(file: FileKey, version: u64, is_recent: bool) -> Self {
        Self { file, version, is_recent }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Report {
    export: String,
    versions: Vec<SourceVersion>,
}

impl Rpc for Report {
    const TOPIC: Topic = Topic::Invalidation;
    const TIMEOUT: Duration = RPC_TIMEOUT;
    type Response = Progress;
    type RequestEncoding = Postcard;
    type ResponseEncoding = Postcard;
}

/// The result of a report. The worst of several files counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Progress {
    /// No grant for another version is left.
    Done,
    /// A grant holder has not acknowledged yet.
    Pending,
    /// The node has invalidated its own copy, but does not act as the owner.
    NotOwner,
}

impl Coherence {
    /// Reports versions seen at the source. When this returns, no reachable node serves another version of these files
    /// from its cache.
    pub async fn report(self: &Arc<Self>, export: &str, versions: Vec<SourceVersion>) {
        let Some(cache) = self.export_cache(export) else { return };
        let mut by_owner: BTreeMap<NodeId, Vec<SourceVersion>> = BTreeMap::new();
        for observed in versions {
            let owner = match self.route(observed.file) {
                Route::Mine => self.me,
                // Whatever this node has cached came from the owner or was reported to it.
                Route::At(_) if cache.has_version(observed.file, observed.version) => continue,
                Route::At(node) => {
                    cache.supersede(observed.file, observed.version);
                    node
                }
                Route::Nobody => continue,
            };
            by_owner.entry(owner).or_default().push(observed);
        }
        let reports = by_owner.into_iter().map(|(owner, versions)| async move {
            let report = Report { export: export.to_owned(), versions };
            match self.report_to(owner, &report).await {
                Ok(true) => return Vec::new(),
                Err(error) if !error.is_unknown_topic() => self.repeat(owner, report.clone()),
                _ => {}
            }
            report.versions
        });
        let versions = join_all(reports).await.into_iter().flatten().filter(|observed| observed.is_recent).collect();
        self.broadcast(&Report { export: export.to_owned(), versions }).await;
    }

    /// Returns whether the owner has confirmed the invalidation. A malformed response confirms nothing, but is no
    /// error: the report has arrived and need not be repeated.
    async fn report_to(self: &Arc<Self>, owner: NodeId, report: &Report) -> Result<bool, CallError> {
        let deadline = Instant::now() + INVALIDATION_TIMEOUT;
        loop {
            let progress = if owner == self.me {
                Some(self.apply_report(report).await)
            } else {
                self.exchange(owner, report, Report::TIMEOUT).await?
            };
            if progress != Some(Progress::Pending) || Instant::now() >= deadline {
                return Ok(progress == Some(Progress::Done));
            }
        }
    }

    /// Repeats a report in the background until it arrives, or the node no longer owns the files.
    fn repeat(self: &Arc<Self>, owner: NodeId, mut report: Report) {
        report.versions.retain(|observed| observed.is_recent);
        let Ok(permit) = self.repeated_reports.clone().try_acquire_owned() else { return };
        let this = self.clone();
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(async move {
            let _permit = permit;
            while report.versions.iter().any(|observed| this.route(observed.file) == Route::At(owner))
                && this.report_to(owner, &report).await.is_err_and(|error| !error.is_unknown_topic())
            {
                tokio::time::sleep(REPEAT_AFTER).await;
            }
        }));
    }

    async fn broadcast(&self, report: &Report) {
        // Without a quorum no node has a lease, so there are no grants.
        if report.versions.is_empty() || !self.inner.read().owner.has_lease(self.now()) {
            return;
        }
        let Some(ring) = self.ring() else { return };
        // Encoded once for all nodes, whose responses are ignored.
        let message = <Report as Rpc>::RequestEncoding::encode(report);
        let is_failed_owner =
            |node| report.versions.iter().all(|observed| self.route(observed.file) == Route::At(node));
        let nodes =
            ring.members().iter().map(|(node, _)| *node).filter(|node| *node != self.me && !is_failed_owner(*node));
        join_all(nodes.map(|node| self.control.call(node, Report::TOPIC, message.clone(), BROADCAST_TIMEOUT))).await;
    }

    async fn apply_report(self: &Arc<Self>, report: &Report) -> Progress {
        let Some(cache) = self.export_cache(&report.export) else { return Progress::Done };
        let (mut progress, mut granted) = (Progress::Done, Vec::new());
        for observed in report.versions.iter().filter(|observed| cache.supersede(observed.file, observed.version)) {
            let now = self.now();
            let inner = self.inner.read();
            if !inner.owner.acts_as_owner(observed.file, now) {
                progress = Progress::NotOwner;
            } else if inner.owner.has_grants(observed.file, now) {
                granted.push(observed.file);
            }
        }
        if granted.is_empty() {
            return progress;
        }
        let this = self.clone();
        let invalidations = tokio::spawn(async move {
            join_all(granted.into_iter().map(|file| this.invalidate_grants(file))).await.into_iter().max()
        });
        let finished = tokio::time::timeout(REPLY_AFTER, invalidations).await;
        progress.max(finished.map_or(Progress::Pending, |done| done.ok().flatten().unwrap_or(Progress::NotOwner)))
    }

    /// Invalidates all grants of a file that this node owns, as the start of a mutation does.
    async fn invalidate_grants(&self, file: FileKey) -> Progress {
        let request = IntentRequest { writer: self.me, epoch: self.epoch(), key: file, number: 0, names: Vec::new() };
        let deadline = Instant::now() + INVALIDATION_TIMEOUT;
        while Instant::now() < deadline {
            let changed = self.changed.notified();
            let now = self.now();
            let admission = {
                let mut inner = self.inner.write();
                if !inner.owner.has_grants(file, now) {
                    return Progress::Done;
                }
                inner.owner.admit_intent(&request, now)
            };
            match admission {
                Admission::Admitted { id, pending } => {
                    if let Some(pending) = pending {
                        metrics::counter!("forebay_source_invalidations_total").increment(1);
                        self.invalidate_holders(file, pending).await;
                    }
                    self.release_local(file, id);
                    return Progress::Done;
                }
                Admission::Wait => drop(tokio::time::timeout(RETRY_DELAY, changed).await),
                Admission::Refused(_) => break,
            }
        }
        Progress::NotOwner
    }

    /// The handler for [`Topic::Invalidation`].
    pub fn invalidation_handler(self: &Arc<Self>) -> Arc<dyn Handler> {
        rpc::handler::<Report, _>(Arc::new(InvalidationService(self.clone())))
    }
}

struct InvalidationService(Arc<Coherence>);

#[async_trait]
impl Service<Report> for InvalidationService {
    async fn handle(&self, _from: NodeId, report: Report) -> Option<Progress> {
        Some(self.0.apply_report(&report).await)
    }
}

//! Runs a cache command on all nodes: `POST /v1/VERB?scope=cluster`.
//!
//! The contacted node starts the command on each peer and polls it. For `warm`, `pin` and `unpin`, each node acts on
//! the stripes that it owns, and the totals are sums. A standalone node is a cluster of one.

use std::{
    collections::BTreeMap,
    hash::{Hash as _, Hasher as _},
    sync::Arc,
    time::{Duration, Instant},
};

use forebay_cache::manage::{
    inspection::CheckedFile,
    outlook::Outlook,
    progress::{Failure, Totals},
};
use forebay_cluster::rpc::Rpc as _;
use forebay_meta::state::NodeState;
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{sync::mpsc, time::sleep};

use super::{
    Admin,
    cache::{BUSY, Line, PROGRESS_INTERVAL, Pass, Refusal, Report, Request, Task, Verb, sources_of},
    file_rows::{self, ClusterFile},
    nodes::Identity,
    query::{Queries, Query},
    remote_jobs::POLL_TIMEOUT,
};

/// Fetching is repeated if the ring changes meanwhile, up to this many passes.
const PASSES_MAX: usize = 4;
/// How long the ring may take to exclude a node that has stopped responding.
const RING_WAIT: Duration = Duration::from_secs(10);

type Lines = mpsc::Receiver<Line>;

/// A line of the response.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum ClusterLine {
    File(ClusterFile),
    /// As without `scope=cluster`.
    Own(Line),
    Extra(ExtraLine),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "line", rename_all = "snake_case")]
pub enum ExtraLine {
    /// One node's result for one path.
    Node {
        node: u64,
        path: String,
        totals: Totals,
    },
    /// `check`: the bytes of a path that their owners have cached.
    Cluster {
        path: String,
        bytes: u64,
        cached_bytes: u64,
    },
    /// What is about to be fetched, and the size of all nodes' caches.
    Estimate {
        files: u64,
        bytes: u64,
        cache_bytes: u64,
    },
    Warning {
        text: String,
    },
    /// With `each=true`: a path that is left out, and that the report does not count.
    Refused(Failure),
}

/// A number that changes whenever a stripe may have moved, or a node may have lost its cache.
pub(super) fn placement(admin: &Admin) -> u64 {
    let mut hasher = xxhash_rust::xxh3::Xxh3Default::new();
    if let Some(view) = admin.cluster.as_ref().and_then(|cluster| cluster.view.borrow().clone()) {
        for (node, weight) in &view.ring.members {
            (node.0, weight, view.nodes.get(node).map_or(0, |record| record.epoch)).hash(&mut hasher);
        }
    } else {
        admin.server.home().epoch.hash(&mut hasher);
    }
    hasher.finish()
}

/// Runs a command on all nodes until it completes or the receiver is dropped.
pub(super) fn start(
    queries: Arc<Queries>,
    verb: Verb,
    task: Task,
    estimates: bool,
) -> Result<mpsc::Receiver<ClusterLine>, Refusal> {
    queries.jobs.validate(verb, &task)?;
    // Each node first lists its own directories again. All then find current listings in the cache.
    let lists_first = task.metadata_only || (task.fetches(verb) && (estimates || queries.admin.cluster.is_some()));
    let pass = Pass { own_stripes_only: true, is_listed: lists_first, with_copies: false };
    let (output, receiver) = mpsc::channel(256);
    let job = ClusterJob { queries, verb, task, pass, estimates, output: output.clone(), progress: Mutex::default() };
    let (files, mut checked) = mpsc::channel(file_rows::BATCH);
    let files = (verb == Verb::Check && job.task.request.files).then_some(files);
    let own = match lists_first {
        true => Some(job.queries.jobs.start(Verb::Warm, job.task.listing(), Pass::default())?),
        // The list of pins has already changed, so these wait for a busy node.
        false if matches!(verb, Verb::Unpin | Verb::Evict) => None,
        false => Some(job.queries.jobs.start_with(verb, job.task.clone(), pass, files)?),
    };
    tokio::spawn(async move {
        tokio::select! {
            report = job.run(own, &mut checked) => job.send(ClusterLine::Own(Line::Report(report))).await,
            never = job.show_progress() => never,
            () = output.closed() => {}
        }
    });
    Ok(receiver)
}

/// The result of one node.
#[derive(Default)]
struct Outcome {
    paths: Vec<(String, Totals, Option<Box<Outlook>>)>,
    report: Option<Report>,
    /// Why there is no report.
    error: Option<String>,
    is_unreachable: bool,
}

/// The outcomes of one pass. This node's comes first.
type Outcomes = Vec<(u64, Outcome)>;

struct ClusterJob {
    queries: Arc<Queries>,
    verb: Verb,
    task: Task,
    pass: Pass,
    estimates: bool,
    output: mpsc::Sender<ClusterLine>,
    /// The latest totals and path of each node.
    progress: Mutex<BTreeMap<u64, (Totals, String)>>,
}

impl ClusterJob {
    async fn send(&self, line: ClusterLine) {
        let _ = self.output.send(line).await;
    }

    /// Whether each node counts only its stripes. Otherwise each counts all files.
    fn is_summed(&self) -> bool {
        matches!(self.verb, Verb::Warm | Verb::Pin | Verb::Unpin)
    }

    async fn run(&self, mut own: Option<Lines>, checked: &mut mpsc::Receiver<CheckedFile>) -> Report {
        let (started, me) = (Instant::now(), self.queries.me());
        if self.verb == Verb::Unpin {
            self.warn_of_lost_nodes().await;
        }
        if self.pass.is_listed {
            let listing = self.list_everywhere(own.take()).await;
            let totals = listing.report.as_ref().map(|report| report.totals).unwrap_or_default();
            if self.task.metadata_only || totals.files == 0 {
                return self.report(vec![(me, listing)], started).await;
            }
            if self.estimates {
                let nodes = self.queries.ask_all::<Identity>(&Query::Identity, Query::TIMEOUT).await;
                let cache_bytes = nodes.values().flatten().map(|node| node.cache_bytes).sum();
                let estimate = ExtraLine::Estimate { files: totals.files, bytes: totals.bytes, cache_bytes };
                self.send(ClusterLine::Extra(estimate)).await;
            }
        }
        let mut placed = placement(&self.queries.admin);
        let (mut outcomes, ()) = tokio::join!(self.run_everywhere(own), self.send_files(checked));
        // During the first pass, clients may refill a node from a file owner that has not been evicted yet.
        if self.verb == Verb::Evict && outcomes.len() > 1 {
            let second = self.run_everywhere(None).await.into_iter();
            outcomes.extend(second.map(|(node, outcome)| (node, Outcome { paths: Vec::new(), ..outcome })));
        }
        let mut fetched_before = 0;
        for _ in 1..PASSES_MAX {
            if !self.task.pins_or_fetches(self.verb) || !self.has_ring_changed(&mut placed, &outcomes).await {
                break;
            }
            let reports = outcomes.iter().filter_map(|(_, outcome)| outcome.report.as_ref());
            fetched_before += reports.map(|report| report.totals.fetched_bytes).sum::<u64>();
            outcomes = self.run_everywhere(None).await;
        }
        let uncopied = self.pin_copies().await;
        let mut report = self.report(outcomes, started).await;
        report.add_failures(uncopied);
        let moved = fetched_before.min(report.totals.present_bytes);
        report.totals.present_bytes -= moved;
        report.totals.fetched_bytes += moved;
        report.rate = report.totals.fetched_bytes as f64 / report.seconds.max(0.001);
        report
    }

    async fn send_files(&self, checked: &mut mpsc::Receiver<CheckedFile>) {
        let (mut files, mut silent) = (Vec::new(), std::collections::HashSet::new());
        while checked.recv_many(&mut files, file_rows::BATCH).await > 0 {
            let (rows, errors) = file_rows::rows(&self.queries, std::mem::take(&mut files)).await;
            for error in errors.into_iter().filter(|error| silent.insert(error.node)) {
                let text = format!("the rows may lack what node {} has cached: {}", error.node, error.error);
                self.send(ClusterLine::Extra(ExtraLine::Warning { text })).await;
            }
            for row in rows {
                self.send(ClusterLine::File(row)).await;
            }
        }
    }

    async fn warn_of_lost_nodes(&self) {
        let lost: Vec<_> = self.queries.admin.server.plane.read(|state| {
            state
                .nodes
                .iter()
                .filter(|(_, it)| it.state == NodeState::Lost)
                .map(|(node, _)| node.0.to_string())
                .collect()
        });
        if !lost.is_empty() {
            let text =
                format!("repeat this command if a stopped node ({:.100}) returns with its disk", lost.join(", "));
            self.send(ClusterLine::Extra(ExtraLine::Warning { text })).await;
        }
    }

    /// A part of this command whose progress is not shown.
    fn unseen(&self, verb: Verb, task: Task, pass: Pass) -> Self {
        let (queries, output) = (self.queries.clone(), self.output.clone());
        Self { queries, verb, task, pass, estimates: false, output, progress: Mutex::default() }
    }

    /// Under `serve_stale`, has the nodes pin their second copies, which the owners have by now. Returns the failures.
    async fn pin_copies(&self) -> Vec<Failure> {
        let keeps_names =
            || sources_of(&self.queries.admin, &self.task.request.paths).iter().any(|it| it.keeps_names());
        if !self.task.pins(self.verb) || self.queries.peers().is_empty() || !keeps_names() {
            return Vec::new();
        }
        let pass = Pass { is_listed: true, with_copies: true, ..self.pass };
        let outcomes = self.unseen(self.verb, self.task.clone(), pass).run_everywhere(None).await;
        outcomes.into_iter().filter_map(|(_, outcome)| outcome.report).flat_map(|report| report.failures).collect()
    }

    /// Returns the listing with the most files. Only a directory's owner lists it at the source.
    async fn list_everywhere(&self, own: Option<Lines>) -> Outcome {
        let lister = self.unseen(Verb::Warm, self.task.listing(), Pass::default());
        let on_peers = join_all(self.queries.peers().into_iter().map(|node| lister.run_on_peer(node)));
        let (here, peers) = tokio::join!(self.run_here(own), on_peers);
        peers
            .into_iter()
            .chain([here])
            .max_by_key(|it| it.report.as_ref().map(|it| it.totals.files))
            .unwrap_or_default()
    }

    async fn has_ring_changed(&self, placed: &mut u64, outcomes: &Outcomes) -> bool {
        let (is_expected, began) = (outcomes.iter().any(|(_, outcome)| outcome.is_unreachable), Instant::now());
        while is_expected && placement(&self.queries.admin) == *placed && began.elapsed() < RING_WAIT {
            sleep(PROGRESS_INTERVAL).await;
        }
        let before = std::mem::replace(placed, placement(&self.queries.admin));
        before != *placed
    }

    async fn send_rows(&self, outcomes: &Outcomes) {
        let is_cluster = self.queries.admin.cluster.is_some() && !self.task.metadata_only;
        for (index, (path, own, _)) in outcomes.first().iter().flat_map(|(_, own)| own.paths.iter().enumerate()) {
            let nodes = || outcomes.iter().filter_map(|(node, it)| Some((*node, it.paths.get(index)?.1)));
            let sum = nodes().fold(Totals::default(), |sum, (_, totals)| sum.plus(&totals));
            let totals = if self.is_summed() { sum } else { *own };
            // Without the part of one node, there is no outlook.
            let parts = outcomes.iter().map(|(_, it)| it.paths.get(index)?.2.as_deref().cloned());
            let outlook = parts.reduce(|one, other| Some(one?.plus(other?))).flatten().map(Box::new);
            self.send(ClusterLine::Own(Line::Path { path: path.clone(), totals, outlook })).await;
            for (node, totals) in nodes().filter(|_| is_cluster) {
                self.send(ClusterLine::Extra(ExtraLine::Node { node, path: path.clone(), totals })).await;
            }
            if is_cluster && self.verb == Verb::Check {
                let line = ExtraLine::Cluster { path: path.clone(), bytes: own.bytes, cached_bytes: sum.present_bytes };
                self.send(ClusterLine::Extra(line)).await;
            }
        }
    }

    /// Sends the rows, and merges the reports. A failure that several nodes report counts once.
    async fn report(&self, outcomes: Outcomes, started: Instant) -> Report {
        self.send_rows(&outcomes).await;
        let (mut sum, mut failures, mut unlisted) = (None::<Report>, Vec::new(), 0);
        for (node, Outcome { report, error, .. }) in outcomes {
            let Some(mut report) = report else {
                let reason = error.unwrap_or_else(|| "the node stopped before it had finished".into());
                failures.push(Failure { path: format!("node {node}"), reason });
                continue;
            };
            unlisted = report.totals.failed.saturating_sub(report.failures.len() as u64).max(unlisted);
            failures.append(&mut report.failures);
            let Some(sum) = &mut sum else {
                sum = Some(report);
                continue;
            };
            sum.evicted_chunks += report.evicted_chunks;
            let Totals { removed_chunks, removed_bytes, fetched_bytes, .. } = report.totals;
            sum.totals = sum.totals.plus(&match self.is_summed() {
                true => Totals { directories: 0, others: 0, ..report.totals },
                false => Totals { removed_chunks, removed_bytes, fetched_bytes, ..Totals::default() },
            });
        }
        let mut report = Report { seconds: started.elapsed().as_secs_f64(), ..sum.unwrap_or_default() };
        report.totals.failed = unlisted;
        report.add_failures(failures);
        report
    }

    async fn show_progress(&self) {
        loop {
            let (totals, current) = {
                let nodes = self.progress.lock();
                let (own, current) = nodes.get(&self.queries.me()).cloned().unwrap_or_default();
                let sum = || nodes.values().fold(Totals::default(), |sum, (totals, _)| sum.plus(totals));
                (if self.is_summed() { sum() } else { own }, current)
            };
            let _ = self.output.try_send(ClusterLine::Own(Line::Progress { totals, current }));
            sleep(PROGRESS_INTERVAL).await;
        }
    }

    /// Runs the command once on every node. `own` is this node's part if that has been started.
    async fn run_everywhere(&self, own: Option<Lines>) -> Outcomes {
        self.progress.lock().clear();
        let on_peers =
            join_all(self.queries.peers().into_iter().map(async |node| (node, self.run_on_peer(node).await)));
        let (here, peers) = tokio::join!(self.run_here(own), on_peers);
        [(self.queries.me(), here)].into_iter().chain(peers).collect()
    }

    /// The task of one node. The nodes share the calls to the source that were asked for.
    fn task_of_node(&self) -> Task {
        let parallel = self.task.request.parallel.map(|all| all.div_ceil(self.queries.peers().len() + 1));
        Task { request: Request { parallel, ..self.task.request.clone() }, ..self.task.clone() }
    }

    async fn add(&self, node: u64, outcome: &mut Outcome, line: Line) {
        match line {
            Line::Progress { totals, current } => drop(self.progress.lock().insert(node, (totals, current))),
            Line::File(_) => {}
            Line::Path { path, totals, outlook } => outcome.paths.push((path, totals, outlook)),
            Line::Report(report) => {
                self.progress.lock().entry(node).or_default().0 = report.totals;
                outcome.report = Some(report);
            }
        }
    }

    async fn run_here(&self, mut started: Option<Lines>) -> Outcome {
        let mut lines = loop {
            let start = || self.queries.jobs.start(self.verb, self.task_of_node(), self.pass);
            match started.take().map_or_else(start, Ok) {
                Ok(lines) => break lines,
                Err(Refusal(_, reason)) if reason.starts_with(BUSY) => sleep(PROGRESS_INTERVAL).await,
                Err(Refusal(_, reason)) => return Outcome { error: Some(reason), ..Outcome::default() },
            }
        };
        let mut outcome = Outcome::default();
        while let Some(line) = lines.recv().await {
            self.add(self.queries.me(), &mut outcome, line).await;
        }
        outcome
    }

    async fn run_on_peer(&self, node: u64) -> Outcome {
        let mut task = self.task_of_node();
        task.request.files = false;
        let (start, mut outcome) = (Query::StartJob { verb: self.verb, task, pass: self.pass }, Outcome::default());
        let id = loop {
            match self.queries.ask::<Result<u64, String>>(node, &start, Query::TIMEOUT).await {
                Ok(Ok(id)) => break id,
                Ok(Err(reason)) if reason.starts_with(BUSY) => sleep(PROGRESS_INTERVAL).await,
                Ok(Err(reason)) => return Outcome { error: Some(reason), ..outcome },
                Err(reason) => return Outcome { error: Some(reason), is_unreachable: true, ..outcome },
            }
        };
        let _cancellation = CancelOnDrop { queries: self.queries.clone(), node, id };
        while outcome.report.is_none() {
            match self.queries.ask::<Option<Vec<Line>>>(node, &Query::PollJob { id }, POLL_TIMEOUT).await {
                Ok(Some(lines)) => {
                    for line in lines {
                        self.add(node, &mut outcome, line).await;
                    }
                }
                ended => return Outcome { error: ended.err(), is_unreachable: true, ..outcome },
            }
        }
        outcome
    }
}

/// Ends a command on a peer.
struct CancelOnDrop {
    queries: Arc<Queries>,
    node: u64,
    id: u64,
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        let (queries, node, query) = (self.queries.clone(), self.node, Query::CancelJob { id: self.id });
        tokio::spawn(async move { queries.ask::<()>(node, &query, Query::TIMEOUT).await });
    }
}

//! The cache management API: `POST /v1/{warm,check,evict,pin,unpin}`.
//!
//! The response is a stream of JSON lines: progress twice per second, result rows, and a final report. A job starts
//! only if [`super::access`] allows it, and is cancelled when the client disconnects.

use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    Extension,
    body::{Body, Bytes},
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use forebay_cache::{
    CachedSource,
    manage::{
        FileRow, PathError, SelectedTarget, Target,
        inspection::{CheckedFile, Verification},
        names,
        outlook::Outlook,
        progress::{self, Failure, Totals},
        selection::{Exclusions, Selection},
        warm::{PARALLEL_MAX, WarmOptions, warm_all},
    },
};
use forebay_exports::source::Source;
use forebay_proto::{
    rpc,
    xdr::{List, Opaque},
};
use forebay_server::files::{Caller, Export};
use forebay_telemetry::path_text::decode_path;
use forebay_vfs::{Credentials, FileKind};
use futures_util::StreamExt as _;
use globset::{GlobBuilder, GlobMatcher};
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;

use super::{Admin, audit::Subject};

/// The header that every request that acts on the node must carry.
pub const HEADER: &str = "x-forebay";
/// Maximum paths per request.
pub const PATHS_MAX: usize = 1024;
/// Maximum bytes of a path or a glob, as Linux's `PATH_MAX`.
const LENGTH_MAX: usize = 4096;
/// Maximum bytes of all globs of `exclude`, and of `exclude_files`. No stored job has more.
const GLOBS_BYTES_MAX: usize = 256 << 10;
/// Paths of a request that the log names.
pub(super) const PATHS_LOGGED: usize = 4;
/// Exports that a refusal names.
const EXPORTS_NAMED: usize = 20;
/// Maximum concurrent jobs. Each may be fetching a whole tree.
const JOBS_MAX: usize = 4;
/// The message of a node that has no room for another job begins with this.
pub(super) const BUSY: &str = "busy";
/// Time between two lines of progress.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// The files of a list that are checked, evicted or unpinned at a time.
const CONCURRENT_FILES: usize = 16;
/// Response lines that are buffered for a slow reader.
const BUFFERED_LINES: usize = 256;

/// A cache management operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verb {
    /// Fetch data that is not cached.
    Warm,
    /// Report how much is cached.
    Check,
    /// Remove files from the cache.
    Evict,
    /// Exempt files from eviction, and fetch them unless `no_warm` is set.
    Pin,
    /// Make files evictable again.
    Unpin,
}

impl Verb {
    pub const ALL: [Self; 5] = [Self::Warm, Self::Check, Self::Evict, Self::Pin, Self::Unpin];

    /// The last component of the URL path.
    pub fn name(self) -> &'static str {
        match self {
            Self::Warm => "warm",
            Self::Check => "check",
            Self::Evict => "evict",
            Self::Pin => "pin",
            Self::Unpin => "unpin",
        }
    }
}

/// The body of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Request {
    /// `/export/path/inside`, as clients see it.
    pub paths: Vec<String>,
    /// A glob that selects files by their path relative to each of `paths`.
    pub r#match: Option<String>,
    /// Concurrent calls to the source: 1 to 256. By default their number adapts to the link.
    pub parallel: Option<usize>,
    /// `warm`: pin as well.
    pub pin: bool,
    /// `pin`: do not fetch.
    pub no_warm: bool,
    /// `check`: a line for each file.
    pub files: bool,
}

/// The body of a request, with the fields that [`Request`] lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Task {
    #[serde(flatten)]
    pub request: Request,
    /// `warm`, `pin` and `check`: see [`Exclusions::new`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<String>,
    /// What `unpin` with a glob has taken out of a pin: see [`Exclusions::with_files`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exclude_files: Vec<String>,
    /// `warm`: fetch only listings and attributes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub metadata_only: bool,
    /// The user and group as whom the source is read, before squashing. The default is root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gid: Option<u32>,
    /// `check`: compare this percentage of the cached chunks with the source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify: Option<u8>,
}

impl Task {
    pub fn pins(&self, verb: Verb) -> bool {
        verb == Verb::Pin || (verb == Verb::Warm && self.request.pin)
    }

    pub(super) fn fetches(&self, verb: Verb) -> bool {
        verb == Verb::Warm || (verb == Verb::Pin && !self.request.no_warm)
    }

    pub(super) fn pins_or_fetches(&self, verb: Verb) -> bool {
        self.pins(verb) || self.fetches(verb)
    }

    /// The `warm` task that only lists the same files.
    pub(super) fn listing(&self) -> Self {
        Self { request: Request { pin: false, ..self.request.clone() }, metadata_only: true, ..self.clone() }
    }

    /// Checks the task as far as that needs no exports, and compiles its globs.
    pub(super) fn selection(&self, verb: Verb) -> Result<(Option<GlobMatcher>, Exclusions), Refusal> {
        let refuse = |reason: String| Refusal(StatusCode::BAD_REQUEST, reason);
        let pattern = self.request.r#match.as_deref().map(glob).transpose()?;
        check_paths(&self.request.paths)?;
        check_globs("exclude", &self.exclude)?;
        check_globs("exclude_files", &self.exclude_files)?;
        if let Some(path) = self.request.paths.iter().find(|path| !path.starts_with('/')) {
            return Err(refuse(format!(
                "{path}: expected a path that begins with an export name, such as /data/models"
            )));
        }
        if self.request.parallel.is_some_and(|parallel| !(1..=PARALLEL_MAX).contains(&parallel)) {
            return Err(refuse(format!("parallel: expected 1 to {PARALLEL_MAX}")));
        }
        if self.metadata_only && (verb != Verb::Warm || self.request.pin) {
            return Err(refuse("metadata_only applies only to warm without pin".into()));
        }
        if self.verify.is_some_and(|percent| verb != Verb::Check || !(1..=100).contains(&percent)) {
            return Err(refuse("verify applies only to check, and is a percentage from 1 to 100".into()));
        }
        if !self.exclude.is_empty() && matches!(verb, Verb::Evict | Verb::Unpin) {
            return Err(refuse("exclude applies only to warm, pin and check".into()));
        }
        Ok((
            pattern,
            Exclusions::new(&self.exclude)
                .and_then(|it| it.with_files(&self.exclude_files))
                .map_err(|error| refuse(format!("exclude: {error}")))?,
        ))
    }
}

/// A node's part in a command for the whole cluster. See [`Selection`].
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Pass {
    pub(super) own_stripes_only: bool,
    pub(super) is_listed: bool,
    #[serde(default)]
    pub(super) with_copies: bool,
}

/// A line of the response.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "line", rename_all = "snake_case")]
pub enum Line {
    /// A progress update.
    Progress {
        /// Sums so far.
        totals: Totals,
        current: String,
    },
    /// `check` with `files`: one file.
    File(FileRow),
    /// One of the paths is done.
    Path {
        /// As it was given.
        path: String,
        /// Totals for this path.
        totals: Totals,
        /// `check`: whether the path would be readable with the source down.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        outlook: Option<Box<Outlook>>,
    },
    /// Everything is done. The last line.
    Report(Report),
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    pub totals: Totals,
    /// The first hundred failures.
    pub failures: Vec<Failure>,
    /// How long it took.
    pub seconds: f64,
    /// Bytes per second fetched from the source.
    pub rate: f64,
    /// Chunks that the cache evicted for lack of space during the job.
    pub evicted_chunks: u64,
}

impl Report {
    /// A failure that is already listed does not count again.
    pub(super) fn add_failures(&mut self, failures: Vec<Failure>) {
        for failure in failures {
            if !self.failures.contains(&failure) {
                self.totals.failed += 1;
                self.failures.extend((self.failures.len() < progress::FAILURES_MAX).then_some(failure));
            }
        }
    }

    /// Why files that were fetched may not all be cached.
    pub fn overflow(&self) -> Option<String> {
        let chunks = Some(self.evicted_chunks).filter(|chunks| *chunks > 0 && self.totals.fetched_files > 0)?;
        Some(format!("{chunks} chunks were evicted during the operation; the files may not all fit in the cache"))
    }
}

/// The HTTP status and message of a rejected request.
pub(super) struct Refusal(pub(super) StatusCode, pub(super) String);

impl Refusal {
    /// As the failure of one path among others.
    pub(super) fn of(self, path: &str) -> Failure {
        let reason = self.1.strip_prefix(path).map_or(&self.1[..], |rest| rest.trim_start_matches([':', ' ']));
        Failure { path: path.into(), reason: reason.into() }
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let mut response = (self.0, self.1 + "\n").into_response();
        if self.0 == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

/// Starts jobs on this node.
#[derive(Clone)]
pub(super) struct JobContext {
    pub(super) admin: Admin,
    jobs: Arc<Semaphore>,
    stop: CancellationToken,
}

/// A requested path, resolved to its export.
struct ResolvedPath {
    source: Arc<CachedSource>,
    user: Credentials,
    label: String,
    /// The path relative to the export's root.
    relative: String,
}

/// Streams a job's lines as JSON.
pub(super) fn respond<T: Serialize + Send + 'static>(task: &Task, lines: mpsc::Receiver<T>) -> Response {
    stream_lines(task.request.paths.iter().take(PATHS_LOGGED).cloned().collect::<Vec<_>>().join(" "), lines)
}

/// Streams lines as JSON. `subject` is for the log.
pub(super) fn stream_lines<T: Serialize + Send + 'static>(subject: String, lines: mpsc::Receiver<T>) -> Response {
    let body = Body::from_stream(futures_util::stream::unfold(lines, |mut lines| async move {
        let line = lines.recv().await?;
        Some((serde_json::to_vec(&line).map(|line| Bytes::from([&line[..], b"\n"].concat())), lines))
    }));
    ([(header::CONTENT_TYPE, "application/x-ndjson")], Extension(Subject(subject)), body).into_response()
}

impl JobContext {
    /// `stop` cancels running jobs.
    pub(super) fn new(admin: Admin, stop: CancellationToken) -> Self {
        Self { admin, jobs: Arc::new(Semaphore::new(JOBS_MAX)), stop }
    }

    /// Runs a job on this node alone.
    pub(super) fn respond(&self, verb: Verb, task: Task) -> Result<Response, Refusal> {
        Ok(respond(&task, self.start(verb, task.clone(), Pass::default())?))
    }

    pub(super) fn validate(&self, verb: Verb, task: &Task) -> Result<(), Refusal> {
        task.selection(verb)?;
        // In a cluster, the other nodes can pin their parts even if this one has no store.
        self.resolve(if self.admin.cluster.is_some() { Verb::Check } else { verb }, task).map(drop)
    }

    fn resolve(&self, verb: Verb, task: &Task) -> Result<Vec<ResolvedPath>, Refusal> {
        let tree = self.admin.server.namespace.tree();
        let user = (task.uid.unwrap_or(0), task.gid.unwrap_or(0));
        let paths = task.request.paths.iter().map(|path| resolve(tree.exports(), path, user));
        let paths = paths.collect::<Result<Vec<_>, _>>()?;
        if task.pins(verb) && paths.iter().any(|path| path.source.cache().stats().nvme.capacity == 0) {
            let reason = "cannot pin: this node has no NVMe store (start it with --cache DIR), or the store has failed";
            return Err(Refusal(StatusCode::CONFLICT, reason.into()));
        }
        Ok(paths)
    }

    /// Starts a job, which runs until it completes or the receiver is dropped.
    pub(super) fn start(&self, verb: Verb, task: Task, pass: Pass) -> Result<mpsc::Receiver<Line>, Refusal> {
        self.start_with(verb, task, pass, None)
    }

    /// As [`JobContext::start`]. The files of a check go to `files`, in place of their lines.
    pub(super) fn start_with(
        &self,
        verb: Verb,
        task: Task,
        pass: Pass,
        files: Option<mpsc::Sender<CheckedFile>>,
    ) -> Result<mpsc::Receiver<Line>, Refusal> {
        let ((pattern, exclusions), paths) = (task.selection(verb)?, self.resolve(verb, &task)?);
        let busy = || format!("{BUSY}: {JOBS_MAX} cache commands are already running");
        let permit =
            self.jobs.clone().try_acquire_owned().map_err(|_| Refusal(StatusCode::SERVICE_UNAVAILABLE, busy()))?;
        let (lines, reader) = mpsc::channel(BUFFERED_LINES);
        let options = WarmOptions { parallel: task.request.parallel, pin: task.pins(verb) };
        let mut selection = Selection::default();
        (selection.exclusions, selection.own_stripes_only, selection.is_listed) =
            (exclusions, pass.own_stripes_only, pass.is_listed);
        selection.with_copies = pass.with_copies;
        let verification = task.verify.map(|percent| Verification { percent, node: self.admin.server.home().node.0 });
        let job = Job {
            admin: self.admin.clone(),
            verb,
            task,
            paths,
            pattern,
            selection,
            options,
            verification,
            lines,
            files,
        };
        tokio::spawn(run(job, self.stop.clone(), permit));
        Ok(reader)
    }
}

/// Refuses a list of paths that is empty or exceeds a limit.
pub(super) fn check_paths(paths: &[String]) -> Result<(), Refusal> {
    let refuse = |reason| Err(Refusal(StatusCode::BAD_REQUEST, reason));
    if paths.is_empty() || paths.len() > PATHS_MAX {
        return refuse(format!("expected 1 to {PATHS_MAX} paths"));
    }
    match paths.iter().find(|path| path.len() > LENGTH_MAX && decode_path(path).len() > LENGTH_MAX) {
        Some(path) => refuse(format!("{path:.40}…: longer than {LENGTH_MAX} bytes; give each path by itself")),
        None => Ok(()),
    }
}

fn check_globs(field: &str, globs: &[impl AsRef<str>]) -> Result<(), Refusal> {
    let lengths = || globs.iter().map(|glob| glob.as_ref().len());
    let excess = match () {
        () if lengths().any(|length| length > LENGTH_MAX) => format!("longer than {LENGTH_MAX} bytes"),
        () if lengths().sum::<usize>() > GLOBS_BYTES_MAX => format!("more than {GLOBS_BYTES_MAX} bytes of globs"),
        () => return Ok(()),
    };
    Err(Refusal(StatusCode::BAD_REQUEST, format!("{field}: {excess}; name the files with --files-from")))
}

fn glob(text: &str) -> Result<GlobMatcher, Refusal> {
    check_globs("match", &[text])?;
    let refuse = |reason: &dyn std::fmt::Display| Refusal(StatusCode::BAD_REQUEST, format!("match: {reason}"));
    let glob = GlobBuilder::new(text).literal_separator(true).build().map_err(|error| refuse(&error))?;
    // A set reports the globs that are too complex, where a matcher panics.
    globset::GlobSetBuilder::new().add(glob.clone()).build().map_err(|error| refuse(error.kind()))?;
    Ok(glob.compile_matcher())
}

/// Fails with the reason if a path is in no cached export.
pub(super) fn check_path(exports: &[Arc<Export>], path: &str) -> Result<(), Refusal> {
    resolve(exports, path, (0, 0)).map(drop)
}

/// The caches of the exports that these paths are in.
pub(super) fn sources_of(admin: &Admin, paths: &[String]) -> Vec<Arc<CachedSource>> {
    let tree = admin.server.namespace.tree();
    let paths = paths.iter().filter_map(|path| resolve(tree.exports(), path, (0, 0)).ok());
    let mut sources: Vec<_> = paths.map(|path| path.source).collect();
    sources.dedup_by(|one, other| Arc::ptr_eq(one, other));
    sources
}

/// The caches of the exports that have a recorded pin.
async fn pinned_sources(admin: &Admin) -> Vec<Arc<CachedSource>> {
    catch_up(admin).await;
    let tasks: Vec<Task> = admin
        .server
        .plane
        .read(|state| state.jobs().values().filter_map(|job| serde_json::from_slice(&job.definition.0).ok()).collect());
    tasks.iter().filter(|task| task.request.pin).flat_map(|task| sources_of(admin, &task.request.paths)).collect()
}

/// Brings this node's replica up to date. Without a quorum it has to do as it is.
pub(super) async fn catch_up(admin: &Admin) {
    let _ = tokio::time::timeout(Duration::from_secs(2), admin.server.plane.catch_up()).await;
}

/// Finds the export whose name is the longest prefix of `path`.
fn resolve(exports: &[Arc<Export>], path: &str, user: (u32, u32)) -> Result<ResolvedPath, Refusal> {
    let relative_to = |export: &Export| {
        let rest = path.strip_prefix(export.name.trim_end_matches('/'))?;
        (rest.is_empty() || rest.starts_with('/')).then(|| rest.to_owned())
    };
    let found = exports.iter().filter_map(|export| Some((export, relative_to(export)?)));
    let Some((export, relative)) = found.max_by_key(|(export, _)| export.name.len()) else {
        let mut names: Vec<&str> = exports.iter().take(EXPORTS_NAMED).map(|export| export.name.as_str()).collect();
        names.extend((exports.len() > EXPORTS_NAMED).then_some("…"));
        let reason = format!("{path} is not in any export; exports: {}", names.join(" "));
        return Err(Refusal(StatusCode::NOT_FOUND, reason));
    };
    let Some(Source::Cached(source)) = Source::of(&*export.volume) else {
        let reason =
            format!("{path}: export {} is a local directory ({}), which is not cached", export.name, export.url);
        return Err(Refusal(StatusCode::CONFLICT, reason));
    };
    Ok(ResolvedPath { source, user: squashed(export, user), label: path.into(), relative })
}

/// A user's credentials after the export's squashing.
fn squashed(export: &Export, (uid, gid): (u32, u32)) -> Credentials {
    let user = rpc::AuthSys { stamp: 0, machine_name: Opaque::default(), uid, gid, groups: List::default() };
    let address = std::net::Ipv4Addr::LOCALHOST.into();
    export.credentials(&Caller { address, credential: rpc::Credential::Sys(user), groups: None, shown: None })
}

struct Job {
    admin: Admin,
    verb: Verb,
    task: Task,
    selection: Selection,
    paths: Vec<ResolvedPath>,
    pattern: Option<GlobMatcher>,
    options: WarmOptions,
    verification: Option<Verification>,
    lines: mpsc::Sender<Line>,
    files: Option<mpsc::Sender<CheckedFile>>,
}

/// Runs a job until it completes, the client disconnects, or the node stops.
async fn run(job: Job, stop: CancellationToken, _permit: OwnedSemaphorePermit) {
    tokio::select! {
        () = report(&job) => {}
        () = job.lines.closed() => tracing::info!(verb = job.verb.name(), "command cancelled: the caller disconnected"),
        () = stop.cancelled() => {}
    }
}

async fn report(job: &Job) {
    let (tracker, started) = (Arc::<progress::Progress>::default(), Instant::now());
    // One cache serves all exports.
    let evicted = || {
        let stats = job.paths.first().map(|path| path.source.cache().stats()).unwrap_or_default();
        if stats.nvme.capacity > 0 { stats.nvme.evictions } else { stats.ram.evictions }
    };
    let evicted_before = evicted();
    let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
    let mut work = pin!(process_paths(job, &tracker));
    loop {
        tokio::select! {
            () = &mut work => break,
            _ = ticks.tick() => {
                let (totals, current) = tracker.now();
                // Drop the progress line if the reader is slow.
                let _ = job.lines.try_send(Line::Progress { totals, current });
            }
        }
    }
    let (totals, seconds) = (tracker.now().0, started.elapsed().as_secs_f64());
    let rate = totals.fetched_bytes as f64 / seconds.max(0.001);
    let evicted_chunks = evicted().saturating_sub(evicted_before);
    let report = Report { totals, failures: tracker.failures(), seconds, rate, evicted_chunks };
    let _ = job.lines.send(Line::Report(report)).await;
}

/// Runs the job on the paths, and sends each one's totals, stopping if the receiver is gone. All paths are warmed together.
/// Otherwise files are processed concurrently, and directories one at a time. Flushes the cache after a warm, pin or unpin job.
async fn process_paths(job: &Job, tracker: &Arc<progress::Progress>) {
    let (found, mut parts) = (targets(job).await, Vec::new());
    for (path, found) in job.paths.iter().zip(&found) {
        let progress = tracker.part();
        parts.push((select(job, path, found, &progress).await, progress));
    }
    if job.task.fetches(job.verb) && !job.task.metadata_only {
        let selected: Vec<_> =
            parts.iter().filter_map(|(target, progress)| Some((target.as_ref()?, progress))).collect();
        warm_all(&selected, &job.options).await;
    }
    let (parts, walk) = (&parts, &Semaphore::new(1));
    let process = |index: usize| async move {
        let ((target, progress), mut outlook) = (&parts[index], None);
        if let Some(target) = target {
            let _turn = if target.top.kind() == FileKind::Directory { walk.acquire().await.ok() } else { None };
            outlook = process_target(job, target, progress).await.map(Box::new);
        }
        Line::Path { path: job.paths[index].label.clone(), totals: progress.now().0, outlook }
    };
    // The rows of one path's files must not mix with another's.
    let concurrency = if job.task.request.files { 1 } else { job.options.parallel.unwrap_or(CONCURRENT_FILES) };
    let mut lines = futures_util::stream::iter(0..parts.len()).map(process).buffered(concurrency);
    while let Some(line) = lines.next().await {
        if job.lines.send(line).await.is_err() {
            return;
        }
    }
    let mut targets: Vec<_> = found.iter().flatten().collect();
    if job.task.pins_or_fetches(job.verb) && !job.task.metadata_only && !job.selection.with_copies {
        let targets: Vec<_> = targets.iter().map(|target| target.select(job.selection.clone())).collect();
        names::keep(&targets, job.options.pin, tracker).await;
    }
    if matches!(job.verb, Verb::Unpin | Verb::Evict) && targets.iter().any(|it| it.source.keeps_names()) {
        let pinned = pinned_sources(&job.admin).await;
        targets.retain(|target| !pinned.iter().any(|source| Arc::ptr_eq(source, &target.source)));
        targets.dedup_by_key(|target| target.above.as_ref().map(|above| above.key()));
        for target in &targets {
            target.select(Selection::default()).unpin_shared_names().await;
        }
    }
    if matches!(job.verb, Verb::Warm | Verb::Pin | Verb::Unpin)
        && let Some(path) = job.paths.first()
    {
        // Flush, so that fetched data and pins survive a restart after the reply. Store errors show in the metrics.
        let _ = path.source.cache().flush().await;
    }
}

/// Resolves the paths, those of one export together.
async fn targets(job: &Job) -> Vec<Result<Target, PathError>> {
    let mut targets = Vec::new();
    for paths in job.paths.chunk_by(|one, other| Arc::ptr_eq(&one.source, &other.source)) {
        let relative: Vec<_> = paths.iter().map(|path| decode_path(&path.relative)).collect();
        let found = paths[0].source.resolve_paths(&paths[0].user, &relative, job.selection.is_listed).await;
        targets.extend(paths.iter().zip(found).map(|(path, found)| {
            let name = path.relative.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
            found.map(|(top, above)| Target {
                source: path.source.clone(),
                user: path.user.clone(),
                top,
                above,
                name: decode_path(name).into(),
                label: path.label.clone(),
                pattern: job.pattern.clone(),
            })
        }));
    }
    targets
}

/// Selects a path's files or reports its error, and releases the pins of files that have left it.
async fn select<'a>(
    job: &Job,
    path: &ResolvedPath,
    found: &'a Result<Target, PathError>,
    progress: &progress::Progress,
) -> Option<SelectedTarget<'a>> {
    let (unpins, mut released) = (matches!(job.verb, Verb::Unpin | Verb::Evict), 0);
    let mut selected = found.as_ref().map(|target| target.select(job.selection.clone()));
    match &mut selected {
        Ok(target) if unpins || job.task.pins(job.verb) => released = target.release_stale_pins().await,
        Ok(_) => {}
        Err(error) => {
            let mut reason = error.to_string();
            // A pin may be running again by itself while its tree is being swapped.
            if unpins && error.is_missing() {
                released = path.source.release_pins_of(&path.label).await;
                reason += "; any files that were pinned by this path are unpinned";
            }
            progress.fail(path.label.clone(), reason);
        }
    }
    if released > 0 {
        tracing::info!(path = path.label, files = released, "unpinned files that have left the path");
    }
    selected.ok()
}

/// Does what remains after the warming.
async fn process_target(job: &Job, target: &SelectedTarget<'_>, tracker: &progress::Progress) -> Option<Outlook> {
    match job.verb {
        Verb::Warm if job.task.metadata_only => target.warm_metadata(tracker).await,
        Verb::Pin if job.task.request.no_warm => target.pin(true, tracker).await,
        Verb::Warm | Verb::Pin => {}
        Verb::Unpin => target.pin(false, tracker).await,
        Verb::Evict => target.evict(tracker).await,
        Verb::Check if job.task.request.files && job.files.is_none() => {
            let (rows, mut files) = mpsc::channel::<CheckedFile>(BUFFERED_LINES);
            let forward = async {
                while let Some(file) = files.recv().await {
                    if job.lines.send(Line::File(file.row)).await.is_err() {
                        return;
                    }
                }
            };
            let check = async {
                // Move the sender in: dropping it after the check ends the forwarding loop.
                let rows = rows;
                target.check(tracker, job.verification, Some(&rows)).await
            };
            return tokio::join!(check, forward).0;
        }
        Verb::Check => return target.check(tracker, job.verification, job.files.as_ref()).await,
    }
    None
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]
mod tests {
    use super::*;

    #[test]
    fn paths_and_globs_beyond_their_limits_are_refused() {
        let (longest, too_long) = ("/".repeat(LENGTH_MAX), "/".repeat(LENGTH_MAX + 1));
        let lists = [(&longest, 64, true), (&too_long, 1, false), (&longest, PATHS_MAX + 1, false)];
        for (text, count, is_accepted) in lists {
            let list = vec![text.clone(); count];
            assert_eq!([check_paths(&list).is_ok(), check_globs("exclude", &list).is_ok()], [is_accepted; 2]);
        }
    }

    #[test]
    fn globs_cross_directories_only_with_double_star() {
        for (pattern, path, matches) in [
            ("*.bin", "a.bin", true),
            ("*.bin", "d/a.bin", false),
            ("**/*.bin", "a.bin", true),
            ("**/*.bin", "d/e/a.bin", true),
            ("step-[0-9]?/*", "step-42/x", true),
            ("step-[0-9]?/*", "step-4/x", false),
            ("d/**", "d/e/f", true),
        ] {
            let matcher = glob(pattern).ok().unwrap();
            assert_eq!(matcher.is_match(path), matches, "{pattern} {path}");
        }
        assert!(glob("[").is_err());
    }

    #[test]
    fn task_extends_the_request_and_refuses_unknown_fields() {
        let task: Task = serde_json::from_str(r#"{"paths":["/a"],"exclude":["b"]}"#).unwrap();
        assert_eq!((task.request.paths.len(), task.exclude.len()), (1, 1));
        assert!(serde_json::from_str::<Task>(r#"{"paths":["/a"],"exclud":["b"]}"#).is_err());
        assert!(serde_json::from_value::<Request>(serde_json::to_value(Task::default()).unwrap()).is_ok());
    }

    #[test]
    fn progress_lines_round_trip() {
        let totals = Totals { files: 3, ..Totals::default() };
        let row = FileRow { path: "/x/f".into(), size: 9, ram_bytes: 9, nvme_bytes: 0 };
        for line in [
            Line::Progress { totals, current: "/x/d".into() },
            Line::File(row),
            Line::Path { path: "/x".into(), totals, outlook: Some(Box::default()) },
            Line::Report(Report { totals, seconds: 1.5, ..Report::default() }),
        ] {
            let text = serde_json::to_string(&line).unwrap();
            assert_eq!(serde_json::from_str::<Line>(&text).unwrap(), line, "{text}");
        }
    }
}

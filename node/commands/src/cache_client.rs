//! The client of the cache management API: sends a request and shows its progress, as a bar on a terminal and as plain
//! lines elsewhere. The commands format the results.

use std::{
    collections::HashSet,
    fs::File,
    io::{BufRead as _, BufReader, IsTerminal as _, Read as _},
    path::Path,
    sync::{
        atomic::{AtomicBool, Ordering},
        mpsc::{self, RecvTimeoutError},
    },
    time::{Duration, Instant},
};

use anyhow::Context as _;
use forebay_admin::{
    cache::{Line, PATHS_MAX, Report, Request, Task, Verb},
    cluster_jobs::{ClusterLine, ExtraLine},
};
use forebay_cache::manage::progress::{FAILURES_MAX, Failure, Totals};
use forebay_telemetry::text::escape;
use forebay_vfs::units::show_size;
use indicatif::{ProgressBar, ProgressStyle};

use super::{
    node::{Node, check_status},
    path_list::PathList,
};

/// The bytes of the paths in one request. JSON can make them six times as many, and a node takes 2 MiB.
const BATCH_BYTES: usize = 256 << 10;
/// Read timeout. A working node sends a line twice per second.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Time between two lines of progress where there is no terminal.
const PLAIN_PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum length of a response line.
const LINE_MAX: u64 = 4 << 20;
/// Response lines that are buffered before they are shown.
const BUFFERED_LINES: usize = 256;

/// The paths to act on.
#[derive(Debug, clap::Args)]
#[group(id = "path_arguments")]
pub(super) struct Paths {
    /// Files and directories as clients see them: /EXPORT/path/inside.
    #[arg(required_unless_present = "files_from", value_name = "PATH")]
    paths: Vec<String>,
    /// Read more paths from this file, one on each line or separated by NUL; - is standard input.
    #[arg(long, value_name = "FILE")]
    files_from: Option<std::path::PathBuf>,
}

/// Some of the paths, for one request.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) paths: Vec<String>,
    /// The entries of the list that are no paths.
    pub(super) failures: Vec<Failure>,
}

impl Paths {
    pub(super) fn is_list(&self) -> bool {
        self.files_from.is_some()
    }

    /// Calls `work` with the paths of the arguments and of the list, which is read meanwhile.
    pub(super) fn in_batches(&self, mut work: impl FnMut(Batch) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let name =
            self.files_from.as_deref().map(|name| if name == Path::new("-") { Path::new("/dev/stdin") } else { name });
        let unreadable = || name.map(Path::display).map(|name| name.to_string()).unwrap_or_default();
        let mut list =
            name.map(|name| File::open(name).and_then(PathList::new)).transpose().with_context(unreadable)?;
        let (mut arguments, mut is_first) = (self.paths.iter(), true);
        loop {
            let (mut batch, mut seen, mut bytes) = (Batch::default(), HashSet::new(), 0);
            while batch.paths.len() + batch.failures.len() < PATHS_MAX && bytes < BATCH_BYTES {
                let entry = match (arguments.next(), &mut list) {
                    (Some(path), _) => Some(Ok(path.clone())),
                    (None, list) => list.as_mut().map(PathList::next).transpose().with_context(unreadable)?.flatten(),
                };
                match entry {
                    Some(Ok(path)) if seen.contains(&path) => {}
                    Some(Ok(path)) => {
                        bytes += path.len();
                        seen.insert(path.clone());
                        batch.paths.push(path);
                    }
                    Some(Err(failure)) => batch.failures.push(failure),
                    None => break,
                }
            }
            if batch.paths.is_empty() && batch.failures.is_empty() {
                anyhow::ensure!(!is_first, "the list of paths is empty");
                return Ok(());
            }
            is_first = false;
            work(batch)?;
        }
    }
}

/// The files to act on, and the node to contact.
#[derive(Debug, clap::Args)]
pub struct Files {
    #[command(flatten)]
    paths: Paths,
    /// Only files whose path below PATH matches: `*`, `?` and `[…]` within a name, `**` across names.
    #[arg(long = "match", value_name = "GLOB")]
    pattern: Option<String>,
    /// Read the source as this user [default: root, or nobody if the export squashes root].
    #[arg(long, value_name = "N", requires = "gid")]
    uid: Option<u32>,
    /// The group of that user.
    #[arg(long, value_name = "N", requires = "uid")]
    gid: Option<u32>,
    #[command(flatten)]
    pub(super) node: Node,
    /// Print the node's response as JSON lines.
    #[arg(long)]
    pub(super) json: bool,
}

impl Files {
    /// A request for these paths.
    pub fn request(&self) -> Request {
        Request { paths: self.paths.paths.clone(), r#match: self.pattern.clone(), ..Request::default() }
    }

    /// Adds the user to a task.
    pub(super) fn with_user(&self, task: Task) -> Task {
        Task { uid: self.uid, gid: self.gid, ..task }
    }

    /// All paths, for a background job. It stops at more than such a job can have.
    pub(super) fn all_paths(&self) -> anyhow::Result<Vec<String>> {
        let (mut paths, mut bytes) = (Vec::new(), 0);
        self.paths.in_batches(|mut batch| {
            batch.failures.iter().for_each(print_failure);
            bytes += batch.paths.iter().map(String::len).sum::<usize>();
            paths.append(&mut batch.paths);
            check_background_size(paths.len(), bytes)
        })?;
        Ok(paths)
    }
}

/// A background job has at most this many parts. All jobs together may have 16 MiB, and half of that is left for pins and
/// other jobs.
const PARTS_MAX: usize = 128;
pub(super) const LIST_BYTES_MAX: usize = 8 << 20;

pub(super) fn check_background_size(paths: usize, bytes: usize) -> anyhow::Result<()> {
    anyhow::ensure!(
        paths <= PARTS_MAX * PATHS_MAX && bytes <= LIST_BYTES_MAX,
        "a background job takes at most {} paths and {} MiB; name their directories, or omit --background",
        PARTS_MAX * PATHS_MAX,
        LIST_BYTES_MAX >> 20
    );
    Ok(())
}

/// Files and directories to skip.
#[derive(Debug, clap::Args)]
pub(super) struct Exclude {
    /// Skip files and directories with this name, or with this path below PATH if GLOB has a `/`. May be repeated.
    #[arg(long, value_name = "GLOB")]
    exclude: Vec<String>,
}

impl Exclude {
    pub(super) fn task(&self, request: Request) -> Task {
        Task { request, exclude: self.exclude.clone(), ..Task::default() }
    }
}

/// Whether a command acts on all nodes.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(super) struct Scope {
    /// Act only on the contacted node, not on all nodes of its cluster.
    #[arg(long)]
    this_node: bool,
}

/// Runs a cache operation and returns its report. Rows go to `row`, or are printed as is with `--json`.
///
/// # Errors
/// The node is unreachable, rejects the request, or ends the response early.
pub(super) fn run_job(
    (verb, scope): (Verb, Scope),
    files: &Files,
    task: &Task,
    mut row: impl FnMut(ClusterLine),
) -> anyhow::Result<Report> {
    let (request, is_list) = (&task.request, files.paths.is_list());
    let parameters = if scope.this_node { String::new() } else { format!("&scope=cluster&estimate={}", !files.json) };
    let route = format!("/v1/{}?each={is_list}{parameters}", verb.name());
    let is_interrupted = super::signals::watch(&[tokio::signal::unix::SignalKind::interrupt()])?;
    let mut sum = Report::default();
    files.paths.in_batches(|Batch { paths, mut failures }| {
        let task = files.with_user(Task { request: Request { paths, ..request.clone() }, ..task.clone() });
        let outcome = match task.request.paths.is_empty() {
            true => Ok(Report::default()),
            false => run_batch((verb, &route), files, (&task, &is_interrupted), &mut failures, &mut row)?,
        };
        let report = match outcome {
            Ok(report) => report,
            Err(totals) => {
                eprintln!("interrupted after {}", progress_text(&sum.totals.plus(&totals)));
                if task.pins(verb) && !scope.this_node {
                    eprintln!(
                        "the pins that `forebay pin --list` shows are completed in the background; `forebay unpin` ends them"
                    );
                }
                std::process::exit(130);
            }
        };
        sum.totals = sum.totals.plus(&report.totals);
        sum.totals.failed += failures.len() as u64;
        sum.failures.extend(failures.into_iter().chain(report.failures).take(FAILURES_MAX.saturating_sub(sum.failures.len())));
        (sum.seconds, sum.evicted_chunks) = (sum.seconds + report.seconds, sum.evicted_chunks + report.evicted_chunks);
        Ok(())
    })?;
    sum.rate = sum.totals.fetched_bytes as f64 / sum.seconds.max(0.001);
    if let (Some(pattern), 0) = (&request.r#match, sum.totals.files) {
        eprintln!("warning: no file matches `{}`; to match in subdirectories, start it with **/", escape(pattern));
    }
    Ok(sum)
}

/// The report, or the totals so far if the command is interrupted. Adds the paths that the node leaves out to `refused`.
fn run_batch(
    (verb, route): (Verb, &str),
    files: &Files,
    (task, is_interrupted): (&Task, &AtomicBool),
    refused: &mut Vec<Failure>,
    mut row: impl FnMut(ClusterLine),
) -> anyhow::Result<Result<Report, Totals>> {
    let lines = send(route, &files.node, task)?;
    let (mut display, mut latest, mut received) =
        (ProgressDisplay::new(!files.json), Totals::default(), Instant::now());
    loop {
        if is_interrupted.load(Ordering::Relaxed) {
            display.finish();
            return Ok(Err(latest));
        }
        let text = match lines.recv_timeout(Duration::from_millis(100)) {
            Ok(line) => line?,
            Err(RecvTimeoutError::Timeout) if received.elapsed() < READ_TIMEOUT => continue,
            Err(RecvTimeoutError::Timeout) => {
                anyhow::bail!("no response from {} for {READ_TIMEOUT:?}", files.node.admin)
            }
            Err(RecvTimeoutError::Disconnected) => {
                anyhow::bail!(
                    "the response from {} ended early; the node may have stopped, see its log",
                    files.node.admin
                )
            }
        };
        received = Instant::now();
        if files.json {
            println!("{text}");
        }
        match serde_json::from_str(&text).context("cannot decode the node's response")? {
            ClusterLine::Own(Line::Progress { totals, current }) => {
                latest = totals;
                if !files.json {
                    display.progress(verb, &totals, &current);
                }
            }
            ClusterLine::Own(Line::Report(report)) => {
                display.finish();
                return Ok(Ok(report));
            }
            ClusterLine::Extra(ExtraLine::Warning { text }) => {
                display.suspend(|| eprintln!("warning: {}", escape(&text)))
            }
            ClusterLine::Extra(ExtraLine::Refused(failure)) => refused.push(failure),
            line if !files.json => display.suspend(|| row(line)),
            _ => {}
        }
    }
}

/// Sends the request and returns the response lines. A separate thread reads them, so that the caller can time out.
pub(super) fn send(
    route: &str,
    node: &Node,
    body: &impl serde::Serialize,
) -> anyhow::Result<mpsc::Receiver<anyhow::Result<String>>> {
    let post = node.action_request(minreq::post, route)?.with_header("Content-Type", "application/json");
    let (post, admin) = (post.with_body(serde_json::to_string(body)?), node.admin);
    let connect = move || {
        let reply = post.send_lazy().with_context(|| format!("cannot reach a node at {admin}; is it running?"))?;
        let code = reply.status_code;
        // The response blocks until a whole buffer is full, so a larger one would hold progress back.
        let mut reader = BufReader::with_capacity(1, reply);
        check_status(code, &mut reader).map(|()| reader)
    };
    let (sender, receiver) = mpsc::sync_channel(BUFFERED_LINES);
    std::thread::spawn(move || {
        let mut reader = match connect() {
            Ok(reader) => reader,
            Err(error) => return drop(sender.send(Err(error))),
        };
        loop {
            let mut line = String::new();
            let read = (&mut reader).take(LINE_MAX).read_line(&mut line);
            let line = match read {
                Ok(0) => return,
                Ok(_) => Ok(line.trim_end().to_owned()),
                Err(error) => Err(anyhow::Error::from(error).context("lost the connection to the node")),
            };
            let failed = line.is_err();
            if sender.send(line).is_err() || failed {
                return;
            }
        }
    });
    Ok(receiver)
}

fn progress_text(totals: &Totals) -> String {
    let (done, all) = (show_size(totals.done_bytes), show_size(totals.bytes));
    format!("{}/{} files, {done} of {all}", totals.done_files, totals.files)
}

/// The progress display.
pub(super) struct ProgressDisplay {
    bar: Option<ProgressBar>,
    last: Instant,
}

impl ProgressDisplay {
    pub(super) fn new(may_draw: bool) -> Self {
        let bar = (may_draw && std::io::stderr().is_terminal()).then(|| {
            let style = ProgressStyle::with_template("{spinner} [{bar:24}] {prefix}  {wide_msg}");
            // The template is constant. Should it be invalid, the default style will do.
            let style = style.unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("=> ");
            ProgressBar::new(0).with_style(style)
        });
        Self { bar, last: Instant::now() }
    }

    pub(super) fn progress(&mut self, verb: Verb, totals: &Totals, current: &str) {
        let sums = progress_text(totals);
        match &self.bar {
            Some(bar) => {
                bar.set_length(totals.bytes.max(1));
                bar.set_position(totals.done_bytes.min(totals.bytes));
                bar.set_prefix(sums);
                bar.set_message(escape(current).into_owned());
                bar.tick();
            }
            None if self.last.elapsed() >= PLAIN_PROGRESS_INTERVAL => {
                self.last = Instant::now();
                eprintln!("{}: {sums}, at {}", verb.name(), escape(current));
            }
            None => {}
        }
    }

    /// Prints something else while a bar is shown.
    fn suspend(&self, print: impl FnOnce()) {
        match &self.bar {
            Some(bar) => bar.suspend(print),
            None => print(),
        }
    }

    pub(super) fn finish(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

pub(super) fn print_failure(failure: &Failure) {
    eprintln!("{}: {}", escape(&failure.path), escape(&failure.reason));
}

/// Prints the failures.
///
/// # Errors
/// There was at least one failure.
pub(crate) fn check_failures(report: &Report) -> anyhow::Result<()> {
    report.failures.iter().for_each(print_failure);
    let (failed, listed) = (report.totals.failed, report.failures.len() as u64);
    match failed {
        0 => Ok(()),
        failed if failed > listed => anyhow::bail!("{failed} failed; the first {listed} are listed above"),
        failed => anyhow::bail!("{failed} failed, listed above"),
    }
}

/// A suffix for a summary that counts files that disappeared, if any did.
pub(crate) fn vanished_suffix(totals: &Totals) -> String {
    match totals.vanished {
        0 => String::new(),
        count => format!(", {count} disappeared during the operation"),
    }
}

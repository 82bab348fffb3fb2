//! The client of the cache management API: sends a request and shows its progress, as a bar on a terminal and as plain
//! lines elsewhere. The commands format the results.

use std::{
    io::{BufRead as _, BufReader, IsTerminal as _, Read as _},
    sync::mpsc::{self, RecvTimeoutError},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use indicatif::{ProgressBar, ProgressStyle};

use super::node::{Node, check_status};
use crate::admin::cache::Line;
use crate::admin::cache::Report;
use crate::admin::cache::Request;
use crate::admin::cache::Verb;
use crate::admin::doctor::diagnose::bytes;
use forebay_cache::manage::tally::Totals;

/// Read timeout. A working node sends a line twice per second.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Time between two lines of progress where there is no terminal.
const PLAIN_PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum length of a response line.
const LINE_MAX: u64 = 4 << 20;
/// Response lines that are buffered before they are shown.
const BUFFERED_LINES: usize = 256;

/// The files to act on, and the node to contact.
#[derive(Debug, clap::Args)]
pub struct Files {
    /// Files and directories as clients see them: /EXPORT/path/inside.
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
    /// Only files whose path below PATH matches: `*`, `?` and `[…]` within a name, `**` across names.
    #[arg(long = "match", value_name = "GLOB")]
    pattern: Option<String>,
    #[command(flatten)]
    node: Node,
    /// Print the node's response as JSON lines.
    #[arg(long)]
    json: bool,
}

impl Files {
    /// A request for these paths.
    pub fn request(&self) -> Request {
        Request { paths: self.paths.clone(), r#match: self.pattern.clone(), ..Request::default() }
    }
}

/// Runs a cache operation on a node and returns its report. Rows go to `row`, or are printed as is with `--json`.
///
/// # Errors
/// The node is unreachable, rejects the request, or ends the response early.
pub fn run_job(verb: Verb, files: &Files, request: &Request, mut row: impl FnMut(Line)) -> anyhow::Result<Report> {
    let lines = send(verb, &files.node, request)?;
    let mut display = ProgressDisplay::new(!files.json && std::io::stderr().is_terminal());
    loop {
        let text = match lines.recv_timeout(READ_TIMEOUT) {
            Ok(line) => line?,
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
        if files.json {
            println!("{text}");
        }
        match serde_json::from_str(&text).context("cannot decode the node's response")? {
            Line::Progress { totals, current } if !files.json => display.progress(verb, &totals, &current),
            Line::Progress { .. } => {}
            Line::Report(report) => {
                display.finish();
                return Ok(report);
            }
            line if !files.json => display.suspend(|| row(line)),
            _ => {}
        }
    }
}

/// Sends the request and returns the response lines. A separate thread reads them, so that the caller can time out.
fn send(verb: Verb, node: &Node, request: &Request) -> anyhow::Result<mpsc::Receiver<anyhow::Result<String>>> {
    let body = serde_json::to_string(request)?;
    let post = node
        .action_request(minreq::post, &format!("/v1/{}", verb.name()))?
        .with_header("Content-Type", "application/json");
    let reply = post.with_body(body).send_lazy();
    let reply = reply.with_context(|| format!("cannot reach a node at {}; is it running?", node.admin))?;
    let code = reply.status_code;
    let mut reader = BufReader::new(reply);
    check_status(code, &mut reader)?;
    let (sender, receiver) = mpsc::sync_channel(BUFFERED_LINES);
    std::thread::spawn(move || {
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

/// The progress display.
struct ProgressDisplay {
    bar: Option<ProgressBar>,
    last: Instant,
}

impl ProgressDisplay {
    fn new(terminal: bool) -> Self {
        let bar = terminal.then(|| {
            let style = ProgressStyle::with_template("{spinner} [{bar:24}] {prefix}  {wide_msg}");
            // The template is constant. Should it be invalid, the default style will do.
            let style = style.unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("=> ");
            ProgressBar::new(0).with_style(style)
        });
        Self { bar, last: Instant::now() }
    }

    fn progress(&mut self, verb: Verb, totals: &Totals, current: &str) {
        let (done, all) = (bytes(totals.done_bytes as f64), bytes(totals.bytes as f64));
        let sums = format!("{}/{} files, {done} of {all}", totals.done_files, totals.files);
        match &self.bar {
            Some(bar) => {
                bar.set_length(totals.bytes.max(1));
                bar.set_position(totals.done_bytes.min(totals.bytes));
                bar.set_prefix(sums);
                bar.set_message(current.to_owned());
                bar.tick();
            }
            None if self.last.elapsed() >= PLAIN_PROGRESS_INTERVAL => {
                self.last = Instant::now();
                eprintln!("{}: {sums}, at {current}", verb.name());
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

    fn finish(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// Prints the failures.
///
/// # Errors
/// There was at least one failure.
pub fn check_failures(report: &Report) -> anyhow::Result<()> {
    for failure in &report.failures {
        eprintln!("{}: {}", failure.path, failure.reason);
    }
    let (failed, listed) = (report.totals.failed, report.failures.len() as u64);
    match failed {
        0 => Ok(()),
        failed if failed > listed => anyhow::bail!("{failed} failed; the first {listed} are listed above"),
        failed => anyhow::bail!("{failed} failed, listed above"),
    }
}

/// A suffix for a summary that counts files that disappeared, if any did.
pub fn vanished_suffix(totals: &Totals) -> String {
    match totals.vanished {
        0 => String::new(),
        count => format!(", {count} disappeared during the operation"),
    }
}

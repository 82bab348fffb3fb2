//! `forebay trace`.

mod summary;

use std::{
    collections::{HashMap, HashSet},
    fs::File,
    io::{BufWriter, Write as _},
    path::PathBuf,
    sync::{atomic::Ordering::Relaxed, mpsc::RecvTimeoutError},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use forebay_admin::trace::TraceLine;
use forebay_server::calls::record::{CallFilter, CallRecord, ClientPattern};
use forebay_telemetry::{path_text::decode_path, text::escape};
use forebay_vfs::units;
use tokio::signal::unix::SignalKind;

use self::summary::Summary;
use super::{cache_client::send, node::Node};

const EXAMPLES: &str = "\
Examples:
  forebay trace --client render7
  forebay trace --uid 1042 --summary --for 1m
  forebay trace --path /shots/sq010 --json
  forebay trace --client render7 --summary --save-files frame.list && forebay warm --files-from frame.list

Shows the calls that all nodes answer, until Ctrl-C. It needs the admin token, or a node on this machine. If the output is
read too slowly, records are dropped and counted; clients never wait for it.
Exit status: 0 success, 1 the node is unreachable or refuses, 2 invalid arguments.";

/// A working node sends a line at least every few seconds.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How long the records that are on their way are awaited at the end.
const FLUSH_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// Only the calls of this address, network or host name.
    #[arg(long)]
    client: Option<String>,
    /// Only the calls of this user ID.
    #[arg(long, value_name = "N", visible_alias = "user", value_parser = user_id)]
    uid: Option<u32>,
    /// Only the calls for this file, or in this directory, as clients see it.
    #[arg(long, value_parser = absolute)]
    path: Option<String>,
    /// Stop after this time, such as 30s or 5m.
    #[arg(long = "for", value_name = "TIME", value_parser = units::duration)]
    duration: Option<Duration>,
    /// Print only where the time went, at the end.
    #[arg(long, conflicts_with = "json")]
    summary: bool,
    /// Write the files that were read to this list, for `forebay warm --files-from`.
    #[arg(long, value_name = "FILE")]
    save_files: Option<PathBuf>,
    #[command(flatten)]
    node: Node,
    /// Print JSON lines.
    #[arg(long)]
    json: bool,
}

fn user_id(text: &str) -> Result<u32, &'static str> {
    text.parse().map_err(|_| "expected a numeric user ID, as `id -u NAME` prints it on a client")
}

fn absolute(text: &str) -> Result<String, &'static str> {
    text.starts_with('/')
        .then(|| text.into())
        .ok_or("expected a path that begins with an export name, such as /data/models")
}

pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let Arguments { client, uid, path, node, .. } = arguments;
    let is_interrupted = super::signals::watch(&[SignalKind::interrupt(), SignalKind::terminate()])?;
    let filter = CallFilter { client: client.as_deref().map(ClientPattern::from), uid: *uid, path: path.clone() };
    let lines = send("/v1/trace", node, &filter)?;
    let (mut summary, mut files, mut result) = (Summary::default(), None, Ok(()));
    let (mut began, mut ended, mut received, mut rounds_left) = (None::<Instant>, None::<Instant>, Instant::now(), 3);
    while rounds_left > 0 && ended.is_none_or(|at| at.elapsed() < FLUSH_MAX) {
        if is_interrupted.load(Relaxed) || began.zip(arguments.duration).is_some_and(|(at, time)| at.elapsed() >= time)
        {
            ended.get_or_insert_with(Instant::now);
        }
        let text = match lines.recv_timeout(Duration::from_millis(100)) {
            Ok(Ok(text)) => text,
            Err(RecvTimeoutError::Timeout) if received.elapsed() < SILENCE_MAX => continue,
            Ok(Err(error)) if began.is_none() => return Err(error),
            Ok(Err(_)) | Err(_) => {
                result = Err(anyhow::anyhow!("the trace has ended early, because {} does not respond", node.admin));
                break;
            }
        };
        received = Instant::now();
        let line = serde_json::from_str(&text).context("cannot decode the node's response")?;
        if began.is_none() {
            files = arguments.save_files.as_ref().map(FileList::create).transpose()?;
            began = Some(received);
            eprintln!("tracing; Ctrl-C ends it");
        }
        if arguments.json && matches!(line, TraceLine::Call(_) | TraceLine::Lost { .. }) {
            println!("{text}");
        }
        match line {
            TraceLine::Call(record) => {
                files.iter_mut().try_for_each(|files| files.add(&record))?;
                match (arguments.summary, arguments.json) {
                    (true, _) => summary.add(&record),
                    (_, false) => println!("{}", escape(&row(&record))),
                    (_, true) => {}
                }
            }
            TraceLine::Cause { export, cause, description, remedy } => {
                summary.explain((export, cause), description, remedy)
            }
            TraceLine::Lost { records } => {
                eprintln!("warning: {records} records were lost, because they were read too slowly")
            }
            TraceLine::Warning { text } => eprintln!("warning: {}", escape(&text)),
            TraceLine::Current => rounds_left -= u32::from(ended.is_some()),
        }
    }
    if arguments.summary {
        print!("{}", summary.render());
    }
    files.map(FileList::finish).transpose()?;
    result
}

fn row(record: &CallRecord) -> String {
    let CallRecord { node, client, operation, result, .. } = record;
    let (seconds, micros) = (record.time_us / 1_000_000 % 86_400, record.time_us % 1_000_000);
    let mut text = format!(
        "{:02}:{:02}:{:02}.{micros:06}Z  node {node}  {client}  ",
        seconds / 3600,
        seconds / 60 % 60,
        seconds % 60
    );
    text += &record.uid.map_or_else(|| record.host.clone(), |uid| format!("uid {uid}"));
    text += &format!("  {operation:<9} {result:<6} {:>9.3} ms", record.duration_us as f64 / 1e3);
    text.extend(record.tier.iter().map(|tier| format!("  from={tier}")));
    text.extend(record.waited_for.iter().map(|cause| format!("  wait={cause}")));
    text.extend(record.offset.zip(record.length).map(|range| match range {
        (offset, u64::MAX) => format!("  {offset}-end"),
        (offset, length) => format!("  {offset}+{length}"),
    }));
    text.extend(record.path.iter().map(|path| format!("  {path}")));
    text.extend(record.file_id.filter(|_| !record.is_path_known).map(|id| format!(" (file ID {id})")));
    text.extend(record.new_path.iter().map(|path| format!(" -> {path}")));
    text
}

/// The files that were read, each written once as it is first seen. NUL separates them, since a name may have any other byte.
struct FileList {
    name: PathBuf,
    output: BufWriter<File>,
    saved: HashSet<String>,
    /// By export and file ID, whether a node has known the path.
    is_named: HashMap<(String, Option<u64>), bool>,
}

impl FileList {
    fn create(name: &PathBuf) -> anyhow::Result<Self> {
        let output = BufWriter::new(File::create(name).with_context(|| format!("cannot create {}", name.display()))?);
        Ok(Self { name: name.clone(), output, saved: HashSet::new(), is_named: HashMap::new() })
    }

    fn add(&mut self, record: &CallRecord) -> anyhow::Result<()> {
        // A pNFS client reads at other nodes than the one that knows the path.
        let is_read = record.operation.starts_with("READ") || record.operation == "LAYOUTGET";
        let path = record.path.as_ref().filter(|_| is_read && record.offset.is_some() && record.result == "OK");
        let Some(path) = path else { return Ok(()) };
        *self.is_named.entry((record.export.clone(), record.file_id)).or_default() |= record.is_path_known;
        if record.is_path_known && self.saved.insert(path.clone()) {
            let entry = [decode_path(path), vec![0]].concat();
            self.output.write_all(&entry).with_context(|| format!("cannot write {}", self.name.display()))?;
        }
        Ok(())
    }

    fn finish(mut self) -> anyhow::Result<()> {
        self.output.flush().with_context(|| format!("cannot write {}", self.name.display()))?;
        eprintln!("{} files are listed in {}", self.saved.len(), escape(&self.name.to_string_lossy()));
        if let unnamed @ 1.. = self.is_named.values().filter(|is_named| !**is_named).count() {
            eprintln!("warning: the nodes do not know the paths of {unnamed} more; trace the job on a new mount");
        }
        Ok(())
    }
}

//! The differential test: seeded everyday work on kernel clients, through Forebay and on a direct mount of Linux's
//! server. `docs/internals/chaos.md` describes it.
//!
//! The Python files in this directory generate and execute the work, and check its results. This module gives them a filer guest, a
//! client guest, and the nodes between the two.

mod nodes;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;

use self::nodes::Nodes;
use crate::{
    harness::INTERRUPTED,
    lab::{
        self,
        kernel::Kernel,
        kernel_client::{Guest, KernelClient},
        net::Net,
        server::forebay_binary,
    },
};

/// The Python files and `filer.sh`.
const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/differential");
const CLIENT: &str = "python3 -B /run/lab/main.py client /run/lab/sequences $ADDRESSES\n";
/// The further addresses of the client guest, outside the range that [`Net`] gives to guests.
const SPARE_ADDRESSES: &str = "10.71.0.9 10.71.0.8";
/// The client guest's exit status if it found a difference.
const DIFFERENT: i32 = 3;
/// Ends a run whose guest has stopped. The client guest reports a step that hangs long before that.
const RUN_TIMEOUT: Duration = Duration::from_secs(1800);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What a run carries out.
#[derive(Clone, Debug)]
pub enum Work {
    /// The sequences and settings that a seed generates.
    Seed(u64),
    /// The script that a failure printed.
    Script(String),
    /// Shorter variants of such a script.
    Variants(String),
}

/// The result of one run.
#[derive(Clone, Debug)]
pub struct Report {
    pub has_differences: bool,
    /// Each difference with the script that repeats it, and a last line that counts the comparisons.
    pub text: String,
}

impl Report {
    /// The kind of each difference, by which `chaos/known-differences.txt` lists it.
    pub fn kinds(&self) -> impl Iterator<Item = &str> {
        self.text.lines().filter_map(|line| line.strip_prefix("kind: "))
    }
}

/// What a script needs of the lab: a kernel, and the exports of each kind of node.
#[derive(Debug, Deserialize)]
struct Plan {
    kernel: String,
    standalone: Vec<String>,
    cluster: Vec<String>,
    /// The exports of a node whose sources are the other nodes.
    tier: Vec<String>,
}

/// Runs the test against `binary`, by default the `forebay` of the same build. Unless it passes, the nodes' logs are
/// copied to `logs`.
///
/// # Errors
/// Fails if the script is malformed, if a guest or a node does not start, or if too little was compared.
pub fn run(work: &Work, binary: Option<&Path>, logs: Option<&Path>) -> Result<Report> {
    let binary = binary.map(PathBuf::from).map_or_else(forebay_binary, Ok)?;
    let dir = tempfile::Builder::new().prefix("forebay-differential-").tempdir()?;
    let sources = python_sources()?;
    sources.iter().try_for_each(|(name, text)| fs::write(dir.path().join(name), text))?;
    let script = write_script(work, dir.path())?;
    let net = Net::create()?;
    // The filer must outlast a client on an emulated machine.
    let filer = fs::read_to_string(Path::new(SOURCES).join("filer.sh")).context(SOURCES)?;
    let mut filer = guest(&filer, &sources).file_server().memory_mb(1536).limit(RUN_TIMEOUT * 5).boot(&net)?;
    let (filer_address, node_addresses) = (filer.address().to_string(), nodes::addresses());
    let arguments = ["plan", "sequences", &filer_address].into_iter().chain(node_addresses.iter().map(String::as_str));
    let plan = python(dir.path(), &arguments.collect::<Vec<_>>())?;
    let plan: Plan = serde_json::from_str(&plan).context("reading the plan")?;
    filer.wait_for("MARK serving")?;

    let addresses = format!("{filer_address} {SPARE_ADDRESSES} {}", node_addresses.join(" "));
    let mut client = guest(CLIENT, &sources).file("sequences", &script).variable("ADDRESSES", addresses).memory_mb(768);
    match plan.kernel.as_str() {
        "6.1" => {}
        "6.12" => client = client.kernel(Kernel::V6_12),
        other => bail!("the script asks for the kernel {other}: expected 6.1 or 6.12"),
    }
    let mut client = client.limit(RUN_TIMEOUT).boot(&net)?;
    client.wait_for("MARK prepared")?;

    let mut nodes = Nodes::new(&net, &binary, dir.path());
    let result = nodes.start(&plan).and_then(|()| conduct(client, &mut nodes));
    if let Some(logs) = logs.filter(|_| !result.as_ref().is_ok_and(|report| !report.has_differences)) {
        nodes.save_logs(logs)?;
    }
    result
}

/// Lets the client guest work, and returns its report.
fn conduct(mut client: Guest<'_>, nodes: &mut Nodes<'_>) -> Result<Report> {
    client.signal("serving")?;
    let (started, mut served) = (Instant::now(), 0);
    while !client.has_ended() && started.elapsed() < RUN_TIMEOUT {
        ensure!(!INTERRUPTED.load(Ordering::Relaxed), "interrupted");
        nodes.check_running()?;
        let console = client.console();
        let lines = console.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        for request in lines.filter_map(|line| line.strip_prefix("MARK request ")).skip(served) {
            serve(request, &client, nodes).with_context(|| format!("the client guest's request {request:?}"))?;
            served += 1;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    let outcome = client.wait()?;
    match (outcome.status, outcome.output.split_once("MARK report\n")) {
        (0 | DIFFERENT, Some((_, text))) => Ok(Report { has_differences: outcome.status != 0, text: text.to_owned() }),
        (status, _) => bail!("the client guest ended with status {status}:\n{}", outcome.output),
    }
}

/// Does what an operator would, for the client guest.
fn serve(request: &str, client: &Guest<'_>, nodes: &mut Nodes<'_>) -> Result<()> {
    let (number, action) = request.split_once(' ').context("no action")?;
    match action.split(' ').collect::<Vec<_>>()[..] {
        ["refresh", node, path] => nodes.refresh(node.parse()?, path)?,
        ["drain", node] => nodes.drain(node.parse()?).and_then(|()| nodes.start_again(node.parse()?))?,
        ["kill", node] => nodes.kill(node.parse()?)?,
        ["start", node] => nodes.start_again(node.parse()?)?,
        _ => bail!("expected refresh, drain, kill or start"),
    }
    client.signal(&format!("done-{number}"))
}

/// The names and texts of the Python files.
fn python_sources() -> Result<Vec<(String, String)>> {
    let mut sources = Vec::new();
    for entry in fs::read_dir(SOURCES).context(SOURCES)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.ends_with(".py") && !name.starts_with("test_") {
            sources.push((name, fs::read_to_string(entry.path())?));
        }
    }
    Ok(sources)
}

/// Puts the script, as `sequences`, beside the Python files in `dir`, and returns it.
fn write_script(work: &Work, dir: &Path) -> Result<String> {
    let script = match work {
        Work::Seed(seed) => python(dir, &["generate", &seed.to_string()])?,
        Work::Script(script) => script.clone(),
        Work::Variants(script) => {
            fs::write(dir.join("original"), script)?;
            python(dir, &["shrink", "original"])?
        }
    };
    fs::write(dir.join("sequences"), &script)?;
    Ok(script)
}

fn python(dir: &Path, arguments: &[&str]) -> Result<String> {
    lab::run(Command::new("python3").current_dir(dir).args(["-B", "main.py"]).args(arguments))
}

fn guest(script: &str, sources: &[(String, String)]) -> KernelClient {
    sources.iter().fold(KernelClient::new(script), |guest, (name, text)| guest.file(name, text))
}

//! `forebay pin` and `forebay unpin`.

use forebay_admin::{
    cache::{Request, Task, Verb},
    cluster_jobs::{ClusterLine, ExtraLine},
};

use super::{
    cache_client::{Exclude, Files, Scope, check_failures, run_job, vanished_suffix},
    warm,
};
use forebay_telemetry::text::escape;

const PIN_EXAMPLES: &str = "\
Examples:
  forebay pin /models/base
  forebay pin /data --match '**/index.bin' --no-warm
  forebay pin --list

Pinned files stay on NVMe, also across restarts, until `forebay unpin` or `forebay evict`. In a cluster each node
pins the part that it owns, and the pin is applied again when nodes come and go. Files that are created later are not
pinned until then. Data that is not cached is fetched, unless --no-warm is given.
Exit status: 0 all files are pinned, 1 some are not (they are listed), 2 invalid arguments.";

const UNPIN_EXAMPLES: &str = "\
Examples:
  forebay unpin /models/base

The data stays cached until it is evicted.
Exit status: 0 all files were unpinned, 1 some could not be unpinned (they are listed), 2 invalid arguments.";

/// Arguments of `pin`.
#[derive(Debug, clap::Args)]
#[command(after_help = PIN_EXAMPLES, mut_arg("paths", |paths| paths.required_unless_present("list")))]
pub struct PinArguments {
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    exclude: Exclude,
    #[command(flatten)]
    scope: Scope,
    /// List the pins.
    #[arg(long, conflicts_with_all = ["paths", "files_from", "this_node"])]
    list: bool,
    /// Concurrent calls to the source, of all nodes together [default: as many as fill the link].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    parallel: Option<u16>,
    /// Do not fetch missing data; it is pinned once it is cached.
    #[arg(long, conflicts_with = "parallel")]
    no_warm: bool,
}

/// Arguments of `unpin`.
#[derive(Debug, clap::Args)]
#[command(after_help = UNPIN_EXAMPLES)]
pub struct UnpinArguments {
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    scope: Scope,
}

/// Pins files.
pub fn pin(arguments: &PinArguments) -> anyhow::Result<()> {
    if arguments.list {
        return super::jobs::list(&arguments.files.node, arguments.files.json, true);
    }
    let parallel = arguments.parallel.map(usize::from);
    let request = Request { parallel, no_warm: arguments.no_warm, ..arguments.files.request() };
    let task = arguments.exclude.task(request);
    let report = run_job((Verb::Pin, arguments.scope), &arguments.files, &task, warm::print_row)?;
    if arguments.no_warm {
        let totals = &report.totals;
        eprintln!("{} of {} files pinned{}", totals.pinned_files, totals.files, vanished_suffix(totals));
    } else {
        eprintln!("{}", warm::summary(&report));
    }
    check_failures(&report)
}

/// Unpins files.
pub fn unpin(arguments: &UnpinArguments) -> anyhow::Result<()> {
    let task = Task { request: arguments.files.request(), ..Task::default() };
    let report = run_job((Verb::Unpin, arguments.scope), &arguments.files, &task, |line| {
        if let ClusterLine::Extra(ExtraLine::Node { node, path, totals }) = line {
            eprintln!("node {node}: {} files unpinned in {}", totals.pinned_files, escape(&path));
        }
    })?;
    let totals = &report.totals;
    eprintln!("{} of {} files unpinned{}", totals.pinned_files, totals.files, vanished_suffix(totals));
    check_failures(&report)
}

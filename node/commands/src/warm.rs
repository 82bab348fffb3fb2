//! `forebay warm`.

use forebay_admin::{
    cache::{Report, Request, Task, Verb},
    cluster_jobs::{ClusterLine, ExtraLine},
    doctor::diagnose::bytes,
};
use forebay_telemetry::text::escape;
use forebay_vfs::units::show_size;

use super::cache_client::{Exclude, Files, Scope, check_failures, run_job, vanished_suffix};

const EXAMPLES: &str = "\
Examples:
  forebay warm /models/llama-70b
  forebay warm /data/train --match '**/*.tar' --parallel 64
  forebay warm /tools --exclude .git --metadata-only
  forebay warm /shots/sq010 --background sq010
  forebay warm /data/index --pin

The command lists the files, prints their size, and then fetches what is not cached at the source's current version.
In a cluster each node fetches the part that it owns. Ctrl-C stops the command; fetched data stays cached.
Exit status: 0 all files are cached, 1 some are not (they are listed), 2 invalid arguments.";

/// Arguments.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    exclude: Exclude,
    #[command(flatten)]
    scope: Scope,
    /// Concurrent calls to the source, of all nodes together [default: as many as fill the link].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    parallel: Option<u16>,
    /// Also pin the files, which exempts them from eviction from NVMe.
    #[arg(long)]
    pin: bool,
    /// Fetch only listings and attributes, and print the size of the files.
    #[arg(long, conflicts_with = "pin")]
    metadata_only: bool,
    /// Return at once, and let the cluster run a job with this name; see `forebay jobs`.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["this_node", "json"])]
    background: Option<String>,
}

/// Fetches files into the cache.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let Arguments { files, metadata_only, .. } = arguments;
    let request = Request { parallel: arguments.parallel.map(usize::from), pin: arguments.pin, ..files.request() };
    let mut task = Task { metadata_only: *metadata_only, ..arguments.exclude.task(request) };
    if let Some(name) = &arguments.background {
        task.request.paths = files.all_paths()?;
        return super::jobs::add(&files.node, name, &files.with_user(task));
    }
    let report = run_job((Verb::Warm, arguments.scope), files, &task, print_row)?;
    if *metadata_only {
        let (totals, size) = (&report.totals, show_size(report.totals.bytes));
        eprintln!("{} files, {size}, in {} directories; no data was fetched", totals.files, totals.directories);
    } else {
        eprintln!("{}", summary(&report));
    }
    check_failures(&report)
}

/// Prints the estimate and the part of each node.
pub(super) fn print_row(line: ClusterLine) {
    match line {
        ClusterLine::Extra(ExtraLine::Estimate { files, bytes: size, cache_bytes }) => {
            let verdict = if size > cache_bytes { "; they do not all fit, unless they are sparse" } else { "" };
            eprintln!("found {files} files, {}, for a cache of {}{verdict}", show_size(size), show_size(cache_bytes));
        }
        ClusterLine::Extra(ExtraLine::Node { node, path, totals }) if totals.bytes > 0 => {
            let (size, fetched) = (show_size(totals.bytes), show_size(totals.fetched_bytes));
            eprintln!("node {node}: owns {size} of {}, fetched {fetched}", escape(&path));
        }
        _ => {}
    }
}

/// Summarises a warm operation.
pub fn summary(report: &Report) -> String {
    let totals = &report.totals;
    let mut text = format!(
        "{} files, {}: {} files ({}) already cached, {} files ({}) fetched in {:.1} s, {}/s{}",
        totals.files,
        show_size(totals.bytes),
        totals.present_files,
        show_size(totals.present_bytes),
        totals.fetched_files,
        show_size(totals.fetched_bytes),
        report.seconds,
        bytes(report.rate),
        vanished_suffix(totals)
    );
    if totals.pinned_files > 0 {
        text += &format!(", {} pinned", totals.pinned_files);
    }
    text.extend(report.overflow().map(|overflow| format!("\n{overflow}")));
    text
}

//! `forebay evict`.

use forebay_admin::{
    cache::{Task, Verb},
    cluster_jobs::{ClusterLine, ExtraLine},
};
use forebay_vfs::units::show_size;

use super::cache_client::{Files, Scope, check_failures, run_job, vanished_suffix};
use forebay_telemetry::text::escape;

const EXAMPLES: &str = "\
Examples:
  forebay evict /data/old-run
  forebay evict /data --match 'tmp-*/**'

Removes data, names, attributes and listings from the cache, and unpins the files. The source is not modified.
Exit status: 0 all files were evicted, 1 some could not be evicted (they are listed), 2 invalid arguments.";

/// Arguments.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    scope: Scope,
}

/// Evicts files from the caches of all nodes, or of one.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let task = Task { request: arguments.files.request(), ..Task::default() };
    let report = run_job((Verb::Evict, arguments.scope), &arguments.files, &task, |line| {
        if let ClusterLine::Extra(ExtraLine::Node { node, path, totals }) = line {
            eprintln!("node {node}: {} evicted from {}", show_size(totals.removed_bytes), escape(&path));
        }
    })?;
    let totals = &report.totals;
    let (chunks, removed) = (totals.removed_chunks, show_size(totals.removed_bytes));
    eprintln!("{} files: {chunks} chunks, {removed} evicted{}", totals.files, vanished_suffix(totals));
    check_failures(&report)
}

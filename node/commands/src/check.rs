//! `forebay check`.

use forebay_admin::{
    cache::{Line, Request, Task, Verb},
    cluster_jobs::{ClusterLine, ExtraLine},
    file_rows::ClusterFile,
};
use forebay_cache::manage::{
    FileRow,
    outlook::{Gaps, Outlook},
    progress::Totals,
};
use forebay_telemetry::text::escape;
use forebay_vfs::units::show_size;

use super::{
    cache_client::{Exclude, Files, Scope, check_failures, run_job},
    status::duration,
};

const EXAMPLES: &str = "\
Examples:
  forebay check /models /data/train
  forebay check /models --match '**/*.safetensors' --files
  forebay check /models --verify=5
  forebay check /models --json

Without --verify no file data is read. Bytes that are both in RAM and on NVMe count as RAM. The rows of files, and the row
for the cluster, count the bytes that their owners have cached. VALIDATED is the time since the source has confirmed the
cached version. The last lines, on standard error, say whether each path would be readable with the source down.
Exit status: 0 all files were checked, 1 some could not be checked or differed (they are listed), 2 invalid arguments.";

/// Arguments.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    exclude: Exclude,
    /// Print a row for each file.
    #[arg(long = "files")]
    each: bool,
    /// Compare the cached data, or this percentage of it, with the source's, and discard what differs.
    #[arg(long, value_name = "PERCENT", num_args = 0..=1, require_equals = true, default_missing_value = "100", value_parser = clap::value_parser!(u8).range(1..=100))]
    verify: Option<u8>,
}

/// Shows how much of files and trees is cached.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let (request, each) = (Request { files: arguments.each, ..arguments.files.request() }, arguments.each);
    let (task, mut has_header) = (Task { verify: arguments.verify, ..arguments.exclude.task(request) }, false);
    let mut outlooks = Vec::new();
    let report = run_job((Verb::Check, arguments.scope), &arguments.files, &task, |line| {
        if !std::mem::replace(&mut has_header, true) {
            let first = if each { "PIN VALIDATED" } else { "     FILES" };
            println!("{first} {:>12} {:>12} {:>12} {:>6}  PATH", "BYTES", "RAM", "NVME", "CACHED");
        }
        if let ClusterLine::Own(Line::Path { path, outlook: Some(outlook), .. }) = &line {
            outlooks.push(describe(path, outlook));
        }
        match line {
            ClusterLine::File(ClusterFile { row: file, is_pinned, validated_seconds, .. }) => {
                let age = validated_seconds.map_or("due".into(), duration);
                println!("{:<3} {age:>9} {}", if is_pinned { "yes" } else { "no" }, file_cells(&file));
            }
            ClusterLine::Own(Line::File(file)) => println!("{:<3} {:>9} {}", "-", "-", file_cells(&file)),
            _ if each => {}
            ClusterLine::Own(Line::Path { path, totals, .. }) => print_path(&path, &totals),
            ClusterLine::Extra(ExtraLine::Node { node, path, totals }) => {
                print_path(&format!("{path} on node {node}"), &totals)
            }
            ClusterLine::Extra(ExtraLine::Cluster { path, bytes: size, cached_bytes }) if size > 0 => {
                let (share, size) = (percent(cached_bytes, size), show_size(size));
                println!("{:10} {size:>12} {:25} {share:>6}  {} in the cluster", "", "", escape(&path));
            }
            _ => {}
        }
    })?;
    outlooks.iter().for_each(|outlook| eprintln!("{outlook}"));
    if arguments.verify.is_some() {
        eprintln!("{} compared with the source", show_size(report.totals.fetched_bytes));
    }
    check_failures(&report)
}

/// Says whether a path would be readable with the source down.
fn describe(path: &str, outlook: &Outlook) -> String {
    let lack = |gaps: &Gaps| {
        let example = escape(gaps.example.as_deref().unwrap_or_default());
        format!(
            "names missing or outdated: {}, data missing: {}, for example of {example}",
            gaps.names,
            show_size(gaps.bytes)
        )
    };
    let mut text = format!("with the source down, {} is ", escape(path));
    if !outlook.keeps_names {
        return text + "not readable: that needs serve_stale";
    }
    if !outlook.missing.is_empty() {
        return text + &format!("not fully readable; run `forebay pin`\n  {}", lack(&outlook.missing));
    }
    text += &format!("readable for {} from now", duration(outlook.seconds.unwrap_or(0)));
    match &outlook.missing_copies {
        Some(gaps) if gaps.is_empty() => text += ", also after the loss of one node",
        Some(gaps) => text += &format!(", but not after the loss of a node; run `forebay pin`\n  {}", lack(gaps)),
        None => {}
    }
    if outlook.private_objects > 0 {
        text +=
            &format!("\n  files and directories that only their recent users could use: {}", outlook.private_objects);
    }
    if outlook.unpinned_files > 0 {
        text += &format!("\n  files that are not pinned, and may be evicted: {}", outlook.unpinned_files);
    }
    text
}

/// Never rounds a partially cached file up to 100 %.
fn percent(cached: u64, size: u64) -> String {
    format!("{:.0}%", if cached < size { (cached as f64 * 100.0 / size as f64).min(99.0) } else { 100.0 })
}

fn cells([size, ram, nvme]: [u64; 3], share: &str, path: &str) -> String {
    let [size, ram, nvme] = [size, ram, nvme].map(show_size);
    format!("{size:>12} {ram:>12} {nvme:>12} {share:>6}  {}", escape(path))
}

fn file_cells(FileRow { path, size, ram_bytes: ram, nvme_bytes: nvme }: &FileRow) -> String {
    cells([*size, *ram, *nvme], &percent(ram + nvme, *size), path)
}

fn print_path(path: &str, &Totals { files, bytes: size, ram_bytes: ram, nvme_bytes: nvme, failed, .. }: &Totals) {
    let share = if size == 0 && failed > 0 { "?".into() } else { percent(ram + nvme, size) };
    println!("{files:>10} {}", cells([size, ram, nvme], &share, path));
}

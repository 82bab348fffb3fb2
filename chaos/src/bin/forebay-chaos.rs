//! `forebay-chaos` injects faults into a local cluster and checks invariants. It needs root for network namespaces.

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
    sync::atomic::Ordering,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result};
use clap::{Args, Parser, Subcommand};
use forebay_chaos::{
    differential::{self, Work},
    history,
    report::Report,
    scenarios::{
        ALL,
        harness::INTERRUPTED,
        run::{Plan, run},
    },
};

#[derive(Parser)]
#[command(version, about = "Injects faults into a local Forebay cluster and checks invariants")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a scenario; the exit status is 1 if an invariant was violated
    Run(RunArguments),
    /// Check a seeded history against docs/consistency.md; the exit status is 1 if a guarantee was broken
    History(HistoryArguments),
    /// Compare what applications see through Forebay and on a direct mount; the exit status is 1 if they differ
    Differential(DifferentialArguments),
    /// List the scenarios, one per line
    List,
    /// Repeat the run that a report describes
    Replay {
        /// A report.json, or the directory that contains it
        report: PathBuf,
        /// Write the new report here [default: beside the old one]
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
    },
}

#[derive(Args)]
struct HistoryArguments {
    /// The first seed
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// How many consecutive seeds to run
    #[arg(long, value_name = "N", default_value_t = 1)]
    seeds: u64,
    /// How long each run injects faults
    #[arg(long, value_name = "M", default_value_t = 2.0)]
    minutes: f64,
    /// The forebay binary to check [default: the one from this build]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Use floating addresses instead of a load balancer
    #[arg(long)]
    floating: bool,
    /// Write the nodes' logs of failed runs here
    #[arg(long, value_name = "DIR", default_value = "chaos-report")]
    out: PathBuf,
}

#[derive(Args)]
struct DifferentialArguments {
    /// The first seed
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// How many consecutive seeds to run
    #[arg(long, value_name = "N", default_value_t = 1)]
    seeds: u64,
    /// Run the script that a failure printed, instead of a seed
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seed", "seeds"])]
    script: Option<PathBuf>,
    /// Also run shorter variants of the script, and print the shortest that fails first
    #[arg(long, requires = "script")]
    shrink: bool,
    /// The forebay binary to check [default: the one from this build]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Write the nodes' logs of failed runs here
    #[arg(long, value_name = "DIR", default_value = "chaos-report")]
    out: PathBuf,
}

#[derive(Args)]
struct RunArguments {
    /// The scenario to run; see `list`
    scenario: String,
    /// Seed for all random choices [default: from the clock; it is printed]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// How long to inject faults; at least one is injected
    #[arg(long, value_name = "M", default_value_t = 1.0)]
    minutes: f64,
    /// Number of light (user-space) clients
    #[arg(long, value_name = "N", default_value_t = 100)]
    clients: u16,
    /// Approximate delay between two operations of a light client
    #[arg(long, value_name = "MS", default_value_t = 200)]
    pause_ms: u64,
    /// Number of Linux kernel clients that also mount the cluster
    #[arg(long, value_name = "N", default_value_t = 0)]
    kernels: u16,
    /// Connections per kernel client
    #[arg(long, value_name = "N", default_value_t = 1)]
    nconnect: u16,
    /// Multiply all time limits by this factor, for slow builds and machines
    #[arg(long, value_name = "TIMES", default_value_t = 1.0)]
    patience: f64,
    /// An extra option for every node, such as --node-option=--failover=reclaim; repeatable
    #[arg(long = "node-option", value_name = "OPTION", allow_hyphen_values = true)]
    node_options: Vec<String>,
    /// Use TLS for light clients
    #[arg(long)]
    encrypted: bool,
    /// Use TLS for kernel clients, which then run on slow emulated machines
    #[arg(long)]
    kernel_tls: bool,
    /// How many of the kernel clients mount NFSv3
    #[arg(long, value_name = "N", default_value_t = 0)]
    nfs3_kernels: u16,
    /// Use floating addresses instead of a load balancer
    #[arg(long)]
    floating: bool,
    /// The forebay binary of another release that nodes start with, for `upgrade` [default: the one from this build]
    #[arg(long, value_name = "PATH")]
    old: Option<PathBuf>,
    /// Write the report and all logs here
    #[arg(long, value_name = "DIR", default_value = "chaos-report")]
    out: PathBuf,
}

/// Stops the run at its next step, so that namespaces, mounts and processes are cleaned up.
extern "C" fn interrupt(_signal: libc::c_int) {
    INTERRUPTED.store(true, Ordering::Relaxed);
}

fn main() -> ExitCode {
    for signal in [libc::SIGINT, libc::SIGTERM] {
        let handler = interrupt as extern "C" fn(libc::c_int);
        // SAFETY: the handler only stores to an atomic, which is allowed at any time.
        unsafe { libc::signal(signal, handler as libc::sighandler_t) };
    }
    match execute(Cli::parse().command) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("forebay-chaos: {error:#}");
            ExitCode::from(2)
        }
    }
}

fn execute(command: Command) -> Result<bool> {
    match command {
        Command::History(arguments) => check_histories(&arguments),
        Command::Differential(arguments) => compare_with_direct_mount(&arguments),
        Command::List => {
            ALL.iter().for_each(|scenario| println!("{:18} {}", scenario.name, scenario.description));
            Ok(true)
        }
        Command::Run(arguments) => {
            let seed = match arguments.seed {
                Some(seed) => seed,
                None => {
                    SystemTime::now().duration_since(UNIX_EPOCH).context("the system clock is before 1970")?.as_secs()
                        % 1_000_000
                }
            };
            let plan = Plan {
                scenario: arguments.scenario,
                seed,
                seconds: (arguments.minutes * 60.0) as u64,
                clients: arguments.clients,
                pause_ms: arguments.pause_ms,
                kernels: arguments.kernels,
                nconnect: arguments.nconnect,
                patience: arguments.patience,
                node_options: arguments.node_options,
                encrypted: arguments.encrypted,
                kernel_tls: arguments.kernel_tls,
                nfs3_kernels: arguments.nfs3_kernels,
                floating: arguments.floating,
                old: arguments
                    .old
                    .map(std::fs::canonicalize)
                    .transpose()
                    .context("cannot find the binary given with --old")?,
            };
            run_and_report(&plan, &arguments.out)
        }
        Command::Replay { report, out } => {
            let file = if report.is_dir() { report.join("report.json") } else { report };
            let text = std::fs::read(&file).with_context(|| file.display().to_string())?;
            let old: Report = serde_json::from_slice(&text).context("the file is not a valid report.json")?;
            let default_out = file.parent().unwrap_or(Path::new(".")).join("replay");
            run_and_report(&old.plan, &out.unwrap_or(default_out))
        }
    }
}

fn check_histories(arguments: &HistoryArguments) -> Result<bool> {
    let duration = Duration::try_from_secs_f64(arguments.minutes * 60.0).context("--minutes")?;
    let binary = find_binary(arguments.binary.as_deref())?;
    let mut passed = true;
    for seed in (arguments.seed..).take(arguments.seeds as usize) {
        let mut options = history::Options::new(seed, duration);
        options.binary.clone_from(&binary);
        options.floating = arguments.floating;
        let report = history::run(&options, Some(&arguments.out.join(format!("history-{seed}"))));
        let report = report.with_context(|| format!("seed {seed}"))?;
        print!("{report}");
        passed &= report.violations.is_empty();
    }
    Ok(passed)
}

fn compare_with_direct_mount(arguments: &DifferentialArguments) -> Result<bool> {
    let binary = find_binary(arguments.binary.as_deref())?;
    let compare = |name: &str, work: Work| -> Result<bool> {
        let logs = arguments.out.join(format!("differential-{name}"));
        let report = differential::run(&work, binary.as_deref(), Some(&logs)).with_context(|| name.to_owned())?;
        print!("{name}:\n{}", report.text);
        Ok(!report.has_differences)
    };
    if let Some(path) = &arguments.script {
        let script = std::fs::read_to_string(path).with_context(|| path.display().to_string())?;
        return compare("script", if arguments.shrink { Work::Variants(script) } else { Work::Script(script) });
    }
    let mut passed = true;
    for seed in (arguments.seed..).take(arguments.seeds as usize) {
        passed &= compare(&format!("seed-{seed}"), Work::Seed(seed))?;
    }
    Ok(passed)
}

fn find_binary(path: Option<&Path>) -> Result<Option<PathBuf>> {
    path.map(std::fs::canonicalize).transpose().context("cannot find the binary given with --binary")
}

fn run_and_report(plan: &Plan, out: &Path) -> Result<bool> {
    eprintln!("{}, seed {}", plan.scenario, plan.seed);
    std::fs::create_dir_all(out).with_context(|| out.display().to_string())?;
    let report = run(plan, Some(out))?;
    report.write(out)?;
    println!("{}", report.markdown());
    println!("report and logs are in {}", out.display());
    Ok(report.passed())
}

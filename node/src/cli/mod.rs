//! The command line: argument parsing, runtime, signals and output. Reusable logic belongs in the other modules.

mod access;
mod addresses;
mod backup;
mod backup_files;
mod cache_client;
mod check;
mod clients;
mod config;
mod demo;
mod doctor;
mod drain;
mod evict;
mod export;
mod export_client;
mod files;
mod jobs;
mod node;
mod nodes;
mod pin;
mod probe;
mod recover;
mod refresh;
mod reload;
mod serve;
mod signals;
mod status;
mod table;
mod token;
mod top;
mod upgrade;
mod warm;

use std::{io::IsTerminal, process::ExitCode};

use clap::Parser;
use forebay_telemetry::{
    text::escape,
    trace::log::{LogFormat, WithCall},
};
use tracing_subscriber::{EnvFilter, field::MakeExt as _, fmt::format};

const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("FOREBAY_COMMIT"), ")");

/// A distributed NFS read cache: the server and its administration commands.
#[derive(Debug, Parser)]
#[command(name = "forebay", version = VERSION, about, arg_required_else_help = true, max_term_width = 100)]
#[command(
    after_help = "Example:\n  forebay serve --export /tools=filer:/vol/tools --cache /var/cache/forebay\n  forebay status"
)]
pub enum Command {
    /// Serve exports over NFSv4.2, NFSv4.1 and NFSv3.
    Serve(Box<serve::Arguments>),
    /// Show the status of a running node.
    Status(status::Arguments),
    /// Show the live activity of the whole cluster.
    Top(top::Arguments),
    /// Diagnose bottlenecks and configuration problems on a running node.
    Doctor(doctor::Arguments),
    /// Fetch files into the cache before clients read them.
    Warm(warm::Arguments),
    /// Show how much of the given files and directories is cached.
    Check(check::Arguments),
    /// Evict files from the cache.
    Evict(evict::Arguments),
    /// List, add, change or remove exports.
    Export(export::Arguments),
    /// Move a node's clients to other nodes and stop it.
    Drain(drain::Arguments),
    /// Exempt files from eviction from the NVMe store.
    Pin(pin::PinArguments),
    /// Make pinned files evictable again.
    Unpin(pin::UnpinArguments),
    /// Manage the cluster join token.
    #[command(subcommand)]
    Token(token::Arguments),
    /// Write an encrypted backup of the cluster metadata to a file.
    Backup(backup::BackupArguments),
    /// Restore cluster metadata from a backup after the loss of all nodes.
    Restore(backup::RestoreArguments),
    /// Run a file server, a cache and clients on this machine, and print their rates.
    Demo(demo::Arguments),
    /// Print a shell completion script.
    Completions(files::Completions),
    /// Write the manual pages into a directory.
    ManPages(files::ManPages),
    /// Show the state of a rolling upgrade, or finalise it.
    #[command(subcommand)]
    Upgrade(upgrade::Arguments),
    /// Examine a file server, and suggest export options for it.
    Probe(probe::Arguments),
    /// List the clients of all nodes, or evict one.
    Clients(clients::ClientsArguments),
    /// List the locks, open files and delegations of all nodes.
    Locks(clients::LocksArguments),
    /// List the nodes of a cluster, or remove one.
    #[command(subcommand)]
    Node(nodes::Arguments),
    /// Check a configuration.
    #[command(subcommand)]
    Config(config::Arguments),
    /// List, await or cancel background jobs.
    Jobs(jobs::Arguments),
    /// List the floating addresses and the nodes that hold them.
    Addresses(addresses::Arguments),
    /// Make all nodes see changes that were made at the file server.
    Refresh(refresh::Arguments),
    /// Continue a cluster that has lost its quorum for good.
    Recover(recover::Arguments),
}

/// Runs a command.
pub fn main(command: Command) -> ExitCode {
    let result = match command {
        Command::Serve(arguments) => serve::run(&arguments),
        Command::Status(arguments) => status::run(&arguments),
        Command::Top(arguments) => top::run(&arguments),
        Command::Doctor(arguments) => doctor::run(&arguments),
        Command::Warm(arguments) => warm::run(&arguments),
        Command::Check(arguments) => check::run(&arguments),
        Command::Evict(arguments) => evict::run(&arguments),
        Command::Refresh(arguments) => refresh::run(&arguments),
        Command::Export(arguments) => export::run(&arguments),
        Command::Drain(arguments) => drain::run(&arguments),
        Command::Pin(arguments) => pin::pin(&arguments),
        Command::Unpin(arguments) => pin::unpin(&arguments),
        Command::Token(arguments) => token::run(&arguments),
        Command::Upgrade(arguments) => upgrade::run(&arguments),
        Command::Probe(arguments) => probe::run(arguments),
        Command::Clients(arguments) => clients::clients(&arguments),
        Command::Locks(arguments) => clients::locks(&arguments),
        Command::Node(arguments) => nodes::run(&arguments),
        Command::Config(arguments) => config::run(arguments),
        Command::Jobs(arguments) => jobs::run(&arguments),
        Command::Addresses(arguments) => addresses::run(&arguments),
        Command::Backup(arguments) => backup::backup(&arguments),
        Command::Restore(arguments) => backup::restore(&arguments),
        Command::Recover(arguments) => recover::run(&arguments),
        Command::Demo(arguments) => demo::run(&arguments),
        Command::Completions(arguments) => files::completions(&arguments),
        Command::ManPages(arguments) => files::man_pages(&arguments),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            format!("forebay: {}", describe(&error)).lines().for_each(|line| eprintln!("{}", escape(line)));
            ExitCode::FAILURE
        }
    }
}

/// Sets up logging to standard error. `FOREBAY_LOG` sets the filter, such as `debug` or `forebay_server::front=trace`.
/// openraft logs only errors, unless the filter names it. Panics are always logged.
fn log(default: &str, format: LogFormat) {
    let chosen = std::env::var("FOREBAY_LOG").unwrap_or_else(|_| default.to_owned());
    let directives = if chosen.contains("openraft") { chosen.clone() } else { format!("{chosen},openraft=error") };
    let filter = EnvFilter::try_new(directives).unwrap_or_else(|_| EnvFilter::new(default));
    let filter = filter.add_directive("forebay_telemetry::panics=error".parse().expect("the directive is valid"));
    // Reporting a failed write to the same stream would panic.
    let lines =
        tracing_subscriber::fmt().log_internal_errors(false).with_env_filter(filter).with_writer(std::io::stderr);
    let formatter = format::Format::default().with_target(false);
    match format {
        LogFormat::Text => {
            let ansi = std::io::stderr().is_terminal();
            let fields = format::debug_fn(|writer, field, value| match (field.name(), escape(&format!("{value:?}"))) {
                ("message", text) => write!(writer, "{text}"),
                (name, text) => write!(writer, "{name}={text}"),
            });
            lines
                .with_ansi(ansi)
                .fmt_fields(fields.delimited(" "))
                .event_format(WithCall { form: formatter.with_ansi(ansi), format })
                .init();
        }
        LogFormat::Json => {
            let formatter = formatter.json().flatten_event(true);
            lines.fmt_fields(format::JsonFields::new()).event_format(WithCall { form: formatter, format }).init();
        }
    }
}

/// Builds the runtime with one worker per CPU, because surplus workers preempt each other for milliseconds and add
/// latency. With `has_local_source` there are twice as many, because calls on a local directory may block a worker.
fn runtime(has_local_source: bool) -> anyhow::Result<tokio::runtime::Runtime> {
    let cpus = std::thread::available_parallelism().map_or(2, usize::from);
    let workers = if has_local_source { (2 * cpus).clamp(4, 64) } else { cpus.min(64) };
    Ok(tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .thread_name("forebay")
        // Unlike `on_thread_start`, this does not run on the threads for blocking work.
        .on_thread_unpark(forebay_percore::claim_shard)
        // Without optimisation, an OPEN that reaches the source needs about half of this.
        .thread_stack_size(2 << 20)
        .enable_all()
        .build()?)
}

/// An error and its causes. Some libraries' errors have the same text as their cause.
fn describe(error: &anyhow::Error) -> String {
    let mut causes: Vec<String> = error.chain().map(ToString::to_string).collect();
    causes.dedup();
    causes.join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_is_printed_once() {
        let error = anyhow::Error::new(minreq::Error::IoError(std::io::Error::other("refused"))).context("no node");
        assert_eq!(describe(&error), "no node: refused");
    }
}

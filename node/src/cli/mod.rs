//! The command line, and the commands that need the arguments of `serve` or of the whole program.

mod config;
mod files;
mod reload;
mod serve;

use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser};
use forebay_admin::VERSION;
use forebay_commands::{
    addresses, backup, check, clients, demo, describe, doctor, drain, evict, export, jobs, nodes, output, pin, probe,
    recover, refresh, status, token, top, trace, upgrade, warm,
};
use forebay_telemetry::text::escape;

/// A distributed NFS read cache: the server and its administration commands.
#[derive(Debug, Parser)]
#[command(name = "forebay", version = VERSION, about, arg_required_else_help = true, max_term_width = 100)]
#[command(
    after_help = "Example:\n  forebay serve --export /tools=filer:/vol/tools,10.0.0.0/8,ro --cache /var/cache/forebay\n  forebay status"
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
    /// List the locks, their waiters, open files and delegations of all nodes.
    Locks(clients::LocksArguments),
    /// List the nodes of a cluster, or remove one.
    #[command(subcommand)]
    Node(nodes::Arguments),
    /// Check a configuration, or import one from a Linux re-export proxy.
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
    /// Show clients' calls, or why a job is slow.
    Trace(Box<trace::Arguments>),
}

/// The commands by task, for `--help`.
const TASKS: [(&str, &[&str]); 7] = [
    ("Set up", &["demo", "probe", "config", "serve", "export"]),
    ("Observe", &["status", "top", "doctor", "trace", "clients", "locks"]),
    ("Manage the cache", &["warm", "check", "pin", "unpin", "refresh", "evict", "jobs"]),
    ("Manage the cluster", &["node", "drain", "addresses", "token", "upgrade"]),
    ("Back up and recover", &["backup", "restore", "recover"]),
    ("Install", &["completions", "man-pages"]),
    ("Get help", &["help"]),
];

/// Parses the process's arguments.
pub fn parse() -> Command {
    let mut command = Command::command();
    command.build();
    let line = |name: &&str| {
        let about = command.find_subcommand(name).and_then(clap::Command::get_about);
        format!("  {name:<12} {}\n", about.map(ToString::to_string).unwrap_or_default())
    };
    let groups =
        TASKS.map(|(task, names)| format!("{task}:\n{}", names.iter().map(line).collect::<String>())).join("\n");
    let template =
        format!("{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{groups}\nOptions:\n{{options}}{{after-help}}");
    Command::from_arg_matches(&command.help_template(template).get_matches()).unwrap_or_else(|error| error.exit())
}

/// Runs a command.
pub fn run(command: Command) -> ExitCode {
    let result = match command {
        Command::Serve(arguments) => return serve::run(&arguments),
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
        Command::Trace(arguments) => trace::run(&arguments),
        Command::Demo(arguments) => demo::run(&arguments),
        Command::Completions(arguments) => files::completions(&arguments),
        Command::ManPages(arguments) => files::man_pages(&arguments),
    };
    exit_code(result, std::io::stderr())
}

/// Prints the error, if there is one.
fn exit_code(result: anyhow::Result<()>, mut errors: impl std::io::Write) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let text = format!("forebay: {}", describe(&error));
            let lines: String = text.lines().map(|line| escape(line).into_owned() + "\n").collect();
            output::write(&mut errors, format_args!("{lines}"));
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_belongs_to_one_task() {
        let mut command = Command::command();
        command.build();
        let mut names: Vec<_> = command.get_subcommands().map(clap::Command::get_name).collect();
        let mut listed = TASKS.map(|(_, names)| names).concat();
        names.sort_unstable();
        listed.sort_unstable();
        assert_eq!(names, listed);
    }

    fn examples(command: &clap::Command) -> String {
        let own = command.get_after_help().map(|text| format!("{text}\n"));
        own.into_iter().chain(command.get_subcommands().map(examples)).collect()
    }

    #[test]
    fn exports_in_the_examples_are_accepted_as_typed() {
        let text = examples(&Command::command());
        let words = text.split_whitespace().map(|word| word.trim_matches('\''));
        let exports: Vec<_> = words.filter(|word| word.starts_with('/') && word.contains('=')).collect();
        assert!(exports.len() >= 10, "{exports:?}");
        for line in exports {
            line.parse::<forebay_config::ExportSettings>().expect(line).with_defaults().expect(line);
        }
    }
}

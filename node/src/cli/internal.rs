//! The whole command line, with the commands that the released [`Command`] cannot gain. Unstable: this module is not
//! covered by the compatibility promise.

use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser};
use forebay_commands::trace;

use super::Command;

// The name, version and description are those of `Command`.
#[derive(Debug, Parser)]
#[command(name = "forebay")]
pub enum Program {
    #[command(flatten)]
    Released(Box<Command>),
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

/// Runs the command that the process's arguments name.
pub fn main() -> ExitCode {
    match parse() {
        Program::Released(command) => super::main(*command),
        Program::Trace(arguments) => super::exit_code(trace::run(&arguments)),
    }
}

fn parse() -> Program {
    let mut command = Program::command();
    command.build();
    let line = |name: &&str| {
        let about = command.find_subcommand(name).and_then(clap::Command::get_about);
        format!("  {name:<12} {}\n", about.map(ToString::to_string).unwrap_or_default())
    };
    let groups =
        TASKS.map(|(task, names)| format!("{task}:\n{}", names.iter().map(line).collect::<String>())).join("\n");
    let template =
        format!("{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{groups}\nOptions:\n{{options}}{{after-help}}");
    Program::from_arg_matches(&command.help_template(template).get_matches()).unwrap_or_else(|error| error.exit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_belongs_to_one_task() {
        let mut command = Program::command();
        command.build();
        let mut names: Vec<_> = command.get_subcommands().map(clap::Command::get_name).collect();
        let mut listed = TASKS.map(|(_, names)| names).concat();
        names.sort_unstable();
        listed.sort_unstable();
        assert_eq!(names, listed);
    }
}

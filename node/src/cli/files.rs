//! `forebay completions` and `forebay man-pages`, which generate files for packages.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::CommandFactory as _;
use clap_complete::Shell;

use super::Command;

const EXAMPLES: &str = "\
Examples:
  forebay completions bash > /etc/bash_completion.d/forebay
  forebay completions zsh > /usr/local/share/zsh/site-functions/_forebay";

/// Arguments of `completions`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Completions {
    /// Shell to generate completions for.
    shell: Shell,
}

/// Arguments of `man-pages`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  forebay man-pages /usr/local/share/man/man1")]
pub struct ManPages {
    /// Output directory; it is created if it is missing.
    directory: PathBuf,
}

/// Prints the completion script for a shell.
pub fn completions(arguments: &Completions) -> anyhow::Result<()> {
    // Generate into a buffer, because `clap_complete` panics if standard output is a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(arguments.shell, &mut Command::command(), "forebay", &mut script);
    forebay_commands::output::write(std::io::stdout(), format_args!("{}", String::from_utf8_lossy(&script)));
    Ok(())
}

/// Writes a man page for the program and for each command.
pub fn man_pages(arguments: &ManPages) -> anyhow::Result<()> {
    let to = &arguments.directory;
    std::fs::create_dir_all(to)
        .and_then(|()| clap_mangen::generate_to(Command::command(), to))
        .with_context(|| format!("cannot write man pages to {}", to.display()))
}

//! `forebay config check` and `forebay config import`.

use std::{
    io::stdout,
    path::{Path, PathBuf},
};

use forebay_commands::output::write;
use forebay_config::{ExportSettings, Options, Refused, Settings, SourceConfig, check, encryption, import, text};
use forebay_exports::probe::Probe;
use forebay_telemetry::text::escape;
use forebay_vfs::Credentials;
use futures_util::{StreamExt as _, stream};

use super::serve;

const EXAMPLES: &str = "\
Examples:
  forebay config check --config /etc/forebay.toml
  forebay config check --config new.toml --offline

Takes the arguments of `forebay serve`. Changes nothing, and may run beside a node.
Exit status: 0 the configuration is valid and all sources work, 1 otherwise, 2 invalid arguments.";

const IMPORT_EXAMPLES: &str = "\
Examples:
  forebay config import --exports /etc/exports --fstab /etc/fstab > forebay.toml
  forebay config import --exports <(exportfs -v) --fstab /proc/mounts --rootdir /srv/nfs

Reads only these files. Comments in the output say what has no equivalent.
Exit status: 0 a configuration was printed, 1 a line cannot be read or would grant more, 2 invalid arguments.";

/// Each check uses a few reserved ports.
const CONCURRENT_CHECKS: usize = 8;

#[derive(Debug, clap::Subcommand)]
pub enum Arguments {
    /// Report all errors of a configuration, print its effective settings, and try its sources.
    #[command(after_help = EXAMPLES)]
    Check {
        /// Do not contact the sources.
        #[arg(long)]
        offline: bool,
        #[command(flatten)]
        settings: Box<serve::Arguments>,
    },
    /// Print a configuration that replaces a Linux re-export proxy.
    #[command(after_help = IMPORT_EXAMPLES)]
    Import {
        /// The proxy's exports(5), or the output of `exportfs -v`; repeatable.
        #[arg(long, value_name = "FILE", required = true, num_args = 1..)]
        exports: Vec<PathBuf>,
        /// The proxy's fstab(5), or its /proc/mounts; repeatable.
        #[arg(long, value_name = "FILE", required = true)]
        fstab: Vec<PathBuf>,
        /// The rootdir of the proxy's nfs.conf, to which the paths of its exports are relative.
        #[arg(long, value_name = "DIR", default_value = "/")]
        rootdir: PathBuf,
    },
}

pub fn run(arguments: Arguments) -> anyhow::Result<()> {
    forebay_commands::log("off");
    match arguments {
        Arguments::Check { offline, settings } => check(&settings.options, offline),
        Arguments::Import { exports, fstab, rootdir } => import(&exports, &fstab, &rootdir),
    }
}

fn import(exports: &[PathBuf], fstabs: &[PathBuf], rootdir: &Path) -> anyhow::Result<()> {
    let read = |paths: &[PathBuf]| {
        let read = |path: &PathBuf| Ok(import::Text { name: path.display().to_string(), content: text::read(path)? });
        paths.iter().map(read).collect::<Result<Vec<_>, String>>().map_err(anyhow::Error::msg)
    };
    match import::import(&read(exports)?, &read(fstabs)?, rootdir) {
        Ok(imported) => {
            imported.omissions.iter().for_each(|omission| eprintln!("warning: {}", escape(omission)));
            write(stdout(), format_args!("{}", imported.configuration));
            Ok(())
        }
        Err(errors) => refuse(&errors),
    }
}

fn check(options: &Options, offline: bool) -> anyhow::Result<()> {
    refuse(&options.config.as_deref().map(check::file_errors).unwrap_or_default())?;
    let (config, mut refusals) = match options.build() {
        Ok(config) => (config, Vec::new()),
        Err(Refused { errors, settings: Some(config) }) => (*config, errors),
        Err(refused) => return Err(refused.into()),
    };
    let mut with_defaults =
        |export: &ExportSettings| export.with_defaults().map_err(|error| refusals.push(error.0)).ok();
    let meant: Vec<_> = config.exports.iter().map(|it| with_defaults(it).unwrap_or_else(|| it.clone())).collect();
    check::cautions(&config).for_each(|caution| eprintln!("warning: {}", escape(&caution)));
    let mut errors = [check::warnings(&config), refusals].concat();
    // A node starts with an expired certificate, and without optional TLS.
    let certificate = config.tls.as_ref().and_then(|tls| encryption::read(tls).err()).map(|error| format!("{error:#}"));
    errors.extend(certificate.filter(|error| !errors.contains(error)));
    for (key, value) in check::settings(&config) {
        write(stdout(), format_args!("{key:<23} {}\n", escape(&value)));
    }
    let runtime = forebay_commands::runtime(false)?;
    let checks =
        meant.iter().map(async |export| (export, if offline { None } else { Some(try_source(export, &config).await) }));
    runtime.block_on(stream::iter(checks).buffered(CONCURRENT_CHECKS).for_each(|(export, outcome)| {
        let line = [&export.url].into_iter().chain(&export.given).cloned().collect::<Vec<_>>().join(",");
        let verdict = outcome.as_ref().map_or("", |outcome| if outcome.is_ok() { "  works" } else { "  FAILS" });
        write(stdout(), format_args!("{:<23} {}={}{verdict}\n", "export", escape(&export.name), escape(&line)));
        errors.extend(outcome.and_then(Result::err).map(|error| format!("export `{}`: {error:#}", export.name)));
        std::future::ready(())
    }));
    refuse(&errors)
}

fn refuse(errors: &[String]) -> anyhow::Result<()> {
    errors.iter().flat_map(|error| error.lines()).for_each(|line| eprintln!("{}", escape(line)));
    anyhow::ensure!(errors.is_empty(), "errors in the configuration: {}", errors.len());
    Ok(())
}

async fn try_source(export: &ExportSettings, config: &Settings) -> anyhow::Result<()> {
    if let SourceConfig::Local(path) = &export.source {
        return Ok(std::fs::read_dir(path).map(drop)?);
    }
    let tls = export.remote.encrypted.then(|| encryption::for_sources(&config.source_tls)).transpose()?;
    let user = Credentials::root();
    Probe { export: export.clone(), tls, user, scratch: None }.try_mount().await
}

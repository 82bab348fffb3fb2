//! `forebay config check`.

use forebay_telemetry::{text::escape, trace::log::LogFormat};
use forebay_vfs::Credentials;
use futures_util::{StreamExt as _, stream};

use super::serve;
use crate::{
    config::{Config, ExportConfig, Interop, SourceConfig, check, machine},
    encryption,
    probe::Probe,
};

const EXAMPLES: &str = "\
Examples:
  forebay config check --config /etc/forebay.toml
  forebay config check --config new.toml --offline

Takes the arguments of `forebay serve`. Changes nothing, and may run beside a node.
Exit status: 0 the configuration is valid and all sources work, 1 otherwise, 2 invalid arguments.";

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
}

pub fn run(Arguments::Check { offline, settings }: Arguments) -> anyhow::Result<()> {
    super::log("off", LogFormat::Text);
    refuse(&settings.config_file().map(check::file_errors).unwrap_or_default())?;
    let (config, interop) = settings.resolve()?;
    let mut errors = check::warnings(&config, &interop);
    check::cautions(&config).for_each(|caution| eprintln!("warning: {}", escape(&caution)));
    errors.extend(machine::errors(&config, &interop));
    errors.extend(config.tls.as_ref().and_then(|tls| encryption::read(tls).err()).map(|error| format!("{error:#}")));
    for (key, value) in check::settings(&config, &interop) {
        println!("{key:<23} {}", escape(&value));
    }
    let runtime = super::runtime(false)?;
    let checks = config
        .exports
        .iter()
        .map(async |export| (export, if offline { None } else { Some(try_source(export, &config, &interop).await) }));
    runtime.block_on(stream::iter(checks).buffered(CONCURRENT_CHECKS).for_each(|(export, outcome)| {
        let line = [&export.url].into_iter().chain(&export.given).cloned().collect::<Vec<_>>().join(",");
        let verdict = outcome.as_ref().map_or("", |outcome| if outcome.is_ok() { "  works" } else { "  FAILS" });
        println!("{:<23} {}={}{verdict}", "export", escape(&export.name), escape(&line));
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

async fn try_source(export: &ExportConfig, config: &Config, interop: &Interop) -> anyhow::Result<()> {
    if let SourceConfig::Local(path) = &export.source {
        return Ok(std::fs::read_dir(path).map(drop)?);
    }
    let tls = || encryption::source_config_as(config.source_authorities.as_deref(), interop.source_identity.as_ref());
    let tls = export.network.encrypted.then(tls).transpose()?;
    let user = Credentials::root();
    Probe { export: export.clone(), tls, user, scratch: None }.try_mount().await
}

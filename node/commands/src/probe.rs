//! `forebay probe`.
use std::{io::IsTerminal, path::PathBuf};

use forebay_config::{ExportSettings, SourceTls, encryption};
use forebay_exports::probe::Probe;
use forebay_vfs::Credentials;

const EXAMPLES: &str = "\
Examples:
  forebay probe nfs://filer/vol/tools
  forebay probe nfs3://filer/vol/home --scratch alice/tmp --uid 1000 --gid 1000 --json

Run it as root on a machine that is to be a node, because most servers require a reserved port. It reads up to 256 MiB.
With --scratch it also creates three files there, writes up to 64 MiB, and removes them. The report contains no file
names and no file data.

Exit status: 0 the source can be served, 1 it cannot be mounted or a step failed, 2 invalid arguments.";

/// Arguments.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// The source, with any of an export's source options, such as mountport= or source_tls=on.
    #[arg(value_name = "URL[,OPTION…]", value_parser = parse_source)]
    source: Box<ExportSettings>,
    /// A writable directory below the URL's path, for tests that write [default: nothing is written].
    #[arg(long, value_name = "DIR")]
    scratch: Option<String>,
    /// The user to act as. Root may write to any file, so tests as root prove less.
    #[arg(long, value_name = "N", default_value_t = 0)]
    uid: u32,
    /// The group to act as.
    #[arg(long, value_name = "N", default_value_t = 0)]
    gid: u32,
    /// CAs for the source's certificate, in PEM [default: the system's CAs].
    #[arg(long, value_name = "FILE")]
    tls_sources: Option<PathBuf>,
    /// Certificate chain to present to the source, in PEM.
    #[arg(long, value_name = "FILE", requires = "tls_source_key")]
    tls_source_certificate: Option<PathBuf>,
    /// The private key of that certificate, in PEM.
    #[arg(long, value_name = "FILE", requires = "tls_source_certificate")]
    tls_source_key: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

fn parse_source(text: &str) -> Result<Box<ExportSettings>, String> {
    let export = format!("/={text}").parse::<ExportSettings>();
    export.map(Box::new).map_err(|error| error.0.trim_start_matches("export `/`: ").to_owned())
}

pub fn run(arguments: Arguments) -> anyhow::Result<()> {
    super::log("off");
    let files = SourceTls::new(arguments.tls_sources, arguments.tls_source_certificate, arguments.tls_source_key)?;
    let tls = || encryption::for_sources(&files);
    let probe = Probe {
        tls: arguments.source.remote.encrypted.then(tls).transpose()?,
        export: *arguments.source,
        user: Credentials::new(arguments.uid, arguments.gid, []),
        scratch: arguments.scratch,
    };
    let progress = |step: &str| {
        if std::io::stderr().is_terminal() {
            eprintln!("{step}…");
        }
    };
    let report = super::runtime(false)?.block_on(probe.run(progress))?;
    match arguments.json {
        true => println!("{}", serde_json::to_string(&report)?),
        false => print!("{}", report.text()),
    }
    Ok(())
}

//! Reads the configuration file. An unknown key is rejected, with its line and the closest known name.

use std::{fmt::Write as _, path::Path, sync::LazyLock};

use clap::Args as _;
use serde::de::DeserializeOwned;

use crate::{
    ConfigError, Options, export, suggest,
    text::{self, line_of},
};

/// The keys of the file: the flags, but for those that apply before it is read, and `session_slots`.
pub(crate) static KEYS: LazyLock<Vec<&str>> = LazyLock::new(|| {
    static FLAGS: LazyLock<clap::Command> = LazyLock::new(|| Options::augment_args(clap::Command::new("serve")));
    let flags = FLAGS.get_arguments().map(|flag| flag.get_id().as_str());
    flags.filter(|flag| !["config", "log_format"].contains(flag)).chain(["session_slots"]).collect()
});
pub(crate) const EXPORT_KEYS: &[&str] = &["name", "source", "options"];

pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Result<T, ConfigError> {
    let text = text::read(path).map_err(ConfigError)?;
    parse(&text).map_err(|error| ConfigError(format!("{}: {error}", path.display())))
}

pub(crate) fn parse<T: DeserializeOwned>(text: &str) -> Result<T, ConfigError> {
    let table = toml::de::DeTable::parse(text).map_err(|error| {
        let line = error.span().map_or(1, |span| line_of(text, span.start));
        let reason = text::lookalike(text, line);
        ConfigError(reason.unwrap_or_else(|| error.to_string().trim_end().to_owned()))
    })?;
    check_keys(text, table.get_ref(), &KEYS)?;
    let exports = table.get_ref().iter().filter(|(key, _)| key.get_ref() == "export");
    for (_, value) in exports {
        for export in value.get_ref().as_array().into_iter().flatten() {
            if let Some(table) = export.get_ref().as_table() {
                check_keys(text, table, EXPORT_KEYS)?;
            }
        }
    }
    toml::from_str(text).map_err(|error| ConfigError(error.to_string().trim_end().to_owned()))
}

fn check_keys(text: &str, table: &toml::de::DeTable<'_>, known: &[&str]) -> Result<(), ConfigError> {
    let first = unknown_keys(text, table, known).into_iter().min();
    first.map_or(Ok(()), |(line, error)| Err(ConfigError(format!("line {line}: {error}"))))
}

/// The line and the message of each key that is not `known`.
pub(crate) fn unknown_keys(text: &str, table: &toml::de::DeTable<'_>, known: &[&str]) -> Vec<(usize, String)> {
    let describe = |key: &str| {
        let mut message = format!("unknown key `{key}`");
        match key {
            _ if known == EXPORT_KEYS && export::is_option(key) => {
                let _ = write!(message, "; put it in `options`, as in options = [\"{key}=…\"]");
            }
            _ if KEYS.contains(&key) => message += " in an export; move it above the first [[export]]",
            "log_format" => message += "; use --log-format or FOREBAY_LOG_FORMAT",
            _ => suggest(&mut message, key, known),
        }
        message
    };
    let unknown = table.iter().map(|(key, _)| key).filter(|key| !known.contains(&key.get_ref().as_ref()));
    unknown.map(|key| (line_of(text, key.span().start), describe(key.get_ref()))).collect()
}

//! Reloads the configuration of a running node, on SIGHUP.

use crate::{
    config::{Config, Interop, check},
    exports::Exports,
};

/// Applies the exports of a standalone node, and logs which other changes need a restart. An invalid configuration
/// changes nothing. `running` is the configuration with which the node has started. Returns what was not applied.
pub(super) fn reload(
    new: Result<(Config, Interop), impl std::fmt::Display>,
    running: (&Config, &Interop),
    exports: &Exports,
) -> Option<String> {
    let reject = |error: &dyn std::fmt::Display| {
        tracing::error!(%error, "cannot reload the configuration; nothing was changed");
        Some(format!("it was rejected: {error}"))
    };
    let (config, interop) = match new {
        Ok(resolved) => resolved,
        Err(error) => return reject(&error),
    };
    // Such a source is a mistake, and replacing an export makes its clients' filehandles stale.
    let is_new = |export: &&crate::config::ExportConfig| !running.0.exports.iter().any(|old| old.url == export.url);
    if let Some(error) =
        config.exports.iter().filter(is_new).flat_map(crate::config::spelling::source_ambiguities).next()
    {
        return reject(&error);
    }
    check::warnings(&config, &interop)
        .into_iter()
        .chain(check::cautions(&config))
        .for_each(|warning| tracing::warn!("{warning}"));
    let changed = check::changed(running, (&config, &interop));
    if !changed.is_empty() {
        tracing::warn!(settings = changed.join(", "), "these changes take effect only after a restart");
    }
    if running.0.cluster.is_none() && config.cluster.is_none() {
        exports.set_configured(&config.exports);
    } else if config.exports != running.0.exports {
        tracing::warn!("the exports of a cluster are not reloaded; change them with `forebay export`");
    }
    tracing::info!("configuration reloaded");
    (!changed.is_empty()).then(|| format!("these settings need a restart: {}", changed.join(", ")))
}

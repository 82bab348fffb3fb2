//! Reloads the configuration of a running node, on SIGHUP.

use forebay_assembly::Services;
use forebay_config::{ExportSettings, Options, Settings, check, spelling};

/// Passes on the exports, and logs which other changes need a restart. An invalid configuration
/// changes nothing. `running` is what the node has started with. Returns what was not applied.
pub(super) async fn reload(options: &Options, running: &Settings, services: &Services) -> Option<String> {
    let reject = |error: &dyn std::fmt::Display| {
        tracing::error!(%error, "cannot reload the configuration; nothing was changed");
        Some(format!("it was rejected: {error}"))
    };
    // A disk that hangs must not keep the node from its other signals.
    let options = options.clone();
    let settings = match tokio::task::spawn_blocking(move || options.build()).await {
        Ok(Ok(settings)) => settings,
        Ok(Err(error)) => return reject(&error),
        Err(error) => return reject(&error),
    };
    // Such a source is a mistake, and replacing an export makes its clients' filehandles stale.
    let is_new = |export: &&ExportSettings| !running.exports.iter().any(|old| old.url == export.url);
    if let Some(error) = settings.exports.iter().filter(is_new).flat_map(spelling::source_ambiguities).next() {
        return reject(&error);
    }
    check::log_doubts(&settings);
    let changed = check::changed(running, &settings);
    if !changed.is_empty() {
        tracing::warn!(settings = changed.join(", "), "these changes take effect only after a restart");
    }
    if let Some(exports) = services.exports.as_ref().filter(|_| running.cluster.is_none() == settings.cluster.is_none())
        && let Err(error) = exports.set_configured(&settings.exports).await
    {
        return reject(&error);
    }
    tracing::info!("configuration reloaded");
    (!changed.is_empty()).then(|| format!("these settings need a restart: {}", changed.join(", ")))
}

//! A persistent cache of artefacts built from Debian packages, which are never installed on the host.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};

use super::run;

const PACKAGES: &str = include_str!("fetch-packages.sh");

/// Returns the cache directory for `name`, building it with `script` on first use. The script receives `arguments`
/// followed by the directory. Delete the directory to fetch a newer version.
pub(super) fn fetch_cached(kind: &str, name: &str, script: &str, arguments: &[&str]) -> Result<PathBuf> {
    let caches = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let caches = caches.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache")));
    let root = caches.context("HOME is not set")?.join("forebay").join(kind);
    fs::create_dir_all(&root)?;
    // Tests run concurrently in threads and processes. One fetches while the others wait.
    let lock = File::create(root.join("lock"))?;
    lock.lock()?;
    let dir = root.join(name);
    let script = format!("{PACKAGES}{script}");
    // Rebuild if the script has changed.
    let recipe = dir.join("made-by");
    if fs::read_to_string(&recipe).ok().as_deref() != Some(&*script) {
        build(&script, arguments, &dir).with_context(|| format!("fetching {name}"))?;
        fs::write(recipe, script)?;
    }
    Ok(dir)
}

fn build(script: &str, arguments: &[&str], dir: &Path) -> Result<()> {
    run(Command::new("bash").args(["-c", script, "fetch"]).args(arguments).arg(dir)).map(drop)
}

//! The jobs, their files, and the kernel client that runs them.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use forebay_chaos::lab::{self, kernel::Kernel};
use serde::Serialize;

use super::route::{Lab, Mount, Pass};
use crate::{report::progress, traffic::Traffic};

const MAKE_TREE: &str = include_str!("make-tree.sh");
/// Prefetching that outlasts a job is counted for that job.
const PREFETCH_TAIL: Duration = Duration::from_millis(700);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Job {
    Import,
    Numpy,
    Compile,
    Status,
    Walk,
    Copy,
    Render,
}

impl Job {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Import => "import pandas and scipy",
            Self::Numpy => "import numpy",
            Self::Compile => "preprocess C++ headers",
            Self::Status => "git status",
            Self::Walk => "du",
            Self::Copy => "tar c of small files",
            Self::Render => "tiles of mapped textures",
        }
    }
}

/// Returns the jobs' file tree, which is built once in the user's cache directory.
pub(super) fn tree() -> Result<PathBuf> {
    let default = || Some(Path::new(&std::env::var_os("HOME")?).join(".cache"));
    let caches = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from).or_else(default).context("HOME is not set")?;
    let (tree, recipe) = (caches.join("forebay/distance-tree"), caches.join("forebay/distance-tree.sh"));
    if !tree.is_dir() || std::fs::read_to_string(&recipe).ok().as_deref() != Some(MAKE_TREE) {
        progress(&format!("making {} (1.3 GB)", tree.display()));
        lab::run(Command::new("bash").args(["-c", MAKE_TREE, "make-tree"]).arg(&tree))
            .context("cannot create the jobs' files, which needs python3-venv, git and g++")?;
        std::fs::write(recipe, MAKE_TREE)?;
    }
    Ok(tree)
}

/// Boots a client and runs the jobs. `record` gets each one's seconds, and its traffic at the source.
pub(super) fn run(
    lab: &Lab,
    mount: &Mount,
    pass: Pass,
    jobs: &[Job],
    mut record: impl FnMut(Job, f64, Traffic),
) -> Result<()> {
    let names: Vec<_> = jobs.iter().map(|job| job.name()).collect();
    let client = mount
        .guest(include_str!("guest-jobs.sh"))
        .variable("JOBS", names.join(" "))
        .variable("USER_ID", if pass == Pass::OtherUser { 1_001 } else { 1_000 })
        .file("render.py", include_str!("render.py"));
    let mut guest =
        client.kernel(Kernel::UserMode).memory_mb(1_024).limit(Duration::from_secs(7_200)).boot(&lab.net)?;
    for (job, name) in jobs.iter().zip(names) {
        guest.wait_for(&format!("MARK ready {name}"))?;
        let before = lab.link.traffic();
        guest.signal(&format!("start-{name}"))?;
        let done = guest.wait_for(&format!("MARK done {name} "))?;
        let milliseconds: f64 = done.rsplit(' ').next().unwrap_or_default().parse()?;
        std::thread::sleep(PREFETCH_TAIL);
        record(*job, milliseconds / 1e3, lab.link.traffic().since(before));
    }
    let outcome = guest.wait()?;
    ensure!(outcome.status == 0, "the client failed:\n{}", outcome.output);
    Ok(())
}

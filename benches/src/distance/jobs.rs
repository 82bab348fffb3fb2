//! The jobs, their files, and the kernel client that runs them.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use forebay_chaos::lab::{self, kernel::Kernel, kernel_client::KernelClient};
use serde::Serialize;

use super::route::{Lab, Mount};
use crate::{report::progress, traffic::Traffic};

/// Prefetching that outlasts a job is counted for that job.
const PREFETCH_TAIL: Duration = Duration::from_millis(700);

/// The user who runs jobs, unless a pass needs another.
pub(super) const USER: u32 = 1_000;

/// A job that a kernel client can run in the directory `job=NAME` of the source.
pub(super) trait Program: Copy + std::fmt::Debug {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Gives the client `job.sh`, and what that needs.
    fn equip(client: KernelClient) -> Result<KernelClient>;
}

/// What one run of a job has shown.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Outcome {
    pub(super) seconds: f64,
    /// The source's traffic during the job.
    pub(super) traffic: Traffic,
    /// Of the job's output.
    pub(super) digest: String,
}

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

impl Program for Job {
    fn equip(client: KernelClient) -> Result<KernelClient> {
        Ok(client.file("job.sh", include_str!("job.sh")).file("render.py", include_str!("render.py")))
    }
}

impl Job {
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

pub(super) fn tree() -> Result<PathBuf> {
    build_tree("distance-tree", "1.3 GB", &[include_str!("make-tree.sh")])
        .context("cannot create the jobs' files, which needs python3-venv, git and g++")
}

/// A path in the user's cache directory.
pub(super) fn cache_path(name: &str) -> Result<PathBuf> {
    let default = || Some(Path::new(&std::env::var_os("HOME")?).join(".cache"));
    let caches = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from).or_else(default).context("HOME is not set")?;
    Ok(caches.join("forebay").join(name))
}

/// Returns a file tree that is built once for each `recipe`: a script, and its arguments after the tree's path.
pub(super) fn build_tree(name: &str, size: &str, recipe: &[&str]) -> Result<PathBuf> {
    let (tree, built_by) = (cache_path(name)?, cache_path(&format!("{name}.sh"))?);
    if !tree.is_dir() || std::fs::read_to_string(&built_by).ok() != Some(recipe.concat()) {
        progress(&format!("making {} ({size})", tree.display()));
        lab::run(Command::new("bash").args(["-c", recipe[0], name]).arg(&tree).args(&recipe[1..]))?;
        std::fs::write(built_by, recipe.concat())?;
    }
    Ok(tree)
}

/// Boots a client and runs the jobs as `user`.
pub(super) fn run<P: Program>(
    lab: &Lab,
    mount: &Mount,
    user: u32,
    jobs: &[P],
    mut record: impl FnMut(P, Outcome),
) -> Result<()> {
    let names: Vec<_> = jobs.iter().map(|job| job.name()).collect();
    let client = mount.guest(include_str!("guest-jobs.sh")).variable("JOBS", names.join(" ")).variable("USER_ID", user);
    let mut guest =
        P::equip(client)?.kernel(Kernel::UserMode).memory_mb(1_024).limit(Duration::from_secs(7_200)).boot(&lab.net)?;
    for (job, name) in jobs.iter().zip(names) {
        guest.wait_for(&format!("MARK ready {name}"))?;
        let before = lab.link.traffic();
        guest.signal(&format!("start-{name}"))?;
        let done = guest.wait_for(&format!("MARK done {name} "))?;
        let mut fields = done.rsplit(' ');
        let seconds = fields.next().unwrap_or_default().parse::<f64>()? / 1e3;
        let digest = fields.next().unwrap_or_default().into();
        std::thread::sleep(PREFETCH_TAIL);
        record(*job, Outcome { seconds, traffic: lab.link.traffic().since(before), digest });
    }
    let outcome = guest.wait()?;
    ensure!(outcome.status == 0, "the client failed:\n{}", outcome.output);
    Ok(())
}

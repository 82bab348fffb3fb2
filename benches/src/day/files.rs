//! The farm's files at the source, their content, and the releases that are published there.

use std::{
    fs,
    ops::RangeInclusive,
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    process::Command,
    sync::{Mutex, MutexGuard, PoisonError},
};

use anyhow::Result;
use bytes::Bytes;
use fastrand::Rng;
use forebay_chaos::{lab, record::Recorder};

use super::{
    counter,
    site::{PROJECTS, TOOLS, TOOLS_STALENESS},
};

pub(super) const FRAMES: &str = "projects/frames";
const TEXTURE_BYTES: RangeInclusive<u64> = 1 << 20..=10 << 20;
const SAMPLE_BYTES: RangeInclusive<u64> = 100 << 10..=300 << 10;
const SERIES_FILE_BYTES: u64 = 6 << 20;
const SERIES_FILES: usize = 120;
const FILES_PER_DIRECTORY: usize = 250;
/// The size of the random bytes from which all content is cut.
const POOL_BYTES: u64 = 32 << 20;
/// A release replaces one texture in this many.
const REPLACED_ONE_IN: usize = 50;

/// A file whose path and version determine its content.
#[derive(Debug)]
pub(super) struct File {
    pub(super) path: String,
    pub(super) size: u64,
    /// When each version after the first was in place. `u64::MAX` while that is in progress.
    published_us: Mutex<Vec<u64>>,
}

impl File {
    pub(super) fn new(path: String, size: u64) -> Self {
        Self { path, size, published_us: Mutex::default() }
    }

    fn published_us(&self) -> MutexGuard<'_, Vec<u64>> {
        self.published_us.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn export(&self) -> &str {
        self.path.split('/').next().unwrap_or_default()
    }

    /// The oldest version that the export's policy lets an open at `opened_us` see.
    pub(super) fn oldest_version(&self, opened_us: u64) -> usize {
        let staleness_us = if self.export() == TOOLS { TOOLS_STALENESS.as_micros() as u64 } else { 0 };
        self.published_us().partition_point(|at_us| at_us.saturating_add(staleness_us) <= opened_us)
    }

    /// The latest version, which may be in progress.
    pub(super) fn latest_version(&self) -> usize {
        self.published_us().len()
    }

    /// Returns the next version, which clients may see from now on.
    pub(super) fn begin_version(&self) -> usize {
        self.published_us().push(u64::MAX);
        self.latest_version()
    }

    /// Records that the latest version is in place.
    pub(super) fn end_version(&self, recorder: &Recorder) {
        self.published_us().last_mut().into_iter().for_each(|at_us| *at_us = recorder.now_us());
    }
}

#[derive(Debug)]
pub(super) struct Files {
    root: PathBuf,
    /// The Python packages that a release contains.
    packages: PathBuf,
    pool: Bytes,
    /// The most popular first.
    pub(super) textures: Vec<File>,
    pub(super) samples: Vec<File>,
    /// Numbered files, in order, of which jobs read only small parts.
    pub(super) series: Vec<File>,
    /// Its version is the number of the current release.
    pub(super) current: File,
    /// The workstation overwrites it. It is so small that no read sees half a write.
    pub(super) scene: File,
}

/// The directory of a release.
pub(super) fn release_path(release: usize) -> String {
    format!("{TOOLS}/{release}")
}

/// Identifies a version of a file.
pub(super) fn digest(path: &str, version: usize) -> u64 {
    std::hash::BuildHasher::hash_one(&std::hash::BuildHasherDefault::<std::hash::DefaultHasher>::new(), (path, version))
}

impl Files {
    /// Creates the first release, the series, and textures and samples that have `bytes` in all.
    pub(super) fn create(root: PathBuf, packages: PathBuf, bytes: u64, seed: u64) -> Result<Self> {
        let (mut rng, mut pool) = (Rng::with_seed(seed), vec![0; POOL_BYTES as usize]);
        rng.fill(&mut pool);
        let mut set = |name: &str, sizes: RangeInclusive<u64>, total: u64| {
            let count = (2 * total / (sizes.start() + sizes.end())) as usize;
            let path = |number: usize| format!("{PROJECTS}/{name}/{}/{number:05}.dat", number / FILES_PER_DIRECTORY);
            let mut files: Vec<File> =
                (0..count).map(|number| File::new(path(number), rng.u64(sizes.clone()))).collect();
            rng.shuffle(&mut files);
            files
        };
        let (textures, samples) =
            (set("textures", TEXTURE_BYTES, bytes / 5 * 3), set("samples", SAMPLE_BYTES, bytes / 5 * 2));
        let [current, scene] =
            [format!("{TOOLS}/current"), format!("{PROJECTS}/scene")].map(|path| File::new(path, 64));
        let series = (0..SERIES_FILES)
            .map(|number| File::new(format!("{PROJECTS}/series/{number:04}.dat"), SERIES_FILE_BYTES))
            .collect();
        let files = Self { root, packages, pool: pool.into(), textures, samples, series, current, scene };
        for file in
            files.textures.iter().chain(&files.samples).chain(&files.series).chain([&files.current, &files.scene])
        {
            let path = files.root.join(&file.path);
            fs::create_dir_all(path.with_file_name(""))?;
            forebay_fixtures::write_old(path, files.content(file, 0))?;
        }
        [PROJECTS, TOOLS].iter().try_for_each(|export| fs::create_dir(files.root.join(export).join("replaced")))?;
        fs::create_dir(files.root.join(FRAMES))?;
        fs::write(files.root.join(counter::PATH), [])?;
        for writable in [FRAMES, counter::PATH, &files.scene.path] {
            fs::set_permissions(files.root.join(writable), fs::Permissions::from_mode(0o777))?;
        }
        files.install(0)?;
        Ok(files)
    }

    pub(super) fn content(&self, file: &File, version: usize) -> Bytes {
        let start = digest(&file.path, version) % (POOL_BYTES - file.size);
        self.pool.slice(start as usize..(start + file.size) as usize)
    }

    /// Publishes a release of the tools, and replaces some textures.
    pub(super) fn publish(&self, rng: &mut Rng, recorder: &Recorder) -> Result<()> {
        self.install(self.current.latest_version() + 1)?;
        // The release's names may appear that late.
        std::thread::sleep(TOOLS_STALENESS);
        for file in self.textures.iter().filter(|_| rng.usize(..REPLACED_ONE_IN) == 0).chain([&self.current]) {
            self.replace(file, recorder)?;
        }
        Ok(())
    }

    pub(super) fn remove_releases_before(&self, oldest: usize) -> Result<()> {
        let expired = (0..oldest).map(|release| self.root.join(release_path(release)));
        Ok(expired.filter(|path| path.exists()).try_for_each(fs::remove_dir_all)?)
    }

    fn install(&self, release: usize) -> Result<()> {
        let directory = self.root.join(release_path(release));
        fs::create_dir(&directory)?;
        let packages = ["numpy", "numpy.libs"].map(|name| self.packages.join(name));
        lab::run(Command::new("cp").arg("-a").args(packages).arg(directory)).map(drop)
    }

    fn replace(&self, file: &File, recorder: &Recorder) -> Result<()> {
        let (path, next, version) = (self.root.join(&file.path), self.root.join("next"), file.begin_version());
        // Without a name, the old version would not stay readable through a failover (docs/consistency.md).
        fs::hard_link(&path, self.root.join(format!("{}/replaced/{:x}", file.export(), digest(&file.path, version))))?;
        fs::write(&next, self.content(file, version))?;
        fs::rename(next, path)?;
        file.end_version(recorder);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opens_may_see_the_version_in_place_or_under_one_second_that_of_a_second_before() {
        for (export, late_us) in [(PROJECTS, 0), (TOOLS, 1_000_000)] {
            let file = File::new(format!("{export}/a"), 1);
            file.published_us().extend([10, 20]);
            assert_eq!(file.begin_version(), 3);
            assert_eq!([9, 10, 25].map(|opened_us| file.oldest_version(opened_us + late_us)), [0, 1, 2]);
        }
    }
}

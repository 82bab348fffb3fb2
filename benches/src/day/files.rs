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

const TEXTURE_BYTES: RangeInclusive<u64> = 1 << 20..=10 << 20;
const SAMPLE_BYTES: RangeInclusive<u64> = 100 << 10..=300 << 10;
const SERIES_FILE_BYTES: u64 = 6 << 20;
const SERIES_FILES: usize = 120;
const FILES_PER_DIRECTORY: usize = 250;
/// The size of the random bytes from which all content is cut.
const POOL_BYTES: u64 = 32 << 20;
/// A release replaces one texture in this many.
const REPLACED_ONE_IN: usize = 50;

/// A file that is replaced by rename. Its path and version determine its content.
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

    /// The versions from the one that was in place at `since_us` to the latest.
    pub(super) fn versions(&self, since_us: u64) -> RangeInclusive<usize> {
        let published = self.published_us();
        published.partition_point(|at_us| *at_us <= since_us)..=published.len()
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
}

/// The directory of a release.
pub(super) fn release_path(release: usize) -> String {
    format!("tools/{release}")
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
            let path = |number: usize| format!("{name}/{}/{number:05}.dat", number / FILES_PER_DIRECTORY);
            let mut files: Vec<File> =
                (0..count).map(|number| File::new(path(number), rng.u64(sizes.clone()))).collect();
            rng.shuffle(&mut files);
            files
        };
        let (textures, samples) =
            (set("textures", TEXTURE_BYTES, bytes / 5 * 3), set("samples", SAMPLE_BYTES, bytes / 5 * 2));
        let current = File::new("tools/current".into(), 64);
        let series =
            (0..SERIES_FILES).map(|number| File::new(format!("series/{number:04}.dat"), SERIES_FILE_BYTES)).collect();
        let files = Self { root, packages, pool: pool.into(), textures, samples, series, current };
        for file in files.textures.iter().chain(&files.samples).chain(&files.series).chain([&files.current]) {
            let path = files.root.join(&file.path);
            fs::create_dir_all(path.with_file_name(""))?;
            fs::write(path, files.content(file, 0))?;
        }
        fs::create_dir(files.root.join("replaced"))?;
        fs::create_dir(files.root.join("frames"))?;
        fs::set_permissions(files.root.join("frames"), fs::Permissions::from_mode(0o777))?;
        files.install(0)?;
        Ok(files)
    }

    pub(super) fn content(&self, file: &File, version: usize) -> Bytes {
        let start = digest(&file.path, version) % (POOL_BYTES - file.size);
        self.pool.slice(start as usize..(start + file.size) as usize)
    }

    /// Publishes a release of the tools, and replaces some textures.
    pub(super) fn publish(&self, rng: &mut Rng, recorder: &Recorder) -> Result<()> {
        self.install(self.current.versions(0).end() + 1)?;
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
        let (path, next, version) = (self.root.join(&file.path), self.root.join("next"), file.versions(0).end() + 1);
        // Without a name, the old version would not stay readable through a failover (docs/consistency.md).
        fs::hard_link(&path, self.root.join(format!("replaced/{:x}", digest(&file.path, version))))?;
        fs::write(&next, self.content(file, version))?;
        file.published_us().push(u64::MAX);
        fs::rename(next, path)?;
        file.published_us()[version - 1] = recorder.now_us();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_begin_with_the_one_in_place_and_include_one_in_progress() {
        let file = File::new("a".into(), 1);
        file.published_us().extend([10, 20, u64::MAX]);
        assert_eq!([9, 10, 25].map(|since_us| file.versions(since_us)), [0..=3, 1..=3, 2..=3]);
    }
}

//! Backup destinations: a local directory, or the hidden directory in the root of a remote export.
//!
//! A backup gets its final name only once it is completely on stable storage. The latest few backups of this cluster
//! are retained, and those of other clusters are never touched.

use std::{io, path::PathBuf, sync::Arc};

use forebay_cache::CachedSource;
use forebay_meta::state::BackupPlace;

use super::{
    HIDDEN,
    folder::{Folder, Pieces, found},
    format::Header,
    opener::Opener,
};

/// Backups retained per destination. The older ones are a fallback if a failing source truncates the latest.
const RETAINED_BACKUPS: usize = 3;
const PREFIX: &str = "plane-";
const SUFFIX: &str = ".copy";
/// Suffix of incomplete backups. Their names are random, so two nodes that both act as leader never share a file.
const UNFINISHED: &str = ".new";

#[derive(Debug)]
pub enum Destination {
    /// A local directory, which is created if it is missing.
    Directory(PathBuf),
    /// The root of an export with a remote source.
    Export(Arc<CachedSource>),
}

/// The file name of a backup. Names sort chronologically.
pub(crate) fn name(header: &Header) -> String {
    format!("{PREFIX}{:015}-{}{SUFFIX}", header.made_ms, header.cluster)
}

fn unfinished_name(header: &Header) -> String {
    format!("{PREFIX}{}-{}{UNFINISHED}", uuid::Uuid::new_v4().simple(), header.cluster)
}

/// The cluster that a file belongs to, according to its name.
#[derive(Debug, PartialEq, Eq)]
enum Owner {
    ThisCluster,
    /// The file belongs to another cluster, or is not a backup.
    Other,
    /// The name has the earlier format without a cluster ID, so the header decides.
    Unknown,
}

fn owner(name: &str, cluster: &str) -> Owner {
    let strip_ours = |end: &str| name.strip_suffix(end)?.strip_suffix(cluster)?.strip_suffix('-')?.strip_prefix(PREFIX);
    let timestamp = name.strip_prefix(PREFIX).and_then(|rest| rest.strip_suffix(SUFFIX));
    if strip_ours(SUFFIX).or_else(|| strip_ours(UNFINISHED)).is_some() {
        Owner::ThisCluster
    } else if timestamp.is_some_and(|made| made.bytes().all(|byte| byte.is_ascii_digit())) {
        Owner::Unknown
    } else {
        Owner::Other
    }
}

/// Selects this cluster's files to delete: backups except the latest `RETAINED_BACKUPS`, and incomplete ones.
fn outdated(mut ours: Vec<String>) -> Vec<String> {
    ours.sort();
    let (complete, unfinished): (Vec<_>, Vec<_>) = ours.into_iter().partition(|name| name.ends_with(SUFFIX));
    let old = complete.len().saturating_sub(RETAINED_BACKUPS);
    complete.into_iter().take(old).chain(unfinished).collect()
}

impl Destination {
    /// Whether both are the same place.
    pub fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Directory(one), Self::Directory(other)) => one == other,
            (Self::Export(one), Self::Export(other)) => Arc::ptr_eq(one, other),
            _ => false,
        }
    }
}

/// What the scheduler writes to.
#[derive(Debug)]
pub(crate) enum Sink {
    Destination(Destination),
    /// A directory at a file server that is not an export.
    Place(Arc<Opener>, BackupPlace),
}

impl Sink {
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Destination(one), Self::Destination(other)) => one.is_same(other),
            (Self::Place(_, one), Self::Place(_, other)) => one == other,
            _ => false,
        }
    }

    /// Opens the directory, and creates it if it is missing.
    pub(crate) async fn open(&self) -> io::Result<Folder> {
        match self {
            Self::Destination(Destination::Directory(path)) => Folder::local(path.clone(), true).await,
            Self::Destination(Destination::Export(source)) => {
                Folder::root_of(source.direct().clone()).await?.child(HIDDEN, true).await
            }
            Self::Place(opener, place) => opener.open(place, true).await,
        }
    }

    /// A message for the operator.
    pub(crate) fn describe(&self, error: &io::Error) -> String {
        match (self, error.raw_os_error()) {
            (Self::Destination(Destination::Directory(path)), _) => format!("{}: {error}", path.display()),
            (Self::Place(..), _) => format!("{HIDDEN}: {error}"),
            (_, Some(libc::EACCES | libc::EPERM)) => format!(
                "{HIDDEN}: the source denies access to root. Stop squashing root for this node (if the source is a \
                 Forebay node, also set backup=visible there), use --backup-to DIR, or set backup=off on the export"
            ),
            (_, Some(libc::EROFS)) => format!("{HIDDEN}: the source is read-only; set ro or backup=off on the export"),
            _ => format!("{HIDDEN}: {error}"),
        }
    }
}

/// Writes a backup with this header, removes outdated ones, and returns its size in bytes.
pub(crate) async fn store(folder: &Folder, header: &Header, pieces: Pieces) -> io::Result<u64> {
    let unfinished = unfinished_name(header);
    let written = async {
        let bytes = folder.create(&unfinished, pieces).await?;
        folder.rename(&unfinished, &name(header)).await.map(|()| bytes)
    };
    let written = written.await;
    if written.is_err() {
        // If this fails, the next successful backup removes the file.
        drop(folder.remove(&unfinished).await);
        return written;
    }
    let mut ours = Vec::new();
    for name in folder.names().await? {
        let is_ours = match owner(&name, &header.cluster) {
            Owner::ThisCluster => true,
            Owner::Other => false,
            Owner::Unknown => matches!(read_header(folder, &name).await, Ok(Some(it)) if it.cluster == header.cluster),
        };
        ours.extend(is_ours.then_some(name));
    }
    for old in outdated(ours) {
        if let Err(error) = folder.remove(&old).await {
            tracing::warn!(old, %error, "cannot remove an old backup");
        }
    }
    written
}

/// `None`: the file is gone, or is not a backup.
pub(crate) async fn read_header(folder: &Folder, name: &str) -> io::Result<Option<Header>> {
    let preamble = found(folder.read(name, 0, Header::BYTES_MAX as u32).await)?;
    Ok(preamble.and_then(|preamble| Header::read(&preamble[..]).ok()))
}

/// The time and the cluster ID of each backup, according to its name. The newest comes first.
pub(crate) async fn list(folder: &Folder) -> io::Result<Vec<Header>> {
    let parse = |name: &String| {
        let (time, cluster) = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.split_once('-')?;
        Some(Header { cluster: cluster.to_owned(), name: String::new(), made_ms: time.parse().ok()? })
    };
    let mut backups: Vec<Header> = folder.names().await?.iter().filter_map(parse).collect();
    backups.sort_by_key(|backup| std::cmp::Reverse(backup.made_ms));
    Ok(backups)
}

/// The time for a new backup. It is later than that of all others, even if a clock is wrong.
pub(crate) async fn next_time(folder: &Folder, wall_ms: u64) -> io::Result<u64> {
    Ok(list(folder).await?.first().map_or(wall_ms, |newest| wall_ms.max(newest.made_ms.saturating_add(1))))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tokio::sync::mpsc;

    use super::*;

    impl Sink {
        async fn write(&self, header: &Header, pieces: Pieces) -> Result<u64, String> {
            let folder = self.open().await.map_err(|error| self.describe(&error))?;
            store(&folder, header, pieces).await.map_err(|error| error.to_string())
        }
    }

    fn pieces(all: Vec<Result<Vec<u8>, String>>) -> Pieces {
        let (sender, receiver) = mpsc::channel(all.len().max(1));
        all.into_iter().for_each(|piece| sender.try_send(piece).unwrap());
        receiver
    }

    const OURS: &str = "0197a0c5-6f2e-7d31-9a44-3f1f6e0f2c11";
    const OTHER: &str = "0197a0c5-0000-7d31-9a44-3f1f6e0f2c11";

    fn header(cluster: &str, created_ms: u64) -> Header {
        Header { cluster: cluster.into(), name: "farm".into(), made_ms: created_ms }
    }

    fn ours(created_ms: u64) -> String {
        name(&header(OURS, created_ms))
    }

    #[tokio::test]
    async fn only_the_latest_complete_backups_are_retained() {
        let home = tempfile::tempdir().unwrap();
        let destination = Sink::Destination(Destination::Directory(home.path().join("copies")));
        let names = || {
            let entries = fs::read_dir(home.path().join("copies")).unwrap();
            let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
            names.sort();
            names
        };
        for created_ms in 1..=5 {
            let written =
                destination.write(&header(OURS, created_ms), pieces(vec![Ok(vec![1; 10]), Ok(vec![2; 5])])).await;
            assert_eq!(written, Ok(15));
        }
        assert_eq!(names(), [ours(3), ours(4), ours(5)]);
        let failed = destination.write(&header(OURS, 6), pieces(vec![Ok(vec![1; 10]), Err("the disk".into())])).await;
        assert_eq!(failed, Err("the disk".into()));
        assert_eq!(names(), [ours(3), ours(4), ours(5)], "an incomplete backup leaves nothing behind");
        fs::write(home.path().join("copies").join(unfinished_name(&header(OURS, 6))), "left by a dead process")
            .unwrap();
        fs::write(home.path().join("copies/other"), "unrelated").unwrap();
        destination.write(&header(OURS, 7), pieces(vec![Ok(vec![0; 9])])).await.unwrap();
        assert_eq!(names(), ["other".to_owned(), ours(4), ours(5), ours(7)]);
        let folder = destination.open().await.unwrap();
        assert_eq!((next_time(&folder, 2).await.unwrap(), next_time(&folder, 9).await.unwrap()), (8, 9));
        let unwritable = Sink::Destination(Destination::Directory("/proc/nowhere".into()));
        assert!(unwritable.write(&header(OURS, 1), pieces(vec![])).await.unwrap_err().contains("/proc/nowhere"));
    }

    #[tokio::test]
    async fn backups_of_another_cluster_are_never_removed() {
        let home = tempfile::tempdir().unwrap();
        let destination = Sink::Destination(Destination::Directory(home.path().to_owned()));
        let key = crate::backup::RecoveryKey::new("a recovery key that only the test knows").unwrap();
        let preamble = |cluster| crate::backup::format::Encryptor::start(&key, &header(cluster, 1)).unwrap().1;
        // The earlier name format, without a cluster ID.
        let legacy_name = |number: u64| format!("{PREFIX}{number:015}{SUFFIX}");
        let foreign = [legacy_name(11), legacy_name(12), name(&header(OTHER, 13)), unfinished_name(&header(OTHER, 14))];
        for name in &foreign {
            fs::write(home.path().join(name), preamble(OTHER)).unwrap();
        }
        let damaged = legacy_name(15);
        fs::write(home.path().join(&damaged), "cut").unwrap();
        fs::write(home.path().join(legacy_name(16)), preamble(OURS)).unwrap();
        for created_ms in 21..=26 {
            destination.write(&header(OURS, created_ms), pieces(vec![Ok(preamble(OURS))])).await.unwrap();
        }
        let mut left: Vec<_> =
            fs::read_dir(home.path()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        left.sort();
        let mut expected = [&foreign[..], &[damaged, ours(24), ours(25), ours(26)]].concat();
        expected.sort();
        assert_eq!(left, expected);
    }
}

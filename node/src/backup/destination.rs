//! Backup destinations: a local directory, or the hidden directory in the root of a remote export.
//!
//! A backup gets its final name only once it is completely on stable storage. The latest few backups of this cluster
//! are retained, and those of other clusters are never touched.

use std::{
    fs, io,
    ops::ControlFlow,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use forebay_cache::{CachedFile, CachedSource};
use forebay_proto::limits::IO_MAX;
use forebay_server::files::HIDDEN_DIRECTORY;
use forebay_vfs::{
    Credentials, DirectoryEntry, FileKind, NewObject, SetAttributes, SourceError,
    volume::{ListLimits, Object},
};
use tokio::sync::mpsc;

use super::format::Header;

/// Backups retained per destination. The older ones are a fallback if a failing source truncates the latest.
const RETAINED_BACKUPS: usize = 3;
const PREFIX: &str = "plane-";
const SUFFIX: &str = ".copy";
/// Suffix of incomplete backups. Their names are random, so two nodes that both act as leader never share a file.
const UNFINISHED: &str = ".new";
/// Maximum number of directory entries examined. Only nodes create files there.
const NAMES_MAX: usize = 4_096;

#[derive(Debug)]
pub enum Destination {
    /// A local directory, which is created if it is missing.
    Directory(PathBuf),
    /// The root of an export with a remote source.
    Export(Arc<CachedSource>),
}

/// A backup as a stream of pieces. An error item means that it is incomplete.
pub type Pieces = mpsc::Receiver<Result<Vec<u8>, String>>;

/// The file name of a backup. Names sort chronologically.
fn name(header: &Header) -> String {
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

    /// Writes a backup with this header, and returns its size in bytes.
    ///
    /// # Errors
    /// A message for the operator.
    pub async fn write(&self, header: &Header, pieces: Pieces) -> Result<u64, String> {
        match self {
            Self::Directory(path) => {
                let (path, header) = (path.clone(), header.clone());
                let written = tokio::task::spawn_blocking(move || write_local(&path, &header, pieces)).await;
                written.map_err(|error| error.to_string())?
            }
            Self::Export(source) => Remote::new(source).write(header, pieces).await,
        }
    }
}

fn write_local(directory: &Path, header: &Header, mut pieces: Pieces) -> Result<u64, String> {
    let describe = |error: io::Error| format!("{}: {error}", directory.display());
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(describe)?;
    // Never follow a symbolic link. A client may have created one in the export before the name was hidden.
    if !fs::symlink_metadata(directory).map_err(describe)?.is_dir() {
        return Err(format!("{} is a symbolic link", directory.display()));
    }
    let unfinished = directory.join(unfinished_name(header));
    let written = (|| {
        let mut file =
            fs::File::options().create_new(true).write(true).mode(0o600).open(&unfinished).map_err(describe)?;
        let mut bytes = 0;
        while let Some(piece) = pieces.blocking_recv() {
            let piece = piece?;
            io::Write::write_all(&mut file, &piece).map_err(describe)?;
            bytes += piece.len() as u64;
        }
        file.sync_all().map_err(describe)?;
        fs::rename(&unfinished, directory.join(name(header))).map_err(describe)?;
        fs::File::open(directory).and_then(|directory| directory.sync_all()).map_err(describe)?;
        Ok(bytes)
    })();
    if written.is_err() {
        // If this fails, the next successful backup removes the file.
        drop(fs::remove_file(&unfinished));
        return written;
    }
    let entries = fs::read_dir(directory).map_err(describe)?.take(NAMES_MAX).filter_map(Result::ok);
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let is_ours = |name: &String| match owner(name, &header.cluster) {
        Owner::ThisCluster => true,
        Owner::Other => false,
        Owner::Unknown => {
            let file = fs::File::options()
                .read(true)
                .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
                .open(directory.join(name));
            file.is_ok_and(|file| Header::read(file).is_ok_and(|other| other.cluster == header.cluster))
        }
    };
    for old in outdated(names.filter(is_ours).collect()) {
        if let Err(error) = fs::remove_file(directory.join(&old)) {
            tracing::warn!(old, %error, "cannot remove an old backup");
        }
    }
    written
}

/// The hidden directory of a remote export, accessed as root.
struct Remote<'a> {
    source: &'a Arc<CachedSource>,
    user: Credentials,
}

fn describe(what: &str) -> impl Fn(SourceError) -> String + '_ {
    move |error| match error {
        SourceError::Errno(libc::EACCES | libc::EPERM) => format!(
            "{what}: the source denies access to root. Stop squashing root for this node (if the source is a Forebay \
             node, also set backup=visible there), use --backup-to DIR, or set backup=off on the export"
        ),
        SourceError::Errno(libc::EROFS) => {
            format!("{what}: the source is read-only; set ro or backup=off on the export")
        }
        SourceError::Errno(errno) => format!("{what}: {}", io::Error::from_raw_os_error(errno)),
        other => format!("{what}: {other}"),
    }
}

impl<'a> Remote<'a> {
    fn new(source: &'a Arc<CachedSource>) -> Self {
        Self { source, user: Credentials { uid: 0, gid: 0, groups: Arc::from([]) } }
    }

    async fn directory(&self) -> Result<Arc<CachedFile>, String> {
        let (source, user) = (self.source, &self.user);
        let root = source.root(user).await.map_err(describe("cannot access the export's root"))?;
        match source.lookup(user, &root, HIDDEN_DIRECTORY).await {
            Ok(found) if found.kind() == FileKind::Directory => return Ok(found),
            Ok(_) => return Err(".forebay exists and is not a directory".into()),
            Err(SourceError::Errno(libc::ENOENT)) => {}
            Err(error) => return Err(describe("cannot look up .forebay")(error)),
        }
        let set = SetAttributes { mode: Some(0o700), ..SetAttributes::default() };
        let created = source.make(user, &root, HIDDEN_DIRECTORY, &NewObject::Directory, &set).await;
        created.map(|(directory, _)| directory).map_err(describe("cannot create .forebay"))
    }

    async fn write(&self, header: &Header, pieces: Pieces) -> Result<u64, String> {
        let directory = self.directory().await?;
        let unfinished = unfinished_name(header);
        let written = match self.fill(&directory, &unfinished, pieces).await {
            Ok(bytes) => {
                let (from, to) = ((&directory, unfinished.as_bytes()), name(header));
                let renamed = self.source.rename(&self.user, from, (&directory, to.as_bytes()), None).await;
                renamed.map(|_| bytes).map_err(describe("cannot rename the backup file"))
            }
            Err(error) => Err(error),
        };
        if written.is_err() {
            drop(self.source.remove(&self.user, &directory, unfinished.as_bytes(), false).await);
            return written;
        }
        let mut ours = Vec::new();
        for name in self.names(&directory).await? {
            let is_ours = match owner(&name, &header.cluster) {
                Owner::ThisCluster => true,
                Owner::Other => false,
                Owner::Unknown => {
                    self.read_header(&directory, &name).await.is_some_and(|other| other.cluster == header.cluster)
                }
            };
            ours.extend(is_ours.then_some(name));
        }
        for old in outdated(ours) {
            if let Err(error) = self.source.remove(&self.user, &directory, old.as_bytes(), false).await {
                tracing::warn!(old, %error, "cannot remove an old backup");
            }
        }
        written
    }

    async fn fill(&self, directory: &Arc<CachedFile>, name: &str, mut pieces: Pieces) -> Result<u64, String> {
        let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
        let created = self.source.create(&self.user, directory, name.as_bytes(), true, &set).await;
        let (file, ..) = created.map_err(describe("cannot create the backup file"))?;
        let mut offset = 0;
        while let Some(piece) = pieces.recv().await {
            let mut rest = Bytes::from(piece?);
            while !rest.is_empty() {
                let part = rest.slice(..rest.len().min(IO_MAX as usize));
                // Use stable writes, so that data lost between WRITE and COMMIT never has to be resent.
                let written = self.source.write(&self.user, &file, offset, part, true).await;
                let written = written.map_err(describe("cannot write the backup file"))?;
                if written.count == 0 || !written.stable {
                    return Err("the source wrote no data, or did not commit it to stable storage".into());
                }
                offset += written.count;
                rest = rest.slice((written.count as usize).min(rest.len())..);
            }
        }
        Ok(offset)
    }

    async fn read_header(&self, directory: &Arc<CachedFile>, name: &str) -> Option<Header> {
        let file = self.source.lookup(&self.user, directory, name.as_bytes()).await.ok()?;
        let (preamble, _) = self.source.read(&self.user, &file, 0, Header::BYTES_MAX).await.ok()?;
        Header::read(&preamble[..]).ok()
    }

    async fn names(&self, directory: &Arc<CachedFile>) -> Result<Vec<String>, String> {
        let mut names = Vec::new();
        let mut cookie = 0;
        loop {
            let from = cookie;
            let mut sink = |entry: DirectoryEntry<Arc<dyn Object>>| {
                cookie = entry.cookie;
                names.extend(std::str::from_utf8(&entry.name).ok().map(str::to_owned));
                ControlFlow::Continue(())
            };
            let limits = ListLimits { entries: NAMES_MAX, bytes: 64 << 10 };
            let read = self.source.read_directory(&self.user, directory, from, limits, false, &mut sink);
            let eof = read.await.map_err(describe("cannot list .forebay"))?;
            if eof || cookie == from || names.len() >= NAMES_MAX {
                return Ok(names);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let destination = Destination::Directory(home.path().join("copies"));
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
        let unwritable = Destination::Directory("/proc/nowhere".into());
        assert!(unwritable.write(&header(OURS, 1), pieces(vec![])).await.unwrap_err().contains("/proc/nowhere"));
    }

    #[tokio::test]
    async fn backups_of_another_cluster_are_never_removed() {
        let home = tempfile::tempdir().unwrap();
        let destination = Destination::Directory(home.path().to_owned());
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

//! The files at the source, and the machine that changes some of them out of band.

use std::{sync::Arc, time::Duration};

use fastrand::Rng;
use forebay_fixtures::model::{Content, Files};

use crate::{
    history::{History, Register},
    network::{CLIENTS, FILER, Protocol, ip},
    sockets::NFS_PORT,
};

impl Protocol {
    /// The nodes' export, which has the default options but for its access.
    pub(crate) fn export(self) -> String {
        let (scheme, mount) =
            if self == Self::Nfs4 { ("nfs", String::new()) } else { ("nfs3", format!(",mountport={NFS_PORT}")) };
        format!("{EXPORT}={scheme}://{}:{NFS_PORT}{EXPORT},*,rw,insecure,no_root_squash{mount}", ip(FILER))
    }
}

/// The export, at the filer and at the nodes.
pub(crate) const EXPORT: &str = "/data";
/// A file with a counter, which its own lock guards.
pub(crate) const INSIDE: &str = "locks/inside";
/// The same for NFSv4 clients only. An NFSv3 WRITE names no lock, so no server can refuse it for a lost one.
pub(crate) const FENCED: &str = "locks/fenced";
/// A file whose lock guards the counter in another one.
pub(crate) const BESIDE: &str = "locks/beside";
pub(crate) const BESIDE_COUNTER: &str = "locks/counter";
/// A file whose first bytes get shared and exclusive locks.
pub(crate) const RECORDS: &str = "locks/records";

/// The file that only one client locks.
pub(crate) fn own_lock(client: usize) -> String {
    format!("locks/own-{client}")
}

/// The number of files of each kind. Every node is then likely to own some.
pub(crate) const FILES: usize = 12;
/// Clients publish in these directories by RENAME.
pub(crate) const DIRECTORIES: usize = 4;

/// Every fourth data file has its value beyond the first chunk, so that it is fetched from a stripe owner.
pub(crate) fn offset(file: usize) -> u64 {
    if file.is_multiple_of(4) { 1 << 20 } else { 0 }
}

pub(crate) fn value_of(bytes: &[u8]) -> u64 {
    bytes.try_into().map_or(0, u64::from_be_bytes)
}

pub(crate) fn date_back(files: &Files, path: &str) {
    let modified = files.stat(path).modified;
    files.set_modified(path, forebay_vfs::Time { seconds: modified.seconds - 100, ..modified });
}

pub(crate) fn create(history: &History) -> Files {
    let files = Files::default();
    files.create("created", Content::EMPTY_DIRECTORY);
    let locked = [INSIDE, FENCED, BESIDE, BESIDE_COUNTER, RECORDS]
        .map(str::to_owned)
        .into_iter()
        .chain((0..CLIENTS).map(own_lock));
    locked.for_each(|path| files.put(&path, 0_u64.to_be_bytes()));
    for file in 0..FILES {
        let (path, value) = (format!("data/{file}"), history.unique_value());
        files.put(&path, "");
        files.write_at(&path, offset(file), &value.to_be_bytes());
        date_back(&files, &path);
        history.acknowledge(history.begin_write(Register::Data(file), value));
        files.put(&format!("published/{file}"), history.publish(file).to_be_bytes());
    }
    for directory in 0..DIRECTORIES {
        let path = format!("names-{directory}/current");
        files.put(&path, "");
        history.acknowledge(history.begin_write(Register::Name(directory), files.stat(&path).fileid));
    }
    files
}

/// Whether a published file is replaced by RENAME. The others are overwritten in place.
pub(crate) fn is_replaced(file: usize) -> bool {
    file.is_multiple_of(3)
}

pub(crate) async fn publish((files, dates_back): (Files, bool), history: Arc<History>, mut random: Rng) {
    loop {
        tokio::time::sleep(Duration::from_millis(random.u64(..1_500))).await;
        let file = random.usize(..FILES);
        let (path, value) = (format!("published/{file}"), history.publish(file).to_be_bytes());
        if is_replaced(file) {
            files.put("published/new", value);
            files.rename("published/new", &path);
        } else {
            files.write_at(&path, 0, &value);
            if dates_back {
                date_back(&files, &path);
            }
        }
    }
}

/// Adds what the source has at the end to the history, where a lost write then shows.
pub(crate) fn read_back(files: &Files, history: &History) {
    for file in 0..FILES {
        let value = value_of(&files.get(&format!("data/{file}"))[offset(file) as usize..][..8]);
        history.read(Register::Data(file), history.now(), value);
    }
    for directory in 0..DIRECTORIES {
        history.read(
            Register::Name(directory),
            history.now(),
            files.stat(&format!("names-{directory}/current")).fileid,
        );
    }
}

//! The files at the source, and the machine that changes some of them out of band.

use std::{sync::Arc, time::Duration};

use fastrand::Rng;
use forebay_fixtures::model::{Content, Files};

use crate::history::{History, Register};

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

pub(crate) fn create(history: &History) -> Files {
    let files = Files::default();
    files.create("locks", Content::EMPTY_DIRECTORY);
    for file in 0..FILES {
        let (path, value) = (format!("data/{file}"), history.unique_value());
        files.put(&path, "");
        files.write_at(&path, offset(file), &value.to_be_bytes());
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

pub(crate) async fn publish(files: Files, history: Arc<History>, mut random: Rng) {
    loop {
        tokio::time::sleep(Duration::from_millis(random.u64(..1_500))).await;
        let file = random.usize(..FILES);
        let (path, value) = (format!("published/{file}"), history.publish(file).to_be_bytes());
        if is_replaced(file) {
            files.put("published/new", value);
            files.rename("published/new", &path);
        } else {
            files.write_at(&path, 0, &value);
        }
    }
}

/// Adds what the source has at the end to the history, where a lost write then shows.
pub(crate) fn read_back(files: &Files, history: &History) {
    for file in 0..FILES {
        let value = value_of(&files.get(&format!("data/{file}"))[offset(file) as usize..]);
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

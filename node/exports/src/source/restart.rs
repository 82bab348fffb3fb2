//! Keeps the opens of a standalone node at its NFSv4 sources across an orderly restart.
//!
//! A removed file exists only while it is open. So the node leaves its opens behind, and the next process takes the other
//! of two client owners: the same one would make the source discard them. Once the clients have reclaimed their opens,
//! that process ends those of its predecessor.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use forebay_server::HeldFiles;

/// The file in the data directory with the client owner to use and the held files. It is absent until a process has left
/// opens.
const FILE: &str = "source-owner";

#[derive(Debug)]
pub struct Succession {
    path: PathBuf,
    pub(super) is_second: bool,
    /// `None` without a predecessor.
    pub held: Option<HeldFiles>,
}

impl Succession {
    pub fn read(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let (is_second, held) =
            fs::read(&path).ok().and_then(|bytes| postcard::from_bytes::<(bool, HeldFiles)>(&bytes).ok()).unzip();
        Self { path, is_second: is_second == Some(true), held }
    }

    /// Makes the next process use the other client owner, and hold these files.
    pub(super) fn pass_on(&self, held: &HeldFiles) -> io::Result<()> {
        fs::write(&self.path, postcard::to_stdvec(&(!self.is_second, held)).map_err(io::Error::other)?)
    }
}

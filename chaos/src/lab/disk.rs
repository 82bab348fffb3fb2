//! A small private tmpfs that a test can fill without affecting the host. It is unmounted on drop.

use std::{
    ffi::CString,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

#[derive(Debug)]
pub(super) struct Disk(PathBuf);

impl Disk {
    /// Creates the directory and mounts a tmpfs of `bytes` on it.
    pub fn mount(path: PathBuf, bytes: u64) -> Result<Self> {
        std::fs::create_dir_all(&path)?;
        let (kind, target) = (c"tmpfs", c_path(&path)?);
        let options = CString::new(format!("size={bytes}")).expect("digits have no NUL");
        // SAFETY: all strings are NUL-terminated and outlive the call.
        let result = unsafe { libc::mount(kind.as_ptr(), target.as_ptr(), kind.as_ptr(), 0, options.as_ptr().cast()) };
        ensure!(result == 0, "mounting at {}: {}", path.display(), std::io::Error::last_os_error());
        Ok(Self(path))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let Ok(target) = c_path(&self.0) else { return };
        // SAFETY: the string is NUL-terminated. With MNT_DETACH, open files remain valid.
        unsafe { libc::umount2(target.as_ptr(), libc::MNT_DETACH) };
    }
}

fn c_path(path: &Path) -> Result<CString> {
    CString::new(path.as_os_str().as_bytes()).context("a path with a NUL")
}

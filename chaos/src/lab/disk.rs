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

/// Compiles the library that makes a node's disks hang or fill up, and returns its path.
pub(crate) fn build_fault_library(directory: &Path) -> Result<PathBuf> {
    let (source, library) = (directory.join("disk_faults.c"), directory.join("disk_faults.so"));
    std::fs::write(&source, include_str!("disk_faults.c"))?;
    super::run(std::process::Command::new("gcc").args(["-shared", "-fPIC", "-O", "-o"]).arg(&library).arg(source))?;
    Ok(library)
}

fn c_path(path: &Path) -> Result<CString> {
    CString::new(path.as_os_str().as_bytes()).context("a path with a NUL")
}

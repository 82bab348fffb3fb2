//! The C library's name service (`nsswitch.conf`). It may block indefinitely.

use std::{
    ffi::{CStr, CString},
    io, mem, ptr,
};

use super::{NameService, User, UserKey};

/// Maximum number of groups per user, as in the Linux NFS server.
const GROUPS_MAX: usize = 8 << 10;
/// Maximum size of a passwd entry: name, home directory and shell.
const ENTRY_MAX: usize = 1 << 20;

pub(crate) struct System;

impl NameService for System {
    fn find(&self, key: &UserKey) -> io::Result<Option<User>> {
        let name = match key {
            UserKey::Uid(_) => None,
            UserKey::Name(name) => match CString::new(name.as_bytes()) {
                Ok(name) => Some(name),
                Err(_) => return Ok(None),
            },
        };
        let mut buffer = vec![0; 1 << 10];
        loop {
            // SAFETY: all of `passwd` may be zero; it is read only after it was filled in.
            let mut entry: libc::passwd = unsafe { mem::zeroed() };
            let mut found = ptr::null_mut();
            let (pointer, length) = (buffer.as_mut_ptr(), buffer.len());
            // SAFETY: the buffers are as long as is said, and outlive `entry`, which points into `buffer`.
            let errno = unsafe {
                match (key, &name) {
                    (UserKey::Uid(uid), _) => libc::getpwuid_r(*uid, &mut entry, pointer, length, &mut found),
                    (_, Some(name)) => libc::getpwnam_r(name.as_ptr(), &mut entry, pointer, length, &mut found),
                    _ => return Ok(None),
                }
            };
            match errno {
                0 if found.is_null() => return Ok(None),
                0 => {
                    // SAFETY: it was found, so its name is a string, in `buffer`.
                    let name = unsafe { CStr::from_ptr(entry.pw_name) };
                    let groups = groups(name, entry.pw_gid)?.into();
                    return Ok(Some(User { uid: entry.pw_uid, gid: entry.pw_gid, groups }));
                }
                libc::EINTR => {}
                libc::ERANGE if length < ENTRY_MAX => buffer.resize(length * 2, 0),
                // This includes an unavailable service, such as SSSD during a restart. The user may still exist.
                error => return Err(io::Error::from_raw_os_error(error)),
            }
        }
    }
}

fn groups(name: &CStr, gid: u32) -> io::Result<Vec<u32>> {
    let mut groups = vec![0; 64];
    loop {
        let mut count = libc::c_int::try_from(groups.len()).map_err(io::Error::other)?;
        // SAFETY: the array is as long as `count` says.
        let fits = unsafe { libc::getgrouplist(name.as_ptr(), gid, groups.as_mut_ptr(), &mut count) } >= 0;
        let count = usize::try_from(count).unwrap_or(0);
        if fits {
            groups.truncate(count);
            // Sort the groups, because they are part of the key of cached access rights.
            groups.sort_unstable();
            groups.dedup();
            return Ok(groups);
        }
        if groups.len() >= GROUPS_MAX {
            return Err(io::Error::other(format!("more than {GROUPS_MAX} groups")));
        }
        groups.resize(count.max(groups.len() * 2).min(GROUPS_MAX), 0);
    }
}

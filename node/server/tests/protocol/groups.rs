//! Users in more groups than an AUTH_SYS credential can carry.

use std::{
    os::unix::fs::{PermissionsExt, chown},
    path::Path,
};

use forebay_client::Session;
use forebay_fixtures::{Lab, Mode, Running, apply, done, nfs3_client::Client, no_squash, ops::*, status};
use forebay_proto::{
    nfs3::{self, ReadArgs},
    nfs4::{Status, access as bits},
    rpc::{AuthSys, Credential},
    xdr::{List, Opaque},
};
use forebay_server::files::ExportOptions;
use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};

const ARTIST: u32 = 7_001;
const OUTSIDER: u32 = 7_002;
const FIRST: u32 = 8_001;
const LAST: u32 = 8_040;

/// Replaces the user and group databases for this thread and the threads that it starts.
fn set_users(directory: &Path, users: &str, groups: &str) {
    // SAFETY: this affects only the calling thread, and nothing here relies on a shared root or working directory.
    assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNS | libc::CLONE_FS) }, 0, "these tests run as root");
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).unwrap();
    for (name, text) in [("passwd", users), ("group", groups)] {
        let file = directory.join(name);
        std::fs::write(&file, text).unwrap();
        mount_bind(file, format!("/etc/{name}")).unwrap();
    }
}

fn in_groups(uid: u32, groups: &[u32]) -> Credential {
    let (machine_name, groups) = (Opaque::new("test").unwrap(), List::new(groups.to_vec()).unwrap());
    Credential::Sys(AuthSys { stamp: 0, machine_name, uid, gid: uid, groups })
}

async fn session(running: &Running, owner: &str, credential: Credential) -> Session {
    let mut options = running.options(owner, 0);
    options.credential = credential;
    Session::open(&options).await.unwrap()
}

#[apply(in_each_mode)]
async fn group_lookup_grants_access_beyond_auth_sys_group_limit(through: Mode) {
    let own = ExportOptions { looks_up_groups: true, ..no_squash() };
    let lab = Lab::new(vec![("/sent", no_squash()), ("/known", own)]).mode(through);
    let groups: String = (FIRST..=LAST).map(|gid| format!("project{gid}:x:{gid}:artist\n")).collect();
    set_users(lab.home(), &format!("artist:x:{ARTIST}:{ARTIST}::/:/bin/sh\n"), &groups);
    for export in ["sent", "known"] {
        for (name, group) in [("last", LAST), ("other", LAST + 1)] {
            let path = lab.home().join(export).join(name);
            std::fs::write(&path, "content").unwrap();
            chown(&path, Some(0), Some(group)).unwrap();
            std::fs::set_permissions(&path, PermissionsExt::from_mode(0o640)).unwrap();
        }
    }
    let running = lab.start().await;
    // The subset of the forty groups that a client sends, plus a group that the name service does not know.
    let sent: Vec<u32> = (FIRST..FIRST + 15).chain([LAST + 1]).collect();
    let (artist, outsider) = (in_groups(ARTIST, &sent), in_groups(OUTSIDER, &sent));
    let (four, outsider_session) =
        (session(&running, "artist", artist.clone()).await, session(&running, "outsider", outsider).await);
    let three = Client::connect(running.address, artist).await;
    for (file, allowed, outsider_allowed) in [
        ("sent/last", false, false),
        ("sent/other", true, true),
        ("known/last", true, false),
        ("known/other", false, true),
    ] {
        let verdict = |allowed: bool| if allowed { Status::Ok } else { Status::Access };
        let (export, name) = file.split_once('/').unwrap();
        // The second pass uses the cached permissions.
        for time in 0..2 {
            assert_eq!(
                status(&four, at_then(export, [open("o", name, READ, 0)])).await,
                verdict(allowed),
                "{file}, {time}"
            );
            let granted = value!(done(&four, at_then(file, [access(bits::READ)])).await, Access).access;
            assert_eq!(granted == bits::READ, allowed, "{file}, {time}");
        }
        assert_eq!(
            status(&outsider_session, at_then(export, [open("o", name, READ, 0)])).await,
            verdict(outsider_allowed),
            "{file}"
        );
        let root = three.mount(&format!("/{export}")).await;
        let found = three.find(&root, name).await;
        let result = three.call::<nfs3::Read>(ReadArgs { file: found, offset: 0, count: 100 }).await;
        assert_eq!(result.is_ok(), allowed, "NFSv3, {file}");
    }
}

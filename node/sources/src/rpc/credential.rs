//! AUTH_SYS credentials (RFC 5531 appendix A) for calls to a source.

use std::sync::Once;

use bytes::Bytes;
use forebay_proto::{
    limits::AUTH_SYS_GROUPS_MAX,
    rpc::{AuthSys, Credential},
    xdr::{List, Opaque},
};
use forebay_vfs::Credentials;

/// A user's AUTH_SYS credentials. If there are too many groups, the lowest are sent, as a Linux client does.
pub(crate) fn credential(machine: &str, user: &Credentials) -> Credential {
    let fits = user.groups.len() <= AUTH_SYS_GROUPS_MAX;
    if !fits {
        static WARNED: Once = Once::new();
        WARNED.call_once(|| {
            let groups = user.groups.len();
            tracing::warn!(
                uid = user.uid,
                groups,
                "AUTH_SYS carries only 16 of this user's groups; the others apply only if the source looks them up"
            );
        });
    }
    // The primary group has its own field.
    let eligible = user.groups.iter().copied().filter(|group| fits || *group != user.gid);
    let groups = eligible.take(AUTH_SYS_GROUPS_MAX).collect();
    Credential::Sys(AuthSys {
        stamp: 0,
        machine_name: machine_name(machine),
        uid: user.uid,
        gid: user.gid,
        groups: List::new(groups).unwrap_or_default(),
    })
}

/// The machine's AUTH_SYS credentials, which own the session and lease.
pub(crate) fn machine_credential(machine: &str) -> Credential {
    Credential::Sys(machine_sys(machine))
}

/// The body of [`machine_credential`].
pub(crate) fn machine_sys(machine: &str) -> AuthSys {
    AuthSys { stamp: 0, machine_name: machine_name(machine), uid: 0, gid: 0, groups: List::default() }
}

fn machine_name(machine: &str) -> Opaque<255> {
    Opaque::new(Bytes::copy_from_slice(machine.as_bytes())).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_groups_are_truncated_to_the_lowest_without_the_primary() {
        let sent = |gid, groups: std::ops::Range<u32>| {
            let user = Credentials::new(1, gid, groups.collect::<Vec<_>>());
            let Credential::Sys(sys) = credential("test", &user) else { panic!("AUTH_SYS") };
            (sys.gid, sys.groups.to_vec())
        };
        assert_eq!(sent(3, 1..17), (3, (1..17).collect()), "16 groups are sent unchanged");
        assert_eq!(sent(3, 1..41), (3, (1..18).filter(|gid| *gid != 3).collect()));
    }
}

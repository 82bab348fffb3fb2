//! Translates between POSIX and NFSv4 ACLs.
//!
//! Invariant: a translation never grants a user a permission that the original denies. POSIX to NFSv4 is exact for each
//! permission. NFSv4 to POSIX grants what is certain whatever groups a user is in.
use forebay_proto::nfs4::acl::{AclEntry, flag, kind, mask};

use super::{PosixAcl, PosixAcls, Who};
use crate::UNKNOWN_ID;

/// What POSIX allows everyone.
const IMPLIED: u32 = mask::READ_ATTRIBUTES | mask::READ_ACL | mask::SYNCHRONIZE;
/// What POSIX allows the owner, and only the owner.
const IMPLIED_FOR_OWNER: u32 = mask::WRITE_ATTRIBUTES | mask::WRITE_ACL;
const INHERIT: u32 = flag::FILE_INHERIT | flag::DIRECTORY_INHERIT;

/// The NFSv4 permissions that make up read, write and execute, with their POSIX bits.
fn permission_masks(is_directory: bool) -> [(u32, u32); 3] {
    let write = mask::WRITE_DATA | mask::APPEND_DATA | if is_directory { mask::DELETE_CHILD } else { 0 };
    [(4, mask::READ_DATA), (2, write), (1, mask::EXECUTE)]
}

fn to_mask(permissions: u32, is_directory: bool) -> u32 {
    let present = permission_masks(is_directory).into_iter().filter(|(bit, _)| permissions & bit != 0);
    present.fold(0, |all, (_, mask)| all | mask)
}

fn to_permissions(mask: u32, is_directory: bool) -> u32 {
    let complete = permission_masks(is_directory).into_iter().filter(|(_, needed)| mask & needed == *needed);
    complete.fold(0, |all, (bit, _)| all | bit)
}

/// Translates POSIX ACLs to NFSv4 entries.
pub fn to_nfs4(acls: &PosixAcls, is_directory: bool) -> Vec<AclEntry> {
    let mut entries = Vec::new();
    push_entries(&mut entries, &acls.access, 0, is_directory);
    if let Some(default) = &acls.default {
        push_entries(&mut entries, default, INHERIT | flag::INHERIT_ONLY, is_directory);
    }
    entries
}

/// POSIX stops at the first class that matches, and NFSv4 accumulates. A DENY therefore removes what later entries
/// would add.
fn push_entries(entries: &mut Vec<AclEntry>, acl: &PosixAcl, flags: u32, is_directory: bool) {
    let limit = acl.mask.unwrap_or(7);
    let users = acl.users.iter().map(|(id, permissions)| (Who::User(*id), permissions & limit));
    let groups = acl.groups.iter().map(|(id, permissions)| (Who::Group(*id), permissions & limit));
    let groups: Vec<_> = [(Who::OwningGroup, acl.owning_group & limit)].into_iter().chain(groups).collect();
    let after_users = groups.iter().fold(acl.other, |all, (_, permissions)| all | permissions);
    let after_owner = users.clone().fold(after_users, |all, (_, permissions)| all | permissions);

    let deny = |who: Who, permissions| {
        (permissions != 0).then(|| who.entry(kind::DENY, flags, to_mask(permissions, is_directory)))
    };
    let allow = |who: Who, permissions| {
        let implied = if who == Who::Owner { IMPLIED | IMPLIED_FOR_OWNER } else { IMPLIED };
        who.entry(kind::ALLOW, flags, to_mask(permissions, is_directory) | implied)
    };
    entries.extend(deny(Who::Owner, after_owner & !acl.owner));
    entries.push(allow(Who::Owner, acl.owner));
    for (who, permissions) in users {
        entries.extend(deny(who, after_users & !permissions));
        entries.push(allow(who, permissions));
    }
    // A user gets the union of all matching groups, so their DENY entries follow all their ALLOW entries.
    entries.extend(groups.iter().map(|(who, permissions)| allow(*who, *permissions)));
    entries.extend(groups.iter().filter_map(|(who, permissions)| deny(*who, acl.other & !permissions)));
    entries.push(allow(Who::Everyone, acl.other));
}

/// Whether an entry for `who` can apply to a user for whom POSIX selects the entry of `class`.
fn may_match(class: Who, who: Who) -> bool {
    match (class, who) {
        (_, Who::Everyone | Who::Other) | (Who::Owner, _) => true,
        (Who::Everyone, _) | (_, Who::Owner) => false,
        (_, Who::User(_)) => class == who,
        _ => true,
    }
}

/// The permissions that every user of a POSIX class has. [`Who::Everyone`] stands for the class "other".
fn guaranteed(entries: &[&AclEntry], class: Who) -> u32 {
    let (mut allowed, mut denied) = (0, 0);
    for entry in entries {
        let who = Who::of(entry);
        match entry.kind {
            kind::ALLOW if who == class || who == Who::Everyone => allowed |= entry.mask & !denied,
            kind::DENY if may_match(class, who) => denied |= entry.mask,
            _ => {}
        }
    }
    allowed
}

fn to_posix_acl(entries: &[&AclEntry], is_directory: bool) -> PosixAcl {
    let permissions = |class| to_permissions(guaranteed(entries, class), is_directory);
    let mut acl = PosixAcl {
        owner: permissions(Who::Owner),
        owning_group: permissions(Who::OwningGroup),
        other: permissions(Who::Everyone),
        ..PosixAcl::default()
    };
    for entry in entries {
        match Who::of(entry) {
            who @ Who::User(id) => drop(acl.users.entry(id).or_insert_with(|| permissions(who))),
            who @ Who::Group(id) => drop(acl.groups.entry(id).or_insert_with(|| permissions(who))),
            // The mode does not show this entry, and Linux uses the mode instead of an ACL that has no named entry.
            Who::Other if entry.kind == kind::DENY => drop(acl.users.insert(UNKNOWN_ID, 0)),
            _ => {}
        }
    }
    if acl.has_named_entries() {
        let union = acl.users.values().chain(acl.groups.values()).fold(acl.owning_group, |all, one| all | one);
        // Linux ignores an ACL whose mask is empty, and would give the named users the permissions of "other".
        acl.mask = Some(if union == 0 { acl.other } else { union });
    }
    acl
}

fn is_inheritable(entry: &AclEntry) -> bool {
    entry.flags & INHERIT != 0
}

/// Whether files and directories at every depth inherit the entry, as they do a default ACL.
fn is_fully_inherited(entry: &AclEntry) -> bool {
    entry.flags & (INHERIT | flag::NO_PROPAGATE_INHERIT) == INHERIT
}

fn access_acl(entries: &[AclEntry], is_directory: bool) -> PosixAcl {
    let effective: Vec<_> = entries.iter().filter(|entry| entry.flags & flag::INHERIT_ONLY == 0).collect();
    to_posix_acl(&effective, is_directory)
}

fn default_acl(entries: &[AclEntry], access: &PosixAcl) -> Option<PosixAcl> {
    let inherited: Vec<_> = entries.iter().filter(|entry| is_inheritable(entry)).collect();
    if inherited.is_empty() {
        return None;
    }
    let mut acl = to_posix_acl(&inherited, true);
    // Without an entry for the owner, NFSv4 takes the owner's permissions from the mode of the new object.
    if !inherited.iter().any(|entry| Who::of(entry) == Who::Owner || entry.kind == kind::DENY) {
        acl.owner |= access.owner;
    }
    Some(acl)
}

/// Whether POSIX has the entry's subject, inheritance and restrictions. It may lack some of its permissions.
fn is_representable(entry: &AclEntry) -> bool {
    let is_enforceable = match entry.kind {
        kind::ALLOW => true,
        kind::DENY => {
            let for_owner = if Who::of(entry) == Who::Owner { IMPLIED_FOR_OWNER } else { 0 };
            entry.mask & (mask::READ_ATTRIBUTES | mask::READ_ACL | mask::DELETE | for_owner) == 0
        }
        _ => false,
    };
    is_enforceable && Who::of(entry) != Who::Other && (!is_inheritable(entry) || is_fully_inherited(entry))
}

/// Translates NFSv4 entries that are to be stored as POSIX ACLs. `None` if POSIX cannot enforce one of them.
pub fn to_stored_posix(entries: &[AclEntry], is_directory: bool) -> Option<PosixAcls> {
    let is_valid = |entry: &AclEntry| is_representable(entry) && (is_directory || !is_inheritable(entry));
    let access = access_acl(entries, is_directory);
    let default = default_acl(entries, &access);
    entries.iter().all(is_valid).then_some(PosixAcls { access, default })
}

/// Whether a default ACL can stand for all inheritable entries.
fn has_posix_inheritance(entries: &[AclEntry]) -> bool {
    let is_plain = |entry: &AclEntry| {
        let for_owner = if Who::of(entry) == Who::Owner { 0 } else { mask::WRITE_ACL };
        // A default ACL would show a part of the write permission as none, which new files would then lack.
        let write = to_mask(2, true);
        let has_part_of_write = ![0, write].contains(&(entry.mask & write));
        is_representable(entry)
            && !has_part_of_write
            && entry.mask & (mask::DELETE | mask::WRITE_OWNER | for_owner) == 0
    };
    entries.iter().filter(|entry| is_inheritable(entry)).all(is_plain)
}

/// Translates a stored NFSv4 ACL for a client that reads POSIX ACLs.
///
/// Linux applies a default ACL to each new file itself, which would replace what the file has inherited at the source.
/// There is therefore no default ACL unless it can stand for all inheritable entries.
pub fn to_displayed_posix(entries: &[AclEntry], is_directory: bool) -> PosixAcls {
    let access = access_acl(entries, is_directory);
    let default = default_acl(entries, &access).filter(|_| is_directory && has_posix_inheritance(entries));
    PosixAcls { access, default }
}

/// Translates POSIX ACLs that replace the NFSv4 ACL `current`. Inheritable entries that the client could not see stay,
/// unless it sets a default ACL. `None` if that would drop a restriction which the client could not see.
pub fn to_stored_nfs4(acls: &PosixAcls, current: &[AclEntry], is_directory: bool) -> Option<Vec<AclEntry>> {
    let is_hidden_denial = |entry: &AclEntry| {
        let effective = AclEntry::new(entry.kind, entry.flags & flag::IDENTIFIER_GROUP, entry.mask, entry.who.clone());
        entry.kind == kind::DENY && entry.flags & flag::INHERIT_ONLY == 0 && !is_representable(&effective)
    };
    if current.iter().any(is_hidden_denial) {
        return None;
    }
    let mut entries = to_nfs4(acls, is_directory);
    if is_directory && !has_posix_inheritance(current) {
        let mut hidden = current.iter().filter(|entry| is_inheritable(entry));
        if acls.default.is_some() {
            return hidden.all(|entry| entry.kind != kind::DENY).then_some(entries);
        }
        entries.extend(hidden.map(|it| AclEntry::new(it.kind, it.flags | flag::INHERIT_ONLY, it.mask, it.who.clone())));
    }
    Some(entries)
}

/// Whether two sets of POSIX ACLs grant the same once their masks are applied, which is all that NFSv4 can store.
pub fn have_same_effect(one: &PosixAcls, other: &PosixAcls, is_directory: bool) -> bool {
    to_nfs4(one, is_directory) == to_nfs4(other, is_directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A user of an object whose owner is user 0 and whose group is group 0. `groups` has a bit for each group.
    #[derive(Clone, Copy, Debug)]
    struct User {
        id: u32,
        groups: u32,
    }

    fn users() -> impl Iterator<Item = User> {
        (0..4).flat_map(|id| (0..8).map(move |groups| User { id, groups }))
    }

    /// The algorithm of `acl(5)`, for each permission by itself.
    fn posix_grants(acl: &PosixAcl, user: User) -> u32 {
        let limit = acl.mask.unwrap_or(7);
        let groups = [(&0, &acl.owning_group)].into_iter().chain(&acl.groups);
        let matching = groups.filter(|(id, _)| user.groups >> **id & 1 == 1).map(|(_, permissions)| *permissions);
        match (user.id, acl.users.get(&user.id), matching.reduce(|all, one| all | one)) {
            (0, ..) => acl.owner,
            (_, Some(permissions), _) => permissions & limit,
            (_, None, Some(permissions)) => permissions & limit,
            (_, None, None) => acl.other,
        }
    }

    /// The algorithm of RFC 8881 §6.2.1. Odd users match the unknown subject.
    fn nfs4_grants(entries: &[AclEntry], user: User) -> u32 {
        let (mut allowed, mut decided) = (0, 0);
        for entry in entries {
            let matches = match Who::of(entry) {
                Who::Owner => user.id == 0,
                Who::OwningGroup => user.groups & 1 == 1,
                Who::Everyone => true,
                Who::User(id) => user.id == id,
                Who::Group(id) => user.groups >> id & 1 == 1,
                Who::Other => user.id % 2 == 1,
            };
            if matches {
                allowed |= if entry.kind == kind::ALLOW { entry.mask & !decided } else { 0 };
                decided |= entry.mask;
            }
        }
        to_permissions(allowed, false)
    }

    /// Returns numbers below a bound.
    fn random(seed: u64) -> impl FnMut(u32) -> u32 {
        let mut state = fastrand::Rng::with_seed(seed);
        move |bound| state.u32(..bound)
    }

    #[test]
    fn posix_to_nfs4_and_back_preserves_every_users_permissions() {
        for seed in 0..2000 {
            let mut next = random(seed);
            let mut acl = PosixAcl::of_mode(next(0o1000));
            acl.users = (0..next(3)).map(|_| (next(3), next(8))).collect();
            acl.groups = (0..next(3)).map(|_| (next(3), next(8))).collect();
            acl.mask = acl.has_named_entries().then(|| next(8));
            let entries = to_nfs4(&PosixAcls::new(acl.clone(), None), false);
            let back = to_stored_posix(&entries, false).expect("the entries came from a POSIX ACL").access;
            for user in users() {
                assert_eq!(nfs4_grants(&entries, user), posix_grants(&acl, user), "seed {seed}: {user:?}");
                assert_eq!(posix_grants(&back, user), posix_grants(&acl, user), "seed {seed}: {user:?}");
            }
        }
    }

    #[test]
    fn nfs4_to_posix_never_grants_more() {
        for seed in 0..5000 {
            let mut next = random(seed);
            let entries: Vec<_> = (0..next(7))
                .map(|_| {
                    let subjects = [
                        Who::Owner,
                        Who::OwningGroup,
                        Who::Everyone,
                        Who::Other,
                        Who::User(next(3)),
                        Who::Group(next(3)),
                    ];
                    subjects[next(6) as usize].entry(next(2), 0, next(0x40))
                })
                .collect();
            let mut acl = to_displayed_posix(&entries, false).access;
            if !acl.has_named_entries() {
                // Linux uses the mode then, which the source derives from the special identifiers (RFC 8881 §6.3.2).
                let special: Vec<_> = entries.iter().filter(|entry| Who::of(entry) != Who::Other).collect();
                acl = to_posix_acl(&special, false);
            }
            for user in users() {
                assert_eq!(posix_grants(&acl, user) & !nfs4_grants(&entries, user), 0, "seed {seed}: {user:?}");
            }
        }
    }

    #[test]
    fn entries_that_posix_cannot_enforce_are_refused() {
        let user = Who::User(5);
        assert!(to_stored_posix(&[user.entry(kind::ALLOW, INHERIT, mask::READ_DATA)], true).is_some());
        for entry in [
            user.entry(kind::DENY, 0, mask::DELETE),
            user.entry(kind::DENY, 0, mask::READ_ACL),
            Who::Owner.entry(kind::DENY, 0, mask::WRITE_ACL),
            user.entry(kind::ALLOW, flag::FILE_INHERIT, mask::READ_DATA),
            user.entry(kind::ALLOW, INHERIT | flag::NO_PROPAGATE_INHERIT, mask::READ_DATA),
            user.entry(2, 0, mask::READ_DATA),
            Who::Other.entry(kind::DENY, 0, mask::READ_DATA),
        ] {
            assert_eq!(to_stored_posix(std::slice::from_ref(&entry), true), None, "{entry:?}");
        }
    }

    #[test]
    fn inheritance_that_a_posix_client_cannot_see_survives_its_changes() {
        let hidden = Who::User(5).entry(kind::DENY, flag::FILE_INHERIT | flag::INHERIT_ONLY, mask::READ_DATA);
        let current = [hidden.clone(), Who::Everyone.entry(kind::ALLOW, 0, mask::READ_DATA)];
        let displayed = to_displayed_posix(&current, true);
        assert_eq!(displayed.default, None);
        assert_eq!(to_stored_nfs4(&displayed, &current, true).and_then(|mut all| all.pop()), Some(hidden));
        assert_eq!(to_stored_nfs4(&displayed, &[Who::User(5).entry(kind::DENY, 0, mask::DELETE)], true), None);
        let with_default = PosixAcls::new(displayed.access, Some(PosixAcl::of_mode(0o444)));
        assert_eq!(to_stored_nfs4(&with_default, &current, true), None, "the hidden DENY would be dropped");
    }

    #[test]
    fn displayed_default_acl_takes_no_inherited_permission_from_new_files() {
        const WRITE: u32 = mask::WRITE_DATA | mask::APPEND_DATA;
        for (write, displayed) in [(0, Some(4)), (WRITE | mask::DELETE_CHILD, Some(6)), (WRITE, None)] {
            let entries = [Who::Group(5).entry(kind::ALLOW, INHERIT, mask::READ_DATA | write)];
            assert_eq!(to_displayed_posix(&entries, true).default.map(|acl| acl.groups[&5]), displayed, "{write:#x}");
        }
    }
}

//! POSIX ACLs (`acl(5)`), and their encodings in NFSACL and in Linux's extended attributes.
use std::collections::BTreeMap;

use forebay_proto::{
    nfs3::acl::{self as nfsacl, Acls, Entry},
    xdr::List,
};

/// Entry tags, which both encodings share.
const OWNER: u32 = 0x01;
const USER: u32 = 0x02;
const OWNING_GROUP: u32 = 0x04;
const GROUP: u32 = 0x08;
const MASK: u32 = 0x10;
const OTHER: u32 = 0x20;
/// The header of `system.posix_acl_access` and `system.posix_acl_default`.
const XATTR_VERSION: [u8; 4] = 2_u32.to_le_bytes();

/// One ACL. Permissions are three bits, as in a mode.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PosixAcl {
    pub owner: u32,
    pub users: BTreeMap<u32, u32>,
    pub owning_group: u32,
    pub groups: BTreeMap<u32, u32>,
    /// The upper bound for `users`, `owning_group` and `groups`. An ACL with named entries has one.
    pub mask: Option<u32>,
    pub other: u32,
}

/// The access ACL of an object, and the default ACL of a directory that has one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PosixAcls {
    pub access: PosixAcl,
    pub default: Option<PosixAcl>,
}

impl PosixAcl {
    /// The ACL that is equivalent to a mode.
    pub fn of_mode(mode: u32) -> Self {
        Self { owner: mode >> 6 & 7, owning_group: mode >> 3 & 7, other: mode & 7, ..Self::default() }
    }

    pub(super) fn has_named_entries(&self) -> bool {
        !self.users.is_empty() || !self.groups.is_empty()
    }

    /// The entries in canonical order. The owner and the owning group get the IDs in `owners`.
    fn entries(&self, (uid, gid): (u32, u32)) -> Vec<Entry> {
        let mut entries = vec![Entry::new(OWNER, uid, self.owner)];
        entries.extend(self.users.iter().map(|(id, permissions)| Entry::new(USER, *id, *permissions)));
        entries.push(Entry::new(OWNING_GROUP, gid, self.owning_group));
        entries.extend(self.groups.iter().map(|(id, permissions)| Entry::new(GROUP, *id, *permissions)));
        entries.extend(self.mask.map(|mask| Entry::new(MASK, 0, mask)));
        entries.push(Entry::new(OTHER, 0, self.other));
        entries
    }

    /// `None` if the entries do not form a valid ACL.
    fn from_entries(entries: impl Iterator<Item = Entry>) -> Option<Self> {
        let (mut owner, mut owning_group, mut other, mut acl) = (None, None, None, Self::default());
        for Entry { tag, id, permissions, .. } in entries {
            let duplicate = match tag {
                OWNER => owner.replace(permissions),
                USER => acl.users.insert(id, permissions),
                OWNING_GROUP => owning_group.replace(permissions),
                GROUP => acl.groups.insert(id, permissions),
                MASK => acl.mask.replace(permissions),
                OTHER => other.replace(permissions),
                _ => return None,
            };
            if duplicate.is_some() || permissions > 7 {
                return None;
            }
        }
        (acl.owner, acl.owning_group, acl.other) = (owner?, owning_group?, other?);
        (acl.mask.is_some() || !acl.has_named_entries()).then_some(acl)
    }

    /// Decodes the value of an extended attribute.
    pub fn from_xattr(value: &[u8]) -> Option<Self> {
        let (entries, []) = value.strip_prefix(&XATTR_VERSION)?.as_chunks::<8>() else { return None };
        Self::from_entries(entries.iter().map(|&[a, b, c, d, id @ ..]| {
            Entry::new(u16::from_le_bytes([a, b]).into(), u32::from_le_bytes(id), u16::from_le_bytes([c, d]).into())
        }))
    }

    /// Encodes the value of an extended attribute.
    pub fn to_xattr(&self) -> Vec<u8> {
        let mut value = XATTR_VERSION.to_vec();
        for entry in self.entries((0, 0)) {
            value.extend((entry.permissions << 16 | entry.tag).to_le_bytes());
            value.extend(entry.id.to_le_bytes());
        }
        value
    }

    /// Decodes a list of NFSACL, in which even a minimal ACL has a mask.
    pub(crate) fn from_nfsacl(entries: &[Entry]) -> Option<Self> {
        let untagged =
            entries.iter().map(|entry| Entry::new(entry.tag & !nfsacl::DEFAULT_TAG, entry.id, entry.permissions));
        let mut acl = Self::from_entries(untagged)?;
        if !acl.has_named_entries() && acl.mask == Some(acl.owning_group) {
            acl.mask = None;
        }
        Some(acl)
    }

    fn to_nfsacl(&self, owners: (u32, u32), flag: u32) -> Vec<Entry> {
        let with_mask = Self { mask: self.mask.or(Some(self.owning_group)), ..self.clone() };
        let entries = with_mask.entries(owners).into_iter();
        entries.map(|entry| Entry::new(entry.tag | flag, entry.id, entry.permissions)).collect()
    }
}

impl PosixAcls {
    pub fn new(access: PosixAcl, default: Option<PosixAcl>) -> Self {
        Self { access, default }
    }

    /// Applies the lists that `acls` contains. An empty access list stands for `mode`. `None` if a list is invalid.
    pub fn updated(mut self, acls: &Acls, mode: u32) -> Option<Self> {
        let decode =
            |entries: &[Entry]| if entries.is_empty() { Some(None) } else { PosixAcl::from_nfsacl(entries).map(Some) };
        if acls.mask & nfsacl::ACCESS != 0 {
            self.access = decode(&acls.access)?.unwrap_or_else(|| PosixAcl::of_mode(mode));
        }
        if acls.mask & nfsacl::DEFAULT != 0 {
            self.default = decode(&acls.default)?;
        }
        Some(self)
    }

    /// Encodes what `mask` asks for. `owners` are the object's user and group. `None` if a list is too long.
    pub fn to_nfsacl(&self, mask: u32, owners: (u32, u32)) -> Option<Acls> {
        let access = self.access.to_nfsacl(owners, 0);
        let default = self.default.as_ref().map(|acl| acl.to_nfsacl(owners, nfsacl::DEFAULT_TAG)).unwrap_or_default();
        let mut acls = Acls { mask, ..Acls::default() };
        if mask & (nfsacl::ACCESS | nfsacl::ACCESS_COUNT) != 0 {
            acls.access_count = u32::try_from(access.len()).ok()?;
        }
        if mask & (nfsacl::DEFAULT | nfsacl::DEFAULT_COUNT) != 0 {
            acls.default_count = u32::try_from(default.len()).ok()?;
        }
        if mask & nfsacl::ACCESS != 0 {
            acls.access = List::new(access)?;
        }
        if mask & nfsacl::DEFAULT != 0 {
            acls.default = List::new(default)?;
        }
        Some(acls)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_encodings_round_trip() {
        let named =
            PosixAcl { users: [(1001, 6)].into(), groups: [(7, 4)].into(), mask: Some(6), ..PosixAcl::of_mode(0o600) };
        for acl in [PosixAcl::of_mode(0o754), named] {
            assert_eq!(PosixAcl::from_xattr(&acl.to_xattr()).as_ref(), Some(&acl));
            let both = PosixAcls::new(acl.clone(), Some(acl));
            let wire = both.to_nfsacl(nfsacl::ALL, (1, 2)).expect("the lists are short");
            assert!(wire.access.len() >= 4, "Solaris and Linux expect a mask in every list");
            assert_eq!(PosixAcls::new(PosixAcl::default(), None).updated(&wire, 0), Some(both));
        }
    }

    #[test]
    fn invalid_lists_are_refused() {
        let base = || vec![Entry::new(OWNER, 0, 6), Entry::new(OWNING_GROUP, 0, 4), Entry::new(OTHER, 0, 0)];
        assert!(PosixAcl::from_nfsacl(&base()).is_some());
        assert_eq!(PosixAcl::from_nfsacl(&base()[1..]), None);
        for extra in [Entry::new(USER, 5, 4), Entry::new(OTHER, 0, 7), Entry::new(MASK, 0, 8), Entry::new(0x40, 0, 0)] {
            assert_eq!(PosixAcl::from_nfsacl(&[base(), vec![extra]].concat()), None, "{extra:?}");
        }
    }
}

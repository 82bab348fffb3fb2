//! What is stored of a tree for an outage, and what it lets a user do. The module does no I/O.

use std::{collections::BTreeMap, sync::OnceLock};

use bytes::Bytes;
use forebay_meta::state::FileKey;
use forebay_vfs::{AccessMask, Credentials, FileAttributes, ObjectId, SpaceAttributes, acl::AclModel};
use serde::{Deserialize, Serialize};

use crate::{
    journal::Period,
    listed_names::{folded, is_plain},
    mode,
    policy::version_of,
};

/// The most entries of a directory that is stored.
pub(crate) const ENTRIES_MAX: usize = 100_000;
/// The most users of a directory, each of whom has a bit in a [`Users`].
pub(crate) const USERS_MAX: usize = u8::BITS as usize;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) period: Period,
    pub(crate) body: Body,
}

/// Later formats are further variants.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Body {
    Root(Box<Root>),
    Directory(Box<Directory>),
    /// For the objects with some keys, a directory that lists them, and the period of that listing. They are only hints.
    Parents(BTreeMap<u64, (FileKey, u32)>),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Root {
    pub(crate) id: ObjectId,
    pub(crate) attributes: FileAttributes,
    pub(crate) space: Option<SpaceAttributes>,
    pub(crate) acl_model: Option<AclModel>,
}

/// A set of positions in [`Directory::users`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Users(u8);

impl Users {
    pub(crate) fn set(&mut self, user: usize, is_member: bool) {
        self.0 = self.0 & !(1 << user) | u8::from(is_member) << user;
    }

    pub(crate) fn has(self, user: usize) -> bool {
        self.0 >> user & 1 == 1
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Object {
    pub(crate) id: ObjectId,
    pub(crate) attributes: FileAttributes,
    /// Its version was stable, preceded the period, and did not change while it was recorded.
    pub(crate) is_settled: bool,
    /// The users whom the source has granted exactly what the mode gives them.
    pub(crate) granted: Users,
    /// It is known to have no ACL beyond its mode.
    pub(crate) is_plain: bool,
    /// What a pin grants to every user.
    pub(crate) public: AccessMask,
    pub(crate) link: Option<Bytes>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) cookie: u64,
    pub(crate) name: Bytes,
    /// `None` if the source has returned an error for it.
    pub(crate) object: Option<Object>,
    /// The users to whom the source has listed it.
    pub(crate) listed: Users,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Directory {
    pub(crate) own: Object,
    /// In the source's order.
    pub(crate) entries: Vec<Entry>,
    pub(crate) users: Vec<Credentials>,
    /// The users to whom the source has listed nothing but these entries.
    pub(crate) complete: Users,
    /// The hashes of the entries' folded names and of their handles, sorted, with their positions. Built at its first use.
    #[serde(skip)]
    pub(crate) index: OnceLock<Vec<(u32, u32)>>,
}

fn hash_of(id: &ObjectId) -> u32 {
    xxhash_rust::xxh3::xxh3_64(id.handle.as_bytes()) as u32
}

/// The user whose rights a pin lends to all others.
pub(crate) fn anonymous() -> Credentials {
    const NOBODY: u32 = 65_534;
    Credentials::new(NOBODY, NOBODY, [])
}

impl Object {
    pub(crate) fn has_version_of(&self, attributes: &FileAttributes) -> bool {
        version_of(&self.attributes) == version_of(attributes)
    }

    /// Compares the object with a later reply.
    pub(super) fn confirm(&mut self, attributes: &FileAttributes) {
        self.is_settled &= self.has_version_of(attributes);
    }

    /// Whether no user has a right to read or execute it beyond the public ones.
    pub(crate) fn is_public(&self) -> bool {
        self.link.is_some() || mode::reads_alike(self.public, mode::expected(&Credentials::root(), &self.attributes))
    }
}

impl Directory {
    pub(crate) fn objects(&self) -> impl Iterator<Item = &Object> {
        self.entries.iter().filter_map(|entry| entry.object.as_ref()).chain([&self.own])
    }

    /// The positions of the entries that have this hash.
    fn candidates(&self, hash: u32) -> impl Iterator<Item = usize> {
        let index = self.index.get_or_init(|| {
            let hashes = |entry: &Entry| {
                [folded(&entry.name)].into_iter().chain(entry.object.as_ref().map(|it| hash_of(&it.id)))
            };
            let mut index: Vec<_> =
                self.entries.iter().zip(0..).flat_map(|(it, at)| hashes(it).map(move |hash| (hash, at))).collect();
            index.sort_unstable();
            index
        });
        let equal = index[index.partition_point(|it| it.0 < hash)..].iter().take_while(move |it| it.0 == hash);
        equal.map(|it| it.1 as usize)
    }

    /// The object of the entry at a position, or the directory's own after the last.
    pub(crate) fn object(&self, position: usize) -> Option<&Object> {
        self.entries.get(position).map_or(Some(&self.own), |entry| entry.object.as_ref())
    }

    pub(crate) fn position_of(&self, id: &ObjectId) -> Option<usize> {
        let mut positions = [self.entries.len()].into_iter().chain(self.candidates(hash_of(id)));
        positions.find(|at| self.object(*at).is_some_and(|object| object.id == *id))
    }

    /// The recorded user whose answers about an object are certainly this user's too, and the rights.
    pub(crate) fn rights(&self, object: &Object, user: &Credentials) -> Option<(usize, AccessMask)> {
        let (rights, position) =
            (mode::expected(user, &object.attributes), |user| self.users.iter().position(|it| it == user));
        let anonymous = anonymous();
        let is_public = object.public.read && mode::reads_alike(object.public, rights);
        let recorded = match position(user) {
            Some(own) => Some(own).filter(|own| object.granted.has(*own)),
            None => position(&anonymous).filter(|_| is_public),
        };
        Some((recorded?, rights))
    }

    /// The entry that a recorded user finds under a name, or `Some(None)` if there certainly is none.
    pub(crate) fn find(&self, user: usize, name: &[u8]) -> Option<Option<&Entry>> {
        let similar = || self.candidates(folded(name)).map(|at| &self.entries[at]);
        match similar().find(|entry| entry.name == name) {
            Some(entry) => entry.listed.has(user).then_some(Some(entry)),
            // See `listed_names` for what a listing proves.
            None => (self.complete.has(user) && is_plain(name) && similar().next().is_none()).then_some(None),
        }
    }

    /// What a recorded user lists after a cookie.
    pub(crate) fn list(&self, user: usize, cookie: u64) -> Option<impl Iterator<Item = &Entry>> {
        let start = if cookie == 0 { 0 } else { self.entries.iter().position(|entry| entry.cookie == cookie)? + 1 };
        self.complete.has(user).then(|| self.entries[start..].iter().filter(move |entry| entry.listed.has(user)))
    }
}

impl Record {
    pub(crate) fn directory(&self) -> Option<&Directory> {
        if let Body::Directory(directory) = &self.body { Some(directory) } else { None }
    }

    pub(crate) fn parents(&self) -> Option<&BTreeMap<u64, (FileKey, u32)>> {
        if let Body::Parents(parents) = &self.body { Some(parents) } else { None }
    }

    pub(crate) fn root(&self) -> Option<&Root> {
        if let Body::Root(root) = &self.body { Some(root) } else { None }
    }

    /// The approximate bytes that it takes in RAM.
    pub(crate) fn memory(&self) -> u64 {
        let entries = self.directory().into_iter().flat_map(|directory| &directory.entries);
        let entries: usize = entries.map(|entry| size_of::<Entry>() + 16 + entry.name.len()).sum();
        (size_of::<Self>() + size_of::<Directory>() + entries + 40 * self.parents().map_or(0, BTreeMap::len)) as u64
    }
}

//! What is known of one object of a source.
//!
//! Owns: attributes and since when they hold, the key its data is kept under, names in a directory, rights of users.
//! Never does: ask the source; whoever does tells here what came back. Time and randomness are arguments.
//!
//! Invariants:
//! * What is cached under the number of a [`Version`] may be served as long as that version is the current one.
//! * An answer to a question that was asked before a change of ours ended never counts as newer than the change.
//! * While the version is tentative nothing is cached under a number that outlives the process, and once it is stable
//!   what was cached before is forgotten.

use std::{
    sync::{LazyLock, Weak},
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_meta::state::FileKey;
use forebay_vfs::{
    AccessMask, Credentials, FileAttributes, FileKind, ObjectId, SourceFsid, SourceHandle, remote::AttributeSource,
};
use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;

use super::{
    Flight,
    page::{KeptPage, Listing},
    policy::{Consistency, OPEN_SHARE, Policy, SMALL, is_stable, version_of},
    readahead::Reads,
    remembered::Names,
    version::Version,
};

/// Users whose rights are remembered for one object.
const RIGHTS_MAX: usize = 16;
/// Chunks of one file that came before they were read: more are counted as if they had been here.
const UNREAD_MAX: usize = 64;

/// An object of a source on the network. Millions of them are known: what few have, or have for a moment, is in boxes.
#[derive(Debug)]
pub struct CachedFile {
    fsid: SourceFsid,
    /// As long as it is, and not as it might be.
    handle: Box<[u8]>,
    kind: FileKind,
    key: FileKey,
    is_root: bool,
    state: Mutex<State>,
}

/// What must be true of an answer's age.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    Window,
    /// Fresh enough for an OPEN.
    Open,
}

/// Who answered a question about attributes: an [`AttributeSource`], with what an owner says about them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnsweredBy {
    Source,
    /// The source, while the object may be being changed.
    Tentative,
    /// The object's owner, in a cluster.
    Owner {
        /// What it caches data of this version under.
        content: u64,
        is_stable: bool,
        /// The number of its grant.
        number: u64,
        /// How long ago the owner asked the source, at least.
        age: Duration,
    },
    /// Somebody who does not own the object: nothing to remember.
    Unverified,
}

/// When a question was asked, and who answered.
#[derive(Clone, Copy, Debug)]
pub struct Asked {
    /// When it was sent, at the latest.
    pub at: Instant,
    /// The same moment by the wall clock, in nanoseconds since 1970.
    pub wall: i128,
    /// How far this source's count of our changes was.
    pub epoch: u64,
    pub answered_by: AnsweredBy,
}

impl Asked {
    /// The same question, with who answered it. What an owner knows is as old as it says.
    pub fn told_by(self, source: &AttributeSource) -> Self {
        match source {
            AttributeSource::Source => self,
            AttributeSource::Tentative => Self { answered_by: AnsweredBy::Tentative, ..self },
            AttributeSource::Unverified => Self { answered_by: AnsweredBy::Unverified, ..self },
            AttributeSource::Owner(grant) => {
                let at = self.at.checked_sub(grant.age()).unwrap_or(self.at);
                let (content, is_stable, number) = (grant.content(), grant.is_stable(), grant.number());
                Self { at, answered_by: AnsweredBy::Owner { content, is_stable, number, age: grant.age() }, ..self }
            }
        }
    }

    /// The version that these attributes are of. `nonce` is its number if it is tentative and nobody has given it one.
    fn version(&self, attributes: &FileAttributes, nonce: u64) -> Version {
        match self.answered_by {
            // Not by the owner's number: a node of release 0.1.0 has another for small files, and may have zeros under
            // it.
            AnsweredBy::Owner { is_stable: true, .. } => Version::stable(attributes),
            AnsweredBy::Owner { content, .. } => Version::tentative(content),
            _ if self.is_stable(attributes) => Version::stable(attributes),
            _ => Version::tentative(nonce),
        }
    }

    /// Whether by what the source says no later version has the same attributes.
    fn is_stable(&self, attributes: &FileAttributes) -> bool {
        self.answered_by != AnsweredBy::Tentative && is_stable(attributes, self.wall)
    }
}

/// A change of ours that ended.
#[derive(Clone, Copy, Debug)]
pub struct ChangeEnded<'a> {
    /// Attributes then; `None`: its outcome is not known.
    pub after: Option<&'a FileAttributes>,
    pub began: Instant,
    /// Its end, by the source's count of changes.
    pub epoch: u64,
    /// What is cached of the object as it is now; `None`: nothing.
    pub kept: Option<KeptContent>,
    /// No other change of ours ran at the same time.
    pub is_alone: bool,
}

/// An object with its key in the cache.
#[derive(Clone, Copy, Debug)]
pub struct FileIdentity {
    pub id: ObjectId,
    /// The cache's own, made of `id`.
    pub key: u128,
    /// It is the export's root.
    pub is_root: bool,
}

/// What is known. Behind the object's lock.
#[derive(Debug)]
pub struct State {
    /// As last told.
    pub attributes: FileAttributes,
    /// When what told them was asked; `None`: ask again before you believe them.
    pub asked: Option<Instant>,
    /// How long they are believed.
    pub window: Duration,
    /// Since when that long.
    pub window_since: Instant,
    pub version: Version,
    /// The source's count of changes when one of this object began or ended last.
    pub epoch: u64,
    /// Our own changes under way.
    pub changing: u32,
    /// The outcome of one of our changes is not known.
    pub blurred: bool,
    /// The number of the owner's grant that came with the attributes; 0 if the source told them.
    pub grant: u64,
    /// The source says that it is no more.
    pub gone: bool,
    /// A question under way, and when it was asked.
    flight: Option<Box<(Instant, Flight)>>,
    /// The latest listing that had it.
    listed_in: Weak<KeptPage>,
    /// Its place in that listing.
    listed_at: u32,
    rights: Option<Box<Rights>>,
    more: Option<Box<More>>,
}

/// What users may do, by their digests, and when that was asked: mostly one or two.
type Rights = SmallVec<[(u64, AccessMask, Stamp); 2]>;

/// A moment in few bytes: seconds since this program first wanted one, and a day.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp(u32);

impl Stamp {
    /// Before all others.
    pub const NEVER: Self = Self(0);

    /// A moment, rounded down to seconds.
    pub fn at(moment: Instant) -> Self {
        static BEGUN: LazyLock<Instant> = LazyLock::new(Instant::now);
        const DAY: u64 = 24 * 60 * 60;
        let since = moment.saturating_duration_since(*BEGUN).as_secs() + DAY;
        let before = BEGUN.saturating_duration_since(moment).as_secs();
        Self(u32::try_from(since.saturating_sub(before)).unwrap_or(u32::MAX))
    }
}

/// What is known only of some: of directories, of symbolic links, of large files that are read.
#[derive(Debug, Default)]
pub struct More {
    /// How its data is read.
    pub reads: Reads,
    /// On whose behalf to read ahead.
    pub reads_as: Option<Credentials>,
    /// Where a symbolic link points.
    pub link: Option<Bytes>,
    /// The cookie verifier of the source's last page.
    pub verifier: u64,
    /// A directory's pages, to which the next one may belong.
    pub listing: Weak<Mutex<Listing>>,
    /// A user who found a name here without his rights having been asked: he may search.
    pub search_proven: Option<(u64, Stamp)>,
    /// Chunks that came before anybody read them: whoever reads one first is served from the source.
    unread: Vec<u32>,
    /// A directory's.
    names: Option<Names>,
}

impl CachedFile {
    /// An object as it was told.
    pub fn new(
        FileIdentity { id, key, is_root }: FileIdentity,
        attributes: FileAttributes,
        asked: Asked,
        names: Option<Names>,
        nonce: u64,
        policy: &Policy,
    ) -> Self {
        let kind = attributes.kind;
        let version = asked.version(&attributes, nonce);
        let (grant, age) = match asked.answered_by {
            AnsweredBy::Owner { number, age, .. } => (number, age),
            _ => (0, Duration::ZERO),
        };
        let state = State {
            version,
            attributes,
            grant,
            asked: (asked.answered_by != AnsweredBy::Unverified).then_some(asked.at),
            window: policy.window_beyond(kind, policy.first_window(kind), age),
            window_since: asked.at,
            epoch: 0,
            changing: 0,
            blurred: false,
            gone: false,
            flight: None,
            listed_in: Weak::new(),
            listed_at: 0,
            rights: None,
            more: names.map(|names| Box::new(More { names: Some(names), ..More::default() })),
        };
        let (handle, key) = (id.handle.as_bytes().into(), FileKey::of_digest(key));
        Self { fsid: id.fsid, handle, kind, key, is_root, state: Mutex::new(state) }
    }

    pub fn id(&self) -> ObjectId {
        let handle = SourceHandle::new(&self.handle).expect("it was one");
        ObjectId { fsid: self.fsid, handle }
    }

    /// Its handle at the source, as it is kept.
    pub fn handle_bytes(&self) -> &[u8] {
        &self.handle
    }

    /// Whether that is what names it.
    pub fn is(&self, id: &ObjectId) -> bool {
        self.fsid == id.fsid && *self.handle == *id.handle.as_bytes()
    }

    /// Which file system of the source it is on.
    pub fn fsid(&self) -> SourceFsid {
        self.fsid
    }

    /// Whether all of its data comes along with an OPEN.
    pub fn is_small(&self) -> bool {
        self.state().attributes.size <= SMALL
    }

    /// What kind of object it is.
    pub fn kind(&self) -> FileKind {
        self.kind
    }

    /// What the cache knows it by: the same after a restart and on every node.
    pub fn key(&self) -> u128 {
        self.key.to_u128()
    }

    /// The cluster's name of the object.
    pub fn cluster_key(&self) -> FileKey {
        self.key
    }

    /// It is the export's root.
    pub fn is_root(&self) -> bool {
        self.is_root
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    /// What data or names of the current version are cached under.
    pub fn content(&self) -> u64 {
        self.version.number()
    }

    /// Whether a name can stand for it, as far as is known: a file that was removed lives on for those who have it
    /// open.
    pub fn has_names(&self) -> bool {
        !self.gone && (self.attributes.links > 0 || self.attributes.kind != FileKind::Regular)
    }

    /// Whether the attributes may be told for an operation that begins now.
    pub fn is_fresh(&self, policy: &Policy, need: Need, now: Instant) -> bool {
        self.asked.is_some_and(|asked| self.would_be_fresh(asked, policy, need, now))
    }

    /// When [`Need::Window`] has them asked for again, unless each time has.
    pub fn believed_until(&self, policy: &Policy) -> Option<Instant> {
        Some(self.asked? + self.window.min(policy.longest_window(self.attributes.kind)))
    }

    /// Whether they might if they had been asked for at `asked`.
    pub fn would_be_fresh(&self, asked: Instant, policy: &Policy, need: Need, now: Instant) -> bool {
        let age = now.saturating_duration_since(asked);
        match (policy.consistency, need) {
            (Consistency::Strict, _) => asked >= now,
            (Consistency::CloseToOpen, Need::Open) => age < OPEN_SHARE,
            _ => age < self.window.min(policy.longest_window(self.attributes.kind)),
        }
    }

    /// Whether the source itself has told them since, and no other version has the same.
    pub fn is_stable_since(&self, began: Instant) -> bool {
        let is_told = self.grant == 0 && self.asked.is_some_and(|asked| asked >= began);
        is_told && !self.gone && self.changing == 0 && self.version == Version::stable(&self.attributes)
    }

    /// Whether they may still be told although the source cannot be asked.
    pub fn is_servable(&self, policy: &Policy, now: Instant) -> bool {
        let window = match policy.consistency {
            Consistency::Strict => Duration::ZERO,
            _ => self.window.min(policy.longest_window(self.attributes.kind)),
        };
        let allowed = window.saturating_add(policy.serve_stale);
        self.asked.is_some_and(|asked| now.saturating_duration_since(asked) < allowed)
    }

    /// Attributes came. `false` if they may be older than a change of ours: then they are nothing to remember.
    pub fn observe(&mut self, attributes: &FileAttributes, asked: Asked, nonce: u64, policy: &Policy) -> bool {
        if self.changing > 0 || self.epoch > asked.epoch || asked.answered_by == AnsweredBy::Unverified {
            return false;
        }
        if let AnsweredBy::Owner { number, age, .. } = asked.answered_by {
            return self.observe_grant(attributes, asked, number, age, policy);
        }
        let is_stable = asked.is_stable(attributes);
        let is_same = version_of(attributes) == version_of(&self.attributes);
        if self.asked.is_some_and(|known| known > asked.at) {
            // Of what an owner told since, the same attributes do not say that nothing happened in between: nodes
            // change things in one tick.
            return self.grant == 0 && is_same && (!self.version.is_stable() || is_stable);
        }
        self.gone = false;
        if is_same {
            // It grows once it is over, however often it was asked meanwhile.
            if asked.at.saturating_duration_since(self.window_since) >= self.window {
                self.window = policy.next_window(attributes.kind, self.window);
                self.window_since = asked.at;
            }
            let who = |told: &FileAttributes| (told.mode, told.uid, told.gid);
            if who(attributes) != who(&self.attributes) {
                self.forget_rights();
            }
            match self.version {
                Version::Tentative(_) if is_stable => {
                    self.forget_rights();
                    self.forget_names();
                    self.version.become_stable(attributes);
                }
                // Its data may be another already; if it is the same in the end, it has its number again.
                Version::Stable(_) if asked.answered_by == AnsweredBy::Tentative => {
                    self.version.become_tentative(nonce)
                }
                Version::Stable(_) | Version::Tentative(_) => {}
            }
        } else {
            self.window = policy.first_window(attributes.kind);
            self.window_since = asked.at;
            self.forget_names();
            self.forget_rights();
            self.version = asked.version(attributes, nonce);
        }
        self.attributes = attributes.clone();
        self.asked = Some(asked.at);
        self.grant = 0;
        true
    }

    /// Attributes came from the owner. Of two answers the one to the later question holds, whatever this node knew by
    /// itself.
    fn observe_grant(
        &mut self,
        attributes: &FileAttributes,
        asked: Asked,
        number: u64,
        age: Duration,
        policy: &Policy,
    ) -> bool {
        // An owner gives the number of a tentative version.
        let version = asked.version(attributes, 0);
        let is_same = version.number() == self.content();
        if self.grant > number {
            return is_same;
        }
        self.gone = false;
        let who = |told: &FileAttributes| (told.mode, told.uid, told.gid);
        if who(attributes) != who(&self.attributes) {
            self.forget_rights();
        }
        if is_same {
            if asked.at.saturating_duration_since(self.window_since) >= self.window {
                self.window = policy.next_window(attributes.kind, self.window);
                self.window_since = asked.at;
            }
        } else {
            self.window = policy.first_window(attributes.kind);
            self.window_since = asked.at;
            self.forget_names();
            self.forget_rights();
        }
        // Else what the owner has believed for long would be asked about each time.
        self.window = policy.window_beyond(attributes.kind, self.window, age);
        self.version = version;
        self.attributes = attributes.clone();
        self.asked = Some(asked.at);
        self.grant = number;
        true
    }

    fn forget_rights(&mut self) {
        self.rights = None;
        if let Some(more) = &mut self.more {
            more.search_proven = None;
        }
    }

    fn forget_names(&mut self) {
        if let Some(names) = self.names() {
            names.clear();
        }
    }

    /// What is known only of some, if anything is.
    pub fn more(&self) -> Option<&More> {
        self.more.as_deref()
    }

    /// [`State::more`], to set something.
    pub fn more_mut(&mut self) -> &mut More {
        self.more.get_or_insert_default()
    }

    /// The cookie verifier of the source's last page of this directory; 0 if there was none.
    pub fn verifier(&self) -> u64 {
        self.more().map_or(0, |more| more.verifier)
    }

    fn names(&mut self) -> Option<&mut Names> {
        self.more.as_mut()?.names.as_mut()
    }

    /// A question under way, and when it was asked.
    pub fn flight(&self) -> Option<&(Instant, Flight)> {
        self.flight.as_deref()
    }

    /// One begins, or the last one has ended.
    pub fn set_flight(&mut self, flight: Option<(Instant, Flight)>) {
        self.flight = flight.map(Box::new);
    }

    /// The listing that told of it last, if that is kept, and its place there.
    pub fn listed(&self) -> Option<(std::sync::Arc<KeptPage>, usize)> {
        Some((self.listed_in.upgrade()?, self.listed_at as usize))
    }

    /// A listing told of it.
    pub fn set_listed(&mut self, page: Weak<KeptPage>, place: u32) {
        self.listed_in = page;
        self.listed_at = place;
    }

    /// Lets go of what is known: whoever comes next asks. What names its data stays, since data is let go by name.
    pub fn forget(&mut self) {
        self.forget_names();
        self.forget_rights();
        self.asked = None;
        if let Some(more) = &mut self.more {
            (more.link, more.unread) = (None, Vec::new());
        }
    }

    /// What is cached may be of another version than the current one, though the attributes are the same.
    pub fn renew(&mut self, nonce: u64) {
        self.forget_names();
        self.version.renumber(nonce);
        self.asked = None;
        self.grant = 0;
    }

    /// A change of ours begins, with this number of its own.
    pub fn begin_change(&mut self, ticket: u64) {
        self.changing += 1;
        self.epoch = ticket;
        self.flight = None;
    }

    /// Whether the change begun with `ticket` is the only thing that happened to the object since it was last asked:
    /// nobody of us changed it meanwhile, and the source says that nobody else had before.
    pub fn is_ours_alone(&self, ticket: u64, before: Option<u64>) -> bool {
        self.changing == 1 && self.epoch == ticket && self.asked.is_some() && before == Some(self.attributes.change)
    }

    pub fn end_change(&mut self, ended: ChangeEnded<'_>, nonce: u64, policy: &Policy) {
        let ChangeEnded { after, began, epoch, kept, is_alone } = ended;
        self.changing = self.changing.saturating_sub(1);
        self.epoch = epoch;
        self.flight = None;
        self.grant = 0;
        let content = match kept {
            Some(KeptContent::Same) => self.content(),
            Some(KeptContent::Under(content)) => content,
            None => {
                self.forget_names();
                self.forget_rights();
                nonce
            }
        };
        // The source's clock may hide a change by others in the very tick of ours.
        self.version = Version::tentative(content);
        self.window = policy.first_window(self.attributes.kind);
        self.window_since = began;
        match after {
            Some(after) => {
                let same_rights = (after.mode, after.uid, after.gid)
                    == (self.attributes.mode, self.attributes.uid, self.attributes.gid);
                if !same_rights {
                    self.forget_rights();
                }
                // Replies of changes that ran together come in any order.
                if is_alone || is_newer(after, &self.attributes) {
                    self.attributes = after.clone();
                }
                self.asked = Some(self.asked.map_or(began, |asked| asked.max(began)));
            }
            None => self.blurred = true,
        }
        if self.blurred {
            // What those that ran beside it told may be older than what it did.
            self.asked = None;
            self.blurred = self.changing > 0;
        }
    }

    /// What the user with this digest may do, if it was asked since then. The source may have changed its mind though
    /// the object is the same: who belongs to a group it alone knows.
    pub fn rights(&self, user: u64, since: Stamp) -> Option<AccessMask> {
        let known = self.rights.as_ref()?.iter().find(|(known, _, asked)| *known == user && *asked >= since);
        known.map(|(_, mask, _)| *mask)
    }

    /// The source said what a user may do.
    pub fn set_rights(&mut self, user: u64, mask: AccessMask, asked: Stamp) {
        let rights = self.rights.get_or_insert_default();
        rights.retain(|(known, ..)| *known != user);
        if rights.len() == RIGHTS_MAX {
            rights.remove(0);
        }
        rights.push((user, mask, asked));
    }

    /// Whether a user is known to be allowed to search: by his rights, or if they were not asked for by what he found.
    pub fn may_search(&self, user: u64, since: Stamp) -> bool {
        if let Some(rights) = self.rights(user, since) {
            return rights.execute;
        }
        let proven = self.more().and_then(|more| more.search_proven);
        proven.is_some_and(|(known, seen)| known == user && seen >= since)
    }

    /// A chunk came before anybody read it.
    pub fn set_unread(&mut self, index: u32) {
        let unread = &mut self.more_mut().unread;
        if unread.len() == UNREAD_MAX {
            unread.remove(0);
        }
        unread.push(index);
    }

    /// Whether this is the first read of a chunk that came before; only once.
    pub fn take_unread(&mut self, index: u32) -> bool {
        let Some(more) = &mut self.more else { return false };
        let place = more.unread.iter().position(|known| *known == index);
        place.map(|place| more.unread.swap_remove(place)).is_some()
    }

    /// What a name in this directory stands for: `None` if it is not known, `Some(None)` if it is not there.
    pub fn name(&self, name: &[u8]) -> Option<Option<u128>> {
        self.more.as_ref()?.names.as_ref()?.get(name)
    }

    pub fn set_name(&mut self, name: &[u8], stands_for: Option<u128>) {
        if let Some(names) = self.names() {
            names.set(name, stands_for);
        }
    }

    /// A name about which nothing is known any more.
    pub fn forget_name(&mut self, name: &[u8]) {
        if let Some(names) = self.names() {
            names.remove(name);
        }
    }
}

/// What remains cached of an object after a change of ours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeptContent {
    /// All of it: the change was of attributes, or the names were set right.
    Same,
    /// What was put under this new name.
    Under(u64),
}

/// Whether `a` was told after `b` by a source whose clock does not go back.
fn is_newer(a: &FileAttributes, b: &FileAttributes) -> bool {
    (a.changed, a.change, a.size) >= (b.changed, b.change, b.size)
}

/// A digest of a user: two users with one digest would share rights, so it is a good one.
pub fn digest(user: &Credentials) -> u64 {
    // At once: a hasher that takes pieces costs more to set up than the ids do.
    let ids = [user.uid, user.gid].into_iter().chain(user.groups.iter().copied());
    let ids: smallvec::SmallVec<[[u8; 4]; 20]> = ids.map(u32::to_be_bytes).collect();
    xxhash_rust::xxh3::xxh3_64(ids.as_flattened())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::tests::attributes;

    #[test]
    fn a_known_file_takes_little_memory() {
        // With an Arc's two counts that is 320 bytes, which is one of the allocator's sizes: eight more would cost 64.
        assert!(size_of::<CachedFile>() <= 304, "{} bytes", size_of::<CachedFile>());
    }

    #[test]
    fn a_stable_version_has_one_number_whatever_its_owner_calls_it() {
        let told = attributes(FileKind::Regular, 100);
        let by = |is_stable| Asked {
            at: Instant::now(),
            wall: 0,
            epoch: 0,
            answered_by: AnsweredBy::Owner { content: 7, is_stable, number: 1, age: Duration::ZERO },
        };
        assert_eq!(by(true).version(&told, 3), Version::stable(&told));
        assert_eq!(by(false).version(&told, 3), Version::tentative(7));
    }
}

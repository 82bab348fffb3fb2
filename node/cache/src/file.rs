//! The cache entry of one object: its attributes and their age, its version ID, its dentries and users' access masks.
//!
//! The module does no I/O. Callers pass in the replies that they receive, as well as time and randomness.
//!
//! Invariants:
//! * Anything cached under the ID of a [`Version`] may be served while that version is current.
//! * The reply to a request that was sent before a local mutation ended never counts as newer than that mutation.
//! * Versions are never ordered by their attributes. If two replies differ and their requests overlapped, neither is
//!   cached.
//! * Nothing of a tentative version is cached under an ID that outlives the process, and its cached content is dropped
//!   when it becomes stable.

use std::{
    sync::{
        Weak,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use forebay_meta::state::FileKey;
use forebay_vfs::{Credentials, FileAttributes, FileKind, ObjectId, SourceFsid, SourceHandle};
use parking_lot::{Mutex, MutexGuard};

pub use self::access::{CoarseTime, digest};
pub use self::mutation::{CarriedContent, MutationOutcome};
pub use self::request::{ReplyOrigin, RequestStamp};
use self::{access::AccessEntries, request::ShortAge};
pub(crate) use self::{
    access::{AccessOverflow, CoarseHorizon},
    names::Found,
    removal::Retained,
};
pub(crate) use super::prefetch::marks::Needs;
use super::{
    churn::Churn,
    dentries::DentryCache,
    dir_page::{CachedDirPage, Listing},
    policy::{Consistency, OPEN_VALIDITY, Policy, REFRESH_SHARE, SMALL_FILE_MAX, version_of},
    prefetch::{marks::Marks, readahead::ReadStreams},
    version::Version,
};

mod access;
mod access_overflow;
mod future_ctime;
mod mutation;
mod names;
mod pending_inheritance;
pub(crate) mod prefetched;
mod recorded;
mod removal;
mod request;
pub(crate) mod youth;

/// A cached object of a remote source. There can be millions, so rare and short-lived state is boxed.
#[derive(Debug)]
pub struct CachedFile {
    fsid: SourceFsid,
    /// Allocated at its actual length, not at the maximum length of a filehandle.
    handle: Box<[u8]>,
    kind: FileKind,
    key: FileKey,
    is_root: AtomicBool,
    pub(crate) marks: Marks,
    /// A period of the [journal](crate::journal) before which no mutation is missing from the entry; 0 if none is known. It is
    /// used under the lock of `state`, which has no room for it.
    pub(crate) period: AtomicU32,
    state: Mutex<FileState>,
}

/// How fresh attributes must be for an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Freshness {
    /// Within the attribute timeout.
    Timeout,
    /// Requested since the operation began. The file owner answers by its own verdict on an OPEN.
    Open,
    /// Within the attribute timeout and [`OPEN_VALIDITY`].
    Recent,
    /// As [`Freshness::Recent`], and requested from the source since the operation began: by a
    /// [check](crate::attributes::checks), or else by the call itself.
    Checked,
    /// Requested from the source itself since the operation began.
    Now,
}

/// Attributes that may be returned to the call that requested them.
#[derive(Clone, Debug)]
pub struct Validated {
    pub attributes: FileAttributes,
    /// They describe a stable version that was current during the call.
    pub is_stable: bool,
    /// They have expired, and the source is unreachable.
    pub is_stale: bool,
    /// A time no later than their request to the source.
    pub(crate) requested_at: Instant,
}

impl Validated {
    /// Attributes that were requested from the source itself.
    pub(crate) fn exact(attributes: FileAttributes, requested_at: Instant) -> Self {
        Self { attributes, is_stable: false, is_stale: false, requested_at }
    }
}

/// What [`FileState::observe`] did with a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observation {
    /// The reply describes the cached version.
    Current,
    /// The reply may predate the cached version, and contradicts nothing.
    Ignored,
    /// The reply contradicts the cached version and their order is unknown. The caller must invalidate the entry.
    Conflict,
}

/// How the cached attributes relate to this node's own mutations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Provenance {
    /// They include the effect of every completed mutation.
    Complete,
    /// They are the post-operation attributes of one of several overlapping mutations, and valid only for its reply.
    Overlapped,
    /// A mutation ended without post-operation attributes.
    Incomplete,
    /// They are from one of two replies whose order is unknown.
    Unordered,
    /// They are from a stored record, and valid only in an outage.
    Recorded,
}

/// An object's identity at the source and in the cache.
#[derive(Clone, Copy, Debug)]
pub struct FileIdentity {
    pub id: ObjectId,
    /// The cache key, a hash of `id`.
    pub key: u128,
    /// Whether the object is the export's root.
    pub is_root: bool,
}

/// The mutable part of a cache entry, protected by the object's lock.
#[derive(Debug)]
pub struct FileState {
    /// The attributes last received.
    pub attributes: FileAttributes,
    /// When the attributes were requested; `None` if they must be revalidated before use.
    pub asked: Option<Instant>,
    /// The current attribute timeout.
    pub window: Duration,
    /// When `window` took its current value. Never earlier than the arrival of the first reply with this version.
    pub window_since: Instant,
    pub version: Version,
    /// The mutation sequence number at the last begin or end of a mutation of this object. Replies to earlier requests
    /// are not cached.
    pub epoch: u64,
    /// The number of mutations in flight.
    pub changing: u16,
    /// The outcome of one of the current overlapping mutations is unknown.
    pub blurred: bool,
    /// The number of the grant that came with the attributes; 0 if they came from the source.
    pub grant: u64,
    /// By how much `asked` was backdated, because the file owner had the attributes cached.
    grant_age: ShortAge,
    /// The source has reported that the object no longer exists.
    pub gone: bool,
    /// The latest directory page that listed the object.
    listed_in: Weak<CachedDirPage>,
    /// The object's index in that page.
    listed_at: u16,
    /// If data or dentries were carried across mutations: milliseconds from the first of those to `asked`. Else 0.
    carried_ms: u16,
    provenance: Provenance,
    access: Option<Box<AccessEntries>>,
    cold: Option<Box<ColdState>>,
}

/// State that only directories and files that are being read need.
#[derive(Debug, Default)]
pub struct ColdState {
    /// The read-ahead streams.
    pub reads: ReadStreams,
    pub(crate) churn: Churn,
    /// The credentials for read-ahead.
    pub reads_as: Option<Credentials>,
    /// The cookie verifier of the source's last page.
    pub verifier: u64,
    /// The directory's latest listing, which the next page may continue.
    pub listing: Weak<Mutex<Listing>>,
    /// The last user whose successful lookup in this directory proves search permission without an ACCESS, and its time.
    pub search_proven: Option<(u64, CoarseTime)>,
    /// Their first read counts for their origin.
    unread: Vec<prefetched::Unread>,
    /// The latest lookup or listing that led to this directory.
    pub(crate) found: Option<Box<Found>>,
    /// Whether the directory had a default ACL at that time. Unlike its ACL, this survives the creation of entries.
    pub(crate) has_default_acl: Option<(CoarseTime, bool)>,
    /// The file has changed since this state was allocated, and within its current attribute timeout.
    has_changed: bool,
    /// See [`FileState::may_hide_change`].
    pub(crate) may_hide_change: bool,
    /// How often the entry will still be checked in the background. While it is not 0, one task does so.
    pub(crate) renewals: u8,
    /// The number of [`Retained`] pins.
    retainers: u32,
    inheritance: Option<Box<pending_inheritance::PendingInheritance>>,
    youth: Option<Box<youth::Youth>>,
    /// The dentries of a directory.
    dentries: Option<DentryCache>,
}

impl CachedFile {
    /// Creates an entry from the attributes in a reply.
    pub(crate) fn new(
        FileIdentity { id, key, is_root }: FileIdentity,
        attributes: FileAttributes,
        stamp: RequestStamp,
        dentries: Option<DentryCache>,
        nonce: u64,
        policy: &Policy,
    ) -> Self {
        let kind = attributes.kind;
        let version = stamp.version(&attributes, nonce);
        let (grant, age) = match stamp.origin {
            ReplyOrigin::Owner { number, age, .. } => (number, age),
            _ => (0, Duration::ZERO),
        };
        let state = FileState {
            version,
            attributes,
            grant,
            grant_age: ShortAge::of(age),
            asked: (stamp.origin != ReplyOrigin::Unverified).then_some(stamp.at),
            window: policy.timeout_beyond(kind, policy.min_timeout(kind), age),
            window_since: stamp.received,
            epoch: 0,
            changing: 0,
            blurred: false,
            gone: false,
            listed_in: Weak::new(),
            listed_at: 0,
            carried_ms: 0,
            provenance: Provenance::Complete,
            access: None,
            cold: dentries.map(|dentries| Box::new(ColdState { dentries: Some(dentries), ..ColdState::default() })),
        };
        let (handle, key) = (id.handle.as_bytes().into(), FileKey::of_digest(key));
        Self {
            fsid: id.fsid,
            handle,
            kind,
            key,
            is_root: is_root.into(),
            marks: Marks::default(),
            period: AtomicU32::new(0),
            state: Mutex::new(state),
        }
    }

    #[inline]
    pub fn id(&self) -> ObjectId {
        let handle = SourceHandle::new(&self.handle).expect("the bytes came from a valid handle");
        ObjectId { fsid: self.fsid, handle }
    }

    /// The source's filehandle.
    pub fn handle_bytes(&self) -> &[u8] {
        &self.handle
    }

    /// Whether `id` identifies this object.
    pub fn is(&self, id: &ObjectId) -> bool {
        self.fsid == id.fsid && *self.handle == *id.handle.as_bytes()
    }

    /// The source file system that contains the object.
    pub fn fsid(&self) -> SourceFsid {
        self.fsid
    }

    /// Whether the file is small enough for its data to be piggybacked on an OPEN.
    pub fn is_small(&self) -> bool {
        self.state().attributes.size <= SMALL_FILE_MAX
    }

    pub fn kind(&self) -> FileKind {
        self.kind
    }

    /// The cache key, which is the same on every node and after a restart.
    pub fn key(&self) -> u128 {
        self.key.to_u128()
    }

    /// The cache key as the type that the cluster uses.
    pub fn cluster_key(&self) -> FileKey {
        self.key
    }

    /// Whether the object is, or was, the export's root.
    pub fn is_root(&self) -> bool {
        self.is_root.load(Ordering::Relaxed)
    }

    pub(crate) fn mark_as_root(&self) {
        self.is_root.store(true, Ordering::Relaxed);
    }

    pub fn state(&self) -> MutexGuard<'_, FileState> {
        self.state.lock()
    }
}

impl FileState {
    /// The version ID under which the current data or names are cached.
    pub fn version_id(&self) -> u64 {
        self.version.number()
    }

    /// The version ID of the [data](FileState::data_version).
    pub(crate) fn data_id(&self) -> u64 {
        self.data_version().number()
    }

    /// Whether the attributes are recent enough for `need`, for an operation that begins at `now`. If cached content
    /// was kept across mutations that may hide a change, the age counts from the first of them.
    pub fn is_fresh(&self, policy: &Policy, need: Freshness, now: Instant) -> bool {
        let now = now + self.handicap(need);
        self.asked.is_some_and(|at| at >= now || now.saturating_duration_since(at) < self.max_age(policy, need))
    }

    /// When the attributes stop being fresh for `need`; `None` if they are invalid.
    pub(crate) fn fresh_until(&self, policy: &Policy, need: Freshness) -> Option<Instant> {
        (self.asked? + self.max_age(policy, need)).checked_sub(self.handicap(need))
    }

    /// How much older than the attributes the cached content counts.
    fn handicap(&self, need: Freshness) -> Duration {
        match need {
            _ if self.carried_ms == 0 => Duration::ZERO,
            Freshness::Open | Freshness::Now => Duration::ZERO,
            Freshness::Recent | Freshness::Checked
                if self.attributes.kind == FileKind::Directory && !self.may_hide_change() =>
            {
                Duration::ZERO
            }
            Freshness::Timeout | Freshness::Recent | Freshness::Checked => self.carried_for(),
        }
    }

    pub(crate) fn max_age(&self, policy: &Policy, need: Freshness) -> Duration {
        let timeout = || self.window.min(policy.max_timeout(self.attributes.kind));
        match (policy.consistency, need) {
            (Consistency::Strict, _) | (_, Freshness::Open | Freshness::Now) => Duration::ZERO,
            (_, Freshness::Recent | Freshness::Checked) => timeout().min(OPEN_VALIDITY),
            (_, Freshness::Timeout) => timeout(),
        }
    }

    pub(super) fn carried_for(&self) -> Duration {
        Duration::from_millis(self.carried_ms.into())
    }

    /// Whether the dentries were carried across a mutation that the source did not report as atomic. Another machine's
    /// change may then hide behind the current change attribute, and no revalidation will show it.
    pub(crate) fn may_hide_change(&self) -> bool {
        self.attributes.kind == FileKind::Directory && self.cold().is_some_and(|cold| cold.may_hide_change)
    }

    /// A change attribute for clients. While [`FileState::may_hide_change`] they must not cache names under the source's,
    /// which remains when this node drops its dentries.
    pub(crate) fn shown_change(&self, change: u64) -> u64 {
        if self.may_hide_change() { change.wrapping_add(self.version_id() | 1) } else { change }
    }

    /// When this node requested the attributes, from the source or from the file owner.
    pub(crate) fn requested_at(&self) -> Option<Instant> {
        Some(self.asked? + self.grant_age.get())
    }

    /// Whether a mutation through the cache has ended with unknown attributes since the last validation, as a removal does.
    pub(crate) fn is_mutated(&self) -> bool {
        self.changing > 0 || self.provenance == Provenance::Incomplete
    }

    /// How long the content will have been carried across mutations at `at`, as `carried_ms`; `None` if the policy does
    /// not allow that long.
    ///
    /// Pre-operation attributes are not atomic with the operation, so a write by another machine can hide behind each
    /// of this node's. The limit bounds how long it stays hidden.
    fn carried_until(&self, at: Instant, policy: &Policy) -> Option<u16> {
        let since =
            self.asked.filter(|_| self.carried_ms > 0).map(|validated_at| at.saturating_duration_since(validated_at));
        let age = since.unwrap_or_default() + self.carried_for();
        let is_allowed = age < policy.carry_limit(self.attributes.kind) && (self.carried_ms == 0 || since.is_some());
        u16::try_from(age.as_micros().div_ceil(1000).max(1)).ok().filter(|_| is_allowed)
    }

    /// Whether cached content may be carried across a mutation that began at `began`.
    pub(crate) fn may_carry(&self, began: Instant, policy: &Policy) -> bool {
        self.carried_until(began, policy).is_some()
    }

    /// Whether the attributes may be returned to a call that began at `began`: they were requested since then, or came
    /// with a mutation that was sent since then.
    pub(crate) fn is_valid_for_call(&self, began: Instant) -> bool {
        let post_op = (self.provenance == Provenance::Overlapped).then_some(self.window_since);
        !self.gone && self.asked.or(post_op).is_some_and(|validated_at| validated_at >= began)
    }

    /// Whether the one-second rule would serve the attributes, and a directory's dentries.
    pub(crate) fn is_recent(&self) -> bool {
        self.asked.is_some_and(|validated_at| validated_at.elapsed() < OPEN_VALIDITY)
    }

    /// The change attribute that a mutation which begins now finds, if it is executed first and no other machine has
    /// changed the object.
    pub(crate) fn expected_change(&self) -> Option<u64> {
        (self.provenance == Provenance::Complete).then_some(self.attributes.change)
    }

    /// The cached attributes, however old, if they include the effect of all of this node's mutations.
    pub(crate) fn last_attributes(&self) -> Option<&FileAttributes> {
        (self.provenance == Provenance::Complete && self.changing == 0).then_some(&self.attributes)
    }

    /// Whether valid attributes are in the last part of their timeout.
    pub(crate) fn is_expiring(&self, now: Instant) -> bool {
        self.asked.is_some_and(|validated_at| {
            now.saturating_duration_since(validated_at) + self.window / REFRESH_SHARE >= self.window
        })
    }

    /// Whether the attributes may be served after a revalidation has failed.
    pub(crate) fn is_servable(&self, policy: &Policy, now: Instant) -> bool {
        let allowed = self.max_age(policy, Freshness::Timeout).saturating_add(policy.serve_stale);
        !policy.serve_stale.is_zero()
            && self.asked.is_some_and(|validated_at| now.saturating_duration_since(validated_at) < allowed)
    }

    /// Processes the attributes in a reply.
    pub fn observe(
        &mut self,
        attributes: &FileAttributes,
        stamp: RequestStamp,
        nonce: u64,
        policy: &Policy,
    ) -> Observation {
        let current_if = |is_current| if is_current { Observation::Current } else { Observation::Ignored };
        let overlaps_mutation = self.changing > 0 || self.epoch > stamp.epoch;
        match stamp.origin {
            ReplyOrigin::Unverified => return Observation::Ignored,
            ReplyOrigin::Owner { number, age, .. } => {
                return current_if(!overlaps_mutation && self.observe_grant(attributes, stamp, number, age, policy));
            }
            ReplyOrigin::Source | ReplyOrigin::Tentative => {}
        }
        let is_same = version_of(attributes) == version_of(&self.attributes);
        let is_stable = stamp.is_stable(attributes) || is_same && self.has_settled(stamp, policy);
        if !is_same && (overlaps_mutation || stamp.at < self.window_since) {
            if self.changing == 0 {
                // Further replies with this version are then no conflict, so the entry becomes valid again under load.
                self.replace_version(attributes, stamp, Version::tentative(nonce), policy);
                self.attributes = attributes.clone();
                self.provenance = Provenance::Unordered;
            }
            return Observation::Conflict;
        }
        if overlaps_mutation {
            return Observation::Ignored;
        }
        if is_same && self.asked.is_some_and(|validated_at| validated_at > stamp.at) {
            // The cached attributes were requested later. If they came with a grant, equal attributes do not prove that
            // nothing happened in between, because nodes can mutate within one clock tick.
            return current_if(self.grant == 0 && (!self.version.is_stable() || is_stable));
        }
        self.gone = false;
        if is_same {
            // The timeout grows only once it has elapsed, however many revalidations happened meanwhile.
            let is_settling = !is_stable && self.is_settling(stamp, policy);
            if stamp.at.saturating_duration_since(self.window_since) >= self.window && !is_settling {
                self.grow_timeout(stamp.at, policy);
            }
            if !self.has_permissions_of(attributes) {
                self.clear_access();
            }
            match self.version {
                Version::Tentative(_) if is_stable => {
                    self.clear_access();
                    self.end_dentries(DentryCache::retire);
                    self.version = Version::stable(attributes);
                    self.carried_ms = 0;
                }
                Version::Tentative(_) if self.carried_ms > 0 => {
                    self.carried_ms = self.carried_until(stamp.at, policy).unwrap_or(0);
                    // The one-second rule could use neither the dentries nor those that are added to them.
                    let is_outdated = self.may_hide_change() && self.carried_for() >= OPEN_VALIDITY;
                    if self.carried_ms == 0 || is_outdated {
                        self.renew(nonce);
                    }
                }
                // The data may already differ. If the attributes stay the same, the version regains its stable ID.
                Version::Stable(_) if stamp.origin == ReplyOrigin::Tentative => {
                    self.version = Version::tentative(nonce)
                }
                Version::Stable(_) | Version::Tentative(_) => {}
            }
        } else {
            self.replace_version(attributes, stamp, stamp.version(attributes, nonce), policy);
        }
        self.attributes = attributes.clone();
        self.asked = Some(stamp.at);
        (self.grant, self.grant_age) = (0, ShortAge::ZERO);
        self.provenance = Provenance::Complete;
        Observation::Current
    }

    /// Renews the validity of a stable version that the source has returned again. The grant, if any, remains.
    pub(crate) fn confirm(&mut self, attributes: &FileAttributes, stamp: RequestStamp, policy: &Policy) -> bool {
        let is_same = self.version == Version::stable(attributes) && stamp.is_stable(attributes);
        let is_usable = is_same && self.has_permissions_of(attributes) && self.epoch <= stamp.epoch && !self.gone;
        let Some(validated_at) = self.asked.filter(|_| is_usable) else { return false };
        if stamp.at.saturating_duration_since(self.window_since) >= self.window {
            self.grow_timeout(stamp.at, policy);
        }
        if stamp.at >= validated_at {
            (self.asked, self.grant_age, self.attributes) = (Some(stamp.at), ShortAge::ZERO, attributes.clone());
        }
        true
    }

    fn has_permissions_of(&self, other: &FileAttributes) -> bool {
        (self.attributes.mode, self.attributes.uid, self.attributes.gid) == (other.mode, other.uid, other.gid)
    }

    /// Begins the next attribute timeout of an unchanged object.
    fn grow_timeout(&mut self, requested_at: Instant, policy: &Policy) {
        (self.window, self.window_since) = (policy.next_timeout(self.attributes.kind, self.window), requested_at);
        self.set_changed(false);
    }

    /// Drops everything that was cached for the previous version.
    fn replace_version(&mut self, attributes: &FileAttributes, stamp: RequestStamp, version: Version, policy: &Policy) {
        let has_changed = version_of(attributes) != version_of(&self.attributes);
        if has_changed {
            self.set_changed(true);
        }
        self.window = policy.min_timeout(attributes.kind);
        self.window_since = stamp.received;
        let inherited = self.inherited_id(attributes).filter(|_| !version.is_stable());
        self.version = inherited.map_or(version, Version::tentative);
        self.carried_ms = 0;
        self.end_dentries(if has_changed { DentryCache::clear } else { DentryCache::retire });
        // A directory that this node has just mutated gets its owner's ID for the same tentative version.
        if has_changed || version.is_stable() || attributes.kind != FileKind::Directory {
            self.clear_access();
        }
    }

    /// Forces the next access to revalidate. With `epoch`, replies to requests in flight are not cached either.
    pub(crate) fn invalidate(&mut self, epoch: Option<u64>) {
        self.asked = None;
        self.grant = 0;
        self.epoch = epoch.unwrap_or(self.epoch);
        if self.provenance == Provenance::Overlapped {
            self.provenance = Provenance::Incomplete;
        }
    }

    /// Processes attributes that came with a grant. The reply to the later request wins, regardless of what this node
    /// has seen at the source. Returns whether the reply describes the cached version.
    fn observe_grant(
        &mut self,
        attributes: &FileAttributes,
        stamp: RequestStamp,
        number: u64,
        age: Duration,
        policy: &Policy,
    ) -> bool {
        // No nonce is needed, because the owner supplies the ID of a tentative version.
        let version = stamp.version(attributes, 0);
        // A file keeps its ID across changes of its attributes, which may have changed its ACL.
        let has_other_attributes = attributes.kind == FileKind::Regular && attributes.change != self.attributes.change;
        let is_same = version.number() == self.version_id() && !has_other_attributes;
        if self.grant > number {
            return is_same;
        }
        self.gone = false;
        if !self.has_permissions_of(attributes) {
            self.clear_access();
        }
        if is_same {
            if stamp.at.saturating_duration_since(self.window_since) >= self.window {
                self.grow_timeout(stamp.at, policy);
            }
        } else {
            self.replace_version(attributes, stamp, version, policy);
        }
        // Otherwise attributes that the owner has cached for long would arrive expired, and be requested on every call.
        self.window = policy.timeout_beyond(attributes.kind, self.window, age);
        self.version = version;
        self.attributes = attributes.clone();
        self.asked = Some(stamp.at);
        (self.grant, self.grant_age) = (number, ShortAge::of(age));
        self.provenance = Provenance::Complete;
        true
    }

    /// Drops the access masks, and with them the [facts](crate::facts).
    pub(crate) fn clear_access(&mut self) {
        self.access = None;
        if let Some(cold) = &mut self.cold {
            cold.search_proven = None;
        }
    }

    /// Stops serving the dentries. They are retired if the directory has probably not changed, and else cleared.
    fn end_dentries(&mut self, end: fn(&mut DentryCache)) {
        if let Some(cold) = &mut self.cold {
            cold.may_hide_change = false;
            cold.dentries.iter_mut().for_each(end);
        }
    }

    /// The cold state, if it has been allocated.
    pub fn cold(&self) -> Option<&ColdState> {
        self.cold.as_deref()
    }

    /// The cold state, which is allocated on first use.
    pub(crate) fn cold_mut(&mut self) -> &mut ColdState {
        self.cold.get_or_insert_default()
    }

    /// The cookie verifier of the source's last page of this directory; 0 if there was none.
    pub fn verifier(&self) -> u64 {
        self.cold().map_or(0, |cold| cold.verifier)
    }

    pub(crate) fn dentries(&mut self) -> Option<&mut DentryCache> {
        self.cold.as_mut()?.dentries.as_mut()
    }

    /// The latest directory page that listed the object, if it is still cached, and the object's index in it.
    pub fn listed(&self) -> Option<(std::sync::Arc<CachedDirPage>, usize)> {
        Some((self.listed_in.upgrade()?, self.listed_at.into()))
    }

    /// Records the directory page that listed the object, and its index there.
    pub(crate) fn set_listed(&mut self, page: Weak<CachedDirPage>, index: u32) {
        if let Ok(index) = u16::try_from(index) {
            (self.listed_in, self.listed_at) = (page, index);
        }
    }

    /// Drops the cached metadata, so that the next access revalidates. The version ID stays, because chunks are evicted
    /// separately, by key.
    pub(crate) fn clear_metadata(&mut self) {
        self.end_dentries(DentryCache::clear);
        self.clear_access();
        self.asked = None;
        if let Some(cold) = &mut self.cold {
            cold.unread = Vec::new();
        }
    }

    /// Invalidates the entry and replaces its tentative version ID. Used when cached content may belong to another
    /// version with the same attributes.
    pub fn renew(&mut self, nonce: u64) {
        self.end_dentries(DentryCache::retire);
        self.version.renumber(nonce);
        self.carried_ms = 0;
        self.asked = None;
        self.grant = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::tests::attributes;

    #[test]
    fn cached_file_fits_its_size_class() {
        // With the two counts of an `Arc` this is 320 bytes, a size class of the allocator. Eight more would cost 64.
        assert!(size_of::<CachedFile>() <= 304, "{} bytes", size_of::<CachedFile>());
    }

    #[test]
    fn stable_version_id_is_independent_of_the_file_owners_id() {
        let attrs = attributes(FileKind::Regular, 100);
        let from_owner = |is_stable| RequestStamp {
            at: Instant::now(),
            received: Instant::now(),
            wall: 0,
            epoch: 0,
            origin: ReplyOrigin::Owner { version_id: 7, is_stable, number: 1, age: Duration::ZERO },
        };
        assert_eq!(from_owner(true).version(&attrs, 3), Version::stable(&attrs));
        assert_eq!(from_owner(false).version(&attrs, 3), Version::tentative(7));
    }
}

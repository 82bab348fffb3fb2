//! What neither the attributes nor the chunks of an object contain: its link target, ACL, extended attributes and holes.
//!
//! A fact lasts as long as the access masks of its object. "None" and "unsupported" are cached like values. An ACL or an
//! extended attribute is served only to a user who has read it at the source. A link target may come from its file owner.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Instant,
};

use bytes::Bytes;
use forebay_vfs::{
    Credentials, ObjectId, SourceError,
    acl::Acl,
    remote::{Answer, Purpose, Query, RequestContext},
};

use crate::{
    CachedFile,
    attributes::AttributeCache,
    context::{Context, Fact, Miss},
    file::{CoarseTime, FileState, digest},
    policy::version_of,
    prefetch::ledger::Item,
};

/// The memory of an entry without its name and its value.
const ENTRY_BYTES: usize = 200;

impl Fact {
    fn query(&self, id: ObjectId) -> Query {
        match self {
            Self::Link => Query::ReadLink(id),
            Self::Acl => Query::Acl(id),
            Self::XattrNames => Query::XattrNames(id),
            Self::Xattr(name) => Query::Xattr(id, name.clone()),
            Self::Seek(offset, what) => Query::Seek(id, *offset, *what),
        }
    }

    /// Whether the source decides for each user. The server authorises a SEEK like a READ.
    fn is_personal(&self) -> bool {
        !matches!(self, Self::Link | Self::Seek(..))
    }

    /// What tells the versions of an object apart while its access masks last.
    fn version(&self, state: &FileState) -> [u64; 4] {
        match self {
            Self::Link | Self::Acl => [0; 4],
            // Other nodes may change a tentative version within one tick of the source's clock.
            _ => {
                let grant = if state.version.is_stable() { 0 } else { state.grant };
                [state.version_id(), state.attributes.change, state.epoch, grant]
            }
        }
    }

    /// Its prefetch for an object.
    pub(crate) fn item(&self, file: &CachedFile) -> Item {
        let kind = match self {
            Self::Xattr(name) => xxhash_rust::xxh3::xxh3_64(name) as u32,
            other => (*other == Self::Acl).into(),
        };
        Item::Fact(file.key().into(), kind)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Value {
    Bytes(Bytes),
    Names(Vec<Bytes>),
    Acl(Acl),
    Offset(Option<u64>),
}

impl Value {
    fn of(answer: Answer) -> Outcome {
        match answer {
            Answer::Bytes(bytes) => Ok(Self::Bytes(bytes)),
            Answer::Names(names) => Ok(Self::Names(names)),
            Answer::Acl(acl) => Ok(Self::Acl(acl)),
            Answer::Offset(offset) => Ok(Self::Offset(offset)),
            _ => Err(SourceError::Errno(libc::EIO)),
        }
    }

    fn memory(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Names(names) => names.iter().map(|name| size_of::<Bytes>() + name.len()).sum(),
            Self::Acl(Acl::Nfs4(entries)) => size_of_val(&entries[..]),
            Self::Acl(Acl::Posix(acls)) => {
                acls.default.iter().chain([&acls.access]).map(|it| 64 + 16 * (it.users.len() + it.groups.len())).sum()
            }
            Self::Offset(_) => 0,
        }
    }
}

pub(crate) type Outcome = Result<Value, SourceError>;

/// The [ID of the object's facts](FileState::facts_id), the fact, and the digest of its user or 0.
type Key = (u64, Fact, u64);

#[derive(Debug)]
struct Entry {
    outcome: Outcome,
    version: [u64; 4],
    requested: CoarseTime,
    /// It was prefetched, and no client has asked for it yet.
    is_unused: AtomicBool,
}

#[derive(Clone, Debug)]
struct Memory;

impl quick_cache::Weighter<Key, Arc<Entry>> for Memory {
    fn weight(&self, (_, fact, _): &Key, entry: &Arc<Entry>) -> u64 {
        let name = if let Fact::Xattr(name) = fact { name.len() } else { 0 };
        (ENTRY_BYTES + name + entry.outcome.as_ref().map_or(0, Value::memory)) as u64
    }
}

pub(crate) struct Facts {
    context: Arc<Context>,
    attributes: Arc<AttributeCache>,
    table: quick_cache::sync::Cache<Key, Arc<Entry>, Memory>,
}

fn key(id: u64, fact: &Fact, user: &Credentials) -> Key {
    (id, fact.clone(), if fact.is_personal() { digest(user) } else { 0 })
}

impl Facts {
    pub(crate) fn new(context: Arc<Context>, attributes: Arc<AttributeCache>) -> Self {
        let table = quick_cache::sync::Cache::with_weighter(1 << 10, context.options().fact_bytes_max(), Memory);
        Self { context, attributes, table }
    }

    pub(crate) fn set_capacity(&self, bytes: u64) {
        self.table.set_capacity(bytes);
    }

    fn entry(&self, user: &Credentials, state: &FileState, fact: &Fact) -> Option<Arc<Entry>> {
        let entry = self.table.get(&key(state.facts_id()?, fact, user))?;
        (!state.gone && state.changing == 0 && entry.version == fact.version(state)).then_some(entry)
    }

    /// The entry, unless the user's right to it has expired. A current right to read renews that for extended attributes.
    fn current(&self, user: &Credentials, file: &CachedFile, fact: &Fact) -> Option<Arc<Entry>> {
        let (cutoff, state) = (self.attributes.access_cutoff(file, Instant::now()), file.state());
        self.entry(user, &state, fact).filter(|entry| {
            let is_renewed = || {
                entry.requested >= self.attributes.horizons.permissions()
                    && state.access(digest(user), cutoff).is_some_and(|mask| mask.read)
            };
            !fact.is_personal() || entry.requested >= cutoff || *fact != Fact::Acl && is_renewed()
        })
    }

    pub(crate) fn has(&self, user: &Credentials, file: &CachedFile, fact: &Fact) -> bool {
        self.current(user, file, fact).is_some()
    }

    /// A fact of the cached version, which is not validated.
    pub(crate) fn cached(&self, user: &Credentials, file: &CachedFile, fact: &Fact) -> Option<Outcome> {
        let entry = self.current(user, file, fact)?;
        if entry.is_unused.load(Relaxed) && entry.is_unused.swap(false, Relaxed) {
            self.context.ledger.record_use([fact.item(file)]);
        }
        Some(entry.outcome.clone())
    }

    /// As [`Facts::cached`], however long ago the user has read it.
    pub(crate) fn stale(&self, user: &Credentials, file: &CachedFile, fact: &Fact) -> Option<Outcome> {
        Some(self.entry(user, &file.state(), fact)?.outcome.clone())
    }

    /// Serves a miss, together with equal ones.
    pub(crate) async fn fetch(&self, ctx: &RequestContext, file: &CachedFile, fact: &Fact) -> Outcome {
        let serve = || async {
            match self.cached(&ctx.user, file, fact) {
                Some(outcome) => outcome,
                None => self.request(ctx, file, fact).await,
            }
        };
        self.context.share((Miss::Fact(fact.clone()), file.key(), &ctx.user), serve).await
    }

    async fn request(&self, ctx: &RequestContext, file: &CachedFile, fact: &Fact) -> Outcome {
        let stamp = self.attributes.stamp_request();
        let (id, version, of_link) = {
            let mut state = file.state();
            let of_link = (*fact == Fact::Link).then(|| version_of(&state.attributes));
            (state.facts_id_or(self.attributes.next_nonce()), fact.version(&state), of_link)
        };
        let answer = async {
            if let Some(version) = of_link
                && let Some(target) = self.context.ownership.link_target(file.cluster_key(), version).await
            {
                return Ok(Answer::Bytes(target));
            }
            self.context.remote.query(ctx, &fact.query(file.id())).await
        };
        let outcome = match fact {
            Fact::Seek(..) => {
                let (answer, confirmed) = tokio::join!(answer, self.confirm_version(&ctx.user, file));
                confirmed.and(answer)
            }
            _ => answer.await.map_err(|error| self.attributes.mark_if_stale(file, error)),
        };
        let outcome = outcome.and_then(Value::of);
        let is_lasting = matches!(outcome, Ok(_) | Err(SourceError::UNSUPPORTED | SourceError::Errno(libc::ENODATA)));
        let mut state = file.state();
        let is_current = state.changing == 0 && state.epoch <= stamp.epoch && state.facts_id() == Some(id);
        if !is_lasting || !is_current || *fact != Fact::Link && !self.context.policy().caches_attributes() {
            return outcome;
        }
        if *fact == Fact::Acl && self.entry(&ctx.user, &state, fact).is_some_and(|before| before.outcome != outcome) {
            // The ACL has changed without a new version, and so may have everyone's rights.
            state.clear_access();
            return outcome;
        }
        let (requested, is_unused) = (CoarseTime::at(stamp.at), (ctx.purpose == Purpose::Ahead).into());
        let entry = Entry { outcome: outcome.clone(), version, requested, is_unused };
        self.table.insert(key(id, fact, &ctx.user), Arc::new(entry));
        outcome
    }

    /// Ensures that no READ returns older data than the source has now, since a client would skip it as a hole. A small
    /// file keeps its cached version, because a client can afford to read its holes.
    async fn confirm_version(&self, user: &Credentials, file: &CachedFile) -> Result<(), SourceError> {
        if !file.is_small() {
            return self.attributes.attributes_at_source(user, file).await.map(drop);
        }
        self.attributes.is_version_at_source(user, file).await?.then_some(()).ok_or(SourceError::Stale)
    }
}

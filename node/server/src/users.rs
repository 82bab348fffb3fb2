//! A cache of users and groups from the machine's name service, such as files, LDAP or SSSD.
//!
//! Invariants: lookups run on a few dedicated threads, since they may hang. A cached user never waits. An uncached one
//! waits once, for at most [`LOOKUP_TIMEOUT`]. If a lookup fails, the previous result stays in use.

use std::{
    collections::VecDeque,
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use quick_cache::sync::Cache;
use tokio::sync::Notify;

mod system;

/// How long a result is used before it is refreshed in the background.
const REFRESH_AFTER: Duration = Duration::from_secs(300);
/// The same for an unknown user or a failed lookup.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// A user who has been inactive for this long counts as uncached, because the groups may be outdated.
const IDLE_MAX: Duration = Duration::from_secs(3600);
/// How long a call waits for the name service.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of cached users.
const CACHE_MAX: usize = 16 << 10;
/// The number of lookup threads, and the capacity of their queue.
const THREADS: usize = 4;
const QUEUE_MAX: usize = 4 << 10;

/// A user of this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    pub uid: u32,
    /// The primary group.
    pub gid: u32,
    /// The IDs of all groups, including the primary one.
    pub groups: Arc<[u32]>,
}

/// The key of a user lookup.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum UserKey {
    Uid(u32),
    Name(Box<str>),
}

/// The result of a user lookup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum UserLookup {
    Is(Arc<User>),
    /// There is no such user.
    Nobody,
    /// The name service has not responded.
    #[default]
    Unsaid,
}

/// A source of user information. Lookups may block.
pub trait NameService: Send + Sync {
    /// Returns `None` if there is no such user.
    ///
    /// # Errors
    ///
    /// The lookup failed.
    fn find(&self, key: &UserKey) -> io::Result<Option<User>>;
}

/// The cache entry of one user.
#[derive(Debug)]
struct EntryState {
    lookup: UserLookup,
    /// The last use. `None` until a lookup has finished or timed out, and after long inactivity.
    used: Option<Instant>,
    /// When the entry is due for a refresh.
    due: Instant,
    is_pending: bool,
}

impl EntryState {
    fn new(now: Instant) -> Self {
        Self { lookup: UserLookup::Unsaid, used: None, due: now, is_pending: false }
    }

    /// Returns the cached result if it may be used without waiting, and records the use.
    fn cached(&mut self, now: Instant) -> Option<UserLookup> {
        self.used = self.used.filter(|used| now.saturating_duration_since(*used) < IDLE_MAX).map(|used| used.max(now));
        self.used.map(|_| self.lookup.clone())
    }

    /// Returns whether the caller must start a lookup now, and marks it as started.
    fn begin(&mut self, now: Instant) -> bool {
        let should_start = !self.is_pending && (self.used.is_none() || now >= self.due);
        self.is_pending |= should_start;
        should_start
    }

    fn update(&mut self, result: io::Result<Option<User>>, now: Instant) {
        let (lookup, ttl) = match result {
            Ok(Some(user)) => (Some(UserLookup::Is(user.into())), REFRESH_AFTER),
            Ok(None) => (Some(UserLookup::Nobody), RETRY_AFTER),
            Err(_) => (None, RETRY_AFTER),
        };
        self.lookup = lookup.unwrap_or(std::mem::take(&mut self.lookup));
        (self.used, self.due, self.is_pending) = (Some(now), now + ttl, false);
    }

    /// Ends the wait for this user, and returns whatever is cached.
    fn stop_waiting(&mut self, now: Instant) -> UserLookup {
        self.used = Some(now);
        self.lookup.clone()
    }
}

#[derive(Debug)]
struct CacheEntry {
    state: Mutex<EntryState>,
    updated: Notify,
}

/// The queue and the threads for lookups.
struct Resolver {
    service: Box<dyn NameService>,
    queue: Mutex<ResolverQueue>,
    is_unresponsive: AtomicBool,
}

#[derive(Default)]
struct ResolverQueue {
    waiting: VecDeque<(UserKey, Arc<CacheEntry>)>,
    threads: usize,
}

/// The cache of recently used users.
pub struct Users {
    entries: Cache<UserKey, Arc<CacheEntry>>,
    resolver: Arc<Resolver>,
    timeout: Duration,
}

impl fmt::Debug for Users {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Users").field("known", &self.entries.len()).finish_non_exhaustive()
    }
}

impl Default for Users {
    /// Uses this machine's name service.
    fn default() -> Self {
        Self::of(system::System, LOOKUP_TIMEOUT)
    }
}

impl Users {
    /// Creates a cache over `service`. A call waits at most `timeout` for a lookup.
    pub fn of(service: impl NameService + 'static, timeout: Duration) -> Self {
        let resolver =
            Resolver { service: Box::new(service), queue: Mutex::default(), is_unresponsive: AtomicBool::new(false) };
        Self { entries: Cache::new(CACHE_MAX), resolver: Arc::new(resolver), timeout }
    }

    /// Returns a user if that needs no waiting.
    pub fn cached(&self, key: &UserKey) -> Option<UserLookup> {
        self.get_and_refresh(key, &self.entries.get(key)?)
    }

    /// Returns a user, and waits for the name service if necessary.
    pub async fn find(&self, key: &UserKey) -> UserLookup {
        let entry = self.entries.get_or_insert_with(key, || {
            let state = Mutex::new(EntryState::new(Instant::now()));
            Ok::<_, std::convert::Infallible>(Arc::new(CacheEntry { state, updated: Notify::new() }))
        });
        let Ok(entry) = entry;
        // Subscribe before checking, so that a result that arrives in between is not missed.
        let updated = entry.updated.notified();
        if let Some(lookup) = self.get_and_refresh(key, &entry) {
            return lookup;
        }
        if tokio::time::timeout(self.timeout, updated).await.is_err()
            && !self.resolver.is_unresponsive.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(?key, "name service timed out; uncached users get the groups that their clients send");
        }
        entry.state.lock().stop_waiting(Instant::now())
    }

    fn get_and_refresh(&self, key: &UserKey, entry: &Arc<CacheEntry>) -> Option<UserLookup> {
        let now = Instant::now();
        let (lookup, should_start) = {
            let mut state = entry.state.lock();
            (state.cached(now), state.begin(now))
        };
        if should_start {
            self.resolver.enqueue(key.clone(), entry.clone());
        }
        lookup
    }
}

impl Resolver {
    fn enqueue(self: &Arc<Self>, key: UserKey, entry: Arc<CacheEntry>) {
        let mut queue = self.queue.lock();
        if queue.waiting.len() >= QUEUE_MAX {
            drop(queue);
            return entry.complete(Err(io::ErrorKind::WouldBlock.into()));
        }
        queue.waiting.push_back((key, entry));
        if queue.threads < THREADS {
            let resolver = self.clone();
            let thread = std::thread::Builder::new().name("name service".into());
            // If the thread cannot be spawned, the next lookup tries again.
            queue.threads += usize::from(thread.spawn(move || resolver.work()).is_ok());
        }
    }

    /// Runs lookups until the queue is empty.
    fn work(&self) {
        loop {
            let (key, entry) = {
                let mut queue = self.queue.lock();
                let Some(next) = queue.waiting.pop_front() else {
                    queue.threads -= 1;
                    return;
                };
                next
            };
            let result = self.service.find(&key);
            match &result {
                Ok(_) if self.is_unresponsive.swap(false, Ordering::Relaxed) => {
                    tracing::info!("name service recovered")
                }
                Ok(_) => {}
                Err(error) => tracing::debug!(?key, %error, "name service lookup failed"),
            }
            entry.complete(result);
        }
    }
}

impl CacheEntry {
    fn complete(&self, result: io::Result<Option<User>>) {
        self.state.lock().update(result, Instant::now());
        self.updated.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// A name service that blocks each lookup until the test supplies its result.
    struct Slow(Mutex<mpsc::Receiver<io::Result<Option<User>>>>);

    impl NameService for Slow {
        fn find(&self, _: &UserKey) -> io::Result<Option<User>> {
            self.0.lock().recv().unwrap_or(Err(io::ErrorKind::TimedOut.into()))
        }
    }

    fn slow(timeout: Duration) -> (mpsc::Sender<io::Result<Option<User>>>, Users) {
        let (results, receiver) = mpsc::channel();
        (results, Users::of(Slow(Mutex::new(receiver)), timeout))
    }

    fn user(groups: &[u32]) -> User {
        User { uid: 7, gid: 7, groups: groups.into() }
    }

    fn found(groups: &[u32]) -> UserLookup {
        UserLookup::Is(user(groups).into())
    }

    const LONG: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn concurrent_lookups_are_coalesced_and_cached() {
        let (results, users) = slow(LONG);
        let key = UserKey::Uid(7);
        assert_eq!(users.cached(&key), None);
        let respond = async { results.send(Ok(Some(user(&[1, 2])))).unwrap() };
        // A second lookup would block forever.
        let (one, other, ()) = tokio::join!(users.find(&key), users.find(&key), respond);
        assert_eq!((one, other), (found(&[1, 2]), found(&[1, 2])));
        assert_eq!(users.cached(&key), Some(found(&[1, 2])));
        results.send(Ok(None)).unwrap();
        assert_eq!(users.find(&UserKey::Name("ghost".into())).await, UserLookup::Nobody);
    }

    #[tokio::test]
    async fn hung_name_service_delays_each_uncached_user_once() {
        let (results, users) = slow(Duration::from_millis(20));
        results.send(Ok(Some(user(&[1])))).unwrap();
        while users.find(&UserKey::Uid(7)).await == UserLookup::Unsaid {}
        // More than there are threads.
        for uid in 100..110 {
            assert_eq!(users.find(&UserKey::Uid(uid)).await, UserLookup::Unsaid);
            assert_eq!(users.cached(&UserKey::Uid(uid)), Some(UserLookup::Unsaid), "it does not wait again");
        }
        assert_eq!(users.resolver.queue.lock().threads, THREADS);
        assert_eq!(users.cached(&UserKey::Uid(7)), Some(found(&[1])));
        // Late results are cached too.
        (100..110).for_each(|_| results.send(Ok(Some(user(&[2])))).unwrap());
        while users.cached(&UserKey::Uid(109)) != Some(found(&[2])) {
            tokio::task::yield_now().await;
        }
    }

    #[test]
    fn stale_entry_is_served_during_refresh_and_after_a_failure() {
        let begin = Instant::now();
        let after = |seconds| begin + Duration::from_secs(seconds);
        let mut state = EntryState::new(begin);
        assert_eq!((state.cached(begin), state.begin(begin), state.begin(begin)), (None, true, false));
        state.update(Ok(Some(user(&[1]))), after(1));
        assert_eq!((state.cached(after(300)), state.begin(after(300))), (Some(found(&[1])), false));
        assert_eq!((state.cached(after(301)), state.begin(after(301))), (Some(found(&[1])), true));
        state.update(Err(io::ErrorKind::ConnectionRefused.into()), after(302));
        assert_eq!((state.cached(after(331)), state.begin(after(331))), (Some(found(&[1])), false));
        assert_eq!((state.cached(after(332)), state.begin(after(332))), (Some(found(&[1])), true));
        // An active user never waits, however long the refresh takes.
        assert!((1..10).all(|hours| state.cached(after(332 + 3_599 * hours)) == Some(found(&[1]))));
        state.update(Ok(Some(user(&[2]))), after(40_000));
        assert_eq!(state.cached(after(40_000)), Some(found(&[2])));
        // After long inactivity the user waits for current groups, unless the lookup times out.
        assert_eq!((state.cached(after(43_600)), state.begin(after(43_600))), (None, true));
        assert_eq!(state.stop_waiting(after(43_602)), found(&[2]));
        assert_eq!((state.cached(after(43_603)), state.begin(after(43_603))), (Some(found(&[2])), false));
        state.update(Ok(None), after(43_700));
        assert_eq!(state.cached(after(43_700)), Some(UserLookup::Nobody));
    }

    #[test]
    fn system_name_service_finds_root_but_not_unknown_users() {
        let root = system::System.find(&UserKey::Uid(0)).unwrap().unwrap();
        assert_eq!((root.uid, root.gid, root.groups.contains(&0)), (0, 0, true));
        assert_eq!(system::System.find(&UserKey::Name("root".into())).unwrap(), Some(root));
        for unknown in
            [UserKey::Uid(3_999_999_999), UserKey::Name("no such user".into()), UserKey::Name("ro\0ot".into())]
        {
            assert!(!matches!(system::System.find(&unknown), Ok(Some(_))), "{unknown:?}");
        }
    }
}

//! A cache of users and groups from the machine's name service, such as files, LDAP or SSSD.
//!
//! Invariants: lookups run on a few dedicated threads, since they may hang. A cached user never waits. An uncached one
//! waits once, for at most [`PATIENCE`]. If a lookup fails, the previous result stays in use.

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
const FRESH: Duration = Duration::from_secs(300);
/// The same for an unknown user or a failed lookup.
const AGAIN: Duration = Duration::from_secs(30);
/// A user who has been inactive for this long counts as uncached, because the groups may be outdated.
const ABSENT: Duration = Duration::from_secs(3600);
/// How long a call waits for the name service.
const PATIENCE: Duration = Duration::from_secs(2);
/// Maximum number of cached users.
const KNOWN_MAX: usize = 16 << 10;
/// The number of lookup threads, and the capacity of their queue.
const THREADS: usize = 4;
const WAITING_MAX: usize = 4 << 10;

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
pub enum Who {
    Uid(u32),
    Name(Box<str>),
}

/// The result of a user lookup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Known {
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
    fn find(&self, who: &Who) -> io::Result<Option<User>>;
}

/// The cache entry of one user.
#[derive(Debug)]
struct Memory {
    known: Known,
    /// The last use. `None` until a lookup has finished or timed out, and after long inactivity.
    used: Option<Instant>,
    /// When the entry is due for a refresh.
    due: Instant,
    is_asked: bool,
}

impl Memory {
    fn new(now: Instant) -> Self {
        Self { known: Known::Unsaid, used: None, due: now, is_asked: false }
    }

    /// Returns the cached result if it may be used without waiting, and records the use.
    fn now(&mut self, now: Instant) -> Option<Known> {
        self.used = self.used.filter(|used| now.saturating_duration_since(*used) < ABSENT).map(|used| used.max(now));
        self.used.map(|_| self.known.clone())
    }

    /// Returns whether the caller must start a lookup now, and marks it as started.
    fn begin(&mut self, now: Instant) -> bool {
        let begins = !self.is_asked && (self.used.is_none() || now >= self.due);
        self.is_asked |= begins;
        begins
    }

    fn told(&mut self, said: io::Result<Option<User>>, now: Instant) {
        let (known, fresh) = match said {
            Ok(Some(user)) => (Some(Known::Is(user.into())), FRESH),
            Ok(None) => (Some(Known::Nobody), AGAIN),
            Err(_) => (None, AGAIN),
        };
        self.known = known.unwrap_or(std::mem::take(&mut self.known));
        (self.used, self.due, self.is_asked) = (Some(now), now + fresh, false);
    }

    /// Ends the wait for this user, and returns whatever is cached.
    fn give_up(&mut self, now: Instant) -> Known {
        self.used = Some(now);
        self.known.clone()
    }
}

#[derive(Debug)]
struct Seat {
    memory: Mutex<Memory>,
    told: Notify,
}

/// The queue and the threads for lookups.
struct Desk {
    service: Box<dyn NameService>,
    line: Mutex<Line>,
    is_silent: AtomicBool,
}

#[derive(Default)]
struct Line {
    waiting: VecDeque<(Who, Arc<Seat>)>,
    threads: usize,
}

/// The cache of recently used users.
pub struct Users {
    seats: Cache<Who, Arc<Seat>>,
    desk: Arc<Desk>,
    patience: Duration,
}

impl fmt::Debug for Users {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Users").field("known", &self.seats.len()).finish_non_exhaustive()
    }
}

impl Default for Users {
    /// Uses this machine's name service.
    fn default() -> Self {
        Self::of(system::System, PATIENCE)
    }
}

impl Users {
    /// Creates a cache over `service`. A call waits at most `patience` for a lookup.
    pub fn of(service: impl NameService + 'static, patience: Duration) -> Self {
        let desk = Desk { service: Box::new(service), line: Mutex::default(), is_silent: AtomicBool::new(false) };
        Self { seats: Cache::new(KNOWN_MAX), desk: Arc::new(desk), patience }
    }

    /// Returns a user if that needs no waiting.
    pub fn now(&self, who: &Who) -> Option<Known> {
        self.look(who, &self.seats.get(who)?)
    }

    /// Returns a user, and waits for the name service if necessary.
    pub async fn find(&self, who: &Who) -> Known {
        let seat = self.seats.get_or_insert_with(who, || {
            let memory = Mutex::new(Memory::new(Instant::now()));
            Ok::<_, std::convert::Infallible>(Arc::new(Seat { memory, told: Notify::new() }))
        });
        let Ok(seat) = seat;
        // Subscribe before checking, so that a result that arrives in between is not missed.
        let told = seat.told.notified();
        if let Some(known) = self.look(who, &seat) {
            return known;
        }
        if tokio::time::timeout(self.patience, told).await.is_err()
            && !self.desk.is_silent.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(?who, "name service timed out; uncached users get the groups that their clients send");
        }
        seat.memory.lock().give_up(Instant::now())
    }

    fn look(&self, who: &Who, seat: &Arc<Seat>) -> Option<Known> {
        let now = Instant::now();
        let (known, begins) = {
            let mut memory = seat.memory.lock();
            (memory.now(now), memory.begin(now))
        };
        if begins {
            self.desk.ask(who.clone(), seat.clone());
        }
        known
    }
}

impl Desk {
    fn ask(self: &Arc<Self>, who: Who, seat: Arc<Seat>) {
        let mut line = self.line.lock();
        if line.waiting.len() >= WAITING_MAX {
            drop(line);
            return seat.tell(Err(io::ErrorKind::WouldBlock.into()));
        }
        line.waiting.push_back((who, seat));
        if line.threads < THREADS {
            let desk = self.clone();
            let thread = std::thread::Builder::new().name("name service".into());
            // If the thread cannot be spawned, the next lookup tries again.
            line.threads += usize::from(thread.spawn(move || desk.work()).is_ok());
        }
    }

    /// Runs lookups until the queue is empty.
    fn work(&self) {
        loop {
            let (who, seat) = {
                let mut line = self.line.lock();
                let Some(next) = line.waiting.pop_front() else {
                    line.threads -= 1;
                    return;
                };
                next
            };
            let said = self.service.find(&who);
            match &said {
                Ok(_) if self.is_silent.swap(false, Ordering::Relaxed) => {
                    tracing::info!("name service recovered")
                }
                Ok(_) => {}
                Err(error) => tracing::debug!(?who, %error, "name service lookup failed"),
            }
            seat.tell(said);
        }
    }
}

impl Seat {
    fn tell(&self, said: io::Result<Option<User>>) {
        self.memory.lock().told(said, Instant::now());
        self.told.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// A name service that blocks each lookup until the test supplies its result.
    struct Slow(Mutex<mpsc::Receiver<io::Result<Option<User>>>>);

    impl NameService for Slow {
        fn find(&self, _: &Who) -> io::Result<Option<User>> {
            self.0.lock().recv().unwrap_or(Err(io::ErrorKind::TimedOut.into()))
        }
    }

    fn slow(patience: Duration) -> (mpsc::Sender<io::Result<Option<User>>>, Users) {
        let (says, answers) = mpsc::channel();
        (says, Users::of(Slow(Mutex::new(answers)), patience))
    }

    fn user(groups: &[u32]) -> User {
        User { uid: 7, gid: 7, groups: groups.into() }
    }

    fn is(groups: &[u32]) -> Known {
        Known::Is(user(groups).into())
    }

    const LONG: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn concurrent_lookups_are_coalesced_and_cached() {
        let (says, users) = slow(LONG);
        let who = Who::Uid(7);
        assert_eq!(users.now(&who), None);
        let answer = async { says.send(Ok(Some(user(&[1, 2])))).unwrap() };
        // A second lookup would block forever.
        let (one, other, ()) = tokio::join!(users.find(&who), users.find(&who), answer);
        assert_eq!((one, other), (is(&[1, 2]), is(&[1, 2])));
        assert_eq!(users.now(&who), Some(is(&[1, 2])));
        says.send(Ok(None)).unwrap();
        assert_eq!(users.find(&Who::Name("ghost".into())).await, Known::Nobody);
    }

    #[tokio::test]
    async fn hung_name_service_delays_each_uncached_user_once() {
        let (says, users) = slow(Duration::from_millis(20));
        says.send(Ok(Some(user(&[1])))).unwrap();
        while users.find(&Who::Uid(7)).await == Known::Unsaid {}
        // More than there are threads.
        for uid in 100..110 {
            assert_eq!(users.find(&Who::Uid(uid)).await, Known::Unsaid);
            assert_eq!(users.now(&Who::Uid(uid)), Some(Known::Unsaid), "it does not wait again");
        }
        assert_eq!(users.desk.line.lock().threads, THREADS);
        assert_eq!(users.now(&Who::Uid(7)), Some(is(&[1])));
        // Late results are cached too.
        (100..110).for_each(|_| says.send(Ok(Some(user(&[2])))).unwrap());
        while users.now(&Who::Uid(109)) != Some(is(&[2])) {
            tokio::task::yield_now().await;
        }
    }

    #[test]
    fn stale_entry_is_served_during_refresh_and_after_a_failure() {
        let begin = Instant::now();
        let after = |seconds| begin + Duration::from_secs(seconds);
        let mut memory = Memory::new(begin);
        assert_eq!((memory.now(begin), memory.begin(begin), memory.begin(begin)), (None, true, false));
        memory.told(Ok(Some(user(&[1]))), after(1));
        assert_eq!((memory.now(after(300)), memory.begin(after(300))), (Some(is(&[1])), false));
        assert_eq!((memory.now(after(301)), memory.begin(after(301))), (Some(is(&[1])), true));
        memory.told(Err(io::ErrorKind::ConnectionRefused.into()), after(302));
        assert_eq!((memory.now(after(331)), memory.begin(after(331))), (Some(is(&[1])), false));
        assert_eq!((memory.now(after(332)), memory.begin(after(332))), (Some(is(&[1])), true));
        // An active user never waits, however long the refresh takes.
        assert!((1..10).all(|hours| memory.now(after(332 + 3_599 * hours)) == Some(is(&[1]))));
        memory.told(Ok(Some(user(&[2]))), after(40_000));
        assert_eq!(memory.now(after(40_000)), Some(is(&[2])));
        // After long inactivity the user waits for current groups, unless the lookup times out.
        assert_eq!((memory.now(after(43_600)), memory.begin(after(43_600))), (None, true));
        assert_eq!(memory.give_up(after(43_602)), is(&[2]));
        assert_eq!((memory.now(after(43_603)), memory.begin(after(43_603))), (Some(is(&[2])), false));
        memory.told(Ok(None), after(43_700));
        assert_eq!(memory.now(after(43_700)), Some(Known::Nobody));
    }

    #[test]
    fn system_name_service_finds_root_but_not_unknown_users() {
        let root = system::System.find(&Who::Uid(0)).unwrap().unwrap();
        assert_eq!((root.uid, root.gid, root.groups.contains(&0)), (0, 0, true));
        assert_eq!(system::System.find(&Who::Name("root".into())).unwrap(), Some(root));
        for nobody in [Who::Uid(3_999_999_999), Who::Name("no such user".into()), Who::Name("ro\0ot".into())] {
            assert!(!matches!(system::System.find(&nobody), Ok(Some(_))), "{nobody:?}");
        }
    }
}

//! Decides when a call to a file server is sent, and on which connection. All exports of a connection share it.
//!
//! Calls start in the order of their arrival, within the [`Portion`]s that apply to them. The number of calls in flight
//! follows the server's latency; see [`Limit`].

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};

use super::{flow::Flow, lanes::Lane, limit::Limit, link::Link, pool::Pool};
use crate::counters::Kind;

/// Calls that are subject to the same limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Class {
    pub export: u64,
    /// Other exports use the connection too. They must be served while this one's file system hangs.
    pub has_siblings: bool,
    pub lane: Lane,
    pub is_prefetch: bool,
    /// It has a READ or WRITE of any size, which the server may block for as long as its file is locked or offline.
    pub has_data: bool,
}

/// A part of the calls in flight.
#[derive(Clone, Copy)]
enum Portion {
    All,
    /// Everything but the small calls for names and attributes that clients wait for.
    DataOrDeferrable,
    /// Everything but the small calls that clients wait for.
    Deferrable,
    Prefetch,
    Writes,
}

/// The number of calls in flight in each portion.
type Usage = [usize; 5];

impl Portion {
    fn of(class: Class) -> impl Iterator<Item = Self> {
        let is_deferrable = class.is_prefetch || class.lane != Lane::Small;
        let applies = [
            (Self::All, true),
            (Self::DataOrDeferrable, is_deferrable || class.has_data),
            (Self::Deferrable, is_deferrable),
            (Self::Prefetch, class.is_prefetch),
            (Self::Writes, class.lane == Lane::Write),
        ];
        applies.into_iter().filter_map(|(portion, applies)| applies.then_some(portion))
    }

    fn size(self, capacity: usize) -> usize {
        match self {
            Self::All => capacity,
            Self::DataOrDeferrable => capacity - capacity / 16,
            Self::Deferrable => three_quarters(capacity),
            Self::Prefetch | Self::Writes => (capacity / 2).max(1),
        }
    }
}

fn three_quarters(count: usize) -> usize {
    (count * 3 / 4).max(1)
}

#[derive(Debug)]
struct State {
    limit: Limit,
    /// The slots that the server lets this client use now.
    supply: usize,
    total: Usage,
    exports: BTreeMap<u64, Usage>,
    /// The waiting calls by their ticket numbers. No queue is empty.
    queues: BTreeMap<Class, BTreeMap<u64, oneshot::Sender<Permit>>>,
    next_ticket: u64,
    /// The last small call did not queue on the way or at the server.
    is_path_free: bool,
}

impl State {
    fn capacity(&self) -> usize {
        self.limit.calls().min(self.supply)
    }

    fn has_room(&self, class: Class) -> bool {
        let own = self.exports.get(&class.export).copied().unwrap_or_default();
        Portion::of(class).all(|portion| {
            let (size, index) = (portion.size(self.capacity()), portion as usize);
            self.total[index] < size && (!class.has_siblings || own[index] < three_quarters(size))
        })
    }

    fn must_wait(&self, class: Class) -> bool {
        self.queues.contains_key(&class) || !self.has_room(class)
    }

    fn count(&mut self, class: Class, change: isize) {
        let own = self.exports.entry(class.export).or_default();
        for index in Portion::of(class).map(|portion| portion as usize) {
            own[index] = own[index].saturating_add_signed(change);
            self.total[index] = self.total[index].saturating_add_signed(change);
        }
        if own[Portion::All as usize] == 0 {
            self.exports.remove(&class.export);
        }
    }

    fn dequeue(&mut self, class: Class, ticket: u64) -> Option<oneshot::Sender<Permit>> {
        let queue = self.queues.get_mut(&class)?;
        let waiter = queue.remove(&ticket);
        if queue.is_empty() {
            self.queues.remove(&class);
        }
        waiter
    }

    /// Counts the oldest waiting call that has room, and returns it.
    fn start_next(&mut self) -> Option<(Class, oneshot::Sender<Permit>)> {
        let ready = self.queues.iter().filter(|(class, _)| self.has_room(**class));
        let (ticket, class) = ready.filter_map(|(class, queue)| Some((*queue.keys().next()?, *class))).min()?;
        self.count(class, 1);
        Some((class, self.dequeue(class, ticket)?))
    }
}

#[derive(Debug)]
pub(crate) struct Scheduler {
    state: Mutex<State>,
    short_of_slots: Notify,
    pub pool: Pool,
    flow: Arc<Flow>,
}

/// The right to have one call in flight, until it is dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    scheduler: Arc<Scheduler>,
    class: Class,
    /// The time that the call has spent in its queue, if it had to.
    pub waited: Option<Duration>,
}

/// A call's place in its queue.
struct Queued<'a>(&'a Scheduler, Class, u64);

impl Scheduler {
    /// A scheduler for a server that grants `supply` slots.
    pub fn new(limit: Limit, supply: usize, pool: Pool, flow: Arc<Flow>) -> Arc<Self> {
        let state = State {
            limit,
            supply,
            total: Usage::default(),
            exports: BTreeMap::new(),
            queues: BTreeMap::new(),
            next_ticket: 0,
            is_path_free: true,
        };
        Arc::new(Self { state: Mutex::new(state), short_of_slots: Notify::new(), pool, flow })
    }

    /// Whether a call of this class would be queued now.
    pub fn must_wait(&self, class: Class) -> bool {
        self.state.lock().must_wait(class)
    }

    /// Waits until a call may be sent. Cancel-safe.
    pub async fn admit(self: &Arc<Self>, class: Class) -> Permit {
        let (_queued, admitted) = {
            let mut state = self.state.lock();
            if !state.must_wait(class) {
                state.count(class, 1);
                return Permit { scheduler: self.clone(), class, waited: None };
            }
            state.next_ticket += 1;
            let (ticket, (waiter, admitted)) = (state.next_ticket, oneshot::channel());
            state.queues.entry(class).or_default().insert(ticket, waiter);
            (Queued(self, class, ticket), admitted)
        };
        let began = Instant::now();
        let mut permit = admitted.await.expect("a waiter leaves its queue only with a permit, or when it is cancelled");
        permit.waited = Some(began.elapsed());
        permit
    }

    /// Changes the state, and starts the calls for which that has made room.
    fn update(self: &Arc<Self>, change: impl FnOnce(&mut State)) {
        let started: Vec<_> = {
            let mut state = self.state.lock();
            change(&mut state);
            std::iter::from_fn(|| state.start_next()).collect()
        };
        // The permit of a cancelled call is dropped here, which takes the lock again.
        for (class, waiter) in started {
            let _ = waiter.send(Permit { scheduler: self.clone(), class, waited: None });
        }
    }

    /// The number of calls that may be in flight now.
    pub fn capacity(&self) -> usize {
        self.state.lock().capacity()
    }

    pub fn set_supply(self: &Arc<Self>, slots: usize) {
        self.update(|state| state.supply = slots);
    }

    /// Completes when the limit has grown beyond the server's slots. Returns how many more could ever be used.
    pub async fn until_short_of_slots(&self) -> usize {
        loop {
            self.short_of_slots.notified().await;
            let state = self.state.lock();
            if state.limit.calls() > state.supply {
                return state.limit.max() - state.supply;
            }
        }
    }

    /// Picks one of the open connections for a call.
    pub fn choose(&self, links: &[Arc<Link>], lane: Lane) -> Option<Arc<Link>> {
        self.pool.choose(links, lane, || self.state.lock().is_path_free && self.flow.may_outgrow(links.len() - 1))
    }
}

impl Permit {
    /// Records the time from sending the call to its reply.
    pub fn replied(&self, kind: Kind, latency: Duration) {
        let Self { scheduler, class, waited } = self;
        let is_lookup = class.lane == Lane::Small && matches!(kind, Kind::Look | Kind::Lookup | Kind::GetAttr);
        let lookup = is_lookup.then(|| latency + waited.unwrap_or_default());
        scheduler.update(|state| {
            // Only the queue of the same class counts: prompt replies say nothing about a file system that hangs.
            let (has_queue, may_grow) = (state.queues.contains_key(class), state.limit.calls() < 2 * state.supply);
            let is_prompt = scheduler.flow.on_reply((class.lane, latency), has_queue, lookup);
            state.limit.on_reply(is_prompt, has_queue && may_grow);
            if class.lane == Lane::Small {
                state.is_path_free = is_prompt;
            }
            if is_prompt && has_queue && state.limit.calls() > state.supply {
                scheduler.short_of_slots.notify_one();
            }
        });
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.scheduler.update(|state| state.count(self.class, -1));
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.0.state.lock().dequeue(self.1, self.2);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, future::join_all};
    use tokio::{sync::Semaphore, time::sleep};

    use super::*;
    use crate::rpc::export_share::ExportShare;

    const ROUND_TRIP: Duration = Duration::from_millis(70);
    const SMALL: Class =
        Class { export: 1, has_siblings: false, lane: Lane::Small, is_prefetch: false, has_data: false };

    fn new_scheduler(limit: Limit, supply: usize) -> Arc<Scheduler> {
        Scheduler::new(limit, supply, Pool::new(1), Arc::default())
    }

    fn take_all(scheduler: &Arc<Scheduler>, class: Class) -> Vec<Permit> {
        std::iter::from_fn(|| scheduler.admit(class).now_or_never()).collect()
    }

    #[tokio::test]
    async fn transfers_and_prefetching_leave_slots_to_small_calls_and_follow_the_servers_target() {
        let scheduler = new_scheduler(Limit::new(64, 64), 64);
        let (read, write) = (Class { lane: Lane::Read, ..SMALL }, Class { lane: Lane::Write, ..SMALL });
        for (target, expected) in [(64, [32, 16, 16]), (16, [8, 4, 4]), (1, [1, 0, 0])] {
            scheduler.set_supply(target);
            for first in [write, Class { is_prefetch: true, ..read }] {
                let taken = [first, read, SMALL].map(|class| take_all(&scheduler, class));
                assert_eq!(taken.each_ref().map(Vec::len), expected, "{target} slots, {first:?}");
            }
        }
        let state = scheduler.state.lock();
        assert!(state.queues.is_empty() && state.exports.is_empty());
    }

    #[tokio::test]
    async fn reads_and_writes_of_any_size_leave_slots_to_lookups() {
        let (scheduler, share) = (new_scheduler(Limit::new(64, 64), 64), ExportShare::default());
        for (first, expected) in
            [((Kind::Read, 100), [60, 0, 4]), ((Kind::Look, 100), [60, 0, 4]), ((Kind::Read, 1 << 20), [48, 12, 4])]
        {
            let calls = [first, (Kind::Write, 100), (Kind::Look, 0)];
            let taken = calls.map(|(kind, bytes)| take_all(&scheduler, share.class(kind, bytes, false)));
            assert_eq!(taken.each_ref().map(Vec::len), expected);
        }
    }

    #[tokio::test]
    async fn export_leaves_a_quarter_of_each_kind_of_slot_to_its_siblings() {
        let scheduler = new_scheduler(Limit::new(8, 8), 8);
        for (is_prefetch, expected) in [(false, [6, 2]), (true, [3, 1])] {
            let class = |export| Class { export, has_siblings: true, is_prefetch, ..SMALL };
            let taken = [1, 2].map(|export| take_all(&scheduler, class(export)));
            assert_eq!(taken.each_ref().map(Vec::len), expected);
        }
    }

    /// 300 clients make 20 calls each to a server with this many threads, which grants 64 slots for each session. Returns
    /// the median time of a call and the final number of slots.
    async fn run_farm(threads: usize) -> (Duration, usize) {
        let (scheduler, server) = (new_scheduler(Limit::new(64, 1024), 64), Semaphore::new(threads));
        let client = async || {
            let mut times = Vec::new();
            for _ in 0..20 {
                let began = Instant::now();
                let permit = scheduler.admit(SMALL).await;
                let sent = Instant::now();
                let _thread = server.acquire().await;
                sleep(ROUND_TRIP).await;
                permit.replied(Kind::Look, sent.elapsed());
                times.push(began.elapsed());
            }
            times
        };
        let add_sessions = async {
            for sessions in 2.. {
                scheduler.until_short_of_slots().await;
                sleep(ROUND_TRIP).await;
                scheduler.set_supply(64 * sessions);
            }
        };
        let mut times = tokio::select! {
            times = join_all((0..300).map(|_| client())) => times.concat(),
            () = add_sessions => unreachable!(),
        };
        times.sort();
        (times[times.len() / 2], scheduler.state.lock().supply)
    }

    #[tokio::test(start_paused = true)]
    async fn slots_are_added_for_a_distant_server_but_not_for_a_busy_one() {
        let (median, slots) = run_farm(1000).await;
        assert!(median == ROUND_TRIP && (300..=512).contains(&slots), "{median:?}, {slots} slots");
        let (_, slots) = run_farm(16).await;
        assert!(slots <= 128, "{slots} slots");
    }

    #[tokio::test]
    async fn calls_that_hang_get_no_more_slots_when_others_are_prompt() {
        let scheduler = new_scheduler(Limit::new(8, 1024), 1024);
        let write = Class { lane: Lane::Write, ..SMALL };
        let _hung = take_all(&scheduler, write);
        let mut waiting = Box::pin(scheduler.admit(write));
        for _ in 0..100 {
            assert!((&mut waiting).now_or_never().is_none());
            scheduler.admit(SMALL).await.replied(Kind::Look, ROUND_TRIP);
        }
    }
}

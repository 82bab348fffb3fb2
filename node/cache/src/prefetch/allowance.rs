//! The rule that limits guesses: a floor, plus a multiple of recent use and of the time that clients have waited. Prices are
//! in bytes. The module reads no clock.
//!
//! Use earns a client *credit*. A guess that its credit does not cover is a *debt*. The floor and the waits limit the sum of
//! the debts. Once that is reached, a client may still owe an equal share of it.

use std::{
    collections::HashMap,
    ops::RangeInclusive,
    time::{Duration, Instant},
};

use forebay_vfs::{Machine, remote::SourceLoad};

/// The floor for data is what the source has to spare in this many round trips, within these bounds.
const FLOOR_ROUND_TRIPS: u64 = 32;
const FLOOR: RangeInclusive<u64> = 1 << 20..=16 << 20;
/// A guess that is used earns this multiple of its price, so guessing continues while half of it is used.
const USE_MULTIPLE: u64 = 2;
/// The time constant with which credit lapses. What lapses repays debt.
const USE_MEMORY: Duration = Duration::from_secs(30);
/// The debts may be this multiple of what the link could have carried while clients waited.
pub(crate) const WAIT_MULTIPLE: u64 = 4;
/// The time constant with which waits are forgotten. Clients that wait together lose no more of the link than this.
const WAIT_MEMORY: Duration = Duration::from_secs(1);
/// A pause this long cancels a client's debt, so that a new job does not suffer for an earlier one's waste.
const PAUSE_MAX: Duration = Duration::from_secs(128);
/// A shorter interval between two misses is no pause: the job is still running, and this node may get only a part of it.
const PAUSE_MIN: Duration = Duration::from_secs(10);
/// How often the limit is computed at most.
const LIMIT_INTERVAL: Duration = Duration::from_millis(5);
/// For data, neither a credit nor the limit exceeds an eighth of the cache. Below this capacity, that share shrinks too: what waste
/// evicts from a small cache is hotter.
const SMALL_CACHE: f64 = (2u64 << 30) as f64;

/// The state of an export's link to its source.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Waiting {
    /// The sum of clients' waits so far.
    pub(crate) total: Duration,
    pub(crate) load: SourceLoad,
}

#[derive(Clone, Copy, Debug)]
struct Account {
    credit: f64,
    debt: f64,
    active_at: Instant,
}

/// What remains of something after `time`.
fn remainder(time: Duration, memory: Duration) -> f64 {
    (-time.div_duration_f64(memory)).exp()
}

impl Account {
    fn advance(&mut self, now: Instant) -> &mut Self {
        let time = now.saturating_duration_since(std::mem::replace(&mut self.active_at, now));
        let lapsed = self.credit * (1.0 - remainder(time, USE_MEMORY));
        let cancelled = if time < PAUSE_MIN { 0.0 } else { self.debt * time.div_duration_f64(PAUSE_MAX) };
        (self.credit, self.debt) = (self.credit - lapsed, (self.debt - lapsed - cancelled).max(0.0));
        self
    }
}

#[derive(Debug)]
pub(crate) struct Allowance {
    accounts: HashMap<Machine, Account>,
    floor: RangeInclusive<u64>,
    ceiling: f64,
    /// The recent waits in seconds, and [`Waiting::total`], at `computed_at`.
    waited: (f64, Duration),
    limit: f64,
    /// The sum of the debts, and their number.
    owed: (f64, u32),
    computed_at: Instant,
}

impl Allowance {
    /// `capacity` is the size of the node's cache in bytes.
    pub(crate) fn of_data(capacity: u64, now: Instant) -> Self {
        Self::new(FLOOR, capacity as f64 / 8.0 * (capacity as f64 / SMALL_CACHE).min(1.0), now)
    }

    /// Metadata takes little of the link or the cache, so its limit depends on neither.
    pub(crate) fn of_metadata(limit: u64, now: Instant) -> Self {
        Self::new(limit..=limit, 0.0, now)
    }

    fn new(floor: RangeInclusive<u64>, ceiling: f64, now: Instant) -> Self {
        let (limit, waited) = (*floor.start() as f64, Default::default());
        Self {
            accounts: HashMap::new(),
            floor,
            ceiling: ceiling.max(limit),
            waited,
            limit,
            owed: (0.0, 0),
            computed_at: now,
        }
    }

    /// Charges a client for a guess, or returns `false`. One guess may exceed the limit, so that no share is too small.
    pub(crate) fn spend(
        &mut self,
        client: Machine,
        price: u64,
        waiting: impl FnOnce() -> Waiting,
        now: Instant,
    ) -> bool {
        if now >= self.computed_at + LIMIT_INTERVAL {
            self.compute_limit(waiting(), now);
        }
        let account = self.accounts.entry(client).or_insert(Account { credit: 0.0, debt: 0.0, active_at: now });
        let (covered, price) = (account.advance(now).credit.min(price as f64), price as f64);
        let ((sum, debtors), is_new) = (self.owed, u32::from(account.debt == 0.0));
        let is_allowed = covered == price || sum < self.limit || account.debt < self.limit / f64::from(debtors.max(1));
        if is_allowed {
            (account.credit, account.debt) = (account.credit - covered, account.debt + price - covered);
            self.owed = (sum + price - covered, debtors + if covered < price { is_new } else { 0 });
        }
        is_allowed
    }

    fn compute_limit(&mut self, waiting: Waiting, now: Instant) {
        let time = now - std::mem::replace(&mut self.computed_at, now);
        let (left, new) = (remainder(time, WAIT_MEMORY), waiting.total.saturating_sub(self.waited.1).as_secs_f64());
        // The new waits are taken to be spread evenly over that time.
        let recent = self.waited.0 * left + new * (1.0 - left) * WAIT_MEMORY.div_duration_f64(time);
        self.waited = (recent.min(WAIT_MEMORY.as_secs_f64()), waiting.total);
        let debts = self.accounts.values().copied().map(|mut it| it.advance(now).debt);
        self.owed = debts.filter(|debt| *debt > 0.0).fold((0.0, 0), |(sum, count), debt| (sum + debt, count + 1));
        let floor = (FLOOR_ROUND_TRIPS * waiting.load.spare).clamp(*self.floor.start(), *self.floor.end());
        let limit = floor as f64 + WAIT_MULTIPLE as f64 * self.waited.0 * waiting.load.spare_rate_of_distance();
        self.limit = limit.min(self.ceiling);
    }

    /// Records that a guess of this client was used, by any client.
    pub(crate) fn reward(&mut self, client: Machine, price: u64, now: Instant) {
        self.earn(client, USE_MULTIPLE * price, now);
    }

    /// Adds to the credit of a client that has guessed.
    pub(crate) fn earn(&mut self, client: Machine, price: u64, now: Instant) {
        if let Some(account) = self.accounts.get_mut(&client) {
            account.credit = (account.advance(now).credit + price as f64).min(self.ceiling);
        }
    }

    /// Forgets the clients that have paused for long. Returns whether any remain.
    pub(crate) fn sweep(&mut self, now: Instant) -> bool {
        self.accounts.retain(|_, it| now < it.active_at + PAUSE_MAX);
        !self.accounts.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    const MIB: u64 = 1 << 20;

    struct Export {
        allowance: Allowance,
        waiting: Waiting,
        now: Instant,
    }

    fn client(number: u8) -> Machine {
        IpAddr::from([10, 0, 0, number]).into()
    }

    impl Export {
        /// The link carries 100 MiB/s.
        fn new(capacity: u64, round_trip_ms: u64) -> Self {
            let round_trip = Duration::from_millis(round_trip_ms);
            let load = SourceLoad { spare: round_trip_ms * MIB / 10, ..SourceLoad::new(round_trip, false) };
            let now = Instant::now();
            Self { allowance: Allowance::of_data(capacity, now), waiting: Waiting { total: Duration::ZERO, load }, now }
        }

        /// The MiB that a client may guess after waiting for this many milliseconds.
        fn guesses(&mut self, number: u8, waited: u64) -> usize {
            let waited = Duration::from_millis(waited);
            (self.now, self.waiting.total) = (self.now + waited, self.waiting.total + waited);
            (0..).take_while(|_| self.allowance.spend(client(number), MIB, || self.waiting, self.now)).count()
        }
    }

    #[test]
    fn waste_ends_at_the_floor_and_the_recent_waits_until_the_client_pauses() {
        for (capacity, round_trip, expected) in
            [(1 << 40, 1, 4), (1 << 40, 5, 16), (1 << 40, 100, 396), (1 << 30, 100, 64), (0, 100, 1)]
        {
            let mut export = Export::new(capacity, round_trip);
            for _job in 0..2 {
                let wasted: usize = (0..10_000).map(|_| export.guesses(1, 100)).sum();
                assert!((expected..=expected + 1).contains(&wasted), "{wasted} at {round_trip} ms");
                export.now += PAUSE_MAX;
            }
        }
    }

    #[test]
    fn use_pays_for_guesses_whatever_the_debt_but_not_for_long() {
        let mut export = Export::new(1 << 40, 5);
        assert_eq!(export.guesses(1, 10), 16);
        export.allowance.reward(client(1), 100 * MIB, export.now);
        assert_eq!(export.guesses(1, 0), 200);
        export.allowance.reward(client(1), 100 * MIB, export.now);
        assert_eq!(export.guesses(1, 200_000), 16 + 1);
    }

    #[test]
    fn wasteful_clients_leave_others_their_share_and_do_not_multiply_the_floor() {
        let mut export = Export::new(1 << 40, 5);
        assert_eq!([1, 2, 3].map(|number| export.guesses(number, 10)), [16, 8, 6]);
        assert!((4..=200).all(|number| (1..=6).contains(&export.guesses(number, 10))));
        assert!(export.allowance.sweep(export.now) && !export.allowance.sweep(export.now + PAUSE_MAX));
    }

    #[test]
    fn clients_that_take_turns_waste_little_of_the_link() {
        let mut export = Export::new(1 << 40, 100);
        let mut round = || (0..=255).map(|number| export.guesses(number, 500)).sum::<usize>();
        round();
        let wasted = round();
        assert!(wasted <= 128 * 100 / 10, "{wasted} MiB in 128 s");
    }
}

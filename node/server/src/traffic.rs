//! Counts the operations, bytes and waiting time of each client address, and limits their rates if asked to.
//!
//! A call costs a few relaxed additions, because its connection holds the client's counters. Rates and idle times come
//! from periodic samples. Memory is bounded: addresses beyond the limit share one entry.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    num::NonZeroU64,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering},
    },
    time::Duration,
};

use forebay_proto::rpc::Credential;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use crate::{
    files::Caller,
    state::{Now, horizons::Horizons},
};

const ADDRESSES_MAX: usize = 16_384;
/// The address of the entry for all clients beyond the limit.
const OTHERS: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);
/// A client without a connection is listed for this long after its last call.
const RETENTION_MS: u64 = 600_000;
/// The time constant of the rates.
pub(crate) const SMOOTHING_MS: f64 = 10_000.0;
/// An operation that takes longer has waited for a source, a peer or a disk.
const WAIT_MIN: Duration = Duration::from_millis(1);
/// A client may use this much of its limit in advance.
const BURST_NS: u64 = 1_000_000_000;
/// A client that exceeds its limit by more, because its delays are bounded, is forgiven the rest.
const DEBT_MAX_NS: u64 = 60 * BURST_NS;
const PROTOCOLS: [&str; 3] = ["3", "4.1", "4.2"];

/// An index into [`PROTOCOLS`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Protocol {
    Nfs3,
    Nfs41,
    Nfs42,
}

/// Amounts, or amounts per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage<T> {
    pub operations: T,
    pub read_bytes: T,
    pub written_bytes: T,
    pub waited_us: T,
}

impl<T: Copy> Usage<T> {
    /// Combines each amount with the same one of `other`.
    pub fn zip<U: Copy, V>(self, other: Usage<U>, combine: impl Fn(T, U) -> V) -> Usage<V> {
        Usage {
            operations: combine(self.operations, other.operations),
            read_bytes: combine(self.read_bytes, other.read_bytes),
            written_bytes: combine(self.written_bytes, other.written_bytes),
            waited_us: combine(self.waited_us, other.waited_us),
        }
    }
}

impl Usage<u64> {
    pub(crate) fn add_operation(&mut self, duration: Duration) {
        self.operations += 1;
        if duration >= WAIT_MIN {
            self.waited_us += duration.as_micros() as u64;
        }
    }
}

/// The most that one client address may use of a node per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    pub operations: Option<NonZeroU64>,
    /// Bytes read and written.
    pub bytes: Option<NonZeroU64>,
}

impl Limits {
    /// The nanoseconds in which a client earns this usage.
    pub(crate) fn cost(&self, usage: &Usage<u64>) -> u64 {
        let cost = |amount: u64, limit: Option<NonZeroU64>| {
            limit.map_or(0, |limit| amount.saturating_mul(1_000_000_000) / limit)
        };
        cost(usage.operations, self.operations).max(cost(usage.read_bytes + usage.written_bytes, self.bytes))
    }
}

/// The traffic of one client address.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TrafficReport {
    pub address: IpAddr,
    /// The machine name in its credentials. May be empty.
    pub host: String,
    /// The NFS versions that it has used.
    pub protocols: Vec<String>,
    pub total: Usage<u64>,
    /// Per second, over about ten seconds.
    pub rate: Usage<f64>,
    pub idle_ms: u64,
}

#[derive(Debug, Default)]
struct Sample {
    at: Now,
    active_at: Now,
    total: Usage<u64>,
    rate: Usage<f64>,
}

/// The counters of one client address.
#[derive(Debug)]
pub(crate) struct ClientTraffic {
    pub(crate) address: IpAddr,
    host: OnceLock<String>,
    /// A bit for each of [`PROTOCOLS`].
    protocols: AtomicU8,
    has_nfs3_mount: AtomicBool,
    counters: Usage<AtomicU64>,
    /// The time, in nanoseconds of [`Now`], by which the limits allow all its calls so far.
    paid_until: AtomicU64,
    sample: Mutex<Sample>,
    pub(crate) horizons: Horizons,
}

impl ClientTraffic {
    pub(crate) fn add(&self, caller: &Caller, protocol: Protocol, usage: Usage<u64>) {
        let Usage { operations, read_bytes, written_bytes, waited_us } = &self.counters;
        let amounts = [
            (operations, usage.operations),
            (read_bytes, usage.read_bytes),
            (written_bytes, usage.written_bytes),
            (waited_us, usage.waited_us),
        ];
        for (counter, amount) in amounts.into_iter().filter(|(_, amount)| *amount > 0) {
            counter.fetch_add(amount, Ordering::Relaxed);
        }
        let bit = 1 << protocol as u32;
        if self.protocols.load(Ordering::Relaxed) & bit == 0 {
            self.protocols.fetch_or(bit, Ordering::Relaxed);
        }
        if let Credential::Sys(sys) = &caller.credential {
            self.host.get_or_init(|| String::from_utf8_lossy(&sys.machine_name).into_owned());
        }
    }

    pub(crate) fn mark_nfs3_mount(&self) {
        if !self.has_nfs3_mount.load(Ordering::Relaxed) {
            self.has_nfs3_mount.store(true, Ordering::Relaxed);
        }
    }

    fn idle_ms(&self, now: Now) -> u64 {
        let (total, sample) = (self.total(), self.sample.lock());
        if total == sample.total { now.0.saturating_sub(sample.active_at.0) } else { 0 }
    }

    pub(crate) fn charge(&self, cost_ns: u64, now: Now) {
        let now_ns = now.0 * 1_000_000;
        let add = |until: u64| Some(until.max(now_ns).saturating_add(cost_ns).min(now_ns + DEBT_MAX_NS));
        let _ = self.paid_until.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add);
    }

    /// How long the client must pause to be within its limits.
    pub(crate) fn debt(&self, now: Now) -> Option<Duration> {
        self.paid_until.load(Ordering::Relaxed).checked_sub(now.0 * 1_000_000 + BURST_NS).map(Duration::from_nanos)
    }

    fn total(&self) -> Usage<u64> {
        let (counters, load) = (&self.counters, |counter: &AtomicU64| counter.load(Ordering::Relaxed));
        Usage {
            operations: load(&counters.operations),
            read_bytes: load(&counters.read_bytes),
            written_bytes: load(&counters.written_bytes),
            waited_us: load(&counters.waited_us),
        }
    }

    /// Updates the rates, and returns the time since the last call.
    fn sample(&self, now: Now) -> u64 {
        let (total, sample) = (self.total(), &mut *self.sample.lock());
        let elapsed_ms = now.0.saturating_sub(sample.at.0).max(1) as f64;
        let weight = 1.0 - (-elapsed_ms / SMOOTHING_MS).exp();
        let current = total.zip(sample.total, |now, before| now.saturating_sub(before) as f64 * 1000.0 / elapsed_ms);
        sample.rate = sample.rate.zip(current, |before, current| before + (current - before) * weight);
        if total != sample.total {
            sample.active_at = now;
        }
        (sample.at, sample.total) = (now, total);
        now.0.saturating_sub(sample.active_at.0)
    }
}

/// The traffic of a node's clients.
#[derive(Debug, Default)]
pub struct Traffic {
    clients: RwLock<HashMap<IpAddr, Arc<ClientTraffic>>>,
    limits: Option<Limits>,
}

impl Traffic {
    pub(crate) fn new(limits: Limits) -> Self {
        Self { clients: RwLock::default(), limits: Some(limits).filter(|it| *it != Limits::default()) }
    }

    pub(crate) fn limits(&self) -> Option<&Limits> {
        self.limits.as_ref()
    }

    pub(crate) fn client(&self, address: IpAddr, now: Now) -> Arc<ClientTraffic> {
        if let Some(client) = self.clients.read().get(&address) {
            return client.clone();
        }
        let mut clients = self.clients.write();
        let address = if clients.len() < ADDRESSES_MAX { address } else { OTHERS };
        let new = || {
            let (host, protocols, has_nfs3_mount, counters, paid_until, horizons) = Default::default();
            let sample = Mutex::new(Sample { at: now, active_at: now, ..Sample::default() });
            Arc::new(ClientTraffic { address, host, protocols, has_nfs3_mount, counters, paid_until, sample, horizons })
        };
        clients.entry(address).or_insert_with(new).clone()
    }

    /// Updates the rates, and drops clients that have left. Must be called about once a second.
    pub fn sample(&self, now: Now) {
        self.clients.write().retain(|_, client| client.sample(now) < RETENTION_MS || Arc::strong_count(client) > 1);
    }

    /// The number of addresses that have used NFSv3 and still have a connection.
    pub fn nfs3_clients(&self) -> usize {
        let is_counted = |client: &&Arc<ClientTraffic>| {
            client.has_nfs3_mount.load(Ordering::Relaxed) && Arc::strong_count(client) > 1
        };
        self.clients.read().values().filter(is_counted).count()
    }

    pub fn reports(&self, now: Now) -> Vec<TrafficReport> {
        let report = |client: &Arc<ClientTraffic>| {
            let (rate, bits) = (client.sample.lock().rate, client.protocols.load(Ordering::Relaxed));
            let protocols = PROTOCOLS.iter().enumerate().filter(|(bit, _)| bits & 1 << bit != 0);
            TrafficReport {
                address: client.address.to_canonical(),
                host: client.host.get().cloned().unwrap_or_default(),
                protocols: protocols.map(|(_, name)| (*name).to_owned()).collect(),
                total: client.total(),
                rate,
                idle_ms: client.idle_ms(now),
            }
        };
        self.clients.read().values().map(report).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(number: u32) -> IpAddr {
        IpAddr::from(number.to_be_bytes())
    }

    #[test]
    fn rate_follows_the_calls_and_idle_clients_expire() {
        let traffic = Traffic::default();
        let caller = Caller { address: address(1), credential: Credential::None, groups: None, shown: None };
        for second in 0..60 {
            traffic.client(address(1), Now(0)).add(
                &caller,
                Protocol::Nfs42,
                Usage { operations: 100, ..Usage::default() },
            );
            traffic.sample(Now(1000 * (second + 1)));
        }
        let report = traffic.reports(Now(65_000)).remove(0);
        assert_eq!((report.total.operations, report.rate.operations.round(), report.idle_ms), (6000, 100.0, 5000));
        assert_eq!(report.protocols, ["4.2"]);
        let connected = traffic.client(address(2), Now(0));
        traffic.sample(Now(60_000 + RETENTION_MS));
        assert_eq!(traffic.reports(Now(0)).iter().map(|it| it.address).collect::<Vec<_>>(), [connected.address]);
    }

    #[test]
    fn client_that_obeys_its_delays_gets_the_stricter_limit() {
        let limits = Limits { operations: NonZeroU64::new(100), bytes: NonZeroU64::new(1 << 20) };
        for (read_bytes, calls_per_second) in [(0, 100), (128 << 10, 8)] {
            let (client, mut now, mut calls) = (Traffic::default().client(address(1), Now(0)), Now(0), 0_u64);
            while now.0 < 100_000 {
                now.0 += client.debt(now).map_or(0, |delay| delay.as_millis() as u64);
                client.charge(limits.cost(&Usage { operations: 1, read_bytes, ..Usage::default() }), now);
                calls += 1;
            }
            assert!(calls.abs_diff(101 * calls_per_second) <= 2, "{calls}");
        }
    }

    #[test]
    fn addresses_beyond_the_limit_share_an_entry() {
        let traffic = Traffic::default();
        (0..2 * ADDRESSES_MAX as u32).for_each(|number| drop(traffic.client(address(number), Now(0))));
        assert_eq!(traffic.reports(Now(0)).len(), ADDRESSES_MAX + 1);
    }
}

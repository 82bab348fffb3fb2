//! A model of a source that bills or throttles throughput, consulted before each request.
//!
//! Such a file system meters each request at a minimum size, counts reads at one third, and pays for bursts from a
//! credit balance. Once the balance is empty, throughput drops to the baseline rate, which is very low for a small file
//! system. The model is pure: it does no I/O and takes the time as an argument.

use std::time::Duration;

use forebay_vfs::remote::Purpose;

const KIB: f64 = 1024.0;
const MIB: f64 = 1024.0 * KIB;
const GIB: f64 = 1024.0 * MIB;
const TIB: f64 = 1024.0 * GIB;

/// Maximum balance per TiB stored. A smaller file system counts as 1 TiB.
const BALANCE_MAX: f64 = 2.1 * TIB;
/// Capacity of the token bucket, in seconds at the current rate.
const BURST_SECONDS: f64 = 1.0;
/// A request that would have to wait longer is refused, and the client retries.
const WAIT_MAX: Duration = Duration::from_secs(8);
/// Read-ahead stops while the balance is below this fraction of its maximum.
const PREFETCH_BALANCE_MIN: f64 = 0.02;
/// Time constant of the moving average of usage.
const SLOPE_SECONDS: f64 = 600.0;

/// How a source meters and limits throughput.
#[derive(Clone, Copy, Debug, PartialEq, Default)]
pub enum BudgetMode {
    /// No limit. Metered bytes are still reported.
    #[default]
    None,
    /// The baseline rate depends on the file system's size, and a credit balance pays for bursts.
    Bursting {
        /// Bytes the file system holds.
        stored: f64,
    },
    /// No limit, but usage is billed.
    Elastic,
    /// A fixed rate.
    Provisioned {
        /// Metered bytes a second.
        rate: f64,
    },
}

/// The data that a request transfers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Charge {
    /// Bytes of file data read.
    pub read: u64,
    /// Number of READ operations.
    pub reads: u32,
    /// Bytes of file data written.
    pub write: u64,
    /// Bytes of directory entries listed.
    pub listed: u64,
}

/// Metered bytes by kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Default)]
pub struct Metered {
    /// Requests that moved no data.
    pub metadata: f64,
    /// Reads, counted at one third.
    pub read: f64,
    pub write: f64,
}

impl Metered {
    pub fn total(&self) -> f64 {
        self.metadata + self.read + self.write
    }
}

/// The admission decision for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Send the request after this delay.
    After(Duration),
    /// Do not send the request: it is read-ahead, or it would have to wait too long.
    Refused,
}

/// The state of a budget, for reporting.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Outlook {
    /// Bytes left to burst with; `None` where there is no balance.
    pub balance: Option<f64>,
    /// Sustainable rate in metered bytes per second; infinite if there is no limit.
    pub baseline: f64,
    /// Change of the balance, bytes a second; negative while it drains.
    pub slope: f64,
    /// Hours until it is empty at that slope; `None` if it does not drain.
    pub hours_to_empty: Option<f64>,
}

/// The rate limiter of one source. Times are monotonic seconds since an arbitrary origin.
#[derive(Clone, Debug)]
pub struct Budget {
    mode: BudgetMode,
    metered: Metered,
    balance: f64,
    /// Token bucket in metered bytes. It is negative while admitted requests wait.
    bucket: f64,
    last: f64,
    /// Moving average of metered bytes per second.
    usage: f64,
    /// This node's part of a budget that belongs to the cluster.
    share: Option<BudgetShare>,
    /// A request was delayed or refused since [`Budget::take_limited`].
    was_limited: bool,
}

/// A node's part of a cluster-wide budget.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BudgetShare {
    /// Its fraction of the rate.
    pub fraction: f64,
    /// The cluster's balance.
    pub balance: f64,
    /// Metered bytes per second of the other nodes.
    pub usage_of_others: f64,
}

impl BudgetShare {
    pub fn new(fraction: f64, balance: f64, usage_of_others: f64) -> Self {
        Self { fraction, balance, usage_of_others }
    }
}

impl BudgetMode {
    /// Parses `none`, `bursting:SIZE` (of the file system), `elastic` or `provisioned:SIZE` (per second).
    pub fn parse(text: &str) -> Result<Self, String> {
        let size = |text: &str| forebay_vfs::units::size(text).map(|bytes| bytes as f64);
        match text.split_once(':') {
            None if text == "none" => Ok(Self::None),
            None if text == "elastic" => Ok(Self::Elastic),
            Some(("bursting", stored)) => Ok(Self::Bursting { stored: size(stored)? }),
            Some(("provisioned", rate)) => match size(rate)? {
                rate if rate >= MIB => Ok(Self::Provisioned { rate }),
                _ => Err("provisioned: expected at least 1MiB per second".into()),
            },
            _ => Err(format!(
                "`{text}`: expected none, bursting:SIZE (of the file system), elastic or provisioned:SIZE (per second)"
            )),
        }
    }

    /// Sustainable rate in metered bytes per second.
    pub fn baseline(&self) -> f64 {
        match self {
            Self::None | Self::Elastic => f64::INFINITY,
            Self::Bursting { stored } => (50.0 * KIB * stored / GIB).max(MIB),
            Self::Provisioned { rate } => *rate,
        }
    }

    /// Metered bytes a second while the balance lasts.
    fn burst(&self) -> f64 {
        match self {
            Self::None | Self::Elastic => f64::INFINITY,
            Self::Bursting { stored } => (100.0 * KIB * stored / GIB).max(100.0 * MIB),
            Self::Provisioned { rate } => *rate,
        }
    }

    /// Maximum balance in bytes.
    fn balance_max(&self) -> f64 {
        match self {
            Self::Bursting { stored } => BALANCE_MAX * (stored / TIB).max(1.0),
            _ => BALANCE_MAX,
        }
    }

    /// The largest balance, or `None` in a mode without one.
    pub fn balance_limit(&self) -> Option<f64> {
        self.has_balance().then(|| self.balance_max())
    }

    /// Metered bytes a second that may be used with this balance.
    pub fn rate(&self, balance: f64) -> f64 {
        if self.has_balance() && balance > 0.0 { self.burst() } else { self.baseline() }
    }

    fn has_balance(&self) -> bool {
        matches!(self, Self::Bursting { .. })
    }

    /// The metered size of a request.
    pub fn metered(&self, charge: Charge) -> Metered {
        let min_size = if matches!(self, Self::Elastic) { 32.0 * KIB } else { 4.0 * KIB };
        // Reads count at one third, but each READ costs at least the minimum size.
        let read = (charge.read as f64 / 3.0).max(f64::from(charge.reads) * min_size);
        let write = if charge.write == 0 { 0.0 } else { (charge.write as f64).max(min_size) };
        let is_data = charge.reads > 0 || charge.write > 0;
        let metadata = if is_data { 0.0 } else { (charge.listed as f64).max(4.0 * KIB) };
        Metered { metadata, read, write }
    }
}

impl Budget {
    /// Creates a budget with this initial balance (`None`: full).
    pub fn new(mode: BudgetMode, balance: Option<u64>, now: f64) -> Self {
        let max = mode.balance_max();
        let balance = balance.map_or(max, |bytes| (bytes as f64).min(max));
        let bucket = mode.burst() * BURST_SECONDS;
        Self {
            mode,
            metered: Metered::default(),
            balance,
            bucket,
            last: now,
            usage: 0.0,
            share: None,
            was_limited: false,
        }
    }

    pub fn mode(&self) -> BudgetMode {
        self.mode
    }

    /// Carries over the totals and the usage average of the budget that this one replaces.
    pub fn after(self, before: &Self) -> Self {
        Self { metered: before.metered, usage: before.usage, ..self }
    }

    fn advance(&mut self, now: f64) {
        let elapsed = (now - self.last).max(0.0);
        self.last = self.last.max(now);
        self.usage *= (-elapsed / SLOPE_SECONDS).exp();
        if self.mode.has_balance() {
            self.balance = (self.balance + elapsed * self.mode.baseline()).min(self.mode.balance_max());
        }
        let rate = self.rate();
        if rate.is_finite() {
            self.bucket = (self.bucket + elapsed * rate).min(rate * BURST_SECONDS);
        }
    }

    /// Metered bytes a second that may be used now.
    fn rate(&self) -> f64 {
        self.mode.rate(self.balance) * self.share.map_or(1.0, |share| share.fraction)
    }

    /// Limits this node to its share of a cluster-wide budget. `None`: the whole budget is this node's.
    pub(crate) fn set_share(&mut self, share: Option<BudgetShare>, now: f64) {
        self.advance(now);
        self.share = share;
        self.balance = share.map_or(self.balance, |share| share.balance);
        self.advance(now);
    }

    pub(crate) fn take_limited(&mut self) -> bool {
        std::mem::take(&mut self.was_limited) || self.bucket < 0.0
    }

    /// Decides whether and when a request may be sent. Only an admitted request is charged.
    pub fn admit(&mut self, charge: Charge, purpose: Purpose, now: f64) -> Verdict {
        self.advance(now);
        let metered = self.mode.metered(charge);
        let cost = metered.total();
        let rate = self.rate();
        // A share of a large cluster may be too small to save up for one READ, so a request pays afterwards.
        let needed = if self.share.is_some() { 0.0 } else { cost };
        let wait = if rate.is_finite() && self.bucket < needed { (needed - self.bucket) / rate } else { 0.0 };
        self.was_limited |= wait > 0.0;
        let is_low = self.mode.has_balance() && self.balance < self.mode.balance_max() * PREFETCH_BALANCE_MIN;
        if purpose == Purpose::Ahead && (wait > 0.0 || is_low) {
            return Verdict::Refused;
        }
        let wait = Duration::try_from_secs_f64(wait).unwrap_or(Duration::MAX);
        if wait > WAIT_MAX {
            return Verdict::Refused;
        }
        self.spend(metered);
        Verdict::After(wait)
    }

    /// Corrects the charge of an admitted request from its estimate to the actual transfer.
    pub fn settle(&mut self, estimate: Charge, actual: Charge, now: f64) {
        self.advance(now);
        let (estimate, actual) = (self.mode.metered(estimate), self.mode.metered(actual));
        let difference = Metered {
            metadata: actual.metadata - estimate.metadata,
            read: actual.read - estimate.read,
            write: actual.write - estimate.write,
        };
        self.spend(difference);
    }

    fn spend(&mut self, metered: Metered) {
        let cost = metered.total();
        self.metered.metadata += metered.metadata;
        self.metered.read += metered.read;
        self.metered.write += metered.write;
        self.usage += cost / SLOPE_SECONDS;
        if self.mode.has_balance() {
            self.balance -= cost;
        }
        if self.rate().is_finite() {
            self.bucket -= cost;
        }
    }

    /// Totals so far.
    pub fn metered(&self) -> Metered {
        self.metered
    }

    /// The current balance and its trend.
    pub fn outlook(&mut self, now: f64) -> Outlook {
        self.advance(now);
        let baseline = self.mode.baseline();
        let usage = self.usage + self.share.map_or(0.0, |share| share.usage_of_others);
        let slope = if baseline.is_finite() { baseline - usage } else { -usage };
        let balance = self.mode.has_balance().then_some(self.balance.max(0.0));
        let drains = balance.filter(|_| slope < 0.0);
        Outlook { balance, baseline, slope, hours_to_empty: drains.map(|left| left / -slope / 3600.0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: Charge = Charge { read: 0, reads: 0, write: 0, listed: 0 };
    const READ_MIB: Charge = Charge { read: 1 << 20, reads: 1, ..NONE };

    #[test]
    fn metering_applies_minimum_sizes_and_counts_reads_at_a_third() {
        let bursting = BudgetMode::Bursting { stored: GIB };
        for (mode, charge, expected) in [
            (bursting, Charge::default(), 4.0 * KIB),
            (bursting, Charge { read: 1, reads: 1, ..NONE }, 4.0 * KIB),
            (bursting, Charge { read: 20, reads: 10, ..NONE }, 40.0 * KIB),
            (bursting, Charge { listed: 100, ..NONE }, 4.0 * KIB),
            (bursting, Charge { listed: 1 << 20, ..NONE }, MIB),
            (bursting, Charge { write: 1, ..NONE }, 4.0 * KIB),
            (bursting, READ_MIB, MIB / 3.0),
            (BudgetMode::Elastic, Charge::default(), 4.0 * KIB),
            (BudgetMode::Elastic, Charge { write: 1, ..NONE }, 32.0 * KIB),
        ] {
            assert_eq!(mode.metered(charge).total(), expected, "{mode:?} {charge:?}");
        }
    }

    #[test]
    fn maximum_balance_grows_with_file_system_size() {
        for (stored, max) in [(GIB, 2.1 * TIB), (TIB, 2.1 * TIB), (10.0 * TIB, 21.0 * TIB)] {
            let mut budget = Budget::new(BudgetMode::Bursting { stored }, None, 0.0);
            assert_eq!(budget.outlook(1e9).balance, Some(max), "{stored}");
        }
    }

    #[test]
    fn ten_hours_of_metadata_use_half_of_the_minimum_baseline() {
        // 4.24 million requests in ten hours: 16.2 GiB, 0.46 MiB a second, where the floor is 1 MiB a second.
        let mut budget = Budget::new(BudgetMode::Bursting { stored: GIB }, Some(10 << 30), 0.0);
        let requests = 4_240_000;
        for number in 0..requests {
            let now = 36_000.0 * f64::from(number) / f64::from(requests);
            assert_eq!(budget.admit(Charge::default(), Purpose::Client, now), Verdict::After(Duration::ZERO));
        }
        let metered = budget.metered().total();
        assert!((metered / GIB - 16.2).abs() < 0.1, "{metered}");
        let outlook = budget.outlook(36_000.0);
        assert!((outlook.slope / MIB - 0.54).abs() < 0.02, "{outlook:?}");
        assert_eq!(outlook.hours_to_empty, None);
    }

    #[test]
    fn burst_drains_the_balance_and_is_then_limited_to_the_baseline() {
        let mut budget = Budget::new(BudgetMode::Bursting { stored: 100.0 * GIB }, Some(1 << 30), 0.0);
        let (mut now, mut waited) = (0.0, 0.0);
        let mut moved = 0.0;
        while now < 600.0 {
            match budget.admit(READ_MIB, Purpose::Client, now) {
                Verdict::After(wait) => {
                    now += wait.as_secs_f64();
                    waited += wait.as_secs_f64();
                    moved += MIB;
                }
                Verdict::Refused => now += 1.0,
            }
            now += 0.001;
        }
        // 1 GiB of balance and 600 s of 5,000 KiB/s, tripled for reads.
        let max = 3.0 * (GIB + 600.0 * 5000.0 * KIB + 100.0 * MIB);
        assert!(moved <= max * 1.01, "{} of {}", moved / GIB, max / GIB);
        assert!(moved >= max * 0.9, "{} of {}", moved / GIB, max / GIB);
        assert!(waited > 100.0);
        let outlook = budget.outlook(now);
        assert!(outlook.balance.unwrap() < GIB / 10.0, "{outlook:?}");
    }

    #[test]
    fn read_ahead_is_refused_before_clients_are_delayed() {
        let mut budget = Budget::new(BudgetMode::Provisioned { rate: MIB }, None, 0.0);
        while budget.admit(READ_MIB, Purpose::Client, 0.0) == Verdict::After(Duration::ZERO) {}
        assert_eq!(budget.admit(READ_MIB, Purpose::Ahead, 0.0), Verdict::Refused);
        let counted = budget.metered().total();
        assert!(matches!(budget.admit(READ_MIB, Purpose::Client, 0.0), Verdict::After(wait) if wait > Duration::ZERO));
        assert!(budget.metered().total() > counted);
        assert_eq!(budget.admit(READ_MIB, Purpose::Ahead, 60.0), Verdict::After(Duration::ZERO), "the budget refills");
    }

    #[test]
    fn hours_to_empty_follow_from_the_slope() {
        let mut budget = Budget::new(BudgetMode::Bursting { stored: GIB }, Some(100 << 30), 0.0);
        for second in 0..7200 {
            for _ in 0..3 {
                budget.admit(Charge { write: 1 << 20, ..NONE }, Purpose::Client, f64::from(second));
            }
        }
        let outlook = budget.outlook(7200.0);
        // 3 MiB/s against a baseline of 1 MiB/s.
        assert!((outlook.slope / MIB + 2.0).abs() < 0.05, "{outlook:?}");
        let expected = outlook.balance.unwrap() / (2.0 * MIB) / 3600.0;
        assert!((outlook.hours_to_empty.unwrap() - expected).abs() < expected * 0.05, "{outlook:?}");
    }

    #[test]
    fn elastic_budget_admits_and_meters_everything() {
        let mut budget = Budget::new(BudgetMode::Elastic, None, 0.0);
        for _ in 0..1000 {
            assert_eq!(budget.admit(READ_MIB, Purpose::Ahead, 0.0), Verdict::After(Duration::ZERO));
        }
        assert!((budget.metered().read - 1000.0 * MIB / 3.0).abs() < 1.0);
        assert_eq!(budget.outlook(1.0).hours_to_empty, None);
    }
}

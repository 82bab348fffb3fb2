//! The liveness rule: while a majority can reach each other and the source, their clients make progress.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{fleet::Fleet, history::Violation};

/// No outage lasts this long, unless the operator's recovery is refused for good.
pub(crate) const OUTAGE_MAX: Duration = Duration::from_secs(120);
/// The longest that a call may wait, unless its client stays with a sick node.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(20);
/// The same after an outage, from when the machines run and reach each other.
const RESTORE_STALL_MAX: Duration = Duration::from_secs(45);
/// After a fault, the cluster must be whole again within this time.
const RECOVERY_MAX: Duration = Duration::from_secs(60);
/// How long a whole cluster runs before the next fault.
const CALM: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A call in progress.
#[derive(Clone, Debug)]
struct Call {
    began: Instant,
    /// The machine that the client would not leave if it were sick.
    bound_to: Arc<Mutex<Option<usize>>>,
    description: String,
}

/// Keeps a call among those in progress.
pub(crate) struct Pending<'a>(&'a Liveness, u64);

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.0.calls.lock().remove(&self.1);
    }
}

/// The time from one change of the conditions to the next.
#[derive(Debug)]
struct Period {
    began: Instant,
    description: String,
    /// The majority may leave out one of these machines.
    victims: Vec<usize>,
    is_calm: bool,
    stall_max: Duration,
    /// Locks and the records of calls may be lost.
    may_lose_state: bool,
}

impl Period {
    fn begin(description: String, victims: Vec<usize>, stall_max: Duration) -> Self {
        Self {
            began: Instant::now(),
            description,
            victims,
            is_calm: false,
            stall_max,
            may_lose_state: stall_max == OUTAGE_MAX,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Liveness {
    calls: Mutex<BTreeMap<u64, Call>>,
    period: Mutex<Period>,
    /// The end of the last period in which state may have been lost.
    last_loss: Mutex<Option<Instant>>,
}

impl Liveness {
    pub(crate) fn new() -> Self {
        let period = Period::begin("the start".into(), Vec::new(), STALL_MAX);
        Self { calls: Mutex::default(), period: Mutex::new(period), last_loss: Mutex::default() }
    }

    pub(crate) fn watch(&self, description: String, bound_to: Arc<Mutex<Option<usize>>>) -> Pending<'_> {
        let mut calls = self.calls.lock();
        let number = calls.last_key_value().map_or(0, |(last, _)| last + 1);
        calls.insert(number, Call { began: Instant::now(), bound_to, description });
        Pending(self, number)
    }

    /// State may be lost in an outage, which is a period with [`OUTAGE_MAX`], and until the recovery from it has ended.
    pub(crate) fn begin(&self, fleet: &Fleet, description: String, victims: Vec<usize>, stall_max: Duration) {
        fleet.trace.log(description.clone());
        self.enter(Period::begin(description, victims, stall_max));
    }

    /// The outage that has just begun must lose no state.
    pub(crate) fn keep_state(&self) {
        self.period.lock().may_lose_state = false;
    }

    fn enter(&self, period: Period) {
        if std::mem::replace(&mut *self.period.lock(), period).may_lose_state {
            *self.last_loss.lock() = Some(Instant::now());
        }
    }

    pub(crate) fn may_have_lost_state(&self, since: Instant) -> bool {
        self.period.lock().may_lose_state || *self.last_loss.lock() >= Some(since)
    }

    /// Whether the cluster has been whole since `instant`.
    pub(crate) fn is_calm_since(&self, instant: Instant) -> bool {
        let period = self.period.lock();
        period.is_calm && period.began < instant
    }

    /// Waits until the cluster is whole and has answered the calls from before, and lets it run for a while.
    pub(crate) async fn recover(&self, fleet: &Fleet) -> Result<(), Violation> {
        let (began, description) = (Instant::now(), format!("the recovery from {}", self.period.lock().description));
        let stall_max = self.period.lock().stall_max.min(RESTORE_STALL_MAX);
        let may_lose_state = self.period.lock().may_lose_state;
        self.enter(Period { may_lose_state, ..Period::begin(description.clone(), Vec::new(), stall_max) });
        while !fleet.is_whole() || self.calls.lock().values().any(|call| call.began < began) {
            if began.elapsed() > RECOVERY_MAX {
                return Err(Violation::new("liveness", format!("{description} takes more than {RECOVERY_MAX:?}")));
            }
            sleep(POLL_INTERVAL).await;
        }
        self.enter(Period { is_calm: true, ..Period::begin(description, Vec::new(), STALL_MAX) });
        sleep(CALM).await;
        Ok(())
    }

    pub(crate) async fn until_broken(&self) -> Violation {
        loop {
            sleep(POLL_INTERVAL).await;
            if let Some(violation) = stall(&self.period.lock(), self.calls.lock().values(), Instant::now()) {
                return violation;
            }
        }
    }
}

fn stall<'a>(period: &Period, calls: impl Iterator<Item = &'a Call>, now: Instant) -> Option<Violation> {
    let stalled: Vec<_> = calls.filter(|call| now > call.began.max(period.began) + period.stall_max).collect();
    let machines: BTreeSet<_> = stalled.iter().map(|call| *call.bound_to.lock()).collect();
    let is_excused = machines.is_empty() || period.victims.iter().any(|victim| machines == [Some(*victim)].into());
    (!is_excused).then(|| {
        let calls: Vec<_> = stalled.iter().map(|call| &*call.description).collect();
        let detail = format!(
            "during {}, these calls wait for over {:?}: {}",
            period.description,
            period.stall_max,
            calls.join("; ")
        );
        Violation::new("liveness", detail)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_of_only_one_victim_may_stall() {
        let period = Period::begin(String::new(), vec![1, 2], STALL_MAX);
        let began = period.began;
        let is_broken = |machines: &[usize], waited| {
            let call = |machine: &usize| Call {
                began,
                bound_to: Arc::new(Mutex::new(Some(*machine))),
                description: String::new(),
            };
            stall(&period, machines.iter().map(call).collect::<Vec<_>>().iter(), began + waited).is_some()
        };
        assert!(!is_broken(&[0, 1, 2], STALL_MAX) && !is_broken(&[2, 2], 2 * STALL_MAX));
        assert!(is_broken(&[0], 2 * STALL_MAX) && is_broken(&[1, 2], 2 * STALL_MAX));
    }
}

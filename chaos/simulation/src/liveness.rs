//! The liveness rule: while a majority can reach each other and the source, their clients make progress.

use std::{collections::BTreeSet, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{fleet::Fleet, history::Violation};

/// The longest that a call may wait, unless its client stays with a sick node.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(15);
/// The same after an outage, from when the machines run and reach each other.
const RESTORE_STALL_MAX: Duration = Duration::from_secs(30);
/// After a fault, the cluster must be whole again within this time.
const RECOVERY_MAX: Duration = Duration::from_secs(60);
/// How long a whole cluster runs before the next fault.
const CALM: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A call in progress.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) began: Instant,
    /// The machine that the client would not leave if it were sick.
    pub(crate) bound_to: Option<usize>,
    pub(crate) description: String,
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
}

impl Period {
    fn begin(description: String, victims: Vec<usize>, stall_max: Duration) -> Self {
        Self { began: Instant::now(), description, victims, is_calm: false, stall_max }
    }
}

#[derive(Debug)]
pub(crate) struct Liveness {
    /// By client.
    calls: Mutex<Vec<Option<Call>>>,
    period: Mutex<Period>,
}

impl Liveness {
    pub(crate) fn new(clients: usize) -> Self {
        let period = Period::begin("the start".into(), Vec::new(), STALL_MAX);
        Self { calls: Mutex::new(vec![None; clients]), period: Mutex::new(period) }
    }

    pub(crate) fn set_call(&self, client: usize, call: Option<Call>) {
        self.calls.lock()[client] = call;
    }

    pub(crate) fn begin(&self, description: String, victims: Vec<usize>, stall_max: Duration) {
        *self.period.lock() = Period::begin(description, victims, stall_max);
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
        self.begin(description.clone(), Vec::new(), stall_max);
        while !fleet.is_whole() || self.calls.lock().iter().flatten().any(|call| call.began < began) {
            if began.elapsed() > RECOVERY_MAX {
                return Err(Violation::new("liveness", format!("{description} takes more than {RECOVERY_MAX:?}")));
            }
            sleep(POLL_INTERVAL).await;
        }
        *self.period.lock() = Period { is_calm: true, ..Period::begin(description, Vec::new(), STALL_MAX) };
        sleep(CALM).await;
        Ok(())
    }

    pub(crate) async fn until_broken(&self) -> Violation {
        loop {
            sleep(POLL_INTERVAL).await;
            if let Some(violation) = stall(&self.period.lock(), &self.calls.lock(), Instant::now()) {
                return violation;
            }
        }
    }
}

fn stall(period: &Period, calls: &[Option<Call>], now: Instant) -> Option<Violation> {
    let stalled: Vec<_> =
        calls.iter().flatten().filter(|call| now > call.began.max(period.began) + period.stall_max).collect();
    let machines: BTreeSet<_> = stalled.iter().map(|call| call.bound_to).collect();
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
            let call = |machine: &usize| Some(Call { began, bound_to: Some(*machine), description: String::new() });
            stall(&period, &machines.iter().map(call).collect::<Vec<_>>(), began + waited).is_some()
        };
        assert!(!is_broken(&[0, 1, 2], STALL_MAX) && !is_broken(&[2, 2], 2 * STALL_MAX));
        assert!(is_broken(&[0], 2 * STALL_MAX) && is_broken(&[1, 2], 2 * STALL_MAX));
    }
}

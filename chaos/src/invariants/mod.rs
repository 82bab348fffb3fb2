//! The invariants of a run, one per module. Each is a pure function of a [`Record`], without clocks, I/O or randomness.
//!
//! Each has a test that plants a violation and checks that it is detected. If a run provides no evidence for an
//! invariant, the verdict is [`Verdict::Inconclusive`] rather than a pass.

pub mod bounded_stalls;
pub mod constant_identity;
pub mod layouts_recalled;
pub mod liveness;
pub mod no_application_error;
pub mod no_growth;
pub mod no_lost_write;
pub mod no_unexpected_exit;
pub mod no_wrong_byte;
pub mod nothing_reclaimed;
pub mod one_address_holder;
pub mod one_lock_holder;
pub mod source_bytes;

use serde::{Deserialize, Serialize};

use crate::record::Record;

/// The result of checking one invariant, with an explanation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "verdict", content = "because", rename_all = "kebab-case")]
pub enum Verdict {
    Holds(String),
    Broken(String),
    /// The run provided no evidence.
    #[serde(rename = "not-judged")]
    Inconclusive(String),
}

impl Verdict {
    /// Whether the invariant was violated.
    pub fn is_broken(&self) -> bool {
        matches!(self, Self::Broken(_))
    }
}

/// The limits that a scenario must stay within.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Limit in seconds on the 99th percentile of the affected clients' maximum latencies.
    pub stall_seconds: f64,
    /// Maximum factor by which the other clients' 99th percentile latency may grow. `None` disables the check.
    pub max_slowdown: Option<f64>,
    /// Whether clients may have to reclaim anything.
    pub may_reclaim: bool,
    /// Maximum ratio of bytes read from the source to unique bytes.
    pub source_factor: f64,
    /// Multiplier for the latency limits, for slow builds and machines.
    pub time_scale: f64,
}

/// Checks all invariants and returns the verdicts by name.
pub fn check(record: &Record, limits: &Limits) -> Vec<(&'static str, Verdict)> {
    let mut verdicts = of_correctness(record, limits.may_reclaim);
    verdicts.extend([
        ("one address holder", one_address_holder::check(record.address_overlap)),
        ("layouts recalled", layouts_recalled::check(record)),
        ("bounded stalls", bounded_stalls::check(record, limits)),
        ("source bytes per byte", source_bytes::check(record, limits.source_factor)),
        ("no growth", no_growth::check(record)),
    ]);
    verdicts
}

/// Checks the invariants that apply to every run, whatever its faults and its load.
pub fn of_correctness(record: &Record, may_reclaim: bool) -> Vec<(&'static str, Verdict)> {
    vec![
        ("no wrong byte", no_wrong_byte::check(record)),
        ("no acknowledged write lost", no_lost_write::check(record)),
        ("one lock holder", one_lock_holder::check(record)),
        ("no application error", no_application_error::check(record)),
        ("everybody is answered", liveness::check(record)),
        ("identities never change", constant_identity::check(record)),
        ("nothing reclaimed", nothing_reclaimed::check(record, may_reclaim)),
        ("no unexpected end", no_unexpected_exit::check(record)),
    ]
}

/// Formats the length and first three items of a list for a verdict.
fn first_few<T: std::fmt::Debug>(list: &[T]) -> String {
    let items: Vec<String> = list.iter().take(3).map(|item| format!("{item:?}")).collect();
    format!("{}: {}{}", list.len(), items.join("; "), if list.len() > 3 { "; …" } else { "" })
}

//! What clients did and saw, and the rules of `docs/consistency.md` that it must satisfy.

use std::{collections::BTreeMap, fmt, ops::Range, sync::Arc, time::Duration};

use forebay_cache::{Consistency, Policy};
use forebay_fixtures::linearizability::{At, Op, violation};
use parking_lot::Mutex;

use crate::trace::Trace;

#[derive(Clone, Debug)]
pub(crate) struct Violation {
    rule: &'static str,
    detail: String,
}

impl Violation {
    pub(crate) fn new(rule: &'static str, detail: impl Into<String>) -> Self {
        Self { rule, detail: detail.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.detail)
    }
}

/// Something that changes only through the cache, and must therefore be linearizable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Register {
    Data(usize),
    /// The file ID to which the name in a directory resolves.
    Name(usize),
}

/// A read of a file that changes out of band. The value is the index of a version.
#[derive(Clone, Debug)]
pub(crate) struct Observation {
    pub(crate) file: usize,
    pub(crate) value: u64,
    pub(crate) during: Range<At>,
    pub(crate) is_open: bool,
    /// All nodes have learnt of the version. One that is unreachable may miss it.
    pub(crate) is_announced: bool,
}

#[derive(Debug, Default)]
struct Log {
    registers: BTreeMap<Register, Vec<Op>>,
    /// For each published file, the time of each version.
    versions: BTreeMap<usize, Vec<At>>,
    observations: Vec<Observation>,
    /// The names that clients were told they had created.
    created: Vec<u64>,
    /// From the grant of the byte-range lock until the holder began to release it.
    holds: Vec<Range<At>>,
    listings: u64,
    /// What a client noticed itself.
    noticed: Option<Violation>,
    values: u64,
    last: At,
}

#[derive(Debug)]
pub(crate) struct History {
    pub(crate) trace: Arc<Trace>,
    log: Mutex<Log>,
}

impl History {
    pub(crate) fn new(trace: Arc<Trace>) -> Self {
        Self { trace, log: Mutex::default() }
    }

    /// No two readings are equal, so events of one instant keep their order.
    pub(crate) fn now(&self) -> At {
        let mut log = self.log.lock();
        log.last = (log.last + 1).max(self.trace.now().as_nanos() as At);
        log.last
    }

    pub(crate) fn unique_value(&self) -> u64 {
        let mut log = self.log.lock();
        log.values += 1;
        log.values
    }

    fn push(&self, register: Register, during: Range<At>, value: u64, is_write: bool) -> (Register, usize) {
        self.trace.count(value);
        let mut log = self.log.lock();
        let ops = log.registers.entry(register).or_default();
        ops.push(Op { begin: during.start, end: during.end, value, is_write, node: 0, is_pnfs: false });
        (register, ops.len() - 1)
    }

    /// Until it is acknowledged, a write may or may not take effect.
    pub(crate) fn begin_write(&self, register: Register, value: u64) -> (Register, usize) {
        self.push(register, self.now()..At::MAX, value, true)
    }

    pub(crate) fn acknowledge(&self, (register, index): (Register, usize)) {
        let now = self.now();
        self.log.lock().registers.entry(register).or_default()[index].end = now;
    }

    pub(crate) fn read(&self, register: Register, began: At, value: u64) {
        self.push(register, began..self.now(), value, false);
    }

    /// Returns the value of a new version of a published file.
    pub(crate) fn publish(&self, file: usize) -> u64 {
        let (now, mut log) = (self.now(), self.log.lock());
        let versions = log.versions.entry(file).or_default();
        versions.push(now);
        versions.len() as u64 - 1
    }

    pub(crate) fn observe(&self, observation: Observation) {
        self.trace.count(observation.value);
        self.log.lock().observations.push(observation);
    }

    pub(crate) fn created(&self, name: u64) {
        self.log.lock().created.push(name);
    }

    pub(crate) fn held(&self, during: Range<At>) {
        self.log.lock().holds.push(during);
    }

    pub(crate) fn listed(&self) {
        self.log.lock().listings += 1;
    }

    pub(crate) fn notice(&self, rule: &'static str, detail: String) {
        self.log.lock().noticed.get_or_insert(Violation::new(rule, detail));
    }

    pub(crate) fn coverage(&self) -> String {
        self.log.lock().coverage().map(|(kind, count)| format!("{count} {kind}")).join(", ")
    }

    pub(crate) fn check(&self) -> Result<(), Violation> {
        self.log.lock().check()
    }
}

fn require(rule: &'static str, counterexample: Option<impl fmt::Debug>) -> Result<(), Violation> {
    counterexample.map_or(Ok(()), |it| Err(Violation::new(rule, format!("{it:?}"))))
}

impl Log {
    fn coverage(&self) -> [(&'static str, usize); 7] {
        // The first operation of a register is its initial value.
        let completed = self.registers.values().flat_map(|ops| &ops[1..]).filter(|op| op.end < At::MAX);
        let ops = |is_write| completed.clone().filter(|op| op.is_write == is_write).count();
        [
            ("mutations", ops(true)),
            ("reads", ops(false)),
            ("reads of published files", self.observations.len()),
            ("of them in a whole cluster", self.observations.iter().filter(|it| it.is_announced).count()),
            ("listings", self.listings as usize),
            ("exclusive creations", self.created.len()),
            ("locks", self.holds.len()),
        ]
    }

    fn check(&mut self) -> Result<(), Violation> {
        self.noticed.clone().map_or(Ok(()), Err)?;
        let register = self.registers.iter().find_map(|(register, ops)| Some((register, violation(ops)?)));
        require("acknowledged mutations are visible", register)?;
        self.observations.iter().try_for_each(|observation| self.check_observation(observation))?;
        self.created.sort_unstable();
        require("exclusive creation", self.created.windows(2).find(|pair| pair[0] == pair[1]))?;
        self.holds.sort_by_key(|hold| hold.start);
        require("locks", self.holds.windows(2).find(|pair| pair[1].start < pair[0].end))
    }

    fn check_observation(&self, seen: &Observation) -> Result<(), Violation> {
        let versions = &self.versions[&seen.file];
        let unless = |rule, holds: bool| require(rule, (!holds).then_some(seen));
        unless("no wrong byte", versions.get(seen.value as usize).is_some_and(|made| *made < seen.during.end))?;
        let Some(replaced) = versions.get(seen.value as usize + 1) else { return Ok(()) };
        let age = Duration::from_nanos(seen.during.start.saturating_sub(*replaced));
        unless("close-to-open", !seen.is_open || age.is_zero())?;
        unless("bounded staleness", age <= Policy::preset(Consistency::CloseToOpen).acregmax)?;
        let is_newer = |other: &Observation| other.file == seen.file && other.value > seen.value;
        let mut earlier =
            self.observations.iter().filter(|other| other.is_announced && other.during.end < seen.during.start);
        unless("monotonic reads", !earlier.any(is_newer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: At = 1_000_000_000;

    #[test]
    fn each_planted_violation_is_reported() {
        let rule = |mut log: Log| log.check().err().map(|violation| violation.rule);
        let seen = |reads: &[(u64, u64, bool)]| {
            let observe = |&(second, value, is_open): &(u64, u64, bool)| Observation {
                file: 0,
                value,
                during: second * SECOND..second * SECOND + 1,
                is_open,
                is_announced: true,
            };
            let observations = reads.iter().map(observe).collect();
            rule(Log { versions: [(0, vec![0, 10 * SECOND])].into(), observations, ..Log::default() })
        };
        assert_eq!(seen(&[(10, 0, true), (69, 0, false), (70, 1, false)]), None);
        assert_eq!(seen(&[(9, 1, false)]), Some("no wrong byte"));
        assert_eq!(seen(&[(11, 0, true)]), Some("close-to-open"));
        assert_eq!(seen(&[(71, 0, false)]), Some("bounded staleness"));
        assert_eq!(seen(&[(11, 1, false), (12, 0, false)]), Some("monotonic reads"));
        assert_eq!(rule(Log { created: vec![1, 2, 1], ..Log::default() }), Some("exclusive creation"));
        assert_eq!(rule(Log { holds: vec![5..9, 1..6], ..Log::default() }), Some("locks"));
    }
}

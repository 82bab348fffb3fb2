//! What clients did and saw, and the rules of `docs/consistency.md` that it must satisfy.

use std::{collections::BTreeMap, fmt, ops::Range, sync::Arc, time::Duration};

use forebay_cache::{Consistency, Policy};
use forebay_fixtures::linearizability::{At, Op, violation};
use forebay_vfs::locks::RangeLock;
use parking_lot::Mutex;

use crate::{network::Protocol, trace::Trace};

#[derive(Clone, Debug)]
pub(crate) struct Violation {
    /// The rule, or the way in which it is broken. `chaos/known-differences.txt` has these words.
    kind: String,
    detail: String,
}

impl Violation {
    pub(crate) fn new(kind: &str, detail: impl Into<String>) -> Self {
        Self { kind: kind.into(), detail: detail.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind, self.detail)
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

/// A lock, from its grant until its holder began to release it.
#[derive(Clone, Debug)]
pub(crate) struct Hold {
    pub(crate) lock: RangeLock,
    pub(crate) during: Range<At>,
    #[expect(dead_code, reason = "it is in the report")]
    pub(crate) holder: String,
    pub(crate) is_workstation: bool,
}

/// An attempt to add one to a counter, under a lock.
#[derive(Clone, Debug)]
pub(crate) struct Increment {
    /// The value that it has read, if its write was acknowledged.
    pub(crate) read: Option<u64>,
    pub(crate) during: Range<At>,
    /// It may have written without the lock.
    pub(crate) is_excused: bool,
}

#[derive(Debug, Default)]
struct Log {
    registers: BTreeMap<Register, Vec<Op>>,
    /// For each published file, the time of each version.
    versions: BTreeMap<usize, Vec<At>>,
    observations: Vec<Observation>,
    /// The names that clients were told they had created.
    created: Vec<u64>,
    /// By file.
    holds: BTreeMap<String, Vec<Hold>>,
    increments: BTreeMap<&'static str, Vec<Increment>>,
    /// How often clients did what they check themselves.
    counts: BTreeMap<&'static str, usize>,
    /// The first violation of each kind.
    violations: BTreeMap<String, String>,
    values: u64,
    last: At,
}

#[derive(Debug)]
pub(crate) struct History {
    pub(crate) trace: Arc<Trace>,
    pub(crate) source: Protocol,
    log: Mutex<Log>,
}

impl History {
    pub(crate) fn new(trace: Arc<Trace>, source: Protocol) -> Self {
        Self { trace, source, log: Mutex::default() }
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

    pub(crate) fn held(&self, path: &str, hold: Hold) {
        self.log.lock().holds.entry(path.to_owned()).or_default().push(hold);
    }

    pub(crate) fn incremented(&self, counter: &'static str, increment: Increment) {
        self.log.lock().increments.entry(counter).or_default().push(increment);
    }

    pub(crate) fn count(&self, what: &'static str) {
        *self.log.lock().counts.entry(what).or_default() += 1;
    }

    /// Records a violation. The run goes on, so that a known one hides no other.
    pub(crate) fn notice(&self, kind: &str, detail: String) {
        self.trace.log(format!("violation: {kind}: {detail}"));
        let detail = format!("{detail}, at {:.1?}", self.trace.now());
        self.log.lock().violations.entry(kind.into()).or_insert(detail);
    }

    /// As [`History::notice`]. Locks are held in another way at each kind of source.
    pub(crate) fn notice_of_locks(&self, kind: &str, detail: String) {
        self.notice(&format!("{kind}{}", if self.source == Protocol::Nfs3 { "-at-nfs3-source" } else { "" }), detail);
    }

    pub(crate) fn coverage(&self) -> String {
        self.log.lock().coverage().map(|(kind, count)| format!("{count} {kind}")).join(", ")
    }

    /// The first violation of each kind.
    pub(crate) fn check(&self) -> Vec<Violation> {
        let (of_files, of_locks) = {
            let log = self.log.lock();
            (log.check_files(), log.check_locks())
        };
        of_files.into_iter().for_each(|it| self.notice(&it.kind, it.detail));
        of_locks.into_iter().for_each(|it| self.notice_of_locks(&it.kind, it.detail));
        self.log.lock().violations.iter().map(|(kind, detail)| Violation::new(kind, detail)).collect()
    }
}

fn broken(kind: &str, counterexample: impl fmt::Debug) -> Violation {
    Violation::new(kind, format!("{counterexample:?}"))
}

fn pairs<T>(all: &[T]) -> impl Iterator<Item = (&T, &T)> {
    all.iter().enumerate().flat_map(move |(index, first)| all[index + 1..].iter().map(move |second| (first, second)))
}

fn overlap(one: &Range<At>, other: &Range<At>) -> bool {
    one.start < other.end && other.start < one.end
}

impl Log {
    fn coverage(&self) -> [(&'static str, usize); 9] {
        // The first operation of a register is its initial value.
        let completed = self.registers.values().flat_map(|ops| &ops[1..]).filter(|op| op.end < At::MAX);
        let ops = |is_write| completed.clone().filter(|op| op.is_write == is_write).count();
        let counted = |what| (what, self.counts.get(what).copied().unwrap_or(0));
        [
            ("mutations", ops(true)),
            ("reads", ops(false)),
            ("reads of published files", self.observations.len()),
            ("of them in a whole cluster", self.observations.iter().filter(|it| it.is_announced).count()),
            counted("listings"),
            ("exclusive creations", self.created.len()),
            counted("calls on reused names"),
            ("locks", self.holds.values().flatten().filter(|hold| !hold.is_workstation).count()),
            ("increments", self.increments.values().flatten().filter(|it| it.read.is_some()).count()),
        ]
    }

    fn check_files(&self) -> Vec<Violation> {
        let register = self.registers.iter().find_map(|(register, ops)| Some((register, violation(ops)?)));
        let register = register.map(|it| broken("acknowledged-mutations-are-visible", it));
        let created = pairs(&self.created).find(|(one, other)| one == other).map(|it| broken("exclusive-creation", it));
        let observed = self.observations.iter().filter_map(|seen| Some(broken(self.rule_broken_by(seen)?, seen)));
        observed.chain(register).chain(created).collect()
    }

    fn rule_broken_by(&self, seen: &Observation) -> Option<&'static str> {
        let versions = &self.versions[&seen.file];
        if versions.get(seen.value as usize).is_none_or(|made| *made >= seen.during.end) {
            return Some("no-wrong-byte");
        }
        let age = Duration::from_nanos(seen.during.start.saturating_sub(*versions.get(seen.value as usize + 1)?));
        let is_newer = |other: &Observation| other.file == seen.file && other.value > seen.value;
        let mut earlier = self.observations.iter().filter(|it| it.is_announced && it.during.end < seen.during.start);
        match () {
            () if seen.is_open && !age.is_zero() => Some("close-to-open"),
            () if age > Policy::preset(Consistency::CloseToOpen).acregmax => Some("bounded-staleness"),
            () => earlier.any(is_newer).then_some("monotonic-reads"),
        }
    }

    fn check_locks(&self) -> Vec<Violation> {
        let mut violations = Vec::new();
        for (path, holds) in &self.holds {
            for (one, other) in pairs(holds).filter(|(one, other)| overlap(&one.during, &other.during)) {
                let (first, second) = (one.lock, other.lock);
                if (first.exclusive || second.exclusive) && first.first <= second.last && second.first <= first.last {
                    let has_workstation = one.is_workstation || other.is_workstation;
                    let kind = if has_workstation { "lock-ignores-workstation" } else { "locks-overlap" };
                    violations.push(broken(kind, (path, one, other)));
                }
            }
        }
        for (counter, all) in &self.increments {
            let is_excused = |during: Range<At>| all.iter().any(|it| it.is_excused && overlap(&it.during, &during));
            let lost = pairs(all).filter(|(one, other)| one.read.is_some() && one.read == other.read);
            let mut lost =
                lost.filter(|(one, other)| !is_excused(one.during.start.min(other.during.start)..other.during.end));
            violations.extend(lost.next().map(|pair| broken("increment-lost", (counter, pair))));
        }
        violations
    }
}

//! Checks a history against the guarantees of `docs/consistency.md`. Rule names are that page's.

use std::{collections::HashMap, ops::Range};

use forebay_fixtures::model::{Model, Origin, Version};

use super::{
    cell::Cell,
    exports::Share,
    log::{Effect, Location, Log, Mutation, Observation},
};

/// The longest that a version stays tentative, which is how long a hidden change can outlast the attribute timeout.
const TENTATIVE_US: u64 = 3_000_000;
/// Time that revalidating and recalling a delegation add to the attribute timeout.
const RECALL_US: u64 = 6_000_000;

/// A broken guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Microseconds since the start of the run.
    pub at_us: u64,
    pub rule: &'static str,
    pub detail: String,
}

type Object = (usize, u64);

fn object(location: &Location) -> Object {
    (location.share as usize, location.inode)
}

fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start < b.end && b.start < a.end
}

fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}

struct Checker<'a> {
    models: &'a [Model],
    log: &'a Log,
    mutations: HashMap<Object, Vec<&'a Mutation>>,
    /// For each object, pairs of a time and the oldest version index that matches what a client observed then.
    observed: HashMap<Object, Vec<(u64, usize)>>,
    violations: Vec<Violation>,
}

/// The violations, the earliest first. `models` has one entry for each [`Share`].
pub(super) fn check(models: &[Model], log: &Log) -> Vec<Violation> {
    let mut checker =
        Checker { models, log, mutations: HashMap::new(), observed: HashMap::new(), violations: Vec::new() };
    for mutation in &log.mutations {
        checker.mutations.entry(object(&mutation.location)).or_default().push(mutation);
    }
    let mut observations: Vec<_> = log.observations.iter().collect();
    observations.sort_by_key(|observation| observation.during_us.end);
    observations.into_iter().for_each(|observation| checker.observation(observation));
    for mutations in checker.mutations.clone().into_values() {
        checker.writes(&mutations);
        checker.locks(&mutations);
    }
    let errors =
        log.errors.iter().map(|(at_us, error)| Violation { at_us: *at_us, rule: "no error", detail: error.clone() });
    let mut violations: Vec<_> = checker.violations.into_iter().chain(errors).collect();
    violations.sort_by_key(|violation| violation.at_us);
    violations
}

impl<'a> Checker<'a> {
    fn versions(&self, location: &Location) -> &'a [Version] {
        &self.models[location.share as usize].inode(location.inode).versions
    }

    fn report(&mut self, at_us: u64, rule: &'static str, location: &Location, detail: String) {
        let label = &self.models[location.share as usize].inode(location.inode).label;
        let detail =
            format!("{}{label} (inode {}), {:?}: {detail}", location.share.path(), location.inode, location.cell);
        self.violations.push(Violation { at_us, rule, detail });
    }

    /// Searches backwards through the versions that existed during the call, down to the last change that the call was
    /// required to observe.
    fn observation(&mut self, observation: &Observation) {
        let (versions, cell) = (self.versions(&observation.location), &observation.location.cell);
        let existed = versions.partition_point(|version| version.at_us <= observation.during_us.end);
        let observed = self.observed.get(&object(&observation.location)).into_iter().flatten();
        let observed =
            observed.filter(|(at_us, _)| *at_us < observation.during_us.start).map(|(_, index)| *index).max();
        let (mut oldest_match, mut missed) = (None, None);
        for index in (0..existed).rev() {
            let version = &versions[index];
            if cell.of(version) == observation.value {
                oldest_match = Some(index);
            }
            let is_change = index > 0 && cell.of(&versions[index - 1]) != cell.of(version);
            if is_change
                && let Some(rule) =
                    self.obligation(observation, version, observed.is_some_and(|observed| index <= observed))
            {
                missed = Some((rule, version));
                break;
            }
        }
        let Some(index) = oldest_match else {
            let was_ever = versions[..existed].iter().any(|version| cell.of(version) == observation.value);
            let (rule, newer) =
                missed.filter(|_| was_ever).map_or(("no wrong byte", None), |(rule, newer)| (rule, Some(newer)));
            let expected = newer.map_or("which the source never had".into(), |newer| {
                format!("but it was {:?} since {:.3} s ({:?})", cell.of(newer), seconds(newer.at_us), newer.origin)
            });
            let (client, started) = (&observation.client, seconds(observation.during_us.start));
            let detail = format!("{client} got {:?} in a call from {started:.3} s, {expected}", observation.value);
            return self.report(observation.during_us.end, rule, &observation.location, detail);
        };
        // An unreachable node may miss the notification of a change.
        let is_disturbed =
            self.log.faults.iter().any(|fault| fault.targets_node && overlap(&fault.during_us, &observation.during_us));
        if !observation.is_delegated
            && !is_disturbed
            && versions[index].origin != Origin::Hidden
            && Some(index) > observed
        {
            self.observed.entry(object(&observation.location)).or_default().push((observation.during_us.end, index));
        }
    }

    /// The rule by which an observation must reflect a version.
    fn obligation(&self, observation: &Observation, version: &Version, was_observed: bool) -> Option<&'static str> {
        let (share, started) = (observation.location.share, observation.during_us.start);
        let is_acknowledged = |mutation: &&Mutation| {
            let is_final = mutation.is_acknowledged && matches!(mutation.effect, Effect::Value(_) | Effect::Renamed);
            is_final && mutation.during_us.contains(&version.at_us) && mutation.during_us.end < started
        };
        if version.origin == Origin::Cache
            && self
                .mutations
                .get(&object(&observation.location))
                .is_some_and(|mutations| mutations.iter().any(is_acknowledged))
        {
            return Some("acknowledged mutations are visible");
        }
        let is_plain = version.origin == Origin::Outside && !observation.is_delegated;
        if is_plain && share != Share::Scratch && observation.opened_us.is_some_and(|at| version.at_us < at) {
            return Some("close-to-open");
        }
        if is_plain && was_observed {
            return Some("monotonic reads");
        }
        let mut bound = share.attribute_timeout()?.as_micros() as u64;
        bound += if version.origin == Origin::Outside { 0 } else { TENTATIVE_US };
        if observation.is_delegated {
            if self.log.faults.iter().any(|fault| overlap(&fault.during_us, &(version.at_us..started))) {
                return None;
            }
            bound += RECALL_US;
        }
        (version.at_us + bound < started).then_some("bounded staleness")
    }

    /// Compares the WRITEs and truncations of one file with what happened at the source, and with its final content.
    fn writes(&mut self, mutations: &[&Mutation]) {
        let value = |mutation: &Mutation| match mutation.effect {
            Effect::Value(value) => Some(value),
            Effect::Lock | Effect::Renamed => None,
        };
        let Some(last) = mutations.last().filter(|last| value(last).is_some()) else { return };
        let versions = self.versions(&last.location);
        let explains = |mutation: &Mutation, version: &Version| {
            let is_in_time = mutation.during_us.contains(&version.at_us);
            is_in_time && version.origin == Origin::Cache && mutation.location.cell.of(version) == value(mutation)
        };
        for pair in versions.windows(2) {
            let is_write = pair[1].origin == Origin::Cache && pair[0].content != pair[1].content;
            if is_write && !mutations.iter().any(|mutation| explains(mutation, &pair[1])) {
                let detail =
                    format!("with no such call in progress, {:?} became {:?}", pair[0].content, pair[1].content);
                self.report(pair[1].at_us, "no late mutation", &last.location, detail);
            }
        }
        for mutation in mutations.iter().filter(|mutation| mutation.is_acknowledged) {
            if !versions.iter().any(|version| explains(mutation, version)) {
                let detail = format!("{:?} by {} never reached the source", mutation.effect, mutation.client);
                self.report(mutation.during_us.end, "no lost write", &mutation.location, detail);
            }
        }
        let mut later = versions.iter().filter(|version| version.at_us >= last.during_us.start);
        let final_value = versions.last().and_then(|version| last.location.cell.of(version));
        if last.is_acknowledged && later.all(|version| version.origin == Origin::Cache) && final_value != value(last) {
            let detail = format!("the source ends with {final_value:?} after {:?} by {}", last.effect, last.client);
            self.report(last.during_us.end, "no lost write", &last.location, detail);
        }
    }

    /// Checks that each granted lock corresponds to a distinct creation at the source during its call.
    fn locks(&mut self, mutations: &[&Mutation]) {
        let mut granted: Vec<_> =
            mutations.iter().filter(|lock| lock.effect == Effect::Lock && lock.is_acknowledged).collect();
        granted.sort_by_key(|lock| lock.during_us.end);
        let mut claimed: Vec<(&Cell, u64)> = Vec::new();
        for lock in granted {
            let cell = &lock.location.cell;
            let is_creation = |pair: &&[Version]| {
                let is_new = cell.of(&pair[0]).is_none() && cell.of(&pair[1]).is_some();
                lock.during_us.contains(&pair[1].at_us) && is_new && !claimed.contains(&(cell, pair[1].at_us))
            };
            match self.versions(&lock.location).windows(2).find(is_creation) {
                Some(pair) => claimed.push((cell, pair[1].at_us)),
                None => {
                    let detail = format!("{} was granted a name that it did not create", lock.client);
                    self.report(lock.during_us.end, "exclusive creation", &lock.location, detail);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use forebay_fixtures::model::{ChangeContext, Content, ROOT};

    use super::{super::cell::record_bytes, *};

    const SECOND: u64 = 1_000_000;
    const FILE: u64 = 2;

    fn at(second: u64, origin: Origin) -> ChangeContext {
        ChangeContext { at_us: second * SECOND, origin }
    }

    fn location(inode: u64, cell: Cell) -> Location {
        Location { share: Share::Fine, inode, cell }
    }

    /// A file whose record is 1, and becomes the given stamps at the given seconds.
    fn model(writes: &[(u64, Origin, u64)]) -> [Model; 1] {
        let mut model = Model::with_history(Duration::ZERO);
        model.create(
            at(0, Origin::Outside),
            ROOT,
            "file",
            Content::File { size: 8, extents: [(0, record_bytes(1))].into() },
        );
        for (second, origin, stamp) in writes {
            model.change(at(*second, *origin), FILE, |content| content.write(0, record_bytes(*stamp)));
        }
        [model]
    }

    fn read(second: u64, stamp: u64, is_open: bool) -> Observation {
        let (location, started) = (location(FILE, Cell::Record(0)), second * SECOND + 1);
        let (client, opened_us) = ("a".into(), is_open.then_some(started));
        Observation {
            client,
            location,
            value: Some(stamp),
            during_us: started..started + 9,
            opened_us,
            is_delegated: false,
        }
    }

    fn mutation(second: u64, location: Location, effect: Effect) -> Mutation {
        let during_us = second * SECOND..second * SECOND + 9;
        Mutation { client: "b".into(), location, effect, during_us, is_acknowledged: true }
    }

    fn rules(models: &[Model], observations: Vec<Observation>, mutations: Vec<Mutation>) -> Vec<&'static str> {
        let log = Log { observations, mutations, ..Log::default() };
        check(models, &log).into_iter().map(|violation| violation.rule).collect()
    }

    #[test]
    fn stale_reads_are_allowed_only_within_the_bounds() {
        let models = model(&[(10, Origin::Outside, 2)]);
        let violated = |observations| rules(&models, observations, Vec::new());
        assert_eq!(violated(vec![read(9, 1, true), read(13, 1, false), read(14, 2, true)]), [""; 0]);
        assert_eq!(violated(vec![read(11, 1, true)]), ["close-to-open"]);
        assert_eq!(violated(vec![read(15, 1, false)]), ["bounded staleness"]);
        assert_eq!(violated(vec![read(11, 2, false), read(12, 1, false)]), ["monotonic reads"]);
        assert_eq!(violated(vec![read(9, 2, false), read(11, 0, false)]), ["no wrong byte"; 2]);
    }

    #[test]
    fn writes_must_reach_the_source_in_time_and_stay() {
        let write = |second, stamp| mutation(second, location(FILE, Cell::Record(0)), Effect::Value(stamp));
        let writes = || vec![write(10, 2), write(12, 3)];
        let in_order = model(&[(10, Origin::Cache, 2), (12, Origin::Cache, 3)]);
        assert_eq!(rules(&in_order, vec![read(13, 3, false)], writes()), [""; 0]);
        assert_eq!(rules(&in_order, vec![read(13, 2, false)], writes()), ["acknowledged mutations are visible"]);
        let late = model(&[(10, Origin::Cache, 2), (12, Origin::Cache, 3), (20, Origin::Cache, 2)]);
        assert_eq!(rules(&late, Vec::new(), writes()), ["no lost write", "no late mutation"]);
        assert_eq!(rules(&model(&[(12, Origin::Cache, 3)]), Vec::new(), writes()), ["no lost write"]);
    }

    #[test]
    fn one_creation_grants_one_lock() {
        let mut models = model(&[]);
        models[0].create(at(5, Origin::Cache), ROOT, "lock", Content::EMPTY_DIRECTORY);
        let lock = |second| mutation(second, location(ROOT, Cell::Name("lock".into())), Effect::Lock);
        assert_eq!(rules(&models, Vec::new(), vec![lock(5)]), [""; 0]);
        assert_eq!(rules(&models, Vec::new(), vec![lock(5), lock(5), lock(7)]), ["exclusive creation"; 2]);
    }
}

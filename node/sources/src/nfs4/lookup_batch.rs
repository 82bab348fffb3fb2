//! Packs many lookups into few COMPOUNDs, within the session's limits on operations and bytes.
//!
//! If a lookup fails and ends its COMPOUND, the remaining targets are queued again. Every target gets a result, in the
//! caller's order. A target that the server delays is retried alone, and fails alone.

use std::{collections::VecDeque, time::Duration};

use forebay_proto::nfs4::{Op, Status};
use forebay_vfs::{
    FileAttributes, SOURCE_HANDLE_MAX, SourceError,
    remote::{AttributeSource, LookupOptions, LookupResult, LookupTarget, RequestContext},
};
use futures_util::{StreamExt, stream::FuturesUnordered};

use super::{
    Nfs4Source,
    engine::{Request, TOO_MANY_OPS},
    errors::{is_retryable, source_error},
    lookup::{push_object_ops, recall},
    session::{Session, SlotGuard},
    wire::{self, Results, take},
};
use crate::counters::Kind;

/// Maximum READs per COMPOUND. Since about Linux 6.5, knfsd fills in only the first: the others have the right length
/// but contain zeros or unrelated memory. Small files are therefore read concurrently on separate slots. For the same
/// reason, no long result may precede a READ.
const READS_MAX: usize = 1;

/// The waits before the retries of a delayed target. The results of the other targets wait for them.
const RETRY_DELAYS: [Duration; 3] = [Duration::from_millis(20), Duration::from_millis(40), Duration::from_millis(80)];

/// After this many delays without a result in between, the server counts as overloaded and the remaining targets fail.
const DELAYS_MAX: usize = 16;

/// The resources available to, or needed by, a COMPOUND, excluding SEQUENCE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Capacity {
    pub operations: usize,
    /// Bytes of arguments.
    pub request: usize,
    /// Bytes of results.
    pub reply: usize,
    pub reads: usize,
    pub writes: usize,
}

impl Capacity {
    pub fn of(session: &Session) -> Self {
        Self {
            operations: session.operations(),
            request: session.request_room(),
            reply: session.reply_room(),
            reads: READS_MAX,
            writes: session.writes(),
        }
    }

    /// Subtracts `need` if it fits, and returns whether it did.
    pub fn take(&mut self, need: Self) -> bool {
        let left = (
            self.operations.checked_sub(need.operations),
            self.request.checked_sub(need.request),
            self.reply.checked_sub(need.reply),
            self.reads.checked_sub(need.reads),
            self.writes.checked_sub(need.writes),
        );
        let (Some(operations), Some(request), Some(reply), Some(reads), Some(writes)) = left else { return false };
        *self = Self { operations, request, reply, reads, writes };
        true
    }
}

/// One target in a batch, and how the COMPOUND sets its filehandle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Step {
    /// Index of the target in the caller's list.
    index: usize,
    /// The target starts a run of names in one directory: PUTFH and the directory's GETATTR.
    enters: bool,
    /// The target returns to the run's directory with RESTOREFH.
    returns: bool,
    /// More names of the run follow, so SAVEFH is needed.
    saves: bool,
}

/// Upper bound of the resources that a target needs.
fn need(target: &LookupTarget, first: bool, want: LookupOptions) -> Capacity {
    let query_ops = 2 + usize::from(want.access) + usize::from(want.read > 0);
    let (reads, writes) = (usize::from(want.read > 0), 0);
    let reply = 2 * 8 + wire::ATTRIBUTES_BYTES + SOURCE_HANDLE_MAX + 16 + 24 + want.read as usize;
    match target {
        LookupTarget::Object(_) => {
            let recalls = usize::from(want.recalls);
            Capacity {
                operations: query_ops + recalls,
                request: SOURCE_HANDLE_MAX + 96 + 32 * recalls,
                reply,
                reads,
                writes,
            }
        }
        LookupTarget::Name(_, name) if first => Capacity {
            operations: query_ops + 4,
            request: SOURCE_HANDLE_MAX + 128 + name.len(),
            reply: reply + wire::ATTRIBUTES_BYTES + 40,
            reads,
            writes,
        },
        LookupTarget::Name(_, name) => {
            Capacity { operations: query_ops + 2, request: 96 + name.len(), reply: reply + 16, reads, writes }
        }
    }
}

/// Takes targets from the front of `queue` while they fit. The first is always taken: any session can hold one.
fn pack(queue: &mut VecDeque<usize>, targets: &[LookupTarget], want: LookupOptions, capacity: Capacity) -> Vec<Step> {
    let mut left = capacity;
    let mut steps: Vec<Step> = Vec::new();
    while let Some(&index) = queue.front() {
        let before = steps.last().map(|step| &targets[step.index]);
        let follows =
            matches!((before, &targets[index]), (Some(LookupTarget::Name(a, _)), LookupTarget::Name(b, _)) if a == b);
        let fits = left.take(need(&targets[index], !follows, want));
        if !fits && !steps.is_empty() {
            break;
        }
        queue.pop_front();
        if follows && let Some(step) = steps.last_mut() {
            step.saves = step.enters;
        }
        steps.push(Step { index, enters: !follows, returns: follows, saves: false });
        if !fits {
            break;
        }
    }
    steps
}

/// The operations of a batch.
fn operations(steps: &[Step], targets: &[LookupTarget], want: LookupOptions) -> Result<Vec<Op>, SourceError> {
    let mut ops = Vec::new();
    for step in steps {
        match &targets[step.index] {
            LookupTarget::Object(id) => {
                ops.push(wire::putfh(&id.handle));
                ops.extend(want.recalls.then(recall));
                push_object_ops(&mut ops, false, want.access, want.read);
            }
            LookupTarget::Name(dir, name) => {
                if step.enters {
                    ops.extend([wire::putfh(&dir.handle), wire::getattr(wire::OBJECT)]);
                    ops.extend(step.saves.then_some(Op::SaveFh(())));
                }
                ops.extend(step.returns.then_some(Op::RestoreFh(())));
                ops.push(wire::lookup(name)?);
                push_object_ops(&mut ops, true, want.access, want.read);
            }
        }
    }
    Ok(ops)
}

/// The outcome for one target of a batch.
#[expect(clippy::large_enum_variant, reason = "nearly every place has an answer")]
enum TargetOutcome {
    /// The result, and whether the COMPOUND continued after this target.
    Done(Result<LookupResult, SourceError>, bool),
    /// The target must be retried later.
    Retry,
}

/// The outcome of a batch: results, and targets to retry.
#[derive(Default)]
struct Batch {
    outcomes: Vec<(usize, Result<LookupResult, SourceError>)>,
    /// The targets that the COMPOUND did not reach.
    rest: Vec<usize>,
    /// The target that the server has delayed.
    delayed: Option<usize>,
}

impl Nfs4Source {
    pub(super) async fn lookup_targets(
        &self,
        by: &RequestContext,
        targets: &[LookupTarget],
        want: LookupOptions,
    ) -> Result<Vec<Result<LookupResult, SourceError>>, SourceError> {
        let session = self.engine.current().await?;
        let want = LookupOptions { read: want.read.min(session.read_max()), recalls: false, ..want };
        let parallel = session.batch_concurrency(want.read > 0);
        let mut outcomes: Vec<Option<Result<LookupResult, SourceError>>> = (0..targets.len()).map(|_| None).collect();
        let mut queues = VecDeque::from([(0..targets.len()).collect::<VecDeque<_>>()]);
        let (mut retries, mut delays) = (vec![0; targets.len()], 0);
        let start = async |steps, delay: Option<Duration>| {
            if let Some(delay) = delay {
                tokio::time::sleep(delay).await;
            }
            self.batch(by, targets, want, (steps, None)).await
        };
        let mut running = FuturesUnordered::new();
        loop {
            while running.len() < parallel
                && let Some(queue) = queues.front_mut()
            {
                let steps = pack(queue, targets, want, Capacity::of(&session));
                if queue.is_empty() {
                    queues.pop_front();
                }
                if !steps.is_empty() {
                    running.push(start(steps, None));
                }
            }
            let Some(batch) = running.next().await else { break };
            let batch = batch?;
            delays = if batch.outcomes.is_empty() { delays + usize::from(batch.delayed.is_some()) } else { 0 };
            if delays > DELAYS_MAX {
                break;
            }
            for (index, result) in batch.outcomes {
                outcomes[index] = Some(result);
            }
            if let Some(index) = batch.delayed
                && let Some(delay) = RETRY_DELAYS.get(retries[index])
            {
                retries[index] += 1;
                running.push(start(vec![Step { index, enters: true, returns: false, saves: false }], Some(*delay)));
            }
            // Failures tend to cluster. Retry the two halves concurrently, so that many failures take few round trips.
            let (first, second) = batch.rest.split_at(batch.rest.len() / 2);
            queues.extend(
                [second, first].into_iter().filter(|half| !half.is_empty()).map(|half| half.iter().copied().collect()),
            );
        }
        Ok(outcomes.into_iter().map(|result| result.unwrap_or(Err(SourceError::Unavailable))).collect())
    }

    /// Sends one COMPOUND on `slot`. Returns the results of the targets that it has resolved, with their indices.
    pub(super) async fn lookup_on_slot(
        &self,
        by: &RequestContext,
        targets: &[LookupTarget],
        want: LookupOptions,
        (slot, capacity): (SlotGuard, Capacity),
    ) -> Vec<(usize, Result<LookupResult, SourceError>)> {
        let steps = pack(&mut (0..targets.len()).collect(), targets, want, capacity);
        self.batch(by, targets, want, (steps, Some(slot))).await.unwrap_or_default().outcomes
    }

    async fn batch(
        &self,
        by: &RequestContext,
        targets: &[LookupTarget],
        want: LookupOptions,
        (steps, slot): (Vec<Step>, Option<SlotGuard>),
    ) -> Result<Batch, SourceError> {
        let mut batch = Batch { outcomes: Vec::with_capacity(steps.len()), ..Batch::default() };
        let ops = match operations(&steps, targets, want) {
            Ok(ops) => ops,
            // The name cannot be encoded. A larger batch is split until that name is alone.
            Err(error) if steps.len() == 1 => {
                batch.outcomes.push((steps[0].index, Err(error)));
                return Ok(batch);
            }
            Err(_) => {
                batch.rest.extend(steps.iter().map(|step| step.index));
                return Ok(batch);
            }
        };
        let payload = want.read as usize * steps.len();
        let kind = if steps.len() > 1 { Kind::LookMany } else { Kind::Look };
        let request = Request { essential: 0, payload, ..Request::read_only(&self.engine, kind, by, ops) };
        let mut results = match self.engine.call_on(slot, request).await {
            Err(TOO_MANY_OPS) if steps.len() > 1 => {
                batch.rest.extend(steps.iter().map(|step| step.index));
                return Ok(batch);
            }
            results => results?,
        };
        let mut directory = None;
        for (position, step) in steps.iter().enumerate() {
            let (result, continued) =
                match self.take_outcome(&mut results, step, &targets[step.index], want, &mut directory).await {
                    TargetOutcome::Done(result, continued) => (result, continued),
                    TargetOutcome::Retry => {
                        batch.delayed = Some(step.index);
                        batch.rest.extend(steps[position + 1..].iter().map(|step| step.index));
                        break;
                    }
                };
            batch.outcomes.push((step.index, result));
            if !continued {
                batch.rest.extend(steps[position + 1..].iter().map(|step| step.index));
                break;
            }
        }
        Ok(batch)
    }

    /// Consumes one target's results.
    async fn take_outcome(
        &self,
        results: &mut Results,
        step: &Step,
        target: &LookupTarget,
        want: LookupOptions,
        directory: &mut Option<FileAttributes>,
    ) -> TargetOutcome {
        let failed = |status| {
            if is_retryable(status) {
                TargetOutcome::Retry
            } else {
                TargetOutcome::Done(Err(source_error(status)), false)
            }
        };
        let known_handle = match target {
            LookupTarget::Object(id) => {
                *directory = None;
                match take!(results, PutFh).and_then(|()| if want.recalls { self.take_recall(results) } else { Ok(()) })
                {
                    Ok(()) => Some(&id.handle),
                    Err(status) => return self.outcome(None, Err(status)),
                }
            }
            LookupTarget::Name(..) => {
                match self.take_directory(results, step, directory).await {
                    Ok(()) => {}
                    Err(status) => return failed(status),
                }
                if let Err(status) = take!(results, Lookup) {
                    return self.outcome(directory.clone(), Err(status));
                }
                None
            }
        };
        let object = self.object_from(results, known_handle, want.access, want.read).await;
        self.outcome(directory.clone(), object)
    }

    fn outcome(
        &self,
        directory: Option<FileAttributes>,
        object: Result<(forebay_vfs::remote::ObjectInfo, Option<Status>), Status>,
    ) -> TargetOutcome {
        match object {
            Ok((info, stopped)) => TargetOutcome::Done(
                Ok(LookupResult { directory, directory_from: AttributeSource::Source, object: Ok(info) }),
                stopped.is_none(),
            ),
            Err(status) if is_retryable(status) => TargetOutcome::Retry,
            Err(status) => TargetOutcome::Done(
                Ok(LookupResult {
                    directory,
                    directory_from: AttributeSource::Source,
                    object: Err(source_error(status)),
                }),
                false,
            ),
        }
    }

    /// Consumes the results of the operations that select a name's directory.
    async fn take_directory(
        &self,
        results: &mut Results,
        step: &Step,
        directory: &mut Option<FileAttributes>,
    ) -> Result<(), Status> {
        if step.enters {
            take!(results, PutFh)?;
            let fattr = take!(results, GetAttr)?;
            *directory = Some(self.attributes_of(&fattr).await?);
            if step.saves {
                take!(results, SaveFh)?;
            }
        }
        if step.returns {
            take!(results, RestoreFh)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use forebay_vfs::{ObjectId, SourceFsid, SourceHandle};

    use super::*;

    fn dir(number: u8) -> ObjectId {
        ObjectId { fsid: SourceFsid(1), handle: SourceHandle::new(&[number; 20]).unwrap() }
    }

    fn name(number: u8, name: &str) -> LookupTarget {
        LookupTarget::Name(dir(number), Bytes::copy_from_slice(name.as_bytes()))
    }

    #[test]
    fn batches_respect_session_limits_and_cover_every_target() {
        let seed = 0x1001_u64;
        println!("seed {seed:#x}");
        let mut state = fastrand::Rng::with_seed(seed);
        let mut random = move |below: u64| state.u64(..below);
        for round in 0..500 {
            let targets: Vec<_> = (0..random(60))
                .map(|_| match random(3) {
                    0 => LookupTarget::Object(dir(random(3) as u8)),
                    number => name(number as u8, "a name"),
                })
                .collect();
            let want =
                LookupOptions { access: random(2) == 0, read: random(3) as u32 * 4096, open: false, recalls: false };
            let capacity = Capacity {
                operations: 8 + random(250) as usize,
                request: 1024 + random(60_000) as usize,
                reply: 10_000 + random(200_000) as usize,
                reads: READS_MAX,
                writes: 0,
            };
            let mut queue: VecDeque<_> = (0..targets.len()).collect();
            let mut seen = Vec::new();
            while !queue.is_empty() {
                let steps = pack(&mut queue, &targets, want, capacity);
                let ops = operations(&steps, &targets, want).unwrap();
                assert!(ops.len() <= capacity.operations, "round {round}: {} of {}", ops.len(), capacity.operations);
                let reads = ops.iter().filter(|op| matches!(op, Op::Read(_))).count();
                assert!(reads <= 1, "round {round}: {reads} READs");
                seen.extend(steps.iter().map(|step| step.index));
            }
            assert_eq!(seen, (0..targets.len()).collect::<Vec<_>>(), "round {round}");
        }
    }

    #[test]
    fn names_of_one_directory_share_its_handle() {
        let targets: Vec<_> = (0..20).map(|number| name(1, &format!("f{number}"))).collect();
        let want = LookupOptions { access: true, read: 0, open: false, recalls: false };
        let capacity = Capacity { operations: 255, request: 1 << 20, reply: 1 << 20, reads: READS_MAX, writes: 0 };
        let mut queue: VecDeque<_> = (0..20).collect();
        let steps = pack(&mut queue, &targets, want, capacity);
        let ops = operations(&steps, &targets, want).unwrap();
        let count = |kind: fn(&Op) -> bool| ops.iter().filter(|op| kind(op)).count();
        assert_eq!((steps.len(), count(|op| matches!(op, Op::PutFh(_)))), (20, 1));
        assert_eq!((count(|op| matches!(op, Op::SaveFh(()))), count(|op| matches!(op, Op::RestoreFh(())))), (1, 19));
        assert_eq!(ops.len(), 3 + 19 + 20 * 4);
    }
}

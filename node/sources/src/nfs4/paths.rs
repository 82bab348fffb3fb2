//! Packs many small reads, writes and GETATTRs by path into few COMPOUNDs.
//!
//! An item that does not fit into a COMPOUND, or needs an open, runs separately. A failed item does not affect the
//! others, and results are in the order of the items. Items are idempotent, so they are safe to send again.

use std::collections::VecDeque;

use bytes::Bytes;
use forebay_proto::nfs4::{
    Attributes, Op, OpReply, StableHow, Stateid, Status, open,
    ops::{
        close::CloseArgs,
        open::{CreateHow, OpenArgs, OpenClaim, OpenHow},
    },
};
use forebay_vfs::{
    FileAttributes, ObjectId, SOURCE_HANDLE_MAX, SourceError, SourceHandle,
    remote::{Data, RequestContext},
};
use futures_util::{StreamExt, stream::FuturesUnordered};

use super::{
    Nfs4Source,
    engine::{Backoff, Request, TOO_MANY_OPS},
    errors::{Failure, is_retryable, refuses_stateid, source_error},
    lookup_batch::Capacity,
    opens,
    wire::{self, Results, take},
};
use crate::counters::Kind;

/// The operation to run on a path.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    Read {
        offset: u64,
        count: u32,
    },
    Attributes,
    /// With `create`, a missing file is created with that mode.
    Write {
        offset: u64,
        data: Bytes,
        create: Option<u32>,
        sync: bool,
    },
}

/// A path and the operation to run on it.
#[derive(Clone, Debug)]
pub(crate) struct Item {
    /// The components of the parent directory's path.
    pub parent: Vec<Bytes>,
    /// The last component; `None` for the root itself.
    pub name: Option<Bytes>,
    pub action: Action,
}

/// The result of an item.
#[derive(Clone, Debug)]
pub(crate) enum Outcome {
    Data(Data),
    Attributes(Box<FileAttributes>),
    Written { count: u32, stable: bool },
}

/// Maximum encoded path length that keeps the following WRITE within the first page of a request.
const WRITE_PATH_MAX: usize = 2048;

type ItemResult = Result<Outcome, SourceError>;

/// One item in a COMPOUND.
#[derive(Clone, Copy, Debug)]
struct Step {
    index: usize,
    /// The item looks up its directory from the root. Otherwise it returns there with RESTOREFH.
    enters: bool,
    /// More items in the same directory follow, so SAVEFH is needed.
    saves: bool,
}

/// The outcome of a COMPOUND.
#[derive(Default)]
struct Batch {
    outcomes: Vec<(usize, ItemResult)>,
    /// Items that must run separately.
    separate: Vec<usize>,
    rest: Vec<usize>,
    must_wait: bool,
}

/// The outcome for one item.
enum ItemOutcome {
    Done(ItemResult),
    Separate,
    Retry,
}

/// Upper bound of the resources that an item needs.
fn need(item: &Item, enters: bool) -> Capacity {
    let name = item.name.as_ref().map_or(0, Bytes::len);
    let (operations, request, reply) = match &item.action {
        Action::Read { count, .. } => (2, name + 64, 40 + *count as usize),
        Action::Attributes => (2, name + 64, 24 + wire::ATTRIBUTES_BYTES),
        Action::Write { data, create, .. } => (2 + 2 * usize::from(create.is_some()), name + 256 + data.len(), 192),
    };
    let reads = usize::from(matches!(item.action, Action::Read { .. }));
    let writes = usize::from(matches!(item.action, Action::Write { .. }));
    if !enters {
        return Capacity { reads, writes, operations: operations + 1, request: request + 4, reply: reply + 8 };
    }
    let path: usize = item.parent.iter().map(|part| part.len() + 12).sum();
    let walk = item.parent.len() + 2;
    Capacity {
        reads,
        writes,
        operations: operations + walk,
        request: request + path + SOURCE_HANDLE_MAX + 16,
        reply: reply + walk * 8,
    }
}

fn path_length(item: &Item) -> usize {
    item.parent.iter().chain(&item.name).map(|part| part.len() + 12).sum()
}

fn allows_one_write(session: &super::session::Session) -> bool {
    session.writes() == 1
}

fn pack(queue: &mut VecDeque<usize>, items: &[Item], capacity: Capacity) -> Vec<Step> {
    let mut left = capacity;
    let mut steps: Vec<Step> = Vec::new();
    while let Some(&index) = queue.front() {
        let item = &items[index];
        let before = steps.last().map(|step| &items[step.index]).filter(|before| before.name.is_some());
        let follows = item.name.is_some() && before.is_some_and(|before| before.parent == item.parent);
        if !left.take(need(item, !follows)) {
            break;
        }
        queue.pop_front();
        if follows && let Some(step) = steps.last_mut() {
            step.saves = step.enters;
        }
        steps.push(Step { index, enters: !follows, saves: false });
    }
    steps
}

fn operations(
    root: &SourceHandle,
    by: &RequestContext,
    steps: &[Step],
    items: &[Item],
) -> Result<Vec<Op>, SourceError> {
    let mut ops = Vec::new();
    for step in steps {
        let item = &items[step.index];
        if step.enters {
            ops.push(wire::putfh(root));
            for part in &item.parent {
                ops.push(wire::lookup(part)?);
            }
            ops.extend(step.saves.then_some(Op::SaveFh(())));
        } else {
            ops.push(Op::RestoreFh(()));
        }
        push_item_ops(&mut ops, by, item)?;
    }
    Ok(ops)
}

/// Appends the item's operations. The current filehandle must be its directory.
fn push_item_ops(ops: &mut Vec<Op>, by: &RequestContext, item: &Item) -> Result<(), SourceError> {
    let (create, name) = (matches!(item.action, Action::Write { create: Some(_), .. }), item.name.as_ref());
    if let Some(name) = name.filter(|_| !create) {
        ops.push(wire::lookup(name)?);
    }
    match &item.action {
        Action::Read { offset, count } => ops.push(wire::read(Stateid::ANONYMOUS, *offset, *count)),
        Action::Attributes => ops.push(wire::getattr(wire::OBJECT)),
        Action::Write { offset, data, create: None, sync } => {
            ops.push(wire::write(Stateid::ANONYMOUS, *offset, data.clone(), *sync));
        }
        Action::Write { offset, data, create: Some(mode), sync } => {
            let wanted = Attributes { mode: Some(*mode), ..Attributes::default() };
            ops.push(Op::Open(OpenArgs {
                seqid: 0,
                share_access: open::ACCESS_WRITE | open::WANT_NO_DELEG,
                share_deny: 0,
                owner: opens::owner(&by.user, open::ACCESS_BOTH),
                how: OpenHow::Create(CreateHow::Unchecked(wanted.to_fattr(&Attributes::NAMED))),
                claim: OpenClaim::Null(wire::component(name.map_or(&[][..], |name| name))?),
            }));
            ops.push(wire::write(Stateid::CURRENT, *offset, data.clone(), *sync));
            ops.push(Op::Close(CloseArgs { seqid: 0, stateid: Stateid::CURRENT }));
        }
    }
    Ok(())
}

impl Nfs4Source {
    /// Runs all items and returns their results in order.
    pub(crate) async fn run_items(
        &self,
        by: &RequestContext,
        root: &ObjectId,
        items: &[Item],
    ) -> Result<Vec<ItemResult>, SourceError> {
        let session = self.engine.current().await?;
        let reads = items.iter().any(|item| matches!(item.action, Action::Read { .. }));
        let parallel = session.batch_concurrency(reads);
        let mut outcomes: Vec<Option<ItemResult>> = (0..items.len()).map(|_| None).collect();
        // Group the items by directory.
        let mut order: Vec<usize> = (0..items.len()).collect();
        order.sort_by(|a, b| items[*a].parent.cmp(&items[*b].parent));
        // A server that allows only one WRITE per COMPOUND also needs it near the start of the request.
        let is_too_deep = |index: &usize| {
            allows_one_write(&session)
                && need(&items[*index], true).writes > 0
                && path_length(&items[*index]) > WRITE_PATH_MAX
        };
        let (mut separate, order): (Vec<_>, Vec<_>) = order.into_iter().partition(is_too_deep);
        let mut queues = VecDeque::from([VecDeque::from(order)]);
        let mut running = FuturesUnordered::new();
        let mut backoff = Backoff::default();
        loop {
            while running.len() < parallel
                && let Some(queue) = queues.front_mut()
            {
                let steps = pack(queue, items, Capacity::of(&session));
                // If not even the first item fits, it is too large for a COMPOUND.
                separate.extend(if steps.is_empty() { queue.pop_front() } else { None });
                if queue.is_empty() {
                    queues.pop_front();
                }
                if !steps.is_empty() {
                    running.push(self.batch_of_items(by, &root.handle, items, steps));
                }
            }
            let Some(batch) = running.next().await else { break };
            let batch = batch?;
            batch.outcomes.into_iter().for_each(|(index, result)| outcomes[index] = Some(result));
            separate.extend(batch.separate);
            if batch.must_wait {
                backoff.wait().await;
            }
            let (first, second) = batch.rest.split_at(batch.rest.len() / 2);
            queues.extend(
                [second, first].into_iter().filter(|half| !half.is_empty()).map(|half| half.iter().copied().collect()),
            );
        }
        let mut separate_runs = futures_util::stream::iter(separate)
            .map(|index| async move { (index, self.run_separately(by, root, &items[index]).await) })
            .buffer_unordered(parallel);
        while let Some((index, result)) = separate_runs.next().await {
            outcomes[index] = Some(result);
        }
        Ok(outcomes.into_iter().map(|result| result.unwrap_or(Err(SourceError::Unavailable))).collect())
    }

    async fn batch_of_items(
        &self,
        by: &RequestContext,
        root: &SourceHandle,
        items: &[Item],
        steps: Vec<Step>,
    ) -> Result<Batch, SourceError> {
        let mut batch = Batch::default();
        let ops = match operations(root, by, &steps, items) {
            Ok(ops) => ops,
            Err(error) if steps.len() == 1 => {
                batch.outcomes.push((steps[0].index, Err(error)));
                return Ok(batch);
            }
            Err(_) => {
                batch.rest = steps.iter().map(|step| step.index).collect();
                return Ok(batch);
            }
        };
        let kind = match items[steps[0].index].action {
            Action::Read { .. } => Kind::Read,
            Action::Attributes => Kind::LookMany,
            Action::Write { .. } => Kind::Write,
        };
        let payload = steps.iter().map(|step| payload(&items[step.index])).sum();
        let request = Request { essential: 0, payload, ..Request::read_only(&self.engine, kind, by, ops) };
        let mut results = match self.engine.call(request).await {
            Err(TOO_MANY_OPS) if steps.len() > 1 => {
                batch.rest.extend(steps.iter().map(|step| step.index));
                return Ok(batch);
            }
            results => results?,
        };
        for (position, step) in steps.iter().enumerate() {
            let outcome = self.take_item_outcome(&mut results, by, root, step, &items[step.index]).await;
            let stops = match outcome {
                ItemOutcome::Done(result) => {
                    let failed = result.is_err();
                    batch.outcomes.push((step.index, result));
                    failed
                }
                ItemOutcome::Separate => {
                    batch.separate.push(step.index);
                    results.failed().is_some() && results.status_at(0).is_none()
                }
                ItemOutcome::Retry => {
                    batch.must_wait = true;
                    batch.rest.push(step.index);
                    true
                }
            };
            if stops || results.status_at(0).is_none() {
                batch.rest.extend(steps[position + 1..].iter().map(|step| step.index));
                break;
            }
        }
        Ok(batch)
    }

    async fn take_item_outcome(
        &self,
        results: &mut Results,
        by: &RequestContext,
        root: &SourceHandle,
        step: &Step,
        item: &Item,
    ) -> ItemOutcome {
        let before = if step.enters { 1 + item.parent.len() + usize::from(step.saves) } else { 1 };
        let creates = matches!(item.action, Action::Write { create: Some(_), .. });
        let lookups = usize::from(item.name.is_some() && !creates);
        for _ in 0..before + lookups {
            match results.next().map_or(Status::ServerFault, |reply| reply.status()) {
                Status::Ok => {}
                status => return failed(status),
            }
        }
        match &item.action {
            Action::Read { count, .. } => match take!(results, Read) {
                Ok(ok) if ok.eof || ok.data.len() >= *count as usize => {
                    let bytes = results.detach(ok.data.into_bytes());
                    self.engine.counters.read(bytes.len());
                    ItemOutcome::Done(Ok(Outcome::Data(Data { bytes, eof: ok.eof })))
                }
                Ok(_) => ItemOutcome::Separate,
                Err(status) => failed(status),
            },
            Action::Attributes => match take!(results, GetAttr) {
                Ok(fattr) => {
                    let attrs = self.attributes_of(&fattr).await.map_err(source_error);
                    ItemOutcome::Done(attrs.map(|attrs| Outcome::Attributes(Box::new(attrs))))
                }
                Err(status) => failed(status),
            },
            Action::Write { data, create, .. } => {
                let opened = match create.map(|_| take!(results, Open)).transpose() {
                    Ok(opened) => opened,
                    Err(status) => return failed(status),
                };
                let written = take!(results, Write);
                let closed = if opened.is_some() { results.next() } else { None };
                if let Some(opened) = &opened
                    && closed.as_ref().map(OpReply::status) != Some(Status::Ok)
                    && let Ok(id) = self.id_of(by, root, item).await
                {
                    opens::close_left_open(&self.engine, &id.handle, opened, closed);
                }
                match written {
                    Ok(ok) if ok.count as usize >= data.len() => {
                        self.engine.counters.written(data.len());
                        let stable = ok.committed == StableHow::FileSync;
                        ItemOutcome::Done(Ok(Outcome::Written { count: ok.count, stable }))
                    }
                    Ok(_) => ItemOutcome::Separate,
                    Err(status) => failed(status),
                }
            }
        }
    }

    /// Finds the object at an item's path, however deep.
    async fn id_of(&self, by: &RequestContext, root: &SourceHandle, item: &Item) -> Result<ObjectId, Failure> {
        let max_lookups = self.engine.current().await?.operations().saturating_sub(3).max(1);
        let parts: Vec<&Bytes> = item.parent.iter().chain(item.name.as_ref()).collect();
        let mut steps: Vec<&[&Bytes]> = parts.chunks(max_lookups).collect();
        if steps.is_empty() {
            steps.push(&[]);
        }
        let (mut current, mut found) = (*root, None);
        for step in steps {
            let mut ops = vec![wire::putfh(&current)];
            for part in step {
                ops.push(wire::lookup(part)?);
            }
            super::lookup::push_object_ops(&mut ops, true, false, 0);
            let mut results = self.engine.call(Request::read_only(&self.engine, Kind::Lookup, by, ops)).await?;
            for _ in 0..=step.len() {
                match results.next().map_or(Status::ServerFault, |reply| reply.status()) {
                    Status::Ok => {}
                    status => return Err(status.into()),
                }
            }
            let (info, _) = self.object_from(&mut results, None, false, 0).await?;
            current = info.id.handle;
            found = Some(info.id);
        }
        found.ok_or(Failure::Status(Status::ServerFault))
    }

    /// Runs an item separately, because it is too large, was cut short, or needs an open.
    async fn run_separately(&self, by: &RequestContext, root: &ObjectId, item: &Item) -> ItemResult {
        let id = match (self.id_of(by, &root.handle, item).await, &item.action) {
            (Ok(id), _) => id,
            (Err(Failure::Status(Status::NoEnt)), Action::Write { create: Some(mode), .. }) => {
                let empty = Action::Write { offset: 0, data: Bytes::new(), create: Some(*mode), sync: false };
                self.make_empty(by, root, &Item { action: empty, ..item.clone() }).await?
            }
            (Err(failure), _) => return Err(failure.into()),
        };
        match &item.action {
            Action::Read { offset, count } => Ok(Outcome::Data(self.read_data(by, &id, *offset, *count).await?.data)),
            Action::Attributes => Ok(Outcome::Attributes(Box::new(self.attributes_by_handle(by, &id).await?))),
            Action::Write { offset, data, sync, .. } => {
                let (mut done, mut stable) = (0, true);
                while done < data.len() {
                    let at = offset.saturating_add(done as u64);
                    let written = self.write_data(by, &id, at, data.slice(done..), *sync).await?;
                    done += written.count as usize;
                    stable &= written.stable;
                }
                Ok(Outcome::Written { count: u32::try_from(done).unwrap_or(u32::MAX), stable })
            }
        }
    }

    async fn make_empty(&self, by: &RequestContext, root: &ObjectId, item: &Item) -> Result<ObjectId, SourceError> {
        let Action::Write { create: Some(mode), .. } = item.action else {
            return Err(SourceError::Errno(libc::EINVAL));
        };
        let (Some(name), parent) = (&item.name, Item { name: None, ..item.clone() }) else {
            return Err(SourceError::Errno(libc::EISDIR));
        };
        let dir = self.id_of(by, &root.handle, &parent).await?;
        let set = forebay_vfs::SetAttributes { mode: Some(mode), ..Default::default() };
        Ok(self.create_file(by, &dir, name, false, &set).await?.object.id)
    }
}

fn payload(item: &Item) -> usize {
    match &item.action {
        Action::Read { count, .. } => *count as usize,
        Action::Attributes => 0,
        Action::Write { data, .. } => data.len(),
    }
}

fn failed(status: Status) -> ItemOutcome {
    if is_retryable(status) {
        ItemOutcome::Retry
    } else if refuses_stateid(status) {
        ItemOutcome::Separate
    } else {
        ItemOutcome::Done(Err(source_error(status)))
    }
}

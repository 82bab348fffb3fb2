//! Records the calls that a kernel client makes for a job, directly at the source.

use std::{
    collections::{HashMap, HashSet},
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
};

use anyhow::{Context, Result};
use bytes::Bytes;
use forebay_client::compound_reply;
use forebay_fixtures::link::{Link, by_record};
use forebay_proto::{
    nfs4::{Attributes, CompoundHeader, FileHandle, Op, OpReply, ops::open::OpenClaim},
    rpc::Call,
    xdr::{Reader, Xdr},
};

use crate::{
    distance::{
        jobs::{self, Job, Program},
        route::Lab,
    },
    report::progress,
};

/// A COMPOUND without its SEQUENCE, and its results. One step stands for all READDIRs of a listing, because servers end
/// their pages at different entries.
#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) ops: Vec<Op>,
    pub(crate) results: Vec<OpReply>,
    /// The number of earlier calls that had no reply yet.
    pub(crate) beside: usize,
}

#[derive(Debug)]
pub(super) struct Recording {
    pub(super) mount: Vec<Step>,
    pub(super) job: Vec<Step>,
}

impl Recording {
    pub(super) fn of(lab: &Lab, job: impl Program, user: u32) -> Result<Self> {
        let records = Arc::<Mutex<Vec<Bytes>>>::default();
        let shared = records.clone();
        let tap = move || {
            let records = shared.clone();
            by_record(move |record| {
                records.lock().unwrap_or_else(PoisonError::into_inner).push(record.clone());
                Some(record)
            })
        };
        let recorder = Link::start(([127, 0, 0, 1], 0).into(), &[lab.link.address], move |_, _| [tap(), tap()])?;
        jobs::run(lab, &lab.direct_mount(recorder.address.port()), user, &[job], |_, _| ())?;
        let mut mount = steps(&records.lock().unwrap_or_else(PoisonError::into_inner));
        let enters_job = |op: &Op| matches!(op, Op::Lookup(lookup) if lookup.name.starts_with(b"job="));
        let first = mount.iter().position(|step| step.ops.iter().any(enters_job)).context("the job made no call")?;
        let steps = mount.split_off(first);
        progress(&format!("recorded {}: {} calls", job.name(), steps.len()));
        Ok(Self { mount, job: steps })
    }
}

/// Records `import numpy`. Returns the directory that the first step looks up, and the steps.
pub(crate) fn numpy() -> Result<(PathBuf, Vec<Step>)> {
    let tree = jobs::tree()?;
    // The lab keeps its thread in a namespace.
    let record = || Recording::of(&Lab::enter(&tree)?, Job::Numpy, jobs::USER);
    let recording =
        std::thread::scope(|scope| scope.spawn(record).join()).ok().context("the recorder has panicked")??;
    Ok((tree.join("job=import"), recording.job))
}

/// The calls that work on files, in their order. Replaying clients manage their own sessions.
fn steps(records: &[Bytes]) -> Vec<Step> {
    let (mut calls, mut replies, mut unanswered) = (Vec::new(), HashMap::new(), HashSet::new());
    for record in records {
        let xid = record.slice(..4);
        if record[4..8] == [0; 4] {
            calls.push((record.clone(), unanswered.len()));
            unanswered.insert(xid);
        } else {
            unanswered.remove(&xid);
            replies.insert(xid, record.clone());
        }
    }
    let mut steps: Vec<Step> = Vec::new();
    for step in calls.into_iter().filter_map(|(call, beside)| step(replies.remove(&call[..4])?, call, beside)) {
        match (&step.ops[..], step.results.last()) {
            ([directory, Op::ReadDir(next)], Some(OpReply::ReadDir(Ok(page)))) if next.cookie != 0 => {
                let earlier = steps.iter_mut().rev().filter(|earlier| earlier.ops[0] == *directory);
                let listing =
                    earlier.filter_map(|earlier| earlier.results.last_mut()).find_map(|result| match result {
                        OpReply::ReadDir(Ok(listing)) => Some(listing),
                        _ => None,
                    });
                if let Some(listing) = listing {
                    listing.entries.extend(page.entries.iter().cloned());
                }
            }
            _ => steps.push(step),
        }
    }
    steps
}

fn step(reply: Bytes, call: Bytes, beside: usize) -> Option<Step> {
    let mut arguments = Call::decode(Reader::new(call)).ok()?.arguments;
    let header = CompoundHeader::decode(&mut arguments).ok()?;
    let ops = (0..header.operations).map(|_| Op::decode(&mut arguments).ok()).collect::<Option<Vec<_>>>()?;
    let [Op::Sequence(_), ops @ ..] = &ops[..] else { return None };
    let results = compound_reply(reply).ok()?.1.into_iter().skip(1).collect();
    matches!(ops.first()?, Op::PutFh(_) | Op::PutRootFh(())).then(|| Step { ops: ops.to_vec(), results, beside })
}

/// Adds the paths of the filehandles that a step returns, and returns the path of its last current filehandle.
pub(crate) fn follow(mut path: String, step: &Step, paths: &mut HashMap<FileHandle, String>) -> String {
    let below = |path: &str, name: &[u8]| format!("{path}/{}", String::from_utf8_lossy(name));
    for pair in step.ops.iter().zip(&step.results) {
        match pair {
            (Op::Lookup(lookup), OpReply::Lookup(Ok(()))) => path = below(&path, &lookup.name),
            (Op::Open(open), OpReply::Open(Ok(_))) => {
                if let OpenClaim::Null(name) = &open.claim {
                    path = below(&path, name);
                }
            }
            (_, OpReply::GetFh(Ok(found))) => drop(paths.insert(found.handle.clone(), path.clone())),
            (_, OpReply::ReadDir(Ok(page))) => paths.extend(page.entries.iter().filter_map(|entry| {
                Some((Attributes::from_fattr(&entry.attributes).ok()?.filehandle?, below(&path, &entry.name)))
            })),
            _ => {}
        }
    }
    path
}

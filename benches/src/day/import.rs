//! A recorded import of Python packages, in terms of paths, so that it can be replayed in any release.

use std::{collections::HashMap, path::Path};

use anyhow::{Context, Result};
use bytes::Bytes;
use forebay_proto::nfs4::{Op, OpReply, Status};

use crate::distance::recording::{Step, follow};

#[derive(Debug)]
pub(super) enum Action {
    Open,
    Read {
        offset: u64,
        count: u32,
        /// Of the whole file.
        content: Bytes,
    },
    Close,
    /// Any other call: what follows its PUTFH, and its recorded status.
    Call(Vec<Op>, Status),
}

/// Each action, with the path that it applies to. That is empty for the release's directory, or begins with a slash.
#[derive(Debug)]
pub(super) struct Import(pub(super) Vec<(String, Action)>);

impl Import {
    /// `steps` begin with the lookup of the directory `packages`.
    pub(super) fn new(packages: &Path, steps: &[Step]) -> Result<Self> {
        let (first, steps) = steps.split_first().context("the recording is empty")?;
        let root = first.results.iter().find_map(|result| match result {
            OpReply::GetFh(Ok(found)) => Some((found.handle.clone(), String::new())),
            _ => None,
        });
        let (mut paths, mut actions) = (root.into_iter().collect::<HashMap<_, _>>(), Vec::new());
        let mut contents = HashMap::new();
        for step in steps {
            let [Op::PutFh(put), ops @ ..] = &step.ops[..] else { continue };
            let Some(path) = paths.get(&put.handle).cloned() else { continue };
            let reached = follow(path.clone(), step, &mut paths);
            let status = step.results.last().map_or(Status::Ok, OpReply::status);
            let action = ops.iter().find_map(|op| match op {
                Op::Open(_) if status == Status::Ok => Some(Ok(Action::Open)),
                Op::Close(_) => Some(Ok(Action::Close)),
                Op::Read(read) | Op::ReadPlus(read) => {
                    Some(content(packages, &path, &mut contents).map(|content| Action::Read {
                        offset: read.offset,
                        count: read.count,
                        content,
                    }))
                }
                _ => None,
            });
            actions.push(
                action.transpose()?.map_or((path, Action::Call(ops.to_vec(), status)), |action| (reached, action)),
            );
        }
        Ok(Self(actions))
    }
}

fn content(packages: &Path, path: &str, known: &mut HashMap<String, Bytes>) -> Result<Bytes> {
    if !known.contains_key(path) {
        let read = std::fs::read(packages.join(path.trim_start_matches('/')));
        known.insert(path.into(), read.with_context(|| format!("{path} of the recording"))?.into());
    }
    Ok(known[path].clone())
}

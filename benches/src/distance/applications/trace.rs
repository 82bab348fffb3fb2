//! A job's files and calls as text, in the format that `node/cache/tests/cache/applications` describes.

use std::{collections::HashMap, fmt::Write as _, path::Path};

use anyhow::Result;
use forebay_proto::nfs4::{Op, OpReply, ops::open::OpenClaim};

use crate::distance::recording::{Step, follow};

/// `steps` begin with the lookup of the directory `tree`.
pub(super) fn of(tree: &Path, steps: &[Step]) -> Result<String> {
    let (mut text, mut paths) = (String::new(), HashMap::new());
    list(tree, ".", &mut text)?;
    let root = steps.iter().flat_map(|step| &step.results).find_map(|result| match result {
        OpReply::GetFh(Ok(found)) => Some((found.handle.clone(), String::from("."))),
        _ => None,
    });
    paths.extend(root);
    // The filehandles that have been returned since the client last had no call in flight.
    let mut recent = HashMap::new();
    for step in steps.iter().skip(1) {
        let [Op::PutFh(put), ops @ ..] = &step.ops[..] else { continue };
        let Some(path) = paths.get(&put.handle).cloned() else { continue };
        // Replies can come in another order in a replay, and a call cannot precede its filehandle.
        let beside = if recent.contains_key(&put.handle) { 0 } else { step.beside };
        if beside == 0 {
            recent.clear();
        }
        follow(path.clone(), step, &mut paths);
        follow(path.clone(), step, &mut recent);
        let below = |name: &[u8]| format!("{path}/{}", name.escape_ascii());
        let call = ops.iter().find_map(|op| match op {
            Op::Lookup(lookup) => Some(format!("lookup {}", below(&lookup.name))),
            Op::Open(open) => Some(match &open.claim {
                OpenClaim::Null(name) => format!("open {}", below(name)),
                _ => format!("reopen {path}"),
            }),
            Op::Read(read) | Op::ReadPlus(read) => Some(format!("read {path} {} {}", read.offset, read.count)),
            Op::ReadDir(_) => Some(format!("list {path}")),
            Op::Access(_) => Some(format!("access {path}")),
            _ => None,
        });
        let other = || if matches!(ops, [Op::GetAttr(_)]) { format!("getattr {path}") } else { String::from("state") };
        writeln!(text, "{beside} {}", call.unwrap_or_else(other))?;
    }
    Ok(text.replace(" ./", " "))
}

fn list(directory: &Path, path: &str, text: &mut String) -> Result<()> {
    let mut entries = std::fs::read_dir(directory)?.collect::<Result<Vec<_>, _>>()?;
    entries.sort_by_key(std::fs::DirEntry::file_name);
    for entry in entries {
        let (path, metadata) = (format!("{path}/{}", entry.file_name().display()), entry.metadata()?);
        match metadata.is_dir() {
            true => list(&entry.path(), &path, text)?,
            false => writeln!(text, "file {path} {}", metadata.len())?,
        }
    }
    Ok(())
}

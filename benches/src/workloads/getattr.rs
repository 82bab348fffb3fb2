//! GETATTR workload on one file, or on each file of a directory in turn. It requests the attributes that Linux does.

use anyhow::{Result, bail};
use forebay_proto::nfs4::{Attributes, Bitmap, FileType, Op, OpReply, ops::getattr::GetAttrArgs};

use super::{Completion, Issue, Setup, Workload, files};
use crate::{
    client::{FileInfo, putfh},
    wire::{Calls, Reply, encode},
};

#[derive(Debug)]
pub struct Getattr {
    files: Vec<FileInfo>,
    bodies: Vec<Vec<u8>>,
    next: usize,
    in_flight: Vec<usize>,
}

impl Getattr {
    pub fn new(setup: Setup<'_>) -> Result<Self> {
        let found = setup.client.resolve(setup.path)?;
        let files = match found.attributes.kind {
            Some(FileType::Directory) => files(setup.client, setup.path)?.1,
            _ => vec![found],
        };
        let getattr = Op::GetAttr(GetAttrArgs { attributes: Bitmap::LINUX_DEFAULT });
        let bodies = files.iter().map(|file| encode(&[putfh(&file.handle), getattr.clone()])).collect();
        Ok(Self { files, bodies, next: 0, in_flight: vec![0; setup.depth as usize] })
    }
}

impl Workload for Getattr {
    fn warm_units(&self) -> u64 {
        self.files.len() as u64
    }

    fn next(&mut self, slot: u32, may_start: bool, calls: &mut Calls) -> Issue {
        if !may_start {
            return Issue::Nothing;
        }
        let file = self.next;
        self.next = (file + 1) % self.files.len();
        self.in_flight[slot as usize] = file;
        calls.send(slot, 2, &[&self.bodies[file]]);
        Issue::Started
    }

    fn reply(&mut self, _slot: u32, _reply: &Reply<'_>) -> Result<Completion> {
        Ok(Completion { units: 1, bytes: 0, finished: true })
    }

    fn check(&mut self, slot: u32, results: &[OpReply]) -> Result<()> {
        let [OpReply::PutFh(Ok(())), OpReply::GetAttr(Ok(fattr))] = results else {
            bail!("GETATTR: unexpected results")
        };
        let expected = &self.files[self.in_flight[slot as usize]].attributes;
        check_attributes(fattr, expected)
    }
}

/// Checks that all requested attributes are present and belong to the expected file.
pub fn check_attributes(fattr: &forebay_proto::nfs4::Fattr, expected: &Attributes) -> Result<()> {
    if fattr.mask != Bitmap::LINUX_DEFAULT {
        bail!("GETATTR: requested attributes are missing: {:?}", fattr.mask);
    }
    let Ok(attributes) = Attributes::from_fattr(fattr) else { bail!("GETATTR: cannot decode the attributes") };
    let actual = (attributes.kind, attributes.size, attributes.fileid);
    if actual != (expected.kind, expected.size, expected.fileid) {
        bail!("GETATTR: {actual:?} belongs to another file");
    }
    Ok(())
}

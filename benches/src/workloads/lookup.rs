//! LOOKUP of each name of a directory in turn: SEQUENCE, PUTFH, LOOKUP, GETFH, ACCESS, GETATTR of what Linux asks for.

use anyhow::{Result, bail};
use forebay_proto::nfs4::{
    Bitmap, Op, OpReply, access,
    ops::{access::AccessArgs, getattr::GetAttrArgs, lookup::LookupArgs},
};

use super::{Completion, Issue, Setup, Workload, files, getattr::check_attributes};
use crate::{
    client::{FileInfo, putfh},
    wire::{Calls, Reply, encode},
};

/// The access rights that Linux requests for a file.
const ACCESS_MASK: u32 = access::READ | access::MODIFY | access::EXTEND | access::EXECUTE;

#[derive(Debug)]
pub struct Lookup {
    files: Vec<FileInfo>,
    /// PUTFH of the directory.
    directory: Vec<u8>,
    /// LOOKUP of each name and what follows it.
    bodies: Vec<Vec<u8>>,
    next: usize,
    in_flight: Vec<usize>,
}

impl Lookup {
    pub fn new(setup: Setup<'_>) -> Result<Self> {
        let (directory, files) = files(setup.client, setup.path)?;
        let body = |file: &FileInfo| {
            encode(&[
                Op::Lookup(LookupArgs { name: file.name.clone() }),
                Op::GetFh(()),
                Op::Access(AccessArgs { access: ACCESS_MASK }),
                Op::GetAttr(GetAttrArgs { attributes: Bitmap::LINUX_DEFAULT }),
            ])
        };
        let bodies = files.iter().map(body).collect();
        let directory = encode(&[putfh(&directory.handle)]);
        Ok(Self { files, directory, bodies, next: 0, in_flight: vec![0; setup.depth as usize] })
    }
}

impl Workload for Lookup {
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
        calls.send(slot, 5, &[&self.directory, &self.bodies[file]]);
        Issue::Started
    }

    fn reply(&mut self, _slot: u32, _reply: &Reply<'_>) -> Result<Completion> {
        Ok(Completion { units: 1, bytes: 0, finished: true })
    }

    fn check(&mut self, slot: u32, results: &[OpReply]) -> Result<()> {
        let [
            _,
            OpReply::Lookup(Ok(())),
            OpReply::GetFh(Ok(got)),
            OpReply::Access(Ok(rights)),
            OpReply::GetAttr(Ok(fattr)),
        ] = results
        else {
            bail!("LOOKUP: unexpected results");
        };
        let expected = &self.files[self.in_flight[slot as usize]];
        if rights.access & access::READ == 0 {
            bail!("ACCESS: read access denied to root");
        }
        if got.handle != expected.handle {
            bail!("GETFH: the filehandle differs from READDIR's");
        }
        check_attributes(fattr, &expected.attributes)
    }
}

//! READs of one page each, at random pages of a file.

use anyhow::{Result, bail};
use forebay_proto::nfs4::{FileHandle, Op, OpReply, Stateid, open, ops::read::ReadArgs};

use super::{Completion, Issue, Setup, Workload, file};
use crate::{
    client::{Client, putfh},
    pattern::{self, PAGE},
    wire::{Calls, Reply, encode},
};

#[derive(Debug)]
pub struct RandomRead {
    handle: FileHandle,
    stateid: Stateid,
    /// PUTFH and READ, up to the offset.
    body: Vec<u8>,
    pages: u64,
    random: fastrand::Rng,
    /// The offset each slot reads.
    reading: Vec<u64>,
    verify: bool,
}

impl RandomRead {
    pub fn new(setup: Setup<'_>) -> Result<Self> {
        let (directory, file) = file(setup.client, setup.path)?;
        let pages = file.attributes.size.unwrap_or(0) / PAGE as u64;
        if pages == 0 {
            bail!("{}: shorter than 4 KiB", setup.path);
        }
        let stateid = setup.client.open(&directory.handle, &file.name, open::ACCESS_READ)?;
        let read = ReadArgs { stateid: Stateid { seqid: 0, ..stateid }, offset: 0, count: PAGE as u32 };
        let mut body = encode(&[putfh(&file.handle), Op::Read(read)]);
        body.truncate(body.len() - 12);
        // Each connection has its own sequence, which is the same in every run.
        let random = fastrand::Rng::with_seed(setup.share.0);
        let reading = vec![0; setup.depth as usize];
        Ok(Self { handle: file.handle, stateid, body, pages, random, reading, verify: setup.verify })
    }
}

impl Workload for RandomRead {
    fn warm_units(&self) -> u64 {
        // Read enough pages for the server's caches to reach a steady state.
        self.pages.min(16_384)
    }

    fn next(&mut self, slot: u32, may_start: bool, calls: &mut Calls) -> Issue {
        if !may_start {
            return Issue::Nothing;
        }
        let offset = self.random.u64(..self.pages) * PAGE as u64;
        self.reading[slot as usize] = offset;
        calls.send(slot, 2, &[&self.body, &offset.to_be_bytes(), &(PAGE as u32).to_be_bytes()]);
        Issue::Started
    }

    fn reply(&mut self, slot: u32, reply: &Reply<'_>) -> Result<Completion> {
        let (_, length) = reply.read()?;
        if length as usize != PAGE {
            bail!("READ at {}: {length} bytes", self.reading[slot as usize]);
        }
        Ok(Completion { units: 1, bytes: PAGE as u64, finished: true })
    }

    fn check(&mut self, slot: u32, results: &[OpReply]) -> Result<()> {
        let [OpReply::PutFh(Ok(())), OpReply::Read(Ok(read))] = results else { bail!("READ: unexpected results") };
        match pattern::first_difference(self.reading[slot as usize], &read.data) {
            Some(at) if self.verify => bail!("READ: wrong data at or after byte {at}"),
            _ => Ok(()),
        }
    }

    fn finish(&mut self, client: &mut Client) -> Result<()> {
        client.close(&self.handle, self.stateid)
    }
}

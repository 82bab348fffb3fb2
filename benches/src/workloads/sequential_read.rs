//! Reads this connection's share of a file sequentially and repeatedly, with 1 MiB READ or READ_PLUS calls.

use anyhow::{Result, bail};
use forebay_proto::nfs4::{FileHandle, Op, Stateid, open, ops::read::ReadArgs};

use super::{BLOCK, Completion, Issue, Setup, Workload, file, region};
use crate::{
    client::{Client, putfh},
    pattern,
    wire::{Calls, READ_DATA, Reply, encode},
};

/// Size of the READ_PLUS segment header before the data: content type, offset and length.
const BEFORE_DATA: u64 = 16;

#[derive(Debug)]
pub struct SequentialRead {
    handle: FileHandle,
    stateid: Stateid,
    /// PUTFH and READ, up to the offset.
    body: Vec<u8>,
    blocks: std::ops::Range<u64>,
    next: u64,
    /// The block each slot reads.
    reading: Vec<u64>,
    verify: bool,
    /// Whether it is READ_PLUS.
    plus: bool,
}

impl SequentialRead {
    pub fn new(setup: Setup<'_>, plus: bool) -> Result<Self> {
        let (directory, file) = file(setup.client, setup.path)?;
        let blocks = region(file.attributes.size.unwrap_or(0) / BLOCK, setup.share);
        if blocks.is_empty() {
            bail!("{}: shorter than 1 MiB for each connection", setup.path);
        }
        let stateid = setup.client.open(&directory.handle, &file.name, open::ACCESS_READ)?;
        // Like Linux, use seqid 0, which means the current state.
        let read = ReadArgs { stateid: Stateid { seqid: 0, ..stateid }, offset: 0, count: BLOCK as u32 };
        let mut body = encode(&[putfh(&file.handle), if plus { Op::ReadPlus(read) } else { Op::Read(read) }]);
        body.truncate(body.len() - 12);
        let reading = vec![0; setup.depth as usize];
        let next = blocks.start;
        Ok(Self { handle: file.handle, stateid, body, blocks, next, reading, verify: setup.verify, plus })
    }
}

impl Workload for SequentialRead {
    fn warm_units(&self) -> u64 {
        self.blocks.end - self.blocks.start
    }

    fn next(&mut self, slot: u32, may_start: bool, calls: &mut Calls) -> Issue {
        if !may_start {
            return Issue::Nothing;
        }
        let block = self.next;
        self.next = if block + 1 == self.blocks.end { self.blocks.start } else { block + 1 };
        self.reading[slot as usize] = block;
        let offset = (block * BLOCK).to_be_bytes();
        calls.send(slot, 2, &[&self.body, &offset, &(BLOCK as u32).to_be_bytes()]);
        Issue::Started
    }

    fn reply(&mut self, slot: u32, reply: &Reply<'_>) -> Result<Completion> {
        // For READ_PLUS, this field is the segment count. Expect one segment, in a reply long enough to be data.
        let (_, length) = reply.read()?;
        let is_complete =
            if self.plus { length == 1 && reply.record.len() == READ_DATA } else { u64::from(length) == BLOCK };
        if !is_complete {
            bail!("READ of block {}: {length} bytes", self.reading[slot as usize]);
        }
        Ok(Completion { units: 1, bytes: BLOCK, finished: true })
    }

    fn check_data(&mut self, slot: u32, position: u64, bytes: &[u8]) -> Result<()> {
        let before = if self.plus { BEFORE_DATA } else { 0 };
        let bytes = &bytes[bytes.len().min(before.saturating_sub(position) as usize)..];
        let offset = self.reading[slot as usize] * BLOCK + position.saturating_sub(before);
        match pattern::first_difference(offset, bytes) {
            Some(at) if self.verify => bail!("READ: wrong data at or after byte {at}"),
            _ => Ok(()),
        }
    }

    fn finish(&mut self, client: &mut Client) -> Result<()> {
        client.close(&self.handle, self.stateid)
    }
}

//! Reads small files as Linux does, in three calls per file: OPEN with GETFH, ACCESS and GETATTR, then READ, then
//! CLOSE. Each slot has its own open-owner.

use anyhow::{Result, anyhow, bail};
use forebay_proto::nfs4::{
    Bitmap, Op, OpNumber, OpReply, access, open,
    ops::{access::AccessArgs, getattr::GetAttrArgs, lookup::LookupArgs},
};

use super::{Completion, Issue, Setup, Workload, files};
use crate::{
    client::{FileInfo, open_op, owner, putfh},
    pattern,
    wire::{AFTER_PUTFH, Calls, Cursor, Reply, encode},
};

/// What a slot does next, or waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Open,
    Read,
    Close,
}

/// One slot's file.
#[derive(Clone, Debug)]
struct Slot {
    step: Step,
    file: usize,
    /// PUTFH of the directory and OPEN, up to the name.
    open: Vec<u8>,
    /// PUTFH of the open file.
    putfh: Vec<u8>,
    stateid: [u8; 16],
}

#[derive(Debug)]
pub struct OpenReadClose {
    files: Vec<FileInfo>,
    /// OPEN's name, GETFH, ACCESS, GETATTR.
    names: Vec<Vec<u8>>,
    next: usize,
    slots: Vec<Slot>,
    verify: bool,
}

impl OpenReadClose {
    pub fn new(setup: Setup<'_>) -> Result<Self> {
        let (directory, files) = files(setup.client, setup.path)?;
        if let Some(large) = files.iter().find(|file| file.attributes.size.unwrap_or(0) > 64 << 10) {
            bail!("{}: {:?} is larger than 64 KiB", setup.path, large.name);
        }
        let rest = encode(&[
            Op::GetFh(()),
            Op::Access(AccessArgs { access: access::READ }),
            Op::GetAttr(GetAttrArgs { attributes: Bitmap::LINUX_DEFAULT }),
        ]);
        let name = |file: &FileInfo| {
            // Reuse LOOKUP's encoding of the name, which is also OPEN's last argument.
            let lookup = encode(&[Op::Lookup(LookupArgs { name: file.name.clone() })]);
            [&lookup[4..], &rest].concat()
        };
        let slot = |number| {
            let op = open_op(owner(setup.client.clientid, number), &Default::default(), open::ACCESS_READ);
            let mut open = encode(&[putfh(&directory.handle), op]);
            // Remove the empty name's length field.
            open.truncate(open.len() - 4);
            Slot { step: Step::Open, file: 0, open, putfh: Vec::new(), stateid: [0; 16] }
        };
        let names = files.iter().map(name).collect();
        let slots = (0..setup.depth).map(slot).collect();
        Ok(Self { files, names, next: 0, slots, verify: setup.verify })
    }

    fn size(&self, file: usize) -> u32 {
        self.files[file].attributes.size.unwrap_or(0) as u32
    }
}

/// The stateid of OPEN's result and the handle of GETFH's after it.
fn parse_open<'a>(cursor: &mut Cursor<'a>) -> Option<([u8; 16], &'a [u8])> {
    let stateid = cursor.take(16)?.try_into().ok()?;
    // change_info4 and the flags.
    cursor.take(4 + 8 + 8 + 4)?;
    cursor.skip_words()?;
    match cursor.u32()? {
        0 => {}
        // OPEN_DELEGATE_NONE_EXT has a reason code, and two of the reasons carry a boolean.
        3 => {
            if matches!(cursor.u32()?, 1 | 2) {
                cursor.u32()?;
            }
        }
        _ => return None,
    }
    if cursor.u32()? != OpNumber::GetFh as u32 || cursor.u32()? != 0 {
        return None;
    }
    Some((stateid, cursor.opaque()?))
}

fn encode_putfh(into: &mut Vec<u8>, handle: &[u8]) {
    into.clear();
    into.extend_from_slice(&(OpNumber::PutFh as u32).to_be_bytes());
    into.extend_from_slice(&(handle.len() as u32).to_be_bytes());
    into.extend_from_slice(handle);
    into.resize(into.len().next_multiple_of(4), 0);
}

impl Workload for OpenReadClose {
    fn warm_units(&self) -> u64 {
        self.files.len() as u64
    }

    fn next(&mut self, slot: u32, may_start: bool, calls: &mut Calls) -> Issue {
        let state = &mut self.slots[slot as usize];
        match state.step {
            Step::Open if !may_start => Issue::Nothing,
            Step::Open => {
                state.file = self.next;
                self.next = (self.next + 1) % self.files.len();
                calls.send(slot, 5, &[&state.open, &self.names[state.file]]);
                Issue::Started
            }
            Step::Read => {
                // Opcode, stateid with seqid 0, offset 0 and count.
                let number = (OpNumber::Read as u32).to_be_bytes();
                let file = state.file;
                let count = self.files[file].attributes.size.unwrap_or(0) as u32;
                let parts: [&[u8]; 6] =
                    [&state.putfh, &number, &[0; 4], &state.stateid[4..], &[0; 8], &count.to_be_bytes()];
                calls.send(slot, 2, &parts);
                Issue::Continued
            }
            Step::Close => {
                let number = (OpNumber::Close as u32).to_be_bytes();
                calls.send(slot, 2, &[&state.putfh, &number, &[0; 4], &state.stateid]);
                Issue::Continued
            }
        }
    }

    fn reply(&mut self, slot: u32, reply: &Reply<'_>) -> Result<Completion> {
        let size = self.size(self.slots[slot as usize].file);
        let state = &mut self.slots[slot as usize];
        match state.step {
            Step::Open => {
                let mut cursor = reply.cursor(AFTER_PUTFH + 8)?;
                let (stateid, handle) = parse_open(&mut cursor)
                    .ok_or_else(|| anyhow!("OPEN: unrequested delegation, or undecodable result"))?;
                state.stateid = stateid;
                encode_putfh(&mut state.putfh, handle);
                state.step = Step::Read;
                Ok(Completion::default())
            }
            Step::Read => {
                let (_, length) = reply.read()?;
                if length != size {
                    bail!("READ of a file of {size} bytes: {length} bytes");
                }
                state.step = Step::Close;
                Ok(Completion { units: 0, bytes: u64::from(length), finished: false })
            }
            Step::Close => {
                state.step = Step::Open;
                Ok(Completion { units: 1, bytes: 0, finished: true })
            }
        }
    }

    fn check(&mut self, _slot: u32, results: &[OpReply]) -> Result<()> {
        match results {
            [_, OpReply::Open(Ok(_)), OpReply::GetFh(Ok(_)), OpReply::Access(Ok(rights)), OpReply::GetAttr(Ok(_))] => {
                if rights.access & access::READ == 0 {
                    bail!("ACCESS: read access denied to root");
                }
            }
            [_, OpReply::Read(Ok(read))] => {
                if self.verify && pattern::first_difference(0, &read.data).is_some() {
                    bail!("READ: wrong data");
                }
                if !read.eof {
                    bail!("READ of a whole file: eof is not set");
                }
            }
            [_, OpReply::Close(Ok(_))] => {}
            _ => bail!("OPEN, READ, CLOSE: unexpected results"),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use forebay_proto::{
        nfs4::{
            Bitmap, ChangeInfo, FileHandle, Stateid,
            ops::{
                getfh::GetFhOk,
                open::{NoDelegation, OpenDelegation, OpenOk},
            },
        },
        xdr::{Writer, Xdr},
    };

    use super::*;

    #[test]
    fn open_reply_is_parsed_for_every_kind_of_no_delegation() {
        let kinds = [
            OpenDelegation::None,
            OpenDelegation::NoneExtended(NoDelegation::NotWanted),
            OpenDelegation::NoneExtended(NoDelegation::Contention(true)),
            OpenDelegation::NoneExtended(NoDelegation::Resource(false)),
        ];
        for delegation in kinds {
            let ok = OpenOk {
                stateid: Stateid { seqid: 1, other: [5; 12] },
                change: ChangeInfo::default(),
                flags: 4,
                attributes_set: Bitmap::of(&[forebay_proto::nfs4::Attr::Mode]),
                delegation,
            };
            let mut writer = Writer::new();
            ok.encode(&mut writer);
            OpReply::GetFh(Ok(GetFhOk { handle: FileHandle::new(vec![8; 27]).unwrap() })).encode(&mut writer);
            let bytes = writer.finish().to_bytes();
            let (stateid, handle) = parse_open(&mut Cursor::new(&bytes, 0).unwrap()).unwrap();
            assert_eq!((stateid[..4].to_vec(), handle), (vec![0, 0, 0, 1], &[8; 27][..]));
        }
    }

    #[test]
    fn hand_encoded_putfh_matches_the_codec() {
        for length in [0, 1, 27, 28, 128] {
            let handle = FileHandle::new(vec![6; length]).unwrap();
            let mut bytes = Vec::new();
            encode_putfh(&mut bytes, &handle);
            assert_eq!(bytes, encode(&[putfh(&handle)]));
        }
    }
}

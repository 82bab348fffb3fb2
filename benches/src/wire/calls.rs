//! Encodes the calls of a session, and tracks each slot's sequence ID and outstanding XID.

use std::{ops::Range, sync::Arc};

use forebay_proto::{
    nfs4::Op,
    xdr::{Writer, Xdr},
};

use super::{Head, Output};

/// The low 16 bits of an XID hold the slot index.
const SLOT_MASK: u32 = 0xffff;

/// The calling side of a session.
#[derive(Debug)]
pub struct Calls {
    head: Head,
    /// The session slot that corresponds to local slot 0.
    first_slot: u32,
    /// Each slot's last sequence ID.
    sequences: Vec<u32>,
    /// Each slot's last XID.
    xids: Vec<u32>,
    /// Number of operations after SEQUENCE in each slot's last call.
    operations: Vec<u32>,
    generation: u32,
    /// Calls that have not been sent yet.
    pub output: Output,
}

impl Calls {
    /// Creates one slot for each entry of `sequences`, which holds the slot's last sequence ID.
    pub fn new(head: Head, first_slot: u32, sequences: Vec<u32>, payload: Arc<[u8]>) -> Self {
        let (xids, operations) = (vec![0; sequences.len()], vec![0; sequences.len()]);
        Self { head, first_slot, sequences, xids, operations, generation: 0x1000, output: Output::new(payload) }
    }

    /// Queues a call of SEQUENCE followed by the `operations` encoded in `body`.
    pub fn send(&mut self, slot: u32, operations: u32, body: &[&[u8]]) {
        self.send_with(slot, operations, body, 0..0);
    }

    /// Like [`Calls::send`], but the last operation ends with a slice of the shared payload, whose length must be a
    /// multiple of four.
    pub fn send_with(&mut self, slot: u32, operations: u32, body: &[&[u8]], payload: Range<usize>) {
        self.generation = (self.generation + 1) & SLOT_MASK;
        let xid = self.generation << 16 | slot;
        self.xids[slot as usize] = xid;
        self.operations[slot as usize] = operations;
        let sequence = &mut self.sequences[slot as usize];
        *sequence = sequence.wrapping_add(1);
        let (head, sequence, slot) = (&self.head, *sequence, self.first_slot + slot);
        self.output.push_encoded(|out| {
            let start = head.begin(out, xid, slot, sequence, operations);
            body.iter().for_each(|part| out.extend_from_slice(part));
            Head::end(out, start, payload.len());
        });
        if !payload.is_empty() {
            self.output.push_shared(payload);
        }
    }

    /// Returns the number of operations after SEQUENCE in a slot's last call.
    pub fn operations(&self, slot: u32) -> u32 {
        self.operations[slot as usize]
    }

    /// Returns a slot's last sequence ID.
    pub fn sequence(&self, slot: u32) -> u32 {
        self.sequences[slot as usize]
    }

    /// The slot that waits for the reply with this transaction id.
    pub fn slot_of(&self, xid: u32) -> Option<u32> {
        let slot = xid & SLOT_MASK;
        (self.xids.get(slot as usize) == Some(&xid)).then_some(slot)
    }
}

/// Encodes operations for a call's body.
pub fn encode(ops: &[Op]) -> Vec<u8> {
    let mut writer = Writer::new();
    ops.iter().for_each(|op| op.encode(&mut writer));
    writer.finish().to_bytes().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;
    use forebay_proto::{nfs4::SessionId, rpc::Credential};

    #[test]
    fn slot_matches_only_its_outstanding_xid() {
        let head = Head::new(&Credential::None, 1, SessionId([0; 16]), 3);
        let mut calls = Calls::new(head, 0, vec![4, 0, 0], Arc::from([]));
        calls.send(2, 0, &[]);
        let first = calls.xids[2];
        assert_eq!(calls.slot_of(first), Some(2));
        calls.send(2, 0, &[]);
        assert_eq!(calls.slot_of(first), None);
        assert_eq!(calls.slot_of(calls.xids[2]), Some(2));
        assert_eq!(calls.slot_of(7), None);
        assert_eq!(calls.sequences, [4, 0, 2]);
    }
}

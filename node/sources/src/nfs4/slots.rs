//! The slot tables of a client's sessions (RFC 8881 §2.10.6). They never wait: the scheduler limits concurrency.
//!
//! A slot carries one call at a time. Its sequence ID advances only when the server is known to have consumed it.

use forebay_proto::nfs4::SessionId;

const SLOTS_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    /// The last sequence the server has seen.
    sequence: u32,
    busy: bool,
}

/// A slot taken for one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SlotUse {
    pub session: SessionId,
    /// Its number.
    pub slot: u32,
    /// The sequence to send.
    pub sequence: u32,
}

#[derive(Debug)]
struct Table {
    session: SessionId,
    slots: Vec<Slot>,
    /// The number of slots that the server wants this client to use.
    target: usize,
    granted: usize,
}

impl Table {
    /// Takes the lowest or the highest free slot below `end`.
    fn take(&mut self, end: usize, is_highest: bool) -> Option<SlotUse> {
        let mut free = self.slots[..end].iter_mut().enumerate().filter(|(_, slot)| !slot.busy);
        let (index, slot) = if is_highest { free.next_back() } else { free.next() }?;
        slot.busy = true;
        Some(SlotUse { session: self.session, slot: index as u32, sequence: slot.sequence.wrapping_add(1) })
    }
}

#[derive(Debug, Default)]
pub(super) struct Slots(Vec<Table>);

impl Slots {
    /// Adds a session with as many slots as the server granted.
    pub fn add(&mut self, session: SessionId, granted: u32) {
        let target = (granted as usize).clamp(1, SLOTS_MAX);
        self.0.push(Table { session, slots: vec![Slot::default(); target], target, granted: target });
    }

    /// Takes a free slot. It is beyond the server's target only if that was lowered since the call was admitted.
    ///
    /// A call that `has_queued` takes the highest. Linux's server raises its target only when that one is used, and the
    /// scheduler keeps some slots free for lookups.
    pub fn take(&mut self, has_queued: bool) -> Option<SlotUse> {
        let within_target = self.0.iter_mut().find_map(|table| table.take(table.target, has_queued));
        within_target.or_else(|| self.0.iter_mut().find_map(|table| table.take(table.slots.len(), false)))
    }

    /// Releases a slot. `advanced`: the server has consumed its sequence ID.
    pub fn release(&mut self, taken: SlotUse, advanced: bool) {
        if let Some(slot) = self.table(taken.session).and_then(|table| table.slots.get_mut(taken.slot as usize)) {
            slot.busy = false;
            if advanced {
                slot.sequence = taken.sequence;
            }
        }
    }

    /// Lowers the target to below a slot that the server has withdrawn. If it grants the slot again, that starts afresh.
    pub fn retire(&mut self, taken: SlotUse) {
        let Some(table) = self.table(taken.session) else { return };
        table.target = table.target.min(taken.slot.max(1) as usize);
        if let Some(slot) = table.slots.get_mut(taken.slot as usize) {
            *slot = Slot::default();
        }
    }

    /// Applies the server's target for a session's highest slot ID. Returns whether it has changed.
    pub fn set_target(&mut self, session: SessionId, highest: u32) -> bool {
        self.table(session).is_some_and(|table| {
            let target = (highest as usize).saturating_add(1).min(SLOTS_MAX);
            table.slots.resize(target.max(table.slots.len()), Slot::default());
            std::mem::replace(&mut table.target, target) != target
        })
    }

    /// `sa_highest_slotid`: a session's highest slot in use.
    pub fn highest_busy(&mut self, session: SessionId) -> u32 {
        self.table(session).and_then(|table| table.slots.iter().rposition(|slot| slot.busy)).unwrap_or(0) as u32
    }

    /// The number of slots that the server wants this client to use.
    pub fn usable(&self) -> usize {
        self.0.iter().map(|table| table.target).sum()
    }

    /// Whether the server has asked for fewer slots than it granted.
    pub fn is_throttled(&self) -> bool {
        self.0.iter().any(|table| table.target < table.granted)
    }

    pub fn sessions(&self) -> Vec<SessionId> {
        self.0.iter().map(|table| table.session).collect()
    }

    fn table(&mut self, session: SessionId) -> Option<&mut Table> {
        self.0.iter_mut().find(|table| table.session == session)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SESSIONS: [SessionId; 2] = [SessionId([1; 16]), SessionId([2; 16])];

    #[test]
    fn sequence_id_advances_only_if_the_server_advanced_it() {
        let (mut slots, session) = (Slots::default(), SESSIONS[0]);
        slots.add(session, 2);
        let one = slots.take(false).unwrap();
        assert_eq!(one, SlotUse { session, slot: 0, sequence: 1 });
        assert_eq!((slots.take(false).unwrap().slot, slots.take(false), slots.highest_busy(session)), (1, None, 1));
        slots.release(one, false);
        let again = slots.take(false).unwrap();
        assert_eq!(again, one);
        slots.release(again, true);
        assert_eq!(slots.take(false).unwrap(), SlotUse { session, slot: 0, sequence: 2 });
    }

    #[test]
    fn queued_calls_make_a_linux_server_raise_its_target_beyond_the_grant() {
        let (mut slots, session) = (Slots::default(), SESSIONS[0]);
        slots.add(session, 8);
        slots.set_target(session, 0);
        for has_queued in [false, false, true, true].repeat(10) {
            let taken = slots.take(has_queued).unwrap();
            slots.release(taken, true);
            if taken.slot as usize + 1 == slots.usable() {
                slots.set_target(session, taken.slot + 1);
            }
        }
        assert!(slots.usable() > 20 && !slots.is_throttled(), "{} slots", slots.usable());
    }

    /// An admitted call always finds a free slot within its session's target, for any sequence of targets and calls.
    #[test]
    fn permits_and_slots_stay_in_step() {
        let seed = 0x0051_0751_u64;
        println!("seed {seed:#x}");
        let mut random = fastrand::Rng::with_seed(seed);
        let (mut slots, mut held, mut highest) = (Slots::default(), Vec::new(), [7, 7]);
        SESSIONS.into_iter().for_each(|session| slots.add(session, 8));
        for step in 0..20_000 {
            match random.usize(..3) {
                0 if held.len() < slots.usable() => {
                    let taken =
                        slots.take(random.bool()).unwrap_or_else(|| panic!("step {step}: a permit and no slot"));
                    assert!(taken.slot <= highest[usize::from(taken.session == SESSIONS[1])], "step {step}");
                    assert!(!held.contains(&taken), "step {step}");
                    held.push(taken);
                }
                1 if !held.is_empty() => slots.release(held.swap_remove(random.usize(..held.len())), true),
                _ => {
                    let index = random.usize(..2);
                    highest[index] = random.u32(..12);
                    slots.set_target(SESSIONS[index], highest[index]);
                }
            }
        }
    }
}

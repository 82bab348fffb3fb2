//! A session's slot table (RFC 8881 §2.10.6). It never waits: the caller's semaphore limits concurrency.
//!
//! A slot carries one call at a time. Its sequence ID advances only when the server is known to have consumed it.
//! Available permits plus busy slots never exceed the number of slots.

#[derive(Clone, Copy, Debug)]
struct Slot {
    /// The last sequence the server has seen.
    sequence: u32,
    busy: bool,
}

/// A slot taken for one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SlotUse {
    /// Its number.
    pub slot: u32,
    /// The sequence to send.
    pub sequence: u32,
}

/// The slot table. The caller's semaphore must start with one permit per slot.
#[derive(Debug)]
pub(super) struct Slots {
    slots: Vec<Slot>,
    usable: usize,
    /// Permits to withhold as slots are released, after the server lowered its target.
    debt: usize,
}

/// The adjustment that the caller must make to its semaphore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Permits {
    Keep,
    Add(usize),
    /// Remove up to this many free permits, and report the number to [`Slots::record_forgotten`].
    Forget(usize),
}

impl Slots {
    /// A table of as many slots as the server granted.
    pub fn new(count: usize) -> Self {
        let count = count.max(1);
        Self { slots: vec![Slot { sequence: 0, busy: false }; count], usable: count, debt: 0 }
    }

    /// Takes the lowest free slot. The caller must hold a permit.
    pub fn take(&mut self) -> Option<SlotUse> {
        let index = self.slots.iter().position(|slot| !slot.busy)?;
        let slot = &mut self.slots[index];
        slot.busy = true;
        Some(SlotUse { slot: index as u32, sequence: slot.sequence.wrapping_add(1) })
    }

    /// Releases a slot. `advanced`: the server has consumed its sequence ID.
    pub fn release(&mut self, taken: SlotUse, advanced: bool) -> Permits {
        if let Some(slot) = self.slots.get_mut(taken.slot as usize) {
            slot.busy = false;
            if advanced {
                slot.sequence = taken.sequence;
            }
        }
        if self.debt > 0 {
            self.debt -= 1;
            return Permits::Keep;
        }
        Permits::Add(1)
    }

    /// Applies the server's target for the highest slot ID.
    pub fn set_target(&mut self, highest: u32) -> Permits {
        let usable = (highest as usize).saturating_add(1).min(self.slots.len());
        let before = std::mem::replace(&mut self.usable, usable);
        if usable < before {
            return Permits::Forget(before - usable);
        }
        let more = usable - before;
        let paid = more.min(self.debt);
        self.debt -= paid;
        if more > paid { Permits::Add(more - paid) } else { Permits::Keep }
    }

    /// Records that `got` of `wanted` permits were removed. The rest are withheld as slots are released.
    pub fn record_forgotten(&mut self, wanted: usize, got: usize) {
        self.debt += wanted.saturating_sub(got);
    }

    /// `sa_highest_slotid`: the highest slot in use.
    pub fn highest_busy(&self) -> u32 {
        self.slots.iter().rposition(|slot| slot.busy).unwrap_or(0) as u32
    }

    pub fn len(&self) -> usize {
        self.slots.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_id_advances_only_if_the_server_advanced_it() {
        let mut slots = Slots::new(2);
        let one = slots.take().unwrap();
        assert_eq!((one, slots.take().unwrap().slot, slots.take()), (SlotUse { slot: 0, sequence: 1 }, 1, None));
        assert_eq!(slots.highest_busy(), 1);
        assert_eq!(slots.release(one, false), Permits::Add(1));
        let again = slots.take().unwrap();
        assert_eq!(again, one);
        slots.release(again, true);
        assert_eq!(slots.take().unwrap(), SlotUse { slot: 0, sequence: 2 });
    }

    /// A holder of a permit always finds a free slot, for any sequence of targets and calls.
    #[test]
    fn permits_and_slots_stay_in_step() {
        let seed = 0x0051_0751_u64;
        println!("seed {seed:#x}");
        let mut state = fastrand::Rng::with_seed(seed);
        let mut random = move |below: usize| state.usize(..below);
        let (mut slots, mut free, mut held) = (Slots::new(8), 8_usize, Vec::new());
        for step in 0..20_000 {
            let change = match random(3) {
                0 if free > 0 => {
                    free -= 1;
                    held.push(slots.take().unwrap_or_else(|| panic!("step {step}: a permit and no slot")));
                    Permits::Keep
                }
                1 if !held.is_empty() => slots.release(held.swap_remove(random(held.len())), true),
                _ => slots.set_target(random(12) as u32),
            };
            match change {
                Permits::Keep => {}
                Permits::Add(more) => free += more,
                Permits::Forget(wanted) => {
                    let got = wanted.min(free);
                    free -= got;
                    slots.record_forgotten(wanted, got);
                }
            }
            assert_eq!(free + held.len(), slots.usable + slots.debt, "step {step}");
        }
    }
}

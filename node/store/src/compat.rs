//! The names of earlier releases. Each module is re-exported where its items were.

use crate::{
    ram::{Evicted, Ram},
    store::index::Index,
};

impl Ram {
    #[doc(hidden)]
    #[deprecated(note = "use `finish_eviction`")]
    pub fn settle(&self, evicted: Evicted) -> u64 {
        self.finish_eviction(evicted)
    }
}

impl Index {
    #[doc(hidden)]
    #[deprecated(note = "use `belongs_to`")]
    pub fn is_of(&self, file: u128, export: u64) -> bool {
        self.belongs_to(file, export)
    }
}

pub mod root {
    #[deprecated(note = "use `ResidentChunk`")]
    pub type Held = crate::ResidentChunk;
    #[deprecated(note = "use `CONCURRENT_READS_MAX`")]
    pub const READS_AT_ONCE: usize = crate::CONCURRENT_READS_MAX;
}

pub mod key {
    #[deprecated(note = "use `ResidentChunk`")]
    pub type Held = crate::key::ResidentChunk;
}

pub mod ram {
    #[deprecated(note = "use `Evicted`")]
    pub type PushedOut = crate::ram::Evicted;
}

pub mod layout {
    #[deprecated(note = "use `SummaryEntry`")]
    pub type Placed = crate::store::layout::SummaryEntry;
}

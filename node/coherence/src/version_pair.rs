//! The subject of the messages about [inheritance](crate::coherence::Coherence::propose_inheritance).

use forebay_meta::state::FileKey;
use serde::{Deserialize, Serialize};

/// Version `to` of a file has the data of version `from`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inheritance {
    pub file: FileKey,
    pub from: u64,
    pub to: u64,
}

impl Inheritance {
    pub fn new(file: FileKey, from: u64, to: u64) -> Self {
        Self { file, from, to }
    }
}

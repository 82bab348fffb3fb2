//! What a volume is told of a client's call. A cache derives from it how old its answer may be.

use std::time::Instant;

use super::caching::Stateless;

/// A client's call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// Whatever has been requested from the source since this time is exact.
    pub began: Instant,
    pub purpose: Use,
    /// When the client last opened or asked for the file that it reads, if that is known.
    pub opened: Option<Instant>,
}

/// What a call needs an answer for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// What a client uses under a delegation, or the server for its own records.
    Held,
    /// Data of an open file, and the attributes and permissions that go with it.
    Data,
    /// Data that the client has read before in this open, so that it bypasses its own cache.
    Reread,
    /// Attributes, permissions or a name that accompany another operation.
    Attributes,
    /// Attributes, permissions or a name that are the subject of the call.
    Ask,
    Open,
    /// An open that may write. An append at an old size would overwrite data.
    OpenToWrite,
    /// The source's own answer, under every policy and also in an outage. Data is read as the caller.
    Exact,
}

impl Use {
    /// A call that begins now.
    pub fn now(self) -> Call {
        Call { began: Instant::now(), purpose: self, opened: None }
    }

    pub fn is_open(self) -> bool {
        matches!(self, Self::Open | Self::OpenToWrite)
    }
}

/// Who gets the objects in a listing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lister {
    /// When the client opened the directory. `None` if no client gets the attributes.
    pub opened: Option<Instant>,
    pub stateless: Option<Stateless>,
}

//! What an [expiry](crate::expiry) applies to.

use std::collections::{BTreeMap, HashMap, HashSet};

use forebay_meta::state::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The cached metadata that must be revalidated before its next use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Expiry {
    /// All of the export's.
    All,
    /// That of the export's directories, and so all names.
    Names,
    /// That of the objects with this file ID, under any filehandle and in any export.
    File(u64),
}

/// What each node that did not respond has yet to expire, by export. Nobody waits for such a node.
pub(crate) type Missed = Mutex<HashMap<NodeId, BTreeMap<String, HashSet<Expiry>>>>;

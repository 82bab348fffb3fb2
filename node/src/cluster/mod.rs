//! Re-exports of the cluster functionality of other crates.

pub use forebay_cache::heirs;
pub use forebay_cluster::*;
pub use forebay_server::cluster_state::{locks, replay_witness};
#[doc(hidden)]
pub use forebay_server::shared::duplicates;

//! What to prefetch, and the one budget that all mechanisms share. The predictors do no I/O and read no clock.
//!
//! The [prefetcher](crate::prefetcher) feeds them clients' operations and sends the requests for metadata and small
//! files. The data cache does the same for the chunks of large files.

pub(crate) mod activity;
pub(crate) mod allowance;
pub(crate) mod footprint;
pub(crate) mod history;
pub(crate) mod ledger;
pub(crate) mod marks;
pub(crate) mod open_pattern;
pub(crate) mod readahead;
pub(crate) mod series;
pub(crate) mod tree;

//! The caches of several nodes in one process, over one source. Requests go to file owners, each byte is fetched once,
//! and no node or network failure makes a node serve state from before an acknowledged mutation.

mod cancellation;
pub mod cluster;
mod delegation_clients;
mod delegations;
mod faults;
mod fetching;
mod growth;
mod histories;
mod inheritance;
mod links;
mod lookups;
mod outside_writers;
mod parts;
mod pnfs;
mod prefetch;
mod publishing;
mod ring_change;
mod unlinking;
mod visibility;
mod young_files;

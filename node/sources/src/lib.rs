//! The sources behind exports: local directories, NFSv4 and NFSv3 file servers, and throughput budgets for the latter.
//!
//! This crate has no caching policy and no access policy. Each call carries a user's credentials, and the source checks
//! that user's permissions.

mod adapter;
pub mod budget;
pub mod counters;
pub mod facts;
pub mod local;
pub mod metered;
pub mod nfs3;
pub mod nfs4;
mod resolve;
mod rpc;
mod simulated_flow;

pub use resolve::{Head, HeadLog, Member};
pub use simulated_flow::SimulatedFlow;

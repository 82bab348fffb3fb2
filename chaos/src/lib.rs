//! Forebay's integration and chaos test harness. It provides isolated networks, Linux kernel clients, servers and whole
//! clusters, injects faults under load, and checks invariants.
//!
//! It is not a benchmark, and it touches only the processes, interfaces and mounts that it created.

pub mod differential;
pub mod faults;
pub mod harness;
pub mod history;
pub mod invariants;
pub mod lab;
pub mod plan;
pub mod random;
pub mod record;
pub mod report;
pub mod scenarios;
pub mod workload;

pub use report::timeline;

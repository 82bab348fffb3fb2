//! Fault injection, with one module per kind of target. Each fault is injected, lasts a while and is then undone, and
//! the [`Harness`] records it.
//!
//! Targets and durations come from the harness's seeded generator, so they are reproducible. Expected outcomes are
//! defined in [`crate::invariants`].

pub mod disks;
pub mod grey;
pub mod machines;
pub mod network;
pub mod source;

use anyhow::Result;

use crate::harness::Harness;

/// Injects one fault and returns after undoing it.
pub type Fault = fn(&mut Harness<'_>) -> Result<()>;

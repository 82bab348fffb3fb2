//! Integration of a node with an AWS Auto Scaling group.
//!
//! The instance metadata service ([`imds`], [`machine`]) identifies the instance and announces its termination. The AWS
//! APIs ([`aws`]) provide the group, its lifecycle hooks and target health. [`lifecycle`], [`peers`] and [`metrics`]
//! hold the decision logic, without I/O or clocks, and [`fleet`] executes it.
//!
//! Invariant: no failure here stops a node from serving. Failed calls are recorded in [`errors`] and retried.

pub mod aws;
pub mod cloudwatch;
pub mod errors;
pub mod fleet;
pub mod imds;
pub mod lifecycle;
pub mod machine;
pub mod metrics;
mod pacing;
pub mod peers;
mod query_api;
mod role;

pub use cloudwatch::Publisher;
pub use fleet::{Fleet, Node};
pub use metrics::MetricSample;

/// Returns a factor from 0.8 to 1.2 for a polling interval, so that nodes that started together do not poll together.
pub(crate) fn jitter() -> f64 {
    0.8 + 0.4 * fastrand::f64()
}

//! The peer protocol between two nodes over real sockets: its guarantees, and the handling of violations.
#![allow(clippy::unwrap_used, reason = "in a test, failing where one stands is what is wanted")]

mod backpressure;
mod common;
mod failures;
mod fills;
mod forged;
mod handshake;
mod hostile;
mod kernel_tls;
mod killed;
mod requests;

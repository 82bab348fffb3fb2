//! The peer protocol between two nodes over real sockets: its guarantees, and the handling of violations.
#![allow(clippy::unwrap_used, reason = "in a test, failing where one stands is what is wanted")]

mod asking;
mod common;
mod forged;
mod greeting;
mod hostile;
mod kernel_tls;
mod killed;
mod losing;
mod pressure;
mod wanting;

//! A minimal NFSv4.1/4.2 client, used by the demo, the tests and the load generator, with helpers for pNFS layouts.
//!
//! A session uses one connection, caches nothing and never retransmits. A slot carries one call at a time, and its
//! sequence ID increases by one with each call.

mod back_channel;
mod connection;
pub mod encrypted;
pub mod layouts;
mod session;
pub mod socket;

pub use back_channel::BackChannel;
pub use connection::{CallError, Connection, compound_record, compound_reply};
pub use session::{Session, SessionOptions, create_session_args, exchange_id};

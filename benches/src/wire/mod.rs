//! The load generator's wire format code. Calls are encoded once and patched, and replies are parsed only as far as
//! necessary. The workloads decide what to send, and the engine decides when.

mod calls;
mod cursor;
mod head;
mod input;
mod output;
mod reply;

pub use calls::{Calls, encode};
pub use cursor::Cursor;
pub use input::{Event, Input};
pub use output::Output;
pub use reply::{AFTER_PUTFH, READ_DATA, Reply, decode, failure, xid};

pub use head::Head;

//! The NFSv4.1/4.2 server.
//!
//! From bytes to files: [`front`] cuts streams into COMPOUNDs and runs [`ops`], which ask [`state`] whether they may and [`files`] for what they act on,
//! which is in a [`Volume`](forebay_vfs::volume::Volume). Never does: know what is behind a volume.

mod answering;
pub mod balance;
pub mod encryption;
pub mod files;
pub mod front;
pub mod kerberos;
mod load;
pub mod metrics;
pub mod nfs3;
pub mod ops;
pub mod server;
pub mod shared;
pub mod slowest;
pub mod state;
pub mod users;

pub use forebay_ktls as kernel_tls;

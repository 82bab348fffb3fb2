//! What a record that came on a connection comes to.

use std::sync::Arc;

use forebay_pages::Piped;
use forebay_proto::xdr::Encoded;
use rustls::ServerConfig;

/// What becomes of a record.
#[derive(Debug)]
pub enum Outcome {
    Reply(Encoded),
    /// A reply, and the data that it ends with, which is yet to be padded.
    Piped(Encoded, Piped),
    /// After this answer TLS begins.
    Encrypt(Encoded, Arc<ServerConfig>),
    /// It is no call; nothing can be answered, and the stream is not to be trusted.
    Close,
    /// A caller of another version: refuse, and say so once in the log.
    WrongVersion(Encoded, u32),
}

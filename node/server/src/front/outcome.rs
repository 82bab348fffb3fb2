//! The result of handling an RPC record.

use std::sync::Arc;

use forebay_pages::Piped;
use forebay_proto::xdr::Encoded;
use rustls::ServerConfig;

/// What the connection does after handling a record.
#[derive(Debug)]
pub enum Outcome {
    Reply(Encoded),
    /// A reply and the unpadded data that ends it.
    Piped(Encoded, Piped),
    /// Send this reply, then start TLS.
    Encrypt(Encoded, Arc<ServerConfig>),
    /// Close the connection without a reply, for example because the record is not a call.
    Close,
    /// Refuse an unsupported protocol version, and log it once per connection.
    WrongVersion(Encoded, u32),
}

//! The wire format of messages between nodes: a version byte, then postcard.
//!
//! A message must decode to exactly one value; trailing bytes are an error.

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

/// The format version. Messages with any other version are rejected.
const VERSION: u8 = 1;

/// Encodes a value, prefixed with the version byte.
pub fn encode(value: &impl Serialize) -> Bytes {
    let bytes = postcard::to_extend(value, vec![VERSION]);
    bytes.expect("encoding our own types into a Vec cannot fail").into()
}

/// Decodes the output of [`encode`]. Returns `None` if `bytes` is malformed or longer than `max_len`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8], max_len: usize) -> Option<T> {
    let (&version, value) = bytes.split_first()?;
    if version != VERSION || bytes.len() > max_len {
        return None;
    }
    match postcard::take_from_bytes(value) {
        Ok((value, [])) => Some(value),
        _ => None,
    }
}

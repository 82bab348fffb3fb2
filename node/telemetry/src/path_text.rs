//! Paths as text, for JSON.

use std::fmt::Write as _;

/// A path as text. No path contains NUL, so NUL and two hexadecimal digits stand for a byte that is not UTF-8.
pub fn encode_path(path: &[u8]) -> String {
    let mut text = String::with_capacity(path.len());
    for chunk in path.utf8_chunks() {
        text.push_str(chunk.valid());
        chunk.invalid().iter().for_each(|byte| _ = write!(text, "\0{byte:02x}"));
    }
    text
}

/// The inverse of [`encode_path`].
pub fn decode_path(text: &str) -> Vec<u8> {
    let mut pieces = text.split('\0');
    let mut path = Vec::from(pieces.next().unwrap_or_default());
    for piece in pieces {
        let byte = piece.get(..2).and_then(|hex| u8::from_str_radix(hex, 16).ok()).filter(|byte| !byte.is_ascii());
        path.push(byte.unwrap_or(0));
        path.extend(&piece.as_bytes()[if byte.is_some() { 2 } else { 0 }..]);
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_path_survives_its_encoding_and_no_encoding_makes_a_separator() {
        for path in [&b"/t/caf\xe9/\xff\xfe41"[..], "/t/é€".as_bytes(), b""] {
            assert_eq!(decode_path(&encode_path(path)), path);
        }
        assert_eq!(crate::text::escape(&encode_path(b"caf\xe9\n")), "caf\\xe9\\n");
        assert_eq!(decode_path("a\u{0}2fb\0"), b"a\x002fb\0");
    }
}

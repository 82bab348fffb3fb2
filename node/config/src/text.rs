//! Reads small text files in UTF-8, or in the encoding that a byte order mark names.
//!
//! Only unambiguous input is accepted. Otherwise the error names the line and the remedy.

use std::{fs::File, io::Read, path::Path};

/// Maximum file size, far above that of any configuration, token or key.
const FILE_MIB_MAX: u64 = 4;
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Reads a UTF-8 or UTF-16 file, and strips its byte order mark.
///
/// # Errors
/// The file cannot be read or is not text. The message names the file.
pub fn read(path: &Path) -> Result<String, String> {
    let named = |reason: String| format!("{}: {reason}", path.display());
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(|error| named(error.to_string()))?;
    file.take((FILE_MIB_MAX << 20) + 1).read_to_end(&mut bytes).map_err(|error| named(error.to_string()))?;
    if bytes.len() as u64 > FILE_MIB_MAX << 20 {
        return Err(named(format!("is larger than the limit of {FILE_MIB_MAX} MiB")));
    }
    decode(&bytes).map_err(named)
}

fn decode(bytes: &[u8]) -> Result<String, String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    // UTF-16 without a byte order mark is valid UTF-8 with NULs.
    match text.find(|letter| letter == '\0' || is_malformed && letter == char::REPLACEMENT_CHARACTER) {
        Some(at) => Err(format!("line {} is not {} text: save the file as UTF-8", line_of(&text, at), encoding.name())),
        None => Ok(text.into_owned()),
    }
}

pub(crate) fn line_of(text: &str, at: usize) -> usize {
    1 + text.get(..at).map_or(0, |before| before.matches('\n').count())
}

/// Describes a misleading character or a Markdown fence on a line (counted from 1), as pasted from a web page.
pub(crate) fn lookalike(text: &str, line: usize) -> Option<String> {
    let written = text.lines().nth(line.checked_sub(1)?)?;
    if written.trim_start().starts_with("```") {
        return Some(format!("line {line} is a Markdown code fence: remove it"));
    }
    written.chars().find_map(|letter| {
        let (what, remedy) = match letter {
            '\u{a0}' | '\u{2000}'..='\u{200a}' | '\u{202f}' | '\u{205f}' | '\u{3000}' => {
                ("looks like a space", "type a space")
            }
            '\u{200b}'..='\u{200f}' | '\u{2060}' | BYTE_ORDER_MARK => ("is invisible", "remove it"),
            '“' | '”' | '„' | '‟' | '«' | '»' | '‘' | '’' | '‚' => {
                ("is not an ASCII quotation mark", "type \" instead")
            }
            '\u{2010}'..='\u{2015}' | '−' => ("is not an ASCII hyphen", "type - instead"),
            _ => return None,
        };
        Some(format!("line {line} has a character (U+{:04X}) that {what}: {remedy}", u32::from(letter)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf8_and_utf16_are_decoded_by_their_byte_order_mark() {
        let text = "name = \"größe\"\n";
        let wide = |order: fn(u16) -> [u8; 2], mark: &str| -> Vec<u8> {
            format!("{mark}{text}").encode_utf16().flat_map(order).collect()
        };
        let encodings = [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            wide(u16::to_le_bytes, "\u{feff}"),
            wide(u16::to_be_bytes, "\u{feff}"),
        ];
        for encoded in encodings {
            assert_eq!(decode(&encoded).as_deref(), Ok(text), "{encoded:?}");
        }
        for short in [&b""[..], b"a", b"\n"] {
            assert_eq!(decode(short).unwrap().as_bytes(), short);
        }
    }

    #[test]
    fn invalid_encoding_is_reported_with_its_line() {
        let message = decode(b"# one\nname = \"gr\xf6\xdfe\"\n").unwrap_err();
        assert_eq!(message, "line 2 is not UTF-8 text: save the file as UTF-8");
        assert_eq!(decode(b"a\0b\0").unwrap_err(), "line 1 is not UTF-8 text: save the file as UTF-8");
        assert!(decode(b"\xff\xfe\x00\xd8").unwrap_err().contains("UTF-16"));
        assert!(read(Path::new("/dev/zero")).unwrap_err().contains("/dev/zero: is larger"));
    }

    #[test]
    fn lookalike_characters_are_reported() {
        for (line, what) in [
            ("listen\u{a0}= \"[::]:2049\"", "looks like a space"),
            ("listen = “[::]:2049”", "quotation"),
            ("```toml", "Markdown"),
            ("\u{200b}listen = 1", "is invisible"),
        ] {
            let message = lookalike(&format!("# first\n{line}\n"), 2).unwrap();
            assert!(message.contains("line 2") && message.contains(what), "{message}");
        }
        assert_eq!(lookalike("a = \"größe\"", 1), None);
        assert_eq!(lookalike("a = 1", 7), None);
    }
}

//! Reads a list of paths of any length, an entry at a time.
//!
//! Paths between NULs are taken as they are. Lines are trimmed, and may be comments. The list is in the bytes of the
//! names, or in UTF-16 with a byte order mark.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use encoding_rs_io::DecodeReaderBytesBuilder;
use forebay_cache::manage::progress::Failure;
use forebay_telemetry::path_text::encode_path;

/// Linux's PATH_MAX.
const PATH_MAX: usize = 4096;
/// The beginning of a list, which shows its separator.
const HEAD_BYTES: u64 = 16 << 10;

pub(super) struct PathList {
    input: Box<dyn BufRead>,
    separator: u8,
}

impl PathList {
    pub(super) fn new(input: impl Read + 'static) -> io::Result<Self> {
        let mut input = DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input);
        let mut head = Vec::new();
        input.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
        // Read as paths between NULs, such a list would name the root.
        if let [1..=0xff, 0, 1..=0xff, 0, ..] | [0, 1..=0xff, 0, 1..=0xff, ..] = head[..] {
            return Err(io::Error::other("the list is UTF-16 without a byte order mark: save it as UTF-8"));
        }
        let separator = [0, b'\n', b'\r'].into_iter().find(|byte| head.contains(byte)).unwrap_or(b'\n');
        Ok(Self { input: Box::new(BufReader::new(Cursor::new(head).chain(input))), separator })
    }

    /// The next path, or why it is none. `None` at the end.
    pub(super) fn next(&mut self) -> io::Result<Option<Result<String, Failure>>> {
        let mut entry = Vec::new();
        loop {
            entry.clear();
            if self.input.by_ref().take(PATH_MAX as u64 + 1).read_until(self.separator, &mut entry)? == 0 {
                return Ok(None);
            }
            let is_cut = entry.pop_if(|last| *last == self.separator).is_none() && entry.len() > PATH_MAX;
            if is_cut {
                self.input.skip_until(self.separator)?;
            }
            let path = if self.separator == 0 { &entry[..] } else { entry.trim_ascii() };
            if path.trim_ascii().is_empty() || self.separator != 0 && path.starts_with(b"#") {
                continue;
            }
            let reason = match () {
                () if is_cut => format!("is longer than {PATH_MAX} bytes"),
                () if path.contains(&0) => "has a NUL; separate the paths by either lines or NULs".into(),
                () => return Ok(Some(Ok(encode_path(path)))),
            };
            return Ok(Some(Err(Failure { path: format!("{:.80}…", String::from_utf8_lossy(path)), reason })));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(bytes: impl Into<Vec<u8>>) -> Vec<String> {
        let mut list = PathList::new(Cursor::new(bytes.into())).unwrap();
        std::iter::from_fn(|| list.next().unwrap())
            .map(|entry| entry.unwrap_or_else(|failure| failure.reason))
            .collect()
    }

    #[test]
    fn lists_are_read_as_people_save_them() {
        let long = "/t/😀\r\n".repeat(9_000);
        for (text, count) in [("# files\r\n /t/😀 \r\n\r\n/t/😀", 2), ("/t/😀\r/t/😀\r", 2), (&long, 9_000)] {
            let marked = format!("\u{feff}{text}");
            let wide = |order: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(order).collect::<Vec<_>>();
            for bytes in [text.into(), marked.clone().into(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)] {
                assert_eq!(entries(bytes), vec!["/t/😀"; count]);
            }
        }
        assert_eq!(entries(&b"/t/ a\n\0#b\0/t/caf\xe9\0"[..]), ["/t/ a\n", "#b", "/t/caf\0e9"]);
    }

    #[test]
    fn utf16_without_a_byte_order_mark_is_refused() {
        let error = PathList::new(&b"/\0t\0\n\0"[..]).err().unwrap();
        assert!(error.to_string().contains("save it as UTF-8"), "{error}");
    }

    #[test]
    fn bad_entry_costs_only_itself() {
        assert_eq!(entries(format!("/a\n/{}\n/b", "x".repeat(50_000))), ["/a", "is longer than 4096 bytes", "/b"]);
    }
}

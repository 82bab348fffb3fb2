//! Reads a list of paths of any length, an entry at a time.
//!
//! Paths between NULs are taken as they are. Lines are trimmed, and may be comments. The list is in the bytes of the
//! names, or in UTF-16.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use forebay_cache::manage::progress::Failure;
use forebay_telemetry::path_text::encode_path;

/// Linux's PATH_MAX.
const PATH_MAX: usize = 4096;
/// The beginning of a list, which shows its encoding and its separator.
const HEAD_BYTES: u64 = 16 << 10;

pub(super) struct PathList {
    input: Box<dyn BufRead>,
    separator: u8,
}

fn head_of(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    input.take(HEAD_BYTES).read_to_end(&mut head).map(|_| head)
}

impl PathList {
    pub(super) fn new(mut input: impl Read + 'static) -> io::Result<Self> {
        let head = head_of(&mut input)?;
        let order: Option<fn([u8; 2]) -> u16> = match head[..] {
            [0xff, 0xfe, ..] | [1..=0xff, 0, 1..=0xff, 0, ..] => Some(u16::from_le_bytes),
            [0xfe, 0xff, ..] | [0, 1..=0xff, 0, 1..=0xff, ..] => Some(u16::from_be_bytes),
            _ => None,
        };
        let input = BufReader::new(Cursor::new(head).chain(input));
        let mut input: Box<dyn Read> = match order {
            Some(order) => Box::new(Utf16 { input, order, decoded: Cursor::default() }),
            None => Box::new(input),
        };
        let head = head_of(&mut input)?;
        let separator = [0, b'\n', b'\r'].into_iter().find(|byte| head.contains(byte)).unwrap_or(b'\n');
        let head = head.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&head).to_vec();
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

/// Converts to UTF-8.
struct Utf16<R> {
    input: R,
    order: fn([u8; 2]) -> u16,
    decoded: Cursor<Vec<u8>>,
}

impl<R: Read> Read for Utf16<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.decoded.fill_buf()?.is_empty() {
            let mut bytes = head_of(&mut self.input)?;
            if bytes.last_chunk().is_some_and(|unit| (0xd800..0xdc00).contains(&(self.order)(*unit))) {
                self.input.by_ref().take(2).read_to_end(&mut bytes)?;
            }
            let units: Vec<u16> = bytes.as_chunks().0.iter().map(|unit| (self.order)(*unit)).collect();
            self.decoded = Cursor::new(String::from_utf16_lossy(&units).into());
        }
        self.decoded.read(buffer)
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
        for (text, count) in [("\u{feff}# files\r\n /t/😀 \r\n\r\n/t/😀", 2), ("/t/😀\r/t/😀\r", 2), (&long, 9_000)]
        {
            let wide = |order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect::<Vec<_>>();
            for bytes in [text.into(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)] {
                assert_eq!(entries(bytes), vec!["/t/😀"; count]);
            }
        }
        assert_eq!(entries(&b"/t/ a\n\0#b\0/t/caf\xe9\0"[..]), ["/t/ a\n", "#b", "/t/caf\0e9"]);
    }

    #[test]
    fn bad_entry_costs_only_itself() {
        assert_eq!(entries(format!("/a\n/{}\n/b", "x".repeat(50_000))), ["/a", "is longer than 4096 bytes", "/b"]);
    }
}

//! Lists a whole directory repeatedly, with the attributes that Linux requests for READDIRPLUS-style listings.

use std::collections::HashSet;

use anyhow::{Result, anyhow, bail};
use bytes::Bytes;
use forebay_proto::nfs4::{Attr, Bitmap, Op, OpReply, ops::readdir::ReadDirArgs};

use super::{Completion, Issue, Setup, Workload};
use crate::{
    client::putfh,
    wire::{AFTER_PUTFH, Calls, Cursor, Reply, encode},
};

/// `dircount` and `maxcount`. Linux sets both to the same value, which grows as a directory proves larger.
const COUNT: u32 = 128 << 10;

/// The progress of one slot's listing.
#[derive(Debug, Clone, Default)]
struct Listing {
    cookie: [u8; 8],
    verifier: [u8; 8],
    entries: u64,
    names: HashSet<Bytes>,
}

#[derive(Debug)]
pub struct Readdir {
    /// The encoded PUTFH and READDIR's opcode.
    before: Vec<u8>,
    /// READDIR's counts and attributes.
    after: Vec<u8>,
    expected: u64,
    listings: Vec<Listing>,
}

impl Readdir {
    pub fn new(setup: Setup<'_>) -> Result<Self> {
        let directory = setup.client.resolve(setup.path)?;
        let expected = setup.client.list(&directory.handle)?.len() as u64;
        if expected == 0 {
            bail!("{}: the directory is empty", setup.path);
        }
        let more = Bitmap::of(&[Attr::RdattrError, Attr::FileHandle]);
        let args = ReadDirArgs {
            cookie: 0,
            verifier: [0; 8],
            directory_count: COUNT,
            max_count: COUNT,
            attributes: Bitmap::LINUX_DEFAULT.union(&more),
        };
        let before_cookie = encode(&[putfh(&directory.handle)]).len() + 4;
        let mut before = encode(&[putfh(&directory.handle), Op::ReadDir(args)]);
        let after = before.split_off(before_cookie + 16);
        before.truncate(before_cookie);
        Ok(Self { before, after, expected, listings: vec![Listing::default(); setup.depth as usize] })
    }
}

/// Skips the entries after the verifier. Returns their count, the last cookie if any, and the EOF flag.
fn skip_entries(cursor: &mut Cursor<'_>) -> Option<(u64, Option<[u8; 8]>, bool)> {
    let (mut entries, mut cookie) = (0, None);
    while cursor.u32()? != 0 {
        cookie = Some(cursor.u64()?.to_be_bytes());
        cursor.opaque()?;
        cursor.skip_words()?;
        cursor.opaque()?;
        entries += 1;
    }
    Some((entries, cookie, cursor.u32()? != 0))
}

impl Workload for Readdir {
    fn warm_units(&self) -> u64 {
        self.expected * 2
    }

    fn next(&mut self, slot: u32, may_start: bool, calls: &mut Calls) -> Issue {
        let listing = &self.listings[slot as usize];
        let is_first = listing.cookie == [0; 8];
        if is_first && !may_start {
            return Issue::Nothing;
        }
        calls.send(slot, 2, &[&self.before, &listing.cookie, &listing.verifier, &self.after]);
        if is_first { Issue::Started } else { Issue::Continued }
    }

    fn reply(&mut self, slot: u32, reply: &Reply<'_>) -> Result<Completion> {
        let listing = &mut self.listings[slot as usize];
        let mut cursor = reply.cursor(AFTER_PUTFH + 8)?;
        let broken = || anyhow!("READDIR: cannot decode the listing");
        listing.verifier = cursor.take(8).and_then(|verifier| verifier.try_into().ok()).ok_or_else(broken)?;
        let (entries, cookie, eof) = skip_entries(&mut cursor).ok_or_else(broken)?;
        listing.entries += entries;
        match cookie {
            Some(cookie) => listing.cookie = cookie,
            None if !eof => bail!("READDIR: no entries and no eof"),
            None => {}
        }
        if eof {
            if listing.entries != self.expected {
                bail!("READDIR: {} entries in a directory of {}", listing.entries, self.expected);
            }
            (listing.cookie, listing.verifier, listing.entries) = ([0; 8], [0; 8], 0);
        }
        Ok(Completion { units: entries, bytes: 0, finished: eof })
    }

    fn check(&mut self, slot: u32, results: &[OpReply]) -> Result<()> {
        let [OpReply::PutFh(Ok(())), OpReply::ReadDir(Ok(listed))] = results else {
            bail!("READDIR: unexpected results")
        };
        let listing = &mut self.listings[slot as usize];
        for entry in &listed.entries {
            if !entry.attributes.mask.has(Attr::FileHandle) || !entry.attributes.mask.has(Attr::Size) {
                bail!("READDIR: an entry without handle or size");
            }
            if !listing.names.insert(Bytes::copy_from_slice(&entry.name)) {
                bail!("READDIR: {:?} twice", entry.name);
            }
        }
        if listed.eof {
            if listing.names.len() as u64 != self.expected {
                bail!("READDIR: {} names in a directory of {}", listing.names.len(), self.expected);
            }
            listing.names = HashSet::new();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use forebay_proto::{
        nfs4::{
            Attributes, Component,
            ops::readdir::{Entry, ReadDirOk},
        },
        xdr::Xdr,
    };

    use super::*;

    #[test]
    fn readdir_parser_counts_entries_and_returns_the_last_cookie() {
        let attributes = Attributes { size: Some(7), ..Attributes::default() };
        let fattr = attributes.to_fattr(&Bitmap::of(&[Attr::Size]));
        let entries: Vec<Entry> = (1..=5_u64)
            .map(|cookie| Entry {
                cookie: cookie << 33,
                name: Component::new(vec![b'n'; cookie as usize]).unwrap(),
                attributes: fattr.clone(),
            })
            .collect();
        let encoded = ReadDirOk { verifier: [3; 8], entries, eof: true }.to_bytes();
        let parsed = skip_entries(&mut Cursor::new(&encoded, 8).unwrap()).unwrap();
        assert_eq!(parsed, (5, Some((5_u64 << 33).to_be_bytes()), true));
        for cut in 8..encoded.len() {
            assert!(skip_entries(&mut Cursor::new(&encoded[..cut], 8).unwrap()).is_none(), "cut at {cut}");
        }
        let empty = ReadDirOk { verifier: [0; 8], entries: Vec::new(), eof: false }.to_bytes();
        assert_eq!(skip_entries(&mut Cursor::new(&empty, 8).unwrap()), Some((0, None, false)));
    }
}

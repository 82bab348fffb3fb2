//! Zero-copy READs from file pages, frozen chunks or several chunks return the same bytes as ordinary READs.

use std::time::Duration;

use forebay_node::client::Session;
use forebay_proto::nfs4::{Attr, Stateid, ops::read_plus::ReadPlusContent};

use crate::common::{Lab, cache_of, done, ops::*};

const MIB: usize = 1 << 20;
const SIZE: usize = 5 * MIB + 200_001;

/// Creates `file`, whose third and fourth MiB are zeros, and waits until its version is stable.
pub async fn stable_file(lab: &Lab) -> Vec<u8> {
    let mut content: Vec<u8> = (0..SIZE).map(|at| (at % 251) as u8).collect();
    content[2 * MIB..4 * MIB].fill(0);
    std::fs::write(lab.path("file"), &content).unwrap();
    tokio::time::sleep(Duration::from_millis(1100)).await;
    content
}

/// Reads all ranges concurrently, so that the replies queue up.
pub async fn reads_all_ranges(session: &Session, content: &[u8]) {
    let stateid = value!(done(session, at_then("data", [open("o", "file", READ, 0)])).await, Open).stateid;
    let offsets = [0, 1, MIB - 3, 2 * MIB, 2 * MIB + 4096, 4 * MIB - 4096, 5 * MIB, SIZE - 1, SIZE, usize::MAX];
    let ranges = offsets.into_iter().flat_map(|offset| [128 << 10, 200_001, MIB].map(|count| (offset, count)));
    let checks = ranges.map(|(offset, count)| async move {
        let end = offset.saturating_add(count).min(SIZE);
        let (expected, eof) = (&content[offset.min(SIZE)..end], end == SIZE);
        let (offset, count) = (offset as u64, count as u32);
        for after in [None, Some(getattr(&[Attr::Size]))] {
            let ops = [read(stateid, offset, count)].into_iter().chain(after);
            let found = value!(done(session, at_then("data/file", ops)).await, Read);
            assert!(found.data[..] == *expected && found.eof == eof, "READ of {count} at {offset}");
        }
        let found = value!(done(session, at_then("data/file", [read_plus(stateid, offset, count)])).await, ReadPlus);
        let is_zeros = expected.iter().all(|byte| *byte == 0);
        let is_right = match &found.contents[..] {
            [] => expected.is_empty(),
            [ReadPlusContent::Hole(hole)] => is_zeros && (hole.offset, hole.length) == (offset, count.into()),
            [ReadPlusContent::Data(data)] => !is_zeros && data.offset == offset && data.data[..] == *expected,
            _ => false,
        };
        assert!(is_right && found.eof == eof, "READ_PLUS of {count} at {offset}");
    });
    futures_util::future::join_all(checks).await;
}

#[tokio::test]
async fn large_reads_return_correct_data_from_local_and_cached_exports() {
    let lab = Lab::default();
    let (content, running) = (stable_file(&lab).await, lab.start().await);
    reads_all_ranges(&running.client("a").await, &content).await;
    let cache = cache_of(running.address).await;
    let session = cache.client("a").await;
    for _ in 0..3 {
        reads_all_ranges(&session, &content).await;
    }
}

#[tokio::test]
async fn read_does_not_see_later_write_in_same_compound() {
    let lab = Lab::default();
    let (content, running) = (stable_file(&lab).await, lab.start().await);
    let ops = [read(Stateid::ANONYMOUS, 0, 500_000), write(Stateid::ANONYMOUS, 7, "later")];
    let found = value!(done(&running.client("a").await, at_then("data/file", ops)).await, Read);
    assert!(found.data[..] == content[..500_000]);
}

//! Zero-copy READs from file pages, frozen chunks or several chunks return the same bytes as ordinary READs.

use forebay_fixtures::{
    Lab, Mode, apply, cache_of, done,
    large_reads::{reads_all_ranges, stable_file},
    ops::*,
};
use forebay_proto::nfs4::Stateid;

#[apply(in_each_mode)]
async fn large_reads_return_correct_data_from_local_and_cached_exports(through: Mode) {
    let lab = Lab::default().mode(through);
    let (content, running) = (stable_file(&lab).await, lab.start().await);
    reads_all_ranges(&running.client("a").await, &content).await;
    let cache = cache_of(running.address).await;
    let session = cache.client("a").await;
    for _ in 0..3 {
        reads_all_ranges(&session, &content).await;
    }
}

#[apply(in_each_mode)]
async fn read_does_not_see_later_write_in_same_compound(through: Mode) {
    let lab = Lab::default().mode(through);
    let (content, running) = (stable_file(&lab).await, lab.start().await);
    let ops = [read(Stateid::ANONYMOUS, 0, 500_000), write(Stateid::ANONYMOUS, 7, "later")];
    let found = value!(done(&running.client("a").await, at_then("data/file", ops)).await, Read);
    assert!(found.data[..] == content[..500_000]);
}

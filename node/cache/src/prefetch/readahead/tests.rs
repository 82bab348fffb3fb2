//! Readers of one file, and what is selected for them.

use super::*;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const HUGE: Extent = Extent { size: 1 << 40, limit: 64 };

/// Makes reads of `count` bytes at these offsets, and returns what was selected.
fn read(reads: &mut ReadStreams, offsets: impl IntoIterator<Item = u64>, count: u64, file: Extent) -> Vec<Ahead> {
    offsets.into_iter().flat_map(|offset| reads.record(offset..file.size.min(offset + count), file)).collect()
}

fn bytes(selected: &[Ahead], basis: Basis) -> u64 {
    selected.iter().filter(|it| it.basis == basis).map(|it| it.range.end - it.range.start).sum()
}

fn covers(selected: &[Ahead], range: Range<u64>) -> bool {
    selected.iter().any(|it| it.range.start <= range.start && range.end <= it.range.end)
}

#[test]
fn sequential_reads_select_each_byte_once_also_in_slightly_mixed_order() {
    for (count, swap) in [(MIB, 0), (128 * KIB, 0), (4 * KIB, 1)] {
        let file = Extent { size: 40 * MIB + 5, limit: 8 };
        let offsets = (0..file.size / count).map(|number| (number ^ swap) * count);
        let selected = read(&mut ReadStreams::default(), offsets, count, file);
        assert!(selected.windows(2).all(|pair| pair[0].range.end == pair[1].range.start), "{selected:?}");
        assert!(selected.iter().all(|it| it.range.end <= it.reader + 9 * MIB));
        assert!(selected[0].range.start <= 2 * MIB && selected[selected.len() - 1].range.end == file.size);
    }
}

#[test]
fn earned_read_ahead_is_at_most_as_long_as_its_run() {
    for length in (1..200).map(|number| number * 64 * KIB) {
        let mut reads = ReadStreams::default();
        for offset in (0..length).step_by(64 << 10) {
            for ahead in read(&mut reads, [offset], 64 * KIB, HUGE) {
                assert!(ahead.basis != Basis::Earned || ahead.range.end <= 2 * length, "{ahead:?} for {length}");
                if ahead.basis == Basis::Hoped {
                    reads.put_back(&ahead, ahead.range.start);
                }
            }
        }
    }
}

#[test]
fn sparse_reads_after_a_dense_run_earn_nothing() {
    let mut reads = ReadStreams::default();
    read(&mut reads, (0..8).map(|it| it * MIB), MIB, HUGE);
    assert_eq!(read(&mut reads, [11 * MIB, 14 * MIB], 256 * KIB, HUGE), []);
}

#[test]
fn stride_is_found_after_a_long_dense_run() {
    let mut reads = ReadStreams::default();
    read(&mut reads, (0..1_000).map(|it| it * MIB), MIB, HUGE);
    let selected = read(&mut reads, (1..=6).map(|it| (1_000 + 8 * it) * MIB), MIB, HUGE);
    assert!(covers(&selected, 1_056 * MIB..1_057 * MIB), "{selected:?}");
}

#[test]
fn runs_are_expected_to_be_as_long_as_the_last_two() {
    let mut reads = ReadStreams::default();
    for (number, start) in [900, 17, 400, 100].map(|it| it * MIB).into_iter().enumerate() {
        let selected = read(&mut reads, (0..16).map(|it| start + it * 128 * KIB), 128 * KIB, HUGE);
        let ranges: Vec<_> = selected.into_iter().map(|it| it.range).collect();
        assert!(number < 2 || ranges.iter().eq([&(start + 128 * KIB..start + 2 * MIB)]), "{ranges:?}");
    }
}

#[test]
fn stride_that_is_rounded_to_pages_is_followed_without_its_gaps() {
    let (mut reads, mut selected) = (ReadStreams::default(), Vec::new());
    for step in 0..90 {
        let start = (1_368_000 + step * 4_170_240) / 4_096 * 4_096;
        assert!(step < 3 || covers(&selected, start..start + 256 * KIB), "step {step}");
        selected.extend(read(
            &mut reads,
            [start, start + 128 * KIB],
            128 * KIB,
            Extent { size: 400_000_000, limit: 64 },
        ));
    }
    assert!(bytes(&selected, Basis::Expected) < 2 * 96 * 256 * KIB && bytes(&selected, Basis::Earned) < MIB);
}

#[test]
fn several_sequential_readers_keep_their_streams() {
    let offsets = (0..40).flat_map(|number| (0..6).map(move |reader| (reader * reader * 100 + number) * MIB));
    let selected = read(&mut ReadStreams::default(), offsets, MIB, HUGE);
    for reader in 0..6 {
        let end = (reader * reader * 100 + 40) * MIB;
        assert!(covers(&selected, end + 7 * MIB..end + 8 * MIB), "reader {reader}");
    }
}

#[test]
fn window_follows_the_bandwidth_delay_product() {
    let (mut reads, mut now, mut index, mut furthest) = (ReadStreams::default(), Instant::now(), 0, 0);
    let mut distance_at = |milliseconds_per_chunk| {
        for _ in 0..200 {
            let mut selected = read(&mut reads, [index * MIB], MIB, HUGE);
            selected.extend(reads.on_wait(index * MIB, HUGE, Duration::from_millis(200), now));
            furthest = selected.last().map_or(furthest, |it| it.range.end / MIB);
            (index, now) = (index + 1, now + Duration::from_millis(milliseconds_per_chunk));
        }
        furthest - index
    };
    assert_eq!([distance_at(10), distance_at(1), distance_at(500)], [48, 64, WINDOW_MIN]);
}

/// The worst case: the chunks in flight share the link equally, and so complete at the same moment.
#[test]
fn window_grows_although_chunks_complete_together() {
    let (round_trip, per_chunk) = (Duration::from_millis(70), Duration::from_millis(8));
    let (mut reads, mut now, mut index, mut in_flight) = (ReadStreams::default(), Instant::now(), 0, 2);
    for _ in 0..30 {
        let mut selected = read(&mut reads, (index..index + in_flight).map(|it| it * MIB), MIB, HUGE);
        index += in_flight;
        selected.extend(reads.on_wait(index * MIB, HUGE, round_trip, now));
        in_flight = (bytes(&selected, Basis::Earned) + bytes(&selected, Basis::Hoped)) / MIB;
        now += round_trip + per_chunk * in_flight as u32;
    }
    assert!(per_chunk * in_flight as u32 >= 2 * round_trip, "{in_flight} chunks in flight");
}

#[test]
fn what_was_put_back_is_selected_again() {
    for (stride, reads_before) in [(MIB, 2), (64 * MIB, 3)] {
        let mut reads = ReadStreams::default();
        let refused = read(&mut reads, (0..reads_before).map(|it| it * stride), MIB, HUGE).pop().unwrap();
        reads.put_back(&refused, refused.range.start);
        let again = read(&mut reads, [reads_before * stride], MIB, HUGE);
        // The margin of a stride narrows with each step.
        let start = refused.range.start.next_multiple_of(BLOCK);
        assert!(covers(&again, start..start + MIB), "{refused:?}, then {again:?}");
    }
}

#[test]
fn random_reads_and_tiles_of_a_texture_select_almost_nothing() {
    let seed = 7;
    println!("seed {seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    for (count, tiles, each) in [(4 * KIB, 1 << 18, 4_000), (128 * KIB, 48, 4)] {
        let mut read_file = || {
            let offsets = (0..each).map(|_| random.u64(..tiles) * count);
            let selected = read(&mut ReadStreams::default(), offsets, count, Extent { size: tiles * count, limit: 8 });
            bytes(&selected, Basis::Earned) + bytes(&selected, Basis::Expected)
        };
        let selected: u64 = (0..4_000 / each).map(|_| read_file()).sum();
        assert!(selected < 4_000 * count / 4, "{selected} bytes for reads of {count}");
    }
}

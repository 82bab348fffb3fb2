//! What all participants of a history check share: the files, the log and the clock.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use forebay_fixtures::model::{Content, Model, ModelVolume, Origin, ROOT};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::{
    cell::{RECORD, record_bytes},
    exports::Share,
    log::Log,
};
use crate::{random::Random, record::Recorder};

const MIB: u64 = 1 << 20;
/// Clients that contend for locks.
pub(super) const LOCKERS: u64 = 6;

/// A group of files that are used in the same way. They are named `name-0`, `name-1` and so on in `/files`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Files {
    pub(super) share: Share,
    pub(super) name: &'static str,
    pub(super) count: u64,
    /// Records of each file, and the distance between them.
    pub(super) slots: u64,
    pub(super) stride: u64,
}

impl Files {
    const fn small(share: Share, name: &'static str, count: u64) -> Self {
        Self { share, name, count, slots: 4, stride: RECORD }
    }

    pub(super) fn file(&self, number: u64) -> String {
        format!("{}-{number}", self.name)
    }

    /// Half of all picks are the first slot, so that it stays cached while others are not.
    pub(super) fn random_offset(&self, random: &mut Random) -> u64 {
        random.below(2) * random.below(self.slots + 1) * self.stride
    }
}

/// Files that receive every kind of out-of-band change, and no client writes.
pub(super) const SHARED: [Files; 2] =
    [Files::small(Share::Fine, "shared", 3), Files::small(Share::Coarse, "shared", 2)];
/// Like [`SHARED`], with a record in each of three stripes, so that clients read it through pNFS layouts.
pub(super) const STRIPED: Files = Files { share: Share::Fine, name: "striped", count: 1, slots: 3, stride: 64 * MIB };
/// Overwritten at the source. Only a cache miss can reveal that.
pub(super) const CHUNKED: Files = Files { share: Share::Scratch, name: "chunked", count: 1, slots: 48, stride: MIB };
/// Each is written and truncated by one client.
pub(super) const OWNED: [Files; 2] = [Files::small(Share::Fine, "owned", 6), Files::small(Share::Coarse, "owned", 6)];
/// One client keeps writing the first record, and the second is written at the source in the middle of such a WRITE.
pub(super) const CONTESTED: Files = Files::small(Share::Fine, "contested", 6);
/// Read under delegations. One client writes the first, and the second is changed at the source.
pub(super) const DELEGATED: Files = Files::small(Share::Fine, "delegated", 2);

/// Files are renamed between these directories. There are enough for each node to own some of both kinds.
pub(super) const WORK: [&str; 6] = ["work-0", "work-1", "work-2", "work-3", "work-4", "work-5"];
pub(super) const PUBLISHED: [&str; 6] = ["final-0", "final-1", "final-2", "final-3", "final-4", "final-5"];

#[derive(Debug)]
pub(super) struct World {
    /// One for each [`Share`].
    pub(super) volumes: Vec<Arc<ModelVolume>>,
    pub(super) log: Mutex<Log>,
    pub(super) clock: Arc<Recorder>,
    pub(super) shutdown: CancellationToken,
    stamps: AtomicU64,
}

impl World {
    pub(super) fn new() -> Self {
        let clock = Arc::new(Recorder::default());
        let volume = |share: &Share| {
            Arc::new(ModelVolume { model: Mutex::new(Model::with_history(share.clock_tick())), began: clock.started })
        };
        let volumes = Share::ALL.iter().map(volume).collect();
        let world = Self {
            volumes,
            log: Mutex::default(),
            clock,
            shutdown: CancellationToken::new(),
            stamps: AtomicU64::new(1),
        };
        for volume in &world.volumes {
            let (mut model, context) = (volume.model.lock(), volume.context(Origin::Outside));
            for name in WORK.into_iter().chain(PUBLISHED) {
                model.create(context, ROOT, name, Content::EMPTY_DIRECTORY);
            }
            let [_, _, locks] =
                ["files", "output", "locks"].map(|name| model.create(context, ROOT, name, Content::EMPTY_DIRECTORY));
            model.create(context, locks, "taken", Content::EMPTY_DIRECTORY);
            for name in (0..LOCKERS).map(|locker| format!("own-{locker}")).chain(["taken-file".into()]) {
                model.create(context, locks, &name, Content::EMPTY_FILE);
            }
        }
        for files in SHARED.iter().chain(&OWNED).chain([&STRIPED, &CHUNKED, &CONTESTED, &DELEGATED]) {
            let (volume, directory) = (world.volume(files.share), world.directory(files.share, "files"));
            for number in 0..files.count {
                volume.model.lock().create(
                    volume.context(Origin::Outside),
                    directory,
                    &files.file(number),
                    world.content(files),
                );
            }
        }
        world
    }

    pub(super) fn volume(&self, share: Share) -> &ModelVolume {
        &self.volumes[share as usize]
    }

    /// The inode of a directory below the root.
    pub(super) fn directory(&self, share: Share, name: &str) -> u64 {
        self.volume(share).model.lock().lookup(ROOT, name).expect("the directories are never removed")
    }

    /// Returns a unique number.
    pub(super) fn stamp(&self) -> u64 {
        self.stamps.fetch_add(1, Ordering::Relaxed)
    }

    /// A whole file of new records.
    pub(super) fn content(&self, files: &Files) -> Content {
        let mut content = Content::EMPTY_FILE;
        (0..files.slots).for_each(|slot| content.write(slot * files.stride, record_bytes(self.stamp())));
        content
    }

    pub(super) fn now_us(&self) -> u64 {
        self.clock.now_us()
    }

    /// Sleeps for a random number of milliseconds. Returns whether the run continues.
    pub(super) async fn pause(&self, random: &mut Random, milliseconds: Range<u64>) -> bool {
        let pause = milliseconds.start + random.below(milliseconds.end - milliseconds.start);
        self.shutdown.run_until_cancelled(tokio::time::sleep(Duration::from_millis(pause))).await.is_some()
    }
}

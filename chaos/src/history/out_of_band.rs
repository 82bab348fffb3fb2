//! Out-of-band writers. They run on the filer's thread, between its COMPOUNDs.

use std::sync::Arc;

use forebay_fixtures::model::Origin;
use tokio::runtime::Runtime;

use super::{
    cell::{RECORD, record_bytes},
    exports::Share,
    world::{CHUNKED, CONTESTED, DELEGATED, Files, SHARED, STRIPED, WORK, World},
};
use crate::random::Random;

/// A lock whose creation was never acknowledged to its client is removed after this long, as an operator would do.
const ABANDONED_LOCK_US: u64 = 15_000_000;

pub(super) fn start(runtime: &Runtime, world: &Arc<World>, seed: u64) {
    let random = || Random::new(seed, 1_000 + world.stamp());
    for files in SHARED.into_iter().chain([STRIPED]) {
        (0..files.count).for_each(|number| drop(runtime.spawn(rewrite(world.clone(), files, number, random()))));
    }
    runtime.spawn(overwrite(world.clone(), CHUNKED, 0, random()));
    runtime.spawn(overwrite(world.clone(), DELEGATED, 1, random()));
    (0..CONTESTED.count).for_each(|number| drop(runtime.spawn(race_writes(world.clone(), number, random()))));
    for share in [Share::Fine, Share::Coarse] {
        WORK.into_iter().for_each(|work| drop(runtime.spawn(rotate(world.clone(), share, work, random()))));
        runtime.spawn(remove_abandoned_locks(world.clone(), share, random()));
    }
}

fn inode_of(world: &World, files: &Files, number: u64) -> u64 {
    let directory = world.directory(files.share, "files");
    world.volume(files.share).model.lock().lookup(directory, &files.file(number)).expect("the name is never removed")
}

/// Overwrites, appends, truncates, replaces, and restores with the old mtime.
async fn rewrite(world: Arc<World>, files: Files, number: u64, mut random: Random) {
    let (volume, directory) = (world.volume(files.share), world.directory(files.share, "files"));
    while world.pause(&mut random, 200..5_000).await {
        let (file, fresh) = (inode_of(&world, &files, number), world.content(&files));
        let (mut model, context) = (volume.model.lock(), volume.context(Origin::Outside));
        let (modified, size) = (model.inode(file).modified, model.inode(file).current().content.size());
        let end = size.next_multiple_of(files.stride);
        match random.below(6) {
            0 if end <= files.slots * files.stride => {
                model.change(context, file, |content| content.write(end, record_bytes(world.stamp())))
            }
            1 => model.change(context, file, |content| content.truncate((1 + random.below(2)) * files.stride + RECORD)),
            2 if files.stride == RECORD => drop(model.create(context, directory, &files.file(number), fresh)),
            3 => {
                model.change(context, file, |content| {
                    *content = fresh;
                    content.truncate(size);
                });
                model.inode_mut(file).modified = modified;
            }
            _ => model.change(context, file, |content| *content = fresh),
        }
    }
}

async fn overwrite(world: Arc<World>, files: Files, number: u64, mut random: Random) {
    let (volume, file) = (world.volume(files.share), inode_of(&world, &files, number));
    while world.pause(&mut random, 3_000..14_000).await {
        volume.model.lock().change(volume.context(Origin::Outside), file, |content| *content = world.content(&files));
    }
}

/// Writes between a node's pre-operation GETATTR and its WRITE, and then leaves the file alone.
async fn race_writes(world: Arc<World>, number: u64, mut random: Random) {
    let (volume, file) = (world.volume(CONTESTED.share), inode_of(&world, &CONTESTED, number));
    while world.pause(&mut random, 3_000..12_000).await {
        volume.model.lock().inode_mut(file).racing_write = Some((RECORD, record_bytes(world.stamp())));
        world.pause(&mut random, 9_000..9_001).await;
    }
}

/// `mv shot shot.bak`, and a new `shot`.
async fn rotate(world: Arc<World>, share: Share, work: &str, mut random: Random) {
    let (volume, work) = (world.volume(share), world.directory(share, work));
    while world.pause(&mut random, 200..900).await {
        let (mut model, context) = (volume.model.lock(), volume.context(Origin::Outside));
        model.rename(context, (work, "shot"), (work, "shot.bak"));
        model.create(context, work, "shot", world.content(&SHARED[0]));
    }
}

async fn remove_abandoned_locks(world: Arc<World>, share: Share, mut random: Random) {
    let (volume, locks) = (world.volume(share), world.directory(share, "locks"));
    while world.pause(&mut random, 1_000..2_000).await {
        let (mut model, context) = (volume.model.lock(), volume.context(Origin::Outside));
        for (name, inode) in model.content(locks).entries().iter().filter(|(name, _)| name.starts_with("lock")) {
            if model.inode(*inode).current().at_us + ABANDONED_LOCK_US < context.at_us {
                model.bind(context, locks, &[(name, None)]);
            }
        }
    }
}

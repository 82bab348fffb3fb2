//! Jobs under byte-range locks, for which clients and the workstation compete.

use std::{sync::Arc, time::Duration};

use fastrand::Rng;
use forebay_proto::nfs4::Status;
use forebay_vfs::locks::RangeLock;
use tokio::time::{Instant, sleep};

use super::Client;
use crate::{
    history::{Hold, Increment},
    nfs::{Access, File, Result, Route, Version},
    source::{BESIDE, BESIDE_COUNTER, FENCED, INSIDE, RECORDS, own_lock},
};

const PAUSE_MAX_MS: u64 = 4_000;
const HOLD_MAX_MS: u64 = 300;
const LONG_HOLD_MAX_MS: u64 = 60_000;
pub(crate) const WHOLE: RangeLock = RangeLock { first: 0, last: u64::MAX, exclusive: true };

/// Increments counters, and locks records.
pub(crate) async fn run(client: Arc<Client>, version: Version, mut random: Rng) {
    let pause_max_ms = if client.is_workstation() { PAUSE_MAX_MS / 4 } else { PAUSE_MAX_MS };
    while client.pause(&mut random, pause_max_ms).await {
        let (waits, work) = (random.u8(..4) == 0, Duration::from_millis(random.u64(..HOLD_MAX_MS)));
        let first = random.u64(..8);
        let record = RangeLock { first, last: first + random.u64(..4), exclusive: random.u8(..3) == 0 };
        let inside = if version == Version::Nfs41 && random.bool() { FENCED } else { INSIDE };
        match random.u8(..4) {
            0 => client.report(inside, increment(&client, (inside, inside), waits, work).await),
            1 => client.report(BESIDE, increment(&client, (BESIDE, BESIDE_COUNTER), waits, work).await),
            _ => client.report(record, hold(&client, (RECORDS, record), waits, sleep(4 * work)).await.map(drop)),
        }
    }
}

/// Keeps the client's own file locked, as a long job does. No other client wants it.
pub(crate) async fn run_long_jobs(client: Arc<Client>, mut random: Rng) {
    let path = own_lock(client.number);
    while client.pause(&mut random, 1).await {
        let work = client.pause(&mut random, LONG_HOLD_MAX_MS);
        let held = hold(&client, (&path, WHOLE), true, work).await;
        if held == Ok(false) {
            client.pause(&mut random, LONG_HOLD_MAX_MS).await;
        }
        client.report(&path, held.map(drop));
    }
}

/// Holds a lock during `work`, and returns whether it was granted.
pub(crate) async fn hold(
    client: &Client,
    (path, lock): (&str, RangeLock),
    waits: bool,
    work: impl Future,
) -> Result<bool> {
    let file = open(client, path).await?;
    let held = match Held::acquire(client, (path, &file), lock, waits).await {
        Ok(Some(held)) => {
            work.await;
            held.release(Ok(())).await.map(|()| true)
        }
        refused => refused.map(|_| false),
    };
    client.mount.close(&file).await;
    held
}

async fn open(client: &Client, path: &str) -> Result<Arc<File>> {
    let (directory, name) = path.split_once('/').expect("it is in a directory");
    client.mount.open(&client.handle(directory).await?, name, Access::Write).await
}

/// The counter is opened before the lock, so that only the lock can make it current.
async fn increment(client: &Client, (path, counter): (&str, &'static str), waits: bool, work: Duration) -> Result<()> {
    let (mount, history, file) = (&client.mount, &client.history, open(client, path).await?);
    let counted = if counter == path { file.clone() } else { Arc::new(File::unopened(client.handle(counter).await?)) };
    let result = match Held::acquire(client, (path, &file), WHOLE, waits).await {
        Ok(Some(held)) => {
            let began = history.now();
            let written = async {
                let value = mount.read(&counted, 0).await?;
                sleep(work).await;
                mount.write(&counted, 0, value + 1).await.map(|()| value)
            };
            let written = written.await;
            if client.is_workstation() && client.world.dates_back {
                crate::source::date_back(&client.world.files, counter);
            }
            let is_excused = counter != FENCED && held.may_be_lost();
            history.incremented(counter, Increment { read: written.ok(), during: began..history.now(), is_excused });
            held.release(written.map(drop)).await
        }
        refused => refused.map(drop),
    };
    mount.close(&file).await;
    result
}

/// A lock that the program was told it has.
struct Held<'a> {
    client: &'a Client,
    path: &'a str,
    file: &'a File,
    lock: RangeLock,
    requested: Instant,
    granted: forebay_fixtures::linearizability::At,
}

impl<'a> Held<'a> {
    async fn acquire(
        client: &'a Client,
        (path, file): (&'a str, &'a File),
        lock: RangeLock,
        waits: bool,
    ) -> Result<Option<Self>> {
        let requested = Instant::now();
        match client.mount.lock(file, lock, waits).await {
            Ok(true) => {
                let held = Self { client, path, file, lock, requested, granted: client.history.now() };
                held.check_filer();
                Ok(Some(held))
            }
            Err(Status::NotSupp) => {
                let kind = if lock.exclusive { "exclusive-lock-refused" } else { "shared-lock-refused" };
                client.history.notice_of_locks(kind, format!("{path} for {}", client.name));
                Ok(None)
            }
            refused => refused.map(|_| None),
        }
    }

    /// A client that stays with a sick node can lose its lease in any fault.
    fn may_be_lost(&self) -> bool {
        let liveness = &self.client.liveness;
        liveness.may_have_lost_state(self.requested)
            || matches!(self.client.route, Route::Prefers(_)) && !liveness.is_calm_since(self.requested)
    }

    fn check_filer(&self) {
        let filer = &self.client.world.filer;
        // A restarted filer keeps the NLM locks of direct mounts in its store, but does not list them by inode.
        let is_unlisted = self.client.route == Route::Filer && filer.has_restarted_since(self.requested);
        if !self.may_be_lost() && !is_unlisted && !filer.is_in_grace() && !filer.holds(self.path, self.lock) {
            let detail = format!("{:?} of {} in {}", self.lock, self.client.name, self.path);
            self.client.history.notice_of_locks("filer-lacks-lock", detail);
        }
    }

    /// `work` is the result of what was done under the lock.
    async fn release(self, work: Result<()>) -> Result<()> {
        self.check_filer();
        let (Self { client, path, lock, granted, .. }, until) = (&self, self.client.history.now());
        match (work.and(client.mount.unlock(self.file).await), self.may_be_lost()) {
            (Ok(()) | Err(Status::Io), true) => {}
            (Err(Status::Io), false) => {
                client.history.notice_of_locks("lock-lost", format!("{path} of {}", client.name))
            }
            (Ok(()), false) => {
                let (holder, is_workstation) = (client.name.clone(), client.is_workstation());
                client.history.held(path, Hold { lock: *lock, during: *granted..until, holder, is_workstation });
            }
            (error, _) => return error,
        }
        Ok(())
    }
}

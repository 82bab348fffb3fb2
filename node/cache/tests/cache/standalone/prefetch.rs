//! Prefetching: how many requests a job waits for, what the source is spared, and that nothing wrong is served.

use std::{
    ops::ControlFlow,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use forebay_cache::{CachedOptions, CachedVolume, Consistency, Policy};
use forebay_fixtures::{apply, superuser, user};
use forebay_store::parts::BLOCK;
use forebay_vfs::{
    Credentials, FileKind, SourceError,
    volume::{Lister, Object, Use, Volume},
};

use crate::standalone::Bench;

const NO_ENTRY: SourceError = SourceError::Errno(libc::ENOENT);
/// The attribute timeout of [`Client::start`].
const TIMEOUT: Duration = Duration::from_secs(3);

/// Calls a volume as the server does for one user: first without waiting, and then with.
struct Client {
    bench: Bench,
    volume: CachedVolume,
    user: Credentials,
}

impl Client {
    /// Starts a cache of `files`, each of which contains its path.
    async fn start(consistency: Consistency, files: &[String]) -> Self {
        let (acregmin, acregmax, acdirmin, acdirmax) = (TIMEOUT, TIMEOUT, TIMEOUT, TIMEOUT);
        let policy = Policy { acregmin, acregmax, acdirmin, acdirmax, ..Policy::preset(consistency) };
        Self::with(policy, files).await
    }

    /// As [`Client::start`] for `read-mostly`, with an attribute timeout that outlasts the test.
    async fn without_expiry(files: &[String]) -> Self {
        Self::with(Policy::preset(Consistency::Scratch), files).await
    }

    async fn with(policy: Policy, files: &[String]) -> Self {
        let bench = Bench::with(CachedOptions { policy, atime: false, ..CachedOptions::default() }).await;
        files.iter().for_each(|path| bench.files.put(path, path));
        tokio::time::sleep(TIMEOUT).await;
        bench.upstream.delay_us.store(5_000, Ordering::Relaxed);
        Self { volume: CachedVolume(bench.cached.clone()), bench, user: superuser() }
    }

    async fn lookup(&self, path: &str) -> Result<Arc<dyn Object>, SourceError> {
        let mut object: Arc<dyn Object> = self.bench.root.clone();
        for name in path.split_terminator('/').map(str::as_bytes) {
            object = match self.volume.lookup_now(&self.user, &*object, name, Use::Attributes.now()) {
                Some(found) => found?.object,
                None => self.volume.lookup(&self.user, &object, name, Use::Attributes.now()).await?.object,
            };
        }
        Ok(object)
    }

    async fn stat(&self, path: &str) -> Result<u64, SourceError> {
        let object = self.lookup(path).await?;
        match self.volume.attributes_now(&*object, Use::Attributes.now()) {
            Some(attributes) => Ok(attributes?.size),
            None => Ok(self.volume.attributes(&self.user, &object, Use::Attributes.now()).await?.size),
        }
    }

    async fn cat(&self, path: &str) -> Result<String, SourceError> {
        let (dir, name) = path.rsplit_once('/').unwrap();
        let file =
            self.volume.lookup(&self.user, &self.lookup(dir).await?, name.as_bytes(), Use::Open.now()).await?.object;
        if !self.volume.access(&self.user, &file, Use::Attributes.now()).await?.read {
            return Err(SourceError::Errno(libc::EACCES));
        }
        let (bytes, _) = self.volume.read(&self.user, &file, 0, 1 << 20, Use::Data.now()).await?;
        Ok(String::from_utf8(bytes.to_vec()).unwrap())
    }

    async fn cat_all(&self, paths: &[String]) {
        for path in paths {
            assert_eq!(self.cat(path).await.as_ref(), Ok(path));
        }
    }

    /// The paths of a directory's entries in listing order, each with whether it is a directory.
    async fn list(&self, path: &str) -> Vec<(String, bool)> {
        let mut entries = Vec::new();
        let mut sink = |entry: forebay_vfs::DirectoryEntry<Arc<dyn Object>>| {
            entries.push((format!("{path}/{}", entry.name.escape_ascii()), entry.kind == Some(FileKind::Directory)));
            ControlFlow::Continue(())
        };
        let dir = self.lookup(path).await.unwrap();
        assert!(
            self.volume
                .read_directory(&self.user, &dir, 0, (1_000, 1 << 20).into(), Some(Lister::default()), &mut sink)
                .await
                .unwrap()
        );
        entries
    }

    /// The calls since the last time, once prefetching has ended: those that a client made, and the speculative ones.
    async fn calls(&self) -> (u64, u64) {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let calls = self.bench.upstream.take_calls();
        let count = |kind| calls.get(kind).copied().unwrap_or(0);
        let speculative = count("lookup_attributes_many") + count("readdir_ahead") + count("lookup_ahead");
        (calls.values().sum::<u64>() - speculative, speculative)
    }
}

/// Paths of files in directories below `tree`, in an order that no listing has.
fn files(directories: usize, each: usize) -> Vec<String> {
    (0..directories * each).map(|number| format!("tree/d{}/f{}.x", number / each, number * 37 % each)).collect()
}

/// How many periods of a second have begun since `began`. Validations for opens are repeated in each, so a bound on
/// requests applies per period.
fn periods(began: Instant) -> u64 {
    1 + began.elapsed().as_secs()
}

#[apply(in_virtual_time)]
async fn opens_in_listing_order_are_prefetched_in_batches() {
    let client = Client::start(Consistency::OneSecond, &files(1, 300)).await;
    let began = Instant::now();
    let paths: Vec<_> = client.list("tree/d0").await.into_iter().map(|(path, _)| path).collect();
    client.calls().await;
    client.cat_all(&paths).await;
    let (demanded, speculative) = client.calls().await;
    assert!(demanded + speculative <= 20 * periods(began), "{demanded} + {speculative} calls for 300 files");
}

#[apply(in_virtual_time)]
async fn opens_in_any_order_are_prefetched_unless_that_is_disabled() {
    for consistency in [Consistency::Scratch, Consistency::OneSecond] {
        let paths = files(2, 100);
        let client = Client::start(consistency, &paths).await;
        let began = Instant::now();
        client.cat_all(&paths[..100]).await;
        let (demanded, _) = client.calls().await;
        assert!(demanded <= 20 * periods(began), "{demanded} requests for 100 files");
        let totals = client.bench.cached.prefetch_totals();
        assert!(totals.used >= 80 && totals.issued >= totals.used + totals.wasted, "{totals:?}");
        client.bench.cached.set_prefetching(false);
        client.cat_all(&paths[100..]).await;
        let (demanded, speculative) = client.calls().await;
        assert!(demanded >= 100 && speculative == 0, "{demanded}, {speculative}");
    }
}

/// The data is cached and the order is new, so only the opens' validations remain.
#[apply(in_virtual_time)]
async fn unpredictable_opens_are_validated_by_listing_their_directory_and_still_see_changes() {
    let paths = files(1, 200);
    let policy = Policy::preset(Consistency::OneSecond);
    let client = Client::with(policy, &paths).await;
    client.cat_all(&paths).await;
    client.bench.files.put(&paths[3], "changed");
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    client.bench.upstream.take_calls();
    let others: Vec<_> = (1..40).map(|step| paths[step * 83 % 200].clone()).filter(|path| *path != paths[3]).collect();
    let began = Instant::now();
    client.cat_all(&others).await;
    assert_eq!(client.cat(&paths[3]).await.unwrap(), "changed");
    let calls = client.bench.upstream.take_calls();
    assert!(calls.contains_key("readdir_ahead") && calls.values().sum::<u64>() <= 20 * periods(began), "{calls:?}");
}

#[apply(in_virtual_time)]
async fn single_open_costs_no_speculation() {
    let client = Client::start(Consistency::Scratch, &files(3, 100)).await;
    client.cat("tree/d1/f7.x").await.unwrap();
    assert_eq!(client.calls().await.1, 0);
}

#[apply(in_virtual_time)]
async fn repeated_job_is_predicted_after_expiry_and_for_another_user() {
    for consistency in [Consistency::Scratch, Consistency::OneSecond] {
        // With one file in each directory, only the history can help.
        let paths = files(100, 1);
        let mut client = Client::start(consistency, &paths).await;
        client.cat_all(&paths).await;
        for (uid, pause) in [(0, TIMEOUT), (1_000, Duration::ZERO)] {
            tokio::time::sleep(pause).await;
            client.calls().await;
            client.user = user(uid);
            let began = Instant::now();
            client.cat_all(&paths).await;
            let (demanded, speculative) = client.calls().await;
            let periods = periods(began);
            assert!(
                demanded <= 15 * periods && speculative <= 50 * periods,
                "{consistency:?}, uid {uid}: {demanded}, {speculative}"
            );
        }
    }
}

#[apply(in_virtual_time)]
async fn files_that_were_removed_at_the_source_are_predicted_only_once() {
    let paths = files(200, 1);
    let client = Client::start(Consistency::Scratch, &paths).await;
    client.cat_all(&paths).await;
    let kept: Vec<_> = paths.iter().step_by(4).cloned().collect();
    paths.iter().filter(|path| !kept.contains(path)).for_each(|path| client.bench.files.remove(path));
    let mut issued = Vec::new();
    for _ in 0..2 {
        tokio::time::sleep(Duration::from_secs(120)).await;
        let before = client.bench.cached.prefetch_totals().issued;
        client.cat_all(&kept).await;
        client.calls().await;
        issued.push(client.bench.cached.prefetch_totals().issued - before);
    }
    assert!(issued[1] + 100 <= issued[0], "{issued:?}");
}

#[apply(in_virtual_time)]
async fn predicted_open_still_sees_changes_and_checks_permissions() {
    let paths = files(1, 50);
    let mut client = Client::start(Consistency::CloseToOpen, &paths).await;
    client.cat_all(&paths).await;
    client.bench.files.put(&paths[20], "changed");
    client.bench.files.chmod(&paths[30], 0o600);
    client.bench.files.remove(&paths[40]);
    tokio::time::sleep(Duration::from_secs(1)).await;
    client.user = user(1_000);
    for (index, path) in paths.iter().enumerate() {
        let expected = match index {
            20 => Ok("changed".into()),
            30 => Err(SourceError::Errno(libc::EACCES)),
            40 => Err(NO_ENTRY),
            _ => Ok(path.clone()),
        };
        assert_eq!(client.cat(path).await, expected);
    }
}

#[apply(in_virtual_time)]
async fn tree_walk_is_listed_ahead_except_hidden_directories() {
    let mut paths: Vec<_> = (0..125).map(|n| format!("tree/{}/{}/{}/f", n / 25, n / 5 % 5, n % 5)).collect();
    paths.push("tree/.snapshot/f".into());
    let client = Client::without_expiry(&paths).await;
    let (mut stack, mut listed) = (vec!["tree".to_owned()], 0);
    while let Some(dir) = stack.pop() {
        let subdirectories =
            client.list(&dir).await.into_iter().filter(|(path, is_dir)| *is_dir && !path.contains('.'));
        stack.extend(subdirectories.map(|(path, _)| path).rev());
        listed += 1;
    }
    let (demanded, _) = client.calls().await;
    assert!(listed == 156 && demanded <= 40, "{demanded} requests for {listed} directories");
    client.list("tree/.snapshot").await;
    assert!(client.calls().await.0 >= 2, "neither its permissions nor its listing were prefetched");
}

#[apply(in_virtual_time)]
async fn listing_answers_for_missing_names_only_where_the_policy_caches_them() {
    for (consistency, requests) in [(Consistency::Scratch, 0), (Consistency::CloseToOpen, 20)] {
        let client = Client::start(consistency, &files(1, 5)).await;
        client.list("tree/d0").await;
        client.lookup("tree/d0").await.unwrap();
        client.calls().await;
        for number in 0..10 {
            assert_eq!(client.stat(&format!("tree/d0/missing{number}")).await, Err(NO_ENTRY));
            assert_eq!(client.cat(&format!("tree/d0/absent{number}")).await, Err(NO_ENTRY));
        }
        assert_eq!(client.calls().await.0, requests, "{consistency:?}");
        client.bench.files.put("tree/d0/late", "four");
        tokio::time::sleep(TIMEOUT).await;
        assert_eq!(client.stat("tree/d0/late").await, Ok(4));
    }
}

#[apply(in_virtual_time)]
async fn listing_does_not_answer_for_names_that_the_source_may_resolve() {
    let client = Client::without_expiry(&files(2, 5)).await;
    client.list("tree/d0").await;
    client.list("tree/d1").await;
    client.lookup("tree/d0").await.unwrap();
    for name in ["F1.X", "caf\u{e9}", ".snapshot"] {
        for dir in ["d0", "d1"] {
            client.calls().await;
            assert_eq!(client.stat(&format!("tree/{dir}/{name}")).await, Err(NO_ENTRY));
            assert_eq!(client.calls().await.0, 1, "{dir}/{name}");
        }
    }
}

#[apply(in_virtual_time)]
async fn name_that_is_sought_in_every_directory_is_looked_up_ahead() {
    let mut paths = files(100, 1);
    paths.push("tree/d70/.config".into());
    let client = Client::without_expiry(&paths).await;
    client.list("tree").await;
    for number in 0..100 {
        let found = client.stat(&format!("tree/d{number}/.config")).await;
        assert_eq!(found, if number == 70 { Ok(16) } else { Err(NO_ENTRY) });
    }
    let prefetched = client.bench.upstream.take_calls()["lookup_ahead"];
    assert!((80..=101).contains(&prefetched), "{prefetched} lookups were speculative");
}

#[apply(in_virtual_time)]
async fn name_created_through_the_cache_is_not_excluded_by_an_earlier_listing() {
    let client = Client::start(Consistency::Scratch, &files(1, 5)).await;
    client.list("tree/d0").await;
    let dir = client.lookup("tree/d0").await.unwrap();
    assert_eq!(client.stat("tree/d0/new").await, Err(NO_ENTRY));
    client.volume.create(&client.user, &dir, b"new", true, &Default::default()).await.unwrap();
    assert_eq!(client.stat("tree/d0/new").await, Ok(0));
}

#[apply(in_virtual_time)]
async fn attributes_in_steady_use_are_refreshed_until_the_use_stops() {
    let client = Client::start(Consistency::Scratch, &["hot".into()]).await;
    let file = client.lookup("hot").await.unwrap();
    client.calls().await;
    let began = Instant::now();
    while began.elapsed() < TIMEOUT * 3 / 2 {
        client.volume.attributes(&client.user, &file, Use::Attributes.now()).await.unwrap();
        client.volume.attributes_now(&*file, Use::Attributes.now()).unwrap().unwrap();
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(client.calls().await, (0, 1));
    tokio::time::sleep(TIMEOUT).await;
    assert_eq!(client.calls().await, (0, 0));
}

#[apply(in_virtual_time)]
async fn file_that_keeps_changing_is_not_fetched_beyond_what_is_read() {
    const MIB: u64 = 1 << 20;
    let client = Client::start(Consistency::CloseToOpen, &["large".into()]).await;
    // In the second round the beginning is fetched while the OPEN waits, before the change is known.
    for (round, expected) in (0..).zip([3..=32, 2..=4, 2..=2]) {
        client.bench.files.put("large", vec![round; 8 << 20]);
        client.bench.settle().await;
        client.bench.upstream.read_bytes.store(0, Ordering::Relaxed);
        let file = client
            .volume
            .lookup(&client.user, &client.lookup("").await.unwrap(), b"large", Use::Open.now())
            .await
            .unwrap()
            .object;
        for offset in [6 * MIB, 3 * MIB] {
            assert_eq!(
                client.volume.read(&client.user, &file, offset, 1, Use::Data.now()).await.unwrap().0[..],
                [round]
            );
        }
        client.calls().await;
        let blocks = client.bench.upstream.read_bytes.load(Ordering::Relaxed) / BLOCK;
        assert!(expected.contains(&blocks), "{blocks} blocks in round {round}");
    }
}

#[apply(in_virtual_time)]
async fn beginning_that_was_not_read_is_not_prefetched_for_later_versions() {
    let client = Client::start(Consistency::CloseToOpen, &["large".into()]).await;
    let mut unread = 0;
    for round in 0..3 {
        client.bench.files.put("large", vec![round; 3 << 20]);
        // A version counts as settled once a second revalidation has confirmed it.
        for _ in 0..2 {
            client.bench.settle().await;
            let file = client.lookup("large").await.unwrap();
            client.volume.attributes(&client.user, &file, Use::Open.now()).await.unwrap();
        }
        client.bench.settle().await;
        client.volume.attributes(&client.user, &client.lookup("large").await.unwrap(), Use::Open.now()).await.unwrap();
        client.calls().await;
        unread += client.bench.upstream.read_bytes.swap(0, Ordering::Relaxed).min(1);
    }
    assert_eq!(unread, 1, "versions fetched of a file that was opened but never read");
}

#[apply(in_virtual_time)]
async fn congested_source_gets_no_speculation() {
    let paths = files(1, 50);
    let client = Client::start(Consistency::Scratch, &paths).await;
    client.bench.upstream.congested.store(true, Ordering::Relaxed);
    client.cat_all(&paths).await;
    assert_eq!(client.calls().await.1, 0);
}

#[apply(in_virtual_time)]
async fn waits_are_attributed_to_their_cause() {
    let client = Client::start(Consistency::OneSecond, &files(1, 1)).await;
    let mut before = client.bench.cached.waits();
    let mut grown = || {
        let now = client.bench.cached.waits();
        let causes = now.iter().zip(&before).filter(|(now, before)| now.1 > before.1).map(|(now, _)| now.0.label());
        let causes: Vec<_> = causes.collect();
        before = now;
        causes
    };
    client.cat("tree/d0/f0.x").await.unwrap();
    assert!(grown().contains(&"metadata"));
    client.cat("tree/d0/f0.x").await.unwrap();
    grown();
    client.stat("tree/d0/none").await.unwrap_err();
    assert_eq!(grown(), ["missing_name"]);
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    client.cat("tree/d0/f0.x").await.unwrap();
    assert_eq!(grown(), ["open"]);
    tokio::time::sleep(TIMEOUT).await;
    client.stat("").await.unwrap();
    assert_eq!(grown(), ["open"], "a longer timeout would not help a directory");
    let policy = forebay_cache::Policy { consistency: Consistency::Scratch, ..client.bench.cached.policy() };
    client.bench.cached.reconfigure(forebay_cache::CachedOptions { policy, ..client.bench.cached.options() });
    tokio::time::sleep(2 * TIMEOUT).await;
    client.stat("").await.unwrap();
    assert_eq!(grown(), ["expired"]);
    let policy = Policy { acregmin: Duration::from_millis(100), acregmax: Duration::from_millis(100), ..policy };
    client.bench.cached.reconfigure(CachedOptions { policy, ..client.bench.cached.options() });
    let file = client.lookup("tree/d0/f0.x").await.unwrap();
    client.volume.write(&client.user, &file, 0, "x".into(), true).await.unwrap();
    for (pause, cause) in [(Duration::from_secs(1), "mutation"), (TIMEOUT, "expired")] {
        grown();
        tokio::time::sleep(pause).await;
        client.volume.attributes(&client.user, &file, Use::Attributes.now()).await.unwrap();
        assert_eq!(grown(), [cause], "only a recent write makes a revalidation a mutation");
    }
}

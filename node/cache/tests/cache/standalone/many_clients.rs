//! Many clients and users at once cost the source about as much as one, and each gets only what is its own.

use std::{
    ops::ControlFlow,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use forebay_cache::{CachedOptions, CachedSource, CachedVolume, Consistency, Policy};
use forebay_fixtures::{
    File, apply,
    model::{Files, pattern},
    ram_cache, superuser,
    upstream::Upstream,
    user,
};
use forebay_sources::{
    budget::{Budget, BudgetMode},
    metered::MeteredSource,
};
use forebay_vfs::{
    Credentials, NewObject, SeekWhat, SetAttributes, SourceError,
    volume::{FileAt, Lister, Use, Volume},
};
use futures_util::future::join_all;
use tokio::time::sleep;

const ROUND_TRIP: Duration = Duration::from_millis(70);
const SIZE: usize = 200 << 10;
const POLICIES: [Consistency; 4] =
    [Consistency::Scratch, Consistency::OneSecond, Consistency::CloseToOpen, Consistency::Strict];

/// A cache as a node builds it, without prefetching, over a distant source with a file and a symbolic link.
struct Farm {
    files: Files,
    upstream: Arc<Upstream>,
    volume: CachedVolume,
    root: File,
}

impl Farm {
    async fn new(consistency: Consistency) -> Self {
        let (files, who) = (Files::default(), superuser());
        files.put("file", pattern(SIZE));
        let (top, link) = (files.0.root(&who).await.unwrap(), NewObject::Symlink { target: "file".into() });
        files.0.make(&who, &top, b"link", &link, &SetAttributes::default()).await.unwrap();
        sleep(Duration::from_secs(3)).await;
        let upstream = Upstream::new(files.0.clone());
        upstream.delay_us.store(ROUND_TRIP.as_micros() as u64, Ordering::Relaxed);
        let source = MeteredSource::new(upstream.clone(), Budget::new(BudgetMode::None, None, 0.0), "test", None);
        let options = CachedOptions { policy: Policy::preset(consistency), ..CachedOptions::default() };
        let volume = CachedVolume(CachedSource::new(("/x", "test://x"), source, ram_cache(), options, 1));
        volume.0.set_prefetching(false);
        let root = volume.root(&who).await.unwrap();
        Self { files, upstream, volume, root }
    }

    async fn find(&self, name: &str) -> File {
        self.volume.lookup(&superuser(), &self.root, name.as_bytes(), Use::Attributes.now()).await.unwrap().object
    }

    /// Makes one read-only call. `object` is the link for "readlink", and otherwise the file.
    async fn call(&self, call: &str, who: &Credentials, object: &File) -> Result<(), SourceError> {
        let Self { volume, root, .. } = self;
        match call {
            "lookup" => volume.lookup(who, root, b"file", Use::Attributes.now()).await.map(drop),
            "lookup of a missing name" => volume.lookup(who, root, b"missing", Use::Attributes.now()).await.map(drop),
            "open by name" => volume.lookup(who, root, b"file", Use::Open.now()).await.map(drop),
            "open of a missing name" => volume.lookup(who, root, b"missing", Use::Open.now()).await.map(drop),
            "open by handle" => volume.attributes(who, object, Use::Open.now()).await.map(drop),
            "open for writing" => volume.attributes(who, object, Use::OpenToWrite.now()).await.map(drop),
            "putfh" => volume.resolve(who, object.fsid(), &object.id().handle).await.map(drop),
            "access" => volume.access(who, object, Use::Attributes.now()).await.map(drop),
            "getattr" => volume.attributes(who, object, Use::Attributes.now()).await.map(drop),
            "getattr at the source" => volume.attributes(who, object, Use::Exact.now()).await.map(drop),
            "read" => volume.read(who, object, 0, SIZE, Use::Data.now()).await.map(drop),
            "readlink" => volume.read_link(who, object).await.map(drop),
            "readdir" => {
                let mut sink = |_| ControlFlow::Continue(());
                volume
                    .read_directory(who, root, 0, (100, 8192).into(), Some(Lister::default()), &mut sink)
                    .await
                    .map(drop)
            }
            "statfs" => volume.space(who, root).await.map(drop),
            "seek" => volume.seek(who, FileAt { file: object, offset: 0 }, SeekWhat::Hole).await.map(drop),
            "getxattr" => volume.xattr_get(who, object, b"name", Use::Attributes.now()).await.map(drop),
            "listxattrs" => volume.xattr_list(who, object, Use::Attributes.now()).await.map(drop),
            _ => unreachable!("{call}"),
        }
    }
}

/// Lets each user make the call, a fifth of a millisecond after the previous one. Returns the result, which must be the
/// same for all, the calls and bytes at the source, and the longest wait.
async fn cost(policy: Consistency, call: &str, users: &[Credentials]) -> (Result<(), SourceError>, u64, u64, Duration) {
    // With an object from another cache of the same files, this one has no entry for it.
    let (other, farm) = (Farm::new(policy).await, Farm::new(policy).await);
    let finder = if ["lookup", "open by name", "putfh"].contains(&call) { &other } else { &farm };
    let object = finder.find(if call == "readlink" { "link" } else { "file" }).await;
    farm.upstream.take_calls();
    let (farm, object) = (&farm, &object);
    let calls = users.iter().enumerate().map(|(index, who)| async move {
        sleep(Duration::from_micros(200) * index as u32).await;
        let began = Instant::now();
        (farm.call(call, who, object).await, began.elapsed())
    });
    let results = join_all(calls).await;
    assert!(results.iter().all(|(result, _)| *result == results[0].0), "{policy:?}, {call}");
    let longest = results.iter().map(|(_, took)| *took).max().unwrap();
    (results[0].0, farm.upstream.calls(), farm.upstream.read_bytes.load(Ordering::Relaxed), longest)
}

#[apply(in_virtual_time)]
async fn every_read_only_call_is_shared_under_every_policy() {
    let calls = [
        "lookup",
        "lookup of a missing name",
        "open by name",
        "open of a missing name",
        "open by handle",
        "open for writing",
        "putfh",
        "access",
        "getattr at the source",
        "read",
        "readlink",
        "readdir",
        "statfs",
        "seek",
        "getxattr",
        "listxattrs",
    ];
    let mut failures = Vec::new();
    for (policy, call) in POLICIES.into_iter().flat_map(|policy| calls.map(|call| (policy, call))) {
        let (expected, calls, bytes, alone) = cost(policy, call, &[superuser()]).await;
        let crowd = cost(policy, call, &vec![superuser(); 200]).await;
        // An open by name brings only the start of a file whose size is unknown.
        let is_fetched_once = crowd.2 == bytes || call == "open by name" && crowd.2 <= bytes + SIZE as u64;
        // A check follows the first request for an unknown name or file, which may bring data for all.
        let is_checked =
            policy == Consistency::CloseToOpen && ["open of a missing name", "open by handle"].contains(&call);
        let first_request = if is_checked { ROUND_TRIP } else { Duration::ZERO };
        if crowd.0 != expected
            || crowd.1 > (3 + u64::from(policy == Consistency::CloseToOpen)) * calls
            || !is_fetched_once
            || crowd.3 > 2 * alone + ROUND_TRIP / 10 + first_request
        {
            failures.push(format!("{policy:?}, {call}: {crowd:?}, but alone {:?}", (expected, calls, bytes, alone)));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[apply(in_virtual_time)]
async fn users_that_open_a_file_together_share_its_data() {
    let users: Vec<_> = (1..=100).map(user).collect();
    let (result, calls, bytes, _) = cost(Consistency::CloseToOpen, "open by handle", &users).await;
    assert_eq!((result, calls, bytes), (Ok(()), 100, SIZE as u64));
}

#[apply(in_virtual_time)]
async fn name_that_appears_during_a_lookup_is_found_by_every_later_call() {
    for call in ["lookup of a missing name", "open of a missing name"] {
        let farm = Farm::new(Consistency::CloseToOpen).await;
        farm.upstream.delay_us.store(0, Ordering::Relaxed);
        *farm.upstream.reply_delay.lock().unwrap() = Some(("lookup", ROUND_TRIP));
        let who = superuser();
        let later = async {
            sleep(ROUND_TRIP / 2).await;
            farm.files.put("missing", "published");
            join_all((0..10).map(|_| farm.call(call, &who, &farm.root))).await
        };
        let (first, later) = tokio::join!(farm.call(call, &who, &farm.root), later);
        assert_eq!((first, later), (Err(SourceError::Errno(libc::ENOENT)), vec![Ok(()); 10]), "{call}");
    }
}

#[apply(in_virtual_time)]
async fn any_number_of_users_keep_their_own_permissions_until_the_file_changes() {
    let farm = Farm::new(Consistency::Scratch).await;
    farm.files.chown("file", 7);
    farm.files.chmod("file", 0o600);
    sleep(Duration::from_secs(3)).await;
    let readers = async || {
        let may_read = async |uid| {
            let file = farm.volume.lookup(&user(uid), &farm.root, b"file", Use::Open.now()).await.unwrap().object;
            farm.volume.access(&user(uid), &file, Use::Attributes.now()).await.unwrap().read.then_some(uid)
        };
        join_all((1..=500).map(may_read)).await.into_iter().flatten().collect::<Vec<_>>()
    };
    assert_eq!(readers().await, [7]);
    farm.upstream.take_calls();
    assert_eq!((readers().await, farm.upstream.calls()), (vec![7], 0));
    let set = SetAttributes { uid: Some(300), ..SetAttributes::default() };
    farm.volume.set_attributes(&superuser(), &farm.find("file").await, &set, false).await.unwrap();
    assert_eq!(readers().await, [300]);
}

#[apply(in_virtual_time)]
async fn user_that_the_source_refuses_fails_no_concurrent_call_of_another() {
    let calls = ["getattr", "lookup", "open by name", "open by handle", "access", "read"];
    for (policy, call) in POLICIES[1..].iter().flat_map(|policy| calls.map(|call| (*policy, call))) {
        let farm = Farm::new(policy).await;
        let file = farm.find("file").await;
        sleep(Duration::from_secs(100)).await;
        *farm.upstream.locked_out_uid.lock().unwrap() = Some(7);
        let (refused, allowed) = (user(7), superuser());
        farm.upstream.take_calls();
        let crowd = |who| join_all((0..100).map(|_| farm.call(call, who, &file)).collect::<Vec<_>>());
        let results = tokio::join!(crowd(&refused), async {
            sleep(ROUND_TRIP / 2).await;
            crowd(&allowed).await
        });
        assert_eq!(
            results,
            (vec![Err(SourceError::Errno(libc::EACCES)); 100], vec![Ok(()); 100]),
            "{policy:?}, {call}"
        );
        assert!(farm.upstream.calls() <= 20, "{policy:?}, {call}: {:?}", farm.upstream.take_calls());
    }
}

//! Cache management through a node's admin port. The source is a directory that counts calls.

use std::{
    collections::BTreeMap,
    io::{Read as _, Write as _},
    net::SocketAddr,
    path::Path,
    process::Output,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_admin::{
    Admin,
    access::Access,
    cache::{HEADER, Line, Report},
};
use forebay_assembly::Services;
use forebay_cache::{
    CachedOptions, CachedSource, Consistency, Policy,
    manage::{
        Target,
        progress::{self, Totals},
        warm::WarmOptions,
    },
};
use forebay_cluster::options::Token;
use forebay_config::{AdminReads, CacheSettings, Stated};
use forebay_exports::source::{
    Source,
    connections::ClientIdentity,
    network::{RemoteSources, Storage},
};
use forebay_sources::{
    budget::{Budget, BudgetMode},
    local::{LocalOptions, LocalSource},
    metered::MeteredSource,
};
use forebay_store::{Cache, CacheOptions, StoreOptions};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::{
    common::{Lab, Running, eventually, process::ADMIN_TOKEN, ram_cache, superuser, upstream::Upstream},
    farm::{admin_command, authorised},
};

const MIB: usize = 1 << 20;

/// A node whose export `/data` is cached, and its admin port.
struct Node {
    lab: Lab,
    running: Running,
    admin: SocketAddr,
    stop: CancellationToken,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl Node {
    async fn new() -> Self {
        Self::with(ram_cache()).await
    }

    async fn with(cache: Arc<Cache>) -> Self {
        let options = CachedOptions { policy: Policy::preset(Consistency::CloseToOpen), ..CachedOptions::default() };
        let lab = Lab::default().cached(options);
        let running = lab.start_with(cache).await;
        Self::with_server(lab, running).await
    }

    async fn with_server(lab: Lab, running: Running) -> Self {
        let settings = CacheSettings { ram: 1 << 20, stores: Vec::new(), store_bytes: None };
        let services = Services {
            server: running.server.clone(),
            health: Arc::default(),
            network: Arc::new(RemoteSources::new(
                Storage::open(&[], &settings, ClientIdentity::new("test".into())).await.unwrap(),
                None,
            )),
            exports: None,
            configured: Arc::new(["/data=nfs://filer/data,*,ro,secure".parse().unwrap()]),
            cluster: None,
            recovery: None,
            stated: Stated::default(),
            keys: None,
            transfers: None,
            backup: None,
            fleet: None,
            tls: None,
        };
        let metrics = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder().handle();
        let access = Access::new(&Token(ADMIN_TOKEN.into()), AdminReads::Token, None).unwrap();
        let state = Admin { services, metrics, access };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (admin, stop) = (listener.local_addr().unwrap(), CancellationToken::new());
        tokio::spawn(forebay_admin::serve(listener, state, Default::default(), stop.clone()));
        Self { lab, running, admin, stop }
    }

    fn upstream(&self) -> &Arc<Upstream> {
        &self.running.upstreams[0]
    }

    fn cached(&self) -> Arc<CachedSource> {
        match Source::of(&*self.running.server.namespace.tree().exports()[0].volume) {
            Some(Source::Cached(cached)) => cached,
            _ => panic!("not cached"),
        }
    }

    fn put(&self, name: &str, data: impl AsRef<[u8]>) {
        let path = self.lab.path(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        forebay_fixtures::write_old(path, data).unwrap();
    }

    /// Waits until the versions of recently modified files are stable.
    async fn settle(&self) {
        tokio::time::sleep(Duration::from_millis(2100)).await;
    }

    /// Sends a POST request and returns the status and body.
    async fn post(&self, verb: &str, body: serde_json::Value) -> (i32, String) {
        let url = format!("http://{}/v1/{verb}", self.admin);
        let send = move || {
            let request =
                authorised(minreq::post(url)).with_header(HEADER, "1").with_header("Content-Type", "application/json");
            let reply = request.with_body(body.to_string()).send().unwrap();
            (reply.status_code, reply.as_str().unwrap().to_owned())
        };
        tokio::task::spawn_blocking(send).await.unwrap()
    }

    /// Starts a job and returns its output lines, without progress lines, and its report.
    async fn lines(&self, verb: &str, body: serde_json::Value) -> (Vec<Line>, Report) {
        let (status, text) = self.post(verb, body).await;
        assert_eq!(status, 200, "{text}");
        let mut lines: Vec<Line> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let Some(Line::Report(report)) = lines.pop() else { panic!("no report at the end of {text}") };
        lines.retain(|line| !matches!(line, Line::Progress { .. }));
        (lines, report)
    }

    async fn totals(&self, verb: &str, body: serde_json::Value) -> Totals {
        let (_, report) = self.lines(verb, body).await;
        assert_eq!(report.failures, [], "{report:?}");
        report.totals
    }

    /// Opens a file and reads all of it.
    async fn cat(&self, path: &str) -> Vec<u8> {
        let (cached, who) = (self.cached(), superuser());
        let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
        let (dir, _) = cached.resolve_path(&who, dir.as_bytes()).await.unwrap();
        let (file, _) = cached.lookup_to_open(&who, &dir, name.as_bytes()).await.unwrap();
        let mut all = Vec::new();
        loop {
            let (part, eof) = cached.read(&who, &file, all.len() as u64, MIB).await.unwrap();
            all.extend_from_slice(&part);
            if eof {
                return all;
            }
        }
    }

    fn read_bytes(&self) -> u64 {
        self.upstream().read_bytes.load(Ordering::Relaxed)
    }

    /// Runs the `forebay` command against this node.
    async fn forebay(&self, arguments: &[&str]) -> Output {
        let mut command = admin_command();
        command.args(arguments).args(["--admin", &self.admin.to_string()]);
        tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
    }
}

fn pattern(seed: usize, length: usize) -> Vec<u8> {
    forebay_fixtures::model::pattern(seed + length).split_off(seed)
}

/// A cache with this much RAM and a store of 64 MiB.
fn with_store(dir: &Path, ram_bytes: u64) -> Arc<Cache> {
    let store = StoreOptions { bytes: Some(64 << 20), ..StoreOptions::at(dir) };
    Cache::open(CacheOptions { store: Some(store), ..CacheOptions::ram(ram_bytes) }).unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn warm_batches_small_files_and_fetches_each_byte_once() {
    let node = Node::new().await;
    for number in 0..300 {
        node.put(&format!("d/small-{number}"), pattern(number, 2000 + number));
    }
    node.put("d/large", pattern(7, 5 * MIB + 4321));
    node.settle().await;
    node.upstream().take_calls();
    let totals = node.totals("warm", json!({ "paths": ["/data/d"] })).await;
    let calls = node.upstream().take_calls();
    println!("{calls:?}");
    assert!(calls["lookup_attributes_many"] <= 4, "{calls:?}");
    assert_eq!(calls["read"], 6, "{calls:?}");
    assert!(calls.values().sum::<u64>() <= 16, "{calls:?}");
    let bytes = (0..300).map(|number| 2000 + number).sum::<u64>() + 5 * (1 << 20) + 4321;
    assert_eq!((totals.files, totals.fetched_files, totals.fetched_bytes), (301, 301, bytes));
    assert_eq!((totals.done_files, totals.done_bytes, totals.bytes), (301, bytes, bytes));
    let read = node.read_bytes();
    assert_eq!(read, bytes, "every byte leaves the source once");
    for number in (0..300).step_by(17) {
        assert_eq!(node.cat(&format!("d/small-{number}")).await, pattern(number, 2000 + number));
    }
    assert_eq!(node.cat("d/large").await, pattern(7, 5 * MIB + 4321));
    assert_eq!(node.read_bytes(), read);
    let again = node.totals("warm", json!({ "paths": ["/data/d"] })).await;
    assert_eq!((again.present_files, again.present_bytes, again.fetched_bytes), (301, bytes, 0));
    assert_eq!(node.read_bytes(), read);
}

#[tokio::test(flavor = "multi_thread")]
async fn list_of_files_costs_about_as_much_as_their_directory_and_reports_each_path() {
    let node = Node::new().await;
    (0..300).for_each(|number| node.put(&format!("d/{number}"), pattern(number, 100 + number)));
    std::os::unix::fs::symlink("1", node.lab.path("d/link")).unwrap();
    node.settle().await;
    // A dense list is found by a listing, and a sparse one by a batch of lookups.
    for (numbers, is_cached) in [(0..3, false), (3..300, false), (0..300, true), (0..3, true)] {
        node.upstream().take_calls();
        let paths: Vec<_> = numbers.clone().map(|number| format!("/data/d/{number}")).collect();
        let (lines, report) = node.lines("warm", json!({ "paths": paths })).await;
        let calls = node.upstream().take_calls();
        assert!(calls.values().sum::<u64>() <= 10 && report.failures.is_empty(), "{calls:?} {report:?}");
        assert_eq!(lines.len(), paths.len());
        for ((line, expected), number) in lines.iter().zip(&paths).zip(numbers) {
            let Line::Path { path, totals, .. } = line else { panic!("{line:?}") };
            let bytes = if is_cached { totals.present_bytes } else { totals.fetched_bytes };
            assert_eq!((path, totals.done_files, bytes), (expected, 1, 100 + number as u64));
        }
    }
    let (_, report) = node.lines("warm", json!({ "paths": ["/data/d/link", "/data/d/missing", "/data/d/2"] })).await;
    assert_eq!((report.totals.present_files, &report.failures[0].path[..]), (2, "/data/d/missing"));
}

#[tokio::test(flavor = "multi_thread")]
async fn warm_refetches_only_changed_files() {
    let node = Node::new().await;
    for number in 0..20 {
        node.put(&format!("f{number}"), pattern(number, 10_000));
    }
    node.put("large", pattern(1, 3 * MIB));
    node.settle().await;
    node.totals("warm", json!({ "paths": ["/data"] })).await;
    node.put("f3", pattern(99, 10_000));
    node.put("large", pattern(2, 3 * MIB));
    // The attribute timeout has not expired, and the source's clock has not advanced.
    let totals = node.totals("warm", json!({ "paths": ["/data"] })).await;
    assert_eq!((totals.present_files, totals.fetched_files), (19, 2), "{totals:?}");
    let read = node.read_bytes();
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(node.cat("f3").await, pattern(99, 10_000));
    assert_eq!(node.cat("large").await, pattern(2, 3 * MIB));
    assert_eq!(node.read_bytes(), read, "recently modified files stay cached after warming");
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_directories_are_walked_only_when_named() {
    let node = Node::new().await;
    for name in ["a", "d/.zfs", ".snapshot/hourly/a", ".snapshot/daily/a", "d/.snap/b", "d/e/.zfs/snapshot/one/c"] {
        node.put(name, name);
    }
    node.settle().await;
    for verb in ["check", "warm"] {
        for (path, files) in [("/data", 2), ("/data/.snapshot", 2), ("/data/.snapshot/daily", 1)] {
            assert_eq!(node.totals(verb, json!({ "paths": [path] })).await.files, files, "{verb} {path}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn match_pattern_selects_files_and_symlinks_are_followed_only_in_a_given_path() {
    let node = Node::new().await;
    for name in ["a.bin", "a.txt", "d/b.bin", "d/e/c.bin", "d/e/c.txt"] {
        node.put(name, name);
    }
    std::os::unix::fs::symlink("..", node.lab.path("d/up")).unwrap();
    std::os::unix::fs::symlink("/etc", node.lab.path("d/out")).unwrap();
    node.settle().await;
    for (glob, paths, files) in [
        (Some("*.bin"), vec!["/data"], 1),
        (Some("**/*.bin"), vec!["/data"], 3),
        (Some("**/*.bin"), vec!["/data/d"], 2),
        (Some("[a-c].t?t"), vec!["/data", "/data/d/e/"], 2),
        (Some("*.txt"), vec!["/data/a.bin"], 0),
        (None, vec!["/data/a.bin", "/data/d/./e"], 3),
        (None, vec!["/data/d/up/a.bin"], 1),
        (None, vec!["/data"], 5),
    ] {
        let mut body = json!({ "paths": paths });
        if let Some(glob) = glob {
            body["match"] = json!(glob);
        }
        let totals = node.totals("check", body).await;
        assert_eq!(totals.files, files, "{glob:?} {paths:?}");
    }
    assert_eq!(node.totals("check", json!({ "paths": ["/data"] })).await.others, 2);
    for (path, message) in [
        ("/data/d/out", "/d/out is a symbolic link"),
        ("/data/../data", "`..`"),
        ("/data/missing/x", "/missing: No such file"),
        ("/data/a.bin/x", "Not a directory"),
    ] {
        let (_, report) = node.lines("warm", json!({ "paths": [path] })).await;
        assert_eq!(report.totals.failed, 1);
        assert!(report.failures[0].reason.contains(message), "{report:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn warm_tolerates_files_removed_concurrently() {
    let node = Node::new().await;
    for number in 0..50 {
        node.put(&format!("d/f{number}"), pattern(number, 5000));
    }
    node.put("d/large", pattern(1, 3 * MIB));
    node.settle().await;
    node.upstream().take_calls();
    node.upstream().delay_us.store(300_000, Ordering::Relaxed);
    let (report, ()) = tokio::join!(node.lines("warm", json!({ "paths": ["/data"] })), async {
        let mut calls: BTreeMap<&str, u64> = BTreeMap::new();
        while !calls.contains_key("lookup_attributes_many") || !calls.contains_key("lookup_attributes") {
            calls.extend(node.upstream().take_calls());
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        // The files have been listed and requested, but the source has not yet executed the requests.
        for name in ["d/f3", "d/f17", "d/large"] {
            std::fs::remove_file(node.lab.path(name)).unwrap();
        }
    });
    let totals = report.1.totals;
    assert_eq!((totals.files, totals.vanished, totals.failed, totals.fetched_files), (51, 3, 0, 48), "{totals:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn check_walks_deep_and_wide_tree_completely() {
    let node = Node::new().await;
    let deep: String = (0..100).map(|level| format!("l{level}/")).collect();
    node.put(&format!("deep/{deep}bottom"), "x");
    for number in 0..5000 {
        node.put(&format!("wide/f{number}"), "");
    }
    for number in 0..300 {
        node.put(&format!("many/d{number}/e/f"), "12");
    }
    let (lines, report) = node.lines("check", json!({ "paths": ["/data/deep", "/data"], "files": true })).await;
    assert_eq!(report.failures, []);
    let mut paths: Vec<&str> = lines
        .iter()
        .filter_map(|line| if let Line::File(file) = line { Some(file.path.as_str()) } else { None })
        .collect();
    assert_eq!(paths.len(), 1 + 5301);
    paths.sort_unstable();
    paths.dedup();
    assert_eq!(paths.len(), 5301, "each path is listed once");
    assert!(paths.contains(&format!("/data/deep/{deep}bottom").as_str()));
    let Some(Line::Path { path, totals, .. }) = lines.last() else { panic!("{:?}", lines.last()) };
    assert_eq!(
        (path.as_str(), totals.files, totals.bytes, totals.directories),
        ("/data", 5301, 601, 1 + 101 + 1 + 601)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn check_reports_bytes_per_tier_without_reading_data() {
    let home = tempfile::tempdir().unwrap();
    let node = Node::with(with_store(home.path(), 3 << 20)).await;
    for number in 0..10 {
        node.put(&format!("warm/f{number}"), pattern(number, MIB));
    }
    node.put("warm/large", pattern(3, 2 * MIB + 100));
    node.put("cold/f", pattern(3, 50_000));
    node.settle().await;
    node.totals("warm", json!({ "paths": ["/data/warm"] })).await;
    node.cached().cache().flush().await.unwrap();
    let read = node.read_bytes();
    let (lines, report) = node.lines("check", json!({ "paths": ["/data/warm", "/data/cold"] })).await;
    let all = 12 * (1 << 20) + 100;
    let [Line::Path { totals: warm, .. }, Line::Path { totals: cold, .. }] = &lines[..] else { panic!("{lines:?}") };
    assert_eq!((warm.files, warm.bytes, warm.ram_bytes + warm.nvme_bytes), (11, all, all), "{warm:?}");
    assert!(warm.ram_bytes > 0 && warm.ram_bytes <= 3 << 20, "{warm:?}");
    assert_eq!((cold.files, cold.bytes, cold.ram_bytes, cold.nvme_bytes), (1, 50_000, 0, 0));
    assert_eq!(report.totals.bytes, all + 50_000);
    assert_eq!(node.read_bytes(), read);
    node.upstream().take_calls();
    node.totals("check", json!({ "paths": ["/data/warm"] })).await;
    assert_eq!(node.upstream().take_calls(), BTreeMap::from([("lookup", 1), ("root", 1)]), "only the path is resolved");
}

#[tokio::test(flavor = "multi_thread")]
async fn evicted_files_are_fetched_from_source_again() {
    let home = tempfile::tempdir().unwrap();
    let node = Node::with(with_store(home.path(), 64 << 20)).await;
    for name in ["d/a", "d/b", "d/large", "other"] {
        node.put(name, pattern(name.len(), if name == "d/large" { 3 * MIB } else { 20_000 }));
    }
    node.settle().await;
    node.totals("warm", json!({ "paths": ["/data"] })).await;
    let totals = node.totals("evict", json!({ "paths": ["/data/d"] })).await;
    assert_eq!((totals.files, totals.removed_chunks, totals.removed_bytes), (3, 5, 3 * (1 << 20) + 40_000));
    let cached = node.totals("check", json!({ "paths": ["/data"] })).await;
    assert_eq!(cached.ram_bytes + cached.nvme_bytes, 20_000, "`other` stays");
    node.totals("evict", json!({ "paths": ["/data/d"] })).await;
    let (read, _) = (node.read_bytes(), node.upstream().take_calls());
    assert_eq!(node.cat("d/large").await, pattern(7, 3 * MIB));
    assert_eq!(node.cat("d/a").await, pattern(3, 20_000));
    let fetched = node.read_bytes() - read;
    // The OPEN of a file that is not known to be large also fetches its first bytes.
    let beginning = 32 << 10;
    assert_eq!(fetched, 3 * (1 << 20) + 20_000 + beginning);
    let calls = node.upstream().take_calls();
    assert!(calls.contains_key("lookup"), "evicted names are looked up again: {calls:?}");
    let read = node.read_bytes();
    let one = node.totals("evict", json!({ "paths": ["/data/other"] })).await;
    assert_eq!((one.files, one.removed_chunks), (1, 1));
    assert_eq!(node.cat("other").await, pattern(5, 20_000));
    assert_eq!(node.read_bytes() - read, 20_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn pinned_files_survive_eviction_and_pin_limit_is_enforced() {
    let home = tempfile::tempdir().unwrap();
    let node = Node::with(with_store(home.path(), 2 << 20)).await;
    for number in 0..5 {
        node.put(&format!("pinned/f{number}"), pattern(number, MIB));
    }
    for number in 0..100 {
        node.put(&format!("fill/f{number}"), pattern(number, MIB));
    }
    node.settle().await;
    let totals = node.totals("pin", json!({ "paths": ["/data/pinned"] })).await;
    assert_eq!((totals.pinned_files, totals.fetched_bytes), (5, 5 << 20), "{totals:?}");
    let (_, report) = node.lines("warm", json!({ "paths": ["/data/fill"] })).await;
    assert!(report.evicted_chunks > 30, "{report:?}");
    let cached = node.totals("check", json!({ "paths": ["/data/pinned"] })).await;
    assert_eq!(cached.ram_bytes + cached.nvme_bytes, 5 << 20, "{cached:?}");
    // These files exceed the pin limit, which is 80 % of the store's guaranteed capacity.
    let (_, report) = node.lines("warm", json!({ "paths": ["/data/fill"], "pin": true })).await;
    assert!(report.totals.failed > 30 && report.totals.pinned_files > 10, "{report:?}");
    assert!(report.failures[0].reason.starts_with("cannot pin "), "{report:?}");
    assert_eq!(node.totals("unpin", json!({ "paths": ["/data"] })).await.pinned_files, 105);
    let pinned = node.cached().cache().stats().pinned_bytes;
    assert_eq!(pinned, 0);
    let (_, report) = node.lines("pin", json!({ "paths": ["/data/pinned"], "no_warm": true })).await;
    assert_eq!((report.totals.pinned_files, report.totals.fetched_bytes), (5, 0), "{report:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn file_counts_as_pinned_only_with_its_data_on_the_device() {
    let home = tempfile::tempdir().unwrap();
    let node = Node::with(with_store(home.path(), 16 << 20)).await;
    let pinned_mib = || node.cached().cache().stats().pinned_bytes >> 20;
    // A client has read the new files, so RAM holds tentative versions of them.
    for (name, size) in [("new/small", MIB), ("new/large", 3 * MIB)] {
        node.put(name, pattern(1, size));
        node.cat(name).await;
    }
    let totals = node.totals("pin", json!({ "paths": ["/data/new"] })).await;
    assert_eq!((totals.pinned_files, pinned_mib()), (2, 4), "{totals:?}");

    // A ctime that is a little ahead of this node's clock looks like a change that has just been made.
    node.put("ahead", pattern(2, MIB));
    node.totals("evict", json!({ "paths": ["/data"] })).await;
    let (file, _) = node.cached().resolve_path(&superuser(), b"ahead").await.unwrap();
    let mut attributes = file.state().attributes.clone();
    (attributes.changed.seconds, attributes.change) = (attributes.changed.seconds + 55, 1);
    *node.upstream().lagging.lock().unwrap() = Some(attributes);
    let (_, report) = node.lines("pin", json!({ "paths": ["/data/ahead"] })).await;
    assert_eq!((report.totals.pinned_files, report.totals.failed, pinned_mib()), (0, 1, 0), "{report:?}");
    assert!(report.failures.iter().all(|failure| failure.reason.contains("clock")), "{report:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_are_rejected_with_explanation() {
    let node = Node::new().await;
    for (verb, body, status, message) in [
        ("warm", json!({ "paths": ["/nope/x"] }), 404, "/nope/x is not in any export; exports: /data"),
        ("warm", json!({ "paths": ["/dataset"] }), 404, "exports: /data"),
        ("warm", json!({ "paths": ["data"] }), 400, "expected a path that begins with an export name"),
        ("warm", json!({ "paths": [] }), 400, "expected 1 to 1024 paths"),
        ("check", json!({ "paths": ["/data"], "match": "[" }), 400, "match: "),
        ("warm", json!({ "paths": ["/data"], "parallel": 0 }), 400, "parallel: expected 1 to 256"),
        ("pin", json!({ "paths": ["/data"] }), 409, "no NVMe store"),
        ("warm", json!({ "paths": ["/data"], "pin": true }), 409, "no NVMe store"),
        ("warm", json!({ "paths": ["/data"], "mtach": "x" }), 422, "unknown field `mtach`"),
    ] {
        let (got, text) = node.post(verb, body.clone()).await;
        assert_eq!(got, status, "{verb} {body}: {text}");
        assert!(text.contains(message), "{verb} {body}: {text}");
    }
    let local = Lab::default();
    let running = local.start().await;
    let node = Node::with_server(local, running).await;
    let (status, text) = node.post("warm", json!({ "paths": ["/data"] })).await;
    assert_eq!(status, 409);
    assert!(text.contains("is a local directory") && text.contains("is not cached"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn cross_site_requests_are_rejected() {
    let node = Node::new().await;
    let url = format!("http://{}/v1/evict", node.admin);
    let body = json!({ "paths": ["/data"] }).to_string();
    let send = |headers: &'static [(&'static str, &'static str)]| {
        let (url, body) = (url.clone(), body.clone());
        let send = move || {
            let request = headers
                .iter()
                .fold(authorised(minreq::post(url)), |request, (name, value)| request.with_header(*name, *value));
            request.with_body(body).send().unwrap().status_code
        };
        tokio::task::spawn_blocking(send)
    };
    const JSON: (&str, &str) = ("Content-Type", "application/json");
    assert_eq!(send(&[JSON]).await.unwrap(), 403);
    assert_eq!(send(&[("X-Forebay", "1"), JSON, ("Origin", "http://127.0.0.1:9049")]).await.unwrap(), 403);
    assert_eq!(send(&[("X-Forebay", "1"), ("Content-Type", "text/plain")]).await.unwrap(), 415);
    assert_eq!(send(&[("X-Forebay", "1"), JSON]).await.unwrap(), 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn warm_is_cancelled_when_requester_disconnects() {
    let node = Node::new().await;
    for number in 0..200 {
        node.put(&format!("f{number}"), pattern(number, 300_000));
    }
    node.settle().await;
    node.upstream().delay_us.store(50_000, Ordering::Relaxed);
    let body = json!({ "paths": ["/data"], "parallel": 2 }).to_string();
    let head = format!(
        "POST /v1/warm HTTP/1.1\r\nHost: x\r\nX-Forebay: 1\r\nAuthorization: Bearer {ADMIN_TOKEN}\r\n\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    let admin = node.admin;
    let requesting = tokio::task::spawn_blocking(move || {
        let mut connection = std::net::TcpStream::connect(admin).unwrap();
        connection.write_all((head + &body).as_bytes()).unwrap();
        let mut some = [0; 64];
        assert!(connection.read(&mut some).unwrap() > 0);
        connection
    });
    let connection = requesting.await.unwrap();
    eventually("the job has read ten files", || node.read_bytes() >= 10 * 300_000).await;
    drop(connection);
    assert!(node.upstream().take_calls()["read"] > 5);
    let mut idle = 0;
    while idle < 10 {
        tokio::time::sleep(Duration::from_millis(50)).await;
        idle = if node.upstream().take_calls().is_empty() { idle + 1 } else { 0 };
    }
    let read = node.read_bytes();
    assert!(read < 200 * 300_000 / 2, "the job was not cancelled: {read}");
}

#[tokio::test(flavor = "multi_thread")]
async fn warm_waits_out_source_outage() {
    let node = Node::new().await;
    for number in 0..40 {
        node.put(&format!("f{number}"), pattern(number, 400_000));
    }
    node.settle().await;
    node.cached().root(&superuser()).await.unwrap();
    node.upstream().delay_us.store(20_000, Ordering::Relaxed);
    let (report, ()) = tokio::join!(node.lines("warm", json!({ "paths": ["/data"], "parallel": 4 })), async {
        eventually("the job has begun to read", || node.read_bytes() > 0).await;
        node.upstream().down.store(true, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(1500)).await;
        node.upstream().down.store(false, Ordering::Relaxed);
    });
    let totals = report.1.totals;
    assert_eq!((totals.failed, totals.fetched_files), (0, 40), "{totals:?}");
    assert!(report.1.seconds > 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn exhausted_budget_delays_warm_without_failures() {
    let home = tempfile::tempdir().unwrap();
    for number in 0..30 {
        forebay_fixtures::write_old(home.path().join(format!("f{number}")), pattern(number, MIB)).unwrap();
    }
    tokio::time::sleep(Duration::from_millis(2100)).await;
    let upstream = Upstream::new(Arc::new(forebay_sources::local::LocalVolume(Arc::new(
        LocalSource::open(home.path(), LocalOptions::default()).unwrap(),
    ))));
    // Reads cost a third, so 10 MiB in total. Issued all at once, they would wait longer than a request may.
    let budget = Budget::new(BudgetMode::Provisioned { rate: MIB as f64 }, None, 0.0);
    let metered = MeteredSource::new(upstream.clone(), budget, "test", None);
    let cached = CachedSource::new(("/x", "test://x"), metered, ram_cache(), CachedOptions::default(), 1);
    let (top, above) = cached.resolve_path(&superuser(), b"").await.unwrap();
    let target =
        Target { source: cached, user: superuser(), top, above, name: Bytes::new(), label: "/x".into(), pattern: None };
    let (tally, began) = (progress::Progress::default(), Instant::now());
    target.warm(&WarmOptions { parallel: Some(64), pin: false }, &tally).await;
    let (totals, seconds) = (tally.now().0, began.elapsed().as_secs_f64());
    assert_eq!(
        (totals.failed, totals.fetched_files, totals.fetched_bytes),
        (0, 30, 30 << 20),
        "{:?}",
        tally.failures()
    );
    assert_eq!(upstream.read_bytes.load(Ordering::Relaxed), 30 << 20);
    println!("{seconds:.1} s");
    assert!((7.0..20.0).contains(&seconds), "{seconds}");
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_report_results_and_exit_codes() {
    let node = Node::new().await;
    for number in 0..3 {
        node.put(&format!("d/f{number}"), pattern(number, MIB));
    }
    node.settle().await;
    let warm = node.forebay(&["warm", "/data/d", "--parallel", "4"]).await;
    assert!(warm.status.success(), "{}", stderr(&warm));
    assert!(
        stderr(&warm).contains("3 files, 3.0 MiB: 0 files (0 B) already cached, 3 files (3.0 MiB) fetched"),
        "{}",
        stderr(&warm)
    );
    let check = node.forebay(&["check", "/data/d", "--files"]).await;
    let table = String::from_utf8_lossy(&check.stdout).into_owned();
    assert_eq!(table.lines().filter(|line| line.contains("100%")).count(), 3, "{table}");
    let evict = node.forebay(&["evict", "/data/d", "--match", "f[01]"]).await;
    assert!(stderr(&evict).contains("2 files: 2 chunks, 2.0 MiB evicted"), "{}", stderr(&evict));
    let check = node.forebay(&["check", "/data/d", "--json"]).await;
    let text = String::from_utf8_lossy(&check.stdout).into_owned();
    let last: Line = serde_json::from_str(text.lines().last().unwrap()).unwrap();
    assert!(matches!(last, Line::Report(report) if report.totals.ram_bytes == 1 << 20), "{text}");
    let unknown = node.forebay(&["warm", "/nope"]).await;
    assert_eq!(unknown.status.code(), Some(1));
    assert_eq!(stderr(&unknown).trim(), "forebay: /nope is not in any export; exports: /data");
    let missing = node.forebay(&["warm", "/data/d", "/data/missing"]).await;
    assert_eq!(missing.status.code(), Some(1));
    assert!(stderr(&missing).contains("/data/missing: /missing: No such file"), "{}", stderr(&missing));
    assert_eq!(node.forebay(&["warm"]).await.status.code(), Some(2));
    let doctor = node.forebay(&["doctor", "--interval", "0.5"]).await;
    let text = String::from_utf8_lossy(&doctor.stdout).into_owned();
    assert!(
        doctor.status.success() && text.ends_with("No bottleneck found: the node is idle.\n"),
        "{text}{}",
        stderr(&doctor)
    );
}

/// The exports of a standalone node come from its configuration. They can be listed, and a change is refused with that
/// explanation.
#[tokio::test(flavor = "multi_thread")]
async fn standalone_node_lists_exports_and_rejects_changes() {
    let node = Node::new().await;
    let list = node.forebay(&["export", "list"]).await;
    let text = String::from_utf8_lossy(&list.stdout).into_owned();
    assert_eq!(text, "Exports of this node, from its configuration:\n/data  nfs://filer/data  *,ro,secure\n");
    for arguments in [
        &["export", "add", "/more=nfs://filer/more,*,ro"][..],
        &["export", "set", "/data", "rw"],
        &["export", "rm", "/data", "--force"],
    ] {
        let refused = node.forebay(arguments).await;
        assert_eq!(refused.status.code(), Some(1));
        assert!(stderr(&refused).contains("exports of a standalone node"), "{}", stderr(&refused));
    }
    let (code, text) = node.post("exports/rm", json!({ "name": "/data", "forse": true })).await;
    assert_eq!(code, 422, "{text}");
    let url = format!("http://{}/v1/exports/rm", node.admin);
    let send = |header: (&'static str, &'static str)| {
        let request = authorised(minreq::post(url.clone())).with_header("Content-Type", "application/json");
        let request = request.with_header(header.0, header.1).with_body(json!({ "name": "/data" }).to_string());
        tokio::task::spawn_blocking(move || request.send().unwrap().status_code)
    };
    assert_eq!(send(("X-Other", "1")).await.unwrap(), 403, "a request without the header is rejected");
    assert_eq!(send((HEADER, "1")).await.unwrap(), 409);
}

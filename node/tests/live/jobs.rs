//! Pins and background jobs of a whole cluster.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _},
    process::{Command, Stdio},
    time::Duration,
};

use serde_json::Value;

use crate::{
    farm::{Farm, admin_command},
    live::{forebay, operations::run, output_text},
};

const MIB: u64 = 1 << 20;

fn start(farm: &mut Farm, node: usize, cache_mib: u64) {
    let store = farm.home.path().join(format!("store-{node}"));
    farm.start_with(node, &[format!("--cache={}", store.display()), format!("--cache-size={cache_mib}MiB")]);
}

fn cluster(options: &'static str, cache_mib: u64, files: &[(String, u64)]) -> Farm {
    let mut farm = Farm::new(3);
    farm.options = options;
    for (name, size) in files {
        let path = farm.home.path().join("tree").join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        forebay_fixtures::write_old(path, vec![1; *size as usize]).unwrap();
    }
    (0..3).for_each(|node| start(&mut farm, node, cache_mib));
    farm.wait_for_ring();
    farm.wait_for_voters();
    farm
}

pub(super) fn sum(metrics: &str, name: &str) -> u64 {
    let values = metrics.lines().filter(|line| line.split([' ', '{']).next() == Some(name));
    values.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap() as u64).sum()
}

fn pinned_mib(farm: &Farm) -> Vec<u64> {
    farm.running().into_iter().map(|node| sum(&farm.metrics(node), "forebay_cache_pinned_bytes") / MIB).collect()
}

fn list(farm: &Farm, node: usize, command: &[&str]) -> Vec<Value> {
    let list: Value = serde_json::from_str(&run(farm, node, &[command, &["--json"]].concat())).unwrap();
    list["jobs"].as_array().unwrap().clone()
}

#[test]
fn pin_exceeds_one_node_and_follows_the_ring() {
    // A node may pin 78 MiB: less than the set. Its share, 30 MiB on average, exceeds that in one of 10^25 runs.
    const CACHE_MIB: u64 = 150;
    let large = (0..90).map(|number| (format!("set/{}/{number}", number % 3), MIB));
    let small = (0..40).map(|number| (format!("set/small/{number}"), 100));
    let files: Vec<_> = large.chain(small).chain([("set/.git/pack".into(), 9 * MIB)]).collect();
    let mut farm = cluster("no_root_squash", CACHE_MIB, &files);
    let source_mib = |farm: &Farm| sum(&farm.source_metrics(), "forebay_nfs_read_bytes_total") / MIB;
    let holds = |farm: &Farm, mib: u64| {
        let nodes = pinned_mib(farm);
        nodes.iter().all(|node| *node > 0) && nodes.iter().sum::<u64>().abs_diff(mib) <= 3
    };

    let text = run(&farm, 0, &["pin", "/tree/set", "--exclude", ".git"]);
    assert!(text.contains("found 130 files, 90.0 MiB") && text.contains("130 pinned"), "{text}");
    assert!(holds(&farm, 90) && source_mib(&farm) == 90, "{:?}", pinned_mib(&farm));
    assert!((0..3).all(|node| sum(&farm.metrics(node), "forebay_read_bytes_total") == 0), "no client has read");
    let cached = |farm: &Farm, node| run(farm, node, &["check", "/tree/set", "--exclude", ".git"]);
    assert!(cached(&farm, 1).contains("100%  /tree/set in the cluster"), "{}", cached(&farm, 1));
    assert!(run(&farm, 2, &["warm", "/tree/set/1"]).contains("30 files (30.0 MiB) already cached"));
    assert!(!forebay(farm.admin(0), &["pin", "/tree/typo"]).status.success());
    farm.wait("one pin", || list(&farm, 2, &["pin", "--list"]).len() == 1);
    let pins = run(&farm, 2, &["pin", "--list"]);
    assert!(pins.contains("done") && pins.contains("130/130") && pins.contains("/tree/set --exclude .git"), "{pins}");

    start(&mut farm, 3, CACHE_MIB);
    farm.wait_for_ring();
    farm.wait("the new node has its part", || holds(&farm, 90) && cached(&farm, 3).contains("100%  /tree/set in"));

    assert!(run(&farm, 1, &["unpin", "/tree/set/0"]).contains("30 of 30 files unpinned"));
    farm.kill(farm.leader());
    farm.wait_for_ring();
    let node = farm.running()[0];
    let is_whole = || list(&farm, node, &["pin", "--list"])[0]["totals"]["pinned_files"] == 100;
    farm.wait("the others have the lost part", || is_whole() && holds(&farm, 60));

    run(&farm, node, &["unpin", "/tree"]);
    assert_eq!((pinned_mib(&farm), run(&farm, node, &["pin", "--list"])), (vec![0; 3], "no pins\n".into()));
    let alone = forebay(farm.admin(node), &["pin", "/tree/set", "--this-node"]);
    assert!(!alone.status.success(), "one node cannot hold the files: {}", output_text(&alone));
}

#[test]
fn each_stripe_of_a_large_file_is_fetched_and_pinned_once() {
    let farm = cluster("no_root_squash", 400, &[("large".into(), 193 * MIB)]);
    let text = run(&farm, 0, &["warm", "/tree/large", "--pin"]);
    assert!(text.contains("1 files (193.0 MiB) fetched") && text.contains("1 pinned"), "{text}");
    assert_eq!(sum(&farm.source_metrics(), "forebay_nfs_read_bytes_total"), 193 * MIB);
    let nodes = pinned_mib(&farm);
    assert!(nodes.iter().all(|mib| mib % 64 <= 3) && nodes.iter().sum::<u64>().abs_diff(193) <= 3, "{nodes:?}");
}

/// The file owner caches a tentative version of a new file, and grants it until the attribute timeout expires.
#[test]
fn files_that_have_just_changed_are_pinned_completely() {
    let farm = cluster("no_root_squash,actimeo=1h", 400, &[]);
    let tree = farm.home.path().join("tree");
    fs::create_dir_all(&tree).unwrap();
    // Two of the three nodes are not the file owner.
    for node in 0..3 {
        for (name, mib) in [("small", 1), ("large", 8)] {
            forebay_fixtures::write_old(tree.join(name), vec![1 + node as u8; (mib * MIB) as usize]).unwrap();
            let path = format!("/tree/{name}");
            let text = run(&farm, node, &["pin", &path, "--this-node"]);
            assert!(text.contains("1 pinned") && pinned_mib(&farm)[node] == mib, "{text}{:?}", pinned_mib(&farm));
            run(&farm, node, &["evict", "/tree"]);
        }
    }
}

#[test]
fn background_job_outlives_the_node_that_runs_it() {
    let files: Vec<_> = (0..60).map(|number| (format!("shot/{number}"), MIB)).collect();
    let mut farm = cluster("no_root_squash,budget=provisioned:1MiB", 110, &files);
    let text = run(&farm, 0, &["warm", "/tree/shot", "--metadata-only"]);
    assert!(text.contains("60 files, 60.0 MiB, in 1 directories"), "{text}");
    assert_eq!(sum(&farm.source_metrics(), "forebay_nfs_read_bytes_total"), 0);

    let mut warm = admin_command();
    warm.args(["warm", "/tree/shot", &format!("--admin={}", farm.admin(0))]);
    let mut warm = warm.stderr(Stdio::piped()).spawn().unwrap();
    let (mut output, mut text) = (BufReader::new(warm.stderr.take().unwrap()), String::new());
    output.read_line(&mut text).unwrap();
    assert!(Command::new("kill").args(["-INT", &warm.id().to_string()]).status().unwrap().success());
    output.read_to_string(&mut text).unwrap();
    assert!(warm.wait().unwrap().code() == Some(130) && text.contains("interrupted after"), "{text}");

    let leader = farm.leader();
    let other = (leader + 1) % 3;
    let submit = ["warm", "/tree/shot", "--background", "shot"];
    run(&farm, leader, &submit);
    assert!(output_text(&forebay(farm.admin(leader), &submit)).contains("has not ended"));
    farm.wait("the job runs", || list(&farm, other, &["jobs"])[0]["state"] == "running");
    farm.kill(leader);
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(list(&farm, other, &["jobs"])[0]["state"], "running");
    assert!(run(&farm, other, &["jobs", "wait", "shot"]).contains("60 files"));
    assert!(run(&farm, other, &["check", "/tree/shot"]).contains("100%  /tree/shot in the cluster"));
    assert_eq!(run(&farm, other, &["jobs", "rm", "shot"]), "job shot removed\n");

    run(&farm, other, &["warm", "/tree/typo", "--background", "typo"]);
    let failed = forebay(farm.admin(other), &["jobs", "wait", "typo"]);
    assert!(!failed.status.success() && output_text(&failed).contains("No such file"), "{}", output_text(&failed));
}

#[test]
fn pin_finds_new_files_and_its_record_follows_unpin_and_the_export() {
    let files: Vec<_> =
        (0..12).map(|number| (format!("set/{number}/old"), 10)).chain([("set/top".into(), 10)]).collect();
    let farm = cluster("no_root_squash,policy=read-mostly", 110, &files);
    let follower = (farm.leader() + 1) % 3;
    run(&farm, follower, &["warm", "/tree/set"]);
    (0..12).for_each(|number| {
        forebay_fixtures::write_old(farm.home.path().join(format!("tree/set/{number}/new")), "new").unwrap()
    });
    let text = run(&farm, follower, &["pin", "/tree/set"]);
    assert!(text.contains("25 pinned"), "{text}");
    assert!(!forebay(farm.admin(follower), &["unpin", "/tree/set", "/typo"]).status.success());
    run(&farm, follower, &["unpin", "/tree/set", "--match", "*"]);
    farm.wait("only the top file is unpinned", || {
        list(&farm, 0, &["pin", "--list"])[0]["totals"]["pinned_files"] == 24
    });
    run(&farm, follower, &["export", "rm", "/tree"]);
    assert_eq!(run(&farm, 0, &["pin", "--list"]), "no pins\n");
}

#[test]
fn pin_releases_files_that_were_replaced_or_deleted_also_before_a_restart() {
    let files = [("set/replaced", 8 * MIB), ("set/deleted", 4 * MIB), ("set/kept", 2 * MIB), ("other", MIB)];
    let mut farm = cluster("no_root_squash", 110, &files.map(|(name, size)| (name.into(), size)));
    let (set, pinned) = (farm.home.path().join("tree/set"), |farm: &Farm| pinned_mib(farm).iter().sum::<u64>());
    run(&farm, 0, &["pin", "/tree/set", "/tree/other"]);
    assert_eq!(pinned(&farm), 15);
    forebay_fixtures::write_old(set.join("new"), vec![1; 16 << 20]).unwrap();
    fs::rename(set.join("new"), set.join("replaced")).unwrap();
    fs::remove_file(set.join("deleted")).unwrap();
    farm.kill(1);
    start(&mut farm, 1, 110);
    farm.wait_for_ring();
    farm.wait("the pin has followed the ring", || pinned(&farm) == 19);
    fs::remove_dir_all(set).unwrap();
    let text = output_text(&forebay(farm.admin(2), &["unpin", "/tree/set/"]));
    farm.wait(&format!("only the other file is pinned: {text}"), || pinned(&farm) == 1);
}

#[test]
fn long_list_runs_as_one_background_job_in_parts() {
    let files: Vec<_> = (0..1_100).map(|number| (format!("{}/{number}", number % 7), 0)).collect();
    let farm = cluster("no_root_squash", 110, &files);
    let listed = farm.home.path().join("list");
    fs::write(&listed, files.iter().map(|(name, _)| format!("/tree/{name}\n")).collect::<String>()).unwrap();
    run(&farm, 0, &["warm", "--files-from", listed.to_str().unwrap(), "--background", "shot"]);
    assert!(run(&farm, 1, &["jobs", "wait", "shot"]).contains("1100 files"));
    assert_eq!(run(&farm, 1, &["jobs", "rm", "shot"]), "job shot removed\n");
    assert_eq!(run(&farm, 2, &["jobs"]), "no jobs\n");
}

#[test]
fn weight_counts_only_the_stores_that_were_opened() {
    let mut farm = Farm::new(3);
    let absent = format!("--cache={}", farm.home.path().join("not/mounted").display());
    (0..3).for_each(|node| farm.start_with(node, &[absent.clone(), "--cache-size=1TiB".into()]));
    farm.wait_for_ring();
    let list: Value = serde_json::from_str(&run(&farm, 0, &["node", "list", "--json"])).unwrap();
    let weights: Vec<_> = list["nodes"].as_array().unwrap().iter().map(|node| node["weight"].as_u64()).collect();
    assert_eq!(weights, [Some(16); 3], "{list}");
}

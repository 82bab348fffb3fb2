//! Reboots, drills, namesakes and rollbacks of a volume leave a cluster as it was, and a drain says what it has lost.

use std::{path::Path, process::Command};

use super::{
    recovery::{three, three_with},
    restore::{backup_args, failed, forebay, restore, wait_for_backup},
};
use crate::farm::Farm;

/// The arguments of a node that knows only itself.
fn isolated(farm: &Farm, node: usize, extra: &[String]) -> Vec<String> {
    [extra, &[format!("--join={}", farm.control(node))]].concat()
}

fn file_with(farm: &Farm, name: &str, secret: &str) -> String {
    let path = farm.home.path().join(name);
    std::fs::write(&path, secret).unwrap();
    path.display().to_string()
}

fn other_token(farm: &Farm) -> String {
    format!("--token-file={}", file_with(farm, "other-token", "the token of a test cluster"))
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

#[test]
fn any_majority_restarts_without_the_file_server_if_disks_persist() {
    let (mut farm, extra) = three_with(|farm| [backup_args(farm), vec!["--persistent-disks".into()]].concat());
    let before = farm.ids();
    (0..3).for_each(|node| farm.drain(&[node]));
    assert!((0..3).all(|node| !farm.log(node).contains("final backup")));
    farm.freeze_source(true);
    (0..2).for_each(|node| farm.start_with(node, &extra));
    farm.wait_for_ring();
    assert_eq!(farm.ids(), before[..2]);
    farm.freeze_source(false);

    farm.drain(&[0, 1]);
    (1..3).for_each(|node| farm.start_with(node, &extra));
    farm.wait_for_ring();
    assert_eq!(farm.ids(), before[1..]);
}

#[test]
fn node_from_a_backup_of_a_running_cluster_never_claims_it() {
    let (mut farm, extra) = three(true);
    let (before, backup, key) = (farm.ids(), farm.home.path().join("copy"), farm.home.path().join("recovery"));
    std::fs::copy(wait_for_backup(&farm), &backup).unwrap();
    let data = farm.home.path().join("data-3");
    let verify = || {
        let (key, data) = (format!("--recovery-key-file={}", key.display()), format!("--data-dir={}", data.display()));
        forebay(&["restore", "--dry-run", &key, &data, backup.to_str().unwrap()])
    };
    assert!(String::from_utf8_lossy(&verify().stdout).contains("is whole, and ") && !data.exists());

    assert!(restore(&key, &backup, &data, 60).status.success());
    let drill = [isolated(&farm, 3, &extra), vec![other_token(&farm)]].concat();
    let is_refused = |farm: &mut Farm| {
        farm.start_with(3, &drill);
        let mut process = farm.nodes[3].take().unwrap();
        farm.wait("the refusal", || process.exit_status().is_some());
        farm.log(3).lines().last().unwrap().contains("a cluster that still ran")
    };
    assert!(is_refused(&mut farm), "{}", farm.log(3));
    assert_eq!(farm.ids(), before);
    (0..3).for_each(|node| farm.kill(node));
    assert!(is_refused(&mut farm) && !farm.home.path().join("tree/.forebay/generations").exists());

    let whole = std::fs::read(&backup).unwrap();
    std::fs::write(&backup, &whole[..whole.len() - 20]).unwrap();
    assert!(failed(&verify()).contains("is truncated"));
}

#[test]
fn namesake_takes_a_stopped_cluster_only_on_the_word_of_the_operator() {
    let (mut farm, extra) = three(true);
    let cluster = farm.status(0).unwrap().cluster;
    farm.drain(&[0, 1, 2]);
    let key = file_with(&farm, "other-key", "the recovery key of another cluster with this name");
    let other_key = [&[format!("--recovery-key-file={key}")], &extra[1..]].concat();
    farm.start_with(3, &isolated(&farm, 3, &other_key));
    farm.wait_for_log(3, "recovery key does not decrypt it. Give the node that cluster's recovery key");
    farm.kill(3);

    farm.start_with(3, &[isolated(&farm, 3, &extra), vec![other_token(&farm)]].concat());
    farm.wait_for_log(3, "the cluster has another join token");
    let output = farm.recover(3, true);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(farm.status(3).unwrap().cluster, cluster);
}

#[test]
fn node_that_has_restored_an_outlived_backup_yields_to_the_quorum() {
    let (mut farm, extra) = three(true);
    let (backups, snapshot) = (farm.home.path().join("tree/.forebay"), farm.home.path().join("snapshot"));
    farm.drain(&[0, 1, 2]);
    copy(&backups, &snapshot);
    (0..3).for_each(|node| farm.start_with(node, &extra));
    farm.wait_for_ring();
    farm.wait_for_voters();
    let before = farm.ids();
    wait_for_backup(&farm);

    (0..3).for_each(|node| farm.freeze(node));
    std::fs::remove_dir_all(&backups).unwrap();
    copy(&snapshot, &backups);
    farm.start_with(3, &extra);
    farm.wait("the restore", || farm.members(3).is_some_and(|members| members.me > 1_000));
    (0..3).for_each(|node| farm.thaw(node));
    farm.wait_for_log(3, "has continued the cluster without this node");
    farm.wait_for_ring();
    assert_eq!(farm.ids()[..3], before);
}

#[test]
fn nodes_find_a_restorer_that_is_not_their_seed() {
    let (mut farm, extra) = three(true);
    farm.drain(&[0, 1, 2]);
    farm.start_with(3, &extra);
    farm.wait_for_ring();
    (0..3).for_each(|node| farm.start_with(node, &extra));
    farm.wait_for_ring();
}

fn start_with_stores(farm: &mut Farm) {
    for node in 0..3 {
        let cache = format!("--cache={}", farm.home.path().join(format!("cache-{node}")).display());
        farm.start_with(node, &[backup_args(farm), vec![cache, "--cache-size=100MiB".into()]].concat());
    }
    farm.wait_for_ring();
}

fn run(farm: &Farm, arguments: &[&str]) -> std::process::Output {
    forebay(&[arguments, &[&format!("--admin={}", farm.admin(0))]].concat())
}

/// Three nodes that have cached all files, and have then stopped in order.
fn warm_and_stop(program: Option<std::ffi::OsString>) -> Farm {
    let mut farm = Farm::new(3);
    farm.program = program;
    (0..60).for_each(|file| {
        forebay_fixtures::write_old(farm.home.path().join(format!("tree/{file}")), [file; 4_096]).unwrap()
    });
    start_with_stores(&mut farm);
    farm.wait_for_voters();
    assert!(run(&farm, &["warm", "/tree"]).status.success());
    farm.drain(&[0, 1, 2]);
    farm.program = None;
    farm
}

fn assert_cached(farm: &Farm) {
    let output = run(farm, &["check", "/tree"]);
    assert!(String::from_utf8_lossy(&output.stdout).contains("100%  /tree in the cluster"), "{output:?}");
}

fn assert_stripes_survive_new_ids(mut farm: Farm) {
    (0..3).for_each(|node| farm.wipe(node));
    start_with_stores(&mut farm);
    assert!(farm.ids().iter().all(|id| *id > 1_000));
    assert_cached(&farm);
}

#[test]
fn stores_keep_their_stripes_when_all_nodes_get_new_ids() {
    assert_stripes_survive_new_ids(warm_and_stop(None));
}

#[test]
fn stopped_cluster_keeps_its_cache_through_an_upgrade_from_the_previous_release() {
    let mut farm = warm_and_stop(Some(crate::farm::previous_release()));
    start_with_stores(&mut farm);
    assert_cached(&farm);
    farm.wait("the finalisation", || run(&farm, &["upgrade", "finalize"]).status.success());
    assert_cached(&farm);
    farm.drain(&[0, 1, 2]);
    assert_stripes_survive_new_ids(farm);
}

#[test]
fn drain_reports_what_it_has_not_moved() {
    let mut farm = Farm::new(3);
    (0..64).for_each(|file| {
        forebay_fixtures::write_old(farm.home.path().join(format!("tree/{file}")), [file; 4_096]).unwrap()
    });
    let cache = format!("--cache={}", farm.home.path().join("cache").display());
    farm.start_with(0, &[cache, "--cache-size=100MiB".into(), "--drain-seconds=10".into()]);
    (1..3).for_each(|node| farm.start(node));
    farm.wait_for_ring();
    farm.wait_for_voters();
    let admin = format!("--admin={}", farm.admin(0));
    assert!(forebay(&["warm", "/tree", &admin]).status.success());
    (1..3).for_each(|node| farm.freeze(node));
    let output = forebay(&["drain", &admin]);
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("were not moved, because the move timed out"),
        "{output:?}"
    );
}

//! What cluster version 2 bounds, and the finalisation that enables it.

use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use forebay_meta::MetadataStore;
use forebay_proto::nfs4::{Attr, Stateid, Status, open::ACCESS_READ};

use crate::{
    common::{ops, run_retrying, status},
    farm::{Farm, admin_command, done},
};

pub(crate) fn forebay(farm: &Farm, node: usize, arguments: &[&str]) -> (bool, String) {
    let mut command = admin_command();
    let output = command.args(arguments).arg(format!("--admin={}", farm.admin(node))).output().unwrap();
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

fn cluster_with(export: &str, options: &str) -> Farm {
    let mut farm = Farm::new(3);
    let export = [format!("--export={export}={},no_root_squash,{options}", farm.source_url("/tree"))];
    (0..3).for_each(|node| farm.start_with(node, &export));
    farm.wait_for_ring();
    farm.wait_for_voters();
    farm
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filehandle_table_rows_are_removed_only_with_their_files() {
    let farm = cluster_with("/table", "filehandles=table");
    let (remover, user) = (farm.client(0, "a").await, farm.client(1, "b").await);
    let mut handles = Vec::new();
    for name in ["removed", "replaced", "linked", "open", "replacement"] {
        forebay_fixtures::write_old(farm.home.path().join("tree").join(name), vec![7; 1 << 20]).unwrap();
        handles.push(
            value!(run_retrying(&user, || ops::at_then(&format!("/table/{name}"), [ops::getfh()])).await, GetFh).handle,
        );
    }
    std::fs::hard_link(farm.home.path().join("tree/linked"), farm.home.path().join("tree/second name")).unwrap();
    done(&user, ops::at_then("/table", [ops::open("o", "open", ACCESS_READ, 0)])).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    for name in ["removed", "linked", "open"] {
        done(&remover, ops::at_then("/table", [ops::remove(name)])).await;
    }
    done(
        &remover,
        ops::at_then("/table", [forebay_proto::nfs4::Op::SaveFh(()), ops::rename("replacement", "replaced")]),
    )
    .await;
    tokio::task::block_in_place(|| {
        farm.wait("two rows are removed", || farm.metric(0, "forebay_handles_removed_total") >= 2.0)
    });
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(farm.metric(0, "forebay_handles_removed_total"), 2.0);
    for (handle, expected) in handles.iter().zip([Status::Stale, Status::Stale, Status::Ok, Status::Ok, Status::Ok]) {
        assert_eq!(status(&user, [ops::putfh(handle), ops::getattr(&[Attr::Size])]).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_budget_limits_all_nodes_together_and_survives_node_failure() {
    const MIB: f64 = (1 << 20) as f64;
    let mut farm = cluster_with("/rate", "budget=provisioned:1MiB,budget_scope=cluster");
    let bursting = format!(
        "/burst=nfs3://{0}/tree,no_root_squash,mountport={1}",
        farm.source_address(),
        farm.source_address().port()
    );
    let added =
        farm.export(0, &["add", &format!("{bursting},budget=bursting:1GiB,budget_balance=10GiB,budget_scope=cluster")]);
    assert!(added.0, "{}", added.1);
    let write = async |node: usize, export: &str, bytes: usize, until: &(dyn Fn(f64) -> bool + Sync)| {
        let (name, mut written) = (format!("file-{node}"), 0.0);
        std::fs::write(farm.home.path().join("tree").join(&name), "").unwrap();
        let session = farm.client(node, &format!("{export} {node}")).await;
        while !until(written) {
            run_retrying(&session, || {
                ops::at_then(&format!("{export}/{name}"), [ops::write(Stateid::ANONYMOUS, 0, vec![1; bytes])])
            })
            .await;
            written += bytes as f64;
        }
        written
    };
    let began = Instant::now();
    let is_over = |_| began.elapsed() > Duration::from_secs(8);
    let written = futures_util::future::join_all((0..3).map(|node| write(node, "/rate", 64 << 10, &is_over))).await;
    let rate = written.iter().sum::<f64>() / began.elapsed().as_secs_f64() / MIB;
    assert!((0.5..1.5).contains(&rate), "{rate} MiB/s of a budget of 1 MiB/s: {written:?}");
    let live: serde_json::Value = serde_json::from_str(&farm.http_get(farm.admin(0), "/v1/live").unwrap()).unwrap();
    let reported = live["sources"].as_array().unwrap().iter().find(|source| source["export"] == "/rate").unwrap();
    assert_eq!(reported["budget"]["baseline"], MIB, "the live page counts the budget once");

    write(2, "/burst", 1 << 20, &|written| written >= 100.0 * MIB).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    farm.kill(2);
    let spent = 10_240.0 - farm.metric(0, "forebay_budget_balance_bytes") / MIB;
    assert!((40.0..=101.0).contains(&spent), "another node's balance lacks {spent} of the 100 MiB that were written");
}

/// The backup is at version 1.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_from_a_backup_of_the_first_release_starts_at_the_base_version() {
    let mut farm = Farm::new(0).with_seeds(3);
    restore(&farm).await;
    (0..3).for_each(|node| farm.start(node));
    farm.wait_for_ring();
    assert!(forebay(&farm, 1, &["upgrade", "status"]).1.starts_with("cluster version 5"));
    assert!(forebay(&farm, 1, &["upgrade", "finalize"]).0);
    assert!(farm.export(1, &["set", "/tree", "budget_scope=cluster"]).0);
}

/// Makes a cluster's first node from a backup of a data directory of release 0.1.0.
pub(crate) async fn restore(farm: &Farm) {
    use forebay_recovery::backup::{RecoveryKey, scheduler::BackupProducer};
    let (from, to) = (&farm.home.path().join("released"), farm.home.path().join("data-0"));
    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("../meta/testdata/data-directory-0.1.0");
    assert!(Command::new("cp").arg("-r").arg(released).arg(from).status().unwrap().success());
    let store = MetadataStore::open(from, || panic!("the store should already have an identity")).await.unwrap();
    let (key, backup) = (from.join("key"), from.join("backup"));
    std::fs::write(&key, "a recovery key of at least thirty-two bytes").unwrap();
    let copier = BackupProducer::new(
        store.clone(),
        RecoveryKey::new(&std::fs::read_to_string(&key).unwrap()).unwrap(),
        "farm".into(),
    );
    let (mut pieces, mut bytes) = (copier.backup(1).await.unwrap(), Vec::new());
    while let Some(piece) = pieces.recv().await {
        bytes.extend(piece.unwrap());
    }
    store.close().await;
    std::fs::write(&backup, bytes).unwrap();
    let mut command = admin_command();
    command.args(["restore", "--cluster=farm", "--reclaim-seconds=1", "--recovery-key-file"]).arg(key);
    let output = command.arg("--data-dir").arg(to).arg(backup).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

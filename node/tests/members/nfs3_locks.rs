//! The locks of NFSv3 clients in a cluster: failover, eviction and restore.

use forebay_proto::{
    nfs3::{
        self,
        nlm::{self, Status::*},
    },
    nfs4::{LockType, Status, open},
};

use super::restore::{backup_args, restore, stateid, wait_for_backup};
use crate::{
    common::{
        eventually,
        nlm_host::{Callback, Host},
        ops, retry_status, status,
    },
    farm::{Farm, done},
    live::{forebay, output_text},
};

async fn host(farm: &Farm, node: usize) -> Host {
    Host::start(farm.nfs(node), ("/tree", "file")).await
}

/// The first status of a non-blocking exclusive request that does not ask for a retry.
async fn lock(host: &Host) -> nlm::Status {
    loop {
        match host.lock(0..10, true).await {
            DeniedGracePeriod => tokio::time::sleep(std::time::Duration::from_millis(100)).await,
            status => return status,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_survives_its_node_and_is_listed_and_evicted_at_any_other() {
    let mut farm = Farm::new(3);
    std::fs::write(farm.home.path().join("tree/file"), "content").unwrap();
    (0..3).for_each(|node| farm.start(node));
    farm.wait_for_ring();
    farm.wait_for_voters();
    let run = |farm: &Farm, arguments: &[&str]| output_text(&forebay(farm.admin(2), arguments));
    let (mut holder, other, four) = (host(&farm, 0).await, host(&farm, 1).await, farm.client(2, "four").await);
    let unlock = holder.unlock_request(0..10);
    assert_eq!(lock(&holder).await, Granted);
    assert_eq!(holder.client.send::<nlm::Unlock>(77, &unlock).await.1, Granted);
    assert_eq!(lock(&holder).await, Granted);
    let address = holder.address.to_string();
    let is_listed = |line: &str| line.starts_with("/tree/file") && line.contains(" 0-9 ") && line.contains(&address);
    farm.wait("the lock is listed", || run(&farm, &["locks"]).lines().any(is_listed));
    assert!(farm.metrics(0).contains("\nforebay_nfs3_clients 1\n"));
    let nodes: serde_json::Value = serde_json::from_str(&run(&farm, &["node", "list", "--json"])).unwrap();
    assert!(nodes["nodes"].as_array().unwrap().iter().all(|node| node["identity"]["clients"] == 1), "{nodes}");

    farm.kill(0);
    holder.reconnect(farm.nfs(2)).await;
    assert_eq!(holder.client.send::<nlm::Unlock>(77, &unlock).await.1, Granted, "a late copy of the earlier UNLOCK");
    assert_eq!(lock(&other).await, Denied);
    let opened = stateid(&done(&four, ops::at_then("/tree", [ops::open("o", "file", open::ACCESS_BOTH, 0)])).await);
    let lock4 = || ops::at_then("/tree/file", [ops::lock(opened, "p", LockType::Write, 5, 1)]);
    assert_eq!(retry_status(&four, lock4).await, Status::Denied);

    farm.wait("another node lists the lock", || run(&farm, &["locks"]).contains(&address));
    farm.wait("the eviction", || run(&farm, &["clients", "evict", &address]).contains("evicted"));
    assert_eq!(retry_status(&four, lock4).await, Status::Ok);
    assert_eq!((holder.write().await, lock(&holder).await), (nfs3::Status::Io, Denied));
    farm.wait("the second eviction", || run(&farm, &["clients", "evict", &address]).contains("evicted"));
    farm.wait("the host is forgotten", || !run(&farm, &["clients", "--json"]).contains("NLM"));
    assert_eq!(holder.write().await, nfs3::Status::Ok);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_cluster_notifies_hosts_and_waits_for_their_reclaims() {
    let mut farm = Farm::new(1);
    let extra = [backup_args(&farm), vec!["--mount-names=nfs.example".into()]].concat();
    std::fs::write(farm.home.path().join("tree/file"), "content").unwrap();
    farm.start_with(0, &extra);
    farm.wait_for_ring();
    let (mut holder, mut other) = (host(&farm, 0).await, host(&farm, 0).await);
    wait_for_backup(&farm);
    assert_eq!(lock(&holder).await, Granted);
    let copy = farm.home.path().join("copy");
    std::fs::copy(wait_for_backup(&farm), &copy).unwrap();
    farm.kill(0);
    farm.wipe(0);
    assert!(restore(&farm.home.path().join("recovery"), &copy, &farm.home.path().join("data-0"), 60).status.success());
    farm.start_with(0, &[extra, vec!["--grace-seconds=15".into()]].concat());
    farm.wait_for_ring();
    for name in [farm.nfs(0).ip().to_string(), "nfs.example".to_owned()] {
        eventually("SM_NOTIFY", || !holder.callbacks.is_empty()).await;
        assert!(matches!(holder.callbacks.try_recv(), Ok(Callback::Notify((sent, _))) if *sent == *name.as_bytes()));
    }
    holder.reconnect(farm.nfs(0)).await;
    other.reconnect(farm.nfs(0)).await;
    let (four, test) =
        (farm.client(0, "four").await, ops::at_then("/tree/file", [ops::lockt("p", LockType::Read, 0, 1)]));
    assert_eq!((other.lock(0..10, true).await, status(&four, test).await), (DeniedGracePeriod, Status::Grace));
    assert_eq!(holder.reclaim(0..10).await, Granted);
    assert_eq!(lock(&other).await, Denied);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_locks_outlast_an_upgrade_from_the_previous_release_and_a_rollback() {
    let (mut farm, previous) = (Farm::new(3), Some(crate::farm::previous_release()));
    farm.program = previous.clone();
    std::fs::write(farm.home.path().join("tree/file"), "content").unwrap();
    (0..3).for_each(|node| farm.start(node));
    farm.wait_for_ring();
    farm.wait_for_voters();
    let (mut holder, mut other, mut four) = (host(&farm, 0).await, host(&farm, 0).await, farm.client(0, "four").await);
    assert_eq!(lock(&holder).await, Granted);
    let opened = stateid(&done(&four, ops::at_then("/tree", [ops::open("o", "file", open::ACCESS_BOTH, 0)])).await);
    done(&four, ops::at_then("/tree/file", [ops::lock(opened, "p", LockType::Write, 20, 5)])).await;
    let steps = [None, previous, None].into_iter().flat_map(|program| (0..3).map(move |node| (node, program.clone())));
    for step in steps.map(Some).chain([None]) {
        if let Some((node, program)) = step.clone() {
            assert!(farm.nodes[node].take().unwrap().terminate().success());
            farm.program = program;
            farm.start(node);
            farm.wait_for_ring();
            farm.wait_for_voters();
        } else {
            farm.wait("the finalisation", || forebay(farm.admin(0), &["upgrade", "finalize"]).status.success());
        }
        // The NFSv4 client keeps its client ID, as after a reconnection.
        let options = forebay_client::SessionOptions::new(farm.nfs(1), "four", 0, 0);
        four = forebay_client::Session::resume(&options, four.clientid, four.sequence + 1).await.unwrap();
        for asked in 0..3 {
            other.reconnect(farm.nfs(asked)).await;
            assert_eq!([lock(&other).await, other.test(20..21, false).await.status], [Denied; 2], "after {step:?}");
        }
        let options = forebay_client::SessionOptions::new(farm.source_address(), "workstation", 0, 0);
        let workstation = forebay_client::Session::open(&options).await.unwrap();
        for byte in [0, 20] {
            let test = ops::at_then("/tree/file", [ops::lockt("p", LockType::Read, byte, 1)]);
            assert_eq!(status(&workstation, test).await, Status::Denied, "byte {byte} at the source after {step:?}");
        }
        holder.reconnect(farm.nfs(2)).await;
        assert_eq!(holder.write().await, nfs3::Status::Ok, "after {step:?}");
    }
    holder.unlock(0..10).await;
    assert_eq!(lock(&other).await, Granted);
}

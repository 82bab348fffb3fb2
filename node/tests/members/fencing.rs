//! Mutations that are still on their way to the source when their node loses its lease.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, OnceLock},
    time::{Duration, Instant},
};

use bytes::Bytes;
use forebay_client::{Session, SessionOptions};
use forebay_fixtures::link::Link;
use forebay_proto::{
    nfs3,
    nfs4::{Stateid, Status},
    xdr::Opaque,
};
use tokio::time::sleep;

use crate::{
    common::{HANG_TIMEOUT, credential, eventually, nfs3_client::Client, ops, run_retrying},
    farm::{Farm, done},
};

/// A network path to the source that holds back the first connection on which each marker is sent.
struct Path {
    link: Link,
    markers: Arc<Mutex<Vec<String>>>,
    healed: Arc<OnceLock<()>>,
}

impl Path {
    /// With `delivers_late` the held bytes reach the source after [`Path::heal`], even if their sender has reset the
    /// connection. Otherwise they are lost with the connection, and the sender may retransmit.
    fn to(source: SocketAddr, delivers_late: bool) -> Self {
        let shared = <(Arc<Mutex<Vec<String>>>, Arc<OnceLock<()>>)>::default();
        let (markers, healed) = shared.clone();
        let link = Link::start(([127, 0, 0, 1], 0).into(), &[source], move |_, _| {
            let (markers, healed) = shared.clone();
            let hold = move |bytes: Bytes| {
                let text = String::from_utf8_lossy(&bytes);
                if markers.lock().unwrap().extract_if(.., |marker| text.contains(&*marker)).count() == 0 {
                    return Some(bytes);
                }
                healed.wait();
                delivers_late.then_some(bytes)
            };
            [Box::new(hold), Box::new(Some)]
        });
        Self { link: link.unwrap(), markers, healed }
    }

    fn heal(&self) {
        self.healed.set(()).unwrap();
    }
}

/// Returns `false` if the node closes the connection.
async fn write3(client: &Client, export: &str, file: &str, text: &str) -> bool {
    let file = client.find(&client.mount(export).await, file).await;
    let (data, stable) = (Opaque::new(text.to_owned()).unwrap(), nfs3::StableHow::FileSync);
    let arguments = nfs3::WriteArgs { file, offset: 0, count: text.len() as u32, stable, data };
    client.try_call::<nfs3::Write>(arguments).await.map(Result::unwrap).is_some()
}

/// A node closes the connection after a gap in its lease, such as during an election. A client then sends its call again.
async fn write3_reconnecting(node: SocketAddr, export: &str, file: &str, text: String) {
    let began = Instant::now();
    while !write3(&Client::connect(node, credential(0)).await, export, file, &text).await {
        assert!(began.elapsed() < HANG_TIMEOUT, "the node keeps closing connections");
        sleep(Duration::from_millis(100)).await;
    }
}

async fn write4(session: &Session, export: &str, file: &str, text: &str) {
    let write = || ops::at_then(&format!("{export}/{file}"), [ops::write(Stateid::ANONYMOUS, 0, text.to_owned())]);
    assert_eq!(run_retrying(session, write).await.last().unwrap().status(), Status::Ok);
}

/// The clients repeat their WRITEs at another node and then write newer data. Neither the network nor the first node
/// may apply the old WRITEs afterwards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_of_a_failed_node_does_not_overwrite_later_writes() {
    let mut farm = Farm::new(3);
    let (v4, v3) = (Path::to(farm.source_address(), true), Path::to(farm.source_address(), false));
    // Each held WRITE blocks a connection.
    let options = "no_root_squash,connections=4";
    let exports = [
        format!("--export=/over4=nfs://{}/tree,{options}", v4.link.address),
        format!("--export=/over3=nfs3://{}/tree,{options},mountport={}", v3.link.address, v3.link.address.port()),
    ];
    (0..3).for_each(|node| farm.start_with(node, &exports));
    tokio::task::block_in_place(|| {
        farm.wait_for_ring();
        farm.wait_for_voters();
    });
    let files = [("/over4", &v4, "a4", "a3"), ("/over3", &v3, "b4", "b3")];
    let session = Arc::new(farm.client(0, "a").await);
    let text = |file: &str, version: u32| format!("{file} version {version}");
    for (export, path, by_v4, by_v3) in files {
        for file in [by_v4, by_v3] {
            std::fs::write(farm.home.path().join("tree").join(file), "").unwrap();
            write4(&session, export, file, &text(file, 1)).await;
            path.markers.lock().unwrap().push(text(file, 2));
        }
        let (session, client) = (session.clone(), Client::connect(farm.nfs(0), credential(0)).await);
        tokio::spawn(async move { write3(&client, export, by_v3, &text(by_v3, 2)).await });
        // The calls that precede this WRITE must not queue behind the other one.
        eventually("the NFSv3 WRITE is sent", || !path.markers.lock().unwrap().contains(&text(by_v3, 2))).await;
        sleep(Duration::from_millis(300)).await;
        let write = ops::at_then(&format!("{export}/{by_v4}"), [ops::write(Stateid::ANONYMOUS, 0, text(by_v4, 2))]);
        tokio::spawn(async move { session.try_call(write).await });
    }
    eventually("the WRITEs are sent", || files.iter().all(|(_, path, ..)| path.markers.lock().unwrap().is_empty()))
        .await;
    farm.freeze(0);
    // NFSv3 clients move at once, while the first node still has its lease.
    for (export, _, _, file) in files {
        write3_reconnecting(farm.nfs(1), export, file, text(file, 2)).await;
        write3_reconnecting(farm.nfs(1), export, file, text(file, 3)).await;
    }
    let options = SessionOptions::new(farm.nfs(2), "a", 0, 0);
    let moved = Session::resume(&options, session.clientid, session.sequence + 1).await.unwrap();
    for (export, _, file, _) in files {
        write4(&moved, export, file, &text(file, 2)).await;
        write4(&moved, export, file, &text(file, 3)).await;
    }
    v4.heal();
    v3.heal();
    sleep(Duration::from_millis(500)).await;
    farm.thaw(0);
    tokio::task::block_in_place(|| farm.wait_for_ring());
    sleep(Duration::from_secs(2)).await;
    let names = ["a4", "a3", "b4", "b3"];
    let at_source = names.map(|file| std::fs::read_to_string(farm.home.path().join("tree").join(file)).unwrap());
    assert_eq!(at_source, names.map(|file| text(file, 3)));
    // The node serves mutations again.
    write4(&farm.client(0, "b").await, "/over4", "a4", &text("a4", 4)).await;
}

/// The survivors' mutations wait for fencing, which is a mere probe if the source no longer knows the node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drained_node_has_left_its_sources_before_it_departs() {
    let mut farm = Farm::new(3);
    let link = Link::to(&[farm.source_address()]).unwrap();
    let export = [format!("--export=/far=nfs://{}/tree,no_root_squash", link.address)];
    (0..3).for_each(|node| farm.start_with(node, &export));
    farm.wait_for_ring();
    farm.wait_for_voters();
    let (session, leaver) = (farm.client(0, "a").await, farm.members(0).unwrap().me);
    for file in 0..100 {
        done(&session, ops::at_then("/far", [ops::create("o", &format!("file{file}"), ops::BOTH)])).await;
    }
    link.shape_replies(Duration::from_millis(20), 0);
    let mut node = farm.nodes[0].take().unwrap();
    let destroyed = || {
        let name = r#"forebay_nfs_operation_seconds_count{operation="DESTROY_CLIENTID"} "#;
        farm.source_metrics().lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).unwrap_or(0)
    };
    let before = destroyed();
    let draining = tokio::task::spawn_blocking(move || node.terminate());
    let has_departed =
        || farm.members(1).is_some_and(|it| it.nodes.iter().any(|it| it.node == leaver && it.state == "lost"));
    farm.wait("the departure", has_departed);
    assert!(destroyed() >= before + 2, "the node was a client at two addresses");
    draining.await.unwrap();
    for survivor in [1, 2] {
        write4(&farm.client(survivor, &format!("at {survivor}")).await, "/far", "file0", "text").await;
    }
}

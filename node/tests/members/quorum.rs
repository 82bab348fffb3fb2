//! What a node serves without a quorum.

use std::{sync::Arc, time::Duration};

use forebay_proto::nfs4::{Attr, Status};
use tokio::time::{sleep, timeout};

use crate::{
    common::{ops, run_retrying, status},
    farm::Farm,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reply_waits_only_for_its_own_table_handles() {
    let mut farm = Farm::new(3);
    let table = [format!("--export=/table={},no_root_squash,filehandles=table", farm.source_url("/tree"))];
    (0..3).for_each(|node| farm.start_with(node, &table));
    farm.wait_for_ring();
    farm.wait_for_voters();
    for name in ["known", "new", "directory/known"] {
        let path = farm.home.path().join("tree").join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, name).unwrap();
    }
    let session = Arc::new(farm.client(0, "a").await);
    let handles = || {
        let (attribute, listing) =
            (ops::getattr(&[Attr::FileHandle]), ops::readdir(0, [0; 8], 4096, &[Attr::FileHandle]));
        let of = |export: &str| {
            let file = ops::at_then(&format!("{export}/known"), [ops::getfh(), attribute.clone()]);
            [file, ops::at_then(&format!("{export}/directory"), [listing.clone()])].concat()
        };
        [of("/tree"), of("/table")].concat()
    };
    assert_eq!(run_retrying(&session, handles).await.last().unwrap().status(), Status::Ok);
    farm.kill(1);
    farm.kill(2);
    sleep(Duration::from_secs(4)).await;
    let unregistered = tokio::spawn({
        let session = session.clone();
        async move { status(&session, ops::at_then("/table/new", [ops::getfh()])).await }
    });
    sleep(Duration::from_secs(1)).await;
    assert_eq!(timeout(Duration::from_secs(4), status(&session, handles())).await, Ok(Status::Ok));
    assert_eq!(unregistered.await.unwrap(), Status::Delay, "a new table handle needs a quorum");
}

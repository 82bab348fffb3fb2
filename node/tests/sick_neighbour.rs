//! An unresponsive source blocks only its own calls. Other exports keep working, even on the same connection.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use forebay_cache::CachedOptions;
use forebay_client::{Session, SessionOptions};
use forebay_proto::nfs4::{Attr, Status};

use crate::common::{Lab, apply, done, no_squash, ops::*, status};

#[apply(in_virtual_time)]
async fn calls_waiting_for_one_source_do_not_block_another_export() {
    let exports = vec![("/sick", no_squash()), ("/well", no_squash())];
    let lab = Lab::new(exports).in_memory().cached(CachedOptions::default());
    for number in 0..100 {
        lab.files().put(&format!("file-{number}"), "x");
    }
    let running = lab.start().await;
    // Use more slots than calls: a client whose slots are all blocked cannot send anything else.
    let options = SessionOptions { slots: 128, ..running.options("a", 0) };
    let session = Arc::new(Session::open(&options).await.unwrap());
    done(&session, at_then("sick", [getattr(&[Attr::Size])])).await;
    done(&session, at_then("well", [getattr(&[Attr::Size])])).await;

    let sick = &running.upstreams[0];
    sick.delay_us.store(4_000_000, Ordering::Relaxed);
    let waiting: Vec<_> = (0..100)
        .map(|number| {
            let session = session.clone();
            tokio::spawn(async move {
                status(&session, at_then(&format!("sick/file-{number}"), [getattr(&[Attr::Size])])).await
            })
        })
        .collect();
    tokio::time::sleep(Duration::from_millis(300)).await;
    let began = Instant::now();
    for number in 0..10 {
        let name = format!("new-{number}");
        done(&session, at_then("well", [create("o", &name, BOTH)])).await;
    }
    assert!(began.elapsed() < Duration::from_millis(500), "{:?}", began.elapsed());
    sick.delay_us.store(0, Ordering::Relaxed);
    for call in waiting {
        assert_eq!(call.await.unwrap(), Status::Ok);
    }
}

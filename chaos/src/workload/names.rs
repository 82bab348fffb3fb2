//! Namespace workload: each client creates, renames and removes files in its own directory.
//!
//! A mutation that was resent may already have been executed. Its error is ignored in that case only.

use std::{sync::Arc, time::Duration};

use forebay_proto::nfs4::{Op, Status, open};

use super::{client::Client, corpus::jitter, ops};
use crate::{random::Random, record::Kind};

/// Creates, renames and removes files in a loop, and verifies each step with LOOKUP.
pub async fn churn(client: Arc<Client>, mut random: Random, pause: Duration) {
    let directory = format!("churn-{}", client.number);
    let path = format!("data/{directory}");
    client.call(Kind::Names, None, || ops::at_path("data", [ops::mkdir(&directory)])).await;
    for number in 0_u64.. {
        let (old, new) = (format!("a-{number}"), format!("b-{number}"));
        if let Ok(open) = client.open(&format!("{path}/{old}"), open::ACCESS_BOTH, true).await {
            client.close(open).await;
        }
        expect(&client, &path, &old, true).await;
        let rename = || {
            let mut ops = ops::at_path(&path, [Op::SaveFh(())]);
            ops.push(ops::rename(&old, &new));
            ops
        };
        let reply = client.call(Kind::Names, None, rename).await;
        // A resent RENAME may fail because the first one succeeded.
        if reply.status() != Status::Ok && !reply.was_resent {
            client.record_error("RENAME", reply.status());
        }
        expect(&client, &path, &old, false).await;
        expect(&client, &path, &new, true).await;
        let reply = client.call(Kind::Names, None, || ops::at_path(&path, [ops::remove(&new)])).await;
        if reply.status() != Status::Ok && !reply.was_resent {
            client.record_error("REMOVE", reply.status());
        }
        expect(&client, &path, &new, false).await;
        tokio::time::sleep(jitter(&mut random, pause)).await;
    }
}

async fn expect(client: &Client, directory: &str, name: &str, exists: bool) {
    let reply = client.call(Kind::Look, None, || ops::at_path(directory, [ops::lookup(name)])).await;
    let expected = if exists { Status::Ok } else { Status::NoEnt };
    if reply.status() != expected {
        client.record_error(&format!("LOOKUP of {name}, expected NFS4ERR_{}", expected.name()), reply.status());
    }
}

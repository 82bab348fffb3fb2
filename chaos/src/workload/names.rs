//! Namespace workload: each client creates, renames and removes files in its own directory.
//!
//! A mutation that was resent may already have been executed. Its error is ignored in that case only.

use std::{sync::Arc, time::Duration};

use forebay_proto::nfs4::{Op, Status, open};

use super::{client::Client, corpus::rest, words};
use crate::{random::Random, record::Kind};

/// Creates, renames and removes files in a loop, and verifies each step with LOOKUP.
pub async fn churn(client: Arc<Client>, mut random: Random, pause: Duration) {
    let directory = format!("churn-{}", client.number);
    let inside = format!("data/{directory}");
    client.call(Kind::Names, None, || words::at_then("data", [words::mkdir(&directory)])).await;
    for number in 0_u64.. {
        let (old, new) = (format!("a-{number}"), format!("b-{number}"));
        if let Ok(open) = client.open(&format!("{inside}/{old}"), open::ACCESS_BOTH, true).await {
            client.close(open).await;
        }
        expect(&client, &inside, &old, true).await;
        let rename = || {
            let mut ops = words::at_then(&inside, [Op::SaveFh(())]);
            ops.push(words::rename(&old, &new));
            ops
        };
        let answer = client.call(Kind::Names, None, rename).await;
        // A resent RENAME may fail because the first one succeeded.
        if answer.status() != Status::Ok && !answer.may_be_second {
            client.refused("RENAME", answer.status());
        }
        expect(&client, &inside, &old, false).await;
        expect(&client, &inside, &new, true).await;
        let answer = client.call(Kind::Names, None, || words::at_then(&inside, [words::remove(&new)])).await;
        if answer.status() != Status::Ok && !answer.may_be_second {
            client.refused("REMOVE", answer.status());
        }
        expect(&client, &inside, &new, false).await;
        tokio::time::sleep(rest(&mut random, pause)).await;
    }
}

async fn expect(client: &Client, directory: &str, name: &str, is_there: bool) {
    let answer = client.call(Kind::Look, None, || words::at_then(directory, [words::lookup(name)])).await;
    let expected = if is_there { Status::Ok } else { Status::NoEnt };
    if answer.status() != expected {
        client.refused(&format!("LOOKUP of {name}, expected NFS4ERR_{}", expected.name()), answer.status());
    }
}

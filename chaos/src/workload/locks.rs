//! Lock workload: clients contend for byte-range locks and record when they held each.

use std::{sync::Arc, time::Duration};

use forebay_proto::nfs4::open;

use super::{client::Client, corpus::jitter};
use crate::{random::Random, record::Hold};

/// Number of contended ranges.
const RANGES: u64 = 12;
const LENGTH: u64 = 100;

/// Locks, holds and unlocks random ranges in an endless loop.
pub async fn contend(client: Arc<Client>, mut random: Random, pause: Duration) {
    let open = loop {
        if let Ok(open) = client.open("data/locks", open::ACCESS_BOTH, true).await {
            break open;
        }
        tokio::time::sleep(pause).await;
    };
    loop {
        let range = random.below(RANGES);
        match client.try_lock(&open, range * LENGTH, LENGTH).await {
            Ok(true) => {
                let from_us = client.recorder.now_us();
                // Sometimes hold the lock long enough to overlap a fault.
                let hold_time = if random.below(4) == 0 { pause * 20 } else { pause };
                tokio::time::sleep(hold_time).await;
                let until_us = client.valid_until(from_us);
                client.unlock(&open).await;
                let hold = Hold { client: client.number, range: range as u32, from_us, until_us };
                client.recorder.with_record(|record| record.lock_holds.push(hold));
            }
            Ok(false) => {}
            Err(status) => client.record_error("LOCK", status),
        }
        tokio::time::sleep(jitter(&mut random, pause)).await;
    }
}

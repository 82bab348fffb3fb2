//! Calls that must be executed exactly once, on names that a program at the filer reuses.
//!
//! Each client has a directory for each call. The program at the filer sees when the call has taken effect, and restores
//! what the call needs: it starts a new log, spools a new job, or removes the directory that serves as a lock.

use std::{sync::Arc, time::Duration};

use fastrand::Rng;
use forebay_fixtures::model::Files;
use tokio::time::{Instant, sleep};

use super::Client;
use crate::nfs::Result;

const PAUSE_MAX_MS: u64 = 5_000;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const NAME: &str = "name";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Call {
    Rename,
    Remove,
    Mkdir,
}

pub(crate) const CALLS: [Call; 3] = [Call::Rename, Call::Remove, Call::Mkdir];

/// Restores the name if the call has taken effect, and returns whether it has.
fn restore(files: &Files, call: Call, path: &str) -> bool {
    let has_taken_effect = files.exists(path) == (call == Call::Mkdir);
    match call {
        _ if !has_taken_effect => {}
        Call::Mkdir => files.remove(path),
        Call::Rename | Call::Remove => files.put(path, ""),
    }
    has_taken_effect
}

pub(crate) async fn run(client: Arc<Client>, call: Call, mut random: Rng) {
    let (files, label) = (&client.world.files, format!("{call:?}").to_lowercase());
    let directory = format!("spool/{}-{label}", client.name);
    let path = format!("{directory}/{NAME}");
    files.put(&path, "");
    restore(files, call, &path);
    let mut began = Instant::now();
    while client.pause(&mut random, PAUSE_MAX_MS).await {
        let notice = |what: &str, began| {
            if !client.may_have_lost_records(began) {
                client.history.notice(&format!("{label}-{what}"), format!("in {directory}"));
            }
        };
        if restore(files, call, &path) {
            notice("executed-after-its-reply", began);
        }
        // In a quarter of the jobs, nobody reuses the name before the call has returned.
        let (is_reused, mut executions) = (random.u8(..4) > 0, 0);
        let reuse = async {
            loop {
                sleep(POLL_INTERVAL).await;
                executions += usize::from(is_reused && restore(files, call, &path));
            }
        };
        began = Instant::now();
        let result = tokio::select! {
            biased;
            result = perform(&client, call, &directory) => result,
            () = reuse => unreachable!("it does not end"),
        };
        client.history.count("calls on reused names");
        match (executions + usize::from(restore(files, call, &path)), result) {
            (0, Ok(())) => client.history.notice(&format!("{label}-not-executed"), format!("in {directory}")),
            (0, result) | (1, result @ Ok(())) => client.report(call, result),
            (1, Err(_)) => notice("fails-although-executed", began),
            _ => notice("executed-twice", began),
        }
    }
}

async fn perform(client: &Client, call: Call, directory: &str) -> Result<()> {
    let (mount, directory) = (&client.mount, &client.handle(directory).await?);
    if call != Call::Mkdir {
        mount.lookup(directory, NAME).await?;
    }
    match call {
        Call::Rename => mount.rename(directory, NAME, "rotated").await,
        Call::Remove => mount.remove(directory, NAME).await,
        Call::Mkdir => mount.make_directory(directory, NAME).await,
    }
}

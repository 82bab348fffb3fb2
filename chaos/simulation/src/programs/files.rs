//! Writes, reads, creations and listings, of files that clients change and of files that change at the filer.

use std::sync::Arc;

use fastrand::Rng;
use forebay_proto::nfs4::Status;
use tokio::time::Instant;

use super::Client;
use crate::{
    history::{Observation, Register},
    nfs::{Access, File, Result},
    source::{DIRECTORIES, FILES, is_replaced, offset},
};

const PAUSE_MAX_MS: u64 = 1_500;
/// All clients compete for one name during each such period.
const NAME_PERIOD_S: u64 = 4;

#[derive(Clone, Copy, Debug)]
enum Job {
    Write(usize),
    Read(usize),
    /// Creates a file in a directory, and renames it to the name that readers use.
    Publish(usize),
    Resolve(usize),
    List(usize),
    OpenPublished(usize),
    ReadPublished(usize),
    CreateExclusively,
}

/// A client that `only_mutates` is not held up by slow reads.
pub(crate) async fn run(client: Arc<Client>, only_mutates: bool, mut random: Rng) {
    while client.pause(&mut random, PAUSE_MAX_MS).await {
        let (file, directory) = (random.usize(..FILES), random.usize(..DIRECTORIES));
        let job = match random.u8(if only_mutates { 0..5 } else { 3..19 }) {
            0..3 => Job::Write(file),
            3 => Job::Publish(directory),
            4 => Job::CreateExclusively,
            5..11 => Job::Read(file),
            11..13 => Job::Resolve(directory),
            13 => Job::List(directory),
            _ if is_replaced(file) || (file % 3 == 1 && random.bool()) => Job::OpenPublished(file),
            _ => Job::ReadPublished(file),
        };
        // The file can be replaced between its lookup and its use.
        let may_lose_its_file =
            matches!(job, Job::Resolve(_)) || matches!(job, Job::OpenPublished(it) if is_replaced(it));
        match perform(&client, job).await {
            Err(Status::Stale) if may_lose_its_file => {}
            result => client.report(job, result),
        }
    }
}

async fn perform(client: &Client, job: Job) -> Result<()> {
    let (history, mount) = (&client.history, &client.mount);
    let known = async |path: String| Ok::<_, Status>(File::unopened(client.handle(&path).await?));
    let began = history.now();
    match job {
        Job::Write(number) => {
            // A retransmitted WRITE may be executed again, also on a direct mount, so the writers of a file take turns.
            let Ok(_turn) = client.world.writers[number].try_lock() else { return Ok(()) };
            let (file, value) = (known(format!("data/{number}")).await?, history.unique_value());
            let write = history.begin_write(Register::Data(number), value);
            mount.write(&file, offset(number), value).await?;
            history.acknowledge(write);
        }
        Job::Read(number) => {
            let value = mount.read(&known(format!("data/{number}")).await?, offset(number)).await?;
            history.read(Register::Data(number), began, value);
        }
        Job::Publish(number) => publish(client, number).await?,
        Job::Resolve(number) => {
            let (_, fileid) = mount.lookup(&client.handle(&format!("names-{number}")).await?, "current").await?;
            history.read(Register::Name(number), began, fileid);
        }
        Job::List(number) => {
            let names = mount.list(&client.handle(&format!("names-{number}")).await?).await?;
            history.count("listings");
            if !names.iter().any(|name| name == "current") {
                history.notice("complete-listings", format!("names-{number} lacks a name that always exists"));
            }
        }
        Job::OpenPublished(number) | Job::ReadPublished(number) => {
            let (instant, is_open) = (Instant::now(), matches!(job, Job::OpenPublished(_)));
            let value = if is_open {
                let file = mount.open(&client.handle("published").await?, &number.to_string(), Access::Read).await?;
                let value = mount.read(&file, 0).await;
                mount.close(&file).await;
                value?
            } else {
                mount.read(&known(format!("published/{number}")).await?, 0).await?
            };
            // Versions of a replaced file are different files.
            let is_announced = client.liveness.is_calm_since(instant) && !is_replaced(number);
            history.observe(Observation { file: number, value, during: began..history.now(), is_open, is_announced });
        }
        Job::CreateExclusively => {
            let name = history.trace.now().as_secs() / NAME_PERIOD_S;
            match mount.open(&client.handle("created").await?, &name.to_string(), Access::Create).await {
                Err(Status::Exist) => {}
                created => {
                    let file = created?;
                    history.created(name);
                    mount.close(&file).await;
                }
            }
        }
    }
    Ok(())
}

async fn publish(client: &Client, number: usize) -> Result<()> {
    let (history, mount, began) = (&client.history, &client.mount, Instant::now());
    let (directory, name) = (client.handle(&format!("names-{number}")).await?, history.unique_value().to_string());
    let file = mount.open(&directory, &name, Access::Create).await?;
    mount.close(&file).await;
    let rename = history.begin_write(Register::Name(number), mount.lookup(&directory, &name).await?.1);
    match mount.rename(&directory, &name, "current").await {
        Err(Status::NoEnt) if client.may_have_lost_records(began) => Ok(()),
        Err(Status::NoEnt) => {
            history.notice("rename-fails-although-executed", format!("{name} of {} in names-{number}", client.name));
            Ok(())
        }
        renamed => renamed.map(|()| history.acknowledge(rename)),
    }
}

//! Which clients take part in a history check.

use std::{sync::Arc, time::Duration};

use forebay_proto::nfs4::Status;
use tokio::{runtime::Runtime, task::JoinHandle};

use super::{
    agents::Agent,
    exports::Share,
    mount::{Mount, Nfs3Client},
    world::{CHUNKED, CONTESTED, DELEGATED, Files, LOCKERS, OWNED, SHARED, STRIPED, World},
};
use crate::{
    lab::cluster::{Cluster, light_address},
    random::Random,
    workload::{ConnectOptions, client::Client},
};

pub(super) const LEASE: Duration = Duration::from_secs(60);
/// The client number of a buffering writer's reader is this much higher than its own.
const SECOND_MOUNT_OFFSET: u16 = 100;

#[derive(Clone, Copy, Debug)]
enum Role {
    Reader(&'static [Files], u64),
    LayoutReader,
    DelegationReader,
    Writer(Files, u64, u64),
    ContestedWriter,
    Publisher(Share),
    Locker(Share, u64),
    CreatingWriter(Share),
}

/// Each role, with the NFS version of its mount.
fn roles() -> Vec<(Role, u8)> {
    const SMALL: &[Files] = &[SHARED[0], SHARED[0], SHARED[1], OWNED[0], OWNED[1], OWNED[1], CONTESTED];
    let version = |number: u64| if number % 3 == 2 { 3 } else { 4 };
    let mut roles = vec![(Role::ContestedWriter, 4), (Role::Writer(DELEGATED, 0, 40_000), 4)];
    roles.extend((0..6).map(|number| (Role::Reader(SMALL, 80), 3 + number % 2)));
    roles.extend((0..4).map(|number| (Role::Reader(&[CHUNKED], 900), 3 + number % 2)));
    roles.extend([(Role::Reader(&[STRIPED], 900), 3), (Role::LayoutReader, 4), (Role::LayoutReader, 4)]);
    roles.extend([(Role::DelegationReader, 4); 2]);
    for files in OWNED {
        roles.extend((0..files.count).map(|number| (Role::Writer(files, number, 500), version(number))));
    }
    roles.extend((0..LOCKERS).map(|number| (Role::Locker(Share::ALL[number as usize % 2], number), version(number))));
    for share in [Share::Fine, Share::Coarse] {
        roles.extend([(Role::Publisher(share), 4), (Role::CreatingWriter(share), 4)]);
    }
    roles
}

/// Starts all clients. Returns their names and tasks.
pub(super) fn start(
    runtime: &Runtime,
    cluster: &Cluster<'_>,
    world: &Arc<World>,
    seed: u64,
) -> Vec<(String, JoinHandle<()>)> {
    let start_one = |(number, (role, version)): (u16, (Role, u8))| {
        let (server, local_address, timeout) =
            (cluster.frontend(number), light_address(number), Duration::from_secs(60));
        let options =
            ConnectOptions { server, local_address, user: 0, timeout, max_backoff: Duration::from_secs(3), tls: None };
        let (name, world) = (format!("client {number} (NFSv{version})"), world.clone());
        let task = runtime.spawn({
            let name = name.clone();
            async move {
                let mount = match version {
                    3 => Mount::V3(Box::new(Nfs3Client::new(number, options.clone(), world.clock.clone()))),
                    _ => Mount::V4(Client::mount(number, options.clone(), LEASE, world.clock.clone()).await),
                };
                let mut agent = Agent { name, mount, world: world.clone(), random: Random::new(seed, number.into()) };
                if let Err(status) = run_role(&mut agent, role, number, options).await {
                    let error = format!("{} as {role:?} got NFS4ERR_{}", agent.name, status.name());
                    world.log.lock().errors.push((world.now_us(), error));
                }
            }
        });
        (name, task)
    };
    (0..).zip(roles()).map(start_one).collect()
}

async fn run_role(agent: &mut Agent, role: Role, number: u16, options: ConnectOptions) -> Result<(), Status> {
    match role {
        Role::Reader(groups, pause_ms) => agent.reader(groups, pause_ms).await,
        Role::LayoutReader => agent.layout_reader(options).await,
        Role::DelegationReader => agent.delegation_reader().await,
        Role::Writer(files, number, pause_ms) => agent.writer(files, number, pause_ms).await,
        Role::ContestedWriter => agent.contested_writer().await,
        Role::Publisher(share) => agent.publisher(share).await,
        Role::Locker(share, number) => agent.locker(share, number).await,
        Role::CreatingWriter(share) => {
            let other = Client::mount(number + SECOND_MOUNT_OFFSET, options, LEASE, agent.world.clock.clone()).await;
            agent.creating_writer(share, Mount::V4(other)).await
        }
    }
}

//! The machines that mount: ten clients of the cluster, and a workstation that mounts the filer.

use std::sync::Arc;

use fastrand::Rng;
use parking_lot::Mutex;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    history::History,
    liveness::Liveness,
    network::{CLIENTS, FILER, MACHINES, WORKSTATION},
    nfs::{self, Route, Transport, Version},
    process::World,
    programs::{Client, files, locks, names},
    sockets::Host,
};

struct Running {
    client: Arc<Client>,
    host: Host,
    version: Version,
    programs: TaskTracker,
}

pub(crate) struct Clients {
    world: Arc<World>,
    history: Arc<History>,
    liveness: Arc<Liveness>,
    /// All mount the filer, which shows what the rules demand of a direct mount.
    pub(crate) are_direct: bool,
    /// By number.
    running: Mutex<Vec<Running>>,
    /// The number of hosts so far.
    hosts: Mutex<usize>,
}

impl Clients {
    pub(crate) fn new(world: &Arc<World>, history: &Arc<History>, liveness: &Arc<Liveness>, are_direct: bool) -> Self {
        let (world, history, liveness) = (world.clone(), history.clone(), liveness.clone());
        Self { world, history, liveness, are_direct, running: Mutex::default(), hosts: Mutex::default() }
    }

    /// Of the clients with each kind of route, two or three use NFSv3.
    pub(crate) fn start(&self, random: &mut Rng) {
        let nfs3_parity = random.usize(..2);
        for number in 0..=WORKSTATION {
            let version =
                if number % 2 == nfs3_parity && number != WORKSTATION { Version::Nfs3 } else { Version::Nfs41 };
            let running = self.launch(number, version, random);
            self.running.lock().push(running);
        }
    }

    /// A new machine with its own name and address, and no programs.
    pub(crate) fn mount(&self, number: usize, (route, version): (Route, Version), uid: u32) -> (Arc<Client>, Host) {
        let index = {
            let mut hosts = self.hosts.lock();
            *hosts += 1;
            *hosts
        };
        let host = Host::new(&self.world.network, FILER + index, CancellationToken::new());
        let route = if self.are_direct { Route::Filer } else { route };
        let name =
            format!("{}{index}", if route == Route::Filer && number == WORKSTATION { "workstation" } else { "client" });
        self.history.trace.log(format!("{name} mounts with {version:?}, {route:?}"));
        let mount = nfs::mount(
            version,
            Transport::new(host.clone(), route, (name.clone(), uid), (&self.world, &self.liveness)),
        );
        let (world, history, liveness) = (self.world.clone(), self.history.clone(), self.liveness.clone());
        let (is_stopping, handles) = Default::default();
        (Arc::new(Client { number, name, route, mount, world, history, liveness, is_stopping, handles }), host)
    }

    fn launch(&self, number: usize, version: Version, random: &mut Rng) -> Running {
        let route = match number {
            WORKSTATION => Route::Filer,
            MACHINES.. => Route::Balanced,
            machine => Route::Prefers(machine),
        };
        let ((client, host), programs) = (self.mount(number, (route, version), 0), TaskTracker::new());
        host.spawn(programs.track_future(locks::run(client.clone(), version, random.fork())));
        if number != WORKSTATION {
            host.spawn(programs.track_future(files::run(client.clone(), route == Route::Balanced, random.fork())));
            host.spawn(programs.track_future(locks::run_long_jobs(client.clone(), random.fork())));
        }
        for call in names::CALLS.into_iter().filter(|_| route == Route::Balanced) {
            host.spawn(programs.track_future(names::run(client.clone(), call, random.fork())));
        }
        Running { client, host, version, programs }
    }

    pub(crate) fn workstation(&self) -> Arc<Client> {
        self.running.lock()[WORKSTATION].client.clone()
    }

    /// Takes an NFSv4 client off the network for good, and returns its number. No lease ends the locks of an NFSv3 client.
    pub(crate) fn unplug_any(&self, random: &mut Rng) -> usize {
        let running = self.running.lock();
        let candidates: Vec<_> = running[..CLIENTS].iter().filter(|it| it.version == Version::Nfs41).collect();
        let Running { client, host, .. } = candidates[random.usize(..candidates.len())];
        self.history.trace.log(format!("{} vanishes", client.name));
        (0..MACHINES).chain([FILER]).for_each(|server| self.world.network.block(host.number, server));
        host.closed.cancel();
        client.number
    }

    /// Starts another machine for the work of a client that has vanished.
    pub(crate) fn replace(&self, number: usize, random: &mut Rng) -> Arc<Client> {
        let running = self.launch(number, Version::Nfs41, random);
        let client = running.client.clone();
        self.running.lock()[number] = running;
        client
    }

    /// Returns when all programs have finished their jobs.
    pub(crate) async fn stop(&self) {
        let stop = |running: &Running| {
            running.client.is_stopping.cancel();
            running.programs.close();
            running.programs.clone()
        };
        let all: Vec<_> = self.running.lock().iter().map(stop).collect();
        for programs in all {
            programs.wait().await;
        }
    }
}

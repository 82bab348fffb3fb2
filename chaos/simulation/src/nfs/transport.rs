//! A client's connection: which server it leads to, and the retransmissions after it breaks.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use forebay_client::{
    Connection,
    socket::{Pipe, Socket},
};
use forebay_proto::{
    rpc::{AuthSys, Credential},
    xdr::{Encoded, List, Opaque},
};
use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    liveness::{Liveness, Pending},
    network::{FILER, MACHINES, ip},
    process::World,
    sockets::{Host, NFS_PORT},
};

const RECONNECT_DELAY: Duration = Duration::from_millis(500);
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What a client has mounted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// A load balancer, which chooses a healthy node, and resets the connections to one that no longer is.
    Balanced,
    /// This machine while its node accepts clients, even if that is sick, and otherwise the next one.
    Prefers(usize),
    Filer,
}

struct Link {
    connection: Connection,
    is_reset: CancellationToken,
    _ends_watch: DropGuard,
}

pub(crate) struct Transport {
    pub(super) host: Host,
    pub(super) route: Route,
    pub(super) name: String,
    pub(super) credential: Credential,
    world: Arc<World>,
    liveness: Arc<Liveness>,
    link: tokio::sync::Mutex<Option<Arc<Link>>>,
    /// The machine that the client would not leave if it were sick.
    bound_to: Arc<Mutex<Option<usize>>>,
    xids: Arc<AtomicU32>,
}

impl Transport {
    /// `name` is that of the client's machine.
    pub(crate) fn new(
        host: Host,
        route: Route,
        (name, uid): (String, u32),
        (world, liveness): (&Arc<World>, &Arc<Liveness>),
    ) -> Self {
        let machine_name = Opaque::new(name.clone()).expect("the name is short");
        let credential = Credential::Sys(AuthSys { stamp: 0, machine_name, uid, gid: uid, groups: List::default() });
        let (world, liveness, (link, bound_to, xids)) = (world.clone(), liveness.clone(), Default::default());
        Self { host, route, name, credential, world, liveness, link, bound_to, xids }
    }

    /// A further connection of the same client.
    pub(super) fn another(&self) -> Self {
        let around = (&self.world, &self.liveness);
        let other = Self::new(self.host.clone(), self.route, (self.name.clone(), 0), around);
        Self { credential: self.credential.clone(), xids: self.xids.clone(), ..other }
    }

    /// A number that the client has not used before.
    pub(super) fn next_number(&self) -> u32 {
        self.xids.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Has the liveness rule watch a call until the result is dropped.
    pub(super) fn watch(&self, call: impl std::fmt::Display) -> Pending<'_> {
        self.liveness.watch(format!("{call} of {}", self.name), self.bound_to.clone())
    }

    pub(super) fn log(&self, event: impl std::fmt::Display) {
        self.world.trace.log(format!("{}: {event}", self.name));
    }

    /// Sends a record, and sends it again on each new connection until it has a reply.
    pub(super) async fn exchange(&self, record: &Encoded) -> Bytes {
        for attempt in 0.. {
            if attempt > 1 {
                sleep(RECONNECT_DELAY).await;
            }
            let Some(link) = self.link().await else { continue };
            if let Some(Ok(reply)) = link.is_reset.run_until_cancelled(link.connection.raw(record.clone())).await {
                return reply;
            }
            link.is_reset.cancel();
        }
        unreachable!("a hard mount does not give up")
    }

    async fn link(&self) -> Option<Arc<Link>> {
        let mut link = self.link.lock().await;
        if link.as_ref().is_none_or(|link| link.is_reset.is_cancelled()) {
            *link = None;
            let server = choose(&self.world, self.route)?;
            *self.bound_to.lock() = matches!(self.route, Route::Prefers(_)).then_some(server);
            let pipe = self.host.connect((ip(server), NFS_PORT).into()).await.ok()?;
            self.log(format_args!("connects to host {server}"));
            let is_reset = self.world.balancer.lock().child_token();
            self.host.spawn(reset_when_due(self.world.clone(), (self.route, server), pipe.clone(), is_reset.clone()));
            let connection = Connection::over(Socket::Pipe(pipe), Credential::None).expect("a pipe has no options");
            *link = Some(Arc::new(Link { connection, _ends_watch: is_reset.clone().drop_guard(), is_reset }));
        }
        link.clone()
    }
}

/// The host for a new connection.
fn choose(world: &World, route: Route) -> Option<usize> {
    let serving = world.serving.borrow();
    let from =
        |first: usize| (0..MACHINES).map(move |step| (first + step) % MACHINES).filter(|it| serving[*it].is_some());
    match route {
        Route::Filer => Some(FILER),
        Route::Prefers(machine) => from(machine).next(),
        Route::Balanced => {
            let first = world.network.any_machine();
            from(first).find(|it| serving[*it].as_ref().is_some_and(|node| node.is_healthy())).or(from(first).next())
        }
    }
}

async fn reset_when_due(
    world: Arc<World>,
    (route, server): (Route, usize),
    pipe: Arc<dyn Pipe>,
    reset: CancellationToken,
) {
    let is_due = || {
        let serving = world.serving.borrow();
        let is_healthy = |machine: usize| serving[machine].as_ref().is_some_and(|node| node.is_healthy());
        match route {
            Route::Balanced => !is_healthy(server) && (0..MACHINES).any(is_healthy),
            Route::Prefers(machine) => server != machine && serving[machine].is_some(),
            Route::Filer => false,
        }
    };
    while reset.run_until_cancelled(sleep(HEALTH_CHECK_INTERVAL)).await.is_some() && !is_due() {}
    reset.cancel();
    pipe.shutdown();
}

//! Models of commercial filers: proxies in front of a real NFS server, each of which imposes one [`Profile`] and adds a
//! round trip of 10 ms. A model is not the product that it is named after.

mod connection;
mod heads;
mod name_server;
mod nfs3;
mod nfs4;
mod profile;

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use anyhow::{Result, ensure};
use forebay_fixtures::link::Link;
use parking_lot::Mutex;
use tokio::{net::UdpSocket, runtime::Runtime};

use super::{namespace, net::Net};

pub use self::profile::Profile;

/// A port of the models, and the port of the real server to which it leads.
const NFS_PORTS: (u16, u16) = (12049, 2049);
const MOUNT_PORTS: (u16, u16) = (12048, 20048);
/// Added in each direction.
const DELAY: Duration = Duration::from_millis(5);

/// The state of one model.
#[derive(Debug)]
struct Model {
    profile: Profile,
    /// The model's heads are `127.0.subnet.x`.
    subnet: u8,
    /// The head that the name server has returned last.
    last_head: u8,
    heads: heads::Heads,
    nfs4: nfs4::State,
    /// Writes that were refused for lack of the owner override.
    refused_writes: u64,
    /// Limits that nodes have not respected.
    violations: BTreeSet<&'static str>,
}

impl Model {
    fn require(&mut self, condition: bool, violation: &'static str) {
        if !condition {
            self.violations.insert(violation);
        }
    }

    fn address(&self, head: u8) -> Ipv4Addr {
        Ipv4Addr::new(127, 0, self.subnet, head + 1)
    }

    /// The heads that work, in turn.
    fn next_address(&mut self) -> Ipv4Addr {
        loop {
            self.last_head = (self.last_head + 1) % self.profile.heads;
            if self.heads.failed != Some(self.last_head) {
                return self.address(self.last_head);
            }
        }
    }
}

impl Profile {
    /// The source of an export for the directory `path` of the real server, with the options that its ports need.
    pub fn source(&self, path: &str) -> String {
        match self.is_nfs3 {
            true => format!("nfs3://{}:{}{path},mountport={}", self.host, NFS_PORTS.0, MOUNT_PORTS.0),
            false => format!("nfs://{}:{}{path}", self.host, NFS_PORTS.0),
        }
    }
}

/// One model for each of [`Profile::ALL`]. They stop when this is dropped.
#[derive(Debug)]
pub struct FilerModels {
    models: Vec<Arc<Mutex<Model>>>,
    _links: Vec<Link>,
    _resolver: name_server::ResolverFile,
    _runtime: Runtime,
}

impl FilerModels {
    /// Starts the models and their name server. Start the nodes afterwards, so that they use that name server.
    ///
    /// # Errors
    /// Fails if a port is taken.
    pub fn start(net: &Net, real_server: Ipv4Addr) -> Result<Self> {
        let name = net.name().to_owned();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .on_thread_start(move || namespace::enter(&name).expect("the network outlives the models"))
            .build()?;
        let model = |(subnet, profile)| {
            let (heads, nfs4, violations) = Default::default();
            Arc::new(Mutex::new(Model { profile, subnet, last_head: 0, heads, nfs4, refused_writes: 0, violations }))
        };
        let models: Vec<_> = (1..).zip(Profile::ALL).map(model).collect();
        let _links = runtime.block_on(runtime.spawn(listen(models.clone(), real_server)))??;
        Ok(Self { models, _links, _resolver: name_server::ResolverFile::create(net.name())?, _runtime: runtime })
    }

    /// Checks the models after a workload that has closed all its files.
    ///
    /// # Errors
    /// Fails if a node has exceeded a limit or left data uncommitted, or if the workload did not meet a model's faults.
    pub fn check(&self) -> Result<()> {
        for model in &self.models {
            let model = model.lock();
            let (profile, name, pages) = (model.profile, model.profile.name, model.heads.uncommitted_pages());
            ensure!(model.violations.is_empty(), "{name}: {:?}", model.violations);
            ensure!(pages == 0, "{name}: {pages} pages were never committed at the head that accepted them");
            ensure!(profile.heads == 1 || model.heads.failed.is_some(), "{name}: no head has failed");
            ensure!(profile.has_owner_override || model.refused_writes > 0, "{name}: no write was refused");
        }
        Ok(())
    }
}

async fn listen(models: Vec<Arc<Mutex<Model>>>, real_server: Ipv4Addr) -> Result<Vec<Link>> {
    let mut links = Vec::new();
    for model in &models {
        let heads = model.lock().profile.heads;
        for (head, (port, real_port)) in (0..heads).flat_map(|head| [(head, NFS_PORTS), (head, MOUNT_PORTS)]) {
            let address = model.lock().address(head);
            let (model, real) = (model.clone(), [SocketAddr::from((real_server, real_port))]);
            let link =
                Link::start((address, port).into(), &real, move |link, _| connection::taps(link, model.clone(), head))?;
            link.shape(|calls, replies| (calls.delay, replies.delay) = (DELAY, DELAY));
            links.push(link);
        }
    }
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, name_server::PORT)).await?;
    let resolve =
        move |host: &str| Some(models.iter().find(|model| model.lock().profile.host == host)?.lock().next_address());
    tokio::spawn(name_server::serve(socket, resolve));
    Ok(links)
}

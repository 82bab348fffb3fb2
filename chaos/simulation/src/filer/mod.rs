//! The file server: a standalone NFS server on the model file system, with its sessions, reply caches, opens, locks, leases
//! and grace period. The nodes' calls pass the [`audit`].

mod audit;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use forebay_client::socket::Socket;
use forebay_fixtures::{model::Files, no_squash};
use forebay_meta::{MetadataStore, state::Identity};
use forebay_proto::{
    nfs3::{self, Procedure as _},
    nfs4::Op,
    rpc::Call,
    xdr::Reader,
};
use forebay_server::{
    files::{Export, ExportOptions},
    front::{
        compound::{Outcome, handle},
        relay::Relay,
    },
    server::{
        Security, Server, ServerOptions,
        inspection::{StateKind, StateReport},
    },
    state::callbacks::Callbacks,
};
use forebay_vfs::locks::RangeLock;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use self::audit::Audit;
use crate::{
    compound::Compound,
    history::History,
    network::{FILER, MACHINES, Network, host_of},
    planted::Plants,
    sockets::{Host, NFS_PORT, for_each_record, send_record},
    source::EXPORT,
};

/// Of the filer's clients and the nodes', and the filer's grace period.
pub(crate) const LEASE: Duration = Duration::from_secs(20);
const TICK: Duration = Duration::from_secs(1);

/// By machine, the calls that have changed a name and get no reply yet. `None` while all are answered.
type Unanswered = Option<[usize; MACHINES]>;

pub(crate) struct Filer {
    pub(crate) files: Files,
    pub(crate) plants: Plants,
    network: Arc<Network>,
    metadata: MetadataStore,
    /// An expired client keeps its state until another needs it.
    is_courteous: bool,
    process: Mutex<Option<(Arc<Server>, Host)>>,
    started_at: Mutex<Instant>,
    unanswered: watch::Sender<Unanswered>,
    audit: Mutex<Audit>,
}

impl Filer {
    pub(crate) fn new(
        files: Files,
        (network, history): (&Arc<Network>, &Arc<History>),
        plants: Plants,
        is_courteous: bool,
    ) -> Arc<Self> {
        Arc::new(Self {
            audit: Mutex::new(Audit::new(history.clone(), &files)),
            files,
            plants,
            network: network.clone(),
            metadata: MetadataStore::in_memory(Identity { cluster: "filer".into(), handle_key: [7; 16] }),
            is_courteous,
            process: Mutex::default(),
            started_at: Mutex::new(Instant::now()),
            unanswered: watch::Sender::default(),
        })
    }

    /// Ends the running server, if there is one, and starts another. That has only the files and the names of the clients.
    pub(crate) async fn start(self: &Arc<Self>) {
        self.process.lock().take().into_iter().for_each(|(_, host)| host.closed.cancel());
        let host = Host::new(&self.network, FILER, CancellationToken::new());
        let (dialer, has_balancer) = (host.dialer(), Some(false));
        let options = ServerOptions { lease: LEASE, grace: LEASE, dialer, has_balancer, ..ServerOptions::default() };
        let volume: Arc<dyn forebay_vfs::volume::Volume> = self.files.0.clone();
        let export = Export::new(
            EXPORT.into(),
            "file:///data".into(),
            ExportOptions { hides_copies: false, ..no_squash() },
            volume,
        );
        let home = Server::begin_epoch(&self.metadata).await.expect("the store is in memory");
        let server = Server::standalone(vec![export], self.metadata.clone(), home, options, Security::default());
        let server = server.expect("it has one export");
        (*self.process.lock(), *self.started_at.lock()) = (Some((server.clone(), host.clone())), Instant::now());
        let (filer, mut connections) = (self.clone(), host.listen(NFS_PORT));
        host.clone().spawn(async move {
            let accept = async {
                while let Some(socket) = connections.recv().await {
                    host.spawn(filer.clone().serve((server.clone(), host.clone()), Arc::new(socket)));
                }
            };
            tokio::join!(accept, filer.expire_leases(&server), server.monitor_hosts(&[]));
        });
    }

    async fn expire_leases(&self, server: &Server) {
        loop {
            sleep(TICK).await;
            server.tick().await;
            for client in server.client_reports() {
                let is_expired = !self.is_courteous && client.idle_ms > LEASE.as_millis() as u64;
                if is_expired && !forebay_meta::state::is_host_id(client.id)
                    || self.plants.evicts(self.audit.lock().is_lock_client(client.id))
                {
                    server.evict_client(client.id).await;
                }
            }
        }
    }

    async fn serve(self: Arc<Self>, (server, host): (Arc<Server>, Host), socket: Arc<Socket>) {
        let (peer, (callbacks, _unsent)) = (socket.peer_addr().expect("a pipe has one"), Callbacks::new());
        let relay = Arc::new(Relay::new(peer.ip(), callbacks));
        for_each_record(&socket, |record| {
            let (filer, server, relay, socket) = (self.clone(), server.clone(), relay.clone(), socket.clone());
            host.spawn(async move { send_record(&socket, &filer.answer((&server, &relay), peer, record).await) });
        })
        .await;
    }

    async fn answer(&self, (server, relay): (&Arc<Server>, &Relay), peer: SocketAddr, mut record: Bytes) -> Bytes {
        let (call, machine) = (Call::decode(Reader::new(record.clone())).expect("it is a call"), host_of(peer.ip()));
        let mut compound = Compound::decode(&call).filter(|_| machine < MACHINES);
        if let Some(compound) = &mut compound
            && self.plants.edit_call(compound)
        {
            record = compound.record(&call.header);
        }
        let before = compound.as_ref().and_then(|compound| self.audit.lock().before(&self.files, peer, compound));
        let Outcome::Reply(reply) = handle(server, relay, record).await else {
            panic!("the filer refuses a call of {peer}")
        };
        let mut reply = reply.to_bytes();
        if let Some(compound) = &compound {
            self.audit.lock().after(&self.files, (compound, &reply), before, || self.state());
            reply = self.plants.edit_reply(compound, reply);
        }
        if machine < MACHINES && changes_names(&call, compound.as_ref()) {
            self.unanswered.send_if_modified(|all| {
                all.iter_mut().for_each(|all| all[machine] += 1);
                false
            });
            let _ = self.unanswered.subscribe().wait_for(Option::is_none).await;
        }
        reply
    }

    /// Executes the nodes' changes of names without a reply, until [`Filer::answer_again`].
    pub(crate) fn hold_replies(&self) {
        self.unanswered.send_replace(Some([0; MACHINES]));
    }

    /// Returns the machine that has waited for the most replies.
    pub(crate) fn answer_again(&self) -> usize {
        let unanswered = self.unanswered.send_replace(None).unwrap_or_default();
        (0..MACHINES).max_by_key(|machine| unanswered[*machine]).unwrap_or_default()
    }

    fn server(&self) -> Arc<Server> {
        self.process.lock().as_ref().expect("the filer runs").0.clone()
    }

    pub(crate) fn has_restarted_since(&self, instant: Instant) -> bool {
        *self.started_at.lock() > instant
    }

    pub(crate) fn is_in_grace(&self) -> bool {
        self.server().in_grace()
    }

    /// All locks.
    fn state(&self) -> Vec<StateReport> {
        self.server().state_reports(None, false, usize::MAX)
    }

    /// Whether the locks of a file include this one. Programs lock only the first bytes, or all.
    pub(crate) fn holds(&self, path: &str, lock: RangeLock) -> bool {
        let (inode, mut locks) = (self.files.stat(path).fileid, self.state());
        locks.retain(|it| it.inode == Some(inode) && it.is_write >= lock.exclusive);
        let is_held =
            |byte: u64| locks.iter().any(|it| it.range.is_some_and(|(first, last)| (first..=last).contains(&byte)));
        (lock.first..=lock.last.min(64)).all(is_held)
    }

    /// All locks, and the opens of the clients that have locked for nodes.
    pub(crate) fn lock_state(&self) -> Vec<StateReport> {
        let (mut state, audit) = (self.server().state_reports(None, true, usize::MAX), self.audit.lock());
        state.retain(|it| it.kind == StateKind::Lock || audit.is_lock_client(it.client));
        state
    }

    /// How many LOCK and LOCKU operations the nodes have sent.
    pub(crate) fn lock_calls(&self) -> u64 {
        self.audit.lock().lock_calls
    }
}

fn changes_names(call: &Call, compound: Option<&Compound>) -> bool {
    let procedures = [nfs3::Rename::NUMBER, nfs3::Remove::NUMBER, nfs3::Mkdir::NUMBER];
    match compound {
        Some(compound) => compound.ops.iter().any(|op| matches!(op, Op::Rename(_) | Op::Remove(_) | Op::Create(_))),
        None => {
            (call.header.program, call.header.version) == (nfs3::PROGRAM, nfs3::VERSION)
                && procedures.contains(&call.header.procedure)
        }
    }
}

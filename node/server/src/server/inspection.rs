//! Lists a node's clients and their state for an operator, and evicts clients.

use std::{collections::HashMap, net::IpAddr};

use forebay_meta::state::{FileKey, Host, Span};
use forebay_proto::nfs4::ClientId;

use super::Server;
pub use crate::state::reports::{ClientReport, StateKind, StateReport};
use crate::{
    calls::lock_waits::LockRequest,
    files::name_table::NameKey,
    state::{
        files::DelegationInfo,
        nfs3_locks::is_listed_by,
        reports::{FileLabel, Held},
    },
};

impl Server {
    pub fn client_reports(&self) -> Vec<ClientReport> {
        let mut clients: HashMap<_, _> =
            self.clients.lock().reports(self.now()).into_iter().map(|client| (client.id, client)).collect();
        self.count_state(&mut clients);
        clients.into_values().collect()
    }

    /// The NFSv3 clients that have or have lost locks, and that this node lists. Each is listed by one node.
    pub fn host_reports(&self) -> Vec<ClientReport> {
        let mut hosts: HashMap<_, _> = self.plane.read(|state| {
            let report = |(id, host): (u64, &Host)| ClientReport {
                id,
                name: String::from_utf8_lossy(&host.name.1.0).into_owned(),
                software: "NLM".into(),
                address: Some(host.name.0),
                idle_ms: state.now_ms.saturating_sub(host.seen_ms),
                opens: 0,
                locks: 0,
                source_locks: 0,
                source_waits: 0,
                delegations: 0,
            };
            let is_listed =
                |(id, host): &(u64, &Host)| state.has_host_state(*id) && is_listed_by(state, host, self.home().node);
            state.hosts().iter().filter(is_listed).map(|host| (host.0, report(host))).collect()
        });
        if !hosts.is_empty() {
            self.count_state(&mut hosts);
        }
        hosts.into_values().collect()
    }

    /// The number of NFSv4 clients whose home is this node, plus that of the NFSv3 clients connected to it.
    pub fn client_count(&self) -> usize {
        self.clients.lock().counts().0 + self.traffic.nfs3_clients()
    }

    /// The clients that get no layouts because they cannot read from a data server, each with its address.
    pub fn clients_without_data_server(&self) -> Vec<(String, std::net::SocketAddr)> {
        self.clients.lock().without_data_server(self.now())
    }

    fn count_state(&self, clients: &mut HashMap<u64, ClientReport>) {
        let mut locks = Vec::new();
        self.visit_state(|key, _, held| {
            let Some(client) = clients.get_mut(&held.client.0) else { return };
            match held.kind {
                StateKind::Open => client.opens += 1,
                StateKind::Lock => client.locks += 1,
                StateKind::Delegation => client.delegations += 1,
            }
            locks.extend(held.range.map(|_| (key, held)));
        });
        for (_, held) in locks.into_iter().filter(|(key, held)| self.is_at_source(*key, *held)) {
            clients.entry(held.client.0).and_modify(|client| client.source_locks += 1);
        }
        for (_, waiter) in self.waiter_reports(None).into_iter().filter(|(_, waiter)| waiter.is_at_source) {
            clients.entry(waiter.client).and_modify(|client| client.source_waits += 1);
        }
    }

    fn is_at_source(&self, file: FileKey, held: Held) -> bool {
        held.range.is_some_and(|range| {
            self.plane.read(|state| state.locks.is_at_source(file, Span { range, exclusive: false }))
        })
    }

    /// At most `limit` locks of this node's clients, optionally of one file. `with_opens` adds opens and delegations.
    pub fn state_reports(&self, file: Option<FileKey>, with_opens: bool, limit: usize) -> Vec<StateReport> {
        let mut found = Vec::new();
        self.visit_state(|key, label, held| {
            let is_wanted = file.is_none_or(|file| file == key) && (with_opens || held.kind == StateKind::Lock);
            if is_wanted && found.len() < limit {
                found.push((key, label, held));
            }
        });
        found.into_iter().map(|(key, label, held)| self.state_report(key, label, held)).collect()
    }

    pub fn waiter_reports(&self, file: Option<FileKey>) -> Vec<(IpAddr, StateReport)> {
        let waiting = self.calls.lock_waits.waiting(std::time::Instant::now()).into_iter();
        let keyed =
            waiting.map(|it| (FileKey::of_digest(it.file.0.0), it)).filter(|(key, _)| file.is_none_or(|it| it == *key));
        let report = |(key, it): (FileKey, LockRequest)| {
            let wanted = it.lock.range.map(|range| Span { range, exclusive: it.lock.is_write });
            let is_at_source = self.plane.read(|state| state.locks.foreign_conflict(key, wanted?)).is_some();
            (it.address.to_canonical(), StateReport { is_at_source, ..self.state_report(key, it.file.1, it.lock) })
        };
        keyed.map(report).collect()
    }

    fn state_report(&self, key: FileKey, label: FileLabel, held: Held) -> StateReport {
        let export = self.namespace.export_name(label.fsid).unwrap_or_default();
        StateReport {
            kind: held.kind,
            client: held.client.0,
            file: format!("{:024x}", key.to_u128()),
            path: self.namespace.names.path(&export, NameKey(key.fileid)),
            export,
            inode: label.inode,
            is_write: held.is_write,
            range: held.range.map(|range| (range.first, range.last)),
            is_at_source: self.is_at_source(key, held),
        }
    }

    fn visit_state(&self, mut visit: impl FnMut(FileKey, FileLabel, Held)) {
        for DelegationInfo { node, client, .. } in self.files.delegated(0, 1) {
            let held = Held { kind: StateKind::Delegation, client, is_write: false, range: None };
            visit(FileKey::of_digest(node.key().0), FileLabel { fsid: node.fsid, inode: node.inode() }, held);
        }
        let (are_stored, mut labels) = (self.locks().are_stored(), HashMap::new());
        self.files.visit(|key, label, held| match FileKey::of_digest(key.0) {
            file if are_stored && held.kind == StateKind::Lock => drop(labels.insert(file, label)),
            file => visit(file, label, held),
        });
        // The tables lack the locks of an adopted client until it uses them, but the metadata store has all.
        let me = self.home().node;
        let locks: Vec<_> = self.plane.read(|state| {
            let is_local = |client| match state.hosts().host(client) {
                Some(host) => is_listed_by(state, host, me),
                None => are_stored && state.clients.client(client).is_some_and(|record| record.home.node == me),
            };
            state.locks.ranges().filter(|(_, lock)| is_local(lock.owner.clientid)).collect()
        });
        for (file, lock) in locks {
            let client = ClientId(lock.owner.clientid);
            let held = Held { kind: StateKind::Lock, client, is_write: lock.exclusive, range: Some(lock.range) };
            visit(file, labels.get(&file).copied().or_else(|| self.nlm.labels.get(&file)).unwrap_or_default(), held);
        }
    }

    /// Frees the state of a client as if its lease had expired. `None` if it is not this node's; otherwise whether the
    /// metadata store has committed that. If not, the node keeps trying.
    pub async fn evict_client(&self, id: u64) -> Option<bool> {
        if let Some(host) = self.plane.read(|state| state.hosts().host(id).cloned()) {
            return Some(self.evict_host(id, &host).await);
        }
        let client = ClientId(id);
        {
            let mut clients = self.clients.lock();
            let name = clients.name(client)?;
            clients.remove(client);
            self.lifecycle.lock().begin_removal(client);
            tracing::warn!(client = id, name, "client evicted by an operator; releasing its opens and locks");
        }
        Some(self.free_client(client).await)
    }

    /// The client owners that two machines have used within the last two leases, each with one of the addresses.
    pub fn duplicate_client_names(&self) -> Vec<(String, IpAddr)> {
        self.duplicate_names.lock().recent(2 * self.lease_ms(), self.now())
    }
}

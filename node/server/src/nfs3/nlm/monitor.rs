//! Decides which hosts with NFSv3 locks are alive, and what follows for their locks and writes.
//!
//! NLM has no leases, so the nodes renew one for each host while its lock manager answers or calls have its name.
//! Every node probes a host before its lease ends, so one node's broken network revokes nothing. The silence of a host that
//! has never answered proves nothing, so its locks last until it reboots or is evicted.

use std::{
    collections::HashSet,
    io,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use forebay_meta::{
    Command, Reply, State,
    state::{FileKey, Host, HostChange, HostName, Sighting},
};
use forebay_proto::{
    nfs3::{nlm, nsm},
    nfs4::Status,
    xdr::Opaque,
};
use futures_util::{StreamExt as _, stream};

use super::{
    callback::{self, LOCKD, STATD},
    identity,
};
use crate::{
    files::machine,
    ops::Context,
    server::Server,
    state::{callers::Heard, nfs3_locks::is_listed_by},
};

const ROUND: Duration = Duration::from_secs(2);
const PROBES_MAX: usize = 256;
/// A client that waits for a lock repeats its request within this time.
const RETRY_MAX: Duration = Duration::from_secs(60);
/// A host whose lock manager was replaced may still run in a container, so its lease is this many times as long. One that has
/// never answered is probed as rarely.
const UNREACHABLE_LEASES: u64 = 15;
/// A host's locks end after this silence even if nobody waits for them, and its record after as long again.
const SILENCE_MAX_MS: u64 = 24 * 3_600_000;
/// A host without locks is remembered for this long, so that a restore notifies it.
const IDLE_MAX_MS: u64 = 600_000;

/// What a node knows of a host in one round.
#[derive(Clone, Copy, Debug, Default)]
struct Facts {
    silence_ms: u64,
    lease_ms: u64,
    has_locks: bool,
    /// It has never answered a probe.
    is_unproven: bool,
    /// It has locks, or has lost some.
    has_state: bool,
    /// This node is the one that lists it.
    is_mine: bool,
    /// It has made a call to this node since its last renewal here, and a quarter of the ordinary lease has passed.
    is_active: bool,
    /// Its lease has expired, and its address makes calls under other names only. An answer would prove nothing.
    is_displaced: bool,
    /// A probe would find out whether it is reachable, or on which port.
    is_unknown: bool,
    /// Hosts whose lease has expired are probed only in such rounds.
    is_full_round: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Task {
    Probe,
    Revoke,
    Forget,
}

fn task(facts: Facts) -> Option<Task> {
    let Facts { silence_ms, lease_ms, has_locks, has_state, is_mine, is_active, is_unknown, is_full_round, .. } = facts;
    if is_mine
        && silence_ms > if has_state { SILENCE_MAX_MS } else { IDLE_MAX_MS }
        && !(has_state && is_active || has_locks && facts.is_unproven)
    {
        return Some(if has_locks { Task::Revoke } else { Task::Forget });
    }
    let is_due = match silence_ms {
        _ if is_mine && is_unknown => true,
        _ if has_state && (is_active || facts.is_displaced) => true,
        _ if !has_state || silence_ms < lease_ms / 4 => false,
        silence_ms if silence_ms > lease_ms => is_mine && is_full_round,
        silence_ms => is_mine || silence_ms > lease_ms / 2,
    };
    is_due.then_some(Task::Probe)
}

/// `is_expired`: no node has heard from the host for a lease.
async fn probe(server: &Server, host: &Host, is_expired: bool) -> Option<Sighting> {
    if !host.is_reachable && host.is_port_current {
        // Whatever answers now is not the lock manager that has answered for these locks.
        return None;
    }
    let (dialer, address) = (&server.options.dialer, host.name.0);
    let ping = async |port| {
        let lockd = callback::connect(dialer, SocketAddr::new(address, port), None, LOCKD).await?;
        lockd.run::<nlm::Null>(&()).await.map(|()| Sighting::Answered(port))
    };
    if let Some(port) = host.port {
        match ping(port).await {
            Ok(answered) => return Some(answered),
            Err(error) if error.kind() == io::ErrorKind::TimedOut => return None,
            // A firewall can refuse connections too, so the port mapper must confirm that the lock manager has stopped.
            Err(_) => {}
        }
    }
    match callback::port_of(dialer, address, LOCKD).await.ok()? {
        port if port == host.port => None,
        // A lock manager that restarted before it acquired the locks is followed to its new port, within the lease.
        Some(port) if host.port.is_none() || !(host.is_port_current || is_expired) => ping(port).await.ok(),
        _ => Some(Sighting::Replaced),
    }
}

fn display_name(host: &Host) -> String {
    String::from_utf8_lossy(&host.name.1.0).into_owned()
}

impl Server {
    fn host_lease_ms(&self, host: &Host) -> u64 {
        self.lease_ms().saturating_mul(if host.is_reachable { 1 } else { UNREACHABLE_LEASES })
    }

    /// Applies a change, and waits until this node's replica has it.
    async fn change_host(&self, change: HostChange) -> Result<Reply, Status> {
        let reply = self.plane.propose(Command::ChangeHost(change)).await.map_err(|_| Status::Delay)?;
        self.plane.catch_up().await.map(|()| reply).map_err(|_| Status::Delay)
    }

    /// The arguments of [`HostChange::Sighted`] for one host.
    fn sightings(
        &self,
        (id, host): (u64, &Host),
        probed: Option<Sighting>,
        is_active: bool,
    ) -> Vec<(u64, u64, Sighting)> {
        probed.into_iter().chain(is_active.then_some(Sighting::Active)).map(|it| (id, host.seen_ms, it)).collect()
    }

    /// Releases a host's locks if its lease has expired. Returns whether it did.
    pub(crate) async fn expire_host(&self, id: u64) -> bool {
        let host = self.plane.read(|state| {
            let host = state.hosts().host(id)?;
            let silence_ms = state.now_ms.saturating_sub(host.seen_ms);
            if host.port.is_none() && silence_ms > self.lease_ms() {
                let mut blockers = self.nlm.blockers.lock();
                blockers.retain(|id, _| state.locks.has_client(*id));
                blockers.insert(id, Instant::now());
            }
            (host.port.is_some() && silence_ms > self.host_lease_ms(host)).then(|| host.clone())
        });
        let Some(host) = host else { return false };
        self.revoke_host((id, &host), Some(host.seen_ms), "it is unreachable").await
    }

    /// The IDs, names and addresses of the silent hosts whose locks others are waiting for, and that no timer ends.
    pub fn silent_lock_holders(&self) -> Vec<(u64, String, IpAddr)> {
        let (blockers, lease) = (self.nlm.blockers.lock().clone(), Duration::from_millis(self.lease_ms()));
        self.plane.read(|state| {
            let recent = blockers
                .into_iter()
                .filter(|(id, at)| at.elapsed() < lease.max(RETRY_MAX) && state.locks.has_client(*id));
            recent
                .filter_map(|(id, _)| state.hosts().host(id).map(|host| (id, display_name(host), host.name.0)))
                .collect()
        })
    }

    /// Declares whether the node knows of a load balancer in front of it.
    pub fn set_knows_balancer(&self, knows: bool) {
        self.nlm.knows_balancer.store(knows, std::sync::atomic::Ordering::Relaxed);
    }

    /// Revokes a host's locks. One that has none may write again. Returns whether that is committed.
    pub(crate) async fn evict_host(&self, id: u64, host: &Host) -> bool {
        if self.plane.read(|state| state.locks.has_client(id)) {
            return self.revoke_host((id, host), None, "an operator has evicted it").await;
        }
        self.change_host(HostChange::Forget { id, seen_ms: host.seen_ms }).await == Ok(Reply::Done)
    }

    /// Every end of locks that their host has not asked for comes here. Returns whether they were released.
    async fn revoke_host(&self, (id, host): (u64, &Host), seen_ms: Option<u64>, reason: &str) -> bool {
        let is_revoked = self.change_host(HostChange::Revoke { id, seen_ms }).await == Ok(Reply::Done);
        if is_revoked {
            let (name, address) = (display_name(host), host.name.0);
            tracing::warn!(client = id, name, %address, reason, "NFSv3 client's locks revoked; its writes to these files fail");
            ::metrics::counter!("forebay_nfs3_lock_revocations_total").increment(1);
        }
        is_revoked
    }

    /// Handles a host's announcement of its NSM state number (SM_NOTIFY), which releases its locks if it has rebooted.
    /// Returns `false` if the metadata store is unavailable.
    pub async fn host_rebooted(&self, address: IpAddr, name: &[u8], nsm_state: u32) -> bool {
        if let Some(id) =
            self.plane.read(|state| identity::rebooted(state.hosts(), address.to_canonical(), name, nsm_state))
        {
            if self.change_host(HostChange::Notify { id, nsm_state }).await.is_err() {
                return false;
            }
            tracing::info!(client = id, %address, "NFSv3 client has rebooted; its locks are released");
        }
        true
    }

    /// Fails with GRACE while a new lock could conflict with one that a client may still reclaim.
    pub(crate) fn check_lock_grace(&self) -> Result<(), Status> {
        if self.awaits_hosts() || self.in_grace_for_hosts() { Err(Status::Grace) } else { Ok(()) }
    }

    /// Whether NFSv3 clients may still reclaim their locks after a restore.
    pub(crate) fn awaits_hosts(&self) -> bool {
        self.plane.read(|state| state.hosts().awaits_reclaims())
    }

    /// Probes the hosts that have NFSv3 locks, and asks them to reclaim after a restore. Never returns. Clients behind
    /// a load balancer know this server by one of `names`.
    pub async fn monitor_hosts(&self, names: &[String]) {
        let (mut monitor, mut last) = (Monitor::default(), Instant::now());
        for round in 0_u64.. {
            tokio::time::sleep(ROUND).await;
            let elapsed = std::mem::replace(&mut last, Instant::now()).elapsed();
            let (now_ms, has_hosts) = self.plane.read(|state| (state.now_ms, state.hosts().iter().next().is_some()));
            let heard = self.nlm.callers.take();
            // The waiters for source locks need the clock too.
            let is_locking =
                |state: &State| state.locks.mirrors().next().is_some() || state.recent_revocations().next().is_some();
            if has_hosts || self.plane.read(is_locking) {
                // A suspension does not count.
                self.locks().advance_clock(self, now_ms + elapsed.min(2 * ROUND).as_millis() as u64).await;
            }
            if !has_hosts {
                monitor = Monitor::default();
                continue;
            }
            let is_full_round = round.is_multiple_of((self.lease_ms() / ROUND.as_millis() as u64).max(1));
            monitor.probe_hosts(self, &heard, is_full_round).await;
            monitor.notify_hosts(self, names).await;
        }
    }
}

#[derive(Debug, Default)]
struct Monitor {
    /// The hosts that have not answered this node's first probe.
    unreachable: HashSet<u64>,
    /// The hosts that have made a call to this node since it last renewed their leases.
    active: HashSet<u64>,
    /// The hosts that this node has asked to reclaim.
    notified: HashSet<u64>,
}

impl Monitor {
    async fn probe_hosts(&mut self, server: &Server, heard: &Heard, is_full_round: bool) {
        let me = server.home().node;
        let mut tasks: Vec<_> = server.plane.read(|state| {
            self.unreachable.retain(|id| state.hosts().host(*id).is_some());
            self.active.retain(|id| state.has_host_state(*id));
            let due = state.hosts().iter().filter_map(|(id, host)| {
                let names = heard.get(&host.name.0);
                if names.is_some_and(|names| names.iter().any(|name| machine::is_named(host, name))) {
                    self.active.insert(id);
                }
                let is_heard = self.active.contains(&id);
                let (silence_ms, has_locks) = (state.now_ms.saturating_sub(host.seen_ms), state.locks.has_client(id));
                let lacks_port = has_locks && !host.is_port_current && (1..server.lease_ms()).contains(&silence_ms);
                let facts = Facts {
                    silence_ms,
                    lease_ms: server.host_lease_ms(host),
                    has_locks,
                    is_unproven: host.port.is_none(),
                    has_state: state.has_host_state(id),
                    is_mine: is_listed_by(state, host, me),
                    is_active: is_heard && silence_ms >= server.lease_ms() / 4,
                    is_displaced: host.is_reachable && silence_ms > server.lease_ms() && names.is_some() && !is_heard,
                    is_unknown: if host.port.is_some() { lacks_port } else { !self.unreachable.contains(&id) },
                    is_full_round,
                };
                task(facts).map(|task| (id, host.clone(), task, facts))
            });
            due.collect()
        });
        // Hosts that are probably alive go first.
        tasks.sort_by_key(|(_, host, ..)| std::cmp::Reverse(host.seen_ms));
        let run = |(id, host, task, facts): (u64, Host, Task, Facts)| async move {
            let sighting = match task {
                Task::Probe if facts.is_displaced => Some(Sighting::Replaced),
                Task::Probe => probe(server, &host, facts.silence_ms > facts.lease_ms).await,
                Task::Revoke => {
                    server.expire_host(id).await;
                    return None;
                }
                Task::Forget => {
                    let _ = server.change_host(HostChange::Forget { id, seen_ms: host.seen_ms }).await;
                    return None;
                }
            };
            Some((id, host, sighting, facts.is_active))
        };
        let mut batches = stream::iter(tasks).map(run).buffer_unordered(PROBES_MAX).ready_chunks(PROBES_MAX);
        while let Some(batch) = batches.next().await {
            let mut sighted = Vec::new();
            for (id, host, sighting, is_active) in batch.into_iter().flatten() {
                let is_answered = matches!(sighting, Some(Sighting::Answered(_)));
                if !is_answered && host.port.is_none() && self.unreachable.insert(id) {
                    let (name, address) = (display_name(&host), host.name.0);
                    tracing::info!(name, %address, "cannot reach an NFSv3 client's lock manager; it polls for blocked locks");
                }
                if is_active {
                    self.active.remove(&id);
                }
                sighted.extend(server.sightings((id, &host), sighting, is_active));
            }
            if !sighted.is_empty() {
                let _ = server.plane.propose(Command::ChangeHost(HostChange::Sighted(sighted))).await;
            }
        }
    }

    /// Sends SM_NOTIFY to the hosts of a restored metadata store, until the grace period ends.
    async fn notify_hosts(&mut self, server: &Server, names: &[String]) {
        let (now_ms, hosts): (_, Vec<_>) = server.plane.read(|state| {
            let restored = state.hosts().iter().filter_map(|(id, host)| Some((id, host.clone(), host.restored?)));
            (state.now_ms, if state.hosts().awaits_reclaims() { restored.collect() } else { Vec::new() })
        });
        if !hosts.is_empty()
            && hosts.iter().all(|(.., (_, since_ms))| now_ms.saturating_sub(*since_ms) >= server.grace_ms())
        {
            if server.change_host(HostChange::EndReclaims).await.is_ok() {
                tracing::info!(clients = hosts.len(), "grace period of NFSv3 clients over");
            }
            return;
        }
        let notify = |(id, host, (nsm_state, _)): (u64, Host, (u32, u64))| async move {
            let statd = callback::find(&server.options.dialer, host.name.0, None, STATD).await.ok()?;
            // The status monitor ignores the names that it has not mounted.
            for name in [host.via.1.to_string()].into_iter().chain(names.iter().cloned()) {
                statd.run::<nsm::Notify>(&(Opaque::new(name)?, nsm_state)).await.ok()?;
            }
            Some(id)
        };
        let is_mine = |host: &Host| server.plane.read(|state| is_listed_by(state, host, server.home().node));
        let due: Vec<_> =
            hosts.into_iter().filter(|(id, host, _)| !self.notified.contains(id) && is_mine(host)).collect();
        let notified: Vec<_> = stream::iter(due).map(notify).buffer_unordered(PROBES_MAX).collect().await;
        let sighted: Vec<_> = notified.into_iter().flatten().map(|id| (id, 0, Sighting::Reclaiming)).collect();
        self.notified.extend(sighted.iter().map(|(id, ..)| *id));
        if !sighted.is_empty() {
            let _ = server.change_host(HostChange::Sighted(sighted)).await;
        }
    }
}

/// Restarts the grace period for a host whose reclaim has to wait, as for a source that is down.
pub(super) async fn extend_grace(server: &Server, name: &HostName) {
    if let Some(id) = server.plane.read(|state| state.hosts().id(name).filter(|_| state.hosts().awaits_reclaims())) {
        let _ = server.change_host(HostChange::Sighted(vec![(id, 0, Sighting::Reclaiming)])).await;
    }
}

/// Renews the lease of a host that is making a call, if it could otherwise end during that call.
pub(super) async fn confirm(server: &Server, id: u64) -> Result<(), Status> {
    let host = server.plane.read(|state| {
        let host = state.hosts().host(id).filter(|_| state.has_host_state(id))?;
        let (silence_ms, lease_ms) = (state.now_ms.saturating_sub(host.seen_ms), server.host_lease_ms(host));
        (silence_ms > lease_ms / 2).then(|| (host.clone(), silence_ms > lease_ms))
    });
    let Some((host, is_expired)) = host else { return Ok(()) };
    // Another machine may have been given the address and the name.
    let sighting = if host.port.is_some() { probe(server, &host, is_expired).await } else { None };
    server.change_host(HostChange::Sighted(server.sightings((id, &host), sighting, true))).await.map(drop)
}

/// Fails with IO if the caller has lost a lock of the current file, which NLM has no other way to tell it.
pub(crate) async fn check_write(cx: &Context<'_>) -> Result<(), Status> {
    let Ok(node) = cx.file() else { return Ok(()) };
    for id in cx.server.plane.read(|state| cx.holder_ids(state)) {
        confirm(cx.server, id).await?;
        if cx.server.plane.read(|state| state.hosts().is_revoked(id, FileKey::of_digest(node.key().0))) {
            return Err(Status::Io);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_probes_before_a_lease_ends_and_only_one_after() {
        let holder = Facts { lease_ms: 60_000, has_locks: true, has_state: true, ..Facts::default() };
        let at = |silence_ms, facts| task(Facts { silence_ms, ..facts });
        let (mine, active) = (Facts { is_mine: true, ..holder }, Facts { is_active: true, ..holder });
        let probes = |silence_ms| [holder, mine, active].map(|facts| at(silence_ms, facts) == Some(Task::Probe));
        assert_eq!(probes(14_000), [false, false, true]);
        assert_eq!(probes(16_000), [false, true, true]);
        assert_eq!(probes(31_000), [true; 3]);
        assert_eq!(probes(61_000), [false, false, true]);
        assert_eq!(at(61_000, Facts { is_full_round: true, ..mine }), Some(Task::Probe));
        assert_eq!([holder, mine].map(|facts| at(SILENCE_MAX_MS + 1, facts)), [None, Some(Task::Revoke)]);
        assert_eq!(at(SILENCE_MAX_MS + 1, Facts { is_unproven: true, ..mine }), None);
        let revoked = Facts { has_locks: false, ..mine };
        assert_eq!([IDLE_MAX_MS, SILENCE_MAX_MS].map(|ms| at(ms + 1, revoked)), [None, Some(Task::Forget)]);
        assert_eq!(at(IDLE_MAX_MS + 1, Facts { has_state: false, is_active: true, ..revoked }), Some(Task::Forget));
    }
}

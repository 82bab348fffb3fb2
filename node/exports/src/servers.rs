//! Finds out which host names and addresses of the exports are one server. The leader asks, and commits the result.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use forebay_config::{ExportSettings, Server, SourceConfig};
use forebay_meta::{Command, State, state::Servers};
use forebay_server::files::export::authority;
use futures_util::future::join_all;

use crate::{Exports, source::connections::NFS_PORT};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A name can be given to another server.
const INTERVAL: Duration = Duration::from_secs(600);
/// It doubles while a server does not answer, since one without NFSv4.1 never will.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_MAX: Duration = Duration::from_secs(86_400);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Compares the servers whenever another one is reached. Never returns.
pub(super) async fn run(exports: &Exports) {
    let (mut last, mut retry) = (None::<(BTreeSet<String>, Instant)>, RETRY_INTERVAL);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if !exports.metadata.group().status().leads {
            last = None;
            continue;
        }
        let sources = exports.network.sources();
        let up: BTreeMap<_, _> =
            sources.iter().filter(|it| it.counters.is_up()).map(|it| (&it.authority, it)).collect();
        if last
            .as_ref()
            .is_some_and(|(compared, due)| Instant::now() < *due && up.keys().all(|it| compared.contains(*it)))
        {
            continue;
        }
        let mut all: Vec<_> = up.iter().map(|(name, source)| ((*name).clone(), source.configured())).collect();
        let before = exports.metadata.read(|state| {
            all.sort_by_cached_key(|(name, _)| seniority(state, name));
            state.exports.servers.clone()
        });
        let (mut servers, is_complete) = compare(exports, &all, &before).await;
        servers.retain(|name, _| sources.iter().any(|source| source.authority == *name));
        if servers == before || exports.metadata.propose(Command::SetServers(servers)).await.is_ok() {
            let due = Instant::now() + if is_complete { INTERVAL } else { retry };
            retry = if is_complete { RETRY_INTERVAL } else { RETRY_MAX.min(2 * retry) };
            last = Some((all.into_iter().map(|(name, _)| name).collect(), due));
        }
    }
}

/// Locks are known by the name that stands for their server, so that is the one which was served first.
fn seniority(state: &State, name: &str) -> usize {
    let mut urls =
        (1..).map_while(|index| state.fsids.key(index)).map(|key| key.source.rsplit_once(" nfs").unwrap_or_default().1);
    urls.position(|url| authority(url) == name).unwrap_or(usize::MAX)
}

/// The new table, in which pairs without an answer stay as they were, and whether all have answered.
async fn compare(exports: &Exports, all: &[(String, ExportSettings)], before: &Servers) -> (Servers, bool) {
    let (mut servers, mut is_complete) = (before.clone(), true);
    let mut rest: Vec<_> = all.iter().collect();
    while rest.len() > 1 {
        let (name, export) = rest.remove(0);
        let others: Vec<_> = rest.iter().map(|(_, other)| other).collect();
        let (addresses, replies) = tokio::join!(
            join_all([export].into_iter().chain(others.iter().copied()).map(addresses)),
            exports.network.connections.are_same_server(export, &others)
        );
        let first = servers.get(name).unwrap_or(name).clone();
        let mut verdicts = replies
            .into_iter()
            .zip(&addresses[1..])
            .map(|(reply, of)| if of.is_disjoint(&addresses[0]) { reply } else { Some(true) });
        rest.retain(|(other, _)| {
            let (verdict, was_same) = (verdicts.next().flatten(), *servers.get(other).unwrap_or(other) == first);
            is_complete &= verdict.is_some();
            let is_same = verdict.unwrap_or(was_same);
            if is_same && !was_same {
                tracing::info!(name = other, same_as = first, "two names of sources are one server");
                servers.insert(other.clone(), first.clone());
            } else if was_same && !is_same {
                servers.remove(if *other == first { name } else { other });
            }
            !is_same
        });
    }
    (servers, is_complete)
}

async fn addresses(export: &ExportSettings) -> BTreeSet<std::net::SocketAddr> {
    let (SourceConfig::Nfs4(Server { host, port, .. }) | SourceConfig::Nfs3(Server { host, port, .. })) =
        &export.source
    else {
        return BTreeSet::new();
    };
    let found =
        tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host((host.as_str(), port.unwrap_or(NFS_PORT)))).await;
    found.into_iter().flatten().flatten().collect()
}

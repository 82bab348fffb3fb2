//! Serves the targets of referrals as nested exports. The leader removes such an export when its referral has changed,
//! and the next lookup then follows the new one.
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use forebay_config::Server;
use forebay_meta::{Command, Reply};
use forebay_proto::nfs4::Status;
use forebay_server::files::{Export, namespace::ReferralFollower};
use forebay_vfs::{
    SourceError,
    referral::Referral,
    remote::{LookupOptions, LookupTarget, RemoteSource, RequestContext, SourceCalls as _},
};

use super::{APPLY_TIMEOUT, Exports, POLL_INTERVAL, scan, table};

const REVALIDATION_INTERVAL: Duration = Duration::from_secs(10);

fn url(referral: &Referral) -> String {
    table::url("nfs", &Server { host: referral.host.clone(), port: referral.port, path: referral.path.clone() })
}

#[async_trait]
impl ReferralFollower for Exports {
    async fn follow(&self, export: &Export, referral: &Referral) -> Result<(), Status> {
        let name = table::join(&export.name, &referral.directory);
        let refuse = |reason: &str| {
            tracing::warn!(path = ?name, host = referral.host, target = ?referral.path, reason, "cannot follow a referral");
            Status::Io
        };
        if !self.rows().contains_key(&name) {
            let record = table::derived(&export.name, url(referral));
            let command = Command::PutExport { name: name.clone(), record };
            if let Reply::Refused(reason) = self.metadata.propose(command).await.map_err(|_| Status::Delay)? {
                return Err(refuse(&reason));
            }
        }
        let started = Instant::now();
        while !self.active.lock().contains_key(&name) {
            if started.elapsed() > APPLY_TIMEOUT {
                return Err(refuse("its export was not applied in time; referrals may be nested too deeply"));
            }
            tokio::time::sleep(POLL_INTERVAL / 4).await;
        }
        Ok(())
    }
}

/// Revalidates the followed referrals, one at a time, while this node leads. Never returns.
pub(super) async fn revalidate(exports: &Exports) {
    loop {
        tokio::time::sleep(REVALIDATION_INTERVAL).await;
        let rows = exports.applied_rows();
        for (name, record) in rows.iter().filter(|_| exports.metadata.group().status().leads) {
            let Some(origin) = table::origin(record).filter(|origin| !table::is_rule(origin)) else { continue };
            let (Some(source), Some(path)) = (exports.network.source(origin), scan::below(name, origin)) else {
                continue;
            };
            let has_changed = match referral_at(&*source.metered, path).await {
                Ok(Some(now)) => !now.alternatives.iter().chain([&now]).any(|it| url(it) == record.source),
                Ok(None) => true,
                Err(error) => {
                    tracing::debug!(path = ?name, %error, "cannot revalidate a referral");
                    false
                }
            };
            if has_changed && exports.metadata.propose(Command::RemoveExport { name: name.clone() }).await.is_ok() {
                tracing::info!(path = ?name, target = record.source, "a referral no longer leads to its target");
            }
        }
    }
}

/// The referral at a path below a source's root. `None` if the path is missing or is not a referral.
async fn referral_at(source: &dyn RemoteSource, path: &str) -> Result<Option<Referral>, SourceError> {
    let by = RequestContext::as_root();
    let mut dir = source.root(&by).await?.id;
    for name in path.split('/').filter(|name| !name.is_empty()) {
        let target = LookupTarget::Name(dir, Bytes::copy_from_slice(name.as_bytes()));
        match source.lookup_attributes(&by, &target, LookupOptions::default()).await.and_then(|found| found.object) {
            Ok(object) => dir = object.id,
            Err(SourceError::MOVED) => return source.referral(&by, &dir, name.as_bytes()).await.map(Some),
            Err(SourceError::Errno(libc::ENOENT | libc::ENOTDIR)) => break,
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

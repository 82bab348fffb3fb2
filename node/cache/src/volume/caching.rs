//! The operations of a [`CachedVolume`] that a volume without a cache lacks.

use std::{pin::pin, sync::Arc, time::Instant};

use async_trait::async_trait;
use forebay_vfs::{
    Credentials, FileKind, SourceError,
    remote::{Health, OpenPin},
    volume::{
        Object, Volume,
        caching::{CachingVolume, Client, Confirmation, LockKind, LockPolicy, Stateless, StatelessCall, StatelessOpen},
        downcast, downcast_arc,
    },
};

use super::{CachedVolume, Result};
use crate::{CachedFile, Consistency, file::Freshness, freshness::Operation, policy::SMALL_FILE_MAX};

#[async_trait]
impl CachingVolume for CachedVolume {
    fn view(&self, client: Client) -> Arc<dyn Volume> {
        Arc::new(Self(self.0.view(client)))
    }

    fn record_wait(&self, wait: forebay_vfs::volume::caching::ServerWait, time: std::time::Duration) {
        self.0.context.waits.add(wait.into(), time);
    }

    fn is_source_down(&self) -> bool {
        self.0.remote().health() == Health::Down
    }

    fn is_short_of_opens(&self) -> bool {
        self.0.remote().is_short_of_opens()
    }

    fn may_hide_write(&self, file: &dyn Object) -> bool {
        let is_uncertain = downcast::<CachedFile>(file).map(CachedFile::state).is_ok_and(|state| {
            state.attributes.changed.nanoseconds == 0 && !state.version.is_stable() && !state.is_retained()
        });
        is_uncertain && !self.is_source_down()
    }

    fn last_mutation(&self, dir: &dyn Object) -> Option<(u64, u64)> {
        self.0.runs.last_mutation(downcast::<CachedFile>(dir).ok()?.key())
    }

    async fn revalidate_to_lock(
        &self,
        user: &Credentials,
        file: &Arc<dyn Object>,
        kind: LockKind,
    ) -> Result<Option<Box<dyn OpenPin>>> {
        let file = downcast_arc(file)?;
        let operation = if kind == LockKind::Exclusive { Operation::Exact } else { Operation::SharedLock };
        let revalidation = pin!(self.0.attributes.revalidate_attributes(user, &file, operation, Instant::now()));
        match self.on(user, &file, revalidation).await {
            Err(SourceError::Stale) => Ok(Some(Box::new(self.0.data.retain(file.clone())))),
            validated => validated.map(|_| None),
        }
    }

    fn lock_policy(&self) -> LockPolicy {
        let policy = self.0.policy();
        let is_exact = matches!(policy.consistency, Consistency::CloseToOpen | Consistency::Strict);
        let has_other_writers = self.0.context.rank(Client::Writer) == Client::Writer;
        LockPolicy {
            needs_source: has_other_writers && (is_exact || self.0.client == Client::Writer),
            serves_stale: !policy.serve_stale.is_zero(),
            // Every call asks anyway.
            has_horizons: policy.consistency != Consistency::Strict,
        }
    }

    fn checks_opens(&self) -> bool {
        self.0.policy().checks_opens
    }

    fn has_all_data(&self, file: &dyn Object) -> bool {
        downcast::<CachedFile>(file).is_ok_and(|file| self.0.data.is_whole(file, &file.state()))
    }

    fn needs_open_at_source(&self, file: &dyn Object, writes: bool) -> bool {
        // The data of a tentative version does not outlast the removal of its file.
        let is_kept = |file: &CachedFile| {
            let state = file.state();
            state.is_retained()
                || (state.data_version().is_stable() || state.attributes.size == 0)
                    && self.0.data.is_whole(file, &state)
        };
        let has_opens = self.0.policy().opens_at_source() && !self.0.context.is_nfs3 && !self.is_source_down();
        has_opens && (writes || !downcast(file).is_ok_and(is_kept))
    }

    async fn open_statelessly(
        &self,
        user: &Credentials,
        file: &Arc<dyn Object>,
        by: Stateless,
        call: StatelessCall,
        began: Instant,
    ) -> Result<StatelessOpen> {
        let file: Arc<CachedFile> = downcast_arc(file)?;
        let operation = match by {
            Stateless::Nfs3 => self.0.directories.stateless_open(user, &file, &file.state(), began),
            Stateless::Cache => self.0.directories.open_by_cache(&file, &file.state()),
        };
        let is_checked = call == StatelessCall::GetAttr || file.state().is_valid_for_call(began);
        let operation = if is_checked { operation } else { operation.unchecked(&self.0.policy()) };
        // The outcome of a mutation in flight could not be told from another machine's change.
        let may_be_misled = || {
            let state = file.state();
            self.0.client == Client::Writer
                && state.changing == 0
                && (by == Stateless::Cache || self.0.attributes.may_modify(user, &file, &state, began))
        };
        let revalidation = pin!(self.validate(user, &file, operation, began));
        Ok(match self.on_open(user, &file, revalidation).await? {
            validated if !validated.is_stale => StatelessOpen::Validated((&validated.attributes).into()),
            validated if may_be_misled() => StatelessOpen::StaleForWriter((&validated.attributes).into()),
            _ => StatelessOpen::Stale,
        })
    }

    fn confirm_open(
        &self,
        user: &Credentials,
        file: &Arc<dyn Object>,
        began: Instant,
    ) -> Option<Arc<dyn Confirmation>> {
        self.0.data.confirm_open(user, &downcast_arc(file).ok()?, began)
    }

    /// A holder's calls do not reach the node, so it keeps the attribute timeout where other clients have the one-second
    /// rule. `close-to-open` and `one-second` have no delegations unless the operator accepts that. `read-mostly` has, and
    /// so withholds these.
    fn may_delegate(&self, user: &Credentials, object: &dyn Object) -> bool {
        let Ok(file) = downcast::<CachedFile>(object) else { return false };
        if self.0.policy().consistency != Consistency::Scratch {
            return true;
        }
        let is_writer = self.0.directories.need() == Freshness::Recent;
        if file.kind() == FileKind::Directory {
            return !is_writer;
        }
        let state = file.state();
        let may_be_misled = is_writer && self.0.attributes.may_modify(user, file, &state, Instant::now());
        state.attributes.size <= SMALL_FILE_MAX && !may_be_misled
    }
}

//! The operations of a [`CachedVolume`] that a volume without a cache lacks.

use std::{pin::pin, sync::Arc, time::Instant};

use async_trait::async_trait;
use forebay_vfs::{
    AccessMask, Credentials, FileKind, SourceError,
    remote::{Health, OpenPin},
    volume::{
        EntrySink, ListLimits, Object, Volume,
        caching::{CachingVolume, Client, Confirmation, LockKind, LockPolicy, Stateless, StatelessCall, StatelessOpen},
        downcast, downcast_arc,
    },
};

use super::{CachedVolume, Result};
use crate::{
    CachedFile, Consistency,
    directory::{ListRequest, Reader},
    file::{Freshness, Needs, Retained},
    freshness::Operation,
    policy::SMALL_FILE_MAX,
};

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

    async fn read_at_source(
        &self,
        user: &Credentials,
        file: &Arc<dyn Object>,
        offset: u64,
        count: u32,
    ) -> Result<(bytes::Bytes, bool)> {
        let (file, range) = (downcast_arc::<CachedFile>(file)?, offset..offset.saturating_add(count.into()));
        let bytes = self.on(user, &file, pin!(self.0.data.read_uncached(user, &file, 0, range))).await?;
        let is_end = bytes.len() < count as usize;
        Ok((bytes, is_end))
    }

    async fn revalidate_to_lock(
        &self,
        user: &Credentials,
        file: &Arc<dyn Object>,
        kind: LockKind,
    ) -> Result<Option<Box<dyn OpenPin>>> {
        let file = downcast_arc(file)?;
        let operation = if kind == LockKind::Exclusive { Operation::Write } else { Operation::SharedLock };
        let (attributes, began) = (&self.0.attributes, Instant::now());
        let revalidation = async {
            if !attributes.needs_check(&file, operation) || attributes.check(user, &file, began).await?.is_none() {
                attributes.revalidate(user, &file, operation, began).await?;
            }
            Ok(())
        };
        match self.on(user, &file, revalidation).await {
            Err(SourceError::Stale) => Ok(Some(Box::new(Retained::new(file)))),
            validated => validated.map(|()| None),
        }
    }

    fn lock_policy(&self) -> LockPolicy {
        let policy = self.0.policy();
        let is_exact = matches!(policy.consistency, Consistency::CloseToOpen | Consistency::Strict);
        let has_other_writers = self.0.context.rank(Client::Writer) == Client::Writer;
        LockPolicy {
            needs_source: has_other_writers && (is_exact || self.0.client == Client::Writer),
            serves_stale: !policy.serve_stale.is_zero(),
        }
    }

    async fn revalidate_after(&self, user: &Credentials, object: &Arc<dyn Object>, horizon: Instant) -> Result<()> {
        if self.predates(&**object, horizon) {
            let file = downcast_arc(object)?;
            self.on(user, &file, self.0.attributes.revalidate(user, &file, Operation::Write, Instant::now())).await?;
        }
        Ok(())
    }

    fn predates(&self, object: &dyn Object, horizon: Instant) -> bool {
        // Under `strict`, every call asks anyway.
        self.0.policy().consistency != Consistency::Strict
            && downcast::<CachedFile>(object).is_ok_and(|file| file.state().predates(horizon))
    }

    fn checks_opens(&self) -> bool {
        self.0.policy().checks_opens
    }

    async fn open_directory(&self, user: &Credentials, dir: &Arc<dyn Object>, began: Instant) -> Result<()> {
        self.check(user, &downcast_arc(dir)?, self.0.directories.open_directory(), began).await.map(drop)
    }

    async fn lookup_for_client(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        name: &[u8],
    ) -> Result<Arc<dyn Object>> {
        let (dir, began, directories) = (downcast_arc(dir)?, Instant::now(), &self.0.directories);
        let needs_check = directories.lookup_needs_check(user, &dir, name);
        let needs = if needs_check { Needs::CHECK } else { Needs::NONE };
        let lookup = pin!(async {
            if needs_check
                && let Some((file, _)) = self.0.check_name(user, (&dir, name), false, began).await?
                && file.state().has_names()
            {
                return Ok(file);
            }
            self.0.lookup(user, &dir, name).await
        });
        let lookup = self.0.prefetcher.demand_name(user, (&dir, name), needs, lookup, |file| file);
        let file = self.or_stored_name(self.on(user, &dir, lookup).await, user, (&dir, name)).await?;
        if needs_check {
            file.marks.add_use(self.stat_needs());
        }
        Ok(file)
    }

    fn data_access_now(&self, user: &Credentials, file: &dyn Object) -> Option<AccessMask> {
        let access = |file: &CachedFile| self.0.attributes.access_now(user, file, Operation::Read, Instant::now());
        self.hit(Some(user), file, Needs::METADATA, access)?.ok()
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
        if (call == StatelessCall::GetAttr || file.state().is_valid_for_call(began))
            && let Some(checked) = self.check(user, &file, operation, began).await?
        {
            return self.on_open(user, &file, async { Ok(StatelessOpen::Validated((&checked).into())) }).await;
        }
        // The outcome of a mutation in flight could not be told from another machine's change.
        let may_be_misled = || {
            let state = file.state();
            self.0.client == Client::Writer
                && state.changing == 0
                && (by == Stateless::Cache || self.0.attributes.may_modify(user, &file, &state, began))
        };
        let revalidation = pin!(self.0.attributes.revalidate_attributes(user, &file, operation, began));
        let revalidation = self.0.prefetcher.demand(user, &file, Needs::ATTRIBUTES | Needs::FRESH, revalidation);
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

    async fn list_statelessly(
        &self,
        user: &Credentials,
        dir: &Arc<dyn Object>,
        by: Stateless,
        (cookie, limits): (u64, ListLimits),
        sink: EntrySink<'_>,
    ) -> Result<bool> {
        let reader = match by {
            Stateless::Nfs3 => self.0.directories.nfs3_reader(user),
            Stateless::Cache => Reader::Cache,
        };
        self.list(user, dir, ListRequest { cookie, limits, reader: Some(reader) }, sink).await
    }
}

//! The write intents that each kind of mutation acquires and releases.

use bytes::Bytes;
use forebay_coherence::{coherence::Route, intent::WriteIntent, messages::NameResolution};
use forebay_vfs::{
    ObjectId,
    remote::{
        Change, Changed, CreateResult, DirectoryChange, LookupOptions, LookupTarget, RequestContext, SourceCalls as _,
        WccData, Written,
        relink::{Entry, Known, Relink, Relinked},
    },
};
use futures_util::future::join_all;

use super::{ClusterSource, Result};
use crate::inheritance::{leaves_data, proposal};

impl ClusterSource {
    /// Sends a mutation to the source, under write intents for all objects that it affects.
    pub(super) async fn mutate_under_intents(&self, ctx: &RequestContext, change: Change<'_>) -> Result<Changed> {
        let mutation = self.direct.mutate(ctx, change.clone());
        match change {
            Change::Commit(file) => {
                let (reply, key) = (mutation.await, self.key(file));
                // COMMIT usually precedes a close, after which other clients read the file, so the shared intent ends now.
                self.writes.finish(key);
                // The file owner caches the attributes.
                if let (Ok(Changed::Committed(committed)), Route::Mine) = (&reply, self.coherence.route(key)) {
                    self.report([(file, &committed.attributes)]).await;
                }
                reply
            }
            // Sharing the write intent saves two round trips to the file owner for each WRITE.
            Change::Write { file, offset, data, stable }
                if matches!(self.coherence.route(self.key(file)), Route::At(_)) =>
            {
                let write = self.direct.write(ctx, file, offset, data, stable);
                let after = |reply: &Written| reply.changed.attributes.clone();
                self.writes
                    .change(self.key(file), || self.intent(file, Vec::new()), write, after)
                    .await
                    .map(Changed::Written)
            }
            _ => {
                let intents = self.intents(ctx, &change).await?;
                let reply = mutation.await;
                join_all(intents.into_iter().map(|intent| self.release(intent, &change, reply.as_ref().ok()))).await;
                if let Ok(Changed::Created(CreateResult { object, created: false, .. })) = &reply {
                    self.report([(&object.id, &object.attributes)]).await;
                }
                reply
            }
        }
    }

    async fn intents(&self, ctx: &RequestContext, change: &Change<'_>) -> Result<Vec<WriteIntent>> {
        Ok(match *change {
            Change::Relink { how, .. } => self.coherence.retry_on_ring_change(|| self.relink_intents(ctx, how)).await?,
            Change::Create { at, .. } | Change::Make { at, .. } => {
                vec![self.intent(at.0, vec![Bytes::copy_from_slice(at.1)]).await?]
            }
            Change::Write { file, .. }
            | Change::Commit(file)
            | Change::SetAttributes(file, _)
            | Change::Allocate { file, .. }
            | Change::SetAcl(file, _)
            | Change::Clone { to: (file, _), .. }
            | Change::Copy { to: (file, _), .. }
            | Change::SetXattr { file, .. }
            | Change::RemoveXattr(file, _) => vec![self.intent(file, Vec::new()).await?],
        })
    }

    /// Ends one of a mutation's intents. `reply` is `None` if the mutation has failed.
    async fn release(&self, intent: WriteIntent, change: &Change<'_>, reply: Option<&Changed>) {
        let wcc = reply.and_then(Changed::wcc);
        let is_data_unchanged = match change {
            Change::SetAttributes(_, set) => leaves_data(set),
            _ => matches!(change, Change::SetAcl(..) | Change::SetXattr { .. } | Change::RemoveXattr(..)),
        };
        match (change, wcc) {
            (Change::Relink { watched, .. }, Some(wcc)) if *watched == Some(intent.object()) => {
                let (may_end_later, release) = (intent.may_end_later(), self.release_unchanged(intent, wcc));
                if may_end_later { drop(tokio::spawn(release)) } else { release.await }
            }
            (Change::Relink { .. } | Change::Create { .. } | Change::Make { .. }, _) => {
                // With them, a directory's owner answers the next request without the source.
                let after = directory_change(change, reply, intent.object()).and_then(|it| it.attributes.clone());
                intent.end(after).await;
            }
            (_, Some(wcc)) if is_data_unchanged => self.release_unchanged(intent, wcc).await,
            // Released before the reply, because an OPEN that truncates the file may be granted a delegation next.
            _ => intent.release(wcc.map(|wcc| &wcc.attributes)).await,
        }
    }

    async fn relink_intents(&self, ctx: &RequestContext, how: Relink<'_>) -> Result<Vec<WriteIntent>> {
        let of_directory = |(dir, name)| self.intent(dir, vec![Bytes::copy_from_slice(name)]);
        match how {
            Relink::Rename { from, to, known } => self.rename_intents(ctx, from, to, known).await,
            Relink::Link { file, to } => Ok(vec![of_directory(to).await?, self.intent(file, Vec::new()).await?]),
            Relink::Remove { from, known } => {
                let directory = of_directory(from).await?;
                let file = self.intent_for_name(ctx, from, known, directory.names.first().copied()).await?;
                Ok([directory].into_iter().chain(file).collect())
            }
        }
    }

    /// Acquires a write intent for an object and for `names` in it. The local cache must already know of the mutation.
    async fn intent(&self, object: &ObjectId, names: Vec<Bytes>) -> Result<WriteIntent> {
        let cache_knows = true;
        self.coherence.acquire_intent(&self.name, (object, self.key(object)), names, cache_knows).await
    }

    /// Acquires a write intent for the object that a name resolves to: the one that the source will verify, or else according
    /// to the directory's owner, or else to the source.
    async fn intent_for_name(
        &self,
        ctx: &RequestContext,
        (dir, name): Entry<'_>,
        known: Known<'_>,
        resolved: Option<NameResolution>,
    ) -> Result<Option<WriteIntent>> {
        let object = match (known, resolved) {
            (Known::Is(&object), _) | (_, Some(NameResolution::Object(object))) => Some(object),
            (Known::MissingAt(_), _) | (_, Some(NameResolution::Missing)) => None,
            (_, Some(NameResolution::Unknown) | None) => {
                let target = LookupTarget::Name(*dir, Bytes::copy_from_slice(name));
                // If the name does not resolve, the mutation itself gets the error.
                self.direct
                    .lookup_attributes(ctx, &target, LookupOptions::default())
                    .await?
                    .object
                    .ok()
                    .map(|info| info.id)
            }
        };
        let Some(object) = object else { return Ok(None) };
        // The local cache knows only of the mutation of the directory.
        let (key, cache_knows) = (self.key(&object), false);
        self.coherence.acquire_intent(&self.name, (&object, key), Vec::new(), cache_knows).await.map(Some)
    }

    /// Acquires write intents for both directories and for the objects that the names resolve to.
    async fn rename_intents(
        &self,
        ctx: &RequestContext,
        (from, old): (&ObjectId, &[u8]),
        (to, new): (&ObjectId, &[u8]),
        known: [Known<'_>; 2],
    ) -> Result<Vec<WriteIntent>> {
        let (old_name, new_name) = (Bytes::copy_from_slice(old), Bytes::copy_from_slice(new));
        let mut intents = Vec::with_capacity(4);
        let (old_target, new_target);
        if from == to {
            let names = if old == new { vec![old_name] } else { vec![old_name, new_name] };
            let intent = self.intent(from, names).await?;
            (old_target, new_target) = (intent.names.first().copied(), intent.names.last().copied());
            intents.push(intent);
        } else {
            // All nodes acquire in key order, so that two renames cannot deadlock.
            let (first, second) = ((from, old_name, true), (to, new_name, false));
            let in_order = self.key(from) < self.key(to);
            let (first, second) = if in_order { (first, second) } else { (second, first) };
            let mut resolved = [None, None];
            for (dir, name, is_old) in [first, second] {
                let intent = self.intent(dir, vec![name]).await?;
                resolved[usize::from(!is_old)] = intent.names.first().copied();
                intents.push(intent);
            }
            [old_target, new_target] = resolved;
        }
        intents.extend(self.intent_for_name(ctx, (from, old), known[0], old_target).await?);
        intents.extend(self.intent_for_name(ctx, (to, new), known[1], new_target).await?);
        Ok(intents)
    }

    /// Releases the intent of a mutation that has left the object's data alone, and proposes that it is inherited.
    fn release_unchanged(&self, intent: WriteIntent, wcc: &WccData) -> impl Future<Output = ()> + use<> {
        let inheritance = proposal(self.key(intent.object()), wcc);
        let (coherence, export, after) = (self.coherence.clone(), self.name.clone(), wcc.attributes.clone());
        async move {
            if let Some(inheritance) = inheritance {
                coherence.propose_inheritance(&export, inheritance).await;
            }
            // A file that has lost its last link must look removed, not changed.
            intent.release(Some(&after).filter(|after| after.links > 0)).await;
        }
    }
}

/// What a mutation of names has done to `dir`, if that is one of its directories.
fn directory_change<'a>(
    change: &Change<'_>,
    reply: Option<&'a Changed>,
    dir: &ObjectId,
) -> Option<&'a DirectoryChange> {
    match (change, reply?) {
        (Change::Create { .. } | Change::Make { .. }, Changed::Created(created)) => Some(&created.directory),
        (Change::Relink { how, .. }, Changed::Relinked(Relinked { directories: (lost, gained), .. })) => match how {
            Relink::Link { to, .. } | Relink::Rename { to, .. } if to.0 == dir => Some(gained),
            Relink::Remove { from, .. } | Relink::Rename { from, .. } if from.0 == dir => Some(lost),
            _ => None,
        },
        _ => None,
    }
}

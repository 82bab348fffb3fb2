//! The write intents that each kind of mutation acquires and releases.

use bytes::Bytes;
use forebay_coherence::{intent::WriteIntent, messages::NameResolution};
use forebay_vfs::{
    FileAttributes, ObjectId,
    remote::{LookupOptions, LookupTarget, RequestContext, WccData},
};

use super::{ClusterSource, Result};
use crate::inheritance::proposal;

impl ClusterSource {
    /// Acquires a write intent for an object and for `names` in it. The local cache must already know of the mutation.
    pub(super) async fn intent(&self, object: &ObjectId, names: Vec<Bytes>) -> Result<WriteIntent> {
        let cache_knows = true;
        self.coherence.acquire_intent(&self.name, (object, self.key(object)), names, cache_knows).await
    }

    /// Acquires a write intent for the object that a name resolves to, according to `resolved` or else to the source.
    async fn intent_for_name(
        &self,
        ctx: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
        resolved: Option<NameResolution>,
    ) -> Result<Option<WriteIntent>> {
        let object = match resolved {
            Some(NameResolution::Object(resolved)) => Some(resolved),
            Some(NameResolution::Missing) => None,
            Some(NameResolution::Unknown) | None => {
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

    pub(super) async fn link_intents(&self, file: &ObjectId, dir: &ObjectId, name: &[u8]) -> Result<Vec<WriteIntent>> {
        let dir_intent = self.intent(dir, vec![Bytes::copy_from_slice(name)]).await?;
        Ok(vec![dir_intent, self.intent(file, Vec::new()).await?])
    }

    /// Acquires write intents for the directory and for the object that the name resolves to.
    pub(super) async fn remove_intents(
        &self,
        ctx: &RequestContext,
        dir: &ObjectId,
        name: &[u8],
    ) -> Result<Vec<WriteIntent>> {
        let dir_intent = self.intent(dir, vec![Bytes::copy_from_slice(name)]).await?;
        let file_intent = self.intent_for_name(ctx, dir, name, dir_intent.names.first().copied()).await?;
        Ok([Some(dir_intent), file_intent].into_iter().flatten().collect())
    }

    /// Acquires write intents for both directories and for the objects that the names resolve to.
    pub(super) async fn rename_intents(
        &self,
        ctx: &RequestContext,
        (from, old): (&ObjectId, &[u8]),
        (to, new): (&ObjectId, &[u8]),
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
        intents.extend(self.intent_for_name(ctx, from, old, old_target).await?);
        intents.extend(self.intent_for_name(ctx, to, new, new_target).await?);
        Ok(intents)
    }

    /// Runs a mutation of one object under a write intent.
    pub(super) async fn mutate<T>(
        &self,
        object: &ObjectId,
        mutation: impl Future<Output = Result<T>> + Send,
        after: impl FnOnce(&T) -> Option<FileAttributes>,
    ) -> Result<T> {
        let intent = self.intent(object, Vec::new()).await?;
        let reply = mutation.await;
        let attributes = reply.as_ref().ok().and_then(after);
        // Released before the reply, because an OPEN that truncates the file may be granted a delegation next.
        intent.release(attributes.as_ref()).await;
        reply
    }

    /// As [`ClusterSource::mutate`], for a mutation that leaves the object's data alone.
    pub(super) async fn mutate_attributes(
        &self,
        object: &ObjectId,
        mutation: impl Future<Output = Result<WccData>> + Send,
    ) -> Result<WccData> {
        let intent = self.intent(object, Vec::new()).await?;
        let reply = mutation.await;
        match &reply {
            Ok(wcc) => self.release_unchanged(intent, wcc).await,
            Err(_) => intent.release(None).await,
        }
        reply
    }

    /// Releases the intent of a mutation that has left the object's data alone, and proposes that it is inherited.
    pub(super) fn release_unchanged(&self, intent: WriteIntent, wcc: &WccData) -> impl Future<Output = ()> + use<> {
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

    /// Runs a mutation that creates a name, under a write intent for the directory and that name.
    pub(super) async fn mutate_name<T>(
        &self,
        dir: &ObjectId,
        name: &[u8],
        mutation: impl Future<Output = Result<T>> + Send,
    ) -> Result<T> {
        let intent = self.intent(dir, vec![Bytes::copy_from_slice(name)]).await?;
        let reply = mutation.await;
        intent.end().await;
        reply
    }
}

pub(super) async fn end_all(intents: impl IntoIterator<Item = WriteIntent>) {
    futures_util::future::join_all(intents.into_iter().map(WriteIntent::end)).await;
}

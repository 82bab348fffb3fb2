//! The part of [`RemoteSource`](forebay_vfs::remote::RemoteSource) that NFSv3 and NFSv4 have in common: flow control and
//! deadlines. Read-only calls have a deadline, except for fetches. Mutations have none.

use std::pin::pin;

use bytes::Bytes;
use forebay_vfs::{
    ObjectId, SourceError,
    remote::{
        Answer, LookupOptions, LookupTarget, Query, RequestContext,
        relink::{Entry, Known},
    },
};
use futures_util::{TryFutureExt as _, future::BoxFuture};

use crate::rpc::{flow::Transfer, supervision::Supervised};

pub(crate) type Reply<'a, T> = BoxFuture<'a, Result<T, SourceError>>;

/// A request with its result as a variant. Each is boxed by itself, so that none takes the space of the largest.
pub(crate) fn reply<'a, T, R: 'a>(
    request: impl Future<Output = Result<T, SourceError>> + Send + 'a,
    variant: fn(T) -> R,
) -> Reply<'a, R>
where
    T: 'a,
{
    Box::pin(request.map_ok(variant))
}

pub(crate) fn refusal<'a, R: Send + 'a>(error: SourceError) -> Reply<'a, R> {
    Box::pin(std::future::ready(Err(error)))
}

/// The client of one version of NFS.
pub(crate) trait Protocol: Sync {
    /// Sends a read-only request. A lookup piggybacks data only if `has_room`.
    fn send<'a>(&'a self, by: &'a RequestContext, query: &'a Query, has_room: bool) -> Reply<'a, Answer>;
}

/// The options of a lookup for which the flow may have no room.
pub(crate) fn affordable(want: LookupOptions, has_room: bool) -> LookupOptions {
    LookupOptions { read: if has_room { want.read } else { 0 }, ..want }
}

pub(crate) async fn query(
    source: &impl Protocol,
    connection: &impl Supervised,
    by: &RequestContext,
    query: &Query,
) -> Result<Answer, SourceError> {
    let (flow, (bytes, _)) = (connection.flow(), query.wanted_data());
    if let Query::Read { file, offset, is_fetch, .. } = *query {
        // The deadline begins when the READ is sent.
        let read = pin!(async {
            let read = source.send(by, query, true);
            if is_fetch { connection.with_watchdog(read).await } else { connection.with_deadline(read).await }
        });
        let transfer = Transfer { file: Some(file), offset, bytes, purpose: by.purpose };
        return flow.read(transfer, read, Answer::data_bytes).await;
    }
    let share = (bytes > 0).then(|| flow.try_piggyback(bytes, by.purpose)).flatten();
    let request = pin!(connection.with_deadline(source.send(by, query, share.is_some())));
    match share {
        Some(share) => share.run(request, Answer::data_bytes).await,
        None => request.await,
    }
}

/// The object that a name resolves to before a mutation, which reports any error but an outage itself.
pub(crate) async fn resolve_name(
    source: &impl Protocol,
    by: &RequestContext,
    (dir, name): Entry<'_>,
    known: Known<'_>,
) -> Result<Option<ObjectId>, SourceError> {
    if known != Known::Nothing {
        return Ok(known.object().copied());
    }
    let lookup = Query::Lookup(LookupTarget::Name(*dir, Bytes::copy_from_slice(name)), LookupOptions::default());
    let found = match source.send(by, &lookup, false).await {
        Ok(Answer::Lookup(result)) => result.object,
        other => Err(other.err().unwrap_or(SourceError::UNSUPPORTED)),
    };
    match found {
        Err(SourceError::Unavailable) => Err(SourceError::Unavailable),
        found => Ok(found.ok().map(|object| object.id)),
    }
}

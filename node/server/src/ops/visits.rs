//! Tells from a client's [earlier calls](crate::state::visits) what it needs an answer for.

use std::{ops::Range, time::Instant};

use forebay_proto::nfs4::{Stateid, ops::read::ReadArgs};
use forebay_vfs::volume::{Call, Use};

use super::Context;
use crate::{files::ExportObject, state::visits::Key};

/// `None` if the policy does not tell the uses apart, or the caller is another Forebay over NFSv3, which makes its own checks.
#[inline]
fn key(cx: &Context<'_>, node: &ExportObject) -> Option<Key> {
    const HASHER: ahash::RandomState = ahash::RandomState::with_seeds(1, 2, 3, 4);
    node.checking_cache()?;
    let machine = cx.caller.machine();
    let host = || (!machine.is_cache()).then(|| HASHER.hash_one((cx.caller.address, machine.name_digest())));
    Some((cx.peer.client().map(|client| client.id.0).or_else(host)?, node.key()))
}

/// Records that the caller has asked for an object. NFSv3 has no OPEN, so that counts as one.
pub(crate) fn on_ask(cx: &Context<'_>, node: &ExportObject) {
    on_open(cx, node, || cx.peer.is_nfs3());
}

/// Records an open. If it `is_first`, the client has no other whose reads it may repeat.
pub(super) fn on_open(cx: &Context<'_>, node: &ExportObject, is_first: impl FnOnce() -> bool) {
    if let Some(key) = key(cx, node) {
        cx.server.visits.begin(key, (cx.began, Instant::now()), is_first());
    }
}

/// Records that a creation has brought its directory's attributes. An NFSv3 client reads the default ACL before the next one.
pub(crate) fn on_create_in(cx: &Context<'_>, dir: &ExportObject) {
    if let Some(key) = key(cx, dir) {
        cx.server.visits.answer(key, Instant::now());
    }
}

/// A pNFS data server sees no opens, and takes a client's first READ for one.
pub(crate) fn on_read_by_layout(cx: &Context<'_>, node: &ExportObject) {
    if let Some(key) = key(cx, node) {
        cx.server.visits.begin_if_unknown(key, cx.began);
    }
}

/// The call for an object's permissions, ACL or extended attributes.
pub(crate) fn inquiry(cx: &Context<'_>, node: &ExportObject) -> Call {
    let is_opening = || key(cx, node).is_some_and(|key| cx.server.visits.is_opening(key, cx.began));
    cx.call(if cx.is_accompanying || is_opening() { Use::Attributes } else { Use::Ask })
}

/// When the caller opened the directory that it lists after `cookie`.
pub(super) fn opened(cx: &Context<'_>, dir: &ExportObject, cookie: u64) -> Instant {
    key(cx, dir).map_or(cx.began, |key| cx.server.visits.list(key, cx.began, cookie == 0))
}

/// A READ in progress.
pub(super) struct Reading {
    pub(super) call: Call,
    /// `None` if there is nothing to record.
    range: Option<(Key, Range<u64>)>,
}

impl Reading {
    #[inline]
    pub(super) fn begin(cx: &Context<'_>, node: &ExportObject, args: &ReadArgs) -> Self {
        let has_open = cx.peer.is_nfs3() || !matches!(args.stateid, Stateid::ANONYMOUS | Stateid::READ_BYPASS);
        let range = args.offset..args.offset.saturating_add(args.count.into());
        let key = key(cx, node).filter(|_| has_open && !range.is_empty());
        let (is_repeated, opened) = key.map_or((false, None), |key| cx.server.visits.before_read(key, &range));
        let call = Call { opened, ..cx.call(if is_repeated { Use::Reread } else { Use::Data }) };
        Self { call, range: key.map(|key| (key, range)) }
    }

    /// Records what the client gets. At the end of the file, it has learnt about all of its range.
    #[inline]
    pub(super) fn end(self, cx: &Context<'_>, length: usize, eof: bool) {
        if let Some((key, range)) = self.range {
            cx.server.visits.add_read(key, if eof { range } else { range.start..range.start + length as u64 });
        }
    }
}

//! Keeps an open that was answered from recent attributes from reading two versions of its file.
//!
//! The cache [confirms](Confirmation) such an OPEN in the background. If the source had another version, the open's reads
//! fail with STALE.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use forebay_proto::nfs4::{Stateid, Status};
use forebay_vfs::{Credentials, volume::caching::Confirmation};

use super::Context;
use crate::files::ExportObject;

/// Starts to confirm an OPEN for reading, if it needs that.
pub(super) fn begin(cx: &Context<'_>, node: &ExportObject, user: &Credentials) -> Option<Arc<dyn Confirmation>> {
    let confirmation = node.volume().as_cache()?.confirm_open(user, &node.file, cx.began)?;
    cx.server.confirms_opens.store(true, Relaxed);
    Some(confirmation)
}

fn of(cx: &Context<'_>, node: &ExportObject, stateid: &Stateid) -> Option<Arc<dyn Confirmation>> {
    let key = cx.server.confirms_opens.load(Relaxed).then(|| node.key())?;
    cx.server.files.of(key).confirmation(key, cx.client().ok()?.id, &cx.stateid(stateid).ok()?)
}

/// Whether data that has just been read may be returned without [`wait`].
pub(super) fn admits_data(cx: &Context<'_>, node: &ExportObject, stateid: &Stateid) -> bool {
    of(cx, node, stateid).is_none_or(|confirmation| confirmation.admits_data())
}

/// Waits until the open is confirmed.
pub(super) async fn wait(cx: &Context<'_>, node: &ExportObject, stateid: &Stateid) -> Result<(), Status> {
    match of(cx, node, stateid) {
        Some(confirmation) if confirmation.is_refuted().await => Err(Status::Stale),
        _ => Ok(()),
    }
}

/// Checks that data which has just been read is of the version that the OPEN described.
pub(super) async fn check_data(cx: &Context<'_>, node: &ExportObject, stateid: &Stateid) -> Result<(), Status> {
    if admits_data(cx, node, stateid) { Ok(()) } else { wait(cx, node, stateid).await }
}

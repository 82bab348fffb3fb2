//! Confirms an OPEN of a partly cached file that was answered from attributes of the last second.
//!
//! The client reads by the size that it was given, and the source has only its current version. If that differs, the
//! reads of this open fail. A change after the confirmation is a concurrent write, as on any mount.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Instant,
};

use async_trait::async_trait;
use forebay_vfs::{
    Credentials,
    volume::caching::{Confirmation, DataVersion},
};

use super::DataCache;
use crate::{
    CachedFile, Consistency,
    freshness::Verdict,
    single_flight::{self, Flight},
};

#[derive(Debug)]
struct UnconfirmedOpen {
    file: Arc<CachedFile>,
    given: DataVersion,
    /// Whether the source has other data. Without its answer, no read can fetch any.
    refuted: Flight<bool>,
    has_served: AtomicBool,
}

impl UnconfirmedOpen {
    /// `None` while the source has not answered.
    fn outcome(&self) -> Option<bool> {
        futures_util::FutureExt::now_or_never(self.refuted.clone()).map(|refuted| refuted == Ok(true))
    }
}

#[async_trait]
impl Confirmation for UnconfirmedOpen {
    fn admits_data(&self) -> bool {
        if let Some(refuted) = self.refuted.peek() {
            return *refuted != Ok(true);
        }
        // A fetch that meets another version replaces or invalidates the entry before it returns.
        let is_admitted = self.outcome().map(|is_refuted| !is_refuted).unwrap_or_else(|| {
            let state = self.file.state();
            state.asked.is_some() && DataVersion::from(&state.attributes) == self.given
        });
        self.has_served.fetch_or(is_admitted, Relaxed);
        is_admitted
    }

    async fn is_refuted(&self) -> bool {
        let is_refuted = self.refuted.clone().await == Ok(true);
        self.has_served.store(false, Relaxed);
        is_refuted
    }

    fn may_mix(&self) -> bool {
        self.has_served.load(Relaxed) && self.outcome() != Some(false)
    }
}

impl DataCache {
    /// Starts the confirmation of an OPEN that `began` then, unless it needs none.
    pub(crate) fn confirm_open(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        began: Instant,
    ) -> Option<Arc<dyn Confirmation>> {
        if self.context.policy().consistency != Consistency::Scratch {
            return None;
        }
        let given = {
            let state = file.state();
            // The file owner's reply to this OPEN is backdated, but was exact.
            let is_due = state.requested_at().is_some_and(|requested_at| requested_at < began)
                && self.attributes.verdict(file, &state, self.open(file, &state), began) == Verdict::ServeAndConfirm;
            is_due.then(|| DataVersion::from(&state.attributes))?
        };
        let (this, user, opened) = (self.clone(), user.clone(), file.clone());
        let refuted = single_flight::spawn(async move {
            let validated = this.revalidate_exactly_for_open(&user, &opened, began).await?;
            Ok(validated
                .map_or_else(|| DataVersion::from(&opened.state().attributes), |it| DataVersion::from(&it.attributes))
                != given)
        });
        Some(Arc::new(UnconfirmedOpen { file: file.clone(), given, refuted, has_served: AtomicBool::new(false) }))
    }
}

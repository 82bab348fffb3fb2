//! Attributes and rights: from what is known, or by one question that all who ask share.

use std::{sync::Arc, time::Instant};

use forebay_telemetry::trace;
use forebay_vfs::{Credentials, FileAttributes, FileKind, SourceError, remote::AttributeSource, volume::Looked};
use futures_util::FutureExt;

use super::{
    AccessMask, CachedFile, CachedSource, Flight, Need, Place, Want, digest,
    file::{Stamp, State},
    for_client,
    policy::SMALL,
};

impl CachedSource {
    /// Attributes, if what is known is fresh enough.
    pub fn attributes_now(&self, file: &CachedFile) -> Option<FileAttributes> {
        let now = Instant::now();
        let state = file.state();
        let fresh = !state.gone && self.holds(file, &state, Need::Window, now);
        fresh.then(|| self.to_tell(&state, state.attributes.clone()))
    }

    /// Attributes that the source told since then, as after a WRITE: right for a call that began before, also where they
    /// may not be believed any longer.
    pub fn attributes_since(&self, file: &CachedFile, began: Instant) -> Option<FileAttributes> {
        let state = file.state();
        let is_since = !state.gone && state.asked.is_some_and(|asked| asked >= began);
        is_since.then(|| self.to_tell(&state, state.attributes.clone()))
    }

    /// What clients are told of an object. They judge by the change attribute whether what they have of it still holds:
    /// while another change may leave it as it is, it is another than the one that is told afterwards.
    pub(super) fn to_tell(&self, state: &State, told: FileAttributes) -> FileAttributes {
        /// Half of the shortest tick: what is told of one is never told of another.
        const OFFSETS: u64 = 500_000;
        if !self.stamps_changes || state.version.is_stable() {
            return told;
        }
        FileAttributes { change: told.change.wrapping_add(1 + state.content() % (OFFSETS - 1)), ..told }
    }

    pub async fn attributes(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
    ) -> Result<FileAttributes, SourceError> {
        let told = self.refresh(user, file, Need::Window).await?;
        Ok(self.to_tell(&file.state(), told))
    }

    /// Attributes as fresh as needed: from what is known, from a question under way, or by a new one.
    pub(super) async fn refresh(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        need: Need,
    ) -> Result<FileAttributes, SourceError> {
        self.refresh_or_stale(user, file, need).await.map(|(attributes, _)| attributes)
    }

    /// As [`CachedSource::refresh`], and whether the attributes may be stale because the source cannot be reached.
    pub(super) async fn refresh_or_stale(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
        need: Need,
    ) -> Result<(FileAttributes, bool), SourceError> {
        let began = Instant::now();
        let mut may_join = true;
        loop {
            let (flight, joined) = {
                let mut state = file.state();
                if state.gone {
                    return Err(SourceError::Stale);
                }
                if self.holds(file, &state, need, began) {
                    return Ok((state.attributes.clone(), false));
                }
                // An answer on its way is as good as one that came, if its question was asked late enough.
                let is_late_enough = |asked| may_join && state.would_be_fresh(asked, &self.policy(), need, began);
                match state.flight().filter(|(asked, _)| is_late_enough(*asked)).cloned() {
                    Some((_, flight)) => (flight, true),
                    None => {
                        let flight = self.ask(user, file, need, began);
                        state.set_flight(Some((began, flight.clone())));
                        (flight, false)
                    }
                }
            };
            if may_join {
                self.counters.revalidations.increment(1);
            }
            match flight.await {
                // In a cluster what it tells may have been taken back on its way.
                Ok(_) if joined && self.shared.is_some() => may_join = false,
                Ok(attributes) => return Ok((attributes, false)),
                error => return self.or_stale(file, error).map(|attributes| (attributes, true)),
            }
        }
    }

    /// An answer, or if the source cannot be reached what was known, where the policy allows that.
    pub(super) fn or_stale(
        &self,
        file: &CachedFile,
        answer: Result<FileAttributes, SourceError>,
    ) -> Result<FileAttributes, SourceError> {
        if answer == Err(SourceError::Unavailable) {
            let state = file.state();
            if self.may_serve_stale(file, &state) {
                self.counters.stale.increment(1);
                return Ok(state.attributes.clone());
            }
        }
        answer
    }

    /// A question that goes on whoever stops waiting for it.
    fn ask(self: &Arc<Self>, user: &Credentials, file: &Arc<CachedFile>, need: Need, began: Instant) -> Flight {
        let (source, file, by) = (self.clone(), file.clone(), for_client(user));
        let asking = tokio::spawn(trace::carry(async move {
            let asked = source.asking();
            let want = Want { open: need == Need::Open, ..Want::default() };
            let seen = source.remote.lookup_attributes(&by, &Place::Object(file.id()), want).await;
            let seen = seen.and_then(|seen| seen.object).map(|seen| (seen.attributes, seen.attributes_from));
            let (answer, told_by) = match seen {
                Ok((attributes, told_by)) => (Ok(attributes), told_by),
                Err(error) => (Err(error), AttributeSource::Source),
            };
            let mut state = file.state();
            // Only its own: another may have been begun since a change of ours.
            if state.flight().is_some_and(|(known, _)| *known == began) {
                state.set_flight(None);
            }
            match &answer {
                Ok(attributes) if attributes.kind != file.kind() => {
                    state.gone = true;
                    return Err(SourceError::Stale);
                }
                Ok(attributes) => {
                    source.observe(&file, &mut state, (attributes, asked), &told_by);
                }
                Err(SourceError::Stale | SourceError::BadHandle) => state.gone = true,
                Err(_) => {}
            }
            answer
        }));
        asking.map(|joined| joined.unwrap_or(Err(SourceError::Unavailable))).boxed().shared()
    }

    /// Rights that were asked for since then are believed: they age as attributes do that do not change.
    pub(super) fn rights_since(&self, file: &CachedFile, now: Instant) -> Stamp {
        now.checked_sub(self.policy().longest_window(file.kind())).map_or(Stamp::NEVER, Stamp::at)
    }

    /// What a user may do, if it is known.
    pub fn access_now(&self, user: &Credentials, file: &CachedFile) -> Option<AccessMask> {
        self.with_access(user, file, |may, _| may)
    }

    /// The same, and what [`CachedSource::attributes_now`] tells.
    pub(super) fn look_now(&self, user: &Credentials, file: &CachedFile) -> Option<Looked> {
        self.with_access(user, file, |may, state| Looked {
            may,
            attributes: Some(self.to_tell(state, state.attributes.clone())),
        })
    }

    fn with_access<T>(
        &self,
        user: &Credentials,
        file: &CachedFile,
        tell: impl FnOnce(AccessMask, &State) -> T,
    ) -> Option<T> {
        let now = Instant::now();
        let state = file.state();
        if state.gone || !self.holds(file, &state, Need::Window, now) {
            return None;
        }
        Some(tell(state.rights(digest(user), self.rights_since(file, now))?, &state))
    }

    /// As [`CachedSource::attributes_since`]: what a user may do.
    pub fn access_since(&self, user: &Credentials, file: &CachedFile, began: Instant) -> Option<AccessMask> {
        let state = file.state();
        let is_since = !state.gone && state.asked.is_some_and(|asked| asked >= began);
        if is_since { state.rights(digest(user), self.rights_since(file, Instant::now())) } else { None }
    }

    /// What a user may do: the source's own answer.
    pub async fn access(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
    ) -> Result<AccessMask, SourceError> {
        if let Some(mask) = self.access_now(user, file) {
            return Ok(mask);
        }
        let asked = self.asking();
        let seen =
            self.lookup_attributes(user, Place::Object(file.id()), Want { access: true, ..Want::default() }).await;
        let seen = match seen {
            Err(SourceError::Unavailable) => {
                let state = file.state();
                let known = state.rights(digest(user), Stamp::NEVER).filter(|_| self.may_serve_stale(file, &state));
                return known.ok_or(SourceError::Unavailable);
            }
            Err(error) => return Err(self.lost(file, error)),
            Ok(seen) => seen,
        };
        self.admit_seen(user, &seen, Some(file), asked).await;
        seen.access.ok_or(SourceError::UNSUPPORTED)
    }

    /// Notes that an object is no more, if that is what the error says.
    pub(super) fn lost(&self, file: &CachedFile, error: SourceError) -> SourceError {
        if matches!(error, SourceError::Stale | SourceError::BadHandle) {
            file.state().gone = true;
        }
        error
    }

    /// An object is about to be opened: what an OPEN must see is seen, and what it needs comes along.
    pub async fn refresh_to_open(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
    ) -> Result<(), SourceError> {
        self.walk_to(user, file).await;
        self.refresh_opened(user, file).await
    }

    /// As [`CachedSource::refresh_to_open`], where the walk is known of.
    pub(super) async fn refresh_opened(
        self: &Arc<Self>,
        user: &Credentials,
        file: &Arc<CachedFile>,
    ) -> Result<(), SourceError> {
        let now = Instant::now();
        let (fresh, known, read) = {
            let state = file.state();
            if state.gone {
                return Err(SourceError::Stale);
            }
            let fresh = self.holds(file, &state, Need::Open, now);
            let known = state.rights(digest(user), self.rights_since(file, now)).is_some();
            (fresh, known, self.worth_reading(file, &state))
        };
        if fresh && known && read == 0 {
            return Ok(());
        }
        if !fresh && known && read == 0 {
            return self.refresh(user, file, Need::Open).await.map(drop);
        }
        let asked = self.asking();
        match self.lookup_attributes(user, Place::Object(file.id()), Want { access: true, read, open: true }).await {
            Ok(seen) => {
                self.admit_seen(user, &seen, Some(file), asked).await;
                Ok(())
            }
            Err(SourceError::Unavailable) => self.or_stale(file, Err(SourceError::Unavailable)).map(drop),
            Err(error) => Err(self.lost(file, error)),
        }
    }

    /// How much of a file should come along with the answer to an OPEN: all of a small one that is not here.
    pub(super) fn worth_reading(&self, file: &CachedFile, state: &State) -> u32 {
        let size = state.attributes.size;
        let small = file.kind() == FileKind::Regular && (1..=SMALL).contains(&size) && state.changing == 0;
        if small && !self.has_chunk(file, state.content(), 0) { u32::try_from(size).unwrap_or(0) } else { 0 }
    }
}

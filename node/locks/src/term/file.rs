//! The keeper's calls for one file. They take turns, so that a lock is never lowered between its raise and its commit.

use std::time::Duration;

use forebay_meta::state::{Clearance, FileKey, Mirror, Opener, Pieces, Range, SourceChange, SourceFile, Span};
use forebay_proto::nfs4::Status;
use forebay_vfs::{
    Credentials, SourceHandle,
    locks::{LockError, LockedFile, Locker, Other, RangeLock},
};
use tokio::{sync::OwnedMutexGuard, time::Instant};

use super::Term;
use crate::{TICK, Target};

/// How long a file stays open after its last lock, because programs lock the same file again.
const LINGER: Duration = Duration::from_secs(3);
/// A foreign lock is tested at a tenth of the time for which it has been awaited, and at least this often.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// A release that the source refuses is repeated this often, at doubling intervals. The rest ends with the lock client.
const RELEASE_RETRIES: u32 = 10;

pub(crate) fn to_lock(Span { range: Range { first, last }, exclusive }: Span) -> RangeLock {
    RangeLock { first, last, exclusive }
}

pub(crate) fn to_span(RangeLock { first, last, exclusive }: RangeLock) -> Span {
    Span { range: Range { first, last }, exclusive }
}

/// Whether the source no longer has the state that a call has named.
fn is_gone(error: LockError) -> bool {
    use Status::{AdminRevoked, BadStateid, Expired, OpenMode, StaleStateid};
    matches!(error, LockError::Status(AdminRevoked | BadStateid | Expired | OpenMode | StaleStateid))
}

/// What the source has of a file.
pub(crate) struct AtSource {
    openers: [Option<Opener>; 2],
    open: Option<Other>,
    lock: Option<Other>,
    /// The source has at most these locks.
    ranges: Pieces,
    /// When the stateids were last known to be valid. `None`: they are those of an earlier term.
    verified: Option<Instant>,
    used: Instant,
    /// Since when foreign locks are awaited, and when they are tested next.
    polling: Option<(Instant, Instant)>,
    /// How often in a row the source has refused a release, and when that is repeated.
    refused: Option<(u32, Instant)>,
}

impl Default for AtSource {
    fn default() -> Self {
        let ((openers, open, lock, ranges, polling, refused), now) = (Default::default(), Instant::now());
        Self { openers, open, lock, ranges, verified: Some(now), used: now, polling, refused }
    }
}

impl AtSource {
    /// An earlier term may have left any lock behind.
    pub(crate) fn inherited(mirror: &Mirror) -> Self {
        let (open, lock) = mirror.file.stateids.unzip();
        let ranges = Pieces::of(Span { range: Range::ALL, exclusive: true });
        let openers = if open.is_some() { mirror.file.openers.clone() } else { Default::default() };
        Self { openers, open, lock, ranges, verified: None, ..Self::default() }
    }

    fn is_doubtful(&self, doubted: Option<Instant>) -> bool {
        self.verified.is_none() || self.verified < doubted
    }

    /// Whether [`Turn::tend`] has work. `doubted`: when the server has last reported revoked state.
    pub(crate) fn is_due(&self, mirror: &Mirror, doubted: Option<Instant>) -> bool {
        let is_polling = !mirror.foreign.is_empty();
        let is_due = self.is_doubtful(doubted)
            || self.ranges != mirror.held
            || is_polling && self.polling.is_none_or(|(_, next)| next <= Instant::now())
            || !is_polling && mirror.held.is_empty() && self.used.elapsed() >= LINGER;
        is_due && self.refused.is_none_or(|(_, next)| next <= Instant::now())
    }

    /// Takes the outcome of a release. An error: it must be repeated.
    fn released(&mut self, outcome: Result<(), LockError>) -> Result<(), LockError> {
        let count = self.refused.map_or(0, |(count, _)| count);
        match outcome {
            Ok(()) => self.refused = None,
            Err(LockError::Lost) => return outcome,
            Err(error) if is_gone(error) || count == RELEASE_RETRIES => {}
            Err(_) => {
                self.refused = Some((count + 1, Instant::now() + TICK * (1 << count)));
                return outcome;
            }
        }
        Ok(())
    }
}

pub(crate) struct Turn<'a> {
    pub(crate) term: &'a Term,
    pub(crate) key: FileKey,
    pub(crate) file: OwnedMutexGuard<AtSource>,
}

impl Turn<'_> {
    fn read<T>(&self, read: impl FnOnce(&Mirror) -> T) -> Option<T> {
        self.term.node.read(|state| state.locks.mirror(self.key).map(read))
    }

    fn row(&self) -> Option<SourceFile> {
        self.read(|mirror| mirror.file.clone())
    }

    /// The file, for a call by one who has opened it, if possible for this lock type.
    fn as_opener(&self, row: &SourceFile, exclusive: bool) -> Result<LockedFile, LockError> {
        let index = usize::from(exclusive);
        let opener =
            [index, 1 - index].into_iter().find_map(|it| self.file.openers[it].as_ref().or(row.openers[it].as_ref()));
        let (Opener { uid, gid, groups }, handle) =
            opener.zip(SourceHandle::new(&row.handle.0)).ok_or(LockError::Status(Status::BadHandle))?;
        let user = Credentials::new(*uid, *gid, groups.as_slice());
        Ok(LockedFile { handle, owner: self.key.to_u128(), user })
    }

    fn with_stateids(&self, row: SourceFile) -> SourceFile {
        SourceFile { openers: self.file.openers.clone(), stateids: self.file.open.zip(self.file.lock), ..row }
    }

    async fn open(&mut self, file: &LockedFile, to_write: bool, is_reclaim: bool) -> Result<(), LockError> {
        if self.file.openers[usize::from(to_write)].is_none() {
            let stateid = self.term.session.open(file, to_write, is_reclaim).await?;
            // Another stateid shows that the source has dropped the first, with its locks.
            if self.file.open.is_some_and(|open| open != stateid) {
                let _ = self.term.session.close(file, stateid).await;
                return Err(LockError::Status(Status::Expired));
            }
            let Credentials { uid, gid, ref groups, .. } = file.user;
            self.file.open = Some(stateid);
            self.file.openers[usize::from(to_write)] = Some(Opener { uid, gid, groups: groups.to_vec() });
        }
        Ok(())
    }

    async fn lock(&mut self, file: &LockedFile, span: Span, is_reclaim: bool) -> Result<(), LockError> {
        self.open(file, span.exclusive, is_reclaim).await?;
        let locker = self.file.lock.map(Locker::Lock).or(self.file.open.map(Locker::Open)).ok_or(LockError::Lost)?;
        self.file.lock = Some(self.term.session.lock(file, locker, to_lock(span), is_reclaim).await?);
        self.file.ranges.set(span.range, Some(span.exclusive));
        Ok(())
    }

    /// Locks a range at the source. `excludes`: the client wants an exclusive lock, whatever the source holds for it.
    /// `None`: try again.
    pub(crate) async fn raise(
        &mut self,
        target: &Target,
        mut span: Span,
        excludes: bool,
    ) -> Result<Option<Clearance>, LockError> {
        // After a restore, the source has the locks that other clients will reclaim.
        if !self.term.node.read(|state| state.awaits_restored_locks()) {
            self.recover().await?;
        }
        let mut raised = self.try_raise(target, span).await;
        // NFSv3 clients may lock exclusively what they can only read.
        if span.exclusive && matches!(raised, Err(LockError::Status(Status::Access | Status::Perm | Status::Rofs))) {
            span.exclusive = false;
            raised = self.try_raise(target, span).await;
        }
        if raised.is_ok() && excludes && !span.exclusive {
            let foreign = self.term.test(target, self.key, Span { exclusive: true, ..span }).await?;
            raised = foreign.map_or(raised, |foreign| Err(LockError::Denied(to_lock(foreign))));
        }
        self.file.used = Instant::now();
        match raised {
            Ok(row) => Ok(Some(Clearance::Raised(span, self.with_stateids(row)))),
            Err(LockError::Denied(held)) => Ok(Some(Clearance::Foreign(to_span(held)))),
            Err(error) if is_gone(error) => self.remove(error).await.map(|()| None),
            Err(error) => Err(error),
        }
    }

    async fn try_raise(&mut self, target: &Target, span: Span) -> Result<SourceFile, LockError> {
        let file = LockedFile { handle: target.handle, owner: self.key.to_u128(), user: target.user.clone() };
        let row = match self.row().filter(|_| self.file.lock.is_some()) {
            Some(row) => row,
            None => {
                let (Credentials { uid, gid, groups, .. }, mut openers) = (&target.user, self.file.openers.clone());
                openers[usize::from(span.exclusive)].get_or_insert(Opener {
                    uid: *uid,
                    gid: *gid,
                    groups: groups.to_vec(),
                });
                let (server, handle) = (self.term.name.clone(), target.handle.as_bytes().into());
                let row = SourceFile { server, handle, openers, attempt: span, stateids: None };
                if self.row().as_ref() != Some(&row) {
                    self.term.commit(SourceChange::Put(self.key, row.clone())).await?;
                }
                row
            }
        };
        // A shared lock would downgrade an exclusive one before the table has.
        let mut wanted = Pieces::of(span);
        let held = self.read(|mirror| mirror.held.within(span.range).collect::<Vec<_>>()).unwrap_or_default();
        held.iter()
            .filter(|held| held.exclusive && !span.exclusive)
            .for_each(|held| drop(wanted.set(held.range, None)));
        self.term.destroy_retired().await?;
        if wanted.is_empty() {
            self.open(&file, false, false).await?;
            self.verify_stateid().await?;
        }
        for part in wanted.spans() {
            self.lock(&file, part, false).await?;
        }
        Ok(row)
    }

    async fn verify_stateid(&self) -> Result<(), LockError> {
        match self.file.lock {
            Some(stateid) => self.term.session.verify(stateid).await,
            None => Ok(()),
        }
    }

    /// Makes the source release what the table does not need of a range.
    pub(crate) async fn settle(&mut self, within: Range) -> Result<(), LockError> {
        let Some((row, stateid)) = self.row().zip(self.file.lock) else { return Ok(()) };
        let excess = self.read(|mirror| self.file.ranges.excess(&mirror.held, within)).unwrap_or_default();
        if excess.is_empty()
            || self.term.node.read(|state| state.awaits_restored_locks()) && self.file.verified.is_none()
        {
            return Ok(());
        }
        // The replica has retired sessions no later than it has shown the excess.
        self.term.destroy_retired().await?;
        self.file.used = Instant::now();
        for (range, kept) in excess {
            let (file, lock) = (self.as_opener(&row, false)?, to_lock(Span { range, exclusive: false }));
            let lowered = match kept {
                Some(_) => self.lock(&file, to_span(lock), false).await,
                None => self.term.session.unlock(&file, stateid, lock).await,
            };
            self.file.released(lowered)?;
            match lowered {
                Ok(()) => {}
                Err(error) if is_gone(error) => return self.remove(error).await,
                // The remaining locks stay valid, and the rest ends with the CLOSE.
                Err(error) => tracing::warn!(source = self.term.name, %error, "the source refuses to release a lock"),
            }
            self.file.ranges.set(range, kept);
        }
        Ok(())
    }

    /// Finds out whether the source still has the file's locks, and revokes them if not.
    pub(crate) async fn verify(&mut self) -> Result<(), LockError> {
        match self.verify_stateid().await {
            Err(error) if is_gone(error) => self.remove(error).await,
            verified => verified,
        }
    }

    /// Finishes what an earlier term has left.
    async fn recover(&mut self) -> Result<(), LockError> {
        let Some(row) = self.row().filter(|_| self.file.verified.is_none()) else { return Ok(()) };
        if self.file.lock.is_none() {
            match self.lock(&self.as_opener(&row, row.attempt.exclusive)?, row.attempt, false).await {
                Err(LockError::Lost) => return Err(LockError::Lost),
                Ok(()) => drop(self.term.commit(SourceChange::Put(self.key, self.with_stateids(row))).await?),
                // The earlier request was not granted either.
                Err(_) => self.file.ranges = Pieces::default(),
            }
        }
        self.verify().await?;
        self.settle(Range::ALL).await?;
        self.file.verified = Some(Instant::now());
        Ok(())
    }

    /// Reclaims the file's locks if the server has restarted. They are never requested again, since others may have had them.
    pub(crate) async fn reclaim(&mut self) -> Result<(), LockError> {
        let lost = self.read(|mirror| (mirror.file.clone(), mirror.held.clone())).filter(|_| self.file.lock.is_none());
        let Some((row, held)) = lost.filter(|(_, held)| !held.is_empty()) else { return Ok(()) };
        let mut reclaimed = Ok(());
        for to_write in [false, true].into_iter().filter(|it| row.openers[usize::from(*it)].is_some()) {
            let opened = self.open(&self.as_opener(&row, to_write)?, to_write, true).await;
            // An access that no lock needs may have been withdrawn.
            if opened == Err(LockError::Lost) || held.spans().any(|span| span.exclusive == to_write) {
                reclaimed = reclaimed.and(opened);
            }
        }
        for span in held.spans() {
            if reclaimed.is_ok() {
                reclaimed = self.lock(&self.as_opener(&row, span.exclusive)?, span, true).await;
            }
        }
        match reclaimed {
            Ok(()) => self.term.commit(SourceChange::Put(self.key, self.with_stateids(row))).await.map(drop),
            Err(LockError::Lost) => Err(LockError::Lost),
            Err(error) => self.remove(error).await,
        }
    }

    /// Revokes the locks that the table still has, and closes the file.
    async fn remove(&mut self, cause: LockError) -> Result<(), LockError> {
        let Some(row) = self.row() else { return Ok(()) };
        if self.read(|mirror| !mirror.held.is_empty()) == Some(true) {
            let reason = match cause {
                LockError::Status(Status::NoGrace | Status::ReclaimBad) => {
                    format!("its lease there has ended, or it has missed the grace period ({cause})")
                }
                LockError::Status(Status::ReclaimConflict) | LockError::Denied(_) => {
                    "another machine has locked the file".to_owned()
                }
                _ => format!("the source has dropped the lock ({cause})"),
            };
            self.term.commit(SourceChange::Remove(self.key, reason.clone())).await?;
            self.term.destroy_retired().await?;
            tracing::warn!(
                source = self.term.name,
                file = format!("{:024x}", self.key.to_u128()),
                reason,
                "source locks revoked"
            );
            metrics::counter!("forebay_source_lock_revocations_total", "server" => self.term.name.clone()).increment(1);
        }
        self.close(&row).await
    }

    /// Gives up all state of the file at the source, and its row.
    async fn close(&mut self, row: &SourceFile) -> Result<(), LockError> {
        let (session, file) = (&self.term.session, self.as_opener(row, false)?);
        let check = |result| if result == Err(LockError::Lost) { result } else { Ok(()) };
        let all = to_lock(Span { range: Range::ALL, exclusive: false });
        if let Some(stateid) = self.file.lock.filter(|_| !self.file.ranges.is_empty()) {
            check(session.unlock(&file, stateid, all).await)?;
            check(session.free(stateid).await)?;
        }
        if let Some(stateid) = self.file.open {
            let mut closed = session.close(&file, stateid).await;
            if let (Err(LockError::Status(Status::LocksHeld)), Some(lock)) = (closed, self.file.lock) {
                check(session.unlock(&file, lock, all).await)?;
                closed = session.close(&file, stateid).await;
            }
            // A file whose locks were revoked has no row to come back to.
            if self.row().is_some() && closed != Err(LockError::Status(Status::Stale)) {
                self.file.released(closed)?;
            }
            check(if closed.is_err() { session.free(stateid).await } else { closed })?;
        }
        *self.file = AtSource::default();
        if self.row().is_some() {
            self.term.commit(SourceChange::Remove(self.key, String::new())).await?;
        }
        Ok(())
    }

    /// The background work.
    pub(crate) async fn tend(&mut self, doubted: Option<Instant>) -> Result<(), LockError> {
        self.recover().await?;
        if self.file.is_doubtful(doubted) {
            self.file.verified = Some(Instant::now());
            self.verify().await?;
        }
        self.settle(Range::ALL).await?;
        let Some((row, foreign, is_empty)) = self.read(|it| (it.file.clone(), it.foreign.clone(), it.held.is_empty()))
        else {
            return Ok(());
        };
        if !foreign.is_empty() {
            return self.poll(&row, foreign).await;
        }
        if is_empty && self.file.used.elapsed() >= LINGER { self.close(&row).await } else { Ok(()) }
    }

    /// Removes the foreign locks that have been released, or that nobody awaits.
    async fn poll(&mut self, row: &SourceFile, foreign: Vec<Span>) -> Result<(), LockError> {
        let (file, now) = (self.as_opener(row, false)?, Instant::now());
        let since = self.file.polling.map_or(now, |(since, _)| since);
        self.file.polling = Some((since, now + ((now - since) / 10).clamp(TICK / 2, POLL_INTERVAL_MAX)));
        self.file.used = now;
        for span in foreign {
            let is_awaited = self.term.node.read(|state| state.locks.is_awaited(self.key, span, state.now_ms));
            let opposite = to_lock(Span { exclusive: !span.exclusive, ..span });
            match if is_awaited { self.term.session.test(&file, opposite).await } else { Ok(()) } {
                Err(LockError::Denied(_)) => {}
                Err(LockError::Lost) => return Err(LockError::Lost),
                _ => {
                    self.file.polling = None;
                    self.term.commit(SourceChange::Freed(self.key, span)).await?;
                }
            }
        }
        Ok(())
    }
}

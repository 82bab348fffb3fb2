//! The commands that no node sends, and that the logs of earlier releases hold.

use super::{ByteRangeLock, Changes, Command, FileKey, Locking, Reply, State, done, found, granted};

impl State {
    /// Applies a retired command, as the release that wrote it did.
    pub(super) fn replay(&mut self, command: &Command, changes: &mut Changes) -> Reply {
        let locking = match command {
            Command::RecordClient(record) => {
                let newest = self.clients.of_owner(&record.owner.0).map(|existing| existing.clientid);
                // The client IDs that one node issues increase, so a smaller one is an earlier incarnation.
                let known = newest.filter(|newest| *newest < record.clientid);
                return self.record_client(record, known, changes);
            }
            Command::ForgetClients { clientids } => return self.remove_clients(clientids, |_| true, changes),
            Command::Pin { export, path } => return done(self.pins.pin(export, path, changes)),
            Command::Unpin { export, path } => return found(self.pins.unpin(export, path, changes)),
            // These are not fenced by the client's home.
            Command::Lock { file, lock, waits } => Locking::Lock(*file, lock.clone(), *waits),
            Command::Unlock { file, owner, range } => Locking::Unlock(*file, owner.clone(), *range),
            Command::ReleaseOwner { file, owner } => Locking::ReleaseOwner(*file, owner.clone()),
            Command::Share { file, share } => Locking::Share(*file, share.clone()),
            Command::Unshare { file, owner } => Locking::Unshare(*file, owner.clone()),
            _ => return Reply::Absent,
        };
        self.apply_locking(&locking, changes)
    }

    /// Acquires a lock without the file's identity, for a recorded client only.
    pub(super) fn replay_lock(
        &mut self,
        file: FileKey,
        lock: &ByteRangeLock,
        waits: bool,
        changes: &mut Changes,
    ) -> Reply {
        if !self.clients.is_recorded(lock.owner.clientid) {
            return Reply::Absent;
        }
        granted(self.locks.lock(file, lock, waits, self.now_ms, changes))
    }
}

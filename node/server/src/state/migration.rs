//! A client's migration to another node, as its calls and connections observe it.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;

/// A client's migration state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationState {
    Here,
    /// The client is migrating. Running calls finish, and no new ones start.
    Leaving,
    /// The client has migrated, and its connections are closed.
    Gone,
}

/// A [`MigrationState`] that can be awaited, and that costs a call no lock while the client is here.
#[derive(Debug)]
pub(super) struct Migration {
    state: watch::Sender<MigrationState>,
    /// Whether `state` is [`MigrationState::Here`]. It is written only under the lock of `state`.
    is_here: AtomicBool,
}

impl Migration {
    pub(super) fn here() -> Self {
        Self { state: watch::Sender::new(MigrationState::Here), is_here: AtomicBool::new(true) }
    }

    pub(super) fn get(&self) -> MigrationState {
        if self.is_here.load(Ordering::Acquire) { MigrationState::Here } else { *self.state.borrow() }
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<MigrationState> {
        self.state.subscribe()
    }

    pub(super) fn set(&self, state: MigrationState) {
        self.state.send_modify(|current| {
            *current = state;
            self.is_here.store(state == MigrationState::Here, Ordering::Release);
        });
    }

    /// Cancels a migration, unless it has completed.
    pub(super) fn cancel(&self) {
        self.state.send_if_modified(|state| {
            let was_leaving = *state == MigrationState::Leaving;
            if was_leaving {
                *state = MigrationState::Here;
                self.is_here.store(true, Ordering::Release);
            }
            was_leaving
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancelled_migration_wakes_the_waiting_calls() {
        let migration = Migration::here();
        migration.set(MigrationState::Leaving);
        let waiting = migration.subscribe();
        assert_eq!(migration.get(), MigrationState::Leaving);
        migration.cancel();
        assert!(waiting.has_changed().unwrap());
        assert_eq!(migration.get(), MigrationState::Here);
    }

    #[test]
    fn completed_migration_cannot_be_cancelled() {
        let migration = Migration::here();
        migration.set(MigrationState::Gone);
        let waiting = migration.subscribe();
        migration.cancel();
        assert!(!waiting.has_changed().unwrap());
        assert_eq!(migration.get(), MigrationState::Gone);
    }
}

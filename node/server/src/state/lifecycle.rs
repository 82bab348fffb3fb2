//! The clients that are entering or leaving the client table while the metadata store is being updated.
//!
//! ```text
//! orphaned -> adopting -> in the table -> pending removal -> removed
//!                              |
//!                              +-> leaving -> gone (see `migration`)
//! ```
//!
//! A client can be in two phases at once. Its adoption ends only after it has entered the table, and a client that is
//! pending removal can be orphaned and adopted again.

use std::collections::{BTreeSet, HashSet};

use forebay_proto::nfs4::ClientId;

use super::{clients::Clients, grace::Grace};

/// What this node knows about a client's whereabouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    /// It is in the client table.
    Local,
    /// It may appear at any moment, to reclaim or because it is being adopted. Its state is reserved for it.
    Expected,
    /// It was removed or, in a cluster, may be at another node.
    Absent,
}

/// The adoptions and removals in progress.
#[derive(Debug, Default)]
pub(crate) struct Lifecycle {
    /// The metadata store assigns these clients to this node before they are in its table.
    adopting: HashSet<ClientId>,
    /// These clients have left the table, but their records are still in the metadata store.
    pending_removal: BTreeSet<ClientId>,
}

impl Lifecycle {
    pub(crate) fn presence(&self, client: ClientId, table: &Clients, grace: &Grace) -> Presence {
        if table.shared(client).is_some() {
            Presence::Local
        } else if grace.is_active() || self.is_adopting(client) {
            Presence::Expected
        } else {
            Presence::Absent
        }
    }

    /// Returns `false` if another call is already adopting the client.
    pub(crate) fn begin_adoption(&mut self, client: ClientId) -> bool {
        self.adopting.insert(client)
    }

    /// Ends an adoption, whatever its outcome.
    pub(crate) fn end_adoption(&mut self, client: ClientId) {
        self.adopting.remove(&client);
    }

    pub(crate) fn is_adopting(&self, client: ClientId) -> bool {
        self.adopting.contains(&client)
    }

    /// Marks a client whose record is obsolete, so that it is not mistaken for one just assigned to this node.
    pub(crate) fn begin_removal(&mut self, client: ClientId) {
        self.pending_removal.insert(client);
    }

    /// Records that the metadata store no longer assigns the client to this node.
    pub(crate) fn end_removal(&mut self, client: ClientId) {
        self.pending_removal.remove(&client);
    }

    pub(crate) fn is_pending_removal(&self, client: ClientId) -> bool {
        self.pending_removal.contains(&client)
    }

    /// The clients whose removal has to be retried, in ascending order.
    pub(crate) fn pending_removals(&self) -> Vec<ClientId> {
        self.pending_removal.iter().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use forebay_meta::state::{Bytes, ClientRecord, Home};

    use super::*;
    use crate::state::{Now, recovery::Recovery};

    const CLIENT: ClientId = ClientId(7);

    fn no_grace() -> Grace {
        Grace::new(Recovery::new([], Now(0)), false)
    }

    #[test]
    fn client_is_never_absent_during_its_adoption() {
        let (mut lifecycle, mut table, grace) = (Lifecycle::default(), Clients::new(1), no_grace());
        assert_eq!(lifecycle.presence(CLIENT, &table, &grace), Presence::Absent);
        assert!(lifecycle.begin_adoption(CLIENT));
        assert!(!lifecycle.begin_adoption(CLIENT), "only one call adopts");
        assert_eq!(lifecycle.presence(CLIENT, &table, &grace), Presence::Expected);
        assert_eq!(lifecycle.presence(ClientId(8), &table, &grace), Presence::Absent);
        let record = ClientRecord {
            owner: Bytes(b"owner".to_vec()),
            clientid: CLIENT.0,
            verifier: [0; 8],
            principal: Bytes(vec![0; 8]),
            home: Home::NONE,
            sequence: 1,
            reclaim_until_ms: None,
        };
        assert!(table.adopt(&record, Now(0)));
        assert_eq!(lifecycle.presence(CLIENT, &table, &grace), Presence::Local);
        lifecycle.end_adoption(CLIENT);
        assert!(!lifecycle.is_adopting(CLIENT));
        assert_eq!(lifecycle.presence(CLIENT, &table, &grace), Presence::Local);
    }

    #[test]
    fn unknown_client_is_expected_during_grace() {
        let (lifecycle, table, grace) = (Lifecycle::default(), Clients::new(1), no_grace());
        grace.begin_for_orphans();
        assert_eq!(lifecycle.presence(CLIENT, &table, &grace), Presence::Expected);
        grace.end();
        assert_eq!(lifecycle.presence(CLIENT, &table, &grace), Presence::Absent);
    }

    #[test]
    fn removal_stays_pending_across_an_adoption() {
        let mut lifecycle = Lifecycle::default();
        for client in [CLIENT, ClientId(3), CLIENT] {
            lifecycle.begin_removal(client);
        }
        assert!(lifecycle.begin_adoption(CLIENT));
        lifecycle.end_adoption(CLIENT);
        assert_eq!(lifecycle.pending_removals(), [ClientId(3), CLIENT]);
        lifecycle.end_removal(CLIENT);
        assert!(!lifecycle.is_pending_removal(CLIENT) && lifecycle.is_pending_removal(ClientId(3)));
    }
}

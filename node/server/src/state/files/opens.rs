//! The opens of each file, and the open files of each client.

use std::{
    collections::BTreeSet,
    ops::{Deref, Range},
};

use bytes::Bytes;
use forebay_proto::nfs4::ClientId;

use super::{Other, ShareBits, StateKey};

#[derive(Debug)]
pub(super) struct Open {
    pub(super) other: Other,
    pub(super) seqid: u32,
    pub(super) client: ClientId,
    pub(super) owner: Bytes,
    pub(super) access: ShareBits,
    pub(super) deny: ShareBits,
    /// Bit `access * 4 + deny` for each OPEN since the last downgrade: what OPEN_DOWNGRADE may go back to.
    pub(super) history: u16,
    /// The user who opened the file. As with a file descriptor, that user's calls need no further permission check.
    pub(super) uid: u32,
    /// A placeholder for the open of an imported lock, until the client uses the real open stateid here.
    pub(super) is_placeholder: bool,
}

/// The opens of one file. A shared library may be open on thousands of clients, so they are sorted by client.
#[derive(Debug, Default)]
pub(super) struct Opens(Vec<Open>);

impl Deref for Opens {
    type Target = [Open];

    fn deref(&self) -> &[Open] {
        &self.0
    }
}

impl Opens {
    fn range(&self, client: ClientId) -> Range<usize> {
        let start = self.0.partition_point(|open| open.client.0 < client.0);
        start..start + self.0[start..].iter().take_while(|open| open.client == client).count()
    }

    pub(super) fn of(&self, client: ClientId) -> &[Open] {
        &self.0[self.range(client)]
    }

    pub(super) fn of_mut(&mut self, client: ClientId) -> &mut [Open] {
        let range = self.range(client);
        &mut self.0[range]
    }

    /// The client's open with this stateid.
    pub(super) fn find(&self, client: ClientId, other: &Other) -> Option<&Open> {
        self.of(client).iter().find(|open| open.other == *other)
    }

    pub(super) fn find_mut(&mut self, client: ClientId, other: &Other) -> Option<&mut Open> {
        self.of_mut(client).iter_mut().find(|open| open.other == *other)
    }

    pub(super) fn insert(&mut self, open: Open) {
        self.0.insert(self.range(open.client).end, open);
    }

    /// Removes the client's opens that `is_removed` selects, and returns their stateids.
    pub(super) fn remove(&mut self, client: ClientId, is_removed: impl Fn(&Open) -> bool) -> Vec<Other> {
        let range = self.range(client);
        self.0.extract_if(range, |open| is_removed(open)).map(|open| open.other).collect()
    }
}

/// The files that each client has open, so that removing or migrating a client does not visit those of the others.
#[derive(Debug, Default)]
pub(super) struct OpenFiles(BTreeSet<(u64, u128)>);

impl OpenFiles {
    pub(super) fn insert(&mut self, client: ClientId, file: StateKey) {
        self.0.insert((client.0, file.0));
    }

    pub(super) fn remove(&mut self, client: ClientId, file: StateKey) {
        self.0.remove(&(client.0, file.0));
    }

    pub(super) fn first(&self, client: ClientId) -> Option<StateKey> {
        self.0.range((client.0, 0)..=(client.0, u128::MAX)).next().map(|(_, file)| StateKey(*file))
    }
}

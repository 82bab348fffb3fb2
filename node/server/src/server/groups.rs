//! The groups of a call's user.

use std::sync::Arc;

use forebay_proto::{limits::AUTH_SYS_GROUPS_MAX, rpc::Credential};

use super::Server;
use crate::users::{UserKey, UserLookup};

impl Server {
    /// Returns the user's groups from the name service, if any export uses them and the user exists. A cached user
    /// causes no wait.
    pub(crate) async fn groups_of(&self, credential: &Credential) -> Option<Arc<[u32]>> {
        let Credential::Sys(sys) = credential else { return None };
        if sys.groups.len() == AUTH_SYS_GROUPS_MAX {
            self.metrics.full_groups.increment(1);
        }
        if !self.namespace.looks_up_groups() {
            return None;
        }
        let key = UserKey::Uid(sys.uid);
        let lookup = match self.users.cached(&key) {
            Some(lookup) => lookup,
            None => Box::pin(self.users.find(&key)).await,
        };
        match lookup {
            UserLookup::Is(user) => Some(user.groups.clone()),
            UserLookup::Nobody | UserLookup::Unsaid => None,
        }
    }
}

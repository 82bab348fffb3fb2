//! The groups of a call's user.

use std::sync::Arc;

use forebay_proto::{limits::AUTH_SYS_GROUPS_MAX, rpc::Credential};

use super::Server;
use crate::users::{Known, Who};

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
        let who = Who::Uid(sys.uid);
        let known = match self.users.now(&who) {
            Some(known) => known,
            None => Box::pin(self.users.find(&who)).await,
        };
        match known {
            Known::Is(user) => Some(user.groups.clone()),
            Known::Nobody | Known::Unsaid => None,
        }
    }
}

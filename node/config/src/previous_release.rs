//! What `close-to-open` means until an upgrade from release 0.3.0 is finalised.

use std::time::Duration;

use forebay_cache::{Consistency, Policy};

use crate::{ExportSettings, RemoteSettings};

const SERVE_STALE: Duration = Duration::from_secs(60);

impl RemoteSettings {
    /// The policy with the load on the source, and the behaviour in an outage, that it has in release 0.3.0.
    pub fn policy_before_finalising(&self) -> Policy {
        let policy = self.cached.policy;
        if policy.consistency != Consistency::CloseToOpen {
            return policy;
        }
        let serve_stale = if self.states_serve_stale { policy.serve_stale } else { SERVE_STALE };
        Policy { checks_opens: false, serve_stale, ..policy }
    }
}

impl ExportSettings {
    pub fn changes_at_finalising(&self) -> bool {
        !self.is_local() && self.remote.policy_before_finalising() != self.remote.cached.policy
    }

    /// The options with which an export that [changes](ExportSettings::changes_at_finalising) stays nearly as it was.
    pub fn options_with_one_second(&self) -> Vec<String> {
        let mut changes = vec!["policy=one-second".to_owned()];
        changes.extend((!self.remote.states_serve_stale).then(|| format!("serve_stale={}", SERVE_STALE.as_secs())));
        crate::changed_options(&self.given, &changes)
    }
}

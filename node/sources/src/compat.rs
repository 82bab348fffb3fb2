//! The names of earlier releases. Each module is re-exported where its items were.

use std::sync::Arc;

use forebay_vfs::remote::RemoteSource;

use crate::{
    budget::BudgetMode,
    counters::Kind,
    metered::{MeteredSource, ThrottleStats},
};

impl Kind {
    #[doc(hidden)]
    #[deprecated(note = "use `is_mutation`")]
    pub fn is_change(self) -> bool {
        self.is_mutation()
    }
}

impl MeteredSource {
    #[doc(hidden)]
    #[deprecated(note = "use `replace_connection`")]
    pub fn reach_by(&self, inner: Arc<dyn RemoteSource>) -> bool {
        self.replace_connection(inner)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `set_budget`")]
    pub fn keep_to(&self, mode: BudgetMode, balance: Option<u64>) {
        self.set_budget(mode, balance);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `close_retired`")]
    pub async fn tidy(&self) -> bool {
        self.close_retired().await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `throttle_stats`")]
    pub fn kept_back(&self) -> ThrottleStats {
        self.throttle_stats()
    }
}

pub mod metered {
    #[deprecated(note = "use `metered::ThrottleStats`")]
    pub type KeptBack = crate::metered::ThrottleStats;
}

//! The names of earlier releases. Each module is re-exported where its items were.

use std::{sync::Arc, time::Duration};

use crate::{
    Fleet, Node, Publisher,
    aws::Aws,
    errors::{FailingCalls, Failure},
    imds::{Imds, ImdsError},
    lifecycle::Observation,
    machine::{Signals, Termination},
};

impl Aws {
    #[doc(hidden)]
    #[deprecated(note = "use `heartbeat`")]
    pub async fn beat(&self, group: &str, hook: &str, instance: &str) -> Result<(), Failure> {
        self.heartbeat(group, hook, instance).await
    }
}

impl Fleet {
    #[doc(hidden)]
    #[deprecated(note = "use `start`")]
    pub async fn begin(endpoint: &str, is_optional: bool) -> Arc<Self> {
        Self::start(endpoint, is_optional).await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `has_imds_responded`")]
    pub fn is_heard(&self) -> bool {
        self.has_imds_responded()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `until_terminating`")]
    pub async fn told_to_end(&self) -> Option<Duration> {
        self.until_terminating().await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `monitor`")]
    pub fn attend_to(self: &Arc<Self>, node: Arc<dyn Node>, publisher: Option<Publisher>) {
        self.monitor(node, publisher);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `mark_draining`")]
    pub fn leave(&self) {
        self.mark_draining();
    }

    #[doc(hidden)]
    #[deprecated(note = "use `until_out_of_rotation`")]
    pub async fn until_out(&self) {
        self.until_out_of_rotation().await;
    }

    #[doc(hidden)]
    #[deprecated(note = "use `finish`")]
    pub async fn gone(&self) {
        self.finish().await;
    }
}

impl Imds {
    #[doc(hidden)]
    #[deprecated(note = "use `fetch`")]
    pub async fn ask(&self, item: &str) -> Result<Option<String>, ImdsError> {
        self.fetch(item).await
    }
}

impl Observation<'_> {
    #[doc(hidden)]
    #[deprecated(note = "use `in_transition`")]
    pub fn is_moving(&self) -> bool {
        self.in_transition()
    }
}

impl Signals {
    #[doc(hidden)]
    #[deprecated(note = "use `termination`")]
    pub fn end(&self) -> Option<Termination> {
        self.termination()
    }
}

impl FailingCalls {
    #[doc(hidden)]
    #[deprecated(note = "use `record`")]
    pub fn note<T>(&self, call: &'static str, outcome: Result<T, Failure>) -> Result<T, Failure> {
        self.record(call, outcome)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `clear`")]
    pub fn over(&self, call: &'static str) {
        self.clear(call);
    }
}

pub mod root {
    #[deprecated(note = "use `MetricSample`")]
    pub type Figures = crate::MetricSample;

    pub mod figures {
        pub use crate::metrics::*;
        #[deprecated(note = "use `MetricSample`")]
        pub type Figures = crate::metrics::MetricSample;
    }

    pub mod life {
        pub use crate::lifecycle::*;
        #[deprecated(note = "use `LifecycleState`")]
        pub type Place = crate::lifecycle::LifecycleState;
        #[deprecated(note = "use `Observation`")]
        pub type Seen<'a> = crate::lifecycle::Observation<'a>;
    }

    pub mod trouble {
        pub use crate::errors::*;
        #[deprecated(note = "use `FailingCall`")]
        pub type Trouble = crate::errors::FailingCall;
        #[deprecated(note = "use `FailingCalls`")]
        pub type Troubles = crate::errors::FailingCalls;
    }
}

pub mod machine {
    #[deprecated(note = "use `Termination`")]
    pub type End = crate::machine::Termination;
}

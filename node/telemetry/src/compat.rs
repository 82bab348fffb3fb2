//! The names of earlier releases. Each module is re-exported where its items were.

use bytes::Bytes;

use crate::trace::{
    Call,
    export::{Exporter, TraceConfig},
};

impl Call {
    #[doc(hidden)]
    #[deprecated(note = "use `to_wire`")]
    pub fn carried(&self) -> (u64, Bytes) {
        self.to_wire()
    }
}

impl Exporter {
    #[doc(hidden)]
    #[deprecated(note = "use `start`")]
    pub fn begin(config: &TraceConfig, cluster: &str, node: u64) -> anyhow::Result<Self> {
        Self::start(config, cluster, node)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `shutdown`")]
    pub async fn end(self) {
        self.shutdown().await;
    }
}

pub mod metrics {
    #[deprecated(note = "use `Histogram`")]
    pub type Times = crate::metrics::Histogram;
}

pub mod trace {
    pub use crate::trace::{client_span as asking, propagate as carry, record_span as ended, server_span as answering};
    #[deprecated(note = "use `InContext`")]
    pub type Within<F> = crate::trace::InContext<F>;
}

pub mod export {
    pub use crate::trace::export::{child_span as below, record_child_span as past};
    #[deprecated(note = "use `Exporter`")]
    pub type Exporting = crate::trace::export::Exporter;
}

//! The stub for builds without the feature `aws`.

use std::{sync::Arc, time::Duration};

use forebay_cluster::{enter::Seeds, options::ClusterConfig};

use super::{FleetStatus, Watched};

/// An uninhabited type: this build has no fleet controller.
#[derive(Clone, Debug)]
pub enum Fleet {}

impl Fleet {
    /// Returns `None`.
    ///
    /// # Errors
    /// `--imds` is given.
    pub async fn begin(config: Option<&mut ClusterConfig>) -> anyhow::Result<Option<Self>> {
        let is_asked_for = config.is_some_and(|config| config.imds.is_some());
        anyhow::ensure!(!is_asked_for, "--imds is not supported: this forebay was built without the `aws` feature");
        Ok(None)
    }

    pub fn seeds(&self, _port: u16) -> Arc<dyn Seeds> {
        match *self {}
    }

    pub async fn told_to_end(&self) -> Option<Duration> {
        match *self {}
    }

    pub fn attend_to(&self, _node: Watched) {
        match *self {}
    }

    pub fn leave(&self) {
        match *self {}
    }

    pub async fn until_out(&self) {
        match *self {}
    }

    pub async fn gone(&self) {
        match *self {}
    }

    pub fn status(&self) -> FleetStatus {
        match *self {}
    }
}

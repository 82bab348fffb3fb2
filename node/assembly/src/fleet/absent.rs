//! The stub for builds without the feature `aws`.

use std::{net::IpAddr, sync::Arc, time::Duration};

use forebay_cluster::{join::Seeds, options::ClusterConfig};

use super::{FleetStatus, MonitoredNode};

/// An uninhabited type: this build has no fleet controller.
#[derive(Clone, Debug)]
pub enum Fleet {}

impl Fleet {
    /// Returns `None`.
    ///
    /// # Errors
    /// `--imds` is given.
    pub async fn start(config: Option<&mut ClusterConfig>) -> anyhow::Result<Option<Self>> {
        let is_requested = config.is_some_and(|config| config.imds.is_some());
        anyhow::ensure!(!is_requested, "--imds is not supported: this forebay was built without the `aws` feature");
        Ok(None)
    }

    pub fn seeds(&self, _port: u16) -> Arc<dyn Seeds> {
        match *self {}
    }

    pub async fn until_terminating(&self) -> Option<Duration> {
        match *self {}
    }

    pub async fn until_interrupted(&self) -> Duration {
        match *self {}
    }

    pub fn monitor(&self, _node: MonitoredNode) {
        match *self {}
    }

    pub(crate) fn mark_draining(&self) {
        match *self {}
    }

    pub(crate) async fn until_out_of_rotation(&self) {
        match *self {}
    }

    pub async fn finish(&self) {
        match *self {}
    }

    pub(crate) fn is_on_ec2(&self) -> bool {
        match *self {}
    }

    pub(crate) async fn assign_address(&self, _address: IpAddr) -> Result<(), String> {
        match *self {}
    }

    pub(crate) async fn addresses(&self) -> Option<Vec<IpAddr>> {
        match *self {}
    }

    pub fn status(&self) -> FleetStatus {
        match *self {}
    }
}

//! Nodes that leave for good, while the caller goes on.

use std::time::Duration;

use anyhow::Result;

use super::Cluster;

impl Cluster<'_> {
    /// Starts `forebay drain`. The node counts as running until [`Cluster::reap_exited`] finds that it has exited.
    pub fn begin_drain(&mut self, node: usize) {
        self.nodes[node].is_leaving = true;
        let mut command = self.admin_command(node, &["drain"]);
        std::thread::spawn(move || crate::lab::run(&mut command).inspect_err(|error| eprintln!("{error:#}")));
    }

    /// Like [`Cluster::begin_drain`], with a Spot notice.
    pub fn begin_interruption(&mut self, node: usize, notice: Duration) {
        self.nodes[node].is_leaving = true;
        self.set_spot_notice(node, Some(notice));
    }

    /// Switches a machine off, so that it does not even reset its connections, and discards its cache disk.
    ///
    /// # Errors
    /// Fails if its interface cannot be shut down.
    pub fn terminate(&mut self, node: usize) -> Result<()> {
        self.nodes[node].namespace.ip(&["link", "set", "eth0", "down"])?;
        let machine = &mut self.nodes[node];
        (machine.child, machine.imds, machine.disk) = (None, None, None);
        self.balancer.iter().for_each(|balancer| balancer.deregister(self.address(node)));
        Ok(())
    }
}

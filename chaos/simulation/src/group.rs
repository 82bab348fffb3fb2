//! The Auto Scaling group and EC2, as nodes see them. Instances of one machine differ in the port of their name.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use async_trait::async_trait;
use forebay_cluster::join::Seeds;
use parking_lot::Mutex;

use crate::network::{MACHINES, address};

const API_LATENCY: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(crate) struct Group {
    /// For each machine, how many of its instances are terminated, and whether the next one is launched.
    slots: Mutex<[(u16, bool); MACHINES]>,
}

fn name(machine: usize, instance: u16) -> String {
    SocketAddr::new(address(machine).ip(), 1 + instance).to_string()
}

impl Group {
    /// Returns the seeds of the machine's instance.
    pub(crate) fn launch(self: &Arc<Self>, machine: usize) -> Arc<dyn Seeds> {
        let slot = &mut self.slots.lock()[machine];
        slot.1 = true;
        Arc::new(Instance { group: self.clone(), name: name(machine, slot.0) })
    }

    pub(crate) fn terminate(&self, machine: usize) {
        let slot = &mut self.slots.lock()[machine];
        *slot = (slot.0 + 1, false);
    }

    async fn list(&self) -> Vec<String> {
        tokio::time::sleep(API_LATENCY).await;
        let slots = *self.slots.lock();
        (0..MACHINES).filter(|machine| slots[*machine].1).map(|machine| name(machine, slots[machine].0)).collect()
    }
}

#[derive(Debug)]
struct Instance {
    group: Arc<Group>,
    name: String,
}

#[async_trait]
impl Seeds for Instance {
    async fn names(&self) -> Result<Vec<String>, String> {
        Ok(self.group.list().await)
    }

    fn own_name(&self) -> Option<String> {
        Some(self.name.clone())
    }

    /// No instance is ever detached, so the list has all that are not terminated.
    async fn not_terminated(&self, _former: &[String]) -> Result<Vec<String>, String> {
        self.names().await
    }
}

/// Seeds that name only the given machines, as after a mistake of the operator.
pub(crate) fn only(machines: &BTreeSet<usize>) -> Arc<dyn Seeds> {
    Arc::new(machines.iter().map(|machine| address(*machine).to_string()).collect::<Vec<_>>())
}

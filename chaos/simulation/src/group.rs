//! The Auto Scaling group and EC2, as nodes see them. Instances of one machine differ in the port of their name.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use async_trait::async_trait;
use forebay_cluster::join::Seeds;
use parking_lot::Mutex;

use crate::network::{MACHINES, address};

const API_LATENCY: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(crate) struct Group {
    slots: Mutex<[Slot; MACHINES]>,
}

/// The instances of one machine.
#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    terminated: u16,
    /// These two describe the next instance.
    is_launched: bool,
    is_in_service: bool,
}

fn name(machine: usize, instance: u16) -> String {
    SocketAddr::new(address(machine).ip(), 1 + instance).to_string()
}

impl Group {
    /// Returns the seeds of the machine's instance.
    pub(crate) fn launch(self: &Arc<Self>, machine: usize) -> Arc<dyn Seeds> {
        let slot = &mut self.slots.lock()[machine];
        slot.is_launched = true;
        Arc::new(Instance { group: self.clone(), name: name(machine, slot.terminated) })
    }

    pub(crate) fn terminate(&self, machine: usize) {
        let slot = &mut self.slots.lock()[machine];
        *slot = Slot { terminated: slot.terminated + 1, ..Slot::default() };
    }

    /// All nodes serve, and have completed their launch hooks.
    pub(crate) fn put_in_service(&self) {
        self.slots.lock().iter_mut().for_each(|slot| slot.is_in_service = true);
    }

    fn list(&self, is_wanted: impl Fn(&Slot) -> bool) -> Vec<String> {
        let slots = self.slots.lock().into_iter().enumerate();
        slots.filter(|(_, slot)| is_wanted(slot)).map(|(machine, slot)| name(machine, slot.terminated)).collect()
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
        tokio::time::sleep(API_LATENCY).await;
        Ok(self.group.list(|slot| slot.is_launched))
    }

    fn in_service(&self) -> Vec<String> {
        self.group.list(|slot| slot.is_in_service)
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

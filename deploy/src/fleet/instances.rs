//! The other instances of the group: which of them are terminated, and which stay broken and should be replaced.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use super::Fleet;
use crate::{
    errors::{Failure, Reason},
    jitter, peers,
};

/// Every state of an EC2 instance but `terminated`. A stopped instance can start again.
const NOT_TERMINATED: &[&str] = &["pending", "running", "shutting-down", "stopping", "stopped"];
/// Longer than a reboot, and than most faults of a network.
const BROKEN_FOR: Duration = Duration::from_secs(300);
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Since when each node has been broken without a break.
#[derive(Debug, Default)]
struct Broken(BTreeMap<String, Instant>);

impl Broken {
    /// Returns the nodes that have stayed broken, and starts their time again.
    fn overdue(&mut self, broken: Vec<String>, now: Instant) -> Vec<String> {
        self.0.retain(|name, _| broken.contains(name));
        let is_overdue = |name: &String| {
            let since = self.0.entry(name.clone()).or_insert(now);
            let is_overdue = now - *since >= BROKEN_FOR;
            if is_overdue {
                *since = now;
            }
            is_overdue
        };
        broken.into_iter().filter(is_overdue).collect()
    }
}

/// The instance that a record (`ACCOUNT/HOST:PORT`) names, if it is of this account and region. EC2 would not show another.
fn instance_of<'a>(record: &'a str, account: &str, region: &str) -> Option<&'a str> {
    // Two accounts that the metadata service does not name may differ.
    let account = Some(account).filter(|account| !account.is_empty())?;
    let (host, _) = record.strip_prefix(account)?.strip_prefix('/')?.rsplit_once(':')?;
    let (instance, _) = host.split_once('.')?;
    (peers::name(instance, region) == host).then_some(instance)
}

impl Fleet {
    /// This instance's seed (`HOST:PORT`), and the record by which other nodes can ask AWS about it.
    pub fn own_names(&self, port: u16) -> Option<(String, String)> {
        let seed =
            self.machine().map(|machine| format!("{}:{port}", peers::name(&machine.instance, &machine.region)))?;
        Some((seed.clone(), format!("{}/{seed}", self.account.get()?)))
    }

    fn instance_of<'a>(&self, record: &'a str) -> Option<&'a str> {
        instance_of(record, self.account.get()?, &self.machine()?.region)
    }

    /// The seeds of the group's instances and of the records in `former`, without the instances that EC2 reports as
    /// terminated. The group is listed after that report, and nothing is cached.
    ///
    /// # Errors
    /// Fails if the instance is not listed in a group, or AWS cannot be queried.
    pub async fn not_terminated(&self, former: &[String], port: u16) -> Result<Vec<String>, Failure> {
        let (aws, machine) = self.aws().await?;
        let in_states = async |ids: &BTreeSet<String>, states| {
            self.failing.record("DescribeInstances", aws.instances_in(&machine.domain, ids, states).await)
        };
        let list = async || Ok(self.own_group().await?.instances.into_iter().map(|instance| instance.id).collect());
        let listed: BTreeSet<String> = list().await?;
        let terminated = in_states(&listed, &["terminated"]).await?;
        // EC2 forgets a terminated instance after an hour. It may not know a new one yet either, but the group lists that.
        let known = former.iter().filter_map(|record| self.instance_of(record)).map(str::to_owned);
        let known = known.filter(|id| !terminated.contains(id)).chain([machine.instance.clone()]).collect();
        let alive = in_states(&known, NOT_TERMINATED).await?;
        let listed: BTreeSet<String> = list().await?;
        if !alive.contains(&machine.instance) || !listed.contains(&machine.instance) {
            return Err(Failure {
                reason: Reason::Refused,
                why: format!("AWS does not list {} yet", machine.instance),
            });
        }
        let seed = |id: &String| format!("{}:{port}", peers::name(id, &machine.region));
        let foreign = former.iter().filter(|record| self.instance_of(record).is_none());
        let foreign = foreign.map(|record| record.split_once('/').map_or(&**record, |(_, seed)| seed).to_owned());
        Ok((&(&listed - &terminated) | &alive).iter().map(seed).chain(foreign).collect())
    }

    /// Never returns.
    pub(super) async fn replace_broken(self: Arc<Self>) {
        let mut broken = Broken::default();
        loop {
            tokio::time::sleep(CHECK_INTERVAL.mul_f64(jitter())).await;
            let now = self.node.get().map(|node| node.broken_peers()).unwrap_or_default();
            if now.is_empty() {
                self.failing.clear("SetInstanceHealth");
            }
            let overdue = broken.overdue(now, Instant::now());
            if !overdue.is_empty() {
                // A failure is recorded, and the node is overdue again later.
                let _ = self.report_one(&overdue).await;
            }
        }
    }

    async fn report_one(&self, records: &[String]) -> Result<(), Failure> {
        let (aws, _) = self.aws().await?;
        let in_service = aws.settled_instances(&self.group_name().await?).await;
        let in_service = self.failing.record("DescribeAutoScalingGroups", in_service)?;
        let mut instances = records.iter().filter_map(|record| self.instance_of(record));
        let Some(instance) = instances.find(|id| in_service.iter().any(|other| other == id)) else { return Ok(()) };
        self.failing.record("SetInstanceHealth", aws.set_unhealthy(instance).await)?;
        tracing::warn!(instance, "the node has not served for five minutes; its Auto Scaling group will replace it");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_overdue_only_if_it_stays_broken() {
        let (mut broken, began) = (Broken::default(), Instant::now());
        let mut at = |seconds, names: &str| {
            broken.overdue(names.chars().map(String::from).collect(), began + Duration::from_secs(seconds)).concat()
        };
        assert_eq!([at(0, "ab"), at(100, "a"), at(299, "ab"), at(300, "ab"), at(305, "ab")], ["", "", "", "a", ""]);
        assert_eq!(at(600, "ab"), "ab");
    }

    #[test]
    fn only_records_of_this_account_and_region_are_instances() {
        let of = |record| instance_of(record, "12", "eu-west-1");
        assert_eq!(of("12/i-1.eu-west-1.compute.internal:2051"), Some("i-1"));
        assert_eq!(of("123/i-1.eu-west-1.compute.internal:2051"), None);
        assert_eq!(of("12/i-1.eu-west-2.compute.internal:2051"), None);
        assert_eq!(instance_of("/i-1.eu-west-1.compute.internal:2051", "", "eu-west-1"), None, "an unknown account");
    }
}

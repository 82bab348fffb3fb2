//! The fleet controller: polls the instance and its Auto Scaling group, and handles the lifecycle hooks.
//!
//! [`crate::life`] and [`crate::machine`] make the decisions, and the caller drains the node. AWS APIs are called only
//! once the instance metadata service has identified the instance, and only if it is in a group or the caller requests
//! peers or publishes metrics.

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant, SystemTime},
};

use metrics::counter;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, watch};
use tokio_util::sync::CancellationToken;

use crate::{
    around_one,
    aws::{Aws, Membership},
    cloudwatch::Publisher,
    figures::{self, Figures},
    imds::{Imds, ImdsError},
    life::{Place, Seen, Stage, Step},
    machine::{End, Machine, Signals},
    peers,
    trouble::{Failure, Reason, Trouble, Troubles},
};

/// Polling interval for instance metadata. A Spot interruption notice gives two minutes' warning.
const LISTEN: Duration = Duration::from_secs(5);
/// How long startup waits for instance metadata if it is optional. The node then starts as ineligible to vote.
const FIRST: Duration = Duration::from_secs(10);
/// Polling interval for the group during a lifecycle transition.
const LOOK_SOON: Duration = Duration::from_secs(2);
/// Polling interval otherwise. All nodes of an account share one API rate limit.
const LOOK: Duration = Duration::from_secs(30);
/// Polling interval while waiting for the node to serve.
const GLANCE: Duration = Duration::from_millis(250);
/// How long the list of peers is cached.
const PEERS_KNOWN: Duration = Duration::from_secs(5);
/// How long the list of target groups is cached. It seldom changes.
const TARGETS_KNOWN: Duration = Duration::from_secs(600);
/// How long the load balancer may take to mark a draining node unhealthy: three checks ten seconds apart.
const OUT_MAX: Duration = Duration::from_secs(30);
/// The part of a Spot interruption's notice period that is reserved for completing the hook after the drain.
const HOOK_TIME: Duration = Duration::from_secs(6);
/// How long a drained node waits for its termination hook. Target deregistration can take up to an hour.
const LINGER: Duration = Duration::from_secs(3_660);
/// Publishing interval. CloudWatch stores one value per minute.
const PUBLISH: Duration = Duration::from_secs(60);

/// The controller's interface to the node.
pub trait Node: Send + Sync + 'static {
    /// Whether the node's `/healthz` returns 200.
    fn serves(&self) -> bool;
    fn figures(&self) -> Figures;
}

/// The controller's status, for display.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// This instance, once the instance metadata service has identified it.
    pub machine: Option<Machine>,
    /// The instance's group and lifecycle state.
    pub membership: Option<Membership>,
    /// The instance's target health at the load balancer.
    pub target: Option<String>,
    pub signals: Signals,
    /// The calls that are currently failing.
    pub troubles: Vec<Trouble>,
}

/// The cached result of the last peer lookup, with its time.
type Peers = Option<(Instant, Result<Vec<String>, Failure>)>;

/// The controller of one node.
pub struct Fleet {
    imds: Imds,
    machine: OnceLock<Machine>,
    aws: OnceCell<Aws>,
    node: OnceLock<Arc<dyn Node>>,
    troubles: Troubles,
    /// `None` until the instance metadata service first responds.
    signals: watch::Sender<Option<Signals>>,
    /// [`Stage::Starting`] until the drain begins. Before that, the node itself reports whether it is serving.
    leaving: watch::Sender<Stage>,
    seen: Mutex<(Option<Membership>, Option<String>)>,
    targets: Mutex<Option<(Instant, Vec<String>)>>,
    peers: tokio::sync::Mutex<Peers>,
    finished: CancellationToken,
}

impl std::fmt::Debug for Fleet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fleet").field("imds", &self.imds.endpoint()).finish_non_exhaustive()
    }
}

impl Fleet {
    /// Starts polling the instance metadata service at `endpoint`. Returns after its first response or, if
    /// `can_do_without`, after at most `FIRST`.
    pub async fn begin(endpoint: &str, can_do_without: bool) -> Arc<Self> {
        let fleet = Arc::new(Self {
            imds: Imds::new(endpoint),
            machine: OnceLock::new(),
            aws: OnceCell::new(),
            node: OnceLock::new(),
            troubles: Troubles::default(),
            signals: watch::Sender::new(None),
            leaving: watch::Sender::new(Stage::Starting),
            seen: Mutex::default(),
            targets: Mutex::default(),
            peers: tokio::sync::Mutex::default(),
            finished: CancellationToken::new(),
        });
        fleet.run(Self::listen);
        fleet.run(Self::attend);
        let mut heard = fleet.signals.subscribe();
        let answered = heard.wait_for(Option::is_some);
        if can_do_without {
            // A late response is still used, but by then the node has registered whether it may vote.
            let _ = tokio::time::timeout(FIRST, answered).await;
        } else {
            // This cannot fail, because `fleet` owns the sender.
            let _ = answered.await;
        }
        fleet
    }

    /// Spawns a task that runs until the controller finishes.
    fn run<F: Future<Output = ()> + Send>(self: &Arc<Self>, part: impl FnOnce(Arc<Self>) -> F + Send + 'static) {
        let fleet = self.clone();
        tokio::spawn(async move {
            let finished = fleet.finished.clone();
            tokio::select! {
                () = part(fleet) => {}
                () = finished.cancelled() => {}
            }
        });
    }

    /// Returns this instance, if the instance metadata service has identified it.
    pub fn machine(&self) -> Option<&Machine> {
        self.machine.get()
    }

    /// Whether the instance metadata service has ever responded.
    pub fn is_heard(&self) -> bool {
        self.signals.borrow().is_some()
    }

    pub fn view(&self) -> View {
        let (membership, target) = self.seen.lock().clone();
        View {
            machine: self.machine().cloned(),
            membership,
            target,
            signals: self.signals.borrow().clone().unwrap_or_default(),
            troubles: self.troubles.list(),
        }
    }

    /// Waits for a termination notice. Returns the time available for draining, if there is a deadline.
    pub async fn told_to_end(&self) -> Option<Duration> {
        let mut signals = self.signals.subscribe();
        let end = |signals: &Option<Signals>| signals.as_ref().and_then(Signals::end);
        if signals.wait_for(|signals| end(signals).is_some()).await.is_err() {
            return std::future::pending().await;
        }
        let end = end(&signals.borrow());
        match end {
            Some(End::Taken(at)) => {
                let left = at.duration_since(SystemTime::now()).unwrap_or_default();
                tracing::warn!(seconds = left.as_secs(), "Spot interruption notice received");
                Some(if self.is_in_group() { left.saturating_sub(HOOK_TIME) } else { left })
            }
            _ => {
                tracing::info!("the Auto Scaling group is releasing this instance");
                None
            }
        }
    }

    /// Returns the seed addresses of the group's nodes, as `HOST:PORT`.
    ///
    /// # Errors
    /// Fails if the instance is not listed in a group or AWS cannot be queried, and there is no earlier result.
    pub async fn peers(&self, port: u16) -> Result<Vec<String>, Failure> {
        // Holding the lock coalesces concurrent lookups.
        let mut known = self.peers.lock().await;
        if let Some((asked, told)) = &*known
            && asked.elapsed() < PEERS_KNOWN.mul_f64(around_one())
        {
            return told.clone();
        }
        let told = match (self.ask_for_peers(port).await, &*known) {
            // Fall back to the previous list, whose nodes may still admit this one.
            (Err(_), Some((_, Ok(before)))) => Ok(before.clone()),
            (told, _) => told,
        };
        *known = Some((Instant::now(), told.clone()));
        told
    }

    async fn ask_for_peers(&self, port: u16) -> Result<Vec<String>, Failure> {
        let (aws, machine) = self.aws().await?;
        let known = self.seen.lock().0.clone();
        let membership = match known {
            Some(membership) => membership,
            None => self.ask_for_membership(aws, machine).await?.ok_or_else(|| Failure {
                reason: Reason::Refused,
                why: format!("{} is not in an Auto Scaling group", machine.instance),
            })?,
        };
        let group = self.troubles.note("DescribeAutoScalingGroups", aws.group(&membership.group).await)?;
        peers::seeds(&group.instances, machine, port).ok_or_else(|| Failure {
            reason: Reason::Refused,
            why: format!("Auto Scaling group {} does not list {} yet", membership.group, machine.instance),
        })
    }

    /// Registers the started node for monitoring, and publishes its metrics if there is a `publisher`.
    pub fn attend_to(self: &Arc<Self>, node: Arc<dyn Node>, publisher: Option<Publisher>) {
        // This is called once per process.
        let _ = self.node.set(node);
        if let Some(publisher) = publisher {
            self.run(async move |fleet| fleet.publish(&publisher).await);
        }
    }

    /// Records that the node has begun to drain.
    pub fn leave(&self) {
        self.leaving.send_replace(Stage::Draining);
    }

    /// Waits until the load balancer stops routing to this node. Gives up after `OUT_MAX` or if the query fails.
    pub async fn until_out(&self) {
        let out = async {
            while let Ok(Some(state)) = self.look_at_target().await
                && (state.starts_with("healthy") || state.starts_with("initial"))
            {
                tokio::time::sleep(LOOK_SOON).await;
            }
        };
        if self.is_in_group() && tokio::time::timeout(OUT_MAX, out).await.is_err() {
            tracing::warn!("timed out waiting for the load balancer to stop routing to this node");
        }
    }

    /// Records that the drain is complete. If the group is terminating the instance, waits until its hook is completed
    /// or the time limit passes.
    pub async fn gone(&self) {
        self.leaving.send_replace(Stage::Gone);
        let end = self.signals.borrow().as_ref().and_then(Signals::end);
        let limit = match end {
            Some(End::Taken(at)) => at.duration_since(SystemTime::now()).unwrap_or_default(),
            Some(End::Released) => LINGER,
            None => Duration::ZERO,
        };
        if self.is_in_group() && tokio::time::timeout(limit, self.finished.cancelled()).await.is_err() && end.is_some()
        {
            tracing::warn!("termination lifecycle hook not completed; it will time out");
        }
        self.finished.cancel();
    }

    fn is_in_group(&self) -> bool {
        let is_said = self.signals.borrow().as_ref().is_some_and(|signals| signals.target.is_some());
        self.machine().is_some() && (is_said || self.seen.lock().0.is_some())
    }

    async fn listen(self: Arc<Self>) {
        loop {
            let heard = self.hear().await.map_err(|error| Failure {
                reason: if matches!(error, ImdsError::Refused(..)) { Reason::Refused } else { Reason::Unreachable },
                why: error.to_string(),
            });
            if let Ok(signals) = self.troubles.note("imds", heard) {
                let was_at_risk = self.signals.borrow().as_ref().is_some_and(|known| known.is_at_risk);
                if signals.is_at_risk && !was_at_risk {
                    counter!("forebay_fleet_rebalance_recommendations_total").increment(1);
                    tracing::info!(
                        "Spot rebalance recommendation received; the group launches a replacement if Capacity \
                         Rebalancing is on"
                    );
                }
                self.signals.send_replace(Some(signals));
            }
            tokio::time::sleep(LISTEN).await;
        }
    }

    async fn hear(&self) -> Result<Signals, ImdsError> {
        if self.machine().is_none()
            && let Some(machine) = Machine::read(&self.imds).await?
        {
            tracing::info!(
                instance = machine.instance,
                zone = machine.zone,
                life_cycle = machine.life_cycle,
                "EC2 instance identified"
            );
            // Only this task sets the value.
            let _ = self.machine.set(machine);
        }
        Signals::read(&self.imds).await
    }

    async fn aws(&self) -> Result<(&Aws, &Machine), Failure> {
        let machine = self.machine().ok_or_else(|| Failure {
            reason: Reason::Unreachable,
            why: format!("cannot get the instance identity from {}", self.imds.endpoint()),
        })?;
        let aws = self.aws.get_or_init(|| Aws::new(self.imds.endpoint(), &machine.region)).await;
        Ok((aws, machine))
    }

    fn stage(&self) -> Stage {
        match *self.leaving.borrow() {
            Stage::Starting if self.node.get().is_some_and(|node| node.serves()) => Stage::Serving,
            stage => stage,
        }
    }

    /// Polls the group and handles its lifecycle hooks.
    async fn attend(self: Arc<Self>) {
        let (mut beaten, mut failures) = (None, 0);
        let mut leaving = self.leaving.subscribe();
        loop {
            let stage = self.stage();
            let pause = if !self.is_in_group() {
                LOOK_SOON
            } else if stage == Stage::Starting {
                GLANCE
            } else {
                match self.step(stage, &mut beaten).await {
                    Ok(is_moving) => {
                        failures = 0;
                        if is_moving { LOOK_SOON } else { LOOK }
                    }
                    Err(_) => {
                        failures += 1;
                        LOOK_SOON * 2_u32.pow(failures.min(3))
                    }
                }
            };
            tokio::select! {
                () = tokio::time::sleep(pause.mul_f64(around_one())) => {}
                _ = leaving.changed() => {}
            }
        }
    }

    /// Polls the group once and acts on the result. Returns whether to poll again soon.
    async fn step(&self, stage: Stage, beaten: &mut Option<Instant>) -> Result<bool, Failure> {
        let (aws, machine) = self.aws().await?;
        let membership = self.ask_for_membership(aws, machine).await?;
        let place = membership.as_ref().map(|membership| Place::parse(&membership.state));
        let group = membership.map(|membership| membership.group).unwrap_or_default();
        let seen = Seen { stage, place, hooks: &[], beaten: *beaten, now: Instant::now() };
        if !seen.is_moving() {
            self.look_at_target().await?;
            return Ok(false);
        }
        let hooks = match place {
            Some(_) => self.troubles.note("DescribeLifecycleHooks", aws.hooks(&group).await)?,
            None => Vec::new(),
        };
        match (Seen { hooks: &hooks, ..seen }).step() {
            Step::Wait => {}
            Step::Finished => self.finished.cancel(),
            Step::Beat(hook) => {
                let told = aws.beat(&group, &hook.name, &machine.instance).await;
                self.troubles.note("RecordLifecycleActionHeartbeat", told)?;
                *beaten = Some(Instant::now());
            }
            Step::Complete(hook) => {
                let told = aws.complete(&group, &hook.name, &machine.instance).await;
                self.troubles.note("CompleteLifecycleAction", told)?;
                tracing::info!(hook = hook.name, "lifecycle hook completed");
                if stage == Stage::Gone {
                    self.finished.cancel();
                }
            }
            Step::WhichHook => {
                let why =
                    "the group has several hooks for this transition; exactly one must have `forebay` in its name"
                        .to_owned();
                self.troubles.note("CompleteLifecycleAction", Err(Failure { reason: Reason::Refused, why }))?;
            }
        }
        Ok(true)
    }

    async fn ask_for_membership(&self, aws: &Aws, machine: &Machine) -> Result<Option<Membership>, Failure> {
        let told = aws.membership(&machine.instance).await;
        let membership = self.troubles.note("DescribeAutoScalingInstances", told)?;
        self.seen.lock().0.clone_from(&membership);
        Ok(membership)
    }

    /// Returns this node's target health. With several target groups, the first state other than `healthy` wins.
    async fn look_at_target(&self) -> Result<Option<String>, Failure> {
        let (aws, machine) = self.aws().await?;
        let known = self.targets.lock().clone().filter(|(asked, _)| asked.elapsed() < TARGETS_KNOWN);
        let membership = self.seen.lock().0.clone();
        let targets = match (known, membership) {
            (Some((_, targets)), _) => targets,
            (None, Some(membership)) => {
                let told = aws.group(&membership.group).await;
                let targets = self.troubles.note("DescribeAutoScalingGroups", told)?.target_groups;
                *self.targets.lock() = Some((Instant::now(), targets.clone()));
                targets
            }
            (None, None) => return Ok(None),
        };
        let mut worst = None::<String>;
        for target in &targets {
            let told = self.troubles.note("DescribeTargetHealth", aws.target(target, &machine.instance).await)?;
            if worst.as_deref().is_none_or(|known| known == "healthy") {
                worst = told.or(worst);
            }
        }
        if worst != std::mem::replace(&mut self.seen.lock().1, worst.clone()) {
            tracing::info!(
                target = worst.as_deref().unwrap_or("not registered"),
                "load balancer target health changed"
            );
        }
        Ok(worst)
    }

    async fn publish(&self, publisher: &Publisher) {
        let Some(node) = self.node.get() else { return };
        let (mut before, mut since) = (node.figures(), Instant::now());
        loop {
            tokio::time::sleep(PUBLISH).await;
            let now = node.figures();
            let data = figures::data(&before, &now, since.elapsed().as_secs_f64());
            (before, since) = (now, Instant::now());
            let put = async {
                let (aws, machine) = self.aws().await?;
                aws.publish(publisher, &machine.domain, &data).await
            };
            // A failure is recorded but not retried here, since newer metrics follow in a minute.
            let _ = self.troubles.note("PutMetricData", put.await);
        }
    }
}

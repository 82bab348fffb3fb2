//! Decides when to complete a lifecycle hook or send it a heartbeat. This is a pure function of the instance's
//! lifecycle state, the node's stage and the time.
//!
//! - A launch hook is completed once the node serves. It gets no heartbeats, so a node that never serves times out and
//!   is replaced. Target health is not awaited, because the group registers the instance only after the hook.
//! - A termination hook gets heartbeats while the node drains, and is completed afterwards.

use std::time::{Duration, Instant};

/// The instance's lifecycle state in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LifecycleState {
    /// The instance is launching.
    Pending {
        /// Whether the group is waiting for the launch hook.
        waits: bool,
    },
    /// The instance may receive clients.
    InService,
    /// The instance is terminating. The load balancer deregisters it before the hook starts.
    Terminating {
        /// Whether the group is waiting for the termination hook.
        waits: bool,
    },
    /// The instance is past its termination hook.
    Ended,
    /// Any other state, such as standby.
    Aside,
}

impl LifecycleState {
    /// Parses an AWS lifecycle state, such as `Pending:Wait`.
    pub fn parse(state: &str) -> Self {
        match state {
            "Pending" | "Pending:Proceed" => Self::Pending { waits: false },
            "Pending:Wait" => Self::Pending { waits: true },
            "InService" => Self::InService,
            "Terminating" => Self::Terminating { waits: false },
            "Terminating:Wait" => Self::Terminating { waits: true },
            "Terminating:Proceed" | "Terminated" => Self::Ended,
            _ => Self::Aside,
        }
    }
}

/// The node's own lifecycle stage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    /// The node is not serving, either not yet or temporarily.
    #[default]
    Starting,
    /// The node's `/healthz` returns 200.
    Serving,
    /// The node is moving its clients to other nodes.
    Draining,
    Gone,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hook {
    pub name: String,
    /// `true` for a launch hook, `false` for a termination hook.
    pub is_launch: bool,
    /// The hook's heartbeat timeout.
    pub timeout: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step<'a> {
    /// Poll again later.
    Wait,
    /// Complete the hook.
    Complete(&'a Hook),
    /// Send a heartbeat to extend the hook.
    Beat(&'a Hook),
    /// The group needs nothing more from this node.
    Finished,
    /// There are several hooks, and Forebay's cannot be identified.
    WhichHook,
}

/// The inputs to the decision.
#[derive(Clone, Copy, Debug)]
pub struct Observation<'a> {
    pub stage: Stage,
    /// The instance's lifecycle state, or `None` if it is in no group.
    pub place: Option<LifecycleState>,
    /// The group's hooks.
    pub hooks: &'a [Hook],
    /// When the last heartbeat was sent.
    pub beaten: Option<Instant>,
    pub now: Instant,
}

impl<'a> Observation<'a> {
    /// Returns the next action.
    pub fn step(&self) -> Step<'a> {
        match (self.stage, self.place) {
            (Stage::Serving, Some(LifecycleState::Pending { waits: true })) => self.on_hook(true, Step::Complete),
            (Stage::Draining, Some(LifecycleState::Terminating { waits: true })) => self.on_hook(false, |hook| {
                let is_due = self
                    .beaten
                    .is_none_or(|last_heartbeat| self.now.duration_since(last_heartbeat) >= hook.timeout / 3);
                if is_due { Step::Beat(hook) } else { Step::Wait }
            }),
            (Stage::Gone, None | Some(LifecycleState::Ended | LifecycleState::Aside)) => Step::Finished,
            // There is no termination hook, so the group does not wait.
            (Stage::Gone, Some(_)) if self.hooks.iter().all(|hook| hook.is_launch) => Step::Finished,
            (Stage::Gone, Some(LifecycleState::Terminating { waits: true })) => self.on_hook(false, Step::Complete),
            _ => Step::Wait,
        }
    }

    /// Applies `step` to the only hook of this kind, or to the only one with `forebay` in its name. Other hooks belong
    /// to other software and must not be completed.
    fn on_hook(&self, is_launch: bool, step: impl FnOnce(&'a Hook) -> Step<'a>) -> Step<'a> {
        let mut all = self.hooks.iter().filter(|hook| hook.is_launch == is_launch);
        let mut ours = all.clone().filter(|hook| hook.name.contains("forebay"));
        match (all.next(), all.next(), ours.next(), ours.next()) {
            (None, ..) => Step::Wait,
            (Some(hook), None, ..) | (_, _, Some(hook), None) => step(hook),
            _ => Step::WhichHook,
        }
    }

    /// Whether a lifecycle transition is in progress, which calls for frequent polling.
    pub(crate) fn in_transition(&self) -> bool {
        let is_steady = matches!(self.place, None | Some(LifecycleState::InService | LifecycleState::Aside));
        matches!(self.stage, Stage::Draining | Stage::Gone) || !is_steady
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hook(name: &str, is_launch: bool) -> Hook {
        Hook { name: name.into(), is_launch, timeout: Duration::from_secs(90) }
    }

    #[test]
    fn hook_step_follows_from_node_stage_and_lifecycle_state() {
        let hooks = [hook("up", true), hook("down", false)];
        let [up, down] = &hooks;
        let now = Instant::now() + Duration::from_secs(1_000);
        let ago = |seconds| Some(now - Duration::from_secs(seconds));
        let table = [
            // The launch hook is completed only when the node serves and the group is waiting.
            (Stage::Starting, "Pending:Wait", None, Step::Wait),
            (Stage::Serving, "Pending", None, Step::Wait),
            (Stage::Serving, "Pending:Wait", None, Step::Complete(up)),
            (Stage::Serving, "Pending:Proceed", None, Step::Wait),
            (Stage::Serving, "InService", None, Step::Wait),
            // A drain that the group did not request involves no hook.
            (Stage::Draining, "InService", None, Step::Wait),
            // The first heartbeat is immediate, and then there are three per hook timeout.
            (Stage::Draining, "Terminating", None, Step::Wait),
            (Stage::Draining, "Terminating:Wait", None, Step::Beat(down)),
            (Stage::Draining, "Terminating:Wait", ago(29), Step::Wait),
            (Stage::Draining, "Terminating:Wait", ago(30), Step::Beat(down)),
            // After the drain, the hook may start only once the load balancer has deregistered the instance.
            (Stage::Gone, "InService", None, Step::Wait),
            (Stage::Gone, "Terminating", None, Step::Wait),
            (Stage::Gone, "Terminating:Wait", ago(1), Step::Complete(down)),
            (Stage::Gone, "Terminating:Proceed", None, Step::Finished),
            (Stage::Gone, "Detached", None, Step::Finished),
        ];
        for (stage, state, last_heartbeat, expected) in table {
            let observation = Observation {
                stage,
                place: Some(LifecycleState::parse(state)),
                hooks: &hooks,
                beaten: last_heartbeat,
                now,
            };
            assert_eq!(observation.step(), expected, "{stage:?} {state} {last_heartbeat:?}");
        }
    }

    /// Returns the step for a node that has finished draining.
    fn last_step(state: Option<LifecycleState>, hooks: &[Hook]) -> Step<'_> {
        Observation { stage: Stage::Gone, place: state, hooks, beaten: None, now: Instant::now() }.step()
    }

    #[test]
    fn unrelated_lifecycle_hooks_are_not_completed() {
        let waits = Some(LifecycleState::Terminating { waits: true });
        let ours = [hook("logs", false), hook("farm-forebay-terminate", false)];
        assert_eq!(last_step(waits, &[]), Step::Finished);
        assert_eq!(last_step(waits, &[hook("up", true)]), Step::Finished);
        assert_eq!(last_step(waits, &[hook("logs", false), hook("dns", false)]), Step::WhichHook);
        assert_eq!(last_step(waits, &ours), Step::Complete(&ours[1]));
        assert_eq!(last_step(None, &ours), Step::Finished);
    }

    #[test]
    fn polling_is_frequent_only_during_transitions() {
        let observation = |stage, state| Observation {
            stage,
            place: Some(LifecycleState::parse(state)),
            hooks: &[],
            beaten: None,
            now: Instant::now(),
        };
        for (stage, state, in_transition) in [
            (Stage::Serving, "InService", false),
            (Stage::Serving, "Standby", false),
            (Stage::Serving, "Pending:Wait", true),
            (Stage::Serving, "Terminating", true),
            (Stage::Draining, "InService", true),
            (Stage::Gone, "InService", true),
        ] {
            assert_eq!(observation(stage, state).in_transition(), in_transition, "{stage:?} {state}");
        }
    }
}

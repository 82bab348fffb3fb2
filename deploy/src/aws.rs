//! AWS API clients, with timeouts and retries: Auto Scaling groups, lifecycle hooks and load balancer target health.
//!
//! The SDK derives the partition and endpoints from the region and from its own variables (`AWS_ENDPOINT_URL`,
//! `AWS_USE_FIPS_ENDPOINT`, `AWS_USE_DUALSTACK_ENDPOINT`). `HTTPS_PROXY` and `NO_PROXY` are honoured. The only
//! credentials are those of the instance's role. They come from the instance metadata service, which is never reached
//! through a proxy.

use std::{collections::BTreeSet, error::Error, net::Ipv4Addr, time::Duration};

use aws_config::{BehaviorVersion, Region, SdkConfig, retry::RetryConfig, timeout::TimeoutConfig};
use aws_credential_types::provider::error::CredentialsError;
use aws_sdk_autoscaling::{
    error::{ProvideErrorMetadata, SdkError},
    types::{AutoScalingGroup, LifecycleState},
};
use aws_smithy_http_client::{
    Connector,
    proxy::ProxyConfig,
    tls::{Provider, rustls_provider::CryptoMode},
};
use aws_smithy_runtime_api::client::{
    http::{HttpConnectorSettings, SharedHttpClient, SharedHttpConnector, http_client_fn},
    orchestrator::HttpResponse,
};
use backon::{ExponentialBuilder, Retryable as _};

use crate::{
    cloudwatch::Publisher,
    errors::{Failure, Reason},
    imds::Imds,
    lifecycle::Hook,
    metrics::Datum,
    peers::Instance,
    query_api::{self, escape},
    role::Role,
};

/// Connection timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Total timeout of an API call, including retries. It can be short because callers poll again.
const CALL_TIMEOUT: Duration = Duration::from_secs(12);
/// Maximum attempts per call, with jittered backoff.
const ATTEMPTS_MAX: u32 = 3;
/// The longest backoff before the second attempt of a call made without the SDK. It doubles before the third.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// EC2 accepts 200 values in all filters of a request.
const FILTER_VALUES_MAX: usize = 100;
/// The AWS default heartbeat timeout, assumed for a hook that reports none.
const HOOK_SECONDS: i32 = 3_600;

/// An instance's membership in an Auto Scaling group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The group's name.
    pub group: String,
    /// The instance's lifecycle state, such as `InService`.
    pub state: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    pub instances: Vec<Instance>,
    /// The ARNs of the load balancer target groups attached to the group.
    pub target_groups: Vec<String>,
}

/// Clients for one region.
#[derive(Clone, Debug)]
pub struct Aws {
    scaling: aws_sdk_autoscaling::Client,
    balancing: aws_sdk_elasticloadbalancingv2::Client,
    config: SdkConfig,
    connector: SharedHttpConnector,
}

impl Aws {
    /// Creates the clients without making any request.
    pub async fn new(endpoint: &str, region: &str) -> Self {
        let connector = connector();
        let config = configuration(endpoint, region, &connector).await;
        // Target health is polled, so retries would only add to the calls of a throttled account.
        let without_retries = config.to_builder().retry_config(RetryConfig::disabled()).build();
        Self {
            scaling: aws_sdk_autoscaling::Client::new(&config),
            balancing: aws_sdk_elasticloadbalancingv2::Client::new(&without_retries),
            config,
            connector,
        }
    }

    /// Returns the instance's group and lifecycle state, or `None` if it is in no group.
    pub async fn membership(&self, instance: &str) -> Result<Option<Membership>, Failure> {
        let response =
            self.scaling.describe_auto_scaling_instances().instance_ids(instance).send().await.map_err(failure)?;
        let found = response.auto_scaling_instances.unwrap_or_default().into_iter().next();
        Ok(found.and_then(|found| {
            Some(Membership { group: found.auto_scaling_group_name?, state: found.lifecycle_state.unwrap_or_default() })
        }))
    }

    /// Describes a group. The result is empty if the group does not exist.
    pub async fn group(&self, name: &str) -> Result<Group, Failure> {
        Ok(self.describe_group(name).await?.map_or_else(Group::default, |group| {
            let state =
                |state: Option<LifecycleState>| state.map(|state| state.as_str().to_owned()).unwrap_or_default();
            let instances = group.instances.unwrap_or_default().into_iter();
            let instances = instances
                .filter_map(|found| Some(Instance { id: found.instance_id?, state: state(found.lifecycle_state) }));
            Group { instances: instances.collect(), target_groups: group.target_group_arns.unwrap_or_default() }
        }))
    }

    async fn describe_group(&self, name: &str) -> Result<Option<AutoScalingGroup>, Failure> {
        let response = self.scaling.describe_auto_scaling_groups().auto_scaling_group_names(name).send().await;
        Ok(response.map_err(failure)?.auto_scaling_groups.unwrap_or_default().into_iter().next())
    }

    /// The instances in service, or none while the group launches, terminates or must replace any.
    pub(crate) async fn settled_instances(&self, group: &str) -> Result<Vec<String>, Failure> {
        let mut instances = self.describe_group(group).await?.and_then(|group| group.instances).unwrap_or_default();
        instances.retain(|instance| instance.lifecycle_state != Some(LifecycleState::Standby));
        let is_settled = instances.iter().all(|instance| {
            let is_healthy = instance.health_status().is_some_and(|status| status.eq_ignore_ascii_case("healthy"));
            is_healthy && instance.lifecycle_state == Some(LifecycleState::InService)
        });
        Ok(instances.into_iter().filter_map(|instance| instance.instance_id).filter(|_| is_settled).collect())
    }

    pub(crate) async fn set_unhealthy(&self, instance: &str) -> Result<(), Failure> {
        let call = self.scaling.set_instance_health().instance_id(instance).health_status("Unhealthy");
        call.should_respect_grace_period(false).send().await.map_err(failure).map(drop)
    }

    /// Those of `ids` that EC2 reports in one of `states`. Unlike a list of IDs, a filter may name unknown instances.
    pub(crate) async fn instances_in(
        &self,
        domain: &str,
        ids: &BTreeSet<String>,
        states: &[&str],
    ) -> Result<BTreeSet<String>, Failure> {
        let filter = |number: u8, name: &str, values: &[&str]| -> String {
            let value = |(at, value): (usize, &&str)| format!("&Filter.{number}.Value.{}={}", at + 1, escape(value));
            [format!("&Filter.{number}.Name={name}")].into_iter().chain(values.iter().enumerate().map(value)).collect()
        };
        let mut found = BTreeSet::new();
        for ids in ids.iter().map(String::as_str).collect::<Vec<_>>().chunks(FILTER_VALUES_MAX) {
            let filters = filter(1, "instance-id", ids) + &filter(2, "instance-state-name", states);
            let body =
                self.post(("ec2", domain), &format!("Action=DescribeInstances&Version=2016-11-15{filters}")).await?;
            if !body.contains("</DescribeInstancesResponse>") || body.contains("<nextToken>") {
                return Err(Failure { reason: Reason::Failing, why: "the response is incomplete".into() });
            }
            let is_found = |id: &&&str| body.contains(&format!("<instanceId>{id}</instanceId>"));
            found.extend(ids.iter().filter(is_found).map(|id| (*id).to_owned()));
        }
        Ok(found)
    }

    pub async fn hooks(&self, group: &str) -> Result<Vec<Hook>, Failure> {
        let response = self.scaling.describe_lifecycle_hooks().auto_scaling_group_name(group).send().await;
        let hooks = response.map_err(failure)?.lifecycle_hooks.unwrap_or_default().into_iter();
        let hook = |hook: aws_sdk_autoscaling::types::LifecycleHook| {
            let seconds = u64::try_from(hook.heartbeat_timeout.unwrap_or(HOOK_SECONDS)).unwrap_or_default();
            Some(Hook {
                name: hook.lifecycle_hook_name?,
                is_launch: hook.lifecycle_transition?.ends_with("INSTANCE_LAUNCHING"),
                timeout: Duration::from_secs(seconds),
            })
        };
        Ok(hooks.filter_map(hook).collect())
    }

    /// Completes the instance's lifecycle action with the result `CONTINUE`.
    pub async fn complete(&self, group: &str, hook: &str, instance: &str) -> Result<(), Failure> {
        let call = self.scaling.complete_lifecycle_action().auto_scaling_group_name(group).lifecycle_hook_name(hook);
        call.instance_id(instance).lifecycle_action_result("CONTINUE").send().await.map_err(failure).map(drop)
    }

    /// Sends a heartbeat, which restarts the hook's timeout.
    pub async fn heartbeat(&self, group: &str, hook: &str, instance: &str) -> Result<(), Failure> {
        let call = self.scaling.record_lifecycle_action_heartbeat().auto_scaling_group_name(group);
        call.lifecycle_hook_name(hook).instance_id(instance).send().await.map_err(failure).map(drop)
    }

    /// Publishes metrics to CloudWatch. `domain` is the service domain of this AWS partition.
    pub async fn publish(&self, publisher: &Publisher, domain: &str, data: &[Datum]) -> Result<(), Failure> {
        self.post(("monitoring", domain), &publisher.form(data)).await.map(drop)
    }

    /// Moves a secondary private address to a network interface. EC2 completes the move after it has replied.
    pub(crate) async fn assign_address(&self, domain: &str, interface: &str, address: Ipv4Addr) -> Result<(), Failure> {
        let action = "Action=AssignPrivateIpAddresses&Version=2016-11-15&AllowReassignment=true";
        let form = format!("{action}&NetworkInterfaceId={}&PrivateIpAddress.1={address}", escape(interface));
        self.post(("ec2", domain), &form).await.map(drop)
    }

    /// Makes a call without the SDK, with retries. Returns the body of the response.
    async fn post(&self, service: (&str, &str), form: &str) -> Result<String, Failure> {
        let attempt = || async {
            let put = query_api::post(&self.config, &self.connector, service, form.to_owned());
            let put = tokio::time::timeout(CALL_TIMEOUT, put).await;
            put.unwrap_or_else(|_| Err(Failure { reason: Reason::Unreachable, why: "timed out".into() }))
        };
        let delays = ExponentialBuilder::new().with_min_delay(RETRY_DELAY / 2).with_jitter();
        let is_transient =
            |it: &Failure| matches!(it.reason, Reason::Unreachable | Reason::Throttled | Reason::Failing);
        attempt
            .retry(delays.with_max_times(ATTEMPTS_MAX as usize - 1))
            .sleep(tokio::time::sleep)
            .when(is_transient)
            .await
    }

    /// Returns the instance's target health, such as `healthy` or `unhealthy: Target.FailedHealthChecks`, or `None` if
    /// the load balancer reports none.
    pub async fn target(&self, target_group: &str, instance: &str) -> Result<Option<String>, Failure> {
        let target = aws_sdk_elasticloadbalancingv2::types::TargetDescription::builder().id(instance).build();
        let call = self.balancing.describe_target_health().target_group_arn(target_group).targets(target);
        let response = call.send().await.map_err(failure)?.target_health_descriptions.unwrap_or_default();
        Ok(response.into_iter().find_map(|target| {
            let health = target.target_health?;
            let state = health.state?.as_str().to_owned();
            Some(health.reason.map_or_else(|| state.clone(), |reason| format!("{state}: {}", reason.as_str())))
        }))
    }
}

async fn configuration(endpoint: &str, region: &str, connector: &SharedHttpConnector) -> SdkConfig {
    let timeouts = TimeoutConfig::builder()
        .connect_timeout(CONNECT_TIMEOUT)
        .operation_attempt_timeout(ATTEMPT_TIMEOUT)
        .operation_timeout(CALL_TIMEOUT);
    let loader = aws_config::defaults(BehaviorVersion::latest())
        .region(Region::new(region.to_owned()))
        .http_client(client(connector.clone()))
        .credentials_provider(Role(Imds::new(endpoint)))
        .timeout_config(timeouts.build())
        .retry_config(RetryConfig::standard().with_max_attempts(ATTEMPTS_MAX));
    loader.load().await
}

/// Builds the shared connection pool, with the same TLS provider as the rest of the program.
fn connector() -> SharedHttpConnector {
    let timeouts =
        HttpConnectorSettings::builder().connect_timeout(CONNECT_TIMEOUT).read_timeout(ATTEMPT_TIMEOUT).build();
    let connector = Connector::builder()
        .connector_settings(timeouts)
        .proxy_config(ProxyConfig::from_env())
        .tls_provider(Provider::Rustls(CryptoMode::Ring))
        .build();
    SharedHttpConnector::new(connector)
}

fn client(connector: SharedHttpConnector) -> SharedHttpClient {
    http_client_fn(move |_, _| connector.clone())
}

fn failure<E>(error: SdkError<E, HttpResponse>) -> Failure
where
    E: ProvideErrorMetadata + Error + 'static,
{
    if let Some(cause) = sources(&error).find(|source| source.is::<CredentialsError>()) {
        return Failure { reason: Reason::Credentials, why: root_cause(cause) };
    }
    let status = error.raw_response().map(|response| response.status().as_u16());
    let reason = Reason::of(error.code(), status);
    let why = match (error.code(), error.message()) {
        (Some(code), Some(message)) => format!("{code}: {message}"),
        _ => status.map_or_else(|| root_cause(&error), |status| format!("HTTP {status}")),
    };
    Failure { reason, why }
}

fn sources<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| {
        let error: &'a (dyn Error + 'static) = *error;
        error.source()
    })
}

/// Returns the root cause, because the outer errors only say that a call failed.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    sources(error).last().map(ToString::to_string).unwrap_or_default()
}

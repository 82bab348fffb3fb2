#!/usr/bin/env python3
"""An Auto Scaling group behind a balancer, as its instances notice it, on one port: moto, and what moto lacks.

    group.py --listen 10.71.0.1:5000 --policy node.json --life 30 10.72.0.11 10.72.0.12 …

One instance is launched for each address; they wait in the launch hook. Prints one line of JSON once it answers: the group, its instances, and for
each the credentials of the instances' role. Requests are authorised by that role's policy.

What is added to moto: instances are held by lifecycle hooks until these are completed or run out; the balancer's opinion is the answer of the
instance's own /healthz; secondary addresses move between interfaces;
troubles can be made for each instance. A test does that by GET requests:

    /lab/terminate?instance=i-…            the group lets the instance go: out of the balancer first, then into the termination hook
    /lab/reclaim?instance=i-…              EC2 terminates the instance at once; the group lists it until it has noticed
    /lab/detach?instance=i-…               the instance leaves the group and keeps running
    /lab/attach?instance=i-…               a detached instance enters the launch hook
    /lab/trouble?instance=i-…&kind=KIND    its calls are answered so from now on: throttled, failing, expired, denied, none
    /lab/events                            what happened, as JSON: seconds since the start, instance, what
    /lab/metrics                           what was published to CloudWatch
    /lab/interfaces                        each instance's network interface, with its secondary addresses
"""

import argparse
import ipaddress
import json
import threading
import time
import urllib.parse
import urllib.request

import boto3
from moto.autoscaling.exceptions import ValidationError
from moto.autoscaling.models import autoscaling_backends
from moto.autoscaling.responses import AutoScalingResponse
from moto.cloudwatch.models import cloudwatch_backends
from moto.core import DEFAULT_ACCOUNT_ID
from moto.core.responses import ActionResult, EmptyResult
from moto.ec2.exceptions import EC2ClientError
from moto.ec2.models import ec2_backends
from moto.ec2.responses.elastic_network_interfaces import ElasticNetworkInterfaces
from moto.elbv2 import models as balancer
from moto.elbv2.models import elbv2_backends
from moto.moto_server.werkzeug_app import DomainDispatcherApplication, MotoRequestHandler, create_backend_app
from werkzeug.serving import make_server

REGION = "eu-west-1"
GROUP = "farm"
# The delay between deregistration from the load balancer and the termination hook.
DEREGISTRATION_SECONDS = 3
# How long the group takes to notice that an instance is terminated.
NOTICE_SECONDS = 60

TROUBLES = {
    "throttled": (400, "Throttling", "Rate exceeded"),
    "failing": (500, "InternalFailure", "We have a trouble of our own"),
    "expired": (403, "ExpiredToken", "The security token included in the request is expired"),
    "denied": (403, "AccessDenied", "The role is not authorized to perform this"),
}
# EC2 has its own error codes.
EC2_TROUBLES = {
    "throttled": (503, "RequestLimitExceeded", "Request limit exceeded."),
    "failing": (500, "InternalError", "An internal error has occurred"),
    "expired": (400, "RequestExpired", "Request has expired."),
    "denied": (403, "UnauthorizedOperation", "You are not authorized to perform this operation."),
}


class Journey:
    """The launch and termination lifecycle of instances."""

    def __init__(self):
        self.began = time.monotonic()
        self.lock = threading.RLock()
        self.events = []
        self.until = {}
        self.target_group = None
        self.detached = {}

    def backend(self):
        return autoscaling_backends[DEFAULT_ACCOUNT_ID][REGION]

    def note(self, instance, what):
        self.events.append({"seconds": round(time.monotonic() - self.began, 2), "instance": instance, "what": what})

    def state(self, instance):
        states = self.backend().describe_auto_scaling_instances([instance])
        if not states:
            raise ValidationError(f"Instance {instance} is in no group")
        return states[0]

    def timeout(self, transition):
        hooks = self.backend().describe_lifecycle_hooks(GROUP)
        return next(int(hook.heartbeat_timeout) for hook in hooks if hook.lifecycle_transition.endswith(transition))

    def wait_in(self, instance, state, transition):
        with self.lock:
            self.state(instance).lifecycle_state = state
            self.until[instance] = time.monotonic() + self.timeout(transition)
            self.note(instance, state)

    def open_hook(self, instance, name):
        """The hook's transition, if the instance waits in the one of this name."""
        transition = {"Pending:Wait": "LAUNCHING", "Terminating:Wait": "TERMINATING"}.get(self.state(instance).lifecycle_state)
        hooks = self.backend().describe_lifecycle_hooks(GROUP, [name])
        if transition is None or not any(hook.lifecycle_transition.endswith(transition) for hook in hooks):
            raise ValidationError(f"No active Lifecycle Action found with instance ID {instance}")
        return transition

    def complete(self, instance, name):
        with self.lock:
            transition = self.open_hook(instance, name)
            left = self.until.pop(instance) - time.monotonic()
            self.note(instance, f"completed {transition} {left:.1f} s before its time")
            self.go_on(instance, transition)

    def go_on(self, instance, transition):
        state = self.state(instance)
        if transition == "LAUNCHING":
            state.lifecycle_state = "InService"
            if self.target_group:
                elbv2_backends[DEFAULT_ACCOUNT_ID][REGION].register_targets(self.target_group, [{"Id": instance}])
        else:
            state.lifecycle_state = "Terminating:Proceed"
            INTERFACES.delete(instance)
        self.note(instance, state.lifecycle_state)

    def beat(self, instance, name):
        with self.lock:
            transition = self.open_hook(instance, name)
            self.until[instance] = time.monotonic() + self.timeout(transition)
            self.note(instance, "heartbeat")

    def terminate(self, instance):
        with self.lock:
            self.state(instance).lifecycle_state = "Terminating"
            self.note(instance, "Terminating")
            if self.target_group:
                elbv2_backends[DEFAULT_ACCOUNT_ID][REGION].deregister_targets(self.target_group, [{"Id": instance}])
        hook = (instance, "Terminating:Wait", "TERMINATING")
        threading.Timer(DEREGISTRATION_SECONDS if self.target_group else 0, self.wait_in, hook).start()

    def detach(self, instance: str) -> None:
        with self.lock:
            for state in self.backend().describe_auto_scaling_instances([instance]):
                self.backend().autoscaling_groups[GROUP].instance_states.remove(state)
                self.detached[instance] = state
            self.until.pop(instance, None)

    def attach(self, instance: str) -> None:
        with self.lock:
            if instance in self.detached:
                self.backend().autoscaling_groups[GROUP].instance_states.append(self.detached.pop(instance))
                self.wait_in(instance, "Pending:Wait", "LAUNCHING")

    def reclaim(self, instance: str) -> None:
        machine = ec2_backends[DEFAULT_ACCOUNT_ID][REGION].get_instance(instance)
        machine._state.name, machine._state.code = "terminated", 48
        threading.Timer(NOTICE_SECONDS, self.detach, [instance]).start()

    def watch(self):
        """Times out hooks that are not completed."""
        while True:
            time.sleep(0.2)
            with self.lock:
                for instance in [known for known, until in self.until.items() if until < time.monotonic()]:
                    del self.until[instance]
                    self.note(instance, "its hook ran out")


class Interfaces:
    """The primary network interfaces of the instances. moto would let several of them have the same address."""

    def __init__(self) -> None:
        self.by_instance: dict[str, dict[str, str]] = {}
        # The instance that has each secondary address.
        self.holders: dict[str, str] = {}
        # Addresses per interface, including the primary one.
        self.limit = 0

    def create(self, instance: str, address: str) -> None:
        mac = "02:00:" + ipaddress.IPv4Address(address).packed.hex(":")
        self.by_instance[instance] = {"interface": "eni-" + instance.removeprefix("i-"), "mac": mac, "address": address}

    def delete(self, instance: str) -> None:
        del self.by_instance[instance]
        self.holders = {address: holder for address, holder in self.holders.items() if holder != instance}

    def secondary(self, instance: str) -> list[str]:
        return [address for address, holder in self.holders.items() if holder == instance]

    def assign(self, interface: str, addresses: list[str], allow_reassignment: bool) -> None:
        """Assigns all of the addresses, or none."""
        instance = next((known for known, found in self.by_instance.items() if found["interface"] == interface), None)
        if instance is None:
            raise EC2ClientError("InvalidNetworkInterfaceID.NotFound", f"The networkInterface ID '{interface}' does not exist")
        if not addresses:
            raise EC2ClientError("MissingParameter", "The request must contain the parameter PrivateIpAddress")
        for address in addresses:
            try:
                ipaddress.IPv4Address(address)
            except ValueError:
                raise EC2ClientError("InvalidParameterValue", f"{address} is not an IPv4 address") from None
            if any(found["address"] == address for found in self.by_instance.values()):
                raise EC2ClientError("InvalidParameterValue", f"[{address}] is a primary address and cannot be moved.")
            if self.holders.get(address, instance) != instance and not allow_reassignment:
                raise EC2ClientError("InvalidParameterValue", f"[{address}] assigned, but move is not allowed.")
        if 1 + len({*self.secondary(instance), *addresses}) > self.limit:
            raise EC2ClientError("PrivateIpAddressLimitExceeded", "Number of private addresses will exceed limit.")
        for address in addresses:
            if self.holders.get(address, instance) != instance:
                JOURNEY.note(self.holders[address], f"unassigned {address}")
            self.holders[address] = instance
            JOURNEY.note(instance, f"assigned {address}")


JOURNEY = Journey()
INTERFACES = Interfaces()


def assign_private_ip_addresses(self: ElasticNetworkInterfaces) -> ActionResult:
    interface, addresses = self._get_param("NetworkInterfaceId"), self._get_param("PrivateIpAddresses", [])
    with JOURNEY.lock:
        INTERFACES.assign(interface, addresses, self._get_bool_param("AllowReassignment", False))
    assigned = [{"PrivateIpAddress": address} for address in addresses]
    return ActionResult({"NetworkInterfaceId": interface, "AssignedPrivateIpAddresses": assigned})


def complete_lifecycle_action(self):
    JOURNEY.complete(self._get_param("InstanceId"), self._get_param("LifecycleHookName"))
    return EmptyResult()


def record_lifecycle_action_heartbeat(self):
    JOURNEY.beat(self._get_param("InstanceId"), self._get_param("LifecycleHookName"))
    return EmptyResult()


def set_instance_health(self: AutoScalingResponse) -> ActionResult:
    instance, status = self._get_param("InstanceId"), self._get_param("HealthStatus")
    JOURNEY.state(instance).health_status = status
    JOURNEY.note(instance, status.lower())
    return EmptyResult()


def opinion_by_health_check(addresses):
    """Health-checks the instance, as a real load balancer does."""
    known = balancer.FakeTargetGroup.health_for

    def health_for(self, target, ec2_backend):
        health = known(self, target, ec2_backend)
        if target["Id"] not in self.targets:
            return health
        try:
            urllib.request.urlopen(f"http://{addresses[target['Id']]}:9049/healthz", timeout=1).close()
            return balancer.FakeHealthStatus(target["Id"], 2049, "9049", "healthy")
        except OSError:
            why = ("unhealthy", "Target.FailedHealthChecks", "Health checks failed")
            return balancer.FakeHealthStatus(target["Id"], 2049, "9049", *why)

    return health_for


class Port:
    """Handles test requests and injected errors, and passes everything else to moto."""

    def __init__(self, moto):
        self.moto = moto
        self.keys = {}
        self.troubles = {}

    def __call__(self, environ, start_response):
        if environ["PATH_INFO"].startswith("/lab/"):
            query = dict(urllib.parse.parse_qsl(environ["QUERY_STRING"]))
            answer = getattr(self, environ["PATH_INFO"].removeprefix("/lab/"))(**query)
            body = json.dumps(answer).encode()
            start_response("200 OK", [("Content-Type", "application/json"), ("Content-Length", str(len(body)))])
            return [body]
        key = environ.get("HTTP_AUTHORIZATION", "").partition("Credential=")[2].partition("/")[0]
        trouble = self.troubles.get(self.keys.get(key))
        if trouble is None:
            return self.moto(environ, start_response)
        is_ec2 = "/ec2/aws4_request" in environ["HTTP_AUTHORIZATION"]
        status, code, message = (EC2_TROUBLES if is_ec2 else TROUBLES)[trouble]
        error = f"<Error><Type>Sender</Type><Code>{code}</Code><Message>{message}</Message></Error>"
        body = f"<ErrorResponse>{error}<RequestId>1</RequestId></ErrorResponse>".encode()
        if is_ec2:
            body = f"<Response><Errors>{error}</Errors><RequestID>1</RequestID></Response>".encode()
        start_response(f"{status} Trouble", [("Content-Type", "text/xml"), ("Content-Length", str(len(body)))])
        return [body]

    def terminate(self, instance):
        JOURNEY.terminate(instance)

    def reclaim(self, instance: str) -> None:
        JOURNEY.reclaim(instance)

    def detach(self, instance: str) -> None:
        JOURNEY.detach(instance)

    def attach(self, instance: str) -> None:
        JOURNEY.attach(instance)

    def trouble(self, instance, kind):
        if kind != "none" and kind not in TROUBLES:
            raise KeyError(kind)
        self.troubles[instance] = kind if kind != "none" else None

    def interfaces(self) -> dict[str, dict]:
        with JOURNEY.lock:
            return {instance: found | {"secondary": INTERFACES.secondary(instance)} for instance, found in INTERFACES.by_instance.items()}

    def events(self):
        return JOURNEY.events

    def metrics(self):
        data = cloudwatch_backends[DEFAULT_ACCOUNT_ID][REGION].metric_data
        dimensions = lambda datum: {dimension.name: dimension.value for dimension in datum.dimensions}
        return [{"namespace": datum.namespace, "name": datum.name, "value": datum.value, "dimensions": dimensions(datum)} for datum in data]


def launch(url, addresses, life, has_balancer: bool):
    """The group with its balancer and hooks, and one instance for each address."""
    client = lambda service: boto3.client(service, REGION, endpoint_url=url, aws_access_key_id="x", aws_secret_access_key="x")
    ec2, scaling, elb = client("ec2"), client("autoscaling"), client("elbv2")
    subnet = ec2.describe_subnets()["Subnets"][0]
    image = ec2.describe_images(Owners=["amazon"])["Images"][0]["ImageId"]
    ec2.create_launch_template(LaunchTemplateName=GROUP, LaunchTemplateData={"ImageId": image, "InstanceType": "m6gd.xlarge"})
    target = elb.create_target_group(Name=GROUP, Protocol="TCP", Port=2049, VpcId=subnet["VpcId"], HealthCheckProtocol="HTTP")
    JOURNEY.target_group = target["TargetGroups"][0]["TargetGroupArn"]
    scaling.create_auto_scaling_group(
        AutoScalingGroupName=GROUP, LaunchTemplate={"LaunchTemplateName": GROUP}, MinSize=0, MaxSize=9, DesiredCapacity=0,
        VPCZoneIdentifier=subnet["SubnetId"], TargetGroupARNs=[JOURNEY.target_group] if has_balancer else [])
    for name, transition, result in [("launch", "LAUNCHING", "ABANDON"), ("terminate", "TERMINATING", "CONTINUE")]:
        scaling.put_lifecycle_hook(
            LifecycleHookName=f"{GROUP}-{name}", AutoScalingGroupName=GROUP, HeartbeatTimeout=life, DefaultResult=result,
            LifecycleTransition=f"autoscaling:EC2_INSTANCE_{transition}")
    scaling.set_desired_capacity(AutoScalingGroupName=GROUP, DesiredCapacity=len(addresses))
    group = scaling.describe_auto_scaling_groups(AutoScalingGroupNames=[GROUP])["AutoScalingGroups"][0]
    instances = [instance["InstanceId"] for instance in group["Instances"]]
    if has_balancer:
        elb.deregister_targets(TargetGroupArn=JOURNEY.target_group, Targets=[{"Id": instance} for instance in instances])
    else:
        JOURNEY.target_group = None
    return dict(zip(instances, addresses))


def credentials(url, instance, policy):
    """The role credentials that the metadata service returns to the instance."""
    client = lambda service: boto3.client(service, REGION, endpoint_url=url, aws_access_key_id="x", aws_secret_access_key="x")
    iam, role = client("iam"), f"node-{instance}"
    instances = {"Effect": "Allow", "Principal": {"Service": "ec2.amazonaws.com"}, "Action": "sts:AssumeRole"}
    trust = {"Version": "2012-10-17", "Statement": [instances]}
    arn = iam.create_role(RoleName=role, AssumeRolePolicyDocument=json.dumps(trust))["Role"]["Arn"]
    iam.put_role_policy(RoleName=role, PolicyName="node", PolicyDocument=json.dumps(policy))
    told = client("sts").assume_role(RoleArn=arn, RoleSessionName=instance)["Credentials"]
    return {
        "Code": "Success", "Type": "AWS-HMAC", "LastUpdated": "2026-01-01T00:00:00Z", "Expiration": "2099-01-01T00:00:00Z",
        "AccessKeyId": told["AccessKeyId"], "SecretAccessKey": told["SecretAccessKey"], "Token": told["SessionToken"]}


def keep(url, secrets):
    """Parameters of SSM."""
    ssm = boto3.client("ssm", REGION, endpoint_url=url, aws_access_key_id="x", aws_secret_access_key="x")
    for secret in secrets:
        name, value = secret.split("=", 1)
        ssm.put_parameter(Name=name, Value=value, Type="SecureString")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--listen", required=True, help="ADDRESS:PORT")
    parser.add_argument("--policy", required=True, action="append", help="an IAM policy of the instances' role, a JSON file; may be repeated")
    parser.add_argument("--no-balancer", action="store_true", help="attach no target group, as with floating addresses")
    parser.add_argument("--addresses-per-interface", type=int, default=15, help="including the primary one; default: as on m6gd.xlarge")
    parser.add_argument("--life", type=int, default=60, help="seconds until a hook runs out")
    parser.add_argument("--secret", action="append", default=[], help="what SSM keeps, as NAME=VALUE; may be repeated")
    parser.add_argument("address", nargs="+", help="an instance's")
    arguments = parser.parse_args()
    policy = {"Version": "2012-10-17", "Statement": []}
    for path in arguments.policy:
        with open(path, encoding="utf-8") as file:
            policy["Statement"] += json.load(file)["Statement"]
    # moto ignores ARNs and request conditions, so it can only check which actions are allowed. It names CloudWatch's
    # actions after the service's signing name.
    for statement in policy["Statement"]:
        actions = statement["Action"] if isinstance(statement["Action"], list) else [statement["Action"]]
        statement["Action"] = [action.replace("cloudwatch:", "monitoring:") for action in actions]
        statement["Resource"] = "*"

    AutoScalingResponse.complete_lifecycle_action = complete_lifecycle_action
    AutoScalingResponse.record_lifecycle_action_heartbeat = record_lifecycle_action_heartbeat
    AutoScalingResponse.set_instance_health = set_instance_health
    ElasticNetworkInterfaces.assign_private_ip_addresses = assign_private_ip_addresses
    host, port = arguments.listen.rsplit(":", 1)
    url = f"http://{arguments.listen}"
    front = Port(DomainDispatcherApplication(create_backend_app))
    server = make_server(host, int(port), front, threaded=True, request_handler=MotoRequestHandler)
    threading.Thread(target=server.serve_forever, daemon=True).start()

    instances = launch(url, arguments.address, arguments.life, not arguments.no_balancer)
    INTERFACES.limit = arguments.addresses_per_interface
    for instance, address in instances.items():
        INTERFACES.create(instance, address)
    balancer.FakeTargetGroup.health_for = opinion_by_health_check(instances)
    roles = {instance: credentials(url, instance, policy) for instance in instances}
    front.keys = {role["AccessKeyId"]: instance for instance, role in roles.items()}
    keep(url, arguments.secret)
    for instance in instances:
        JOURNEY.wait_in(instance, "Pending:Wait", "LAUNCHING")
    # From here on, requests are authorised against the role's policy.
    urllib.request.urlopen(urllib.request.Request(f"{url}/moto-api/reset-auth", b"0", {"Content-Type": "text/plain"})).close()
    print(json.dumps({"region": REGION, "group": GROUP, "instances": [
        {"id": instance, "role": roles[instance], **INTERFACES.by_instance[instance]} for instance in instances]}), flush=True)
    JOURNEY.watch()


if __name__ == "__main__":
    main()

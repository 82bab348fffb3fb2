"""moto_server with one fix: as on AWS, updating an Auto Scaling group preserves its mixed instances policy."""

from moto.autoscaling.models import FakeAutoScalingGroup
from moto.server import main

forgetful = FakeAutoScalingGroup.update


def update(group, *arguments, mixed_instances_policy=None, **named) -> None:
    before = group.mixed_instances_policy
    forgetful(group, *arguments, mixed_instances_policy=mixed_instances_policy, **named)
    group.mixed_instances_policy = mixed_instances_policy or before


FakeAutoScalingGroup.update = update
main()

"""Tests that pods which a node rejects are replaced slowly, and do not accumulate."""

import asyncio

import msgspec
import pytest
from msgspec.structs import replace

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1
from edgekube.server.controllers.replicaset.plan import plan

REJECTED = core_v1.PodStatus(phase="Failed", reason="SysctlForbidden")


def test_replica_set_backs_off_and_keeps_few_rejected_pods(make):
    owner = make.replica_set(replicas=1)
    pods = []
    times = []
    for now in range(1000, 1400):
        planned = plan(owner, pods, pods, now)
        assert planned.create or planned.requeue_after
        pods = [pod for pod in pods if pod not in planned.delete]
        if planned.create:
            times.append(now - 1000)
            pods.append(replace(make.pod(owner=owner, created=now), status=REJECTED))
    assert times == [0, 1, 3, 7, 15, 31, 63, 123, 183, 243, 303, 363]
    assert len(pods) == 7
    assert len(plan(replace(owner, spec=replace(owner.spec, replicas=0)), pods, pods, 1400).delete) == 7


@pytest.mark.looptime
@pytest.mark.parametrize("controller_settings", [{"tick": lambda: 1.0}])
@pytest.mark.parametrize("resource", [apps.STATEFUL_SETS, apps.DAEMON_SETS])
async def test_second_rejected_pod_waits_until_the_spec_changes(control_plane, make, resource):
    client = control_plane.client
    control_plane.broken_images.add("web:1")
    await control_plane.node("n1")
    spec = {"selector": {"matchLabels": {"app": "web"}}, "template": msgspec.to_builtins(make.template())}
    tree = {"metadata": {"name": "web", "namespace": "default"}, "spec": spec}
    owner = await client.create(resource, msgspec.convert(tree, resource.type))

    async def only_pod():
        await asyncio.sleep(2)
        (pod,) = await control_plane.list(core.PODS)
        return pod

    for expected in ("Pending", "Failed"):
        await client.patch(core.PODS, key_of(await only_pod()), {"status": REJECTED}, subresource="status")
        assert (await only_pod()).status.phase == expected
    await client.patch(resource, key_of(owner), {"spec": {"template": make.template("web:2")}})
    assert (await only_pod()).spec.containers[0].image == "web:2"

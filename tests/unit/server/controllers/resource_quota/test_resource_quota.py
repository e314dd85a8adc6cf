"""Tests ResourceQuota status with the whole control plane."""

import pytest

from edgekube.api.errors import Forbidden
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from tests.support.pods import build_pod

QUOTA = Key("default", "q")


async def create_quota(control_plane, **hard):
    spec = core_v1.ResourceQuotaSpec(hard={k.replace("__", "/"): v for k, v in hard.items()})
    meta = meta_v1.ObjectMeta(name="q", namespace="default")
    await control_plane.client.create(core.RESOURCE_QUOTAS, core_v1.ResourceQuota(metadata=meta, spec=spec))


async def wait_for_usage(control_plane, **expected):
    expected = {k.replace("__", "/"): v for k, v in expected.items()}

    async def check():
        return (await control_plane.client.get(core.RESOURCE_QUOTAS, QUOTA)).status.used == expected

    await control_plane.eventually(check)


async def test_quota_usage_decreases_when_pods_are_deleted(control_plane):
    await control_plane.node("n1")
    await create_quota(control_plane, pods="3", count__pods="9", count__configmaps="9")
    await wait_for_usage(control_plane, pods="0", count__pods="0", count__configmaps="1")
    await control_plane.deploy(replicas=5)
    await wait_for_usage(control_plane, pods="3", count__pods="3", count__configmaps="1")
    await control_plane.client.patch(apps.DEPLOYMENTS, Key("default", "web"), {"spec": {"replicas": 1}})
    await wait_for_usage(control_plane, pods="1", count__pods="1", count__configmaps="1")
    assert len(await control_plane.list(core.PODS, namespace="default")) == 1


async def test_finished_pod_no_longer_counts_against_the_quota(control_plane):
    await control_plane.node("n1")
    await create_quota(control_plane, pods="1")
    await wait_for_usage(control_plane, pods="0")
    container = core_v1.Container(name="c", image="web:1")

    def pod(name):
        return build_pod(name, {"containers": [container]}, namespace="default")

    await control_plane.client.create(core.PODS, pod("a"))
    await wait_for_usage(control_plane, pods="1")
    with pytest.raises(Forbidden, match="exceeded quota: q"):
        await control_plane.client.create(core.PODS, pod("b"))
    await control_plane.client.patch(
        core.PODS, Key("default", "a"), {"status": {"phase": "Succeeded"}}, subresource="status"
    )
    await wait_for_usage(control_plane, pods="0")
    await control_plane.client.create(core.PODS, pod("b"))

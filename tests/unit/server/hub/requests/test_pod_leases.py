"""Tests which pods may keep running, and how long ago the server last allowed that."""

import asyncio

import msgspec
import pytest

from edgekube.api.kinds.core_v1 import PODS
from edgekube.server.hub.requests.pod_leases import PodLeases
from tests.support.controllers.local_volumes import pod
from tests.support.controllers.offline_context import offline_context
from tests.support.tables import cases


@pytest.mark.looptime
@cases(
    "bound, uids, age",
    {
        "fenced": (pod(lease=30), ["db"], 0),
        "being deleted": (pod(lease=30, is_deleted=True), [], 10),
        "on another node": (pod("b", lease=30), [], 10),
        "not fenced": (pod(), [], 10),
    },
)
async def test_lease_is_renewed_only_for_the_remaining_pods_of_the_node(bound, uids, age):
    await asyncio.sleep(1000)
    informers = offline_context({}).informers
    leases = PodLeases(informers)
    response = asyncio.create_task(leases.handle("a", b""))
    await asyncio.sleep(10)
    informers.of(PODS).set(bound)
    informers.of(PODS).synced.set()
    assert msgspec.msgpack.decode(await response) == uids
    # The previous leader may have renewed any lease just before this one started.
    assert (leases.age("a"), leases.age("b")) == pytest.approx((age, 10))

"""Tests of the limits on join requests that wait for approval."""

import asyncio

import pytest

from edgekube.api.errors import TooManyRequests
from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.server.joining.quota import JoinQuota
from tests.support.fixed_objects import FixedObjects, changed, named
from tests.support.memory import container_sizes


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("pool", "address", "limit"),
    [("no-token", "same", 4), ("no-token", "other", 100), ("abcdef", "same", 100)],
)
async def test_full_pool_makes_room_only_by_slowly_deleting_abandoned_requests(pool, address, limit):
    quota = JoinQuota()
    denied = named("denied", status={"conditions": [{"type": "Denied", "status": "True"}]})
    common = {
        "spec": {"request": "", "signerName": ""},
        "metadata.annotations.edgekube.io/join-address": "same",
    }
    requests = [
        (CERTIFICATE_SIGNING_REQUESTS, changed(each, common))
        for each in (denied, *map(named, map(str, range(limit))))
    ]

    async def reserve(stored):
        objects = FixedObjects(*stored)
        async with quota.reserve(objects.client, pool, address=address):
            return objects.written

    assert await reserve(requests[:-1]) == []
    with pytest.raises(TooManyRequests):
        await reserve(requests)
    await asyncio.sleep(121)
    quota.touch("0")
    for _ in range(10):
        assert await reserve(requests) == ["delete certificatesigningrequests/1"]
    with pytest.raises(TooManyRequests):
        await reserve(requests)


async def test_flood_of_requests_uses_bounded_memory(monkeypatch):
    monkeypatch.setattr("edgekube.server.joining.quota.MAX_TRACKED_REQUESTS", 10)
    quota = JoinQuota()
    for number in range(30):
        quota.touch(str(number))
    assert max(container_sizes(quota).values()) == 10

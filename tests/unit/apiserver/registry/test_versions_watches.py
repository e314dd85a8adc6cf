"""Tests the conversion of watch events to a served API version."""

import asyncio

from edgekube.api.kinds.core_v1 import PODS
from edgekube.apiserver.base.request import Event
from edgekube.apiserver.registry.versions import ServedVersion


async def test_only_a_few_watches_hold_a_decoded_object_while_the_webhook_is_slow():
    waiting = peak = 0

    async def webhook(trees, _version):
        nonlocal waiting, peak
        waiting += 1
        peak = max(peak, waiting)
        await asyncio.sleep(0)
        waiting -= 1
        return trees

    async def source():
        yield [Event("ADDED", b"{}")]

    async def watch():
        return [event.type async for batch in view.events(source()) for event in batch]

    view = ServedVersion(PODS, PODS, webhook)
    assert await asyncio.gather(*(watch() for _ in range(20))) == [["ADDED"]] * 20
    assert peak == 2

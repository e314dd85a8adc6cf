"""Tests the traffic with which a primary confirms its copies."""

import asyncio

import pytest

from edgekube.agent.link.copy_checks import CopyCheckReporter
from edgekube.agent.link.outbox import Outbox
from edgekube.api.edge.copy_evidence import copy_id
from edgekube.protocol.sequence import encode
from tests.support.controllers.local_volumes import volume


@pytest.mark.looptime
async def test_ten_idle_volumes_at_the_shortest_interval_use_less_than_half_of_the_idle_budget():
    volumes = [volume(epoch=number) for number in range(10)]
    reporter = CopyCheckReporter(outbox := Outbox(), volumes)
    now = asyncio.get_running_loop().time
    sent = []
    for second in range(1, 101):
        reporter.confirm(copy_id(volumes[second % 10], "b"), 1e7 + second)
        for slot in outbox.due(now()):
            sent.append(encode("01234567", second, outbox.get(slot).kind, outbox.get(slot).body))
            outbox.sent(slot, second, now())
        await asyncio.sleep(1)
    assert len(sent) == 3
    assert sum(map(len, sent)) < 5 * 100
